//! Structural invariants of a shard, checked in tests.

use std::collections::HashSet;

use larder_base::uptime::Uptime;

use crate::compress::census::CompressedCensus;
use crate::item;
use crate::item::{ChunkKind, ItemHeader, Queue, State};
use crate::memory::arena::ItemHandle;
use crate::memory::slab::Slabs;
use crate::shard::Shard;

impl Shard {
    pub(crate) fn check(&self) {
        self.check_shard_expiry();
        let mut queued = HashSet::new();
        let mut flushed = (0, 0);
        let mut replicas = 0;
        let mut flushed_replicas = 0;
        let mut compressed = 0;
        let mut saved = 0;
        let mut census = CompressedCensus::new(self.items.classes().max());
        for chunk_class in self.items.chunk_class_ids() {
            let queues = self.items.queues(chunk_class);
            let mut requested = 0;
            for queue in Queue::ALL {
                let mut count = 0;
                let mut before = ItemHandle::NONE;
                let mut handle = queues.head(queue);
                while !handle.is_none() {
                    let chunk = self.items.chunk(handle);
                    let header = ItemHeader::read(chunk);
                    assert_eq!(item::kind_of(chunk), ChunkKind::Linked);
                    assert_eq!(header.queue(), queue);
                    if self.policy.keeps_permanent_items() {
                        let expiry = header.expiry(chunk);
                        assert_eq!(self.entry_queue.of(expiry, Uptime::MIN), queue);
                    }
                    assert_eq!(header.prev, before);
                    assert_eq!(self.items.chunk_class_of(handle), chunk_class);
                    assert!(queued.insert(handle), "an item is queued twice");
                    let size = self.items.logical_size(&header, chunk);
                    requested += size;
                    replicas += u64::from(header.is_replica());
                    if self.is_flushed_by_flush_all(&header) {
                        flushed = (flushed.0 + 1, flushed.1 + size);
                        flushed_replicas += u64::from(header.is_replica());
                    }
                    if header.has(State::COMPRESSED) {
                        assert!(self.can_decompress(handle, &header));
                        assert!(
                            !header.is_chunked() || header.block_layout(chunk).is_some(),
                            "a small compressed value has continuation chunks"
                        );
                        compressed += 1;
                        saved += u64::from(header.plain_size(chunk) - header.stored_size(chunk));
                        let entry = self.items.census_entry(handle);
                        assert!(self.compression.census().may_host(entry.host, entry.class));
                        census.add(&entry);
                    }
                    self.check_continuations(handle);
                    let slot = self.items.slot_of(self.items.hash_at(handle), handle);
                    assert!(slot.is_some(), "a queued item is not in the index");
                    count += 1;
                    before = handle;
                    handle = header.next;
                }
                assert_eq!(queues.tail(queue), before);
                assert_eq!(queues.count(queue), count);
            }
            assert_eq!(self.stats[chunk_class].mem_requested, requested);
        }
        assert_eq!(queued.len(), self.items.index().len());
        assert_eq!(self.flushes.unfreed_items(), flushed);
        assert_eq!(self.compression.item_count(), compressed);
        assert_eq!(self.compression.saved_bytes(), saved);
        self.check_replica_counts(replicas, flushed_replicas);
        for class in 0..=self.items.classes().max() {
            assert_eq!(self.compression.census().owned(class), census.owned(class));
            assert_eq!(
                self.compression.census().hosted(class),
                census.hosted(class)
            );
        }
        self.check_pages();
    }

    fn check_continuations(&self, head: ItemHandle) {
        let chunk = self.items.chunk(head);
        let header = ItemHeader::read(chunk);
        let chunk_class = self.items.chunk_class_of(head);
        let mut capacity = header.inline_size();
        let mut before = head;
        let mut continuation = header.first_continuation(chunk);
        while !continuation.is_none() {
            let chunk = self.items.chunk(continuation);
            assert_eq!(item::kind_of(chunk), ChunkKind::Continuation);
            assert_eq!(item::continuation_prev(chunk), before);
            assert_eq!(item::continuation_head(chunk), head);
            let own = self.items.chunk_class_of(continuation);
            assert_eq!(self.items.classes().chunk_class(own).queued_in, chunk_class);
            capacity += self.items.room_of(continuation);
            before = continuation;
            continuation = item::continuation_next(chunk);
        }
        assert!(capacity >= header.stored_size(self.items.chunk(head)) as usize);
    }

    fn check_pages(&self) {
        for chunk_class in self.items.chunk_class_ids() {
            let mut pages = 0;
            let mut used = 0;
            let mut free = 0;
            let mut page = self.items.slabs().newest_page(chunk_class);
            while !page.is_none() {
                let mut here = 0;
                let mut chunks = self.items.chunks_of(page);
                while let Some(handle) = chunks.next(self.items.memory()) {
                    if self.items.kind_of(handle) != ChunkKind::Free {
                        here += 1;
                    }
                }
                assert_eq!(here, Slabs::used_in(self.items.memory(), page));
                let is_closed = self.items.slabs().is_closed(self.items.memory(), page);
                assert_eq!(is_closed, self.evacuated_page() == Some(page));
                if !is_closed {
                    free += u64::from(self.items.pages_of(chunk_class).capacity - here);
                }
                used += u64::from(here);
                pages += 1;
                page = Slabs::older_page(self.items.memory(), page);
            }
            assert_eq!(pages, self.items.pages_of(chunk_class).pages);
            assert_eq!(used, self.items.pages_of(chunk_class).used);
            assert_eq!(free, self.items.slabs().free_chunks(chunk_class));
        }
    }
}
