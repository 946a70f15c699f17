//! Lets the server shut down while a thread hangs in a read or write, for example on a failing SSD.
//!
//! A thread that uses both the store and files holds a [`StoreLease`], except while it does I/O. Shutdown waits for the
//! lease to end, then saves the items. If the I/O hangs, shutdown revokes the lease, and the thread never touches the
//! store again, even if the I/O completes later.

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::server::threads::{POLL_INTERVAL, log_hang, name_of};

/// Permission for one background thread to use the store. Shutdown can revoke it while the thread hangs in I/O.
#[derive(Debug)]
pub(crate) struct StoreLease {
    /// How long shutdown waits for the thread's I/O.
    io_timeout: Duration,
    state: Mutex<LeaseState>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum LeaseState {
    /// The thread has been in an I/O call since this time, or has not started yet.
    Idle(Instant),
    InUse,
    Ended,
    Revoked,
}

/// The outcome of [`StoreLease::end`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum LeaseEnd {
    /// The thread has finished using the store.
    Released,
    /// The thread hangs in I/O, and must not be joined.
    Revoked,
}

impl StoreLease {
    pub(crate) fn new(io_timeout: Duration) -> Self {
        Self {
            io_timeout,
            state: Mutex::new(LeaseState::Idle(Instant::now())),
        }
    }

    /// Runs the part of the thread that uses the store.
    pub(crate) fn hold(&self, work: impl FnOnce()) {
        self.resume();
        work();
        *self.state.lock() = LeaseState::Ended;
    }

    /// Runs a file operation from within [`Self::hold`]. If shutdown revokes the lease during the operation, this parks
    /// the thread forever instead of returning.
    pub(crate) fn during_io<R>(&self, io: impl FnOnce() -> R) -> R {
        *self.state.lock() = LeaseState::Idle(Instant::now());
        let result = io();
        self.resume();
        result
    }

    fn resume(&self) {
        loop {
            let mut state = self.state.lock();
            if *state != LeaseState::Revoked {
                *state = LeaseState::InUse;
                return;
            }
            drop(state);
            thread::park();
        }
    }

    /// Waits until the thread has finished using the store, calling `progress` meanwhile. If its I/O hangs, revokes the
    /// lease.
    pub(crate) fn end(&self, thread: &JoinHandle<()>, progress: &mut dyn FnMut()) -> LeaseEnd {
        let begun = Instant::now();
        loop {
            let mut state = self.state.lock();
            if *state == LeaseState::Ended || thread.is_finished() {
                return LeaseEnd::Released;
            }
            if let LeaseState::Idle(since) = *state
                && since.max(begun).elapsed() >= self.io_timeout
            {
                *state = LeaseState::Revoked;
                log_hang(&name_of(thread));
                return LeaseEnd::Revoked;
            }
            drop(state);
            progress();
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn is_revoked(&self) -> bool {
        *self.state.lock() == LeaseState::Revoked
    }
}
