//! Continues the times, flushes and write sequence numbers of a snapshot in a later process.

use larder_base::time::{Expiry, FIRST_UPTIME_S, Now};
use larder_base::uptime::Uptime;

use super::super::format::{SnapshotHeader, Trailer};
use crate::Store;
use crate::clock::IDLE_MAX_S;
use crate::flush::prefixes::PrefixSet;
use crate::slot::Exempt;

/// Converts the times of a snapshot to those of this process.
#[derive(Clone, Debug)]
pub struct TimeShift {
    pub(super) end: Trailer,
    flushed_prefixes: PrefixSet,
    /// Seconds since the snapshot was finished. Negative if the system clock is earlier than that, in which case the
    /// age is unknown.
    gone_s: i64,
    /// Unix time at uptime 0. If the system clock shows a time before the snapshot was taken, the snapshot's time is
    /// used as the current time.
    offset_s: i64,
    /// Uptime at the start of the load.
    pub(super) started_at: Uptime,
}

impl TimeShift {
    pub fn new(end: &Trailer, now: Now) -> Self {
        let ended_unix_s = i64::try_from(end.ended_unix_s).unwrap_or(i64::MAX);
        let mut flushed_prefixes = PrefixSet::default();
        for (prefix, sequence) in &end.prefixes {
            flushed_prefixes.add(prefix, *sequence);
        }
        Self {
            end: end.clone(),
            flushed_prefixes,
            gone_s: now.unix_s.saturating_sub(ended_unix_s),
            offset_s: now.unix_s.max(ended_unix_s) - i64::from(now.uptime_s),
            started_at: now.uptime(),
        }
    }

    pub fn gone_s(&self) -> i64 {
        self.gone_s
    }

    pub fn offset_s(&self) -> i64 {
        self.offset_s
    }

    fn uptime_of(&self, unix_s: u64) -> i64 {
        let unix_s = i64::try_from(unix_s).unwrap_or(i64::MAX);
        unix_s.saturating_sub(self.offset_s)
    }

    /// Idle time of an item at the start of the load.
    pub(super) fn idle_s(&self, head: &SnapshotHeader) -> u32 {
        let gone_s = u32::try_from(self.gone_s.max(0)).unwrap_or(u32::MAX);
        head.idle_s.saturating_add(gone_s).min(IDLE_MAX_S)
    }

    /// Whether a delayed flush recorded in the snapshot has become due, which invalidates all its items.
    pub fn is_flushed(&self, now: Now) -> bool {
        let at_s = self.end.flush_at_unix_s;
        at_s != 0 && self.uptime_of(at_s) <= now.uptime_s.into()
    }

    /// The write sequence number up to which a shard was flushed. `None` if the snapshot has no such shard.
    pub(super) fn flushed_sequence(&self, shard: u32) -> Option<u64> {
        self.end.flushed.get(shard as usize).copied()
    }

    /// Whether a flush has covered an item. `flushed` is from [`Self::flushed_sequence`].
    pub(super) fn has_flushed(&self, head: &SnapshotHeader, key: &[u8], flushed: u64) -> bool {
        flushed != 0 && head.sequence <= flushed
            || self.flushed_prefixes.has_flushed(key, head.sequence)
    }

    /// Converts an item's expiry time to uptime. Returns `None` if the item has expired and its grace period is over.
    pub(super) fn expiry(&self, head: &SnapshotHeader, grace_s: u32, now: Now) -> Option<Expiry> {
        if head.expiry_unix_s == 0 {
            return Some(Expiry::NEVER);
        }
        let uptime_s = self.uptime_of(head.expiry_unix_s);
        let left_s = uptime_s.saturating_sub(now.uptime_s.into());
        // The item may have expired before this process started, so clamp to the earliest valid uptime.
        let uptime_s = uptime_s.max(FIRST_UPTIME_S.into());
        let expiry = Expiry::at(u32::try_from(uptime_s).unwrap_or(u32::MAX));
        (left_s.saturating_add(grace_s.into()) > 0).then_some(expiry)
    }
}

impl Store {
    /// Prepares an empty store for the items of a snapshot, which keep their write sequence numbers during the load.
    pub fn begin_restore(&self, shift: &TimeShift) {
        for slot in &self.slots {
            let mut shard = slot.lock_without_flush(Exempt::Restore);
            shard.items.advance_sequence_to(shift.end.sequence);
        }
    }

    /// Finishes a restore, and reschedules the delayed flush if the snapshot recorded one.
    pub(super) fn end_restore_of(&self, shift: &TimeShift, now: Now) {
        for slot in &self.slots {
            let mut shard = slot.lock(now);
            shard.restored_sequence = shard.items.sequence();
            // Sorting during the load would compete with it for the locks.
            shard.sort_restored_items(now);
        }
        let at_s = shift.end.flush_at_unix_s;
        if at_s != 0 {
            self.flush(u32::try_from(shift.uptime_of(at_s)).ok(), now);
        }
    }
}
