//! Scenarios: load of other clients during the probe.

use std::io::{self, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use larder::client::loadgen::keys::{KeySizes, Popularity};
use larder::client::loadgen::{self, Limit, LoadSpec};
use larder::protocol::client::{ClientDialect, Reply};
use rustix::net::sockopt::set_socket_linger;

use crate::compressible;
use crate::load_tools::server::Server;
use crate::mix_values::noise;

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) flags: &'static [&'static str],
    /// Runs before the probe. The number divides amounts in a quick run.
    pub(crate) prepare: fn(&Server, u64) -> io::Result<()>,
    /// Runs during the probe, for about this duration.
    pub(crate) load: fn(&Server, Duration, u64) -> io::Result<()>,
}

const MANY: u64 = 2_000_000;

const DUMPED: u64 = 5_000_000;

/// Clients that connect at the same time.
const CROWD: u64 = 10_000;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "no other load",
        flags: &[],
        prepare: |_, _| Ok(()),
        load: |_, _, _| Ok(()),
    },
    Scenario {
        name: "new items: the index grows",
        flags: &["-m", "2048"],
        prepare: |_, _| Ok(()),
        load: |server, length, _| sets(server, length, KeySizes::Fixed(10)),
    },
    Scenario {
        name: "new items of 20 to 1019 bytes, memory full",
        flags: &["-m", "64"],
        prepare: |server, _| fill(server, 150_000, KeySizes::Uniform(20, 1019)),
        load: |server, length, _| sets(server, length, KeySizes::Uniform(20, 1019)),
    },
    Scenario {
        name: "new items of 20 to 1019 bytes, memory full, 4 GiB in 128 shards",
        flags: &["-m", "4096", "-t", "8"],
        prepare: |server, divisor| fill(server, 8_000_000 / divisor, KeySizes::Uniform(20, 1019)),
        load: |server, length, _| sets(server, length, KeySizes::Uniform(20, 1019)),
    },
    Scenario {
        name: "items of 4000 bytes take the memory of small ones: pages move",
        flags: &["-m", "64", "-o", "slab_reassign,slab_automove=1"],
        prepare: |server, _| fill(server, 600_000, KeySizes::Fixed(50)),
        load: |server, length, _| sets(server, length, incompressible(4000)),
    },
    Scenario {
        name: "flush_all of 2 million items, and new ones",
        flags: &["-m", "2048"],
        prepare: |server, scale| fill(server, MANY / scale, KeySizes::Fixed(10)),
        load: |server, length, _| {
            lines(server, &[b"flush_all"])?;
            sets(server, length, KeySizes::Fixed(10))
        },
    },
    Scenario {
        name: "metadump of 5 million items",
        flags: &["-m", "2048"],
        prepare: |server, scale| fill(server, DUMPED / scale, KeySizes::Fixed(10)),
        load: |server, length, _| {
            let begin = Instant::now();
            while begin.elapsed() < length {
                lines(server, &[b"lru_crawler", b"metadump", b"all"])?;
            }
            Ok(())
        },
    },
    Scenario {
        name: "10,000 clients come and go",
        flags: &["-c", "12000"],
        prepare: |_, _| Ok(()),
        load: |server, length, scale| crowd(server, length, CROWD / scale),
    },
    Scenario {
        name: "values of 1 MB",
        flags: &["-m", "1024", "-I", "2m"],
        prepare: |_, _| Ok(()),
        load: |server, length, _| large(server, length),
    },
    Scenario {
        name: "compressible values of 1 MB are read, written and appended to, memory full",
        flags: compressible::FLAGS,
        prepare: |server, _| compressible::fill(server),
        load: |server, length, _| compressible::load(server, length),
    },
    Scenario {
        name: "20 clients ask for 20 MB each and read nothing",
        flags: &["-m", "256"],
        prepare: |_, _| Ok(()),
        load: |server, length, _| silent(server, length),
    },
];

/// A large value that keeps its size in a full cache, unlike those of the load generator.
fn incompressible(size: usize) -> KeySizes {
    KeySizes::Samples(vec![noise(0, size).to_vec()].leak())
}

fn fill(server: &Server, count: u64, sizes: KeySizes) -> io::Result<()> {
    let mut spec = server.load();
    spec.keys.sizes = sizes;
    loadgen::fill(&spec, 0..count).map_err(io::Error::other)?;
    Ok(())
}

/// Stores new keys with one thread.
fn sets(server: &Server, length: Duration, sizes: KeySizes) -> io::Result<()> {
    let mut spec = server.load();
    spec.keys.sizes = sizes;
    // Avoids existing keys.
    spec.keys.count = 1_000_000_000;
    spec.fresh_share = 1.0;
    loadgen::run(&LoadSpec {
        connections: 8,
        depth: 16,
        set_share: 1.0,
        limit: Limit::Time {
            warm_up: Duration::ZERO,
            counted: length,
        },
        ..spec
    })
    .map_err(io::Error::other)?;
    Ok(())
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
            let client = TcpStream::connect(server.address)?;
            // Closed by a reset, so that the ports are free again.
            set_socket_linger(&client, Some(Duration::ZERO))?;
            clients.push(client);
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
    std::thread::sleep(length);
    Ok(())
}
