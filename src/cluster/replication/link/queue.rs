//! A queue of keys that wait for a batch.

use crate::replication::limits::QueueLimit;

#[derive(Debug, Default)]
pub(crate) struct KeyQueue {
    /// Each key follows a byte with its size.
    bytes: Vec<u8>,
    len: usize,
}

/// A position in a queue, from which it can be read without counting the keys before it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Passed {
    pub(super) count: usize,
    size: usize,
}

impl Passed {
    pub(super) const fn pass(&mut self, key: &[u8]) {
        self.count += 1;
        self.size += 1 + key.len();
    }
}

impl KeyQueue {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn has_room(&self, limit: QueueLimit) -> bool {
        self.len < limit.count && self.bytes.len() < limit.size
    }

    pub(crate) fn push(&mut self, key: &[u8]) {
        let size = u8::try_from(key.len()).expect("a link carries only valid keys");
        self.bytes.push(size);
        self.bytes.extend_from_slice(key);
        self.len += 1;
    }

    /// Removes up to `count` of the oldest keys.
    pub(super) fn remove(&mut self, count: usize) {
        if count >= self.len {
            *self = Self::default();
            return;
        }
        let size: usize = self.iter().take(count).map(|key| 1 + key.len()).sum();
        self.bytes.drain(..size);
        self.len -= count;
    }

    /// From the oldest.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.after(Passed::default())
    }

    pub(super) fn after(&self, passed: Passed) -> impl Iterator<Item = &[u8]> + Clone {
        let mut rest = &self.bytes[passed.size..];
        std::iter::from_fn(move || {
            let size = *rest.split_off_first()?;
            rest.split_off(..size.into())
        })
    }
}
