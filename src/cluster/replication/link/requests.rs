//! The keys whose items the replica node has asked for, because it had no replica when a client read or touched them.
//!
//! Their items get only the room that changes leave in a batch, because a stale replica is worse than a missing one.

use super::queue::KeyQueue;
use crate::replication::limits::QueueLimit;

#[derive(Debug, Default)]
pub(super) struct Requests {
    keys: KeyQueue,
    /// How many of the oldest keys are in the last batch.
    offered_count: usize,
    /// How many of the oldest keys belong to a catch-up. Not all can, because a smaller peer never stops asking.
    owed_count: usize,
}

impl Requests {
    /// Returns false if the queue is full, and has dropped the key.
    pub(super) fn push(&mut self, key: Vec<u8>, is_owed: bool, limit: QueueLimit) -> bool {
        if !self.keys.has_room(limit) {
            return false;
        }
        self.keys.push(key);
        if is_owed {
            self.owed_count = self.keys.len();
        }
        true
    }

    /// Passes the keys to `add`, until it returns false because the batch has no room for that key.
    pub(super) fn offer(&mut self, mut add: impl FnMut(&[u8]) -> bool) {
        self.offered_count = self.keys.iter().take_while(|key| add(key)).count();
    }

    /// Handles the peer's acknowledgement of the last batch. Returns how many of its keys were owed.
    pub(super) fn confirm(&mut self) -> usize {
        let count = std::mem::take(&mut self.offered_count);
        self.keys.take(count);
        let owed_count = self.owed_count.min(count);
        self.owed_count -= owed_count;
        owed_count
    }

    pub(super) const fn has_owed(&self) -> bool {
        self.owed_count > 0
    }

    /// Whether the last batch leaves no key of a catch-up behind.
    pub(super) const fn has_offered_owed(&self) -> bool {
        self.offered_count >= self.owed_count
    }
}
