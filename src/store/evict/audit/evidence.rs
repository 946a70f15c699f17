//! What one shard counts for the audit, and what the last audit has decided for it.
//!
//! Ghosts are sampled by size, so that a few large values are all seen. Their table is direct-mapped. A set does not
//! look for the ghost of its key, which would slow it down; the next audit drops the ghosts whose keys are back.

use larder_base::limits::SLAB_CLASS_COUNT_MAX;
use larder_base::time::{Expiry, Now};

use super::AuditedHits;
use super::accounts::{BySlabClass, Tally};
use crate::evict::small_classes::SMALL_CLASS_SIZE;
use crate::item::tick::Tick;
use crate::memory::arena::ItemHandle;
use crate::memory::ids::ChunkClassId;
use crate::shard::Items;

/// Table entries of all shards together, which take 132 KiB, and the minimum for one shard.
const ENTRY_COUNT: usize = 4096;
const SHARD_ENTRY_COUNT_MIN: usize = 16;

/// A ghost stands for at least the memory limit divided by this.
const GHOSTS_PER_MEMORY: u64 = 2048;

/// An evicted item that the LRU cache still holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ghost {
    hash: u64,
    pub(super) class: u8,
    pub(super) last_use: Tick,
    expiry: Expiry,
    /// The memory of all the items that it stands for.
    pub(super) size: u32,
    /// The number of those items.
    count: u32,
}

impl Ghost {
    /// An empty entry, which is beyond any edge.
    const NONE: Self = Self {
        hash: 0,
        class: 0,
        last_use: Tick::MIN,
        expiry: Expiry::NEVER,
        size: 0,
        count: 0,
    };
}

#[derive(Clone, Copy, Debug)]
struct PageLimit {
    /// A class with more pages than this is oversized.
    target: u64,
    /// Pages above this number are too new for the pace to protect them.
    paced: u64,
}

#[derive(Debug)]
pub(crate) struct Evidence {
    edge: Tick,
    audited_at: Tick,
    page_limits: BySlabClass<Option<PageLimit>>,
    /// Each evicted item of this size leaves a ghost, and smaller ones do in proportion.
    sampled_size: u32,
    /// Its length is a power of two. Empty while there is no audit.
    ghosts: Vec<Ghost>,
    /// The [`tag_of`] each entry's last ghost. Unlike the ghosts, the tags stay in the CPU cache from miss to miss.
    tags: Vec<u8>,
    tally: Tally,
    /// Since the statistics were reset.
    totals: AuditedHits,
}

impl Evidence {
    pub(crate) const EMPTY: Self = Self {
        edge: Tick::MIN,
        audited_at: Tick::MIN,
        page_limits: [None; SLAB_CLASS_COUNT_MAX],
        sampled_size: 0,
        ghosts: Vec::new(),
        tags: Vec::new(),
        tally: Tally::ZERO,
        totals: AuditedHits { won: 0, lost: 0 },
    };

    /// Counts nothing until the next audit. Must be called for a flush, which empties the LRU cache too.
    pub(crate) fn clear(&mut self) {
        *self = Self {
            totals: self.totals,
            ..Self::EMPTY
        };
    }

    pub(super) fn totals(&self) -> AuditedHits {
        self.totals
    }

    pub(crate) fn reset_stats(&mut self) {
        self.totals = AuditedHits::default();
    }

    #[inline(always)]
    fn is_overstayer(&self, last_use: Tick) -> bool {
        last_use <= self.edge
    }

    /// Whether an evicted item with this much memory is in the sample.
    #[inline(always)]
    pub(in crate::evict) fn samples(&self, hash: u64, size: u32) -> bool {
        let fraction = (hash >> 16) & u64::from(u32::MAX);
        (fraction * u64::from(self.sampled_size)) >> 32 < u64::from(size)
    }

    #[inline(never)]
    pub(in crate::evict) fn add_ghost(
        &mut self,
        hash: u64,
        class: u8,
        size: u32,
        last_use: Tick,
        expiry: Expiry,
    ) {
        if self.ghosts.is_empty() || self.is_overstayer(last_use) {
            return;
        }
        let total_size = self.sampled_size.max(size);
        let at = self.position(hash);
        self.tags[at] = tag_of(hash);
        self.ghosts[at] = Ghost {
            hash,
            class,
            last_use,
            expiry,
            size: total_size,
            count: (total_size + size / 2) / size,
        };
    }

    /// Must be called when a client deletes a key that is not stored.
    pub(crate) fn remove_ghost(&mut self, hash: u64) {
        if !self.ghosts.is_empty()
            && let Some(at) = self.find(hash)
        {
            self.ghosts[at] = Ghost::NONE;
        }
    }

    #[inline]
    pub(crate) fn count_miss(&mut self, hash: u64, now: Now) {
        if self.ghosts.is_empty() {
            return;
        }
        self.tally.misses += 1;
        if let Some(at) = self.find(hash) {
            self.count_miss_of_ghost(at, now);
        }
    }

    /// A ghost counts once, however often clients ask for it.
    #[cold]
    fn count_miss_of_ghost(&mut self, at: usize, now: Now) {
        let ghost = std::mem::replace(&mut self.ghosts[at], Ghost::NONE);
        if self.is_in_lru(&ghost, now) {
            self.tally.lost += u64::from(ghost.count);
            self.totals.lost += u64::from(ghost.count);
        }
    }

    fn is_in_lru(&self, ghost: &Ghost, now: Now) -> bool {
        !self.is_overstayer(ghost.last_use) && !ghost.expiry.is_past(now)
    }

    /// The position of a key's ghost, if it has one. The table must not be empty.
    #[inline(always)]
    fn find(&self, hash: u64) -> Option<usize> {
        let at = self.position(hash);
        (self.tags[at] == tag_of(hash) && self.ghosts[at].hash == hash).then_some(at)
    }

    #[inline(always)]
    fn position(&self, hash: u64) -> usize {
        (mix(hash) >> 48) as usize & (self.ghosts.len() - 1)
    }
}

/// The sampled keys of a shard have many hash bits in common, so the hash is mixed again.
const fn mix(hash: u64) -> u64 {
    hash.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Eight bits that the position of a ghost does not depend on.
const fn tag_of(hash: u64) -> u8 {
    mix(hash).to_be_bytes()[2]
}

impl Items {
    pub(super) fn begin_audit_period(&mut self, edge: Tick, now: Now) {
        let sampled_size = self.common().memory_limit() / GHOSTS_PER_MEMORY;
        let entry_count = ENTRY_COUNT / usize::from(self.common().shard_count);
        let entry_count = entry_count.max(SHARD_ENTRY_COUNT_MIN).next_power_of_two();
        let tick = self.tick(now);
        let evidence = self.evidence_mut();
        evidence.edge = edge;
        evidence.audited_at = tick;
        evidence.page_limits.fill(None);
        evidence.sampled_size = u32::try_from(sampled_size).unwrap_or(u32::MAX);
        evidence.ghosts.resize(entry_count, Ghost::NONE);
        evidence.tags.resize(entry_count, 0);
    }

    /// Whether the old items of a class go before all others. Only evictions cause an audit, so the last one can be
    /// days old. It says nothing about items that were used after it.
    #[inline]
    pub(in crate::evict) fn is_oversized(&self, chunk_class: ChunkClassId, last_use: Tick) -> bool {
        let limit = self.evidence().page_limits[usize::from(self.slab_class(chunk_class))];
        limit.is_some_and(|limit| {
            last_use < self.evidence().audited_at
                && self.slab_class_pages(chunk_class) > limit.target
        })
    }

    /// Whether an oversized class gives up its next page only at the audit's pace.
    #[inline]
    pub(in crate::evict) fn is_paced(&self, chunk_class: ChunkClassId) -> bool {
        let limit = self.evidence().page_limits[usize::from(self.slab_class(chunk_class))];
        limit.is_some_and(|limit| self.slab_class_pages(chunk_class) <= limit.paced)
    }

    /// Makes a slab class oversized until this share of its pages is left, or until the next audit. It never
    /// becomes a small class that way, because unread sessions look like abandoned items.
    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
    pub(super) fn limit_class(&mut self, class: u8, share: f64, paced_share: f64) {
        let pages = self.slab_class_pages(self.classes().chunk_classes_of(class).start);
        let exempt_size = SMALL_CLASS_SIZE / u64::from(self.common().shard_count);
        let exempt_pages = exempt_size.div_ceil(self.pool().page_size());
        let limit = PageLimit {
            target: exempt_pages.max((pages as f64 * share) as u64),
            paced: (pages as f64 * paced_share).ceil() as u64,
        };
        self.evidence_mut().page_limits[usize::from(class)] = Some(limit);
    }

    /// Must be called for a hit on an item that has been idle, with its previous use.
    #[inline(always)]
    pub(crate) fn audit_hit(&mut self, handle: ItemHandle, last_use: Tick) {
        self.evidence_mut().tally.hits += 1;
        if self.evidence().is_overstayer(last_use) {
            self.count_won_hit(handle);
        }
    }

    #[cold]
    fn count_won_hit(&mut self, handle: ItemHandle) {
        let class = self.slab_class(self.chunk_class_of(handle));
        let evidence = self.evidence_mut();
        evidence.tally.won[usize::from(class)] += 1;
        evidence.totals.won += 1;
    }

    /// Moves this shard's counts to `tally`, and adds its ghosts to `ghosts`.
    pub(super) fn collect_evidence(
        &mut self,
        tally: &mut Tally,
        ghosts: &mut Vec<Ghost>,
        now: Now,
    ) {
        let own = std::mem::replace(&mut self.evidence_mut().tally, Tally::ZERO);
        // Until the first audit, only hits are counted.
        if !self.evidence().ghosts.is_empty() {
            tally.add(&own);
        }
        let mut table = std::mem::take(&mut self.evidence_mut().ghosts);
        for ghost in &mut table {
            if !self.evidence().is_in_lru(ghost, now) {
                continue;
            }
            let has_key = |handle| self.hash_at(handle) == ghost.hash;
            if self.index().find(ghost.hash, has_key).is_some() {
                *ghost = Ghost::NONE;
            } else {
                ghosts.push(*ghost);
            }
        }
        self.evidence_mut().ghosts = table;
    }
}
