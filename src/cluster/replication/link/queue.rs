//! A queue of keys that wait for a batch.

use std::collections::VecDeque;

use crate::replication::limits::QueueLimit;

/// Bytes that a queued key takes in addition to itself: its slot, and the allocator's header and padding.
const KEY_OVERHEAD: usize = 48;

#[derive(Debug, Default)]
pub(super) struct KeyQueue {
    keys: VecDeque<Vec<u8>>,
    size: usize,
}

impl KeyQueue {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn has_room(&self, limit: QueueLimit) -> bool {
        self.keys.len() < limit.count && self.size < limit.size
    }

    pub(super) fn push(&mut self, key: Vec<u8>) {
        self.size += key.len() + KEY_OVERHEAD;
        self.keys.push_back(key);
    }

    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        let key = self.keys.pop_front()?;
        self.size -= key.len() + KEY_OVERHEAD;
        Some(key)
    }

    /// Removes up to `count` of the oldest keys.
    pub(super) fn take(&mut self, count: usize) -> Vec<Vec<u8>> {
        (0..count).map_while(|_| self.pop()).collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.keys.iter()
    }
}
