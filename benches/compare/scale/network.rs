//! CPU time of gets that do not use a persistent TCP connection: a new connection for each request, and UDP.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use super::table::{Goal, Row};
use super::{Cache, Setup, interleave};
use crate::dataset::{Dataset, Items, random_values};

const KEY_COUNT: u64 = 1000;
const ROUNDS: usize = 15;

/// Clients that each have one request in flight.
const CLIENT_COUNT: usize = 16;

/// Requests of each client in a turn.
const RECONNECT_COUNT: usize = 150;
const UDP_COUNT: usize = 250;

/// A datagram starts with four 16-bit numbers: request ID, sequence number, datagram count, and zero.
const UDP_HEADER_SIZE: usize = 8;

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(10));

/// A get, and the exact reply to it.
struct Exchange {
    request: Vec<u8>,
    reply: Vec<u8>,
}

fn exchanges(items: &Dataset) -> Vec<Exchange> {
    let exchange = |number| {
        let mut key = Vec::new();
        items.write_key(number, &mut key);
        let key = key.escape_ascii();
        let value = items.value(number);
        let head = format!("VALUE {key} 0 {}\r\n", value.len());
        Exchange {
            request: format!("get {key}\r\n").into_bytes(),
            reply: [head.as_bytes(), value, b"\r\nEND\r\n"].concat(),
        }
    };
    (0..KEY_COUNT).map(exchange).collect()
}

impl Exchange {
    fn verify(&self, reply: &[u8]) -> io::Result<()> {
        if reply == self.reply {
            return Ok(());
        }
        Err(io::Error::other("the server returned a wrong reply"))
    }
}

fn start(setup: &Setup<'_>, program: &Path, udp_port: u16, items: &Dataset) -> io::Result<Cache> {
    let flags = format!("-t 4 -m 64 -U {udp_port}");
    let mut cache = Cache::start(program, &flags, setup.server_cores())?;
    cache.client.store(items, 0..KEY_COUNT)?;
    Ok(cache)
}

pub(super) fn measure_reconnect(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let items = Dataset::new("item:", random_values(100));
    let exchanges = exchanges(&items);
    let mut caches = [
        start(setup, &setup.options.peer, 0, &items)?,
        start(setup, &setup.options.larderd, 0, &items)?,
    ];
    let mut reply = Vec::new();
    let turn = |_, cache: &mut Cache| {
        let batches = exchanges.as_chunks::<CLIENT_COUNT>().0.iter().cycle();
        for batch in batches.take(RECONNECT_COUNT) {
            let mut streams = Vec::new();
            for exchange in batch {
                let mut stream = TcpStream::connect(cache.server.address)?;
                stream.write_all(&exchange.request)?;
                streams.push(stream);
            }
            for (mut stream, exchange) in streams.into_iter().zip(batch) {
                reply.resize(exchange.reply.len(), 0);
                stream.set_read_timeout(TIMEOUT)?;
                stream.read_exact(&mut reply)?;
                exchange.verify(&reply)?;
            }
        }
        Ok((RECONNECT_COUNT * CLIENT_COUNT) as u64)
    };
    let times = setup.on_client_core(|| interleave(&mut caches, ROUNDS, turn))?;
    let what = "with a connection per get, `-t 4`";
    Ok(vec![Row::cpu_ratio(what, &times, Goal::AtLeast(1.25))])
}

pub(super) fn measure_udp(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    [100, 5000]
        .into_iter()
        .map(|value_size| compare_udp(setup, value_size))
        .collect()
}

fn compare_udp(setup: &Setup<'_>, value_size: usize) -> io::Result<Row> {
    let items = Dataset::new("item:", random_values(value_size));
    let exchanges = exchanges(&items);
    let bind = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0));
    let mut clients = Vec::new();
    let mut start = |program| -> io::Result<Cache> {
        let address = bind()?.local_addr()?;
        let cache = start(setup, program, address.port(), &items)?;
        let mut sockets = Vec::new();
        for _ in 0..CLIENT_COUNT {
            let socket = bind()?;
            socket.connect(address)?;
            socket.set_read_timeout(TIMEOUT)?;
            sockets.push(socket);
        }
        clients.push(sockets);
        Ok(cache)
    };
    let mut caches = [start(&setup.options.peer)?, start(&setup.options.larderd)?];
    let turn = |index: usize, _: &mut Cache| {
        let batches = exchanges.as_chunks::<CLIENT_COUNT>().0.iter().cycle();
        for (batch, id) in batches.take(UDP_COUNT).zip(0_u16..) {
            for (socket, exchange) in clients[index].iter().zip(batch) {
                let header = [id, 0, 1, 0].map(u16::to_be_bytes);
                socket.send(&[header.as_flattened(), &exchange.request].concat())?;
            }
            for (socket, exchange) in clients[index].iter().zip(batch) {
                exchange.verify(&receive(socket, id, exchange.reply.len())?)?;
            }
        }
        Ok((UDP_COUNT * CLIENT_COUNT) as u64)
    };
    let times = setup.on_client_core(|| interleave(&mut caches, ROUNDS, turn))?;
    let what = format!("per UDP get of {value_size} bytes, `-t 4`");
    Ok(Row::cpu_ratio(&what, &times, Goal::None))
}

/// Joins the datagrams of a reply of `size` bytes. Loopback delivers them in order.
fn receive(socket: &UdpSocket, id: u16, size: usize) -> io::Result<Vec<u8>> {
    let mut reply = Vec::with_capacity(size);
    let mut datagram = [0; 2048];
    while reply.len() < size {
        let received = socket.recv(&mut datagram)?;
        match datagram[..received].split_at_checked(UDP_HEADER_SIZE) {
            Some((header, payload)) if header.starts_with(&id.to_be_bytes()) => {
                reply.extend_from_slice(payload);
            }
            _ => return Err(io::Error::other("a datagram has a wrong header")),
        }
    }
    Ok(reply)
}
