//! Worst-case latency of one client while others cause expensive work: `make probe` prints a table.
//!
//! The probe sends a get every millisecond, timed from its scheduled start. Meanwhile the index
//! grows, memory is full, pages move, items are flushed or dumped, or many clients connect, stop reading
//! or send large values. Each scenario has a new server, and the two servers alternate.
//!
//! Stalls of the machine look like stalls of the server. The first scenario, without other load, shows
//! their size.

use std::env;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::thread;
use std::time::Duration;

use hdrhistogram::Histogram;
use larder::client::loadgen::{self, Arrivals, Limit, LoadSpec};
use rustix::thread::gettid;

mod compressible;
mod flood;
#[path = "../load/mod.rs"]
#[expect(dead_code, reason = "other benches use the rest")]
mod load_tools;
#[path = "../hit_ratio/mix_values.rs"]
#[expect(dead_code, reason = "other benches use the rest")]
mod mix_values;
mod scenarios;

use load_tools::report::{self, unknown, value};
use load_tools::server::Server;
use load_tools::{is_quick, program};
use scenarios::{Round, SCENARIOS, Scenario};

const HELP: &str = "\
usage: make probe [PEER=FILE] [ARGS='OPTION...']
  --quick         one short round, to test the benchmark; the results mean nothing
  --rounds N      rounds per scenario (default 3)
  --seconds S     duration of a scenario (default 5)
  --only WORDS    only scenarios whose name contains WORDS
  --fifo          run servers and probe with real-time priority (chrt --fifo), so that the scheduler
                  causes no waits; needs root and sysctl kernel.sched_rt_runtime_us=-1
environment:
  PEER            the memcached or earlier larderd to compare with (default memcached, from PATH)
  LARDERD         the larderd to compare (default: this build)";

/// Requests of the probe per second.
const PROBE_RATE: f64 = 1000.0;

/// Enough connections to reach every worker.
const PROBE_CONNECTION_COUNT: usize = 16;

/// Enough keys to reach every shard.
const PROBE_KEY_COUNT: u64 = 2000;

/// Requests that the probe may have in flight. If it awaited each reply, it would fall further behind in every event
/// loop iteration that takes over a millisecond, and report that backlog as a pause of the server.
const PROBE_DEPTH: u32 = 1000;

/// A wait longer than this is counted as a stall, in nanoseconds.
const STALL_NS: u64 = 1_000_000;

struct Options {
    quick: bool,
    fifo: bool,
    rounds: usize,
    seconds: f64,
    only: String,
    peer: PathBuf,
    larderd: PathBuf,
}

fn main() -> ExitCode {
    report::main("probe", HELP, run)
}

fn run(arguments: &[String]) -> io::Result<()> {
    let options = Options::parse(arguments)?;
    let mut out = io::stdout();
    report::introduce("probe", arguments, Some(&options.peer), options.quick)?;
    writeln!(
        out,
        "\nOne get per ms, timed from its scheduled start, during the load of the row; {} \
        rounds of {} s, all rounds together; us.\n",
        options.rounds, options.seconds
    )?;
    writeln!(
        out,
        "| load | memcached p99 | p99.9 | worst | above 1 ms | larderd p99 | p99.9 | worst \
         | above 1 ms |"
    )?;
    writeln!(out, "|---|---|---|---|---|---|---|---|---|")?;
    flood::prepare();
    for scenario in SCENARIOS {
        if !scenario.name.contains(&options.only) {
            continue;
        }
        let mut waits: Option<[Histogram<u64>; 2]> = None;
        for _ in 0..options.rounds {
            let peer = probe_again(&options.peer, scenario, &options)?;
            let larderd = probe_again(&options.larderd, scenario, &options)?;
            waits = Some(match waits {
                None => [peer, larderd],
                Some([mut all_peer, mut all_larderd]) => {
                    all_peer.add(&peer).map_err(io::Error::other)?;
                    all_larderd.add(&larderd).map_err(io::Error::other)?;
                    [all_peer, all_larderd]
                }
            });
        }
        let cells: String = waits.iter().flatten().map(show).collect();
        writeln!(out, "| {} {cells}|", scenario.name)?;
        out.flush()?;
    }
    Ok(())
}

impl Options {
    fn parse(arguments: &[String]) -> io::Result<Self> {
        let quick = is_quick(arguments);
        let mut options = Self {
            quick,
            fifo: false,
            rounds: if quick { 1 } else { 3 },
            seconds: if quick { 0.5 } else { 5.0 },
            only: String::new(),
            peer: program("PEER", "memcached"),
            larderd: program("LARDERD", env!("CARGO_BIN_EXE_larderd")),
        };
        let mut words = arguments.iter();
        while let Some(word) = words.next() {
            match word.as_str() {
                "--bench" | "--quick" => {}
                "--fifo" => options.fifo = true,
                "--rounds" => options.rounds = value(&mut words)?,
                "--seconds" => options.seconds = value(&mut words)?,
                "--only" => options.only = value(&mut words)?,
                _ => return Err(unknown(word, HELP)),
            }
        }
        Ok(options)
    }
}

/// Repeats a failed [`probe`] once: memcached 1.6.45 sometimes leaves a dump without its end.
fn probe_again(
    program: &Path,
    scenario: &Scenario,
    options: &Options,
) -> io::Result<Histogram<u64>> {
    probe(program, scenario, options).or_else(|error| {
        eprintln!(
            "{}: {}: {error}; repeated",
            scenario.name,
            program.display()
        );
        probe(program, scenario, options)
    })
}

/// Runs a scenario with a new server. Returns the latency of the probe in nanoseconds.
fn probe(program: &Path, scenario: &Scenario, options: &Options) -> io::Result<Histogram<u64>> {
    let mut flags = vec!["-t", "2"];
    flags.extend_from_slice(scenario.flags);
    let server = Server::start_at("127.0.0.1", program, &flags)?;
    if options.fifo {
        set_realtime(&["--all-tasks", "--pid", "5", &server.pid().to_string()])?;
    }
    let length = Duration::from_secs_f64(options.seconds);
    let mut spec = server.load();
    let mut round = Round {
        server,
        length: length.mul_f64(0.8),
        divisor: if options.quick { 20 } else { 1 },
        pool: Vec::new(),
    };
    (scenario.prepare)(&mut round)?;
    spec.keys.count = PROBE_KEY_COUNT;
    // A key size that the other clients do not use. The keys may be evicted; misses count too.
    spec.keys.key_size = 30;
    loadgen::fill(&spec, 0..PROBE_KEY_COUNT).map_err(io::Error::other)?;
    let spec = LoadSpec {
        connections: PROBE_CONNECTION_COUNT,
        depth: PROBE_DEPTH,
        arrivals: Arrivals::Open {
            rate: PROBE_RATE,
            poisson: false,
        },
        limit: Limit::Time {
            warm_up: Duration::from_millis(200),
            counted: length,
        },
        ..spec
    };
    thread::scope(|scope| {
        let probe = thread::Builder::new().spawn_scoped(scope, || {
            if options.fifo {
                // Only this thread, not those that cause load.
                set_realtime(&["--pid", "6", &gettid().as_raw_nonzero().to_string()])?;
            }
            loadgen::run(&spec).map_err(io::Error::other)
        })?;
        // The probe starts before the load and ends after it.
        thread::sleep(Duration::from_millis(250));
        (scenario.load)(&mut round)?;
        let outcome = probe
            .join()
            .map_err(|_| io::Error::other("the probe panicked"))??;
        if outcome.counts.gets == 0 {
            return Err(io::Error::other("the probe was never answered"));
        }
        Ok(outcome.gets)
    })
}

/// Gives a process or thread real-time priority.
fn set_realtime(words: &[&str]) -> io::Result<()> {
    let status = Command::new("chrt").arg("--fifo").args(words).status()?;
    if status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("chrt: {status}")))
}

/// Table cells of one server.
fn show(waits: &Histogram<u64>) -> String {
    let us = |ns: u64| ns / 1000;
    format!(
        "| {} | {} | {} | {} of {} ",
        us(waits.value_at_percentile(99.0)),
        us(waits.value_at_percentile(99.9)),
        us(waits.max()),
        waits.count_between(STALL_NS, u64::MAX),
        waits.len()
    )
}
