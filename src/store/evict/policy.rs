//! Eviction policies: which item of a chunk class is evicted next.
//!
//! A policy only orders the old items (see `horizon.rs`). Start reading at [`Shard::try_evict_one`].

use super::EVICTION_ORDER;
use crate::store::config::LruPolicy;
use crate::store::item::{Flag, ItemHeader, Queue, State};
use crate::store::memory::arena::ItemHandle;
use crate::store::memory::ids::ChunkClassId;
use crate::store::shard::{Evict, Shard};
use crate::store::uptime::Uptime;
use crate::time::Now;

/// Maximum items examined at an LRU tail to find one to evict.
const TAIL_ITEMS_MAX: usize = 50;

/// Sample size from which `volatile-ttl` picks the item that expires first.
const VOLATILE_ITEMS_MAX: usize = 16;

impl Shard {
    /// Evicts one item of a chunk class according to the policy. Recently hit items at the tail move to another queue
    /// instead.
    pub(crate) fn try_evict_one(
        &mut self,
        chunk_class: ChunkClassId,
        evict: Evict,
        now: Now,
    ) -> bool {
        match self.lru.policy {
            LruPolicy::VolatileTtl => self.try_evict_volatile_ttl(chunk_class, evict, now),
            LruPolicy::S3Fifo if self.lru.segmented => {
                self.try_evict_s3fifo(chunk_class, evict, now)
            }
            // memcached's policy: evicts COLD's tail, unless it was hit.
            LruPolicy::Segmented | LruPolicy::NoEviction | LruPolicy::S3Fifo => EVICTION_ORDER
                .into_iter()
                .any(|queue| self.try_evict_from(chunk_class, queue, evict, now)),
        }
    }

    /// Whether the policy treats the items in WARM as more useful than all others.
    pub(super) fn evicts_warm_last(&self) -> bool {
        self.lru.policy == LruPolicy::Segmented
    }

    /// Like [`Self::try_evict_one`], but leaves WARM alone if the policy evicts from it last.
    pub(super) fn try_evict_before_warm(
        &mut self,
        chunk_class: ChunkClassId,
        evict: Evict,
        now: Now,
    ) -> bool {
        if !self.evicts_warm_last() {
            return self.try_evict_one(chunk_class, evict, now);
        }
        self.try_evict_from(chunk_class, Queue::Cold, evict, now)
            || self.try_evict_from(chunk_class, Queue::Hot, evict, now)
    }

    /// S3-FIFO: evicts from HOT if it exceeds its share and its tail was not hit, otherwise from
    /// WARM, where a hit gives an item another round. COLD has items only after a change of the
    /// policy.
    fn try_evict_s3fifo(&mut self, chunk_class: ChunkClassId, evict: Evict, now: Now) -> bool {
        // This terminates because an active item at a tail is moved away and loses its active flag.
        for _ in 0..4 * TAIL_ITEMS_MAX {
            let queues = &self.queues[chunk_class];
            let hot = u64::from(queues.count(Queue::Hot)) * 100;
            let part = u64::from(queues.total()) * u64::from(self.lru.hot_percent / 2);
            let queue = if queues.count(Queue::Cold) > 0 {
                Queue::Cold
            } else if hot > part || queues.count(Queue::Warm) == 0 {
                Queue::Hot
            } else {
                Queue::Warm
            };
            let tail = queues.tail(queue);
            if tail.is_none() {
                return false;
            }
            let chunk = self.memory.at(tail);
            let header = ItemHeader::read(chunk);
            let hit = header.is(Flag::ACTIVE) || queue == Queue::Hot && header.is(Flag::FETCHED);
            if self.is_dead(&header, chunk, now) && !header.has(State::PINNED) {
                self.free_expired_at(tail, header);
                return true;
            } else if hit || header.has(State::PINNED) {
                self.move_to_queue(tail, Queue::Warm);
            } else if self.must_keep(tail, &header, evict, now) {
                // The rest of this queue is probably recent too, but another queue may have an old item.
                let mut queues = EVICTION_ORDER.into_iter();
                return queues.any(|queue| self.try_evict_from(chunk_class, queue, evict, now));
            } else {
                if queue == Queue::Hot {
                    let hash = self.hash_at(tail);
                    self.eviction.ghosts.remember(hash);
                }
                self.evict(chunk_class, tail, now);
                return true;
            }
        }
        false
    }

    /// Evicts an item with a TTL. If this chunk class has none, it prefers to wait for a page of such items from
    /// another class. Evicting an item without a TTL is the last resort. HOT and TEMP are searched too, because they
    /// still hold items shortly after a policy change.
    fn try_evict_volatile_ttl(
        &mut self,
        chunk_class: ChunkClassId,
        evict: Evict,
        now: Now,
    ) -> bool {
        [Queue::Cold, Queue::Temp, Queue::Hot]
            .into_iter()
            .any(|queue| self.try_evict_soonest(chunk_class, queue, now))
            || !self.keeps_permanent_items(evict)
                && self.try_evict_from(chunk_class, Queue::Warm, evict, now)
    }

    /// Samples items at the tail of a queue and evicts the one that expires first. The other sampled items move to the
    /// head, so that the next call samples different ones. Returns false if no sampled item has a TTL.
    fn try_evict_soonest(&mut self, chunk_class: ChunkClassId, queue: Queue, now: Now) -> bool {
        let mut soonest: Option<(Uptime, ItemHandle)> = None;
        let mut next = self.queues[chunk_class].tail(queue);
        // Pinned items cannot be evicted, so extend the sample by their number.
        for _ in 0..VOLATILE_ITEMS_MAX + self.transfers.pin_count() {
            if next.is_none() {
                break;
            }
            let handle = next;
            let chunk = self.memory.at(handle);
            let header = ItemHeader::read(chunk);
            next = header.prev;
            if let Some(end) = Uptime::of_expiry(self.expiry_with_grace(&header, chunk))
                && !header.has(State::PINNED)
                && soonest.is_none_or(|(earliest, _)| end < earliest)
            {
                soonest = Some((end, handle));
            }
            let entry_queue = self.entry_queue.of(header.expiry(chunk), now.uptime());
            self.change_queue(handle, entry_queue);
        }
        if let Some((_, handle)) = soonest {
            self.evict(chunk_class, handle, now);
        }
        soonest.is_some()
    }

    /// Where an item goes that was hit before it reached the tail of `queue`.
    fn queue_after_hit(&self, queue: Queue) -> Queue {
        if self.lru.segmented {
            Queue::Warm
        } else {
            queue
        }
    }

    /// Whether the search for a victim ends at this item. It is recent without having been hit in its queue, so the
    /// items behind it have arrived even later.
    pub(super) fn ends_search(&self, header: &ItemHeader) -> bool {
        let queue = header.queue();
        let was_hit = header.is(Flag::ACTIVE)
            || header.is(Flag::FETCHED) && queue != self.queue_after_hit(queue);
        !was_hit
    }

    /// Evicts from the tail of one queue. Items that were hit move on instead.
    pub(super) fn try_evict_from(
        &mut self,
        chunk_class: ChunkClassId,
        queue: Queue,
        evict: Evict,
        now: Now,
    ) -> bool {
        let next_queue = self.queue_after_hit(queue);
        let mut handle = self.queues[chunk_class].tail(queue);
        for checked in 0..TAIL_ITEMS_MAX {
            if handle.is_none() {
                return false;
            }
            let chunk = self.memory.at(handle);
            let header = ItemHeader::read(chunk);
            let mut ahead = header.prev;
            let must_keep = self.must_keep(handle, &header, evict, now);
            let is_promoted =
                header.is(Flag::ACTIVE) && self.lru.segmented && checked + 1 < TAIL_ITEMS_MAX;
            if header.has(State::PINNED) {
                self.stats[chunk_class].lru_tail_pinned += 1;
            } else if self.is_dead(&header, chunk, now) {
                self.free_expired_at(handle, header);
                return true;
            } else if must_keep && self.ends_search(&header) {
                return false;
            } else if must_keep || is_promoted {
                self.move_to_queue(handle, next_queue);
                if ahead.is_none() && queue == next_queue {
                    // The item was the head of its queue and still is, but it is no longer active.
                    ahead = handle;
                }
            } else {
                self.evict(chunk_class, handle, now);
                if !ahead.is_none() {
                    // Prefetch the index line that the next eviction will need.
                    self.index.prefetch_line(self.hash_at(ahead));
                }
                return true;
            }
            handle = ahead;
        }
        false
    }

    /// Frees an expired item near an LRU tail. Used when eviction is disabled (`-M`).
    pub(super) fn try_reclaim_expired(&mut self, chunk_class: ChunkClassId, now: Now) -> bool {
        for queue in Queue::ALL {
            let mut handle = self.queues[chunk_class].tail(queue);
            for _ in 0..TAIL_ITEMS_MAX {
                if handle.is_none() {
                    break;
                }
                let chunk = self.memory.at(handle);
                let header = ItemHeader::read(chunk);
                if self.is_dead(&header, chunk, now) && !header.has(State::PINNED) {
                    self.free_expired_at(handle, header);
                    return true;
                }
                handle = header.prev;
            }
        }
        false
    }
}
