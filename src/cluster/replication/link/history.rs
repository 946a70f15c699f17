//! The deletions and flushes that both nodes of a link have already applied.
//!
//! A primary that crashes and loads an old snapshot gets deleted items back. The replica node repeats the deletions
//! during the recovery, as far as its bounded history reaches.

use std::collections::BTreeMap;

use crate::cluster::replication::dirty::ENTRY_OVERHEAD;
use crate::cluster::replication::message::{Content, FLUSH_COUNT_MAX, Flush};

#[derive(Clone, Copy, Debug)]
struct Tombstone {
    number: u64,
    /// When the deletion was delivered, by the primary's clock.
    unix_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// Deleted keys, in two generations. The older one is dropped when the newer one is full.
    tombstones: [BTreeMap<Vec<u8>, Tombstone>; 2],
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
        let [older, newer] = &mut self.tombstones;
        if self.newer_size >= size_max / 2 {
            *older = std::mem::take(newer);
            self.newer_size = 0;
        }
        self.last_number += 1;
        self.newer_size += key.len() + ENTRY_OVERHEAD;
        let number = self.last_number;
        newer.insert(key.to_vec(), Tombstone { number, unix_ms });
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
        let tombstone = self.tombstones.iter().find_map(|keys| keys.get(key))?;
        let is_doubted = tombstone.number <= self.doubted_number;
        Some(Content::PastTombstone(
            is_doubted.then_some(tombstone.unix_ms),
        ))
    }

    pub(super) fn deleted_keys(&self) -> impl Iterator<Item = Vec<u8>> {
        self.tombstones.iter().flat_map(BTreeMap::keys).cloned()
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
