//! Sweeps: searches random pages for old items.
//!
//! The tails of the queues do not show every old item, because an item can be older than those ahead of it. A shard
//! therefore sweeps before it gives up on its old items.

use larder_base::time::Now;

use crate::item::{ItemHeader, Queue, State};
use crate::memory::arena::ItemHandle;
use crate::shard::{Evict, Shard};

/// Maximum chunks that one step of a sweep examines.
const SWEPT_CHUNKS_MAX: u32 = 64;

/// After sweeping this many pages in a row without finding an old item, a shard assumes that it has none.
const FRUITLESS_SWEEPS_PER_SHARD: u32 = 32;

/// With few shards, each sweeps its part of this many pages instead. Recent items are evicted once all shards have
/// given up, and old items can lie in a quarter of the pages, which 32 sweeps miss once in 10,000 tries.
const FRUITLESS_SWEEPS_PER_STORE: u32 = 512;

/// The sweeps since one has found an old item. Those that spare flash stubs say nothing about them.
#[derive(Debug, Default)]
pub(super) struct FruitlessSweeps {
    sparing_stubs: u32,
    with_stubs: u32,
}

impl FruitlessSweeps {
    fn get(&self, evict: Evict) -> u32 {
        match evict {
            Evict::OldStubs => self.with_stubs,
            _ => self.sparing_stubs,
        }
    }

    fn get_mut(&mut self, evict: Evict) -> &mut u32 {
        match evict {
            Evict::OldStubs => &mut self.with_stubs,
            _ => &mut self.sparing_stubs,
        }
    }
}

impl Shard {
    /// Whether sweeps have shown that the shard has next to no old items. This holds until the horizon moves.
    pub(crate) fn has_only_recent_items(&self, evict: Evict) -> bool {
        let sweeps = self.eviction.fruitless_sweeps.get(evict);
        sweeps >= FRUITLESS_SWEEPS_PER_SHARD
            && sweeps * u32::from(self.items.common().shard_count) >= FRUITLESS_SWEEPS_PER_STORE
    }

    /// Evicts the old items in a part of a random page. Flash stubs go only with [`Evict::OldStubs`].
    #[cold]
    pub(crate) fn sweep(&mut self, evict: Evict, now: Now) {
        *self.eviction.fruitless_sweeps.get_mut(evict) += 1;
        self.eviction.sweeps += 1;
        let seed = (self.items.shard_number(), self.eviction.sweeps);
        let Some((page, chunk_class)) = self
            .items
            .pool()
            .random_data_page(self.items.memory(), |bound| {
                self.items.common().draw(seed, bound)
            })
        else {
            return;
        };
        let capacity = self.items.pages_of(chunk_class).capacity;
        let first = self
            .items
            .common()
            .draw((seed, page), capacity.div_ceil(SWEPT_CHUNKS_MAX));
        let mut chunks = self.items.chunks_of(page);
        chunks.skip((first * SWEPT_CHUNKS_MAX) as usize);
        for _ in 0..SWEPT_CHUNKS_MAX {
            // An eviction may have freed the page.
            if self.items.memory().class_of_data_page(page).is_none() {
                break;
            }
            let Some(chunk) = chunks.next(self.items.memory()) else {
                break;
            };
            let handle = self.items.head_of_chunk(chunk);
            let Some(header) = self.items.linked_item(handle) else {
                continue;
            };
            let must_stay = header.has(State::PINNED)
                || header.has(State::ON_FLASH) && evict < Evict::OldStubs
                || header.queue() == Queue::Temp;
            if !must_stay && self.try_remove_old(handle, header, now) {
                *self.eviction.fruitless_sweeps.get_mut(evict) = 0;
            }
        }
    }

    /// Frees an item if it is dead, or evicts it if it is old.
    fn try_remove_old(&mut self, handle: ItemHandle, header: ItemHeader, now: Now) -> bool {
        if self.is_dead(&header, self.items.chunk(handle), now) {
            self.free_expired_at(handle, header);
        } else if self.is_recent(&header, now) {
            return false;
        } else {
            self.evict(handle, now);
        }
        true
    }
}
