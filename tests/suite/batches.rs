//! Clients that send a whole batch before they read a reply, as most libraries do.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::thread;

use rustls::{ClientConnection, StreamOwned};
use socket2::SockRef;

use crate::support::cli::larder;
use crate::support::packet::{Packet, opcode as op};
use crate::support::process::{resident_size, test_timeout};
use crate::support::third_party::{in_path, needs, python, root, run};
use crate::support::{Authority, Container, Server};

/// The requests in a batch. Keys and values are long, so that few requests exceed the socket buffers.
const COUNTS: [usize; 2] = [1000, 10_000];
const KEY_SIZE: usize = 240;
const VALUE_SIZE: usize = 300;

/// Cas values would differ between the servers.
const FLAGS: [&str; 3] = ["-m1024", "-t2", "-C"];

/// The container of the chart's default `-m 1024`, and one with ample memory, in MiB.
const CHART_MIB: u64 = 1120;
const ROOMY_MIB: u64 = 2200;

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Text,
    Meta,
    Binary,
}

impl Protocol {
    fn set(self, key: &str, value: &str) -> Vec<u8> {
        let size = value.len();
        match self {
            Self::Text => format!("set {key} 0 0 {size}\r\n{value}\r\n").into(),
            Self::Meta => format!("ms {key} {size} k\r\n{value}\r\n").into(),
            Self::Binary => Packet::store(op::SET, key, value).bytes(1),
        }
    }

    fn get(self, keys: &[String]) -> Vec<u8> {
        let each =
            |request: fn(&String) -> Vec<u8>| Vec::from_iter(keys.iter().map(request)).concat();
        match self {
            Self::Text => format!("get {}\r\n", keys.join(" ")).into(),
            Self::Meta => each(|key| format!("mg {key} k v q\r\n").into()),
            Self::Binary => each(|key| Packet::new(op::GETKQ, key).bytes(2)),
        }
    }

    fn quit(self) -> Vec<u8> {
        match self {
            Self::Text | Self::Meta => b"quit\r\n".into(),
            Self::Binary => Packet::new(op::QUIT, "").bytes(3),
        }
    }
}

struct Batch {
    name: String,
    requests: Vec<u8>,
    replies: Vec<u8>,
}

/// The batches in the order in which they must run, with the replies of memcached.
fn batches() -> Vec<Batch> {
    let memcached = Server::memcached(&FLAGS);
    let mut batches = Vec::new();
    for protocol in [Protocol::Text, Protocol::Meta, Protocol::Binary] {
        for count in COUNTS {
            let keys: Vec<String> = (0..count).map(|key| format!("{key:0KEY_SIZE$}")).collect();
            let set = |key: &String| protocol.set(key, &key.repeat(2)[2 * KEY_SIZE - VALUE_SIZE..]);
            let sets = Vec::from_iter(keys.iter().map(set)).concat();
            let large = [
                protocol.set("large", &"0123456789".repeat(50_000)),
                protocol.get(&vec!["large".to_owned(); count / 1000]),
            ];
            for (kind, requests, size_min) in [
                ("sets", vec![sets.clone()], count),
                ("multiget", vec![protocol.get(&keys)], count * VALUE_SIZE),
                (
                    "large gets, then sets",
                    vec![large.concat(), sets],
                    count * 500,
                ),
            ] {
                let name = format!("{protocol:?}, {count} keys, {kind}");
                let requests = [requests.concat(), protocol.quit()].concat();
                let replies = exchange_in_parallel(&memcached, &requests);
                assert!(replies.len() > size_min, "{name}");
                batches.push(Batch {
                    name,
                    requests,
                    replies,
                });
            }
        }
    }
    batches
}

/// Reads while it writes, so that every server completes the batch.
fn exchange_in_parallel(server: &Server, requests: &[u8]) -> Vec<u8> {
    let mut reader = server.connect();
    let mut writer = reader.second();
    thread::scope(|scope| {
        scope.spawn(move || writer.send(requests));
        reader.rest()
    })
}

/// Gives the client small buffers and timeouts. The buffers of loopback would otherwise hold most of a batch.
fn narrow<S: std::os::fd::AsFd>(socket: S) -> S {
    let options = SockRef::from(&socket);
    options.set_send_buffer_size(128 << 10).expect("an option");
    options.set_recv_buffer_size(128 << 10).expect("an option");
    options
        .set_read_timeout(Some(test_timeout()))
        .expect("an option");
    options
        .set_write_timeout(Some(test_timeout()))
        .expect("an option");
    socket
}

fn connect(server: &Server) -> TcpStream {
    narrow(TcpStream::connect(server.address()).expect("a listener"))
}

fn exchange(mut stream: impl Read + Write, requests: &[u8]) -> std::io::Result<Vec<u8>> {
    stream.write_all(requests)?;
    stream.flush()?;
    let mut replies = Vec::new();
    stream.read_to_end(&mut replies)?;
    Ok(replies)
}

#[derive(Clone, Copy, Debug)]
enum Transport {
    Tcp,
    Unix,
    Tls,
}

impl Transport {
    fn flags(self, authority: &Authority) -> Vec<String> {
        let flags = match self {
            Self::Tcp => "-l127.0.0.1 -p-1".to_owned(),
            Self::Unix => "-sFOLDER/socket".to_owned(),
            Self::Tls => format!("-l127.0.0.1 -p-1 -Z -o{}", authority.words()),
        };
        flags.split(' ').map(str::to_owned).collect()
    }

    fn exchange(
        self,
        server: &Server,
        authority: &Authority,
        requests: &[u8],
    ) -> std::io::Result<Vec<u8>> {
        match self {
            Self::Tcp => exchange(connect(server), requests),
            Self::Unix => {
                crate::support::Client::unix(&server.socket()).sync();
                exchange(narrow(UnixStream::connect(server.socket())?), requests)
            }
            Self::Tls => {
                let session =
                    ClientConnection::new(authority.client(None), server.address().ip().into());
                exchange(
                    StreamOwned::new(session.expect("a session"), connect(server)),
                    requests,
                )
            }
        }
    }
}

#[test]
fn every_batch_gets_the_replies_of_memcached() {
    needs!("memcached");
    let batches = batches();
    let authority = Authority::new();
    for container_mib in [None, Some(ROOMY_MIB), Some(CHART_MIB)] {
        let container = match container_mib.map(Container::with_mib) {
            Some(None) => return,
            container => container.flatten(),
        };
        for transport in [Transport::Unix, Transport::Tcp, Transport::Tls] {
            let listen = transport.flags(&authority);
            let flags = Vec::from_iter(listen.iter().map(String::as_str).chain(FLAGS));
            let server = match &container {
                None => Server::start_bare(&flags),
                Some(container) => container.start_bare(&flags),
            };
            for batch in &batches {
                let replies = transport.exchange(&server, &authority, &batch.requests);
                let outcome = replies.map(|replies| replies == batch.replies);
                assert!(
                    matches!(outcome, Ok(true)),
                    "{}, over {transport:?}, in {container_mib:?} MiB: {outcome:?}\n{}",
                    batch.name,
                    server.log()
                );
            }
        }
    }
}

/// Runs a script of `tests/clients` that stores and reads 40,000 keys at once, in the chart's container.
fn run_script(mut interpreter: Command, script: &str) {
    let Some(container) = Container::with_mib(CHART_MIB) else {
        return;
    };
    let server = container.start(&FLAGS[..2]);
    interpreter.arg(root().join("tests/clients").join(script));
    let (code, text) = run(interpreter.arg(server.address().port().to_string()), "");
    assert_eq!(
        (code, text.trim()),
        (Some(0), "40000 right"),
        "{}",
        server.log()
    );
}

#[test]
fn pymemcache_completes_its_batches() {
    needs!("Python clients");
    run_script(python(), "batches.py");
}

#[test]
fn php_completes_its_batches() {
    needs!("PHP client");
    run_script(Command::new(in_path("php")), "batches.php");
}

#[test]
fn a_batch_beyond_the_bound_is_refused_and_explained() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let server = container.start(&["-m128", "-t2"]);
    let mut witness = server.connect();
    let (key, value) = ("k".repeat(KEY_SIZE), "v".repeat(VALUE_SIZE));
    witness.ask(Protocol::Text.set(&key, &value), "STORED\r\n");
    let keys = format!(" {key}").repeat(10_000);
    let before = resident_size(server.pid());
    let mut stream = connect(&server);
    stream.write_all(b"get").expect("a peer");
    let mut growth = 0;
    // A gigabyte.
    let refused = (0..400).find(|_| {
        growth = growth.max(resident_size(server.pid()).saturating_sub(before));
        witness.sync();
        stream.write_all(keys.as_bytes()).is_err()
    });
    assert!(
        refused.is_some() && growth < 12 << 20,
        "{refused:?}, {growth} bytes"
    );
    witness.await_failures("batch_too_large", 1);
    assert!(
        server.log().contains("have filled the 8 MiB"),
        "{}",
        server.log()
    );
    let doctor = larder(&server.address().to_string(), &["doctor"], b"");
    let text = String::from_utf8_lossy(&doctor.stdout);
    assert!(text.contains("batches too large to queue"), "{text}");

    // The memory is free again.
    let replies = exchange(
        connect(&server),
        format!("get{keys}\r\nquit\r\n").as_bytes(),
    );
    let hit = format!("VALUE {key} 0 {VALUE_SIZE}\r\n{value}\r\n");
    assert!(replies.expect("replies") == (hit.repeat(10_000) + "END\r\n").as_bytes());
}
