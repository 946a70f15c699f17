//! Keeps pages from moving back and forth under a steady load.
//!
//! The needs of a chunk class fluctuate, and so do the estimates of its age. Large values also free whole pages, which
//! the frequent small ones would take at once, and lose again by relocating dozens of items. A class that had to give
//! up a page therefore has a *cooldown*, in which it replaces its own old items instead of taking a page back.
//!
//! A real change of sizes moves pages in one direction, which a cooldown does not hinder.

use crate::memory::ids::{ByChunkClass, ChunkClassId};

/// The length of a cooldown, in measurements of the horizon. The memory turns over one and a half times meanwhile.
const LENGTH: u8 = 48;

/// What is left of the cooldown of each chunk class.
#[derive(Debug)]
pub(in crate::evict) struct Cooldowns(ByChunkClass<u8>);

impl Cooldowns {
    pub(in crate::evict) fn new<T>(classes: &ByChunkClass<T>) -> Self {
        Self(classes.with_each(0))
    }

    #[inline]
    pub(in crate::evict) fn is_running(&self, chunk_class: ChunkClassId) -> bool {
        self.0[chunk_class] > 0
    }

    pub(in crate::evict) fn begin(&mut self, donor: ChunkClassId) {
        self.0[donor] = LENGTH;
    }

    pub(in crate::evict) fn end(&mut self, chunk_class: ChunkClassId) {
        self.0[chunk_class] = 0;
    }

    /// Must be called when a class has run out of old items, so that one that really grows is soon free to.
    pub(in crate::evict) fn shorten(&mut self, chunk_class: ChunkClassId) {
        self.0[chunk_class] = self.0[chunk_class].saturating_sub(1);
    }

    /// Must be called for each measurement of the horizon.
    pub(in crate::evict) fn shorten_all(&mut self) {
        self.0
            .ids()
            .for_each(|chunk_class| self.shorten(chunk_class));
    }
}
