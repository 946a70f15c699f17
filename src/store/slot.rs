//! The lock of a shard, and the record of which background jobs have to visit it.
//!
//! The mutex is private to this file, so that two things cannot be forgotten:
//!
//! * A delayed `flush_all` has no timer. Each shard applies the flush when it is first locked at or after the due time.
//! * Background jobs skip the shards in which nothing has happened. Whoever locks a shard for a change therefore marks
//!   it for all jobs, and a job removes its own mark when it visits. A job that must return at a certain time, such as
//!   the next expiry, records that time.
//!
//! The marks share a cache line with the lock, so setting them costs a request one store, and no line that all workers
//! write to.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};

use larder_base::time::Now;
use larder_base::uptime::Uptime;
use parking_lot::{Mutex, MutexGuard};

use super::index::Root;
use super::shard::Shard;

/// Work that is done for a shard in the background.
#[derive(Clone, Copy, Debug)]
pub(super) enum Job {
    /// Balances the LRU queues, and finishes what requests have left to do.
    Queues,
    /// Frees expired and flushed items.
    Expiry,
    /// Returns spare pages to the pool, and updates the inputs of page balancing.
    Pages,
    /// Collects the sampled accesses for cache sizing.
    Samples,
    /// Compresses cold items.
    Compression,
}

const JOB_COUNT: usize = Job::Compression as usize + 1;

/// The mark that says that `Shard::counter_sums` is outdated. The lower bits are the marks of the jobs.
const SUMS: u8 = 1 << JOB_COUNT;

const ALL_MARKS: u8 = u8::MAX;

impl Job {
    const fn mark(self) -> u8 {
        1 << self as u8
    }
}

/// A shard and its lock. The alignment prevents false sharing between shards.
#[repr(C, align(128))]
pub(super) struct ShardSlot {
    /// Marks are removed only under the lock.
    marks: AtomicU8,
    /// For each job, when it must visit the shard even without a mark, in seconds of uptime.
    due_s: [AtomicU32; JOB_COUNT],
    /// The part of the shard's index that can be read without the lock, for prefetching.
    pub(super) root: Arc<Root>,
    shard: Mutex<Shard>,
    /// How often the shard was locked, other than by [`Self::inspect`].
    #[cfg(test)]
    pub(super) visits: AtomicU32,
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
            marks: AtomicU8::new(ALL_MARKS),
            due_s: [const { AtomicU32::new(Uptime::MAX.seconds()) }; JOB_COUNT],
            root: shard.items.index().root(),
            shard: Mutex::new(shard),
            #[cfg(test)]
            visits: AtomicU32::new(0),
        }
    }

    /// Locks the shard, and applies a delayed flush if one is due.
    #[inline(always)]
    pub(super) fn lock(&self, now: Now) -> MutexGuard<'_, Shard> {
        let mut shard = self.lock_and_mark();
        if shard.flushes.is_due(now) {
            shard.flush_all();
        }
        shard
    }

    /// Locks the shard and leaves a due flush for the next [`Self::lock`]. Until then, the items that the flush covers
    /// still look live. The argument only documents why that is harmless for the caller.
    #[inline(always)]
    pub(super) fn lock_without_flush(&self, _reason: Exempt) -> MutexGuard<'_, Shard> {
        self.lock_and_mark()
    }

    #[inline(always)]
    fn lock_and_mark(&self) -> MutexGuard<'_, Shard> {
        let shard = self.visit();
        self.mark_all();
        shard
    }

    #[inline(always)]
    fn visit(&self) -> MutexGuard<'_, Shard> {
        #[cfg(test)]
        self.visits.fetch_add(1, Ordering::Relaxed);
        self.shard.lock()
    }

    /// Locks the shard for reading its counters or a sample of its items. This causes no background work, and does not
    /// apply a due flush.
    pub(super) fn inspect(&self) -> impl Deref<Target = Shard> {
        self.shard.lock()
    }

    /// Like [`Self::inspect`], but first updates `Shard::counter_sums` if the shard has changed.
    pub(super) fn inspect_with_sums(&self) -> impl Deref<Target = Shard> {
        let mut shard = self.shard.lock();
        if self.marks.load(Ordering::Relaxed) & SUMS != 0 {
            self.marks.fetch_and(!SUMS, Ordering::Relaxed);
            shard.update_counter_sums();
        }
        shard
    }

    /// Whether the job has to visit this shard. Takes no lock.
    pub(super) fn has_work(&self, job: Job, now: Now) -> bool {
        self.is_marked(job) || self.due_s[job as usize].load(Ordering::Relaxed) <= now.uptime_s
    }

    /// Whether the shard may have changed since the job last visited it.
    pub(super) fn is_marked(&self, job: Job) -> bool {
        self.marks.load(Ordering::Relaxed) & job.mark() != 0
    }

    /// Locks the shard for a job, and removes that job's mark. The job must call [`Self::mark`] if it does not finish,
    /// and [`Self::mark_all`] if it moves or frees an item, because that can make work for the other jobs.
    pub(super) fn lock_for(&self, job: Job, now: Now) -> MutexGuard<'_, Shard> {
        let shard = self.lock_to_continue(now);
        self.marks.fetch_and(!job.mark(), Ordering::Relaxed);
        // Every job returns for a delayed flush, so that it is applied even if some of the jobs are disabled.
        let due = shard.flushes.scheduled_at().unwrap_or(Uptime::MAX);
        self.due_s[job as usize].store(due.seconds(), Ordering::Relaxed);
        shard
    }

    /// Locks the shard for a later step of a visit that [`Self::lock_for`] has begun. A mark that was set in between
    /// stays.
    pub(super) fn lock_to_continue(&self, now: Now) -> MutexGuard<'_, Shard> {
        let mut shard = self.visit();
        if shard.flushes.is_due(now) {
            shard.flush_all();
            self.mark_all();
        }
        self.marks.fetch_or(SUMS, Ordering::Relaxed);
        shard
    }

    /// Makes the job visit the shard again by this time. Must be called after [`Self::lock_for`].
    pub(super) fn revisit_by(&self, job: Job, time: Uptime) {
        self.due_s[job as usize].fetch_min(time.seconds(), Ordering::Relaxed);
    }

    pub(super) fn mark(&self, job: Job) {
        self.marks.fetch_or(job.mark(), Ordering::Relaxed);
    }

    #[inline(always)]
    pub(super) fn mark_all(&self) {
        self.marks.store(ALL_MARKS, Ordering::Relaxed);
    }
}
