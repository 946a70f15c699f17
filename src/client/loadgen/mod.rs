//! Load generator of `larder bench` and of the benchmarks: sends requests, measures throughput, latency and CPU time.
//!
//! ```text
//!   LoadSpec            options and results of a run            spec.rs
//!    run                threads, phases, CPU time               this file
//!     LoadThread        one thread: its poll and schedule       worker.rs
//!      LoadConnection   one connection: requests in flight      connection.rs
//!   KeySpace            keys and values by number               keys.rs, twitter.rs, random.rs
//! ```
//!
//! In a closed loop, a connection sends its next request when a reply arrives. That measures peak throughput, but a
//! server stall also pauses the load, so the latencies hide it (coordinated omission). In an open loop, requests are
//! due at fixed or random times and latency is measured from the due time, so a stall shows up in every request that it
//! delays.
//!
//! Start reading at `run_observed`.

mod connection;
pub mod keys;
pub mod random;
mod spec;
mod twitter;
mod worker;

use std::io;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, sched_setaffinity};

use super::connection::stream::ClientStream;
use super::connection::{ClientConnection, ConnectOptions};
use super::{ClientError, ClientResult};
use crate::process_facts::CpuTime;
use crate::protocol::client::ClientDialect;
pub use spec::{Arrivals, Limit, LoadCounters, LoadOutcome, LoadSpec, Wait};
pub(super) use spec::{PERCENTILES, histogram};

use worker::{COUNTING, OVER, WARMING};

/// Progress of a phase of a running load.
pub struct LoadStatus {
    /// True during the warm-up, before measuring starts.
    pub warm_up: bool,
    /// Requests of this phase.
    pub requests: u64,
    pub elapsed_s: f64,
}

/// Stores every key of a range once, in order, over one connection.
pub fn fill(spec: &LoadSpec, range: std::ops::Range<u64>) -> ClientResult<LoadOutcome> {
    run(&fill_spec(spec, range))
}

/// Returns the spec that [`fill`] runs.
pub fn fill_spec(spec: &LoadSpec, range: std::ops::Range<u64>) -> LoadSpec {
    LoadSpec {
        threads: 1,
        connections: 1,
        depth: 64,
        set_share: 1.0,
        arrivals: Arrivals::Closed,
        limit: Limit::Fill(range),
        wait: Wait::Sleep,
        ..spec.clone()
    }
}

/// Runs a load until its limit is reached.
pub fn run(spec: &LoadSpec) -> ClientResult<LoadOutcome> {
    run_observed(spec, &mut |_| {})
}

/// Like [`run`], but reports progress to `observe` every few milliseconds.
pub fn run_observed(
    spec: &LoadSpec,
    observe: &mut dyn FnMut(LoadStatus),
) -> ClientResult<LoadOutcome> {
    spec.check()?;
    let streams: ClientResult<Vec<_>> = (0..spec.connections).map(|_| connect(spec)).collect();
    let mut streams = streams?;
    // The number of replies that each thread has received.
    let answered: Vec<AtomicU64> = (0..spec.threads).map(|_| AtomicU64::new(0)).collect();
    let is_timed = matches!(spec.limit, Limit::Time { .. });
    let phase = AtomicU8::new(if is_timed { WARMING } else { COUNTING });
    let reading = || -> ClientResult<_> {
        let server_cpu = spec.server_pid.map(CpuTime::of).transpose()?;
        Ok((Instant::now(), server_cpu, CpuTime::of(std::process::id())?))
    };
    let mut begin = reading()?;
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (index, answered) in answered.iter().enumerate() {
            let rest = spec.connections % spec.threads;
            let count = spec.connections / spec.threads + usize::from(index < rest);
            let mine = streams.split_off(streams.len() - count);
            let cores = &spec.cores;
            let phase = &phase;
            let work = move || {
                let pinned = pin(cores, index).map_err(ClientError::Local);
                let result = pinned.and_then(|()| worker::run(spec, index, mine, answered, phase));
                if result.is_err() {
                    phase.store(OVER, Ordering::Relaxed);
                }
                result
            };
            let thread = thread::Builder::new().spawn_scoped(scope, work);
            threads.push(thread.inspect_err(|_| phase.store(OVER, Ordering::Relaxed))?);
        }
        let mut wait = |current_phase: u8, limit: Option<Duration>| {
            let begin = Instant::now();
            let requests = || {
                let counts = answered.iter().map(|count| count.load(Ordering::Relaxed));
                counts.sum::<u64>()
            };
            let first = requests();
            let mut seen = (begin, 0);
            while !threads.iter().all(thread::ScopedJoinHandle::is_finished) {
                let left = limit.map(|limit| limit.saturating_sub(begin.elapsed()));
                if left.is_some_and(|left| left.is_zero()) {
                    break;
                }
                if spec.access.interrupt.is_set() {
                    return Err(ClientError::Interrupted);
                }
                let requests = requests();
                observe(LoadStatus {
                    warm_up: current_phase == WARMING,
                    requests: requests - first,
                    elapsed_s: begin.elapsed().as_secs_f64(),
                });
                if requests != seen.1 {
                    seen = (Instant::now(), requests);
                } else if seen.0.elapsed() > spec.timeout {
                    return Err(ClientError::Broken(io::ErrorKind::TimedOut.into()));
                }
                let step = Duration::from_millis(5);
                thread::sleep(left.map_or(step, |left| left.min(step)));
            }
            Ok(())
        };
        let end = (|| {
            let mut limit = None;
            if let Limit::Time { warm_up, counted } = spec.limit {
                wait(WARMING, Some(warm_up))?;
                begin = reading()?;
                // Start the measurement phase with a compare-and-swap, because a failed thread may already have ended
                // the run by setting `OVER`.
                let _ =
                    phase.compare_exchange(WARMING, COUNTING, Ordering::Relaxed, Ordering::Relaxed);
                limit = Some(counted);
            }
            wait(COUNTING, limit)?;
            reading()
        })();
        phase.store(OVER, Ordering::Relaxed);
        let mut outcome = LoadOutcome::new();
        let mut last = None;
        for thread in threads {
            let failed = |_| ClientError::local("a load thread panicked");
            let (measured, ended) = thread.join().map_err(failed)??;
            outcome.add(measured);
            last = last.max(Some(ended));
        }
        let (begun, server_cpu, client_cpu) = begin;
        let (ended, server_end, client_end) = end?;
        let until = if is_timed {
            ended
        } else {
            last.unwrap_or(ended)
        };
        outcome.elapsed_s = until.duration_since(begun).as_secs_f64();
        let server_cpu = server_end.zip(server_cpu);
        outcome.server_cpu = server_cpu.map(|(end, begin)| end.since(begin));
        outcome.client_cpu = client_end.since(client_cpu);
        Ok(outcome)
    })
}

fn connect(spec: &LoadSpec) -> ClientResult<ClientStream> {
    let access = ConnectOptions {
        binary: spec.dialect == ClientDialect::Binary,
        ..spec.access.clone()
    };
    let mut connection = ClientConnection::open(&spec.server, &access)?;
    if connection.binary != access.binary {
        return Err(ClientError::unsupported(
            "the server supports only the binary protocol; use --protocol binary",
        ));
    }
    // Probe the connection: a server at its connection limit accepts it first and rejects it afterwards.
    connection.version()?;
    // All replies have been read, so dropping the input buffer loses nothing.
    Ok(connection.stream)
}

/// Pins the calling thread to its CPU.
fn pin(cores: &[usize], index: usize) -> io::Result<()> {
    if cores.is_empty() {
        return Ok(());
    }
    let mut set = CpuSet::new();
    set.set(cores[index % cores.len()]);
    Ok(sched_setaffinity(None, &set)?)
}
