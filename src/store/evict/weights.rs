//! Size weights, which make large items go sooner than small ones of the same age.

use super::savings_trend::{SavingsSample, SizeBasis};
use crate::compress::state::SIZES;
use crate::config::BalanceConfig;
use crate::item;
use crate::memory::classes::Classes;
use crate::memory::ids::{ByChunkClass, ChunkClassId};
use crate::shard::{Items, Shard};

/// The weight of each chunk class: `item size ^ bias`. A bias of 1 gives the most hits per byte.
pub(super) fn size_weights(classes: &Classes, bias: f64) -> ByChunkClass<f64> {
    let weight = |class| classes.item_size(class).powf(bias);
    classes.chunk_classes().iter().map(weight).collect()
}

impl Shard {
    pub(crate) fn set_balance(&mut self, balance: BalanceConfig) {
        if balance.size_bias != self.balance.size_bias {
            self.eviction.size_weights = size_weights(self.items.classes(), balance.size_bias);
        }
        self.balance = balance;
    }

    /// Adapts the size weights to what the shard holds. Must be called once a second.
    pub(crate) fn update_size_weights(&mut self) {
        let items = self.items.index().len() as u64;
        let saved = self.compression.dictionaries().saved_bytes();
        let basis_before = self.eviction.savings.basis();
        self.eviction.savings.update(SavingsSample {
            saved,
            memory: self.items.compressible_pages() * self.items.pool().page_size(),
            items,
            evicted: self.stats.iter().map(|stats| stats.evicted).sum(),
        });
        let basis = self.eviction.savings.basis();
        if basis == SizeBasis::Uncompressed || basis != basis_before {
            for chunk_class in self.items.chunk_class_ids() {
                let size = self.item_size(chunk_class, basis);
                self.eviction.size_weights[chunk_class] = size.powf(self.balance.size_bias);
            }
        }
    }

    /// The size by which the items of a chunk class are weighed, in bytes.
    fn item_size(&self, chunk_class: ChunkClassId, basis: SizeBasis) -> f64 {
        let classes = self.items.classes();
        let class = classes.chunk_class(chunk_class);
        let stored = classes.item_size(class);
        let items = u64::from(self.items.queues(chunk_class).total());
        if basis == SizeBasis::Stored || class.chunked || items == 0 {
            return stored;
        }
        // `mem_requested` counts uncompressed values, with memcached's item header instead of ours.
        let requested = self.stats[chunk_class].mem_requested / items;
        let logical_header = item::logical_size(0, 0, 0, classes.has_cas());
        let uncompressed = requested.saturating_sub(logical_header) + item::HEADER_SIZE as u64;
        stored.max(uncompressed as f64)
    }
}

impl Items {
    /// The pages of the chunk classes that hold values of the sizes that compression applies to.
    fn compressible_pages(&self) -> u64 {
        let classes = self.classes();
        let largest = classes.class_of(*SIZES.end() as u64);
        self.chunk_class_ids()
            .filter(|id| classes.chunk_class(*id).class <= largest)
            .map(|id| u64::from(self.pages_of(id).pages))
            .sum()
    }
}
