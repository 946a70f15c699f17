//! Random samples of the stored values, for training dictionaries and for estimating what they save.
//!
//! Sampling only inspects the shards, so it causes no background work.

use super::lz4::Dictionary;
use super::state::{SIZES, total_compressed_size};
use crate::store::item::{ItemHeader, State};
use crate::store::memory::arena::ItemHandle;
use crate::store::shard::Shard;
use crate::store::{KeyHash, Store};
use crate::time::Now;

/// Minimum sample size for training a dictionary, in bytes.
const SAMPLED_SIZE_MIN: usize = 64 << 10;

/// Number of values that are compressed on trial to measure how much a dictionary saves.
pub(super) const TRIAL_COUNT: usize = 200;

/// Maximum number of random index buckets visited to collect one sample.
const SAMPLE_STEPS_MAX: usize = 4000;

impl Store {
    /// Samples compressible values until there are `count` of them or `size` bytes. Returns `None` if the store has too
    /// few.
    pub(super) fn random_values(
        &self,
        count: usize,
        size: usize,
        random: &mut u64,
        now: Now,
    ) -> Option<Vec<Vec<u8>>> {
        let mut values = Vec::new();
        let mut sampled = 0;
        for _ in 0..SAMPLE_STEPS_MAX {
            let hash = self.random_hash(random);
            let shard = self.slot(KeyHash(hash)).inspect();
            let found = shard.random_item(hash, now, |size| SIZES.contains(&size));
            if let Some((handle, header)) = found
                && let Some(value) = shard.sampled_value(handle, &header)
            {
                sampled += value.len();
                values.push(value);
            }
            if values.len() >= count || sampled >= size {
                return Some(values);
            }
        }
        // With small values, `SAMPLE_STEPS_MAX` is reached before `size` bytes are collected. A smaller sample will do.
        (sampled >= SAMPLED_SIZE_MIN).then_some(values)
    }

    /// Compresses a sample of the items to estimate how many would fit, as a percentage of the current count.
    pub(super) fn estimate_gain(
        &self,
        dictionary: &Dictionary,
        random: &mut u64,
        now: Now,
    ) -> Option<u64> {
        let mut before = 0;
        let mut after = 0;
        for _ in 0..TRIAL_COUNT {
            let hash = self.random_hash(random);
            let shard = self.slot(KeyHash(hash)).inspect();
            let Some((handle, header)) = shard.random_item(hash, now, |_| true) else {
                continue;
            };
            let size = shard.memory_size(handle, &header) as usize;
            let value = match header.has(State::COMPRESSED) {
                true => None,
                false => shard.sampled_value(handle, &header),
            };
            drop(shard);
            let saved = value.map_or(0, |value| {
                value.len() - total_compressed_size(dictionary, std::slice::from_ref(&value))
            });
            before += size;
            after += size - saved;
        }
        (after > 0).then(|| (100 * before / after) as u64)
    }

    fn random_hash(&self, random: &mut u64) -> u64 {
        *random = random.wrapping_add(1);
        self.common.hash(&random.to_le_bytes())
    }
}

impl Shard {
    /// Picks a random live item whose value size satisfies `is_wanted`. `hash` is a random number that selects the
    /// index bucket to search.
    fn random_item(
        &self,
        hash: u64,
        now: Now,
        is_wanted: impl Fn(usize) -> bool,
    ) -> Option<(ItemHandle, ItemHeader)> {
        // Use the low bits, because the high ones selected the shard.
        let bucket = (hash & u64::from(u32::MAX)) % u64::from(self.index.buckets());
        let mut found = None;
        let bucket = u32::try_from(bucket).expect("a remainder of a division by a u32");
        self.index.for_each_in(bucket, 31, |handle| {
            let chunk = self.memory.at(handle);
            let header = ItemHeader::read(chunk);
            let is_live = !self.is_dead(&header, chunk, now);
            if is_live && is_wanted(header.plain_size(chunk) as usize) {
                found = Some((handle, header));
            }
        });
        found
    }

    /// The uncompressed value of an item, if it is in memory and its size is eligible for compression.
    fn sampled_value(&self, handle: ItemHandle, header: &ItemHeader) -> Option<Vec<u8>> {
        let size = header.plain_size(self.memory.at(handle)) as usize;
        if header.has(State::ON_FLASH) || !SIZES.contains(&size) {
            return None;
        }
        let mut value = Vec::with_capacity(size);
        self.read_value(handle, header, &mut value);
        Some(value)
    }
}
