//! Replays the sampled requests against caches of other sizes, and computes the estimates. See `mod.rs` for the method.

use larder_base::time::{Expiry, Now};
use larder_base::uptime::Uptime;

use super::nested_lru::{BySize, NestedLru, SIZE_PERCENTS, SampleHash};
use crate::api::KeyHash;

/// Index of the current memory limit in [`SIZE_PERCENTS`].
pub(super) const CURRENT_SIZE: usize = 2;

/// Maximum number of items in the largest simulated cache. They fit a hash table of 8,192 slots of 48 bytes.
pub(super) const ITEM_COUNT_MAX: usize = 7 << 10;

/// Initially, one key in `2^SHIFT_START` is sampled. Small items are never sampled at a higher rate, which keeps the
/// overhead below 1% even for small caches. Large items may be, because their requests take longer anyway.
const SHIFT_START: u32 = 6;

/// Item size in bytes above which more keys may be sampled. Each doubling of the mean item size beyond it doubles the
/// highest allowed sampling rate.
const LARGE_ITEM_SIZE: u64 = 512;

/// Half-life of the counters, in seconds, so that the estimate tracks changes of the workload over the day.
const HALF_LIFE_S: f64 = 3600.0;

/// The get rate is measured in intervals of this many seconds. A mean over the half-life would include idle time.
const RATE_INTERVAL_S: f64 = 10.0;

/// Damping for the correction of sampling bias. Simulated misses are multiplied by the ratio of measured to simulated
/// misses at the current cache size. This fraction of the gets is added to the numerator and the denominator, so that
/// the ratio stays close to 1 when there are few misses.
const BIAS_DAMPING: f64 = 0.05;

/// Minimum number of gets for an estimate.
const GET_COUNT_MIN: f64 = 1000.0;

/// Capacity of the access buffers of all shards together. Further accesses are dropped.
const SAMPLED_ACCESS_COUNT_MAX: usize = 4096;

/// A shard's buffer of sampled accesses that have not been simulated yet.
#[derive(Debug)]
pub(crate) struct AccessSample {
    /// A key is sampled if its hash has none of these bits set.
    mask: u64,
    /// Never grows beyond its initial capacity.
    accesses: Vec<SampledAccess>,
}

impl AccessSample {
    pub(crate) fn new(shard_count: u16) -> Self {
        let shard_count = usize::from(shard_count.max(1));
        Self {
            mask: SampleHash::mask(SHIFT_START),
            accesses: Vec::with_capacity((SAMPLED_ACCESS_COUNT_MAX / shard_count).max(8)),
        }
    }

    #[inline(always)]
    pub(crate) fn includes(&self, hash: KeyHash) -> bool {
        hash.0 & self.mask == 0
    }

    /// One key in `2^level` passes [`Self::includes`].
    pub(crate) const fn level(&self) -> u32 {
        self.mask.count_ones()
    }

    pub(super) fn has_room(&self) -> bool {
        self.accesses.len() < self.accesses.capacity()
    }

    pub(super) fn record(&mut self, access: SampledAccess) {
        if access.kind == AccessKind::FlushAll {
            // A full flush makes the earlier accesses irrelevant.
            self.accesses.clear();
        }
        if self.has_room() {
            self.accesses.push(access);
        }
    }

    /// Clears the buffer and sets a new sampling mask.
    pub(super) fn restart(&mut self, mask: u64) {
        self.mask = mask;
        self.accesses.clear();
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.accesses.len() * 2 > self.accesses.capacity()
    }

    pub(super) fn record_without_item(&mut self, hash: KeyHash, kind: AccessKind) {
        self.record(SampledAccess {
            hash,
            size: 0,
            expiry: Expiry::NEVER,
            kind,
        });
    }
}

/// An access of a sampled key.
#[derive(Clone, Copy, Debug)]
pub(super) struct SampledAccess {
    pub(super) hash: KeyHash,
    /// Bytes in memory. Zero if there is no item.
    pub(super) size: u32,
    pub(super) expiry: Expiry,
    pub(super) kind: AccessKind,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum AccessKind {
    Read,
    Touch,
    Store,
    Delete,
    FlushAll,
}

impl AccessKind {
    pub(crate) const fn of_fetch(touches: bool) -> Self {
        if touches { Self::Touch } else { Self::Read }
    }
}

/// The estimate for one cache size.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SizeEstimate {
    pub percent: u32,
    /// Memory limit, in bytes.
    pub memory: u64,
    /// Hits as a fraction of all gets, from 0 to 1.
    pub hit_ratio: f64,
    pub misses_per_s: f64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SizingReport {
    /// The estimates, in ascending order of size.
    pub sizes: BySize<SizeEstimate>,
    /// Number of sampled keys in the simulated cache of the current size.
    pub keys: u64,
    /// One key in this many is sampled.
    pub one_in: u64,
    pub gets_per_s: f64,
}

#[derive(Debug, Default)]
struct GetRate {
    /// The interval in progress.
    gets: f64,
    seconds: f64,
    /// The rate of the last complete interval.
    last: Option<f64>,
}

impl GetRate {
    fn add(&mut self, gets: f64, seconds: f64) {
        self.gets += gets;
        self.seconds += seconds;
        if self.seconds >= RATE_INTERVAL_S {
            *self = Self {
                last: Some(self.gets / self.seconds),
                ..Self::default()
            };
        }
    }

    fn per_s(&self) -> f64 {
        self.last.unwrap_or(self.gets / self.seconds.max(1.0))
    }
}

#[derive(Debug, Default)]
struct Window {
    gets: f64,
    hits: f64,
    /// Simulated misses, extrapolated from the sample to all keys.
    misses: BySize<f64>,
}

#[derive(Debug)]
pub(crate) struct Sizing {
    pub(super) caches: NestedLru,
    shift: u32,
    /// Lower bound of `shift`, where one key in `2^shift` is sampled. The bound is relaxed for large items.
    pub(super) shift_min: u32,
    /// Uncompressed size of the items in a full store, as a fraction of the memory limit.
    pub(super) density: f64,
    /// Whether any shard has changed since `density` was measured.
    pub(super) has_store_changed: bool,
    /// The sampling mask that the shards were last given.
    pub(super) mask_of_shards: u64,
    /// The memory limit that the sizes of `window` are relative to.
    memory_limit: u64,
    window: Window,
    rate: GetRate,
    /// Counters at the last call of [`Self::count_gets`].
    gets: u64,
    hits: u64,
    tidied_at: Uptime,
}

impl Default for Sizing {
    fn default() -> Self {
        Self {
            caches: NestedLru::default(),
            shift: SHIFT_START,
            shift_min: SHIFT_START,
            density: 1.0,
            has_store_changed: false,
            mask_of_shards: SampleHash::mask(SHIFT_START),
            memory_limit: 0,
            window: Window::default(),
            rate: GetRate::default(),
            gets: 0,
            hits: 0,
            tidied_at: Uptime::MIN,
        }
    }
}

impl Sizing {
    /// See [`SampleHash::mask`].
    pub(super) fn sample_mask(&self) -> u64 {
        SampleHash::mask(self.shift)
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "positive, and below the memory of the host"
    )]
    pub(super) fn resize(&mut self, memory_limit: u64) {
        let before = std::mem::replace(&mut self.memory_limit, memory_limit);
        if before != 0 && before != memory_limit {
            self.window = Window::default();
            // What the store has evicted so far says nothing about a higher limit.
            if memory_limit > before {
                self.caches.truncate(CURRENT_SIZE);
            }
        }
        let memory = memory_limit as f64 * self.density / 100.0;
        let limits = SIZE_PERCENTS.map(|percent| (memory * f64::from(percent)) as u64);
        self.caches
            .resize(limits.map(|limit| limit >> self.shift), self.shift);
    }

    pub(super) fn apply_all(&mut self, sampling: &AccessSample, now: Now) {
        for access in &sampling.accesses {
            let hash = SampleHash::new(access.hash.0);
            if hash.level() >= self.shift {
                self.apply(hash, access, now);
            }
        }
        while self.caches.count() > ITEM_COUNT_MAX {
            self.halve(now);
        }
    }

    fn apply(&mut self, hash: SampleHash, access: &SampledAccess, now: Now) {
        let SampledAccess { size, expiry, .. } = *access;
        match access.kind {
            AccessKind::Read => {
                let level = self.caches.level_of(hash).unwrap_or(0).max(self.shift);
                let hits = self.caches.read(hash, size, expiry, now);
                let missed = hits.map(|is_hit| f64::from(u8::from(!is_hit)));
                let current = missed[CURRENT_SIZE];
                // An item from the time of a lower sampling rate also stands for the keys that were added since. Those
                // miss at every size until they are stored, which an evicted session never is.
                let key_weight = f64::from(1_u32 << self.shift);
                let item_weight = f64::from(1_u32 << level);
                for (misses, missed) in self.window.misses.iter_mut().zip(missed) {
                    *misses += key_weight * current + item_weight * (missed - current);
                }
            }
            AccessKind::Touch => {
                self.caches.read(hash, size, expiry, now);
                self.caches.touch(hash, expiry);
            }
            AccessKind::Store if size != 0 => self.caches.store(hash, size, expiry, now),
            // A set with size zero means that the item expired immediately.
            AccessKind::Store | AccessKind::Delete => _ = self.caches.remove(hash),
            AccessKind::FlushAll => self.caches.clear(),
        }
    }

    pub(super) fn is_second_over(&self, now: Now) -> bool {
        self.tidied_at != now.uptime()
    }

    /// Removes expired items, and adjusts the sampling rate.
    pub(super) fn tidy(&mut self, memory_limit: u64, now: Now) {
        self.tidied_at = now.uptime();
        self.caches.retain(self.shift, now);
        let count = self.caches.count();
        let mean_size = self.caches.used() / count.max(1) as u64 / LARGE_ITEM_SIZE;
        let shift_min = self.shift_min.saturating_sub(mean_size.max(1).ilog2());
        // Double the sampling rate if there are few samples. The added keys miss in every simulated cache, so they do
        // not affect the differences between cache sizes.
        if count < ITEM_COUNT_MAX / 8 && count > 0 && self.shift > shift_min {
            self.shift -= 1;
        }
        if self.shift < shift_min {
            self.halve(now);
        }
        self.resize(memory_limit);
    }

    /// Halves the sampling rate.
    fn halve(&mut self, now: Now) {
        self.shift += 1;
        self.caches.retain(self.shift, now);
    }

    pub(super) fn count_gets(&mut self, gets: u64, hits: u64, seconds: f64) {
        if gets < self.gets || hits < self.hits {
            // The counters were reset.
            self.rate = GetRate::default();
            self.window = Window::default();
            self.gets = 0;
            self.hits = 0;
        }
        let window = &mut self.window;
        let rest = 0.5_f64.powf(seconds / HALF_LIFE_S);
        let numbers = [&mut window.gets, &mut window.hits];
        for number in numbers.into_iter().chain(&mut window.misses) {
            *number *= rest;
        }
        self.rate.add((gets - self.gets) as f64, seconds);
        window.gets += (gets - self.gets) as f64;
        window.hits += (hits - self.hits) as f64;
        self.gets = gets;
        self.hits = hits;
    }

    pub(super) fn report(&self, memory_limit: u64) -> Option<SizingReport> {
        let Window { gets, hits, misses } = self.window;
        if gets < GET_COUNT_MIN {
            return None;
        }
        let missed = gets - hits;
        let simulated = misses[CURRENT_SIZE];
        let scale = (missed + BIAS_DAMPING * gets) / (simulated + BIAS_DAMPING * gets);
        let mut hit_ratio: BySize<f64> = std::array::from_fn(|number| {
            let estimate = missed + scale * (misses[number] - simulated);
            // If a simulated cache has spare capacity, more memory would not avoid any of its misses. Use them as a
            // lower bound for the estimated misses.
            let least = match self.caches.has_room(number) {
                true => misses[number].min(missed),
                false => 0.0,
            };
            (1.0 - estimate.max(least) / gets).clamp(0.0, 1.0)
        });
        // A larger cache cannot have fewer hits, so treat any such result as sampling error.
        for number in CURRENT_SIZE + 1..hit_ratio.len() {
            hit_ratio[number] = hit_ratio[number].max(hit_ratio[number - 1]);
        }
        for number in (0..CURRENT_SIZE).rev() {
            hit_ratio[number] = hit_ratio[number].min(hit_ratio[number + 1]);
        }
        let gets_per_s = self.rate.per_s();
        Some(SizingReport {
            sizes: std::array::from_fn(|number| SizeEstimate {
                percent: SIZE_PERCENTS[number],
                memory: memory_limit * u64::from(SIZE_PERCENTS[number]) / 100,
                hit_ratio: hit_ratio[number],
                misses_per_s: gets_per_s * (1.0 - hit_ratio[number]),
            }),
            keys: self.caches.count_at(CURRENT_SIZE) as u64,
            one_in: 1 << self.shift,
            gets_per_s,
        })
    }
}
