//! The table of flushed prefixes, each with the write sequence number up to which its items are invalid. See `mod.rs`
//! for the design.

use std::collections::HashMap;
use std::sync::Arc;

use ahash::RandomState;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

use super::filtered::{FilteredFlush, FilteredSet};
use super::prefix_set::PrefixReader;
pub(crate) use super::prefix_set::PrefixSet;
use larder_base::limits::FLUSHED_PREFIX_COUNT_MAX;
use larder_base::uptime::Uptime;

use crate::replicas::ItemStamp;

/// Flushed prefixes of a store. Requests read them through the [`PrefixView`] of their shard, without these locks.
#[derive(Debug, Default)]
pub(crate) struct PrefixFlushes {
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
pub(super) struct PrefixTable {
    current: PrefixSet,
    /// Prefixes that were flushed before those in `current`. They are dropped together once all their items are freed.
    previous: PrefixSet,
    /// These do not count towards the limit for clients, and are not listed in snapshots.
    filtered: Arc<FilteredSet>,
    /// Number of snapshots being written. Each must list all flushes since it started, so no prefix is removed
    /// meanwhile.
    snapshots: u32,
}

/// A shard's lock-free view of the table. Each prefix flush brings it up to date.
#[derive(Debug, Default)]
pub(super) struct PrefixView {
    current: PrefixReader,
    previous: PrefixReader,
    /// `None` while the set is empty.
    filtered: Option<Arc<FilteredSet>>,
}

impl PrefixView {
    pub(super) fn follow(&mut self, table: &PrefixTable) {
        self.current.follow(&table.current);
        self.previous.follow(&table.previous);
        self.filtered = (!table.filtered.is_empty()).then(|| Arc::clone(&table.filtered));
    }

    pub(super) fn has_flushed(&self, key: &[u8], stamp: ItemStamp) -> bool {
        self.current.has_flushed(key, stamp.serial)
            || self.previous.has_flushed(key, stamp.serial)
            || self
                .filtered
                .as_ref()
                .is_some_and(|filtered| filtered.has_flushed(key, stamp))
    }
}

impl PrefixTable {
    fn count(&self) -> usize {
        self.current.count() + self.previous.count()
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
    pub(crate) fn add(&mut self, prefix: &[u8], sequence: u64) {
        self.table.write().current.add(prefix, sequence);
    }

    /// Adds a filtered flush, whose write sequence number must be higher than that of the previous flush. Returns the
    /// set that it replaces, which the shards still use.
    pub(super) fn add_filtered(&mut self, prefix: &[u8], flush: FilteredFlush) -> Arc<FilteredSet> {
        let mut filtered = FilteredSet::clone(&self.table().filtered);
        filtered.add(prefix, flush);
        std::mem::replace(&mut self.table.write().filtered, Arc::new(filtered))
    }

    /// Like [`Self::forget`], for filtered flushes. If any is complete, returns the set that contained it.
    pub(super) fn forget_filtered(&mut self, scanned: u64) -> Option<Arc<FilteredSet>> {
        let rest = Arc::new(self.table().filtered.without_up_to(scanned)?);
        Some(std::mem::replace(&mut self.table.write().filtered, rest))
    }

    pub(super) fn table(&self) -> RwLockReadGuard<'_, PrefixTable> {
        self.table.read()
    }

    /// Removes and returns the previous generation of prefixes once all its items are freed. `scanned` is the write
    /// sequence number up to which every shard has completed its flushes.
    pub(super) fn forget(&mut self, scanned: u64) -> Option<PrefixSet> {
        let mut table = self.table.write();
        if table.snapshots > 0 || table.previous.newest() > scanned {
            return None;
        }
        let current = std::mem::take(&mut table.current);
        Some(std::mem::replace(&mut table.previous, current))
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

    pub(crate) fn is_empty(&self) -> bool {
        let table = self.table.read();
        table.count() == 0 && table.filtered.is_empty()
    }

    pub(super) fn is_filtered_half_full(&self) -> bool {
        self.table.read().filtered.is_half_full()
    }

    pub(super) fn has_room_for_filtered(&self) -> bool {
        self.table.read().filtered.has_room()
    }

    /// Number of flushed and scheduled prefixes. Both count towards the limit.
    pub(crate) fn count(&self) -> usize {
        self.pending.lock().due_at.len() + self.table.read().count()
    }

    /// Keeps all prefixes in the table until [`Self::end_snapshot`].
    pub(crate) fn begin_snapshot(&self) {
        self.table.write().snapshots += 1;
    }

    pub(crate) fn end_snapshot(&self) {
        let mut table = self.table.write();
        table.snapshots = table.snapshots.saturating_sub(1);
    }

    /// Lists all prefix flushes for a snapshot. The format cannot store the due time of a delayed flush, so such a
    /// flush is listed as having already invalidated every item with its prefix.
    pub(crate) fn listed(&self) -> Vec<(Box<[u8]>, u64)> {
        let pending = self.pending.lock();
        let table = self.table.read();
        let flushed = [&table.current, &table.previous];
        let flushed = flushed.into_iter().flat_map(PrefixSet::iter);
        let pending = pending.due_at.keys().map(|prefix| (&**prefix, u64::MAX));
        let all = flushed.chain(pending);
        all.map(|(prefix, sequence)| (prefix.into(), sequence))
            .collect()
    }
}
