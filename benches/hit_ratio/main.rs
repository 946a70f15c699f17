//! Hit ratio in equal memory, and memory for an equal hit ratio: `make hit-ratio` prints tables for
//! `docs/performance.md`.
//!
//! The workload is cache-aside: a client requests a key, and stores its value after a miss. All runs use
//! the same keys in the same order. The clock of the server is moved by one second after a fixed number of
//! requests, so results hardly depend on the machine. Only background work of the servers uses real time.
//!
//! `--simulate` uses larderd's store in process, once for each set of flags.
//!
//! The first table compares the store in process with its recorded hit ratios, see `recorded.rs`. The benchmark fails
//! if one has fallen.
//!
//! The last table shows whether sessions survive beside items of other sizes, see `size_mixes.rs`. The benchmark fails
//! if larderd loses clearly more of them than memcached.
//!
//! `--turnover` replaces real servers' caches at full speed, see `turnover_table.rs`.
//!
//! With `TRACE`, the requests are those of a real cache, see `trace_table.rs`.

use std::env;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use larder::process_facts::resident_size;

mod applications;
mod curve;
mod daemon;
mod in_process;
#[path = "../load/mod.rs"]
#[expect(dead_code, reason = "other benches use the rest")]
mod load_tools;
mod mix_client;
mod mix_table;
mod mix_values;
#[expect(dead_code, reason = "`check.rs` runs the search")]
mod phases;
mod recorded;
mod replay;
mod size_mixes;
mod trace;
mod trace_table;
mod turnover;
mod turnover_table;
mod web_workload;
mod workload;

use curve::Curve;
use daemon::Daemon;
use in_process::InProcess;
use load_tools::report::{self, unknown, value};
use load_tools::{is_quick, program};
use mix_table::MixTable;
use replay::Outcome;
use trace::Trace;
use trace_table::{Clock, TraceTable};
use workload::{Load, RATE_DEFAULT, REQUESTS_DEFAULT};

const HELP: &str = "\
usage: make hit-ratio PEER=FILE [ARGS='OPTION...']
       make hit-ratio ARGS='--recorded [--only WORDS]'
       make hit-ratio ARGS='--turnover [--only WORDS]' [PEER=FILE]
       make hit-ratio TRACE=twitter [PEER=FILE] [ARGS='OPTION...']

Without TRACE, memcached and larderd get synthetic requests:
  --quick         one short row, to test the benchmark; the results mean nothing
  --requests N    requests per run; the first half is warm-up (default 4000000)
  --rate N        requests per second of the server's clock (default 5000)
  --memory N      -m of the peer, in MiB (default 64)
  --only WORDS    only rows whose name contains WORDS
  --simulate      use larderd's store in process, with --memory
  --flags WORDS   flags for larderd; with --simulate one column for each --flags
  --sizing        compare larderd's estimates for other sizes with servers of these sizes
  --recorded      only the first table: the store in process, with fixed settings and without a peer.
                  Exits with 1 if a hit ratio is over one point below benches/hit_ratio/recorded.txt
  --size-mixes    only the last table: sessions beside items of other sizes, at fixed memory
                  limits. Exits with 1 if larderd loses over 1 % of the page views more than memcached
  --seed N        seed of the requests in that table (default 1)
  --turnover      only caches that are replaced at full speed, in real time, with fixed settings

With TRACE, larderd and memcached get the requests of a real cache:
  --quick         few requests, to test the benchmark; the results mean nothing
  --requests N    requests per run; the first 30 % are warm-up (default 10000000)
  --memory N      run with limits from a quarter of this size to 1.5 times as much, in MiB (default 64)
  --flags WORDS   flags for larderd; one row for each --flags
  --simulate      only larderd's store, in process, by its memory limit
  --trace-clock   move the clocks of the daemons with the timestamps of the trace, instead of
                  running them in real time

environment:
  PEER            the memcached to compare with (default memcached, from PATH). It must be a debug
                  build, whose clock can be moved, except with --turnover, or TRACE in real time
  LARDERD         the larderd to compare (default: this build)
  TRACE           `twitter`: a cache of Twitter, downloaded to target/traces (80 MB, CC BY 4.0).
                  Or a file with lines of time in seconds, key and value size, such as `0, 17, 737`
  UPDATE_GENERATED  record the hit ratios of the first table";

/// Runs of larderd per row: one with the memory of the peer, the others near its hit ratio.
const RUN_COUNT: usize = 4;

struct Options {
    requests: u64,
    rate: u64,
    memory_mib: u32,
    only: String,
    simulate: bool,
    sizing: bool,
    recorded: bool,
    size_mixes: bool,
    turnover: bool,
    seed: u64,
    clock: Clock,
    flags: Vec<String>,
    quick: bool,
    peer: PathBuf,
    larderd: PathBuf,
    trace: Option<PathBuf>,
}

fn main() -> ExitCode {
    report::main("hit-ratio", HELP, run)
}

fn run(arguments: &[String]) -> io::Result<()> {
    let options = Options::parse(arguments)?;
    if let Some(trace) = &options.trace {
        return options.replay_trace(trace, arguments);
    }
    let has_peer = !(options.simulate || options.sizing || options.recorded);
    let peer = has_peer.then_some(options.peer.as_path());
    report::introduce("hit-ratio", arguments, peer, options.quick)?;
    if options.recorded {
        recorded::check(&options.only)
    } else if options.turnover {
        turnover_table::print(&options.peer, &options.larderd, &options.only)
    } else if options.sizing {
        options.check_sizing()
    } else if options.simulate {
        options.simulate()
    } else if options.size_mixes {
        options.compare_size_mixes()
    } else {
        // A fallen hit ratio must not hide the other tables.
        let failed = recorded::compare(&options.only)?;
        options.compare()?;
        options.compare_size_mixes()?;
        recorded::verdict(&failed)
    }
}

/// A file from an environment variable.
fn given(variable: &str) -> Option<PathBuf> {
    Some(program(variable, "")).filter(|file| !file.as_os_str().is_empty())
}

impl Options {
    fn parse(arguments: &[String]) -> io::Result<Self> {
        let quick = is_quick(arguments);
        let trace = given("TRACE");
        let mut options = Self {
            requests: match trace {
                _ if quick => 50_000,
                None => REQUESTS_DEFAULT,
                Some(_) => 10_000_000,
            },
            rate: RATE_DEFAULT,
            memory_mib: if quick && trace.is_none() { 4 } else { 64 },
            only: String::new(),
            // Few machines have a debug build of memcached.
            simulate: quick && trace.is_none(),
            sizing: false,
            recorded: false,
            size_mixes: false,
            turnover: false,
            seed: 1,
            clock: Clock::Real,
            flags: Vec::new(),
            quick,
            peer: program("PEER", "memcached"),
            larderd: program("LARDERD", env!("CARGO_BIN_EXE_larderd")),
            trace,
        };
        let mut words = arguments.iter();
        while let Some(word) = words.next() {
            match word.as_str() {
                "--bench" | "--quick" => {}
                "--sizing" | "--recorded" | "--size-mixes" | "--turnover" | "--seed" | "--rate"
                | "--only"
                    if options.trace.is_some() =>
                {
                    return Err(io::Error::other(format!(
                        "{word} cannot be used with TRACE"
                    )));
                }
                "--trace-clock" => options.clock = Clock::Trace,
                "--simulate" => options.simulate = true,
                "--sizing" => options.sizing = true,
                "--recorded" => options.recorded = true,
                "--size-mixes" => options.size_mixes = true,
                "--turnover" => options.turnover = true,
                "--seed" => options.seed = value(&mut words)?,
                "--requests" => options.requests = value(&mut words)?,
                "--rate" => options.rate = value(&mut words)?,
                "--memory" => options.memory_mib = value(&mut words)?,
                "--only" => options.only = value(&mut words)?,
                "--flags" => options.flags.push(value(&mut words)?),
                _ => return Err(unknown(word, HELP)),
            }
        }
        if options.size_mixes && (options.simulate || options.sizing) {
            return Err(io::Error::other(
                "--size-mixes cannot be used with --quick, --simulate or --sizing",
            ));
        }
        if options.recorded {
            options.check_alone("--recorded", arguments)?;
        }
        if options.turnover {
            options.check_alone("--turnover", arguments)?;
        }
        if options.flags.is_empty() {
            options.flags.push(String::new());
        }
        Ok(options)
    }

    /// Rejects options that a table with fixed settings would ignore.
    fn check_alone(&self, table: &str, arguments: &[String]) -> io::Result<()> {
        let allowed = ["--bench", table, "--only", &self.only];
        let mut words = arguments.iter();
        if let Some(word) = words.find(|word| !allowed.contains(&word.as_str())) {
            return Err(io::Error::other(format!(
                "{word} cannot be used with {table}"
            )));
        }
        Ok(())
    }

    fn replay_trace(&self, trace: &Path, arguments: &[String]) -> io::Result<()> {
        if !(8..=1 << 24).contains(&self.memory_mib) {
            return Err(io::Error::other(
                "--memory must be 8 to 16777216 with TRACE",
            ));
        }
        // The memory of other caches cannot be compared with a limit.
        let (larderd, peer) = if self.simulate {
            (None, None)
        } else {
            (Some(self.larderd.clone()), Some(self.peer.clone()))
        };
        let name = trace.file_name().unwrap_or_default().display();
        let target = format!("hit-ratio TRACE={name}");
        report::introduce(&target, arguments, peer.as_deref(), self.quick)?;
        let table = TraceTable {
            trace: Trace {
                path: trace.to_owned(),
                requests: self.requests,
            },
            memory_mib: self.memory_mib,
            larderd,
            clock: self.clock,
            peer,
            flags: self.flags.clone(),
        };
        table.print()
    }

    /// The synthetic workloads that the options select.
    fn loads(&self) -> Vec<Load> {
        let mut loads = Load::all(self.rate);
        loads.retain(|load| load.name().contains(&self.only));
        if self.quick {
            loads.truncate(1);
        }
        loads
    }

    fn simulate(&self) -> io::Result<()> {
        let mut out = io::stdout();
        write!(out, "\n| workload |")?;
        for flags in &self.flags {
            write!(out, " {flags} |")?;
        }
        writeln!(out, "\n|---|{}", "---|".repeat(self.flags.len()))?;
        for load in self.loads() {
            write!(out, "| {} |", load.name())?;
            for flags in &self.flags {
                let memory = self.memory_mib.to_string();
                let all: Vec<&str> = ["-m", &memory]
                    .into_iter()
                    .chain(flags.split_whitespace())
                    .collect();
                let outcome = load.run(&mut InProcess::new(&all)?, self.requests)?;
                let (hits, bytes) = (outcome.hit_ratio * 100.0, outcome.byte_hit_ratio * 100.0);
                write!(out, " {hits:.2} ({bytes:.2}) |")?;
                out.flush()?;
            }
            writeln!(out)?;
        }
        Ok(())
    }

    /// Compares the estimates of one server with the hit ratios of others.
    fn check_sizing(&self) -> io::Result<()> {
        let mut out = io::stdout();
        writeln!(
            out,
            "\nHits in %: estimated by larderd with `-m {}` for other sizes, and those of servers that have them.\n",
            self.memory_mib
        )?;
        writeln!(
            out,
            "| workload | a quarter | half | today | twice | four times |"
        )?;
        writeln!(out, "|---|---|---|---|---|---|")?;
        for load in self.loads() {
            let estimates = self.run_for_sizes(&load, self.memory_mib)?.1;
            write!(out, "| {} |", load.name())?;
            for (percent, estimate) in estimates {
                let real = self
                    .run_for_sizes(&load, self.memory_mib * percent / 100)?
                    .0;
                write!(out, " {:.1}, {:.1} |", estimate * 100.0, real * 100.0)?;
                out.flush()?;
            }
            writeln!(out)?;
        }
        Ok(())
    }

    fn run_for_sizes(&self, load: &Load, memory_mib: u32) -> io::Result<(f64, Vec<(u32, f64)>)> {
        let memory = memory_mib.to_string();
        let flags = ["-t", "1", "-m", &memory].into_iter();
        let flags: Vec<&str> = flags.chain(self.flags[0].split_whitespace()).collect();
        if self.simulate {
            let mut cache = InProcess::new(&flags)?;
            let outcome = load.run(&mut cache, self.requests)?;
            Ok((outcome.hit_ratio, cache.estimates()))
        } else {
            let mut daemon = Daemon::start(&self.larderd, &flags)?;
            let outcome = load.run(&mut daemon, self.requests)?;
            Ok((outcome.hit_ratio, daemon.estimates()?))
        }
    }

    fn compare(&self) -> io::Result<()> {
        let mut out = io::stdout();
        writeln!(
            out,
            "\n{} requests per run, {} per second; memcached with `-m {}`, both with one \
             worker.\n",
            self.requests, self.rate, self.memory_mib
        )?;
        writeln!(
            out,
            "| workload | memcached hits (of bytes) | RSS MiB | larderd hits in that RSS (of bytes) \
             | misses | RSS MiB for memcached's hits | RSS |"
        )?;
        writeln!(out, "|---|---|---|---|---|---|---|")?;
        for load in self.loads() {
            let (peer, peer_memory) = self.run(&self.peer, self.memory_mib, "", &load)?;
            let (curve, byte_curve) = self.curves(&load, peer)?;
            let hits = curve.share_at(peer_memory as f64);
            let bytes = byte_curve.share_at(peer_memory as f64);
            let memory = curve.memory_for(peer.hit_ratio);
            let mib = f64::from(1 << 20);
            writeln!(
                out,
                "| {} | {:.2} % ({:.2} %) | {:.1} | {:.2} % ({:.2} %) | **{:.2}** | {:.1} \
                 | **{:.2}** |",
                load.name(),
                peer.hit_ratio * 100.0,
                peer.byte_hit_ratio * 100.0,
                peer_memory as f64 / mib,
                hits * 100.0,
                bytes * 100.0,
                (1.0 - hits) / (1.0 - peer.hit_ratio),
                memory / mib,
                memory / peer_memory as f64,
            )?;
            out.flush()?;
        }
        Ok(())
    }

    fn compare_size_mixes(&self) -> io::Result<()> {
        let table = MixTable {
            peer: &self.peer,
            larderd: &self.larderd,
            flags: &self.flags[0],
            seed: self.seed,
        };
        let mut mixes = size_mixes::MIXES.to_vec();
        mixes.retain(|mix| mix.name.contains(&self.only));
        if mixes.is_empty() && self.size_mixes {
            return Err(io::Error::other("no size mix matches --only"));
        }
        table.print(&mixes)
    }

    /// Hit ratio and byte hit ratio of larderd by memory, near the results of the peer.
    fn curves(&self, load: &Load, peer: Outcome) -> io::Result<(Curve, Curve)> {
        let (mut curve, mut byte_curve) = (Curve::default(), Curve::default());
        let mut limit = f64::from(self.memory_mib);
        let mut tried = Vec::new();
        for _ in 0..RUN_COUNT {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "some megabytes"
            )]
            let mebibytes = (limit.round() as u32).max(8);
            if tried.contains(&mebibytes) {
                break;
            }
            tried.push(mebibytes);
            let (outcome, memory) = self.run(&self.larderd, mebibytes, &self.flags[0], load)?;
            let over = memory as f64 / (1 << 20) as f64 - f64::from(mebibytes);
            curve.0.insert(memory, outcome.hit_ratio);
            byte_curve.0.insert(memory, outcome.byte_hit_ratio);
            limit = match curve.0.len() {
                1 => limit * 0.7,
                _ => {
                    let wanted = curve.memory_for(peer.hit_ratio) / f64::from(1 << 20) - over;
                    wanted.clamp(limit * 0.4, limit * 2.5)
                }
            };
        }
        Ok((curve, byte_curve))
    }

    /// Result and resident memory of a server.
    fn run(
        &self,
        program: &Path,
        memory_mib: u32,
        flags: &str,
        load: &Load,
    ) -> io::Result<(Outcome, u64)> {
        let limit = memory_mib.to_string();
        let all: Vec<&str> = ["-t", "1", "-m", &limit]
            .into_iter()
            .chain(flags.split_whitespace())
            .collect();
        let mut daemon = Daemon::start(program, &all)?;
        let outcome = load.run(&mut daemon, self.requests)?;
        let memory = resident_size(daemon.pid())?;
        eprintln!(
            "{}: {} -m {memory_mib}: {:.2} %, of bytes {:.2} %, in {:.1} MiB",
            program.file_name().unwrap_or_default().display(),
            load.name(),
            outcome.hit_ratio * 100.0,
            outcome.byte_hit_ratio * 100.0,
            memory as f64 / f64::from(1 << 20)
        );
        Ok((outcome, memory))
    }
}
