//! Removes or requeues one item, and counts that for the statistics, the horizon and replication.

use larder_base::time::{Expiry, Now};

use crate::api::{HashedKey, KeyHash, StoreEvent};
use crate::item::{self, Flag, ItemHeader, Queue};
use crate::memory::arena::ItemHandle;
use crate::miss_cause::MissCause;
use crate::shard::{FoundItem, Shard};

impl Shard {
    /// Frees an expired or flushed item by its handle.
    pub(crate) fn free_expired_at(&mut self, handle: ItemHandle, header: ItemHeader) {
        if let Some((hash, found)) = self.items.find_at(handle, header) {
            self.free_expired(hash, found);
        }
    }

    /// Evicts an item that could not be given its new expiry because memory is full. It must not
    /// outlive that expiry.
    #[cold]
    pub(crate) fn evict_after_failed_touch(&mut self, key: &HashedKey<'_>, now: Now) {
        if let Ok(found) = self.find_or_reclaim(key, now) {
            self.evict(found.handle, now);
        }
    }

    /// Records for `watch evictions` that a value has left memory.
    pub(crate) fn record_eviction_event(
        &mut self,
        handle: ItemHandle,
        flash_bucket: Option<u8>,
        now: Now,
    ) {
        self.record(|shard| {
            let chunk = shard.items.chunk(handle);
            let header = ItemHeader::read(chunk);
            StoreEvent::Evicted {
                key: header.key(chunk).into(),
                fetched: header.is(Flag::FETCHED),
                ttl_s: header.expiry(chunk).ttl_s(now),
                idle_s: shard.items.idle_s(&header, now.uptime()),
                class: shard
                    .items
                    .classes()
                    .class_of(shard.items.logical_size(&header, chunk)),
                value_size: header.plain_size(chunk),
                flash_bucket,
            }
        });
    }

    pub(crate) fn evict(&mut self, handle: ItemHandle, now: Now) {
        let chunk_class = self.items.chunk_class_of(handle);
        let chunk = self.items.chunk(handle);
        let header = ItemHeader::read(chunk);
        let hash = self.items.common().hash(header.key(chunk));
        // The previous eviction of this class has prefetched the same, but with many classes that is long ago.
        self.items.prefetch_eviction(handle, &header, hash);
        let expiry = header.expiry(chunk);
        let last_use = &mut self.eviction.last_victims[chunk_class];
        *last_use = self.items.date_last_use(&header, *last_use, now);
        let idle_s = last_use.seconds_until(now.uptime());
        let stats = self.counters_mut(handle, &header);
        stats.evicted += 1;
        stats.evicted_time_s = idle_s;
        if expiry != Expiry::NEVER {
            stats.evicted_nonzero += 1;
        }
        if !header.is(Flag::FETCHED) {
            stats.evicted_unfetched += 1;
        }
        if header.is(Flag::ACTIVE) {
            stats.evicted_active += 1;
        }
        let size = self.items.memory_size(handle, &header);
        self.count_evicted_size(size);
        self.replicas.count_evicted(self.items.stamp_of(&header));
        if let Some(reads) = &mut self.reads {
            reads.record_eviction(chunk_class, header.last_use(self.items.tick(now)));
        }
        self.record_eviction_event(handle, None, now);
        if let Some(slot) = self.items.slot_of(hash, handle) {
            if self.sampling.includes(KeyHash(hash)) {
                self.record_departure(KeyHash(hash), MissCause::Evicted);
            }
            if self.items.evidence().samples(hash, size) {
                let last_use = header.last_use(self.items.tick(now));
                let class = self.items.slab_class(chunk_class);
                let evidence = self.items.evidence_mut();
                evidence.add_ghost(hash, class, size, last_use, expiry);
            }
            let found = FoundItem {
                slot,
                handle,
                header,
            };
            self.remove(hash, found);
        }
        self.sort_ahead_of_eviction(chunk_class, now);
    }

    /// Moves an item to the head of a queue, resets its activity, and counts the move.
    pub(crate) fn move_to_queue(&mut self, handle: ItemHandle, to: Queue) {
        let header = self.items.header(handle);
        // The caller usually works its way from the tail.
        self.items.memory().arena().prefetch_key(header.prev);
        let from = header.queue();
        self.change_queue(handle, to);
        item::set_flag(self.items.header_mut(handle), Flag::ACTIVE, false);
        let stats = self.counters_mut(handle, &header);
        match to {
            _ if from == to => stats.moves_within_lru += 1,
            Queue::Warm => stats.moves_to_warm += 1,
            Queue::Cold => stats.moves_to_cold += 1,
            Queue::Hot | Queue::Temp => {}
        }
    }
}
