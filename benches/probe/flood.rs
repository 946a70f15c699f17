//! Pipelined sets of new keys. They have a fixed rate, so that a faster server does not get more work.

use std::io::{self, Read, Write};
use std::iter::repeat_with;
use std::net::TcpStream;
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

use larder::client::loadgen::{self, keys::KeySizes, random::Random};

use crate::mix_values::row;
use crate::scenarios::Round;

type Values = LazyLock<Vec<Vec<u8>>>;

pub(crate) static TINY: Values = LazyLock::new(|| incompressible(|_| 10));
pub(crate) static SMALL: Values = LazyLock::new(|| incompressible(|_| 50));
pub(crate) static MIXED: Values = LazyLock::new(|| incompressible(mixed_size));
pub(crate) static LARGE: Values = LazyLock::new(|| incompressible(|_| 4000));
pub(crate) static RECORDS: Values = LazyLock::new(|| cut((0..).flat_map(row).copied(), mixed_size));

/// Too many values for a compression dictionary to hold.
const VALUE_COUNT: usize = 8000;

const CONNECTION_COUNT: usize = 8;

/// Sets that are sent together.
const BATCH_COUNT: u32 = 16;

/// 20 to 1019 bytes.
fn mixed_size(number: usize) -> usize {
    20 + number * 7919 % 1000
}

fn incompressible(size: fn(usize) -> usize) -> Vec<Vec<u8>> {
    let mut random = Random::new(1);
    cut(
        repeat_with(|| random.draw()).flat_map(u64::to_le_bytes),
        size,
    )
}

fn cut(mut bytes: impl Iterator<Item = u8>, size: fn(usize) -> usize) -> Vec<Vec<u8>> {
    (0..VALUE_COUNT)
        .map(|number| bytes.by_ref().take(size(number)).collect())
        .collect()
}

/// Stores `count` items as fast as possible.
pub(crate) fn fill(round: &Round, count: u64, values: &'static [Vec<u8>]) -> io::Result<()> {
    let mut spec = round.server.load();
    spec.keys.sizes = KeySizes::Samples(values);
    loadgen::fill(&spec, 0..count).map_err(io::Error::other)?;
    Ok(())
}

/// Makes the values that no fill uses, which would otherwise take a core from the first measurement.
pub(crate) fn prepare() {
    LazyLock::force(&TINY);
    LazyLock::force(&LARGE);
}

pub(crate) fn send(round: &Round, sets_per_s: u32, values: &[Vec<u8>]) -> io::Result<()> {
    let mut clients = Vec::new();
    for _ in 0..CONNECTION_COUNT {
        let client = TcpStream::connect(round.server.address)?;
        client.set_nodelay(true)?;
        client.set_read_timeout(Some(Duration::from_secs(10)))?;
        clients.push(client);
    }
    let mut items = values.iter().cycle().enumerate();
    let mut request = Vec::new();
    let expected = b"STORED\r\n".repeat(BATCH_COUNT as usize);
    let mut replies = expected.clone();
    let start = Instant::now();
    let mut due = Duration::ZERO;
    while due < round.length {
        for client in &mut clients {
            request.clear();
            for (number, value) in items.by_ref().take(BATCH_COUNT as usize) {
                write!(request, "set flood:{number:014} 0 0 {}\r\n", value.len())?;
                request.extend_from_slice(value);
                request.extend_from_slice(b"\r\n");
            }
            client.write_all(&request)?;
            client.read_exact(&mut replies)?;
            if replies != expected {
                return Err(io::Error::other(format!(
                    "unexpected: {}",
                    replies.escape_ascii()
                )));
            }
            due += Duration::from_secs(1) * BATCH_COUNT / sets_per_s;
            thread::sleep(due.saturating_sub(start.elapsed()));
        }
    }
    Ok(())
}

/// [`send`] to a cache that must be full.
pub(crate) fn evict(round: &Round, sets_per_s: u32, values: &[Vec<u8>]) -> io::Result<()> {
    let before = round.server.stat("evictions")?;
    send(round, sets_per_s, values)?;
    if round.server.stat("evictions")? == before {
        return Err(io::Error::other("the cache is not full"));
    }
    Ok(())
}
