//! The lock of a shard.
//!
//! A delayed `flush_all` has no timer. Each shard applies the flush when it is first locked at or after the due time.
//! The mutex is private to this file, so that no caller can look up or store an item without that check.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::index::Root;
use super::shard::Shard;
use crate::time::Now;

/// A shard and its lock. The alignment prevents false sharing between shards.
#[repr(align(128))]
pub(super) struct ShardSlot {
    shard: Mutex<Shard>,
    /// The part of the shard's index that can be read without the lock, for prefetching.
    pub(super) root: Arc<Root>,
}

/// Why a caller may lock a shard without applying a delayed flush that is due.
#[derive(Clone, Copy, Debug)]
pub(super) enum Exempt {
    /// The caller reads or changes settings, counters or other bookkeeping, but no item.
    Bookkeeping,
    /// The caller works on a pinned value or an unfinished upload. A flush affects neither.
    Transfer,
    /// The caller restores items at startup. A flush that is due is applied before the first request sees them.
    Restore,
    /// The caller is the fast path for reads, which serves no item while a flush is scheduled.
    FastRead,
    /// The caller is a test that inspects the shard, and must not change it by doing so.
    #[cfg(any(test, fuzzing))]
    Test,
}

impl ShardSlot {
    pub(super) fn new(shard: Shard) -> Self {
        Self {
            root: shard.index.root(),
            shard: Mutex::new(shard),
        }
    }

    /// Locks the shard, and applies a delayed flush if one is due.
    #[inline(always)]
    pub(super) fn lock(&self, now: Now) -> MutexGuard<'_, Shard> {
        let mut shard = self.shard.lock();
        apply_due_flush(&mut shard, now);
        shard
    }

    /// Locks the shard and leaves a due flush for the next [`Self::lock`]. Until then, the items that the flush covers
    /// still look live. The argument only documents why that is harmless for the caller.
    #[inline(always)]
    pub(super) fn lock_without_flush(&self, _reason: Exempt) -> MutexGuard<'_, Shard> {
        self.shard.lock()
    }
}

#[inline(always)]
fn apply_due_flush(shard: &mut Shard, now: Now) {
    if shard.flushes.is_due(now) {
        shard.flush_all();
    }
}
