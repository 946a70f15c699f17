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
}

impl Requests {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns false if the queue is full, and has dropped the key.
    pub(super) fn push(&mut self, key: &[u8], limit: QueueLimit) -> bool {
        if !self.keys.has_room(limit) {
            return false;
        }
        self.keys.push(key);
        true
    }

    /// Passes the keys to `add`, until it returns false because the batch has no room for that key. Returns how many
    /// keys the batch has taken.
    pub(super) fn offer(&mut self, mut add: impl FnMut(&[u8]) -> bool) -> usize {
        self.offered_count = self.keys.iter().take_while(|key| add(key)).count();
        self.offered_count
    }

    /// Handles the peer's acknowledgement of the last batch. Returns how many keys that batch had.
    pub(super) fn confirm(&mut self) -> usize {
        let count = std::mem::take(&mut self.offered_count);
        self.keys.remove(count);
        count
    }
}
