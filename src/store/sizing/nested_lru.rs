//! Simulated LRU caches of five sizes, which hold sampled keys but no values. See `mod.rs` for how they are used.
//!
//! A larger LRU cache contains every item of a smaller one, so a single list serves all five. The list is divided into
//! zones, and an item belongs to the zone of the smallest cache that still contains it:
//!
//! ```text
//!   newest | zone 0 | zone 1 | zone 2 | zone 3 | zone 4 | oldest
//!          '- 25 % -'        |
//!          '------ 50 % -----'            and so on
//! ```
//!
//! An access moves an item to the front of zone 0. Items that overflow a zone move to the next one.

use std::collections::{HashMap, VecDeque};

use ahash::RandomState;
use larder_base::time::{Expiry, Now};

/// Sizes of the caches, in percent of the memory limit.
pub(super) const SIZE_PERCENTS: BySize<u32> = [25, 50, 100, 200, 400];

const SIZE_COUNT: usize = 5;

/// One value per simulated cache size.
pub(super) type BySize<T> = [T; SIZE_COUNT];

/// Identifies a sampled key by 27 bits of its hash. Also holds the key's sampling level, which is derived from the
/// hash. A key of level n is in the sample while the sampling rate is one in `2^n` or higher.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(crate) struct SampleHash(u32);

impl SampleHash {
    /// Sampling levels up to `FIRST_LEVELS` come from the hash bits starting at `FIRST_BIT`, which select neither the
    /// shard nor the bucket. A request can therefore test whether its key is sampled with a single mask.
    const FIRST_BIT: u32 = 40;
    const FIRST_LEVELS: u32 = 8;
    const LEVEL_SHIFT: u32 = 27;

    #[expect(
        clippy::cast_possible_truncation,
        reason = "parts of the hash are wanted"
    )]
    pub(crate) const fn new(hash: u64) -> Self {
        // Higher levels are derived from a remixed hash.
        let mixed = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let level = match (hash >> Self::FIRST_BIT) as u8 {
            0 => Self::FIRST_LEVELS + mixed.leading_zeros(),
            bits => bits.trailing_zeros(),
        };
        let level = if level < 31 { level } else { 31 };
        let low = mixed as u32 & ((1 << Self::LEVEL_SHIFT) - 1);
        Self(level << Self::LEVEL_SHIFT | low)
    }

    /// The key's sampling level. The key is in the sample while the sampling rate is one in `2^level` or higher.
    pub(crate) const fn level(self) -> u32 {
        self.0 >> Self::LEVEL_SHIFT
    }

    /// A mask for testing whether a key is sampled: these hash bits are zero for every key whose sampling level is at
    /// least `level`.
    pub(super) const fn mask(level: u32) -> u64 {
        let levels = if level < Self::FIRST_LEVELS {
            level
        } else {
            Self::FIRST_LEVELS
        };
        ((1 << levels) - 1) << Self::FIRST_BIT
    }
}

/// An item without its key and value.
#[derive(Clone, Copy, Debug)]
pub(super) struct SampledItem {
    /// Sequence number of the item's last access.
    accessed: u32,
    /// Size in memory, in bytes, including the index overhead.
    size: u32,
    /// The TTL that the client stores the item with; zero means unlimited.
    ttl_s: u32,
    /// Expiry time in each simulated cache.
    expiry: BySize<Expiry>,
    zone: usize,
    /// One key in `2^level` was sampled when the real store was last seen to have the item.
    level: u8,
    /// Set after a miss in the real store, which means that a client is about to store the item again.
    is_missed: bool,
}

#[derive(Debug, Default)]
struct Zone {
    /// Accesses with their sequence numbers, newest first. Superseded accesses of an item are removed lazily.
    order: VecDeque<(SampleHash, u32)>,
    /// Total size of the zone's items, in bytes.
    used: u64,
}

#[derive(Debug, Default)]
pub(super) struct NestedLru {
    items: HashMap<SampleHash, SampledItem, RandomState>,
    zones: BySize<Zone>,
    /// Capacity of each simulated cache, in bytes.
    limits: BySize<u64>,
    accesses: u32,
    /// One key in `2^level` is sampled.
    level: u8,
}

impl NestedLru {
    pub(super) fn resize(&mut self, limits: BySize<u64>, level: u32) {
        self.limits = limits;
        self.level = u8::try_from(level).expect("a number of bits");
        self.evict();
    }

    pub(super) fn clear(&mut self) {
        *self = Self {
            limits: self.limits,
            level: self.level,
            ..Self::default()
        };
    }

    /// Removes the items that only the caches above the one with this index contain.
    pub(super) fn truncate(&mut self, cache: usize) {
        self.items.retain(|_, item| item.zone <= cache);
        self.zones[cache + 1..].fill_with(Zone::default);
    }

    /// The sampling level under which the item of this key has entered the caches.
    pub(super) fn level_of(&self, hash: SampleHash) -> Option<u32> {
        self.items.get(&hash).map(|item| item.level.into())
    }

    pub(super) fn count(&self) -> usize {
        self.items.len()
    }

    /// Number of items in the simulated cache with this index.
    pub(super) fn count_at(&self, cache: usize) -> usize {
        let items = self.items.values();
        items.filter(|item| item.zone <= cache).count()
    }

    /// Whether the simulated cache with this index has spare capacity, and so is not evicting.
    pub(super) fn has_room(&self, cache: usize) -> bool {
        let used: u64 = self.zones[..=cache].iter().map(|zone| zone.used).sum();
        used < self.limits[cache] / 16 * 15
    }

    /// Bytes of all items.
    pub(super) fn used(&self) -> u64 {
        self.zones.iter().map(|zone| zone.used).sum()
    }

    /// Simulates a read, and returns which caches had a hit. `size` and `expiry` describe the item in the real store;
    /// `size` is zero if the real store had a miss.
    pub(super) fn read(
        &mut self,
        hash: SampleHash,
        size: u32,
        expiry: Expiry,
        now: Now,
    ) -> BySize<bool> {
        let Some(mut item) = self.remove(hash) else {
            if size != 0 {
                self.store(hash, size, expiry, now);
            }
            return BySize::default();
        };
        let hits =
            std::array::from_fn(|cache| item.zone <= cache && !item.expiry[cache].is_past(now));
        // Assume that after a miss the client stores the item again with the same TTL.
        for (expiry, _) in item.expiry.iter_mut().zip(hits).filter(|it| !it.1) {
            *expiry = match item.ttl_s {
                0 => Expiry::NEVER,
                ttl_s => Expiry::at(now.uptime_s.saturating_add(ttl_s)),
            };
        }
        item.is_missed = size == 0;
        if size != 0 {
            item.size = size;
            item.zone = 0;
            item.level = self.level;
        }
        self.push(hash, item);
        hits
    }

    pub(super) fn store(&mut self, hash: SampleHash, size: u32, expiry: Expiry, now: Now) {
        let missed = self.remove(hash).filter(|before| before.is_missed);
        let item = SampledItem {
            accessed: 0,
            size,
            ttl_s: expiry.ttl_s(now).unwrap_or(0),
            // If the client is storing the item again after a miss in the real store, keep the simulated expiry times.
            // `read` has already restarted the TTL in the simulated caches that missed.
            expiry: missed.map_or([expiry; SIZE_COUNT], |before| before.expiry),
            zone: 0,
            level: self.level,
            is_missed: false,
        };
        self.push(hash, item);
    }

    pub(super) fn touch(&mut self, hash: SampleHash, expiry: Expiry) {
        if let Some(item) = self.items.get_mut(&hash) {
            item.expiry = [expiry; SIZE_COUNT];
        }
    }

    pub(super) fn remove(&mut self, hash: SampleHash) -> Option<SampledItem> {
        let item = self.items.remove(&hash)?;
        self.zones[item.zone].used -= u64::from(item.size);
        Some(item)
    }

    /// Adds an item at the front of its zone. If the item is larger than that zone's whole cache, it goes to the first
    /// zone whose cache can hold it.
    fn push(&mut self, hash: SampleHash, mut item: SampledItem) {
        let has_room = |zone: &usize| u64::from(item.size) <= self.limits[*zone];
        let Some(zone) = (item.zone..SIZE_COUNT).find(has_room) else {
            return;
        };
        self.accesses = self.accesses.wrapping_add(1);
        item.zone = zone;
        item.accessed = self.accesses;
        let zone = &mut self.zones[item.zone];
        zone.used += u64::from(item.size);
        zone.order.push_front((hash, item.accessed));
        self.items.insert(hash, item);
        if zone.order.len() > 2 * self.items.len() + 64 {
            let is_last = |(hash, accessed): &(SampleHash, u32)| {
                let item = self.items.get(hash);
                item.is_some_and(|item| item.accessed == *accessed)
            };
            zone.order.retain(is_last);
        }
        self.evict();
    }

    /// Moves items to the next zone, or removes them, while a cache has more bytes than its limit.
    fn evict(&mut self) {
        let mut used = 0;
        for number in 0..SIZE_COUNT {
            used += self.zones[number].used;
            while used > self.limits[number] {
                let Some((hash, accessed)) = self.zones[number].order.pop_back() else {
                    break;
                };
                let Some(item) = self.items.get_mut(&hash) else {
                    continue;
                };
                if item.accessed != accessed {
                    continue;
                }
                let size = u64::from(item.size);
                used -= size;
                self.zones[number].used -= size;
                item.zone += 1;
                match self.zones.get_mut(item.zone) {
                    Some(next) => {
                        next.used += size;
                        next.order.push_front((hash, accessed));
                    }
                    None => _ = self.items.remove(&hash),
                }
            }
        }
    }

    /// Removes items that have expired in every cache, and items whose sampling level is below `level`.
    pub(super) fn retain(&mut self, level: u32, now: Now) {
        let zones = &mut self.zones;
        self.items.retain(|hash, item| {
            let is_live = |expiry: &Expiry| !expiry.is_past(now);
            let keep = hash.level() >= level && item.expiry.iter().any(is_live);
            if !keep {
                zones[item.zone].used -= u64::from(item.size);
            }
            keep
        });
    }
}
