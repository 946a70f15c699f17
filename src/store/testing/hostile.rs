//! An allocator for the model test that deliberately disturbs the item that a request is working on.
//!
//! Any allocation may move or evict the item that a request is working on (the item "in hand"), but in a real cache
//! that happens only once in thousands of requests. This allocator moves, evicts or compresses that item on most
//! allocations. It also poisons the chunk that the item has left, so that code which still uses the old handle reads
//! garbage.

use std::sync::Arc;

use larder_base::time::Now;

use crate::Store;
use crate::compress::codec::lz4::Effort;
use crate::compress::state::{Compressor, SIZES};
use crate::item;
use crate::item::{ChunkKind, State, ValueForm};
use crate::memory::arena::ItemHandle;
use crate::memory::ids::ChunkClassId;
use crate::ops::rewrite::Rewritten;
use crate::shard::{FoundItem, Shard};
use crate::slot::Exempt;

/// Bytes at the start of a free chunk that link it into the free list.
const FREE_LINK_SIZE: usize = 8;

/// How often the allocator has moved, compressed or evicted the item that a request was working on.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Interferences {
    pub(crate) moved: u64,
    pub(crate) compressed: u64,
    pub(crate) evicted: u64,
}

#[derive(Debug)]
pub(crate) struct HostileAllocator {
    /// Key of the item that the current request is working on.
    key: Vec<u8>,
    allocations: u64,
    interferences: Interferences,
}

impl Store {
    /// From now on, allocations may move, compress or evict the item that the request is working on.
    pub(crate) fn make_hostile(&self) {
        for slot in &self.slots {
            slot.lock_without_flush(Exempt::Test).hostile = Some(HostileAllocator {
                key: Vec::new(),
                allocations: 0,
                interferences: Interferences::default(),
            });
        }
    }

    #[cfg(test)]
    pub(crate) fn interferences(&self) -> Interferences {
        let mut sum = Interferences::default();
        for slot in &self.slots {
            if let Some(hostile) = &slot.lock_without_flush(Exempt::Test).hostile {
                sum.moved += hostile.interferences.moved;
                sum.compressed += hostile.interferences.compressed;
                sum.evicted += hostile.interferences.evicted;
            }
        }
        sum
    }
}

impl Shard {
    /// Tells the allocator which item the current request is working on, so that it can interfere with that item.
    pub(crate) fn set_interference_target(&mut self, key: &[u8]) {
        if let Some(hostile) = &mut self.hostile {
            key.clone_into(&mut hostile.key);
        }
    }

    /// Randomly moves, compresses or evicts the current request's item. Called wherever the shard may have to free
    /// memory.
    pub(crate) fn interfere(&mut self, now: Now) {
        // Detach the allocator from the shard, so that allocations made by this function do not interfere recursively.
        let Some(mut hostile) = self.hostile.take() else {
            return;
        };
        hostile.allocations += 1;
        let draw = self.items.common().hash(&hostile.allocations.to_le_bytes()) % 8;
        if let Some(found) = self
            .items
            .find(&hostile.key, self.items.common().hash(&hostile.key))
            && item::kind_of(self.items.chunk(found.handle)) == ChunkKind::Linked
            && !found.header.has(State::PINNED)
            && !self.is_dead(&found.header, self.items.chunk(found.handle), now)
        {
            let chunk_class = self.items.chunk_class_of(found.handle);
            let counts = &mut hostile.interferences;
            match draw {
                0..3 => {
                    counts.moved += u64::from(self.try_relocate_item(found.handle, chunk_class))
                }
                3..5 => {
                    counts.compressed += u64::from(self.compress_now(&found, &hostile.key, now))
                }
                5 if self.evicts() => {
                    self.evict(found.handle, now);
                    counts.evicted += 1;
                }
                _ => {}
            }
            self.poison_if_free(found.handle, chunk_class);
        }
        self.hostile = Some(hostile);
    }

    /// Returns whether the item was compressed.
    fn compress_now(&mut self, found: &FoundItem, key: &[u8], now: Now) -> bool {
        let value = found.header.inline_value(self.items.chunk(found.handle));
        let Some(dictionary) = self.compression.dictionaries().get(0) else {
            return false;
        };
        if !found.header.is_replaceable() || !SIZES.contains(&value.len()) {
            return false;
        }
        let dictionary = Arc::clone(dictionary);
        let mut compressor = Compressor::default();
        let Some(compressed) = compressor.compress(value, 0, &dictionary, Effort::Fast) else {
            return false;
        };
        let rewritten = self.change_form(
            found.handle,
            key,
            compressed.bytes,
            ValueForm::Compressed,
            now,
        );
        matches!(rewritten, Ok(Rewritten::Moved(_)))
    }

    fn poison_if_free(&mut self, handle: ItemHandle, chunk_class: ChunkClassId) {
        if self.items.is_chunk(handle, chunk_class) && self.items.kind_of(handle) == ChunkKind::Free
        {
            self.items.chunk_mut(handle)[FREE_LINK_SIZE..].fill(0xa5);
        }
    }
}
