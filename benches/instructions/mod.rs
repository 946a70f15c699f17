//! Instructions per key of each kind of request, compared with `instructions.txt`:
//! `make check-instructions`.
//!
//! valgrind's callgrind counts them, so the result does not depend on the load of the machine.
//! Requests run in process against a session, here with a fixed hash seed. Each row runs 2
//! times and then 6 times; a quarter of the difference is the cost of the row without one-time work.
//! Those rows have free memory. The rows of `full_cache.rs` evict and compress.
//!
//! Compilers, library versions and processors change the numbers slightly. `UPDATE_GENERATED=1`
//! rewrites the file.

use std::env;
use std::fmt::Write as _;
use std::fs;
use std::hint::black_box;
use std::io::{self, Write};
use std::process::{Child, Command, ExitCode, Stdio};

mod conversation;
mod full_cache;

use conversation::{Conversation, ROWS, Script, keys, rows_by_feature};
use full_cache::{COUNTED_OPERATIONS, WORKLOADS};
use tempfile::TempDir;

/// The first argument of the program, which selects this guard.
pub(crate) const NAME: &str = "instructions";

const RECORDED_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/instructions.txt");

/// Allowed increase before the check fails.
const TOLERANCE: f64 = 0.01;

/// What an option may add to a request whose key none of its rules covers.
const UNCOVERED_TOLERANCE: f64 = 0.03;

/// Items in the store, and keys per run of a row.
const ITEM_COUNT: u64 = 10_000;
const KEY_COUNT: usize = 1600;

/// Runs of a row between dumps.
const REPEATS: [usize; 2] = [2, 6];

/// Callgrind dumps per row: preparation, first runs, second runs.
const DUMPS_PER_ROW: usize = 3;

/// The name of the part that has all rows with free memory. Each full cache is a part of its own.
const REQUESTS: &str = "requests";

/// Runs the guard. With the name of a part as an argument, runs only that part and counts nothing.
pub(crate) fn run(arguments: &[String]) -> io::Result<ExitCode> {
    if let Some(part) = arguments.first() {
        return perform(part).map(|()| ExitCode::SUCCESS);
    }
    let counted = count()?;
    let exit_code = compare(&counted)?;
    if compare_with_baselines(&counted)? == ExitCode::FAILURE {
        return Ok(ExitCode::FAILURE);
    }
    if env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(RECORDED_FILE, render(&counted))?;
        return Ok(ExitCode::SUCCESS);
    }
    Ok(exit_code)
}

/// Callgrind writes a dump at each call (`--dump-before`).
#[inline(never)]
fn dump_here() {
    black_box(());
}

/// Runs one part, under callgrind.
fn perform(part: &str) -> io::Result<()> {
    match WORKLOADS.iter().find(|workload| workload.name == part) {
        Some(workload) => workload.run(dump_here),
        None if part == REQUESTS => perform_requests(),
        None => Err(io::Error::other(format!("unexpected argument `{part}`"))),
    }
}

/// Runs the rows with free memory.
fn perform_requests() -> io::Result<()> {
    let keys = keys(ITEM_COUNT);
    for (feature, rows) in rows_by_feature() {
        let mut conversation = Conversation::start(&keys, feature)?;
        for row in rows {
            let script = Script::write(row, &keys, KEY_COUNT);
            // Checks the replies, and grows all buffers.
            script.run_and_check(&mut conversation);
            // The second hit on an item also does one-time work.
            script.run(&mut conversation);
            for count in REPEATS {
                dump_here();
                for _ in 0..count {
                    script.run(&mut conversation);
                }
            }
            dump_here();
        }
        conversation.close();
    }
    Ok(())
}

fn names() -> impl Iterator<Item = &'static str> {
    let full = WORKLOADS.iter().map(|workload| workload.name);
    ROWS.iter().map(|row| row.name).chain(full)
}

/// Returns the instructions per key for each of the [`names`].
fn count() -> io::Result<Vec<f64>> {
    let mut requests = Callgrind::start(REQUESTS)?;
    let full = WORKLOADS.iter().map(|it| Callgrind::start(it.name));
    let full: Vec<Callgrind> = full.collect::<io::Result<_>>()?;
    let mut counted = Vec::new();
    for (index, row) in ROWS.iter().enumerate() {
        let few = requests.total(index * DUMPS_PER_ROW + 1)?;
        let many = requests.total(index * DUMPS_PER_ROW + 2)?;
        let keys = Script::write(row, &keys(ITEM_COUNT), KEY_COUNT).key_count;
        let repeats = REPEATS[1] - REPEATS[0];
        counted.push(many.saturating_sub(few) as f64 / (keys * repeats) as f64);
    }
    for mut run in full {
        counted.push(run.total(1)? as f64 / COUNTED_OPERATIONS as f64);
    }
    Ok(counted)
}

/// A part of this program that runs under callgrind.
struct Callgrind {
    child: Child,
    directory: TempDir,
}

impl Callgrind {
    fn start(part: &str) -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        let child = Command::new("valgrind")
            .args([
                "--tool=callgrind",
                concat!("--dump-before=", module_path!(), "::dump_here"),
                "--callgrind-out-file=dump",
                "-q",
            ])
            .arg(env::current_exe()?)
            .args([NAME, part])
            .current_dir(&directory)
            // The environment is on the stack, so its size affects alignment.
            .env_clear()
            // callgrind counts each byte of a `rep` instruction, which would make large copies outweigh all else.
            .env(
                "GLIBC_TUNABLES",
                "glibc.cpu.x86_rep_movsb_threshold=0x1000000:glibc.cpu.x86_rep_stosb_threshold=0x1000000",
            )
            .stdout(Stdio::null())
            .spawn()
            .map_err(|error| io::Error::other(format!("valgrind: {error}")))?;
        Ok(Self { child, directory })
    }

    /// Waits for the run to end. Returns the instructions that it executed after `calls` calls of [`dump_here`], up to
    /// the next one.
    fn total(&mut self, calls: usize) -> io::Result<u64> {
        let status = self.child.wait()?;
        if !status.success() {
            return Err(io::Error::other(format!("valgrind: {status}")));
        }
        let name = format!("dump.{}", calls + 1);
        let dump = fs::read_to_string(self.directory.path().join(&name))?;
        let total = dump.lines().find_map(|line| line.strip_prefix("summary: "));
        let total = total.and_then(|total| total.trim().parse().ok());
        total.ok_or_else(|| io::Error::other(format!("{name} has no summary")))
    }
}

fn render(counted: &[f64]) -> String {
    let mut out = String::from(
        "# Instructions per key. `make check-instructions` fails if one increases by more than 1 %.\n\
        # UPDATE_GENERATED=1 rewrites this file.\n",
    );
    for (name, count) in names().zip(counted) {
        let _ = writeln!(out, "{count:8.1}  {name}");
    }
    out
}

/// Recorded instructions of a row.
fn recorded_for(recorded: &str, name: &str) -> Option<f64> {
    recorded.lines().find_map(|line| {
        let (instructions, row) = line.trim_start().split_once("  ")?;
        (row == name).then(|| instructions.parse().ok())?
    })
}

fn compare(counted: &[f64]) -> io::Result<ExitCode> {
    let recorded = fs::read_to_string(RECORDED_FILE).unwrap_or_default();
    let mut out = io::stdout();
    let (mut worse, mut better) = (0, 0);
    writeln!(out, "| instructions per key | recorded | now | change |")?;
    writeln!(out, "|---|---|---|---|")?;
    for (name, &now) in names().zip(counted) {
        let Some(before) = recorded_for(&recorded, name) else {
            worse += 1;
            writeln!(out, "| {name} | - | {now:.1} | not recorded |")?;
            continue;
        };
        let change = now / before - 1.0;
        let exit_code = if change > TOLERANCE {
            worse += 1;
            " worse"
        } else if change < -TOLERANCE {
            better += 1;
            " better"
        } else {
            ""
        };
        let percent = change * 100.0;
        writeln!(
            out,
            "| {name} | {before:.1} | {now:.1} | {percent:+.2} %{exit_code} |"
        )?;
    }
    let update = "`UPDATE_GENERATED=1 make check-instructions` records the new numbers";
    if worse > 0 {
        writeln!(
            out,
            "\n{worse} rows need more instructions. If that is intended, {update}."
        )?;
        return Ok(ExitCode::FAILURE);
    }
    if better > 0 {
        writeln!(out, "\n{better} rows need fewer instructions: {update}.")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Checks that options cost next to nothing for the keys that they do not cover.
fn compare_with_baselines(counted: &[f64]) -> io::Result<ExitCode> {
    let mut out = io::stdout();
    let mut exit_code = ExitCode::SUCCESS;
    writeln!(out, "\n| instructions per key | option off | on | change |")?;
    writeln!(out, "|---|---|---|---|")?;
    for (row, &on) in ROWS.iter().zip(counted) {
        let Some(baseline) = row.baseline else {
            continue;
        };
        let index = ROWS.iter().position(|row| row.name == baseline);
        let off = counted[index.expect("the baseline is a row")];
        let change = on / off - 1.0;
        let mut verdict = "";
        if change > UNCOVERED_TOLERANCE {
            exit_code = ExitCode::FAILURE;
            verdict = " too much";
        }
        let percent = change * 100.0;
        writeln!(
            out,
            "| {} | {off:.1} | {on:.1} | {percent:+.2} %{verdict} |",
            row.name
        )?;
    }
    Ok(exit_code)
}
