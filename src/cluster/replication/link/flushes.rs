//! The flushes of a link. Unlike an entry, a flush must not be applied twice, so flushes are numbered.
//!
//! # Effect of a flush with `--copies`
//!
//! * On the primary, it removes the item and its replica.
//! * On the replica node while the primary is down or starting, it removes the replica, and the primary's item when the
//!   primary returns. A write that the primary had not yet replicated survives.
//! * On the replica node while the primary is serving, it removes only the replica, and the primary resends the item.
//!
//! A flush can reach the replica node late, and remove the replicas of newer items there. The primary therefore scans
//! its keys after a flush, at most once every ten seconds, and resends those that match. If more than 64 different
//! prefixes were flushed in that time, it resends all keys. A pair needs no such scan.
//!
//! A node queues up to 4,096 undelivered flushes for a peer. If the queue of a primary overflows, a full resync
//! follows. If that of a replica node overflows, the primary discards its items and recovers them. A node that
//! falls behind in freeing the flushed items makes replication wait.

use serde::{Deserialize, Serialize};

use crate::replication::message::{Batch, FLUSH_COUNT_MAX, Flush};

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Flushes {
    /// A random number that identifies the numbering, which continues after a restart if any flush is undelivered.
    sequence: u64,
    last_number: u64,
    /// In the order of their numbers.
    undelivered: Vec<Flush>,
    /// The sequence and the number of the last flush that was received.
    received: (u64, u64),
}

impl Flushes {
    pub(crate) const fn new(sequence: u64) -> Self {
        Self {
            sequence,
            last_number: 0,
            undelivered: Vec::new(),
            received: (0, 0),
        }
    }

    /// Must be called on flushes that come from a file. A snapshot can be loaded twice, and the peer would then take
    /// new flushes for those that it has already received under the same numbers.
    pub(crate) fn resumed(mut self, new_sequence: u64) -> Self {
        if self.is_empty() {
            self.sequence = new_sequence;
        }
        self
    }

    pub(super) fn len(&self) -> usize {
        self.undelivered.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.undelivered.is_empty()
    }

    /// Queues a flush in place of the earlier ones that it covers. Returns false if `count_max` others are waiting.
    pub(super) fn push(
        &mut self,
        prefix: &[u8],
        applies_to_peer: bool,
        unix_ms: u64,
        count_max: usize,
    ) -> bool {
        let is_covered = |flush: &Flush| {
            flush.applies_to_peer == applies_to_peer && flush.prefix.starts_with(prefix)
        };
        self.undelivered.retain(|flush| !is_covered(flush));
        if self.undelivered.len() >= count_max {
            return false;
        }
        self.last_number = self.last_number.saturating_add(1);
        self.undelivered.push(Flush {
            number: self.last_number,
            prefix: prefix.to_vec(),
            applies_to_peer,
            unix_ms,
        });
        true
    }

    /// Makes all flushes apply to the peer, and returns the prefixes of those that did not. They keep their numbers, so
    /// a peer that has received one already, and whose acknowledgement is all that is missing, ignores it.
    pub(super) fn extend_to_peer(&mut self) -> Vec<Vec<u8>> {
        let mut prefixes = Vec::new();
        for flush in self.undelivered.iter_mut().filter(|it| !it.applies_to_peer) {
            flush.applies_to_peer = true;
            prefixes.push(flush.prefix.clone());
        }
        prefixes
    }

    /// Whether the peer will delete this key once it has received the flushes.
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.covers_after(0, key)
    }

    /// Like [`Self::covers`], without the `skipped` oldest flushes.
    pub(super) fn covers_after(&self, skipped: usize, key: &[u8]) -> bool {
        let covers = |flush: &Flush| flush.applies_to_peer && key.starts_with(&flush.prefix);
        self.undelivered.iter().skip(skipped).any(covers)
    }

    pub(crate) fn undelivered(&self) -> &[Flush] {
        &self.undelivered
    }

    /// Puts up to `count` of the oldest flushes into a batch.
    pub(super) fn offer(&self, batch: &mut Batch, count: usize) {
        batch.flush_sequence = self.sequence;
        let oldest = self.undelivered.iter().take(count.min(FLUSH_COUNT_MAX));
        batch.flushes = oldest.cloned().collect();
    }

    /// Removes the flushes up to this number, which the peer has received.
    pub(super) fn confirm(&mut self, number: u64) -> Vec<Flush> {
        let count = self
            .undelivered
            .partition_point(|flush| flush.number <= number);
        self.undelivered.drain(..count).collect()
    }

    /// Returns the flushes of a batch that were not received before.
    pub(super) fn receive(&mut self, batch: &mut Batch) -> Vec<Flush> {
        let mut flushes = std::mem::take(&mut batch.flushes);
        let (sequence, number) = self.received;
        flushes.retain(|flush| batch.flush_sequence != sequence || flush.number > number);
        flushes.truncate(FLUSH_COUNT_MAX);
        if let Some(last) = flushes.last() {
            self.received = (batch.flush_sequence, last.number);
        }
        flushes
    }
}
