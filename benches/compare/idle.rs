//! Resident memory per idle connection.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;

use larder::process_facts as process;

use crate::load::server::Server;
use crate::options::Options;

/// Measured connections. Servers run with `-c 4096`.
const CONNECTION_COUNT: usize = 3000;

/// Connections before the measurement, so that one-time allocations are not counted.
const BEFORE_COUNT: usize = 500;

/// Resident memory per connection, in bytes.
struct Cost {
    /// No request sent.
    silent: u64,
    /// One request answered.
    served: u64,
}

pub(crate) fn compare(options: &Options, cores: &[usize]) -> io::Result<()> {
    if !options.selects("idle connections") {
        return Ok(());
    }
    let mut out = io::stdout();
    writeln!(
        out,
        "\nResident bytes of the server per connection, for {CONNECTION_COUNT} connections after the \
        first {BEFORE_COUNT}, one worker. Kernel buffers are not included.\n"
    )?;
    writeln!(out, "| connection | memcached | larderd |")?;
    writeln!(out, "|---|---|---|")?;
    let peer = cost(&options.peer, cores)?;
    let larderd = cost(&options.larderd, cores)?;
    writeln!(
        out,
        "| without requests | {} | **{}** |\n| after one request | {} | **{}** |",
        peer.silent, larderd.silent, peer.served, larderd.served
    )?;
    out.flush()
}

fn cost(program: &Path, cores: &[usize]) -> io::Result<Cost> {
    let server = Server::start(program, &["-t", "1"], &cores[..1])?;
    let resident = || process::resident_size(server.pid());
    let mut clients = Vec::new();
    connect_until(&server, &mut clients, BEFORE_COUNT)?;
    request_all(&mut clients)?;
    let before = resident()?;
    connect_until(&server, &mut clients, BEFORE_COUNT + CONNECTION_COUNT)?;
    let silent = resident()?;
    request_all(&mut clients)?;
    let served = resident()?;
    let each = |now: u64| now.saturating_sub(before) / CONNECTION_COUNT as u64;
    Ok(Cost {
        silent: each(silent),
        served: each(served),
    })
}

/// Opens connections until the server has accepted `count`.
fn connect_until(server: &Server, clients: &mut Vec<TcpStream>, count: usize) -> io::Result<()> {
    while clients.len() < count {
        clients.push(TcpStream::connect(server.address)?);
    }
    // The connection for `stats` is counted too.
    while server.stat("curr_connections")? <= count as u64 {
        std::thread::yield_now();
    }
    Ok(())
}

/// Sends a request on each connection.
fn request_all(clients: &mut [TcpStream]) -> io::Result<()> {
    const MISS: &[u8; 5] = b"END\r\n";
    for client in &mut *clients {
        client.write_all(b"get a\r\n")?;
    }
    for client in clients {
        let mut reply = [0; MISS.len()];
        client.read_exact(&mut reply)?;
        if reply != *MISS {
            return Err(io::Error::other("not a miss"));
        }
    }
    Ok(())
}
