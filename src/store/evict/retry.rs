//! The one routine that retries an operation after its shard has run out of memory.
//!
//! Under its lock, a shard evicts a few of its own old items. Anything more takes too long or involves other shards, so
//! the operation fails without having changed anything, and [`Store::with_memory`] frees memory and repeats it.

use larder_base::time::Now;

use crate::Store;
use crate::shard::{AllocError, Shard};

/// What may be evicted for an operation. If eviction is disabled, nothing is, and only spare pages move.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum MayEvict {
    /// For optional work: only old items of the same shard, to which the policy promises nothing.
    OldItems,
    /// For a request: old items of any shard, then recent ones, and finally idle uploads.
    AnyItem,
}

impl MayEvict {
    /// Maximum number of ordinary attempts. Those of a request are few, because each may free many pages.
    const fn attempts_max(self) -> usize {
        match self {
            Self::OldItems => 256,
            Self::AnyItem => 32,
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Attempt {
    Ordinary,
    /// No more memory can be freed, so a request should now give up what it can, such as the item that it replaces.
    /// Optional work has no such attempt.
    Last,
}

impl Store {
    /// Runs `step` on a shard, and repeats it while memory can be freed for it. Only one shard is locked at a time.
    pub(crate) fn with_memory<R>(
        &self,
        number: usize,
        may_evict: MayEvict,
        now: Now,
        mut step: impl FnMut(&mut Shard, Attempt) -> Result<R, AllocError>,
    ) -> Result<R, AllocError> {
        let is_request = may_evict == MayEvict::AnyItem;
        let mut may_drop_uploads = is_request;
        for attempt in 0..may_evict.attempts_max() {
            let mut shard = self.lock(number, now);
            if is_request && shard.eviction.wants_upkeep() {
                self.run_upkeep(number, shard, now);
                shard = self.lock(number, now);
            }
            let error = match step(&mut shard, Attempt::Ordinary) {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            drop(shard);
            let may_succeed = match error {
                AllocError::OutOfMemory | AllocError::PagePending if is_request => {
                    self.try_free_memory(number, attempt, now)
                }
                AllocError::OutOfMemory => self.try_update_horizon(now),
                AllocError::PagePending => true,
                AllocError::UploadsOverBudget if may_drop_uploads => {
                    may_drop_uploads = false;
                    // Retry even if there are none, because another worker may just have dropped them.
                    self.drop_idle_uploads(now);
                    true
                }
                AllocError::UploadsOverBudget
                | AllocError::UploadDropped
                | AllocError::TooLarge => {
                    return Err(error);
                }
            };
            if !may_succeed {
                break;
            }
        }
        if !is_request {
            return Err(AllocError::OutOfMemory);
        }
        let mut shard = self.lock(number, now);
        let result = step(&mut shard, Attempt::Last);
        shard.totals.malloc_fails += u64::from(matches!(result, Err(AllocError::OutOfMemory)));
        result
    }
}
