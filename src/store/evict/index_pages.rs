//! Gets pages for a growing index, if necessary from the items.

use larder_base::time::Now;

use super::page_mover::{EvacuationPurpose, EvacuationStep};
use crate::memory::arena::ItemHandle;
use crate::memory::ids::PageId;
use crate::shard::{AllocError, Shard};

impl Shard {
    /// Adds an item to the index, and grows the index if necessary.
    pub(crate) fn insert(
        &mut self,
        hash: u64,
        handle: ItemHandle,
        now: Now,
    ) -> Result<(), AllocError> {
        if !self.items.index_mut().insert(hash, handle) {
            self.reserve_index(now)?;
            if !self.items.index_mut().insert(hash, handle) {
                return Err(AllocError::OutOfMemory);
            }
        }
        // Two splits per insertion keep up with any rate of growth, and bound the work.
        for _ in 0..2 {
            if !self.items.index().wants_split() {
                break;
            }
            if self.items.index().split_needs_page() {
                let Some(page) = self.take_index_page(now) else {
                    break;
                };
                self.items.add_bucket_page(page);
            }
            self.items.split_bucket();
        }
        Ok(())
    }

    /// Ensures that the next insertion finds an overflow line.
    pub(crate) fn reserve_index(&mut self, now: Now) -> Result<(), AllocError> {
        #[cfg(any(test, fuzzing))]
        self.interfere(now);
        if self.items.index().wants_page() {
            let Some(page) = self.take_index_page(now) else {
                return Err(if self.mover.is_evacuating() {
                    AllocError::PagePending
                } else {
                    AllocError::OutOfMemory
                });
            };
            self.items.add_overflow_page(page);
        }
        Ok(())
    }

    /// Gets a page for the index from the pool, or by emptying a page of items. Returns `None` if no page is free yet.
    fn take_index_page(&mut self, now: Now) -> Option<PageId> {
        if let Some(page) = self.take_ready_page() {
            return Some(page);
        }
        if !self.evicts() {
            return None;
        }
        if !self.mover.is_evacuating() {
            let purpose = EvacuationPurpose::request(self.evictable(None, now));
            self.try_evacuate_stalest(None, purpose, now);
        }
        match self.evacuation_step(now) {
            EvacuationStep::Emptied(page) => Some(page),
            EvacuationStep::Unfinished | EvacuationStep::Moved | EvacuationStep::Idle => None,
        }
    }
}
