//! Stuck locks: keys whose `add` commands keep failing on the same, unchanged item.
//!
//! Many healthy workloads fail an `add`, so the failure alone means nothing. The item tells them apart:
//!
//! * A counter, a lock that changes hands, and a lease that is renewed all get a new cas or a new expiry.
//! * A value that is stored only if absent is read.
//! * A de-duplication marker is never deleted, whereas a lock is released with `delete`.
//!
//! With `-C` there is no cas to reveal that an item has changed, so nothing is reported.

use std::collections::HashMap;

use crate::diagnosis::metrics::table::stats_table;
use crate::stats::contention::FailedAdds;
use crate::time::Expiry;

/// A lock is stuck once it has been held for this long, and for several times as long as usual.
const HELD_S_MIN: u32 = 45;
const USUAL_HOLD_FACTOR: u32 = 3;

/// The usual hold time is a maximum that loses this fraction with each hold, so that an outlier is forgotten.
const USUAL_HOLD_DECAY: u32 = 16;

/// Minimum number of readings with a failed `add`, which shows that clients keep trying.
const RETRIES_MIN: u32 = 5;

/// Minimum number of deletions that identifies a key as a lock.
const RELEASES_MIN: u32 = 3;

/// A lock that expires sooner than this frees itself before an operator could.
const TTL_S_MIN: u32 = 60;

/// How long after its last failed `add` a hold is still watched, and a lock's usual hold time is still kept.
const WATCH_S: u32 = 180;
const REMEMBER_S: u32 = 3600;

/// Maximum number of tracked keys. Keys that were never deleted may take only half of the entries.
const LOCK_COUNT_MAX: usize = 256;

/// Maximum number of keys in each generation of [`Releases`].
const RELEASED_COUNT_MAX: usize = 4096;

/// The item that a tracked key has now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockItem {
    pub(crate) cas: u64,
    pub(crate) expiry: Expiry,
    pub(crate) fetched: bool,
}

stats_table! {
    struct StuckLock {
        /// The time and the failures since the first failed `add`. Both are lower bounds.
        held_s: u64,
        failed_adds: u64,
        /// The remaining TTL, or 0 if the item never expires.
        ttl_s: u64,
        /// 1 if clients used to delete the key. Otherwise, it may be a marker that is meant to stay.
        was_released: u64,
    }
}

/// How often the recently deleted keys were deleted, by hash. A full generation replaces the older one.
#[derive(Debug, Default)]
struct Releases {
    newer: HashMap<u64, u32>,
    older: HashMap<u64, u32>,
}

impl Releases {
    fn count(&self, hash: u64) -> u32 {
        let count = self.newer.get(&hash).or_else(|| self.older.get(&hash));
        count.copied().unwrap_or(0)
    }

    fn record(&mut self, hash: u64) {
        let count = self.count(hash).saturating_add(1);
        if self.newer.len() >= RELEASED_COUNT_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(hash, count);
    }
}

/// A period in which one unchanged item has made `add` commands fail.
#[derive(Debug)]
struct Hold {
    item: LockItem,
    since_s: u32,
    /// Seconds from `since_s` to the latest failed `add`.
    contended_s: u32,
    retries: u32,
    failed_adds: u64,
}

#[derive(Debug, Default)]
struct Lock {
    key: Vec<u8>,
    releases: u32,
    usual_hold_s: u32,
    /// The uptime at the latest failed `add`, and the failures that are not yet part of `hold`.
    failed_s: u32,
    new_failures: u64,
    hold: Option<Hold>,
}

impl Lock {
    fn end_hold(&mut self) {
        let contended_s = self.hold.take().map_or(0, |hold| hold.contended_s);
        self.usual_hold_s -= self.usual_hold_s.div_ceil(USUAL_HOLD_DECAY);
        self.usual_hold_s = self.usual_hold_s.max(contended_s);
    }

    fn is_overdue(&self, hold: &Hold) -> bool {
        let limit_s = self.usual_hold_s.saturating_mul(USUAL_HOLD_FACTOR);
        hold.retries >= RETRIES_MIN && hold.contended_s >= limit_s.max(HELD_S_MIN)
    }

    /// Continues, ends or starts a hold, given the key's current item.
    fn observe(&mut self, item: Option<LockItem>, now_s: u32) {
        let failures = std::mem::take(&mut self.new_failures);
        let version = |item: LockItem| (item.cas, item.expiry);
        let held = self.hold.as_ref().map(|hold| version(hold.item));
        if held.is_some() && held != item.map(version) {
            self.end_hold();
        }
        let Some(item) = item else {
            return;
        };
        if failures == 0 || item.cas == 0 {
            return;
        }
        // An operator who reads a lock that is already reported must not end the report.
        let was_overdue = self.hold.as_ref().is_some_and(|hold| self.is_overdue(hold));
        let hold = self.hold.get_or_insert(Hold {
            item,
            since_s: now_s,
            contended_s: 0,
            retries: 0,
            failed_adds: 0,
        });
        if !was_overdue {
            hold.item.fetched = item.fetched;
        }
        hold.contended_s = now_s.saturating_sub(hold.since_s);
        hold.retries += 1;
        hold.failed_adds += failures;
    }

    /// The current hold, unless its item is harmless however long it stays.
    fn suspicious_hold(&self) -> Option<&Hold> {
        let hold = self.hold.as_ref()?;
        let may_block = self.releases >= RELEASES_MIN || hold.item.expiry == Expiry::NEVER;
        (may_block && !hold.item.fetched).then_some(hold)
    }

    fn report(&self, now_s: u32) -> Option<StuckLock> {
        let hold = self.suspicious_hold()?;
        let expiry = hold.item.expiry;
        let ttl_s = expiry.uptime_s().saturating_sub(now_s);
        let expires_soon = expiry != Expiry::NEVER && ttl_s < TTL_S_MIN;
        (self.is_overdue(hold) && !expires_soon).then(|| StuckLock {
            held_s: now_s.saturating_sub(hold.since_s).into(),
            failed_adds: hold.failed_adds,
            ttl_s: ttl_s.into(),
            was_released: (self.releases >= RELEASES_MIN).into(),
        })
    }
}

/// The keys whose `add` commands have failed recently, by hash.
#[derive(Debug, Default)]
pub(crate) struct Locks {
    now_s: u32,
    releases: Releases,
    tracked: HashMap<u64, Lock>,
}

impl Locks {
    /// Records one reading. `peek` looks up a key, and is called at most [`LOCK_COUNT_MAX`] times.
    pub(crate) fn record(
        &mut self,
        deleted_hashes: &[u64],
        failed_adds: Vec<FailedAdds>,
        now_s: u32,
        peek: impl Fn(&[u8]) -> Option<LockItem>,
    ) {
        self.now_s = now_s;
        for &hash in deleted_hashes {
            self.releases.record(hash);
            if let Some(lock) = self.tracked.get_mut(&hash) {
                lock.releases = lock.releases.saturating_add(1);
                lock.end_hold();
            }
        }
        for failed in failed_adds {
            self.record_failures(failed);
        }
        let is_full = self.tracked.len() >= LOCK_COUNT_MAX;
        self.tracked.retain(|_, lock| {
            let idle_s = now_s.saturating_sub(lock.failed_s);
            if lock.hold.is_some() && idle_s > WATCH_S {
                lock.end_hold();
            }
            if lock.hold.is_some() || lock.new_failures > 0 {
                lock.observe(peek(&lock.key), now_s);
            }
            if is_full {
                // Only keys that clients are still retrying keep their entries.
                idle_s < HELD_S_MIN && lock.suspicious_hold().is_some()
            } else if lock.releases > 0 {
                idle_s <= REMEMBER_S
            } else {
                lock.suspicious_hold().is_some()
            }
        });
    }

    fn record_failures(&mut self, failed: FailedAdds) {
        let releases = self.releases.count(failed.hash);
        let count_max = match releases {
            0 => LOCK_COUNT_MAX / 2,
            _ => LOCK_COUNT_MAX,
        };
        if self.tracked.len() >= count_max && !self.tracked.contains_key(&failed.hash) {
            return;
        }
        let lock = self.tracked.entry(failed.hash).or_insert_with(|| Lock {
            key: failed.key,
            releases,
            ..Lock::default()
        });
        lock.failed_s = self.now_s;
        lock.new_failures += failed.count;
    }

    /// The stuck lock with the most failures. A key that used to be released comes first.
    pub(super) fn stuck(&self) -> Option<(StuckLock, &[u8])> {
        let locks = self.tracked.values();
        let reports = locks.filter_map(|lock| Some((lock.report(self.now_s)?, &lock.key[..])));
        reports.max_by_key(|(lock, key)| (lock.was_released, lock.failed_adds, *key))
    }
}
