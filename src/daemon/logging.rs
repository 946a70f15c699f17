//! Logging to standard error, one line per event: time, level, message and `name=value` fields.
//!
//! When logging to the systemd journal, a line starts with its syslog priority instead of the time, which the journal
//! adds itself.

use std::io::{self, Write};
use std::time::SystemTime;

use env_logger::{Builder, Target};
use log::{Level, LevelFilter};
use rustix::fs::fstat;

use crate::config::log_level;

pub(super) fn start(verbosity: u8) {
    let is_journal = is_journal();
    let built = Builder::new()
        // larder's own lines are filtered only by `log::max_level`, because that can change at run time.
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
    log::set_max_level(log_level(verbosity));
}

/// Returns the journal priority prefix for a fatal startup error, which is printed without the logger.
pub(super) fn error_priority() -> &'static str {
    if is_journal() { "<3>" } else { "" }
}

/// Returns whether standard error is the journal, by comparing its device and inode with `JOURNAL_STREAM`. The variable
/// alone is not enough, because a child of a service can inherit it with a different standard error.
fn is_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM");
    let stat = fstat(io::stderr());
    let is_stream = |stream| stat.is_ok_and(|it| stream == format!("{}:{}", it.st_dev, it.st_ino));
    stream.is_ok_and(is_stream)
}

/// Returns the name and syslog priority of a log level.
const fn level(level: Level) -> (&'static str, u8) {
    match level {
        Level::Error => ("error", 3),
        Level::Warn => ("warn", 4),
        Level::Info => ("info", 6),
        Level::Debug => ("debug", 7),
        Level::Trace => ("trace", 7),
    }
}
