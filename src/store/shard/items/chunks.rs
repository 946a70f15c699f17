//! Allocates, reads and frees the chunks of a shard.

use larder_base::time::Expiry;
use larder_base::uptime::Uptime;

use super::Items;
use crate::item::{self, ChunkKind, ItemHeader};
use crate::memory::arena::ItemHandle;
use crate::memory::ids::{ChunkClassId, PageId};
use crate::memory::slab::{ChunksOf, Slabs};

impl Items {
    /// Takes a free chunk. Never evicts.
    #[inline(always)]
    pub(crate) fn allocate(&mut self, chunk_class: ChunkClassId) -> Option<ItemHandle> {
        self.slabs.allocate(&mut self.memory, chunk_class)
    }

    /// Returns the chunk's page if it is now empty.
    #[inline(always)]
    pub(crate) fn free(&mut self, handle: ItemHandle) -> Option<PageId> {
        self.slabs.free(&mut self.memory, handle)
    }

    #[inline(always)]
    pub(crate) fn chunk(&self, handle: ItemHandle) -> &[u8] {
        self.memory.at(handle)
    }

    /// No part of the chunk may be lent.
    #[inline(always)]
    pub(crate) fn chunk_mut(&mut self, handle: ItemHandle) -> &mut [u8] {
        self.memory.at_mut(handle)
    }

    #[inline(always)]
    pub(crate) fn header(&self, handle: ItemHandle) -> ItemHeader {
        ItemHeader::read(self.memory.at(handle))
    }

    /// The bytes of the fixed header, which may be written while the value is lent.
    #[inline(always)]
    pub(crate) fn header_mut(&mut self, handle: ItemHandle) -> &mut [u8] {
        self.memory.item_header_mut(handle)
    }

    #[inline(always)]
    pub(crate) fn kind_of(&self, handle: ItemHandle) -> ChunkKind {
        item::kind_of(self.memory.chunk_header(handle))
    }

    /// `None` if the chunk holds anything else.
    #[inline(always)]
    pub(crate) fn linked_item(&self, handle: ItemHandle) -> Option<ItemHeader> {
        item::linked_item(&self.memory, handle)
    }

    #[inline(always)]
    pub(crate) fn chunk_class_of(&self, handle: ItemHandle) -> ChunkClassId {
        Slabs::chunk_class_of(&self.memory, handle)
    }

    /// Accepts any handle.
    pub(crate) fn is_chunk(&self, handle: ItemHandle, chunk_class: ChunkClassId) -> bool {
        self.slabs.is_chunk(&self.memory, handle, chunk_class)
    }

    pub(crate) fn chunks_of(&self, page: PageId) -> ChunksOf {
        self.slabs.chunks_of(&self.memory, page)
    }

    /// Tells the expiry scan when it has to visit this chunk.
    #[inline(always)]
    pub(crate) fn record_expiry(&mut self, handle: ItemHandle, expiry: Expiry) {
        self.slabs.record_expiry(&mut self.memory, handle, expiry);
    }

    pub(crate) fn lower_shard_expiry(&mut self, time: Uptime) {
        self.slabs.lower_shard_expiry(time);
    }

    pub(crate) fn reset_shard_expiry(&mut self) {
        self.slabs.reset_shard_expiry();
    }

    #[inline(always)]
    pub(crate) fn logical_size(&self, header: &ItemHeader, chunk: &[u8]) -> u64 {
        item::logical_size(
            header.key_size(),
            header.plain_size(chunk),
            header.client_flags(chunk),
            self.common.classes.has_cas(),
        )
    }

    /// Total size of an item's chunks, in bytes.
    #[inline(always)]
    pub(crate) fn memory_size(&self, handle: ItemHandle, header: &ItemHeader) -> u32 {
        let classes = &self.common.classes;
        let chunk_class = Slabs::chunk_class_of(&self.memory, handle);
        let mut size = classes.chunk_class(chunk_class).chunk_size;
        if header.is_chunked() {
            let rest = header.stored_size(self.memory.at(handle)) as usize - header.inline_size();
            size += classes.continuations_size(chunk_class, rest);
        }
        u32::try_from(size).unwrap_or(u32::MAX)
    }

    /// Bytes of value that a continuation chunk can hold.
    #[inline]
    pub(crate) fn room_of(&self, continuation: ItemHandle) -> usize {
        let chunk_class = Slabs::chunk_class_of(&self.memory, continuation);
        self.common.classes.continuation_room(chunk_class)
    }

    /// Prepares a walk through the continuation chunks of an item.
    #[inline(never)]
    pub(crate) fn prefetch_chain(&self, head: ItemHandle) {
        let chunk = self.memory.at(head);
        let header = ItemHeader::read(chunk);
        let first = header.first_continuation(chunk);
        if !first.is_none() {
            self.slabs
                .prefetch_chain(&self.memory, head, first, header.stored_size(chunk));
        }
    }
}
