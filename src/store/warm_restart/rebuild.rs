//! Rebuilds the index and the counters of a shard from its items, after an upgrade.
//!
//! Items, queues and chains are validated before any handle in them is followed: a handle must point to a chunk of the
//! right chunk class, sizes must fit their chunk, and neighbours must be linked in both directions. Each step visits an
//! item only once, so corrupt links cannot cause an infinite loop.

use larder_base::limits::KEY_SIZE_MAX;

use super::{Corruption, SavedPage, SavedQueue, SavedShard};
use crate::item::{self, ChunkKind, ItemHeader, State};
use crate::memory::arena::ItemHandle;
use crate::memory::ids::ChunkClassId;
use crate::shard::{Items, LinkChange, Shard};

impl Shard {
    /// Completes [`Self::restore`] from the items. See [`crate::memory::slab::Slabs::adopt_page`] for `fresh_at`.
    pub(super) fn rebuild(
        &mut self,
        saved: &SavedShard,
        shards: usize,
        fresh_at: usize,
    ) -> Result<(), Corruption> {
        if !self.items.try_grow_empty_index(saved.buckets) {
            return Err(Corruption::NoMemory);
        }
        let mut linked = self.items.classes().chunk_classes().with_each(0_u64);
        let mut continuations = 0_u64;
        // Adopt all pages first, because the chunks of a large value may be in any of them.
        for page in &saved.pages {
            let counts = self
                .items
                .adopt_page(page.chunk_class, page.page, fresh_at)
                .ok_or(Corruption::Item)?;
            linked[page.chunk_class] += u64::from(counts.linked);
            continuations += u64::from(counts.continuations);
        }
        for page in &saved.pages {
            let claimed = self.restore_page(page, shards)?;
            continuations = u64::checked_sub(continuations, claimed).ok_or(Corruption::Chain)?;
        }
        if continuations != 0 {
            return Err(Corruption::Chain);
        }
        for queue in &saved.queues {
            let linked = &mut linked[queue.chunk_class];
            self.items.restore_queue(queue)?;
            *linked = linked
                .checked_sub(u64::from(queue.count))
                .ok_or(Corruption::Chain)?;
        }
        // Every item must be in exactly one queue.
        if linked.iter().any(|left| *left != 0) {
            return Err(Corruption::Chain);
        }
        Ok(())
    }

    /// Validates the items of a page and adds them to the index. Returns the total number of continuation chunks that
    /// belong to these items.
    fn restore_page(&mut self, page: &SavedPage, shards: usize) -> Result<u64, Corruption> {
        let mut continuations = 0;
        let mut chunks = self.items.chunks_of(page.page);
        while let Some(handle) = chunks.next(self.items.memory()) {
            let chunk = self.items.chunk(handle);
            if item::kind_of(chunk) != ChunkKind::Linked {
                continue;
            }
            let header = ItemHeader::read(chunk);
            continuations += self
                .items
                .validate_item(handle, &header, page.chunk_class)?;
            let chunk = self.items.chunk(handle);
            let hash = self.items.common().hash(header.key(chunk));
            if crate::shard_of(hash, shards) != self.items.shard_number() as usize {
                return Err(Corruption::Item);
            }
            let expiry = header.expiry(chunk);
            self.items.record_expiry(handle, expiry);
            if header.has(State::COMPRESSED) {
                if !self.can_decompress(handle, &header) {
                    return Err(Corruption::Item);
                }
                self.count_compressed(handle, LinkChange::Linked);
            }
            let chunk = self.items.chunk(handle);
            let size = self.items.logical_size(&header, chunk);
            self.stats[page.chunk_class].mem_requested += size;
            if self.is_flushed_by_flush_all(&header) {
                self.flushes.count_flushed_item(size);
            }
            if header.has(State::ON_FLASH) {
                self.flash.record_restored_stub();
            }
            self.items.index_restored_item(hash, handle)?;
        }
        Ok(continuations)
    }
}

impl Items {
    /// Adds an item to the index. If the index needs more memory, takes a free page and never evicts.
    fn index_restored_item(&mut self, hash: u64, handle: ItemHandle) -> Result<(), Corruption> {
        if !self.index_mut().insert(hash, handle) {
            let page = self.take_page();
            let page = page.ok_or(Corruption::NoMemory)?;
            self.add_overflow_page(page);
            if !self.index_mut().insert(hash, handle) {
                return Err(Corruption::NoMemory);
            }
        }
        Ok(())
    }

    /// Checks that an item fits its chunk. For a large value, also checks that its continuation chunks belong to
    /// this item. Returns the number of continuation chunks.
    fn validate_item(
        &self,
        handle: ItemHandle,
        header: &ItemHeader,
        chunk_class: ChunkClassId,
    ) -> Result<u64, Corruption> {
        let shape = self.classes().chunk_class(chunk_class);
        let is_whole = (1..=KEY_SIZE_MAX).contains(&header.key_size())
            && header.value_at() + header.inline_size() <= shape.chunk_size
            && shape.queued_in == chunk_class
            && !header.has(State::PINNED)
            && !header.is_replica();
        if !is_whole {
            return Err(Corruption::Item);
        }
        if !header.is_chunked() {
            return Ok(0);
        }
        if !shape.chunked || !header.has_expiry() || !header.has_cas_room() {
            return Err(Corruption::Item);
        }
        let chunk = self.chunk(handle);
        let value_size = header.stored_size(chunk) as usize;
        let rest = value_size.checked_sub(header.inline_size());
        let rest = rest.filter(|rest| *rest > 0).ok_or(Corruption::Item)?;
        let mut room = 0;
        let mut count = 0;
        let mut before = handle;
        let mut continuation = header.first_continuation(chunk);
        while room < rest {
            let mut classes = self.classes().continuation_classes(chunk_class);
            if !classes.any(|id| self.is_chunk(continuation, id)) {
                return Err(Corruption::Chain);
            }
            room += self.room_of(continuation);
            count += 1;
            let chunk = self.chunk(continuation);
            let is_ours = item::kind_of(chunk) == ChunkKind::Continuation
                && item::continuation_prev(chunk) == before
                && item::continuation_head(chunk) == handle;
            if !is_ours {
                return Err(Corruption::Chain);
            }
            before = continuation;
            continuation = item::continuation_next(chunk);
        }
        if !continuation.is_none() {
            return Err(Corruption::Chain);
        }
        Ok(count)
    }

    /// Validates a queue from its head. Every item must link back, so none is visited twice.
    fn restore_queue(&mut self, saved: &SavedQueue) -> Result<(), Corruption> {
        let queue = saved.queue()?;
        if self.queues(saved.chunk_class).count(queue) != 0 {
            return Err(Corruption::Description);
        }
        let mut before = ItemHandle::NONE;
        let mut handle = ItemHandle(saved.head);
        for _ in 0..saved.count {
            if !self.is_chunk(handle, saved.chunk_class) {
                return Err(Corruption::Chain);
            }
            let chunk = self.chunk(handle);
            let header = ItemHeader::read(chunk);
            let is_next = item::kind_of(chunk) == ChunkKind::Linked
                && header.queue() == queue
                && header.prev == before;
            if !is_next {
                return Err(Corruption::Chain);
            }
            before = handle;
            handle = header.next;
        }
        if !handle.is_none() || before != ItemHandle(saved.tail) || saved.count == 0 {
            return Err(Corruption::Chain);
        }
        self.adopt_queue(saved)
    }
}
