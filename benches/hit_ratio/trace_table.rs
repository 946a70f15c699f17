//! Hit ratio of a trace by real memory, and memory for equal hits: larderd and memcached.
//!
//! Each runs with several memory limits. The tables interpolate between the results by the memory that was really used:
//! the resident memory of the whole daemon.
//!
//! The daemons run as anyone would start them, with their default number of workers and in real time. Only compression
//! is off, because a trace has no values.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread;

use larder::process_facts::resident_size;

use crate::curve::Curve;
use crate::daemon::Daemon;
use crate::in_process::InProcess;
use crate::replay::Outcome;
use crate::trace::{Trace, anonymous_memory};

/// Memory limits of the runs, in eighths of `--memory`.
const LIMITS: [u32; 6] = [2, 3, 4, 6, 8, 12];

/// Columns of the tables, also in eighths. A full cache uses more than its limit, so the runs cover the last column.
/// The smallest limits are those in which larderd has the hits of the first columns.
const COLUMNS: [u32; 4] = [4, 6, 8, 12];

const MIB: f64 = 1_048_576.0;

/// How time passes for the daemons.
#[derive(Clone, Copy)]
pub(crate) enum Clock {
    Real,
    /// The clock follows the timestamps of the trace. This needs a debug build of memcached.
    Trace,
}

pub(crate) struct TraceTable {
    pub(crate) trace: Trace,
    pub(crate) memory_mib: u32,
    /// `None` runs larderd's store in process, and takes its memory limit for its size.
    pub(crate) larderd: Option<PathBuf>,
    pub(crate) clock: Clock,
    /// memcached.
    pub(crate) peer: Option<PathBuf>,
    /// One row of larder for each.
    pub(crate) flags: Vec<String>,
}

impl TraceTable {
    pub(crate) fn print(&self) -> io::Result<()> {
        let mut rows = Vec::new();
        if let Some(peer) = &self.peer {
            let run = |limit| self.run_daemon(peer, "", limit);
            rows.push(self.measure("memcached", run)?);
        }
        let first_larder = rows.len();
        for flags in &self.flags {
            let name = format!("larder {flags}");
            let run = |limit| match &self.larderd {
                Some(larderd) => self.run_daemon(larderd, flags, limit),
                None => self.run_in_process(flags, limit),
            };
            rows.push(self.measure(name.trim_end(), run)?);
        }

        self.print_head("Hits by memory that the cache really uses:", "cache")?;
        for (name, curve) in &rows {
            self.print_row(name, |memory| {
                let hits = curve.share_within(memory)?;
                Some(format!("{:.2} %", hits * 100.0))
            })?;
        }
        if rows.len() == 1 {
            return Ok(());
        }
        self.print_head(
            "Memory in which larder has the hits of another cache, relative to that cache's:",
            "larder / cache",
        )?;
        for (index, (name, curve)) in rows.iter().enumerate().skip(first_larder) {
            for (other, other_curve) in &rows[..index] {
                self.print_row(&format!("{name} / {other}"), |memory| {
                    let needed = curve.memory_within(other_curve.share_within(memory)?)?;
                    Some(format!("{:.2}", needed / memory))
                })?;
            }
        }
        Ok(())
    }

    /// Runs a cache with all memory limits at the same time.
    fn measure(
        &self,
        name: &str,
        run: impl Fn(u32) -> io::Result<(Outcome, u64)> + Sync,
    ) -> io::Result<(String, Curve)> {
        let limits_mib = LIMITS.map(|eighths| self.memory_mib * eighths / 8);
        let results = thread::scope(|scope| {
            let run = &run;
            let threads = limits_mib
                .map(|limit| thread::Builder::new().spawn_scoped(scope, move || run(limit)));
            threads.map(|thread| thread?.join().expect("a replay does not panic"))
        });
        let mut curve = Curve::default();
        for (limit_mib, result) in limits_mib.into_iter().zip(results) {
            let (outcome, memory) = result?;
            eprintln!(
                "{name}, limit {limit_mib} MiB: {:.3} %, of bytes {:.2} %, in {:.1} MiB",
                outcome.hit_ratio * 100.0,
                outcome.byte_hit_ratio * 100.0,
                memory as f64 / MIB
            );
            curve.0.insert(memory, outcome.hit_ratio);
        }
        Ok((name.to_owned(), curve))
    }

    /// Hits and resident memory of memcached or larderd.
    fn run_daemon(
        &self,
        program: &Path,
        flags: &str,
        limit_mib: u32,
    ) -> io::Result<(Outcome, u64)> {
        let limit = limit_mib.to_string();
        let all = ["-m", &limit].into_iter();
        let all: Vec<&str> = all.chain(flags.split_whitespace()).collect();
        let mut daemon = match self.clock {
            Clock::Real => Daemon::start_in_real_time(program, &all)?,
            Clock::Trace => Daemon::start(program, &all)?,
        };
        let outcome = self.trace.run(&mut daemon)?;
        let resident = resident_size(daemon.pid())?;
        let anonymous = anonymous_memory(&daemon.pid().to_string())?;
        eprintln!(
            "{} -m {limit_mib}: {:.1} MiB of the resident memory are program files",
            program.file_name().unwrap_or_default().display(),
            resident.saturating_sub(anonymous) as f64 / MIB
        );
        Ok((outcome, resident))
    }

    fn run_in_process(&self, flags: &str, limit_mib: u32) -> io::Result<(Outcome, u64)> {
        let limit = limit_mib.to_string();
        let all = ["-m", &limit].into_iter();
        let all: Vec<&str> = all.chain(flags.split_whitespace()).collect();
        let outcome = self.trace.run(&mut InProcess::new(&all)?)?;
        Ok((outcome, u64::from(limit_mib) << 20))
    }

    fn print_head(&self, title: &str, first_column: &str) -> io::Result<()> {
        let mut out = io::stdout();
        write!(out, "\n{title}\n\n| {first_column} |")?;
        for eighths in COLUMNS {
            write!(out, " {} MiB |", self.memory_mib * eighths / 8)?;
        }
        writeln!(out, "\n|---|{}", "---|".repeat(COLUMNS.len()))
    }

    /// Prints a cell for each column, or a dash where nothing was measured.
    fn print_row(&self, name: &str, cell: impl Fn(f64) -> Option<String>) -> io::Result<()> {
        let cells = COLUMNS.map(|eighths| {
            let memory = f64::from(self.memory_mib * eighths / 8) * MIB;
            cell(memory).unwrap_or_else(|| "-".to_owned())
        });
        writeln!(io::stdout(), "| {name} | {} |", cells.join(" | "))
    }
}
