//! What a worker records about its misses, deletions and lost races, until the next reading collects it.

use parking_lot::Mutex;

use super::Counter;
use super::top_k::TopK;

/// Number of misses, and of deletions, that a worker remembers. If it has more between two readings, only the latest
/// are examined.
const RING_SIZE: usize = 1024;

/// Maximum number of keys with a failed `add` that a worker remembers between two readings.
const FAILED_KEY_COUNT_MAX: usize = 128;

/// The keys with the most `cas` conflicts.
pub(crate) type ConflictKeys = TopK<Vec<u8>, (), 8>;

/// The failed `add` commands of one key. There were at least `count`.
#[derive(Debug, Default)]
pub(crate) struct FailedAdds {
    pub(crate) key: Vec<u8>,
    pub(crate) hash: u64,
    pub(crate) count: u64,
}

/// A ring of key hashes, indexed by a count that the worker keeps anyway, so that a request only pays for one store.
#[derive(Debug)]
struct HashRing {
    hashes: [Counter; RING_SIZE],
    /// The worker's count at the last reading. Only the reader writes it.
    collected: Counter,
}

impl Default for HashRing {
    fn default() -> Self {
        Self {
            hashes: std::array::from_fn(|_| Counter::default()),
            collected: Counter::default(),
        }
    }
}

impl HashRing {
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "the remainder is small")]
    fn slot(&self, number: u64) -> &Counter {
        &self.hashes[(number % RING_SIZE as u64) as usize]
    }

    fn take(&self, count: u64) -> impl Iterator<Item = u64> {
        let collected = self.collected.get();
        self.collected.set(count);
        let start = collected.max(count.saturating_sub(RING_SIZE as u64));
        (start..count).map(|number| self.slot(number + 1).get())
    }
}

#[derive(Debug, Default)]
pub(crate) struct ContentionLog {
    missed: HashRing,
    deleted: HashRing,
    /// Stores that were answered with `NOT_STORED`, as an `add` is when another client holds the lock.
    pub(crate) not_stored: Counter,
    conflicts: Mutex<ConflictKeys>,
    /// A table indexed by hash, in which the latest key takes the slot. It is empty until an `add` fails.
    failed_adds: Mutex<Vec<FailedAdds>>,
}

impl ContentionLog {
    /// `number` is the worker's count of misses, including this one.
    #[inline(always)]
    pub(crate) fn record_miss(&self, number: u64, hash: u64) {
        self.missed.slot(number).set(hash);
    }

    /// Returns the hashes of the misses since the last call. `count` is the worker's count of misses.
    pub(crate) fn take_misses(&self, count: u64) -> impl Iterator<Item = u64> {
        self.missed.take(count)
    }

    /// `number` is the worker's count of deletions, including this one.
    #[inline(always)]
    pub(crate) fn record_deletion(&self, number: u64, hash: u64) {
        self.deleted.slot(number).set(hash);
    }

    /// Returns the hashes of the deletions since the last call. `count` is the worker's count of deletions.
    pub(crate) fn take_deletions(&self, count: u64) -> impl Iterator<Item = u64> {
        self.deleted.take(count)
    }

    /// Records an `add` whose key exists. It is dropped during a reading, so that the worker never waits.
    #[cold]
    #[expect(clippy::cast_possible_truncation, reason = "the remainder is small")]
    pub(crate) fn record_failed_add(&self, key: &[u8], hash: u64) {
        let Some(mut slots) = self.failed_adds.try_lock() else {
            return;
        };
        if slots.is_empty() {
            slots.resize_with(FAILED_KEY_COUNT_MAX, FailedAdds::default);
        }
        let slot = &mut slots[(hash % FAILED_KEY_COUNT_MAX as u64) as usize];
        if slot.hash != hash {
            slot.hash = hash;
            slot.count = 0;
            key.clone_into(&mut slot.key);
        }
        slot.count += 1;
    }

    pub(crate) fn take_failed_adds(&self) -> impl Iterator<Item = FailedAdds> {
        let slots = std::mem::take(&mut *self.failed_adds.lock());
        slots.into_iter().filter(|slot| slot.count > 0)
    }

    /// Records a `cas` that lost a race. It is dropped during a reading, so that the worker never waits.
    #[cold]
    pub(crate) fn record_conflict(&self, key: &[u8]) {
        if let Some(mut keys) = self.conflicts.try_lock() {
            keys.add(key, 1);
        }
    }

    pub(crate) fn take_conflicts(&self) -> ConflictKeys {
        std::mem::take(&mut *self.conflicts.lock())
    }
}
