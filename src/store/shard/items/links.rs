//! What refers to a shard's items: the index and the queues.

use super::super::FoundItem;
use super::Items;
use crate::index::scan::ScanCursor;
use crate::index::{Index, Slot};
use crate::item::{ItemHeader, Queue};
use crate::memory::arena::ItemHandle;
use crate::memory::ids::{ChunkClassId, PageId};
use crate::policy::queues::Queues;
use crate::progress::Progress;

impl Items {
    #[inline(always)]
    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    #[inline(always)]
    pub(crate) fn index_mut(&mut self) -> &mut Index {
        &mut self.index
    }

    /// Finds the index slot of an item by its handle.
    pub(crate) fn slot_of(&self, hash: u64, handle: ItemHandle) -> Option<Slot> {
        self.index
            .find(hash, |candidate| candidate == handle)
            .map(|(slot, _)| slot)
    }

    /// Finds a linked item in the index. Returns it with the hash of its key.
    #[inline(always)]
    pub(crate) fn find_at(
        &self,
        handle: ItemHandle,
        header: ItemHeader,
    ) -> Option<(u64, FoundItem)> {
        let hash = self.hash_at(handle);
        let slot = self.slot_of(hash, handle)?;
        Some((
            hash,
            FoundItem {
                slot,
                handle,
                header,
            },
        ))
    }

    pub(crate) fn hash_at(&self, handle: ItemHandle) -> u64 {
        self.common.hash_at(&self.memory, handle)
    }

    /// Prefetches what refers to an item that is about to be moved or freed: its neighbours and its index line.
    #[inline]
    pub(crate) fn prefetch_references(&self, handle: ItemHandle, header: &ItemHeader) {
        self.memory.arena().prefetch_links(header.next);
        self.memory.arena().prefetch_links(header.prev);
        self.index.prefetch_line(self.hash_at(handle));
    }

    /// Visits the items of the next bucket of a scan that is in this shard. See [`Index::scan`].
    pub(crate) fn scan_bucket(
        &self,
        cursor: &mut ScanCursor,
        visit: impl FnMut(ItemHandle),
    ) -> Progress {
        self.index
            .scan(cursor, |handle| self.hash_at(handle), visit)
    }

    pub(crate) fn add_bucket_page(&mut self, page: PageId) {
        let page = self
            .index
            .prefer_suspended_page(&self.common.pool, &mut self.memory, page);
        self.index.add_bucket_page(&mut self.memory, page);
    }

    pub(crate) fn add_overflow_page(&mut self, page: PageId) {
        let page = self
            .index
            .prefer_suspended_page(&self.common.pool, &mut self.memory, page);
        self.index.add_overflow_page(&mut self.memory, page);
    }

    pub(crate) fn split_bucket(&mut self) {
        self.index
            .split(|handle| self.common.hash_at(&self.memory, handle));
    }

    pub(crate) fn try_grow_empty_index(&mut self, buckets: u32) -> bool {
        let take = |memory: &mut _| self.common.pool.take(memory);
        self.index.try_grow_empty(&mut self.memory, buckets, take)
    }

    pub(crate) fn shrink_index(&mut self) -> Progress {
        let hash_of = |memory: &_, handle| self.common.hash_at(memory, handle);
        self.index
            .shrink_step(&self.common.pool, &mut self.memory, hash_of)
    }

    #[inline(always)]
    pub(crate) fn queues(&self, chunk_class: ChunkClassId) -> &Queues {
        &self.queues[chunk_class]
    }

    pub(crate) fn queues_mut(&mut self, chunk_class: ChunkClassId) -> &mut Queues {
        &mut self.queues[chunk_class]
    }

    #[inline(always)]
    pub(crate) fn enqueue(&mut self, chunk_class: ChunkClassId, queue: Queue, handle: ItemHandle) {
        self.queues[chunk_class].push(&mut self.memory, queue, handle);
    }

    #[inline(always)]
    pub(crate) fn dequeue(&mut self, chunk_class: ChunkClassId, handle: ItemHandle) {
        self.queues[chunk_class].unlink(&mut self.memory, handle);
    }

    #[inline(always)]
    pub(crate) fn move_to_queue(&mut self, handle: ItemHandle, to: Queue) {
        let chunk_class = self.chunk_class_of(handle);
        let queues = &mut self.queues[chunk_class];
        queues.unlink(&mut self.memory, handle);
        queues.push(&mut self.memory, to, handle);
    }

    /// Must be called after an item was copied to another chunk.
    pub(crate) fn replace_in_queue(
        &mut self,
        chunk_class: ChunkClassId,
        from: ItemHandle,
        to: ItemHandle,
    ) {
        self.queues[chunk_class].moved(&mut self.memory, from, to);
    }

    /// See [`Queues::sort_after`].
    pub(crate) fn sort_after(&mut self, id: ChunkClassId, handle: ItemHandle, older: ItemHandle) {
        self.queues[id].sort_after(&mut self.memory, handle, older);
    }

    /// See [`Queues::visit_next`].
    pub(crate) fn visit_next(
        &mut self,
        chunk_class: ChunkClassId,
        queue: Queue,
    ) -> Option<ItemHandle> {
        self.queues[chunk_class].visit_next(&self.memory, queue)
    }
}
