//! Audit log of administrative commands: what was changed, from where, and by which user. Keys are never logged.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use log::Level;
use parking_lot::Mutex;

/// Maximum number of commands logged individually per minute. The rest are only counted, so that no client can flood
/// the log.
const LINES_PER_MINUTE: u64 = 20;

pub struct CommandLog {
    /// Number of commands in the current minute.
    changes: AtomicU64,
    /// Number of `flush_prefix` commands in the current minute. Applications send them routinely, so they are only
    /// counted.
    pub(in crate::session) prefix_flushes: AtomicU64,
    /// Number of `flush_all` commands since startup. `flush_client` sent the most recent one.
    flushes: AtomicU64,
    flush_client: Mutex<String>,
    /// Whether info-level logging was enabled after the previous command.
    is_on: AtomicBool,
}

impl Default for CommandLog {
    fn default() -> Self {
        Self {
            changes: AtomicU64::new(0),
            prefix_flushes: AtomicU64::new(0),
            flushes: AtomicU64::new(0),
            flush_client: Mutex::default(),
            is_on: AtomicBool::new(log::log_enabled!(Level::Info)),
        }
    }
}

impl CommandLog {
    /// Returns the log level for a command that has just finished. A command that turns off info-level logging is
    /// logged as a warning, so that it still appears in the log.
    pub fn level(&self) -> Level {
        let is_on = log::log_enabled!(Level::Info);
        let was_on = self.is_on.swap(is_on, Ordering::Relaxed);
        if was_on && !is_on {
            Level::Warn
        } else {
            Level::Info
        }
    }

    /// Logs a command that changed the server. `words` must not contain a key.
    pub(in crate::session) fn push(&self, words: &str, client: impl FnOnce() -> String) {
        let level = self.level();
        if level == Level::Warn || self.try_count_line() {
            log::log!(level, "changed by a client  command={words:?} {}", client());
        }
    }

    /// Counts a line that a command causes. Returns false if this minute has had too many.
    pub(in crate::session) fn try_count_line(&self) -> bool {
        self.changes.fetch_add(1, Ordering::Relaxed) < LINES_PER_MINUTE
    }

    /// Records a `flush_all`, so that the diagnosis can explain the misses that follow.
    pub(in crate::session) fn note_flush(&self, client: String) {
        *self.flush_client.lock() = client;
        self.flushes.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of `flush_all` commands and the client that sent the last one. The client is empty if the
    /// flush came from the admin listener.
    pub(in crate::session) fn flushes(&self) -> (u64, String) {
        let count = self.flushes.load(Ordering::Relaxed);
        (count, self.flush_client.lock().clone())
    }

    /// Logs the totals of the commands that were only counted. Must be called once a minute and at shutdown.
    pub fn end_minute(&self) {
        let flushes = self.prefix_flushes.swap(0, Ordering::Relaxed);
        if flushes > 0 {
            log::info!("items deleted by prefix  commands={flushes}");
        }
        let changes = self.changes.swap(0, Ordering::Relaxed);
        if let more @ 1.. = changes.saturating_sub(LINES_PER_MINUTE) {
            log::info!("more changes by clients  commands={more}");
        }
    }
}
