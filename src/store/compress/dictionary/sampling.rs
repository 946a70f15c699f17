//! Random samples of the stored values, for training dictionaries and for estimating what they save.
//!
//! Sampling only inspects the shards, so it causes no background work.

use larder_base::time::Now;
use larder_base::util::random::Random;

use crate::compress::state::SIZES;
use crate::item::{ItemHeader, State};
use crate::memory::arena::ItemHandle;
use crate::shard::Shard;
use crate::{KeyHash, Store};

/// Total size of the values that are sampled to train a dictionary, in bytes.
pub(super) const SAMPLED_SIZE: usize = 384 << 10;

/// Minimum sample size for training a dictionary, in bytes.
const SAMPLED_SIZE_MIN: usize = 64 << 10;

/// Number of values that are compressed on trial to measure how much a dictionary saves.
pub(crate) const TRIAL_COUNT: usize = 200;

/// Maximum number of attempts to pick a value for a training or a trial.
const SAMPLE_STEPS_MAX: usize = 4000;

/// Sampling gives up if this fraction of its attempts has found nothing, as in a store of large values. The remaining
/// attempts would not fill a sample.
const FRUITLESS_SHARE: usize = 8;

/// A recent item is the newest one in this many index buckets, which hold about 30 items together.
const RECENT_BUCKETS: u32 = 4;

/// The items that a sample is drawn from.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Population {
    All,
    /// Mostly the few percent of the items that were stored last.
    Recent,
}

/// Sampling stops at the first of these limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct SampleLimits {
    pub(crate) count: usize,
    /// Total size of the values, in bytes.
    pub(crate) size: usize,
    /// Attempts to pick a value, including those that find none.
    pub(crate) steps: usize,
}

impl Store {
    /// Samples values to train a dictionary on. Returns `None` if the store has too few.
    ///
    /// Half of a sample of recent values still comes from all items. The dictionary then also serves the older values
    /// that wait for compression, and applications that write in turns do not replace each other's dictionary.
    pub(super) fn training_sample(
        &self,
        population: Population,
        random: &mut u64,
        now: Now,
    ) -> Option<Vec<Vec<u8>>> {
        let half = SampleLimits {
            count: usize::MAX,
            size: SAMPLED_SIZE / 2,
            steps: SAMPLE_STEPS_MAX / 2,
        };
        let mut values = self.sample_values(Population::All, half, random, now);
        values.extend(self.sample_values(population, half, random, now));
        // With small values, the steps run out before `SAMPLED_SIZE` bytes are collected. A smaller sample will do.
        (total_size(&values) >= SAMPLED_SIZE_MIN).then_some(values)
    }

    /// Samples values to compare two dictionaries with. Returns `None` if the store has too few.
    pub(super) fn trial_sample(
        &self,
        population: Population,
        random: &mut u64,
        now: Now,
    ) -> Option<Vec<Vec<u8>>> {
        let limits = SampleLimits {
            count: TRIAL_COUNT,
            size: usize::MAX,
            steps: SAMPLE_STEPS_MAX,
        };
        let values = self.sample_values(population, limits, random, now);
        (values.len() == TRIAL_COUNT || total_size(&values) >= SAMPLED_SIZE_MIN).then_some(values)
    }

    /// Samples values whose size is eligible for compression. The same item can be picked several times.
    pub(super) fn sample_values(
        &self,
        population: Population,
        limits: SampleLimits,
        random: &mut u64,
        now: Now,
    ) -> Vec<Vec<u8>> {
        let mut values = Vec::new();
        self.visit_sample(population, limits, random, now, |_, value| {
            values.push(value)
        });
        values
    }

    /// Like [`Self::sample_values`], but passes each key and value to `visit`, without holding a lock.
    pub(super) fn visit_sample(
        &self,
        population: Population,
        limits: SampleLimits,
        random: &mut u64,
        now: Now,
        mut visit: impl FnMut(Box<[u8]>, Vec<u8>),
    ) {
        let mut count = 0;
        let mut size = 0;
        for step in 0..limits.steps {
            if count == 0 && step > limits.steps / FRUITLESS_SHARE {
                break;
            }
            let hash = self.random_hash(random);
            let shard = self.slot(KeyHash(hash)).inspect();
            let found = match population {
                Population::All => shard.random_item(hash, now, |size| SIZES.contains(&size)),
                Population::Recent => shard.recent_item(hash, now),
            };
            if let Some((handle, header)) = found
                && let Some(value) = shard.sampled_value(handle, &header)
            {
                let key = header.key(shard.items.chunk(handle)).into();
                drop(shard);
                count += 1;
                size += value.len();
                visit(key, value);
            }
            if count >= limits.count || size >= limits.size {
                break;
            }
        }
    }

    /// The current value of a key that was sampled earlier, if it could still be sampled.
    pub(super) fn sample_again(&self, key: &[u8], now: Now) -> Option<Vec<u8>> {
        let hash = self.common.hash(key);
        let shard = self.slot(KeyHash(hash)).inspect();
        let found = shard.items.find(key, hash)?;
        let chunk = shard.items.chunk(found.handle);
        if shard.flushes.is_due(now) || shard.is_dead(&found.header, chunk, now) {
            return None;
        }
        shard.sampled_value(found.handle, &found.header)
    }

    pub(crate) fn random_hash(&self, random: &mut u64) -> u64 {
        *random = random.wrapping_add(1);
        self.common.hash(&random.to_le_bytes())
    }
}

impl Shard {
    /// Picks a random live item whose value size satisfies `is_wanted`. `hash` is a random number that selects the
    /// index bucket to search.
    pub(crate) fn random_item(
        &self,
        hash: u64,
        now: Now,
        is_wanted: impl Fn(usize) -> bool,
    ) -> Option<(ItemHandle, ItemHeader)> {
        let mut found = None;
        let mut count = 0;
        let mut random = Random::new(hash);
        // A bucket has its items in the order in which they were stored, so each must get the same chance.
        self.for_each_live_item(hash, 1, now, |handle, header, size| {
            if is_wanted(size) {
                count += 1;
                if random.below(count) == 0 {
                    found = Some((handle, header));
                }
            }
        });
        found
    }

    /// Picks the newest item of a few random index buckets, among those whose size is eligible for compression.
    fn recent_item(&self, hash: u64, now: Now) -> Option<(ItemHandle, ItemHeader)> {
        let sequence = |header: &ItemHeader| self.items.sequence_of(header.sequence);
        let mut newest = None;
        self.for_each_live_item(hash, RECENT_BUCKETS, now, |handle, header, size| {
            let is_newer = newest.is_none_or(|(_, other)| sequence(&header) > sequence(&other));
            if is_newer && SIZES.contains(&size) {
                newest = Some((handle, header));
            }
        });
        newest
    }

    /// Calls `visit` with each live item and its uncompressed value size, in consecutive index buckets that start at
    /// the one that `hash` selects.
    fn for_each_live_item(
        &self,
        hash: u64,
        bucket_count: u32,
        now: Now,
        mut visit: impl FnMut(ItemHandle, ItemHeader, usize),
    ) {
        // Sampling locks a shard without applying a due flush, so the flushed items would still look live.
        if self.flushes.is_due(now) {
            return;
        }
        let index = self.items.index();
        let buckets = (0..u64::from(bucket_count)).map(|offset| {
            // Use the low bits, because the high ones selected the shard.
            let bucket = ((hash & u64::from(u32::MAX)) + offset) % u64::from(index.buckets());
            u32::try_from(bucket).expect("a remainder of a division by a u32")
        });
        let arena = self.items.memory().arena();
        for bucket in buckets.clone() {
            index.for_each_in_bucket(bucket, |handle| arena.prefetch_key(handle));
        }
        for bucket in buckets {
            index.for_each_in_bucket(bucket, |handle| {
                let chunk = self.items.chunk(handle);
                let header = ItemHeader::read(chunk);
                if !self.is_dead(&header, chunk, now) {
                    visit(handle, header, header.plain_size(chunk) as usize);
                }
            });
        }
    }

    /// The uncompressed value of an item, if it is in memory and its size is eligible for compression.
    pub(crate) fn sampled_value(&self, handle: ItemHandle, header: &ItemHeader) -> Option<Vec<u8>> {
        let size = header.plain_size(self.items.chunk(handle)) as usize;
        if header.has(State::ON_FLASH) || !SIZES.contains(&size) {
            return None;
        }
        let mut value = Vec::with_capacity(size);
        self.read_value(handle, header, &mut value);
        Some(value)
    }
}

fn total_size(values: &[Vec<u8>]) -> usize {
    values.iter().map(Vec::len).sum()
}
