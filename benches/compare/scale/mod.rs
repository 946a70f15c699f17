//! Behaviour at production size: many shards, gigabytes of memory, background work that falls behind, and traffic
//! other than plain gets and sets. The results go into one table, and the benchmark fails if one misses its goal.
//! Only `large_fill.rs` has its own table, without goals.
//!
//! The number of shards follows `-t` and `-m`, so a small machine can reproduce the shards of a large one: the server
//! starts with the large `-m`, and `cache_memlimit` then lowers the limit.
//!
//! Each measurement has its own fixed duration, which `--pairs` and `--seconds` do not change. CPU time comes from the
//! scheduler's statistics and includes background threads.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::client::Client;
use crate::dataset::{Dataset, Values, read_values};
use crate::load::cores;
use crate::load::server::Server;
use crate::options::{Options, VALUES};

mod appends;
mod atomics;
mod backlog;
mod idle_cpu;
mod large_cache;
pub(crate) mod large_fill;
mod large_values;
mod mixed_values;
mod network;
mod popular;
mod table;

use table::{Row, TABLE_HEAD};

type Measurement = fn(&Setup<'_>) -> io::Result<Vec<Row>>;

/// Measurements with the names by which `--only` selects them.
const MEASUREMENTS: [(&str, Measurement); 13] = [
    ("scale idle CPU", idle_cpu::measure),
    ("scale new keys", backlog::measure_new_keys),
    ("scale expiry", backlog::measure_expiry),
    ("scale atomics", atomics::measure),
    ("scale popular", popular::measure),
    ("scale appends", appends::measure),
    ("scale reconnect", network::measure_reconnect),
    ("scale large cache", large_cache::measure),
    ("scale incompressible", mixed_values::measure_incompressible),
    ("scale UDP", network::measure_udp),
    ("scale prefixes", mixed_values::measure_prefixes),
    ("scale compression mix", large_values::measure_mix),
    ("scale compression large", large_values::measure_only_large),
];

/// Longest wait for a server to reach the state that a measurement needs.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Size of the random values that fill memory. They are too large to affect a dictionary.
const FILLER_SIZE: usize = 8000;

pub(crate) fn compare(options: &Options, cores: &[usize]) -> io::Result<()> {
    let mut measurements = MEASUREMENTS.to_vec();
    measurements.retain(|(name, _)| options.selects(name));
    if measurements.is_empty() {
        return Ok(());
    }
    let setup = Setup { options, cores };
    let mut out = io::stdout();
    writeln!(out, "\n{TABLE_HEAD}")?;
    let mut failures = Vec::new();
    for (name, measure) in measurements {
        let start = Instant::now();
        match measure(&setup) {
            Ok(rows) => {
                for row in &rows {
                    writeln!(out, "{row}")?;
                }
                if rows.iter().any(Row::misses_goal) {
                    failures.push(name);
                }
            }
            // The other measurements are still of use.
            Err(error) => {
                writeln!(out, "| {name} | - | - | - | **failed** | {error} |")?;
                failures.push(name);
            }
        }
        eprintln!("{name}: took {:.0} s", start.elapsed().as_secs_f64());
    }
    if failures.is_empty() {
        return Ok(());
    }
    let failures = failures.join(", ");
    Err(io::Error::other(format!("goals not met: {failures}")))
}

struct Setup<'a> {
    options: &'a Options,
    cores: &'a [usize],
}

impl Setup<'_> {
    /// All cores but the last, which belongs to the client.
    fn server_cores(&self) -> &[usize] {
        &self.cores[..(self.cores.len() - 1).max(1)]
    }

    fn on_client_core<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        cores::with(&self.cores[self.cores.len() - 1..], work)
    }
}

/// A server, and a connection to it.
struct Cache {
    server: Server,
    client: Client,
}

impl Cache {
    /// `flags` are separated by spaces.
    fn start(program: &Path, flags: &str, on: &[usize]) -> io::Result<Self> {
        let flags: Vec<&str> = flags.split_whitespace().collect();
        Self::connect(Server::start(program, &flags, on)?)
    }

    fn connect(server: Server) -> io::Result<Self> {
        let client = Client::connect(&server)?;
        Ok(Self { server, client })
    }

    /// Stores items from number `first` on until the server evicts. Returns the next unused number.
    fn fill(&mut self, items: &Dataset, first: u64) -> io::Result<u64> {
        const STEP: u64 = 500;
        let evictions = self.server.stat("evictions")?;
        let mut next = first;
        while self.server.stat("evictions")? == evictions {
            self.client.store(items, next..next + STEP)?;
            next += STEP;
        }
        Ok(next)
    }

    /// Waits until the server has at least `count` compressed items.
    fn await_compressed(&self, count: u64) -> io::Result<()> {
        wait_until("compressed items", Duration::from_millis(50), || {
            Ok(self.server.compressed_items()? >= count)
        })
    }
}

/// Reads one of the archives that `values.py` writes.
pub(crate) fn real_values(kind: &str) -> io::Result<Values> {
    read_values(&Path::new(VALUES).join(format!("{kind}.dump")))
}

fn available_mib() -> io::Result<u64> {
    let info = fs::read_to_string("/proc/meminfo")?;
    let mut lines = info.lines();
    let field = lines.find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = field.and_then(|field| field.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    Ok(kib.ok_or_else(|| io::Error::other("no MemAvailable in /proc/meminfo"))? >> 10)
}

fn wait_until(
    what: &str,
    interval: Duration,
    mut is_reached: impl FnMut() -> io::Result<bool>,
) -> io::Result<()> {
    let start = Instant::now();
    while !is_reached()? {
        if start.elapsed() > PREPARATION_TIMEOUT {
            return Err(io::Error::other(format!("timed out waiting for {what}")));
        }
        thread::sleep(interval);
    }
    Ok(())
}

/// Gives each cache one turn per round, in alternating order, and returns the CPU microseconds per request of each
/// cache and round. `turn` gets the index of a cache, and returns the number of requests that it has sent.
///
/// A server's CPU time covers the whole round, so work that it defers until after its turn is counted too.
fn interleave<const N: usize>(
    caches: &mut [Cache; N],
    rounds: usize,
    mut turn: impl FnMut(usize, &mut Cache) -> io::Result<u64>,
) -> io::Result<[Vec<f64>; N]> {
    let mut times = [const { Vec::new() }; N];
    for round in 0..rounds {
        let before = caches.iter().map(|cache| cache.server.run_time());
        let before = before.collect::<io::Result<Vec<_>>>()?;
        let mut requests = [0; N];
        for step in 0..N {
            let index = if round % 2 == 0 { step } else { N - 1 - step };
            requests[index] = turn(index, &mut caches[index])?;
        }
        for (index, cache) in caches.iter().enumerate() {
            let used = cache.server.run_time()?.saturating_sub(before[index]);
            times[index].push(used.as_secs_f64() * 1e6 / requests[index] as f64);
        }
    }
    Ok(times)
}

/// Sleeps until `count` requests are due, at `rate` per second since `start`.
fn pace(start: Instant, count: u64, rate: f64) {
    let due = Duration::from_secs_f64(count as f64 / rate);
    thread::sleep(due.saturating_sub(start.elapsed()));
}
