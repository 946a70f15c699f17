//! The delayed flushes of the primary, as its replica node remembers them.
//!
//! A delayed flush is replicated when it is due, like any other. If the primary restarts or fails before then, however,
//! its items live on as replicas. Each request therefore lists the flushes that are scheduled. The replica node returns
//! that list in a handshake, so that a restarted primary schedules them again, and runs them if the primary stays away.

use std::time::Duration;

use larder_base::limits::KEY_SIZE_MAX;

use crate::replication::items::DelayedFlush;
use crate::replication::message::FLUSH_COUNT_MAX;

/// Each prefix with the time at which it is due.
#[derive(Debug, Default)]
pub(super) struct Deadlines(Vec<(Vec<u8>, Duration)>);

impl Deadlines {
    pub(super) fn new(flushes: Vec<DelayedFlush>, now: Duration) -> Self {
        let deadline = |flush: DelayedFlush| (flush.prefix, now.saturating_add(flush.delay));
        Self(bounded(flushes).map(deadline).collect())
    }

    pub(super) fn list(&self, now: Duration) -> Vec<DelayedFlush> {
        let flush = |(prefix, due_at): &(Vec<u8>, Duration)| DelayedFlush {
            prefix: prefix.clone(),
            delay: due_at.saturating_sub(now),
        };
        self.0.iter().map(flush).collect()
    }

    pub(super) fn cancel(&mut self, prefix: &[u8]) {
        self.0.retain(|(other, _)| other != prefix);
    }

    /// Removes and returns the prefixes that are due.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<Vec<u8>> {
        let due = self.0.extract_if(.., |(_, due_at)| *due_at <= now);
        due.map(|(prefix, _)| prefix).collect()
    }
}

/// Limits a peer's list to what a node can have sent.
pub(super) fn bounded(flushes: Vec<DelayedFlush>) -> impl Iterator<Item = DelayedFlush> {
    let flushes = flushes.into_iter().take(FLUSH_COUNT_MAX);
    flushes.filter(|flush| flush.prefix.len() <= KEY_SIZE_MAX)
}
