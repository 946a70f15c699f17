//! Defers Ctrl-Z while a server waits for this process, and termination while it has keys to hand over.
//!
//! The signal stays pending, so the kernel stops the process afterwards, or discards the signal if `fg` comes first.
//! Any thread that does not block the signal would stop the whole process. A thread that can run during a listing must
//! therefore be started under a [`DeferredSuspension`], whose signal mask it inherits.

use std::{fs, io};

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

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

/// Blocks the signals that ask the process to end, in the same way.
pub(super) struct DeferredTermination {
    previous_mask: SigSet,
    /// Is readable while one of them is pending.
    signals: SignalFd,
}

impl DeferredTermination {
    pub(super) fn begin() -> io::Result<Self> {
        // A signal that `nohup` has told this process to ignore would become pending if it were blocked.
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
        let is_heeded = |signal: &Signal| ignored.unwrap_or(0) >> (*signal as i32 - 1) & 1 == 0;
        let all = [
            Signal::SIGHUP,
            Signal::SIGINT,
            Signal::SIGQUIT,
            Signal::SIGTERM,
        ];
        let set: SigSet = all.into_iter().filter(is_heeded).collect();
        Ok(Self {
            signals: SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC)?,
            previous_mask: set.thread_swap_mask(SigmaskHow::SIG_BLOCK)?,
        })
    }

    pub(super) fn is_pending(&self) -> bool {
        let mut signals = [PollFd::new(&self.signals, PollFlags::IN)];
        poll(&mut signals, Some(&Timespec::default())) == Ok(1)
    }
}

impl Drop for DeferredTermination {
    fn drop(&mut self) {
        self.previous_mask.thread_set_mask().expect("a valid mask");
    }
}
