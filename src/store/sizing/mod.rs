//! Cache sizing: estimates the hit ratio that the real workload would get with less or more memory.
//!
//! The method is miniature simulation (Waldspurger et al., USENIX ATC 2017). One key in R is sampled by hash and
//! tracked in five simulated LRU caches. Their sizes range from a quarter to four times the memory limit, divided by R.
//!
//! ```text
//!   request    a sampled key? -> record the access in its shard     under the lock that it already holds
//!   simulate   accesses of all shards -> five caches -> misses      on the maintenance thread
//!   report     measured misses + (simulated misses at a size - simulated misses at the current size)
//! ```
//!
//! Taking the difference of two simulated results cancels out two errors: the sample may or may not include the hottest
//! key, and the simulation does not know what the cache held before the first request.
//!
//! R adapts to the number of items, so that the simulation needs only a few hundred kilobytes.
//!
//! This file records accesses; start reading at `Store::simulate`. `simulation.rs` replays them and computes the
//! report, and `nested_lru.rs` implements the five caches.

pub(super) mod nested_lru;
pub(super) mod simulation;

use larder_base::time::Now;

use super::Store;
use super::api::{HashedKey, KeyHash, Miss, PutReply, PutStatus};
use super::item::ItemHeader;
use super::memory::arena::ItemHandle;
use super::progress::Progress;
use super::shard::Shard;
use super::slot::Job;
use crate::miss_cause::MissCause;
use simulation::{AccessKind, AccessSample, SampledAccess, SizingReport};

/// Index overhead per item, in bytes.
const INDEX_SIZE: u32 = 7;

impl Store {
    /// Replays the recorded accesses in the simulation. The result is [`Progress::More`] if a shard's buffer was more
    /// than half full.
    pub(super) fn simulate(&self, now: Now) -> Progress {
        let mut sizing = self.sizing.lock();
        let memory_limit = self.memory_limit();
        sizing.resize(memory_limit);
        let mask = sizing.sample_mask();
        let has_new_mask = std::mem::replace(&mut sizing.mask_of_shards, mask) != mask;
        let mut sampling = AccessSample::new(self.common.shard_count);
        let mut is_busy = false;
        for slot in &self.slots {
            if !has_new_mask && !slot.has_work(Job::Samples, now) {
                continue;
            }
            sampling.restart(mask);
            std::mem::swap(
                &mut slot.lock_for(Job::Samples, now).sampling,
                &mut sampling,
            );
            is_busy |= sampling.is_half_full();
            sizing.apply_all(&sampling, now);
            sizing.has_store_changed = true;
        }
        if sizing.is_second_over(now) {
            if self.common.pool.is_nearly_full() {
                if std::mem::take(&mut sizing.has_store_changed) {
                    let used = self.slots.iter().map(|slot| slot.inspect().used_size());
                    sizing.density = used.sum::<u64>() as f64 / memory_limit as f64;
                }
            } else if self.uses_dictionaries()
                && let Some(percent) = self.compression_gain()
            {
                sizing.density = percent as f64 / 100.0;
            }
            sizing.tidy(memory_limit, now);
        }
        Progress::more_if(is_busy)
    }

    /// Passes the measured gets and hits to the simulation, as totals since startup or the last stats reset. Call it
    /// about once a second.
    pub fn count_gets(&self, gets: u64, hits: u64, seconds: f64) {
        self.sizing.lock().count_gets(gets, hits, seconds);
    }

    /// The estimated hit ratio at other cache sizes. Returns `None` until there have been enough gets.
    pub fn sizing(&self) -> Option<SizingReport> {
        self.sizing.lock().report(self.memory_limit())
    }
}

impl Shard {
    /// Total size of all items as the simulation counts it. That is the uncompressed size, because the simulation does
    /// not see background compression.
    fn used_size(&self) -> u64 {
        let chunks = self.items.chunk_class_ids().map(|chunk_class| {
            let size = self.items.chunk_size(chunk_class);
            self.items.pages_of(chunk_class).used * size as u64
        });
        chunks.sum::<u64>()
            + self.compression.saved_bytes()
            + self.items.index().len() as u64 * u64::from(INDEX_SIZE)
    }

    /// Records an access to a sampled key. Call it after the operation.
    #[cold]
    pub(super) fn record_sampled_access(
        &mut self,
        key: &HashedKey<'_>,
        kind: AccessKind,
        now: Now,
    ) {
        if kind == AccessKind::Delete {
            self.record_departure(key.hash, MissCause::Deleted);
            return self.sampling.record_without_item(key.hash, kind);
        }
        if kind == AccessKind::Store {
            self.record_refill(key, now);
        }
        match self.find_or_reclaim(key, now) {
            Ok(found) => return self.record_item_access(key.hash, found.handle, kind),
            // An item in its grace period has expired, but is not freed yet.
            Err(Miss::Expired) => self.record_departure(key.hash, MissCause::Expired),
            Err(Miss::Absent | Miss::Flushed) => {}
        }
        if kind != AccessKind::Store {
            self.record_miss(key, now);
        }
        self.sampling.record_without_item(key.hash, kind);
    }

    /// Records a read or touch of a sampled key whose item the caller has found.
    #[cold]
    #[inline(never)]
    pub(super) fn record_sampled_hit<const TOUCHES: bool>(
        &mut self,
        hash: KeyHash,
        handle: ItemHandle,
    ) {
        if self.sampling.has_room() {
            self.record_item_access(hash, handle, AccessKind::of_fetch(TOUCHES));
        }
    }

    fn record_item_access(&mut self, hash: KeyHash, handle: ItemHandle, kind: AccessKind) {
        let chunk = self.items.chunk(handle);
        let header = ItemHeader::read(chunk);
        let expiry = header.expiry(chunk);
        let saved = header.plain_size(chunk) - header.stored_size(chunk);
        self.sampling.record(SampledAccess {
            hash,
            size: self
                .items
                .memory_size(handle, &header)
                .saturating_add(saved + INDEX_SIZE),
            expiry,
            kind,
        });
    }

    #[inline]
    pub(super) fn record_sampled_store(&mut self, key: &HashedKey<'_>, reply: &PutReply, now: Now) {
        if self.sampling.includes(key.hash) && reply.status == PutStatus::Stored {
            self.record_sampled_access(key, AccessKind::Store, now);
        }
    }

    /// Removes an item from the simulation when it is freed because of a prefix flush. The simulation only has key
    /// hashes, so it cannot apply prefix flushes itself.
    #[inline]
    pub(super) fn record_flushed_item(&mut self, hash: u64, header: &ItemHeader) {
        if self.precedes_prefix_flush(header) && self.sampling.includes(KeyHash(hash)) {
            self.sampling
                .record_without_item(KeyHash(hash), AccessKind::Delete);
        }
    }

    /// Records a full flush. Only the first shard does so, because the simulation is shared.
    pub(super) fn record_sampled_flush(&mut self) {
        if self.items.shard_number() == 0 {
            self.sampling
                .record_without_item(KeyHash(0), AccessKind::FlushAll);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Put, Store, testing};
    use super::nested_lru::SampleHash;
    use super::simulation::{CURRENT_SIZE, ITEM_COUNT_MAX};

    const REQUEST_COUNT: u64 = 160_000;

    /// Simulates cache-aside clients with a skewed key distribution. Returns the hit ratio of the second half of the
    /// run.
    fn run(store: &Store) -> f64 {
        let mut now = testing::NOW;
        let mut random = 1_u64;
        let mut gets = 0;
        let mut hits = 0;
        for request in 0..REQUEST_COUNT {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let drawn = (random >> 11) as f64 / (1_u64 << 53) as f64;
            let number = (60_000.0 * drawn.powi(3)).floor();
            let name = format!("key:{number}");
            let key = store.key(name.as_bytes());
            let is_hit = testing::fetch(store, name.as_bytes(), now, |_| ()).is_ok();
            if !is_hit {
                // This value compresses to less than half its size.
                let mut value = vec![b'v'; name.len() * 40];
                value.extend(
                    (0..100).map(|at| {
                        (key.hash.0.wrapping_mul(2 * at * at + 1) >> 32).to_le_bytes()[0]
                    }),
                );
                store.put(&key, &Put::SET, &value, now);
            }
            gets += 1;
            hits += u64::from(is_hit);
            if request % 400 == 0 {
                now.uptime_s += 1;
                store.maintenance(now);
                store.count_gets(gets, hits, 1.0);
            }
            if request == REQUEST_COUNT / 2 {
                store.reset_stats();
                gets = 0;
                hits = 0;
            }
        }
        hits as f64 / gets as f64
    }

    #[test]
    fn estimates_match_stores_of_these_sizes() {
        let store = |mebibytes| {
            let mut config = testing::config(mebibytes);
            config.workers = 1;
            Store::new(&config).unwrap()
        };
        let today = store(8);
        // The store is small, so a larger fraction of its keys must be sampled.
        today.sizing.lock().shift_min = 2;
        let hit_ratio = run(&today);
        let report = today.sizing().unwrap();
        assert!(
            (report.sizes[CURRENT_SIZE].hit_ratio - hit_ratio).abs() < 0.01,
            "{report:?}, {hit_ratio}"
        );
        for (number, mebibytes) in [(1, 4), (3, 16)] {
            let real = run(&store(mebibytes));
            let estimate = report.sizes[number].hit_ratio;
            // A real store this small has a slightly lower hit ratio than its simulation, hence the tolerance.
            assert!(
                (estimate - real).abs() < 0.08,
                "{mebibytes} MiB: {estimate}, {real}"
            );
            assert!(
                (real - hit_ratio).abs() > 0.1,
                "this size makes no difference"
            );
        }
    }

    #[test]
    fn estimates_include_compression() {
        let store = |mebibytes| {
            let mut config = testing::config(mebibytes);
            config.workers = 1;
            Store::new(&config).unwrap()
        };
        let today = store(6);
        today.sizing.lock().shift_min = 2;
        let hit_ratio = run(&today);
        let estimate = today.sizing().unwrap().sizes[3].hit_ratio;
        let real = run(&store(12));
        assert!((estimate - real).abs() < 0.04, "{estimate}, {real}");
        assert!(real - hit_ratio > 0.08, "this size makes no difference");
    }

    /// Stores 48 MB at once, which the initial sampling rate hardly sees, and then only reads.
    #[test]
    fn evicted_items_that_nobody_stores_again_would_hit_with_more_memory() {
        const KEY_COUNT: u64 = 12_000;
        let mut config = testing::config(16);
        config.compress = false;
        let store = Store::new(&config).unwrap();
        let mut now = testing::NOW;
        let key = |number: u64| format!("session:{number}").into_bytes();
        store.maintenance(now);
        for number in 0..KEY_COUNT {
            store.put(&store.key(&key(number)), &Put::SET, &[0; 4000], now);
        }
        let mut gets = 0;
        let mut hits = 0;
        let mut read = |seconds| {
            for _ in 0..seconds {
                for _ in 0..1000 {
                    gets += 1;
                    let key = key(gets * 7919 % KEY_COUNT);
                    hits += u64::from(testing::fetch(&store, &key, now, |_| ()).is_ok());
                }
                now.uptime_s += 1;
                store.maintenance(now);
                store.count_gets(gets, hits, 1.0);
            }
            store.sizing().unwrap().sizes.map(|size| size.hit_ratio)
        };
        let [.., today, _, fourfold] = read(60);
        assert!(today < 0.4 && fourfold > 0.7, "{today}, {fourfold}");

        // The evicted items are gone for good, so still more memory would not bring them back.
        assert!(store.set_memory_limit(64 << 20));
        let [.., today, _, fourfold] = read(12);
        assert!(fourfold - today < 0.01, "{today}, {fourfold}");
    }

    #[test]
    fn the_rate_of_misses_is_the_current_one() {
        let store = Store::new(&testing::config(16)).unwrap();
        store.count_gets(0, 0, 600.0);
        for second in 1..=20 {
            store.count_gets(200 * second, 100 * second, 1.0);
        }
        let misses = store.sizing().unwrap().sizes[CURRENT_SIZE].misses_per_s;
        assert!((misses - 100.0).abs() < 1.0, "{misses}");
    }

    #[test]
    fn the_simulation_has_a_limited_size_and_no_flushed_items() {
        let store = Store::new(&testing::config(64)).unwrap();
        // Start by sampling more keys than the simulation may hold.
        store.sizing.lock().shift_min = 3;
        let mut now = testing::NOW;
        for number in 0..300_000 {
            let key = format!("{}:{number}", number % 2);
            store.put(&store.key(key.as_bytes()), &Put::SET, b"v", now);
            if number % 1000 == 0 {
                store.maintenance(now);
            }
        }
        let count = || store.sizing.lock().caches.count();
        let all = count();
        assert!(
            (ITEM_COUNT_MAX / 4..=ITEM_COUNT_MAX).contains(&all),
            "{all}"
        );
        assert!(store.sizing.lock().sample_mask() > SampleHash::mask(3));
        store.flush_prefix(b"1:", None, now).unwrap();
        for _ in 0..100 {
            now.uptime_s += 1;
            while store.maintenance(now) {}
        }
        let half = count();
        assert!(
            (all * 2 / 5..all * 3 / 5).contains(&half),
            "{half} of {all}"
        );
        store.flush(None, now);
        while store.maintenance(now) {}
        assert_eq!(count(), 0);
    }
}
