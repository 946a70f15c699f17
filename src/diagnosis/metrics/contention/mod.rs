//! Clients that compete for a key: `cas` conflicts, cache stampedes and stuck locks. None produces an error reply.
//!
//! A stampede is too brief for the request sampler, so workers record the hash of every miss. A hash that is missed
//! many times within a second opens a burst. The burst only counts once a later sample shows that the key exists again,
//! which also reveals the key's name. Keys that are always absent therefore never count. Start reading at
//! [`Contention`]. `locks.rs` finds the keys whose `add` commands no longer succeed.

pub(crate) mod locks;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use self::locks::{Locks, StuckLock};
use super::table::{KeyName, stats_table};
use crate::stats::contention::ConflictKeys;
use crate::stats::window::Window;

stats_table! {
    struct ContentionMetrics {
        cas: Option<CasConflicts> = "cas:",
        stampede: Option<Stampede> = "stampede:",
        lock: Option<StuckLock> = "lock:",
    }

    struct ContentionKeys {
        /// The key with at least a quarter of the conflicts.
        cas: Option<KeyName> = "cas:key",
        stampede: Option<KeyName> = "stampede:key",
        lock: Option<KeyName> = "lock:key",
    }

    /// The `cas` commands of the last minute that succeeded, and those that returned `EXISTS`.
    #[derive(Copy, PartialEq)]
    struct CasConflicts {
        stored: u64,
        conflicts: u64,
        /// Seconds in which there were conflicts.
        conflict_s: u64,
    }

    /// The repeated bursts of misses of one key in the last three minutes.
    #[derive(Copy, PartialEq)]
    struct Stampede {
        bursts: u64,
        /// The misses beyond the one per burst that is needed to recompute the value.
        duplicate_misses: u64,
    }
}

/// The windows of the two reports, in seconds.
const CAS_WINDOW_S: u32 = 60;
const STAMPEDE_WINDOW_S: u32 = 180;

/// Minimum number of misses of one key in one reading that opens or extends a burst.
const BURST_MISSES_MIN: u64 = 16;

/// Maximum number of keys whose bursts are tracked.
const SUSPECT_COUNT_MAX: usize = 256;

/// What the workers have recorded. The counts are totals, and the lists cover the time since the previous reading.
#[derive(Debug, Default)]
pub(crate) struct ContentionReading {
    pub(crate) cas_stored: u64,
    pub(crate) cas_conflicts: u64,
    pub(crate) not_stored: u64,
    pub(crate) conflict_keys: ConflictKeys,
    pub(crate) missed_hashes: Vec<u64>,
}

/// A key that has had bursts of misses.
#[derive(Debug, Default)]
struct Suspect {
    key: Vec<u8>,
    /// The misses since the key was last seen to exist, and the uptime at the latest of them.
    open_misses: u64,
    missed_s: u32,
    /// The misses of each completed burst.
    bursts: Window<u64, 1, STAMPEDE_WINDOW_S>,
}

#[derive(Debug, Default)]
pub(crate) struct Contention {
    /// The uptime and the totals of the previous reading.
    now_s: u32,
    cas_stored: u64,
    cas_conflicts: u64,
    not_stored: u64,
    /// What happened after each reading.
    cas: Window<(CasConflicts, ConflictKeys), 1, CAS_WINDOW_S>,
    suspects: HashMap<u64, Suspect>,
    pub(crate) locks: Locks,
}

impl Contention {
    /// Whether a reading is due. There is at most one per second.
    pub(crate) fn is_due(&self, now_s: u32) -> bool {
        now_s > self.now_s
    }

    pub(crate) fn record(&mut self, reading: ContentionReading, now_s: u32) {
        let conflicts = increase(&mut self.cas_conflicts, reading.cas_conflicts);
        let counts = CasConflicts {
            stored: increase(&mut self.cas_stored, reading.cas_stored),
            conflicts,
            conflict_s: if conflicts > 0 {
                now_s.saturating_sub(self.now_s).into()
            } else {
                0
            },
        };
        *self.cas.entry(self.now_s) = (counts, reading.conflict_keys);
        self.now_s = now_s;
        let not_stored = increase(&mut self.not_stored, reading.not_stored);
        self.record_misses(reading.missed_hashes, not_stored);
    }

    fn record_misses(&mut self, mut hashes: Vec<u64>, not_stored: u64) {
        let now_s = self.now_s;
        self.suspects
            .retain(|_, it| now_s.saturating_sub(it.missed_s) < STAMPEDE_WINDOW_S);
        hashes.sort_unstable();
        for run in hashes.chunk_by(|one, other| one == other) {
            let misses = run.len() as u64;
            // If about as many `add` commands failed, the clients use a lock, and only one of them recomputes.
            if misses < BURST_MISSES_MIN || 2 * not_stored >= misses {
                continue;
            }
            if self.suspects.len() < SUSPECT_COUNT_MAX || self.suspects.contains_key(&run[0]) {
                let suspect = self.suspects.entry(run[0]).or_default();
                suspect.open_misses += misses;
                suspect.missed_s = now_s;
            }
        }
    }

    /// Records that a sampled request has found this key, which completes a burst of an earlier second.
    pub(crate) fn record_present(&mut self, key: &[u8], hash: u64) {
        if let Some(suspect) = self.suspects.get_mut(&hash)
            && suspect.open_misses > 0
            && suspect.missed_s < self.now_s
        {
            *suspect.bursts.entry(suspect.missed_s) = std::mem::take(&mut suspect.open_misses);
            key.clone_into(&mut suspect.key);
        }
    }

    pub(crate) fn report(&self) -> (ContentionMetrics, ContentionKeys) {
        let (cas, cas_key) = self.cas().unzip();
        let (stampede, stampede_key) = self.stampede().unzip();
        let (lock, lock_key) = self.locks.stuck().unzip();
        let keys = ContentionKeys {
            cas: cas_key.flatten(),
            stampede: stampede_key.map(KeyName::new),
            lock: lock_key.map(KeyName::new),
        };
        (
            ContentionMetrics {
                cas,
                stampede,
                lock,
            },
            keys,
        )
    }

    fn cas(&self) -> Option<(CasConflicts, Option<KeyName>)> {
        let mut sum = CasConflicts::default();
        let mut all_keys = ConflictKeys::default();
        for (_, (counts, keys)) in self.cas.recent(self.now_s) {
            sum.stored += counts.stored;
            sum.conflicts += counts.conflicts;
            sum.conflict_s += counts.conflict_s;
            all_keys.merge(keys);
        }
        let top = all_keys.top().filter(|top| 4 * top.count >= sum.conflicts);
        (sum.conflicts > 0).then(|| (sum, top.map(|top| KeyName::new(&top.name))))
    }

    /// The key with the most duplicate misses among those with repeated bursts. A single burst is a cold start.
    fn stampede(&self) -> Option<(Stampede, &[u8])> {
        let all = self.suspects.values().map(|suspect| {
            let bursts = || suspect.bursts.recent(self.now_s);
            let stampede = Stampede {
                bursts: bursts().count() as u64,
                duplicate_misses: bursts().map(|(_, misses)| misses - 1).sum(),
            };
            (stampede, &suspect.key[..])
        });
        let repeated = all.filter(|(stampede, _)| stampede.bursts > 1);
        repeated.max_by_key(|(stampede, key)| (stampede.duplicate_misses, *key))
    }
}

/// Replaces `last` with `total`, and returns the increase. There is none after a `stats reset`.
fn increase(last: &mut u64, total: u64) -> u64 {
    total.saturating_sub(std::mem::replace(last, total))
}
