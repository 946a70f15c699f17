//! Starts, pauses and joins threads.

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, TryRecvError};

use crate::start_error::StartError;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Longest pause that [`pause_and_receive`] does not cut short for a message.
const UNINTERRUPTED_PAUSE_MAX: Duration = Duration::from_millis(10);

/// Smaller than a huge page. Before Linux 6.7, a stack of the usual 2 MiB that happens to be aligned gets a whole one.
const STACK_SIZE: usize = 1 << 20;

pub(super) fn spawn(
    name: String,
    body: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, StartError> {
    let builder = thread::Builder::new().name(name).stack_size(STACK_SIZE);
    builder.spawn(body).map_err(StartError::system)
}

/// Pauses between two steps of background work, and returns a message if one has arrived. The pause may be zero.
///
/// `recv_timeout` calls `sched_yield` several times before it looks at its timeout. On a busy core each call gives away
/// a time slice, so a thread that pauses often and briefly would get almost no CPU time.
pub(super) fn pause_and_receive<T>(
    messages: &Receiver<T>,
    pause: Duration,
) -> Result<T, RecvTimeoutError> {
    if pause > UNINTERRUPTED_PAUSE_MAX {
        return messages.recv_timeout(pause);
    }
    if messages.is_empty() {
        thread::sleep(pause);
    }
    messages.try_recv().map_err(|error| match error {
        TryRecvError::Empty => RecvTimeoutError::Timeout,
        TryRecvError::Disconnected => RecvTimeoutError::Disconnected,
    })
}

pub(super) fn name_of(thread: &JoinHandle<()>) -> String {
    thread.thread().name().unwrap_or("?").to_owned()
}

pub(super) fn log_hang(name: &str) {
    log::error!(
        "a read or write hangs, shutting down without waiting for its thread  thread={name}"
    );
}

pub(super) fn join(threads: impl IntoIterator<Item = JoinHandle<()>>) {
    for thread in threads {
        let name = name_of(&thread);
        if thread.join().is_err() {
            log::error!("thread {name} has panicked");
        }
    }
}

/// Joins a thread, but gives up and logs an error if its count of `steps` has not changed within `timeout`.
pub(super) fn join_unless_stalled(
    thread: JoinHandle<()>,
    timeout: Duration,
    mut steps: impl FnMut() -> u64,
) {
    let mut last_count = steps();
    let mut changed_at = Instant::now();
    while !thread.is_finished() && changed_at.elapsed() < timeout {
        thread::sleep(POLL_INTERVAL);
        let count = steps();
        if count != last_count {
            last_count = count;
            changed_at = Instant::now();
        }
    }
    let name = name_of(&thread);
    if !thread.is_finished() || thread.join().is_err() {
        log_hang(&name);
    }
}
