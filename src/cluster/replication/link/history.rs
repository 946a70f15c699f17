//! The deletions and flushes that both nodes of a link have already applied.
//!
//! A primary that crashes and loads an old snapshot gets deleted items back. The replica node repeats the deletions
//! during the recovery, as far as its bounded history reaches.

use crate::replication::dirty::ENTRY_OVERHEAD;
use crate::replication::message::{Content, FLUSH_COUNT_MAX, Flush};
use crate::replication::packed::{PackedMap, Place};

#[derive(Clone, Copy, Debug)]
struct Tombstone {
    number: u64,
    /// When the deletion was delivered, by the primary's clock.
    unix_ms: u64,
}

impl Tombstone {
    fn pack(self) -> [u8; 16] {
        zerocopy::transmute!([self.number, self.unix_ms])
    }

    fn unpack(bytes: [u8; 16]) -> Self {
        let [number, unix_ms]: [u64; 2] = zerocopy::transmute!(bytes);
        Self { number, unix_ms }
    }
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// Deleted keys, in two generations. The older one is dropped when the newer one is full.
    tombstones: [PackedMap<16>; 2],
    newer_size: usize,
    last_number: u64,
    /// The keys of the tombstones up to this number may have been written again on the primary.
    doubted_number: u64,
    flushes: Vec<Flush>,
}

impl History {
    /// `size_max` bounds the bytes of all tombstones.
    pub(super) fn add_tombstone(&mut self, key: &[u8], unix_ms: u64, size_max: usize) {
        self.forget(key);
        if self.newer_size >= size_max / 2 {
            self.drop_older();
        }
        self.last_number += 1;
        self.newer_size += key.len() + ENTRY_OVERHEAD;
        let number = self.last_number;
        self.tombstones[1].upsert(key, |_| Tombstone { number, unix_ms }.pack());
    }

    fn drop_older(&mut self) {
        self.tombstones[0] = std::mem::take(&mut self.tombstones[1]);
        self.newer_size = 0;
    }

    /// The bytes that the tombstones take.
    pub(crate) fn memory(&self) -> usize {
        self.tombstones.iter().map(PackedMap::memory).sum()
    }

    /// Drops the oldest tombstones until the rest take at most this many bytes.
    pub(crate) fn shrink_to(&mut self, memory: usize) {
        while self.memory() > memory || self.tombstones[1].memory() > memory / 2 {
            if !self.tombstones.iter_mut().any(PackedMap::compact) {
                self.drop_older();
            }
        }
    }

    /// Must be called when a key is written again.
    pub(super) fn forget(&mut self, key: &[u8]) {
        let [older, newer] = &mut self.tombstones;
        older.remove(key);
        if newer.remove(key).is_some() {
            self.newer_size -= key.len() + ENTRY_OVERHEAD;
        }
    }

    /// The number of the newest tombstone.
    pub(super) const fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Limits the tombstones up to this number to files that are older than they are.
    pub(super) fn doubt_up_to(&mut self, number: u64) {
        self.doubted_number = number;
    }

    /// The entry that repeats the deletion of a key.
    pub(super) fn past_tombstone(&self, key: &[u8]) -> Option<Content> {
        let tombstone = Tombstone::unpack(self.tombstones.iter().find_map(|keys| keys.get(key))?);
        let is_doubted = tombstone.number <= self.doubted_number;
        Some(Content::PastTombstone(
            is_doubted.then_some(tombstone.unix_ms),
        ))
    }

    /// The deleted key that follows `key` in the order of their [`Place`].
    pub(super) fn key_after(&self, key: &[u8]) -> Option<&[u8]> {
        let generations = self.tombstones.iter();
        let next = generations.filter_map(|keys| keys.iter_after(key).next());
        next.map(|(key, _)| key).min_by_key(|key| Place::of(key))
    }

    pub(super) fn add_flush(&mut self, flush: Flush) {
        self.flushes
            .retain(|past| !past.prefix.starts_with(&flush.prefix));
        if self.flushes.len() == FLUSH_COUNT_MAX {
            self.flushes.remove(0);
        }
        self.flushes.push(flush);
    }

    pub(super) fn flushes(&self) -> &[Flush] {
        &self.flushes
    }
}
