//! The table of flushed prefixes, each with the write sequence number up to which its items are invalid. See `mod.rs`
//! for the design.

use std::collections::HashMap;

use ahash::RandomState;
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::limits::FLUSHED_PREFIX_COUNT_MAX;
use crate::store::uptime::Uptime;

/// Flushed prefixes of a store. Lock order: a shard, then the table.
#[derive(Debug, Default)]
pub(in crate::store) struct PrefixFlushes {
    pending: Mutex<PendingFlushes>,
    table: RwLock<PrefixTable>,
}

/// Delayed prefix flushes.
#[derive(Debug, Default)]
struct PendingFlushes {
    /// When each prefix is due.
    due_at: HashMap<Box<[u8]>, Uptime, RandomState>,
    /// The earliest time in `due_at`.
    next_at: Uptime,
}

#[derive(Debug, Default)]
struct PrefixTable {
    current: PrefixSet,
    /// Prefixes that were flushed before those in `current`. They are dropped together once all their items are freed.
    previous: PrefixSet,
    /// Number of snapshots being written. Each must list all flushes since it started, so no prefix is removed
    /// meanwhile.
    snapshots: u32,
}

/// Prefixes, with the write sequence number up to which their items are flushed.
#[derive(Clone, Debug, Default)]
pub(in crate::store) struct PrefixSet {
    flushed: HashMap<Box<[u8]>, u64, RandomState>,
    /// The distinct prefix lengths, in ascending order.
    sizes: Vec<usize>,
    newest: u64,
}

impl PrefixSet {
    pub(in crate::store) fn add(&mut self, prefix: &[u8], sequence: u64) {
        // The list in a snapshot can contain a prefix twice.
        let flushed = self.flushed.entry(prefix.into()).or_default();
        *flushed = sequence.max(*flushed);
        if let Err(at) = self.sizes.binary_search(&prefix.len()) {
            self.sizes.insert(at, prefix.len());
        }
        self.newest = self.newest.max(sequence);
    }

    pub(in crate::store) fn has_flushed(&self, key: &[u8], sequence: u64) -> bool {
        let prefixes = self.sizes.iter().map_while(|size| key.get(..*size));
        let mut flushed = prefixes.filter_map(|prefix| self.flushed.get(prefix));
        flushed.any(|flushed| sequence <= *flushed)
    }
}

impl PrefixTable {
    fn count(&self) -> usize {
        self.current.flushed.len() + self.previous.flushed.len()
    }
}

/// A guard that serializes prefix flushes.
pub(super) struct PrefixFlushGuard<'f> {
    table: &'f RwLock<PrefixTable>,
    pending: MutexGuard<'f, PendingFlushes>,
}

impl PrefixFlushGuard<'_> {
    pub(super) fn has_room(&self) -> bool {
        self.pending.due_at.len() + self.table.read().count() < FLUSHED_PREFIX_COUNT_MAX
    }

    /// Schedules a flush of this prefix for the given time.
    pub(super) fn schedule(&mut self, prefix: &[u8], at: Uptime) {
        if self.pending.due_at.is_empty() || at < self.pending.next_at {
            self.pending.next_at = at;
        }
        self.pending.due_at.insert(prefix.into(), at);
    }

    /// Cancels the delayed flush of this prefix. Returns false if there was none.
    pub(super) fn cancel(&mut self, prefix: &[u8]) -> bool {
        self.pending.due_at.remove(prefix).is_some()
    }

    /// Removes and returns the prefixes that are due by this time.
    pub(super) fn take_due(&mut self, until: Uptime) -> Vec<Box<[u8]>> {
        let pending = &mut *self.pending;
        if pending.due_at.is_empty() || pending.next_at > until {
            return Vec::new();
        }
        let due = pending.due_at.extract_if(|_, at| *at <= until);
        let due = due.map(|(prefix, _)| prefix).collect();
        pending.next_at = pending
            .due_at
            .values()
            .copied()
            .min()
            .unwrap_or(Uptime::MIN);
        due
    }

    /// Flushes the prefix up to this write sequence number, which must be higher than that of the previous flush.
    pub(in crate::store) fn add(&mut self, prefix: &[u8], sequence: u64) {
        self.table.write().current.add(prefix, sequence);
    }
}

impl PrefixFlushes {
    /// Takes the lock for prefix flushes, waiting for any that is in progress.
    pub(super) fn lock(&self) -> PrefixFlushGuard<'_> {
        PrefixFlushGuard {
            pending: self.pending.lock(),
            table: &self.table,
        }
    }

    pub(in crate::store) fn has_flushed(&self, key: &[u8], sequence: u64) -> bool {
        let table = self.table.read();
        table.current.has_flushed(key, sequence) || table.previous.has_flushed(key, sequence)
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.table.read().count() == 0
    }

    /// Number of flushed and scheduled prefixes. Both count towards the limit.
    pub(in crate::store) fn count(&self) -> usize {
        self.pending.lock().due_at.len() + self.table.read().count()
    }

    /// Drops the previous generation of prefixes once all its items are freed. `scanned` is the write sequence number
    /// up to which every shard has completed its flushes.
    pub(super) fn forget(&self, scanned: u64) {
        let mut table = self.table.write();
        if table.snapshots == 0 && table.previous.newest <= scanned {
            let current = std::mem::take(&mut table.current);
            let forgotten = std::mem::replace(&mut table.previous, current);
            drop(table);
            // Deallocation is slow, so it happens after the lock is released.
            drop(forgotten);
        }
    }

    /// Keeps all prefixes in the table until [`Self::end_snapshot`].
    pub(in crate::store) fn begin_snapshot(&self) {
        self.table.write().snapshots += 1;
    }

    pub(in crate::store) fn end_snapshot(&self) {
        let mut table = self.table.write();
        table.snapshots = table.snapshots.saturating_sub(1);
    }

    /// Lists all prefix flushes for a snapshot. The format cannot store the due time of a delayed flush, so such a
    /// flush is listed as having already invalidated every item with its prefix.
    pub(in crate::store) fn listed(&self) -> Vec<(Box<[u8]>, u64)> {
        let pending = self.pending.lock();
        let table = self.table.read();
        let flushed = [&table.current, &table.previous];
        let flushed = flushed.into_iter().flat_map(|set| &set.flushed);
        let pending = pending.due_at.keys().map(|prefix| (prefix, &u64::MAX));
        let all = flushed.chain(pending);
        all.map(|(prefix, sequence)| (prefix.clone(), *sequence))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_flush_of_a_prefix_counts_in_any_order() {
        let mut flushes = PrefixSet::default();
        for (prefix, sequence) in [("a:", 20), ("a:", 10), ("a:b:", 5)] {
            flushes.add(prefix.as_bytes(), sequence);
        }
        assert!(flushes.has_flushed(b"a:1", 15));
        assert!(flushes.has_flushed(b"a:b:1", 20));
        assert!(!flushes.has_flushed(b"a:1", 21));
        assert!(!flushes.has_flushed(b"a", 1));
    }
}
