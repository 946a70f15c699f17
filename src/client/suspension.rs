//! Defers Ctrl-Z while a memcached waits for this process to read its keys.
//!
//! The signal stays pending, so the kernel stops the process afterwards, or discards the signal if `fg` comes first.
//! Any thread that does not block the signal would stop the whole process. A thread that can run during a listing must
//! therefore be started under a [`DeferredSuspension`], whose signal mask it inherits.

use nix::sys::signal::{SigSet, SigmaskHow, Signal};

/// A whole pipeline gets the last two if one of its commands, such as a pager, uses the terminal from the background.
const STOP_SIGNALS: [Signal; 3] = [Signal::SIGTSTP, Signal::SIGTTIN, Signal::SIGTTOU];

/// Blocks the signals of job control in this thread until it is dropped. Meanwhile, the thread must not wait for
/// another command of its pipeline, which is already stopped.
pub(super) struct DeferredSuspension {
    previous_mask: SigSet,
}

impl DeferredSuspension {
    pub(super) fn begin() -> Self {
        let previous_mask = SigSet::from_iter(STOP_SIGNALS).thread_swap_mask(SigmaskHow::SIG_BLOCK);
        Self {
            previous_mask: previous_mask.expect("valid signals"),
        }
    }
}

impl Drop for DeferredSuspension {
    fn drop(&mut self) {
        self.previous_mask.thread_set_mask().expect("a valid mask");
    }
}
