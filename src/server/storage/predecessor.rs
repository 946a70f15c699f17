//! Waits for the previous process, which keeps its files while it finishes requests and saves the items.
//!
//! Scripts restart a cache with `kill; sleep 2; start`. Only a process that is stopping is waited for, so that a
//! second daemon beside a running one fails at once when it opens the files.

use std::time::Duration;

use super::lock::{LockHolder, lock_holder};
use crate::config::Config;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns when no process that is stopping holds a configured file. Calls `progress` many times a second meanwhile.
/// Must be called before the listeners are bound, because that process may still have some of the ports.
pub(crate) fn await_predecessor(config: &Config, progress: &dyn Fn()) {
    let flash = config.flash.files.iter().map(|file| &file.path);
    let paths = config.memory_file.iter().chain(&config.snapshot_file);
    let mut has_logged = false;
    for path in paths.chain(flash) {
        while lock_holder(path) == Some(LockHolder::Stopping) {
            if !std::mem::replace(&mut has_logged, true) {
                let path = path.display();
                log::warn!("waiting for the previous process to stop  file={path}");
            }
            progress();
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
