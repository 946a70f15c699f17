//! Atomic instructions that the worker executes for a set that evicts, counted by valgrind's callgrind. Taking and
//! releasing one lock are two.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;

use super::table::{Goal, Row};
use super::{Cache, Setup, real_values};
use crate::dataset::{Dataset, random_values};
use crate::load::server::Server;

const SET_COUNT: u64 = 5000;
const SAMPLE_COUNT: u64 = 3;
const WARM_UP_ROUNDS_MAX: usize = 40;

pub(super) fn measure(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let plain = Dataset::new("item:", random_values(100));
    let json = Dataset::new("item:", real_values("JSON records")?);
    Ok(vec![
        count(setup, "`-o no_compress`", &["-o", "no_compress"], &plain)?,
        count(setup, "default options and JSON records", &[], &json)?,
    ])
}

fn count(setup: &Setup<'_>, name: &str, flags: &[&str], items: &Dataset) -> io::Result<Row> {
    let directory = tempfile::tempdir()?;
    let mut valgrind = Command::new("valgrind");
    valgrind
        .args(["-q", "--tool=callgrind", "--collect-bus=yes"])
        // Without fair scheduling, one thread can keep the others from running.
        .args(["--separate-threads=yes", "--fair-sched=yes"])
        .arg(format!(
            "--callgrind-out-file={}/dump",
            directory.path().display()
        ))
        .arg(&setup.options.larderd);
    let all_flags = [&["-t", "1", "-m", "8"], flags].concat();
    let mut cache = Cache::connect(Server::start_command(valgrind, "127.0.0.1", &all_flags)?)?;
    let mut next = cache.fill(items, 0)?;
    if flags.is_empty() {
        cache.await_compressed(1000)?;
    }
    // Use up the memory that compression frees.
    let mut full_rounds = 0;
    for _ in 0..WARM_UP_ROUNDS_MAX {
        let evictions = cache.server.stat("evictions")?;
        cache.client.store(items, next..next + SET_COUNT)?;
        next += SET_COUNT;
        let is_full = cache.server.stat("evictions")? - evictions >= SET_COUNT * 9 / 10;
        full_rounds += u32::from(is_full);
        if full_rounds == 4 {
            break;
        }
    }

    let evictions_before = cache.server.stat("evictions")?;
    let mut samples = Vec::new();
    for dump in 1..=SAMPLE_COUNT {
        control(&cache.server, "--zero")?;
        cache.client.store(items, next..next + SET_COUNT)?;
        next += SET_COUNT;
        control(&cache.server, "--dump")?;
        samples.push(worker_atomics(directory.path(), dump)? as f64 / SET_COUNT as f64);
    }
    let evictions = cache.server.stat("evictions")? - evictions_before;
    let evictions_per_set = evictions as f64 / (SAMPLE_COUNT * SET_COUNT) as f64;
    if evictions_per_set < 0.8 {
        return Err(io::Error::other(format!(
            "{name}: only {evictions_per_set:.2} evictions per set"
        )));
    }
    Ok(Row::new(
        format!("atomic instructions per evicting set, {name}"),
        samples,
        Goal::AtMost(2.5),
        format!(
            "{evictions_per_set:.2} evictions per set, {} of {} items compressed",
            cache.server.compressed_items()?,
            cache.server.stat("curr_items")?
        ),
    ))
}

fn control(server: &Server, option: &str) -> io::Result<()> {
    let output = Command::new("callgrind_control")
        .args([option, &server.pid().to_string()])
        .output()?;
    if output.status.success() {
        return Ok(());
    }
    let status = output.status;
    Err(io::Error::other(format!("callgrind_control: {status}")))
}

/// Reads the worker's count from a dump. Callgrind writes one file per thread, and the worker is the thread that spends
/// the most instructions among those that run protocol code.
fn worker_atomics(directory: &Path, dump: u64) -> io::Result<u64> {
    let prefix = format!("dump.{dump}-");
    let mut threads = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            let text = fs::read_to_string(entry.path())?;
            if text.contains("protocol") {
                threads.extend(totals(&text));
            }
        }
    }
    let worker = threads.into_iter().max();
    let (_, atomics) = worker.ok_or_else(|| io::Error::other("no dump of the worker thread"))?;
    Ok(atomics)
}

/// All instructions and atomic instructions of a thread.
fn totals(dump: &str) -> Option<(u64, u64)> {
    let line = dump.lines().find_map(|line| line.strip_prefix("totals: "));
    let (instructions, atomics) = line?.trim().split_once(' ')?;
    Some((instructions.parse().ok()?, atomics.parse().ok()?))
}
