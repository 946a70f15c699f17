//! Scenarios: load of other clients during the probe.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use larder::client::loadgen::keys::{KeySizes, Popularity};
use larder::client::loadgen::{self, Limit, LoadSpec};
use larder::protocol::client::{ClientDialect, Reply};
use rustix::net::sockopt::set_socket_linger;

use crate::compressible;
use crate::flood::{self, LARGE, MIXED, RECORDS, SMALL, TINY};
use crate::load_tools::server::Server;

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) flags: &'static [&'static str],
    /// Runs before the probe.
    pub(crate) prepare: fn(&mut Round) -> io::Result<()>,
    /// Runs during the probe.
    pub(crate) load: fn(&mut Round) -> io::Result<()>,
}

/// One run of a scenario.
pub(crate) struct Round {
    pub(crate) server: Server,
    /// Approximate duration of the load.
    pub(crate) length: Duration,
    /// Divides amounts in a quick run.
    pub(crate) divisor: u64,
    /// Clients that connected before the probe.
    pub(crate) pool: Vec<TcpStream>,
}

const MANY: u64 = 2_000_000;

const DUMPED: u64 = 5_000_000;

/// Clients that connect at the same time.
const CROWD: u64 = 10_000;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "no other load",
        flags: &[],
        prepare: |_| Ok(()),
        load: |_| Ok(()),
    },
    Scenario {
        name: "new items: the index grows",
        flags: &["-m", "2048"],
        prepare: |_| Ok(()),
        load: |it| flood::send(it, 150_000, &TINY),
    },
    Scenario {
        name: "new items of 20 to 1019 bytes, memory full",
        flags: &["-m", "64"],
        prepare: |it| flood::fill(it, 150_000, &MIXED),
        load: |it| flood::evict(it, 30_000, &MIXED),
    },
    Scenario {
        name: "compression catches up",
        flags: &["-m", "512", "-t", "8"],
        prepare: |it| flood::fill(it, 400_000 / it.divisor, &RECORDS),
        load: |it| {
            // The cache is suddenly nearly full, so all its items are due for compression.
            lines(&it.server, &[b"cache_memlimit", b"256"])?;
            flood::send(it, 30_000, &RECORDS)
        },
    },
    Scenario {
        name: "items of 4000 bytes take the memory of small ones: pages move",
        flags: &["-m", "64", "-o", "slab_reassign,slab_automove=1"],
        prepare: |it| flood::fill(it, 800_000, &SMALL),
        load: |it| flood::evict(it, 5000, &LARGE),
    },
    Scenario {
        name: "flush_all of 2 million items, and new ones",
        flags: &["-m", "2048"],
        prepare: |it| flood::fill(it, MANY / it.divisor, &TINY),
        load: |it| {
            lines(&it.server, &[b"flush_all"])?;
            flood::send(it, 150_000, &TINY)
        },
    },
    Scenario {
        name: "metadump of 5 million items",
        flags: &["-m", "2048"],
        prepare: |it| flood::fill(it, DUMPED / it.divisor, &TINY),
        load: |it| {
            let begin = Instant::now();
            while begin.elapsed() < it.length {
                lines(&it.server, &[b"lru_crawler", b"metadump", b"all"])?;
            }
            Ok(())
        },
    },
    Scenario {
        name: "an exporter asks for statistics, 128 shards",
        flags: &["-m", "4096", "-t", "8"],
        prepare: |it| flood::fill(it, 400_000 / it.divisor, &MIXED),
        load: |it| export(&it.server, it.length),
    },
    Scenario {
        name: "10,000 clients come and go on a new server",
        flags: &["-c", "12000"],
        prepare: |_| Ok(()),
        load: |it| crowd(&it.server, it.length, CROWD / it.divisor),
    },
    Scenario {
        name: "10,000 clients reach the idle timeout",
        flags: &["-c", "12000", "-o", "idle_timeout=2"],
        prepare: connect_pool,
        load: await_timeouts,
    },
    Scenario {
        name: "10,000 clients disconnect",
        flags: &["-c", "12000"],
        prepare: connect_pool,
        load: |it| {
            it.pool.clear();
            Ok(())
        },
    },
    Scenario {
        name: "values of 1 MB",
        flags: &["-m", "1024", "-I", "2m"],
        prepare: |_| Ok(()),
        load: |it| large(&it.server, it.length),
    },
    Scenario {
        name: "compressible values of 1 MB are read, written and appended to, memory full",
        flags: compressible::FLAGS,
        prepare: |it| compressible::fill(&it.server),
        load: |it| compressible::load(&it.server, it.length),
    },
    Scenario {
        name: "20 clients ask for 20 MB each and read nothing",
        flags: &["-m", "256"],
        prepare: |_| Ok(()),
        load: |it| silent(&it.server, it.length),
    },
];

/// Asks for the reports of a Prometheus exporter, ten times a second.
fn export(server: &Server, length: Duration) -> io::Result<()> {
    let begin = Instant::now();
    while begin.elapsed() < length {
        server.stat("uptime")?;
        for group in ["settings", "items", "slabs"] {
            server.report(group)?;
        }
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn connect_pool(round: &mut Round) -> io::Result<()> {
    for number in 0..CROWD / round.divisor {
        round.pool.push(connect(&round.server)?);
        // Awaits the server, so that its accept queue does not overflow.
        if number % 200 == 0 {
            round.server.stat("uptime")?;
        }
    }
    Ok(())
}

fn await_timeouts(round: &mut Round) -> io::Result<()> {
    thread::sleep(round.length);
    for client in &mut round.pool {
        client.set_read_timeout(Some(Duration::from_secs(10)))?;
        client.read_to_end(&mut Vec::new())?;
    }
    Ok(())
}

fn connect(server: &Server) -> io::Result<TcpStream> {
    let client = TcpStream::connect(server.address)?;
    // Closed by a reset, so that the ports are free again.
    set_socket_linger(&client, Some(Duration::ZERO))?;
    Ok(client)
}

/// Sends a command and reads its reply to the end.
fn lines(server: &Server, words: &[&[u8]]) -> io::Result<()> {
    let mut connection = server.connect()?;
    connection.command(words).map_err(io::Error::other)?;
    loop {
        let line = connection.line().map_err(io::Error::other)?;
        match Reply::parse(&line) {
            Reply::End | Reply::Done => return Ok(()),
            Reply::Other(b"BUSY currently processing crawler request") => return Ok(()),
            // A line of a dump.
            Reply::Other(_) => {}
            other => return Err(io::Error::other(format!("unexpected: {other:?}"))),
        }
    }
}

fn crowd(server: &Server, length: Duration, count: u64) -> io::Result<()> {
    let begin = Instant::now();
    while begin.elapsed() < length {
        let mut clients = Vec::new();
        for _ in 0..count {
            if begin.elapsed() > length {
                break;
            }
            clients.push(connect(server)?);
        }
    }
    Ok(())
}

fn large(server: &Server, length: Duration) -> io::Result<()> {
    let mut spec = server.load();
    spec.keys.sizes = KeySizes::Fixed(1_000_000);
    spec.keys.count = 100;
    loadgen::run(&LoadSpec {
        connections: 4,
        popularity: Popularity::Uniform,
        set_share: 0.5,
        limit: Limit::Time {
            warm_up: Duration::ZERO,
            counted: length,
        },
        ..spec
    })
    .map_err(io::Error::other)?;
    Ok(())
}

fn silent(server: &Server, length: Duration) -> io::Result<()> {
    let mut spec = server.load();
    spec.keys.sizes = KeySizes::Fixed(100_000);
    loadgen::fill(&spec, 0..1).map_err(io::Error::other)?;
    let mut key = Vec::new();
    spec.keys.write_key(0, &mut key);
    let mut request = Vec::new();
    for _ in 0..200 {
        ClientDialect::Text.get(&mut request, &key);
    }
    let mut clients = Vec::new();
    for _ in 0..20 {
        let mut client = TcpStream::connect(server.address)?;
        client.write_all(&request)?;
        clients.push(client);
    }
    thread::sleep(length);
    Ok(())
}
