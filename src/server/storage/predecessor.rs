//! Waits for the previous process, which keeps its files while it finishes requests and saves the items.
//!
//! Scripts restart a cache with `kill; sleep 2; start`. Only a process that is stopping is waited for, so that a
//! second daemon beside a running one fails at once when it opens the files.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use nix::libc;

use crate::config::Config;
use crate::util::atomic_file::{LockHolder, lock_holder};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns when no process that is stopping holds a configured file. Calls `progress` many times a second meanwhile.
/// Must be called before the listeners are bound, because that process may still have some of the ports.
pub(crate) fn await_predecessor(config: &Config, progress: &dyn Fn()) {
    let flash = config.flash.files.iter().map(|file| &file.path);
    let paths = config.memory_file.iter().chain(&config.snapshot_file);
    let mut has_logged = false;
    for path in paths.chain(flash) {
        // The final snapshot replaces the file, so the path is opened again once the old one is free.
        while let Some(file) = open(path).filter(is_held_by_stopping) {
            if !std::mem::replace(&mut has_logged, true) {
                let path = path.display();
                log::warn!("waiting for the previous process to stop  file={path}");
            }
            while is_held_by_stopping(&file) {
                progress();
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

fn is_held_by_stopping(file: &File) -> bool {
    lock_holder(file) == Some(LockHolder::Stopping)
}

/// Errors are left to the code that opens the file for use.
fn open(path: &Path) -> Option<File> {
    if !path.is_file() {
        return None;
    }
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_NONBLOCK);
    // On NFS, an exclusive lock needs write access.
    let writable = options.clone().write(true).open(path);
    writable.or_else(|_| options.open(path)).ok()
}
