//! Keeps pages from moving back and forth under a steady load.
//!
//! The needs of a chunk class fluctuate, and so do the estimates of its age. Large values also free whole pages, which
//! the frequent small ones would take at once, and lose again by relocating dozens of items. A class that had to give
//! up a page therefore has a *cooldown*, in which it replaces its own old items instead of taking a page back. Without
//! it, a set relocates 0.5 to 1 items instead of 0.1 to 0.2.
//!
//! A real change of sizes moves pages in one direction, which a cooldown does not hinder.

use crate::memory::classes::Classes;
use crate::memory::ids::{ByChunkClass, ChunkClassId};
use crate::shard::Shard;

/// The length of a cooldown, in measurements of the horizon. The memory turns over one and a half times meanwhile.
const LENGTH: u8 = 48;

/// Free chunks that add up to this many pages are used despite a cooldown.
const AMPLE_PAGES: u64 = 8;

/// What is left of the cooldown of each chunk class.
#[derive(Debug)]
pub(super) struct Cooldowns(ByChunkClass<u8>);

impl Cooldowns {
    pub(super) fn new(classes: &Classes) -> Self {
        Self(classes.chunk_classes().with_each(0))
    }

    pub(super) fn begin(&mut self, donor: ChunkClassId) {
        self.0[donor] = LENGTH;
    }

    /// Must be called when a class has run out of old items, so that one that really grows is soon free to.
    pub(super) fn shorten(&mut self, chunk_class: ChunkClassId) {
        self.0[chunk_class] = self.0[chunk_class].saturating_sub(1);
    }

    /// Must be called for each measurement of the horizon.
    pub(super) fn shorten_all(&mut self) {
        self.0
            .ids()
            .for_each(|chunk_class| self.shorten(chunk_class));
    }
}

impl Shard {
    /// Whether a class has more free chunks than its fluctuations explain, for example because items have expired.
    pub(super) fn has_ample_spare(&self) -> bool {
        self.mover.spare_chunk_class().is_some_and(|spare| {
            self.items.slabs.free_chunks(spare)
                >= AMPLE_PAGES * u64::from(self.items.slabs.chunk_class(spare).capacity)
        })
    }

    /// Whether a class must evict its own old items before it takes a page. That applies only while the store and this
    /// shard are full, and not to a flash tier, which keeps pages free so that nothing is evicted.
    pub(super) fn is_cooling_down(&self, chunk_class: ChunkClassId) -> bool {
        self.eviction.cooldowns.0[chunk_class] > 0
            && self.items.common.pool.is_short()
            && self.eviction.missing_pages == 0
            && self.evicts()
            && self.balance.is_automatic()
            && self.items.common.flash.get().is_none()
    }
}
