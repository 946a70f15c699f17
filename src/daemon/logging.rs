//! Logging to standard error, one line per event: time, level, event, numbers.
//!
//! In the journal of systemd, a line begins with its priority instead of the time, which the journal adds.

use std::io::{self, Write};
use std::time::SystemTime;

use env_logger::{Builder, Target};
use log::{Level, LevelFilter};
use rustix::fs::fstat;

use crate::config::log_level;

pub(super) fn start(verbosity: u8) {
    let is_journal = is_journal();
    let built = Builder::new()
        // `log::max_level` alone filters the lines of larder, because it can change at run time.
        .filter_module("larder", LevelFilter::Trace)
        .filter_level(LevelFilter::Warn)
        .target(Target::Stderr)
        .format(move |out, record| {
            let (name, priority) = level(record.level());
            if is_journal {
                return writeln!(out, "<{priority}>{name:<5} {}", record.args());
            }
            let time = humantime::format_rfc3339_millis(SystemTime::now());
            let style = out.default_level_style(record.level());
            writeln!(out, "{time} {style}{name:<5}{style:#} {}", record.args())
        })
        .try_init();
    // Fails only in tests that run two daemons in one process.
    drop(built);
    set_verbosity(verbosity);
}

pub(super) fn set_verbosity(verbosity: u8) {
    log::set_max_level(log_level(verbosity));
}

/// Before an error that stops the start, which is no log line.
pub(super) fn error_priority() -> &'static str {
    if is_journal() { "<3>" } else { "" }
}

/// True if `JOURNAL_STREAM` of systemd names standard error, by device and inode. A child of a service can have another
/// one.
fn is_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM");
    let stat = fstat(io::stderr());
    let is_stream = |stream| stat.is_ok_and(|it| stream == format!("{}:{}", it.st_dev, it.st_ino));
    stream.is_ok_and(is_stream)
}

/// Name and syslog priority.
const fn level(level: Level) -> (&'static str, u8) {
    match level {
        Level::Error => ("error", 3),
        Level::Warn => ("warn", 4),
        Level::Info => ("info", 6),
        Level::Debug => ("debug", 7),
        Level::Trace => ("trace", 7),
    }
}
