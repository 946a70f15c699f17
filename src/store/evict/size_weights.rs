//! Size weights: how much the size of an item counts against it when pages are balanced.
//!
//! The page balancer compares the ages of the next victims of two chunk classes, each multiplied by a weight. The basic
//! weight is `item size ^ bias`, which maximizes hits per byte. On its own it would evict a 20 KB session a hundred
//! times sooner than a 200-byte row that is never read. What sets sessions apart is that nearly every one of them is
//! read, so **size counts against an item only in slab classes whose items often go unread**:
//!
//! * Each slab class has a *read score*, which measures whether clients read its items. The first hit of an item adds
//!   one, and evicting an unread item subtracts [`UNREAD_COST`], so the score stays positive while three in four items
//!   are read.
//! * In a class with a positive score, large items weigh as much as the mean item of the shard, and stay as long.
//! * In a class with a positive score and little memory, small items weigh less than their size. Otherwise small
//!   sessions would be evicted sooner, to make up for the time that large items gain.
//! * A class that evicts too early gets no hits that could raise its score. Its unread victims therefore leave a ghost
//!   entry for as long as an item of the mean size would have stayed, and a miss on a ghost counts as a read.

use crate::limits::SLAB_CLASS_COUNT_MAX;
use crate::store::memory::classes::Classes;
use crate::store::memory::ids::{ByChunkClass, ChunkClassId};
use crate::store::uptime::Uptime;
use crate::time::Now;

/// Each slab class has a score for how often its items are read. The first hit of an item adds one, and evicting an
/// unread item subtracts this much.
const UNREAD_COST: i16 = 3;

/// Upper limit of a slab class's read score (see the module documentation). It is also the initial value, so that the
/// first items have time to be read.
const READ_SCORE_MAX: i16 = 256;

/// Lower limit of a slab class's read score (see the module documentation). Near zero, the score of an ordinary class
/// keeps turning positive by chance, which costs three points of hit ratio with mixed sizes. The price of this value is
/// that sessions in a class of unread items are protected only after a few dozen of them have been missed.
const READ_SCORE_MIN: i16 = -128;

/// An item counts as large if it exceeds both this many bytes and the mean item size. A lower threshold exempts more
/// items from the size penalty, which lowers the hit ratio of the Twitter trace: by 0.06 percentage points with 1 KiB,
/// and by 0.2 with no threshold.
const LARGE_SIZE_MIN: f64 = 2048.0;

/// If a slab class of small items has few pages and most of its items get read, its item size is multiplied by this
/// factor when its weight is computed. Its items are then kept longer.
const SMALL_CLASS_DISCOUNT: f64 = 0.25;

/// The table of early evictions has one entry (`Ghost`) per this many bytes of shard memory. It takes about 0.1% of the
/// memory limit.
const MEMORY_PER_GHOST: u64 = 8 << 10;

/// Maximum entries in the table of early evictions. The table is allocated under the shard lock, so it must be small.
const GHOST_COUNT_MAX: usize = 1 << 16;

/// The record of a large item that was evicted unread. Because of its size, it was evicted earlier than an item of the
/// mean size would have been.
#[derive(Clone, Copy, Debug, Default)]
struct Ghost {
    /// Bits of the key's hash that select neither the shard nor the entry.
    tag: u16,
    slab_class: u8,
    /// When this record expires: the time until which the item would have stayed in the cache if
    /// it had been of the mean size. [`Uptime::MIN`] in an empty entry.
    expires_at: Uptime,
}

#[derive(Clone, Copy, Debug)]
struct ChunkWeight {
    /// `item size ^ bias`.
    by_size: f64,
    slab_class: u8,
}

/// What a shard holds, measured once a second.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShardUsage {
    pub(super) items: u64,
    /// Bytes of the pages that hold items.
    pub(super) memory: u64,
    /// A slab class with fewer pages than this counts as small, see `SMALL_CLASS_DISCOUNT`.
    pub(super) small_class_pages: u64,
}

/// The weights of one shard. Until the first [`Self::update`], they depend on the size alone.
#[derive(Debug)]
pub(super) struct SizeWeights {
    bias: f64,
    chunk_weights: ByChunkClass<ChunkWeight>,
    /// The read score of each slab class, which is positive while most of its items get read.
    read_scores: [i16; SLAB_CLASS_COUNT_MAX],
    /// The weight of an item whose size is the mean item size of the shard.
    mean_weight: f64,
    /// An item counts as large if its size-based weight exceeds this threshold.
    large_weight: f64,
    /// [`SMALL_CLASS_DISCOUNT`] raised to the power of the bias, so that it can be multiplied with a weight.
    discount: f64,
    small_class_pages: u64,
    /// The records of early evictions. The table is direct-mapped: a new record replaces the one in its entry. It is
    /// allocated when the first record is added.
    ghosts: Vec<Ghost>,
    /// Length of `ghosts` that suits the memory of the shard, a power of two.
    ghost_count: usize,
}

impl SizeWeights {
    pub(super) fn new(classes: &Classes, bias: f64) -> Self {
        let chunk_classes = classes.chunk_classes().iter();
        let sizes = chunk_classes.map(|class| (classes.item_size(class), class.class));
        Self::for_sizes(sizes, bias)
    }

    /// `sizes` yields the item size and the slab class of each chunk class.
    fn for_sizes(sizes: impl Iterator<Item = (f64, u8)>, bias: f64) -> Self {
        let chunk_weights = sizes.map(|(size, slab_class)| ChunkWeight {
            by_size: size.powf(bias),
            slab_class,
        });
        Self {
            bias,
            chunk_weights: chunk_weights.collect(),
            read_scores: [READ_SCORE_MAX; SLAB_CLASS_COUNT_MAX],
            mean_weight: 0.0,
            large_weight: f64::INFINITY,
            discount: SMALL_CLASS_DISCOUNT.powf(bias),
            small_class_pages: 0,
            ghosts: Vec::new(),
            ghost_count: 1,
        }
    }

    /// Recomputes the weights for a new bias. The read scores of the slab classes are kept, because they reflect which
    /// items clients read, whatever the bias.
    pub(super) fn set_bias(&mut self, classes: &Classes, bias: f64) {
        *self = Self {
            read_scores: self.read_scores,
            ..Self::new(classes, bias)
        };
    }

    /// Recomputes the thresholds for large items and small slab classes from the shard's current contents.
    pub(super) fn update(&mut self, usage: ShardUsage) {
        let mean_size = usage.memory as f64 / usage.items.max(1) as f64;
        let mean_size = mean_size.max(1.0);
        self.mean_weight = mean_size.powf(self.bias);
        self.large_weight = mean_size.max(LARGE_SIZE_MIN).powf(self.bias);
        self.small_class_pages = usage.small_class_pages;
        let ghost_count = usize::try_from(usage.memory / MEMORY_PER_GHOST).unwrap_or(usize::MAX);
        self.ghost_count = ghost_count.min(GHOST_COUNT_MAX).next_power_of_two();
    }

    /// Sets the size by which the items of a chunk class are weighed, in bytes.
    pub(super) fn set_item_size(&mut self, chunk_class: ChunkClassId, size: f64) {
        self.chunk_weights[chunk_class].by_size = size.powf(self.bias);
    }

    /// The factor by which the age of a chunk class is multiplied when classes are compared. A class with a higher
    /// weight loses pages sooner. `slab_class_pages` returns the page count of its slab class.
    pub(super) fn weight(
        &self,
        chunk_class: ChunkClassId,
        slab_class_pages: impl FnOnce() -> u64,
    ) -> f64 {
        let ChunkWeight {
            by_size,
            slab_class,
        } = self.chunk_weights[chunk_class];
        if !self.is_mostly_read(slab_class) {
            by_size
        } else if by_size > self.large_weight {
            self.mean_weight
        } else if by_size < self.mean_weight && slab_class_pages() < self.small_class_pages {
            by_size * self.discount
        } else {
            by_size
        }
    }

    #[inline]
    pub(super) fn record_first_hit(&mut self, chunk_class: ChunkClassId) {
        self.raise_score(self.chunk_weights[chunk_class].slab_class, 1);
    }

    /// Records the eviction of an item that was never read, `idle_s` seconds after it was stored.
    #[inline]
    pub(super) fn record_unread_eviction(
        &mut self,
        chunk_class: ChunkClassId,
        hash: u64,
        idle_s: u32,
        now: Now,
    ) {
        let weight = self.chunk_weights[chunk_class];
        if weight.by_size > self.large_weight && !self.is_mostly_read(weight.slab_class) {
            self.add_ghost(weight, hash, idle_s, now);
        }
        let score = &mut self.read_scores[usize::from(weight.slab_class)];
        *score = (*score - UNREAD_COST).max(READ_SCORE_MIN);
    }

    /// Records a miss. If the key was evicted early because of its size, the read score of its slab class is corrected
    /// as if the item had been read instead of evicted unread.
    #[inline]
    pub(super) fn record_miss(&mut self, hash: u64, now: Now) {
        let (entry, tag) = self.ghost_entry(hash);
        if let Some(ghost) = self.ghosts.get_mut(entry)
            && ghost.tag == tag
            && now.uptime() < ghost.expires_at
        {
            let slab_class = std::mem::take(ghost).slab_class;
            self.raise_score(slab_class, UNREAD_COST + 1);
        }
    }

    fn is_mostly_read(&self, slab_class: u8) -> bool {
        self.read_scores[usize::from(slab_class)] > 0
    }

    #[inline]
    fn raise_score(&mut self, slab_class: u8, amount: i16) {
        let score = &mut self.read_scores[usize::from(slab_class)];
        *score = (*score + amount).min(READ_SCORE_MAX);
    }

    #[cold]
    fn add_ghost(&mut self, weight: ChunkWeight, hash: u64, idle_s: u32, now: Now) {
        // The table never shrinks. Otherwise it would be cleared repeatedly while `ghost_count` alternates between two
        // powers of two.
        if self.ghosts.len() < self.ghost_count {
            self.ghosts = vec![Ghost::default(); self.ghost_count];
        }
        let idle_s = f64::from(idle_s.max(1));
        let fair_idle_s = idle_s * weight.by_size / self.mean_weight;
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a large item outweighs the mean one, and the cast saturates"
        )]
        let early_s = (fair_idle_s - idle_s) as u32;
        let (entry, tag) = self.ghost_entry(hash);
        self.ghosts[entry] = Ghost {
            tag,
            slab_class: weight.slab_class,
            expires_at: now.uptime().plus_s(early_s),
        };
    }

    /// The entry and the tag of a hash. The entry is out of range while the table is empty.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "some of the bits are wanted"
    )]
    #[inline]
    fn ghost_entry(&self, hash: u64) -> (usize, u16) {
        let mask = self.ghosts.len().wrapping_sub(1);
        (hash as usize & mask, (hash >> 32) as u16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: ChunkClassId = ChunkClassId::new(0);
    const MEDIUM: ChunkClassId = ChunkClassId::new(1);
    const LARGE: ChunkClassId = ChunkClassId::new(2);

    const HASH: u64 = 0x1234_5678_9abc_def0;

    /// Items of 100 bytes, 2,000 bytes and 20 KB, in a shard whose mean item has 500 bytes.
    fn weights(bias: f64) -> SizeWeights {
        let sizes = [(100.0, 1), (2000.0, 2), (20_000.0, 3)];
        let mut weights = SizeWeights::for_sizes(sizes.into_iter(), bias);
        weights.update(ShardUsage {
            items: 64_000,
            memory: 32_000_000,
            small_class_pages: 10,
        });
        weights
    }

    fn at(uptime_s: u32) -> Now {
        Now {
            uptime_s,
            unix_s: 0,
        }
    }

    /// The weights of the three sizes if each slab class has this many pages.
    fn all(weights: &SizeWeights, pages: u64) -> [f64; 3] {
        [SMALL, MEDIUM, LARGE].map(|class| weights.weight(class, || pages).round())
    }

    fn exhaust_score(weights: &mut SizeWeights, chunk_class: ChunkClassId) {
        for hash in 0..1000 {
            weights.record_unread_eviction(chunk_class, hash, 1, at(0));
        }
    }

    #[test]
    fn a_positive_score_spares_large_items_and_small_classes_of_small_items() {
        let mut weights = weights(1.0);
        assert_eq!(all(&weights, 10), [100.0, 2000.0, 500.0]);
        assert_eq!(all(&weights, 9), [25.0, 2000.0, 500.0]);
        exhaust_score(&mut weights, SMALL);
        exhaust_score(&mut weights, LARGE);
        assert_eq!(all(&weights, 9), [100.0, 2000.0, 20_000.0]);
    }

    #[test]
    fn a_bias_of_zero_ignores_size_and_score() {
        let mut weights = weights(0.0);
        assert_eq!(all(&weights, 1), [1.0; 3]);
        exhaust_score(&mut weights, LARGE);
        assert_eq!(all(&weights, 1), [1.0; 3]);
    }

    #[test]
    fn the_score_stays_positive_while_three_in_four_items_are_read() {
        for (hits_per_unread, stays_positive) in [(3, true), (2, false)] {
            let mut weights = weights(1.0);
            for hash in 0..1000 {
                for _ in 0..hits_per_unread {
                    weights.record_first_hit(LARGE);
                }
                weights.record_unread_eviction(LARGE, hash, 1, at(0));
            }
            assert_eq!(weights.is_mostly_read(3), stays_positive);
        }
    }

    #[test]
    fn a_miss_counts_once_and_only_while_a_mean_item_would_have_stayed() {
        let mut weights = weights(1.0);
        exhaust_score(&mut weights, LARGE);
        // The item is evicted after 2 seconds. It is forty times the mean size, so a mean item would have stayed for 80
        // seconds, which is 78 more.
        weights.record_unread_eviction(LARGE, HASH, 2, at(100));
        let score = |weights: &SizeWeights| weights.read_scores[3] - READ_SCORE_MIN;
        weights.record_miss(HASH, at(178));
        weights.record_miss(HASH ^ 1 << 32, at(101));
        assert_eq!(score(&weights), 0);
        for _ in 0..2 {
            weights.record_miss(HASH, at(177));
            assert_eq!(score(&weights), UNREAD_COST + 1);
        }
    }
}
