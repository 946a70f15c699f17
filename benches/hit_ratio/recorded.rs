//! Compares the hit ratio of each workload with `recorded.txt`, so that no change lowers it unnoticed.
//!
//! The workloads run against the store in process, with fixed sizes and seeds. The clock and the background work
//! advance with the requests, so the results do not depend on the speed or the load of the machine.

use std::fmt::Write as _;
use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, fs, thread};

use crate::in_process::InProcess;
use crate::mix_client::MixClient;
use crate::phases;
use crate::size_mixes::{MIXES, SMALL_CACHE};
use crate::turnover::{TURNOVER_LOADS, TURNOVERS_S};
use crate::web_workload::WEB_LOADS;
use crate::workload::{Load, RATE_DEFAULT, REQUESTS_DEFAULT};

const FILE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/benches/hit_ratio/recorded.txt"
);

/// How far a hit ratio may fall below its recorded value, in percentage points.
const TOLERANCE: f64 = 1.0;

const UPDATE: &str = "`UPDATE_GENERATED=1 make check-hit-ratios`";

/// The name of a workload, and a function that measures its hit ratio.
type Row = (String, Box<dyn Fn() -> io::Result<f64> + Sync>);

fn rows() -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for load in WEB_LOADS {
        rows.push((load.name.to_owned(), Box::new(|| load.run())));
    }
    for load in Load::all(RATE_DEFAULT) {
        let run = move || {
            let outcome = load.run(&mut InProcess::new(&["-m", "64"])?, REQUESTS_DEFAULT)?;
            Ok(outcome.hit_ratio)
        };
        rows.push((load.name(), Box::new(run)));
    }
    for mix in MIXES.iter().filter(|mix| mix.flags == SMALL_CACHE) {
        let run = || {
            let flags: Vec<&str> = mix.flags.split_whitespace().collect();
            let mut client = MixClient::new(Box::new(InProcess::compressing(&flags)?), 1);
            (mix.run)(&mut client)?;
            Ok(1.0 - client.views.misses as f64 / client.views.requests as f64)
        };
        rows.push((format!("page views: {}", mix.name), Box::new(run)));
    }
    for load in TURNOVER_LOADS {
        for turnover_s in TURNOVERS_S {
            let name = format!("turnover in {turnover_s} s: {}", load.name);
            rows.push((name, Box::new(move || load.run(turnover_s))));
        }
    }
    for (name, run) in phases::rows::all() {
        rows.push((format!("phases: {name}"), Box::new(run)));
    }
    rows
}

/// Prints the rows whose name contains `only`, and returns the names of those that fail. With `UPDATE_GENERATED`, it
/// records them instead, and none fails.
pub(crate) fn compare(only: &str) -> io::Result<Vec<String>> {
    let recorded = fs::read_to_string(FILE)?;
    let mut updated = format!(
        "# Hit ratios in %. `make check-hit-ratios` fails if one falls by more than {TOLERANCE} percentage point.\n\
         # {UPDATE} rewrites this file.\n"
    );
    let mut failed = Vec::new();
    let mut out = io::stdout();
    writeln!(
        out,
        "\n| hits of the store in process | recorded | now | points |\n|---|---|---|---|"
    )?;
    let rows = rows();
    let selected: Vec<_> = rows
        .iter()
        .filter(|(name, _)| name.contains(only))
        .collect();
    let mut measured = in_parallel(&selected, |(_, run)| Ok(run()? * 100.0))?.into_iter();
    for (name, _) in &rows {
        let mut percent = recorded_for(&recorded, name);
        if name.contains(only)
            && let Some(now) = measured.next()
        {
            let (cells, has_failed) = judge(percent, now);
            writeln!(out, "| {name} | {cells} |")?;
            if has_failed {
                failed.push(name.clone());
            }
            percent = Some(now);
        }
        if let Some(percent) = percent {
            // Writing to a string does not fail.
            let _ = writeln!(updated, "{percent:6.2}  {name}");
        }
    }
    if env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(FILE, updated)?;
        failed.clear();
    }
    Ok(failed)
}

/// Prints the rows whose name contains `only`. Fails if one of them does, or if there is none.
pub(crate) fn check(only: &str) -> io::Result<()> {
    if !rows().iter().any(|(name, _)| name.contains(only)) {
        return Err(io::Error::other(format!(
            "no recorded row matches `{only}`"
        )));
    }
    verdict(&compare(only)?)
}

/// Runs as many workloads at a time as there are cores, because each has its own store. Keeps their order.
pub(crate) fn in_parallel<W: Sync, T: Clone + Send>(
    workloads: &[W],
    run: impl Fn(&W) -> io::Result<T> + Sync,
) -> io::Result<Vec<T>> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut done = Vec::new();
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(workload) = workloads.get(at) else {
                return Ok(done);
            };
            // Compression keeps state per thread, which must not carry over from the previous workload.
            done.push((at, in_threads(1, &|| run(workload))?.remove(0)));
        }
    };
    let mut done = in_threads(thread::available_parallelism()?.get(), &work)?.concat();
    done.sort_by_key(|(at, _)| *at);
    Ok(done.into_iter().map(|(_, result)| result).collect())
}

fn in_threads<T: Send>(
    count: usize,
    work: &(impl Fn() -> io::Result<T> + Sync),
) -> io::Result<Vec<T>> {
    thread::scope(|scope| {
        let start = |_| thread::Builder::new().spawn_scoped(scope, work);
        let threads: Vec<_> = (0..count).map(start).collect::<io::Result<_>>()?;
        let panicked = |_| io::Error::other("a workload panicked");
        threads
            .into_iter()
            .map(|it| it.join().map_err(panicked)?)
            .collect()
    })
}

/// Fails unless the result of [`compare`] is empty.
pub(crate) fn verdict(failed: &[String]) -> io::Result<()> {
    if failed.is_empty() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "these hit ratios fell by more than {TOLERANCE} percentage point, or are not recorded: {}. If that is \
         intended, run {UPDATE}",
        failed.join("; ")
    )))
}

/// Returns the cells of a row after its name, and whether the row fails.
fn judge(recorded: Option<f64>, now: f64) -> (String, bool) {
    let Some(recorded) = recorded else {
        return (format!("- | {now:.2} % | **not recorded**"), true);
    };
    let change = now - recorded;
    let is_worse = change < -TOLERANCE;
    let remark = if is_worse {
        " **worse**"
    } else if change > TOLERANCE {
        " better: record it"
    } else {
        ""
    };
    let cells = format!("{recorded:.2} % | {now:.2} % | {change:+.2}{remark}");
    (cells, is_worse)
}

fn recorded_for(recorded: &str, name: &str) -> Option<f64> {
    recorded.lines().find_map(|line| {
        let (percent, row) = line.trim_start().split_once("  ")?;
        (row == name).then(|| percent.parse().ok())?
    })
}
