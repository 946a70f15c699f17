//! A queue of keys that wait for a batch.

use crate::replication::limits::QueueLimit;

#[derive(Debug, Default)]
pub(super) struct KeyQueue {
    /// Each key follows a byte with its size.
    bytes: Vec<u8>,
    len: usize,
}

impl KeyQueue {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn has_room(&self, limit: QueueLimit) -> bool {
        self.len < limit.count && self.bytes.len() < limit.size
    }

    pub(super) fn push(&mut self, key: &[u8]) {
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
    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let size = *rest.split_off_first()?;
            rest.split_off(..size.into())
        })
    }
}
