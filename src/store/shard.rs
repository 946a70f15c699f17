//! Shard: a partition of the keyspace with its own index, pages and queues.
//!
//! All of this code runs under the shard lock. This file defines the struct and the helpers that all features share,
//! such as linking and freeing items. The features add their own `impl Shard` blocks.

use std::hash::{BuildHasher, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use ahash::RandomState;
use slab::Slab;

use super::api::{SlabCounters, StoreCounters, StoreEvent};
use super::compress::census::{CensusEntry, CompressedCensus};
use super::compress::state::{ColdWalk, Dictionaries};
use super::config::{BalanceConfig, GraceConfig, LruConfig, LruPolicy};
use super::evict::lru::{EntryQueue, Ghosts, Queues};
use super::evict::size_weights::SizeWeights;
use super::flash::FlashPages;
use super::flush::marks::FlushMarks;
use super::flush::prefixes::PrefixFlushes;
use super::index::{Index, Slot};
use super::item::{self, ChunkKind, Flag, ItemHeader, Mark, Queue};
use super::memory::arena::{ItemHandle, ShardMemory};
use super::memory::classes::Classes;
use super::memory::ids::{ByChunkClass, ChunkClassId, ChunkClassIds, PageId};
use super::memory::page_pool::Pool;
use super::memory::slab::{ChunksOf, Slabs};
use super::ops::upload_state::Uploads;
use super::sizing::simulation::AccessSample;
use super::stampede::computing_clients::ComputingClients;
use super::uptime::Uptime;
use crate::time::{Expiry, Now};

/// Maximum number of buffered events. Further events are dropped and counted.
pub(super) const EVENT_COUNT_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct Common {
    pub(super) classes: Classes,
    pub(super) pool: Pool,
    pub(super) hasher: RandomState,
    pub(super) shard_count: u16,
    /// Evict live items when memory is full.
    pub(super) evict: bool,
    /// Record events for `watch`.
    pub(super) record: AtomicBool,
    /// Empty without a flash tier.
    pub(super) flash: OnceLock<Arc<FlashPages>>,
    pub(super) prefixes: PrefixFlushes,
}

impl Common {
    /// Each shard's share of the memory limit, in bytes.
    pub(super) fn memory_per_shard(&self) -> u64 {
        let pages = u64::from(self.pool.state().limit);
        pages * self.pool.page_size() / u64::from(self.shard_count)
    }

    #[inline]
    pub(super) fn hash(&self, key: &[u8]) -> u64 {
        hash_of(&self.hasher, key)
    }
}

#[inline]
pub(super) fn hash_of(state: &RandomState, key: &[u8]) -> u64 {
    let mut hasher = state.build_hasher();
    hasher.write(key);
    hasher.finish()
}

#[derive(Debug)]
pub(super) struct Shard {
    pub(super) number: u32,
    pub(super) common: Arc<Common>,
    pub(super) memory: ShardMemory,
    pub(super) index: Index,
    pub(super) slabs: Slabs,
    pub(super) queues: ByChunkClass<Queues>,
    pub(super) stats: ByChunkClass<SlabCounters>,
    pub(super) totals: StoreCounters,
    /// The shard's write counter. Each write increments it, and stores the result in the item as its serial number.
    pub(super) serial: u64,
    /// The value of `serial` after items were restored at startup.
    pub(super) restored_serial: u64,
    pub(super) flushes: FlushMarks,
    pub(super) lru: LruConfig,
    pub(super) entry_queue: EntryQueue,
    pub(super) balance: BalanceConfig,
    /// `None` if no grace period is configured.
    pub(super) grace: Option<Arc<GraceConfig>>,
    /// The clients that are recomputing items in their grace period, keyed by the item's serial number.
    pub(super) computed: Vec<(u32, ComputingClients)>,
    pub(super) size_weights: SizeWeights,
    /// The dictionaries of compressed values.
    pub(super) dictionaries: Dictionaries,
    pub(super) census: CompressedCensus,
    pub(super) cold: ColdWalk,
    pub(super) pins: Slab<PinState>,
    pub(super) uploads: Uploads,
    /// A chunk class that can probably give up a page without evicting anything. This hint is updated when a chunk is
    /// freed.
    pub(super) spare_chunk_class: Option<ChunkClassId>,
    /// The page that is being drained.
    pub(super) drain: Option<PageDrain>,
    /// The page whose drain last failed, because one of its items could not be moved.
    pub(super) stuck_page: PageId,
    /// A page that was freed for a request that ran out of memory. It is held until that request is retried.
    pub(super) held_page: Option<PageId>,
    pub(super) events: Vec<StoreEvent>,
    pub(super) events_lost: u64,
    /// Sampled accesses for the simulation in `sizing/mod.rs`.
    pub(super) sampling: AccessSample,
    pub(super) sweep: Sweep,
    /// The chunk class that the last search chose to take a page from, and how long its next eviction candidates had
    /// been idle at that time. Cached to avoid repeating the search.
    pub(super) stalest_chunk_class: Option<(ChunkClassId, u32)>,
    pub(super) search_backoffs: ByChunkClass<SearchBackoff>,
    /// Recently evicted keys, for policies that need them.
    pub(super) ghosts: Ghosts,
    /// A warm restart has restored items whose value is on flash.
    pub(super) restored_references: bool,
    #[cfg(any(test, fuzzing))]
    pub(super) hostile: Option<super::testing::hostile::HostileAllocator>,
}

/// A chunk class that needs memory searches for a class with older items, to take a page from it. If it finds none,
/// this backoff delays its next search.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SearchBackoff {
    pub(super) until_serial: u64,
    /// How long the searching class's own eviction candidates had been idle when the search failed.
    pub(super) idle_s: u32,
}

/// An item found in the index.
#[derive(Clone, Copy, Debug)]
pub(super) struct FoundItem {
    pub(super) slot: Slot,
    pub(super) handle: ItemHandle,
    pub(super) header: ItemHeader,
}

/// Why a shard could not allocate memory for an item.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
// As wide as an `ItemHandle`, so that a `Result` of the two is returned in two registers.
#[repr(u32)]
pub(super) enum AllocError {
    /// The shard could not free any memory. Another shard may have a page to give.
    OutOfMemory,
    /// A page is being emptied, which takes too long to finish under the lock. The caller must unlock and retry.
    PagePending,
    /// No memory is free, and the caller has passed [`Evict::No`].
    WouldEvict,
    /// The item exceeds the item size limit, or it is compressed and does not fit into one chunk.
    TooLarge,
}

/// What happened to an item whose counters are being updated.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum LinkChange {
    Linked,
    Unlinked,
}

/// Whether live items may be evicted to make room.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Evict {
    Yes,
    No,
}

/// A page that is being drained.
#[derive(Clone, Copy, Debug)]
pub(super) struct PageDrain {
    pub(super) chunk_class: ChunkClassId,
    /// The chunks that were not visited yet.
    pub(super) chunks: ChunksOf,
    pub(super) purpose: DrainPurpose,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum PageTarget {
    /// The page goes to the first request that needs one.
    Request,
    Pool,
    SlabClass(u8),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct DrainPurpose {
    pub(super) to: PageTarget,
    /// With [`Evict::No`], the drain is cancelled if there is no free chunk to move an item to.
    pub(super) evict: Evict,
}

impl DrainPurpose {
    /// A request needs memory.
    pub(super) const NEED: Self = Self {
        to: PageTarget::Request,
        evict: Evict::Yes,
    };
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::store) enum DrainStep {
    /// This page is free and in no chunk class.
    Emptied(PageId),
    /// The page was given to [`DrainPurpose::to`].
    Moved,
    /// There is more to do.
    Unfinished,
    /// No page is being drained, or the drain was cancelled.
    Idle,
}

/// Position in a value that is being sent.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct PinState {
    pub(super) head: ItemHandle,
    /// The chunk with the next byte.
    pub(super) chunk: ItemHandle,
    pub(super) offset: usize,
    /// Bytes left in that chunk.
    pub(super) left: usize,
}

/// Progress of the maintenance of a shard.
#[derive(Debug, Default)]
pub(in crate::store) struct Sweep {
    pub(super) chunk_class: ChunkClassId,
    /// The next page to sweep. [`PageId::NONE`] means the first page of the chunk class.
    pub(super) page: PageId,
    /// Progress within that page, if it is partly swept.
    pub(super) partial: Option<Partial>,
    /// How many flash pages had been dropped at the start of this pass, and at the start of the last completed pass. If
    /// the counts differ, some items have lost their values. This pass then visits every memory page to find them.
    pub(super) flash_drops_at_start: u64,
    pub(super) flash_drops: u64,
    pub(super) passes: u64,
    /// Bitmask of the slab classes in which the sweep must visit every item, as for `lru_crawler crawl`. In other
    /// classes it skips pages in which nothing has expired.
    pub(super) forced: u64,
    pub(super) forced_checked: u64,
    pub(super) forced_reclaimed: u64,
    /// The chunk class whose LRU queues will be balanced next, and the number of classes left in this round.
    pub(super) juggled: ChunkClassId,
    pub(super) to_juggle: usize,
}

/// A page whose sweep is not finished.
#[derive(Clone, Copy, Debug)]
pub(super) struct Partial {
    pub(super) chunks: ChunksOf,
    /// The earliest expiry in the page header when the sweep of the page started.
    pub(super) header_expiry: Uptime,
    /// The earliest expiry of the visited items.
    pub(super) earliest: Uptime,
}

impl Shard {
    /// Takes one page for the index. `None` if the pool has none.
    pub(super) fn new(
        number: u32,
        common: &Arc<Common>,
        mut memory: ShardMemory,
        lru: LruConfig,
        balance: BalanceConfig,
    ) -> Option<Self> {
        let page = common.pool.take(&mut memory)?;
        let index = Index::new(&mut memory, page)?;
        let chunk_classes = common.classes.chunk_classes();
        let page_size = memory.arena().page_size();
        Some(Self {
            number,
            slabs: Slabs::new(
                chunk_classes
                    .iter()
                    .map(|chunk_class| chunk_class.chunk_size),
                page_size,
            ),
            queues: chunk_classes.with_each(Queues::EMPTY),
            stats: chunk_classes.with_each(SlabCounters::default()),
            totals: StoreCounters::default(),
            common: Arc::clone(common),
            memory,
            index,
            serial: 0,
            restored_serial: 0,
            flushes: FlushMarks::default(),
            lru,
            entry_queue: EntryQueue::new(&lru),
            balance,
            grace: None,
            computed: Vec::new(),
            size_weights: SizeWeights::new(&common.classes, balance.size_bias),
            dictionaries: Dictionaries::default(),
            census: CompressedCensus::new(common.classes.max()),
            cold: ColdWalk::new(&common.classes),
            pins: Slab::new(),
            uploads: Uploads::default(),
            spare_chunk_class: None,
            drain: None,
            stuck_page: PageId::NONE,
            held_page: None,
            events: Vec::new(),
            events_lost: 0,
            sampling: AccessSample::new(common.shard_count),
            sweep: Sweep::default(),
            stalest_chunk_class: None,
            search_backoffs: chunk_classes.with_each(SearchBackoff::default()),
            ghosts: Ghosts::default(),
            restored_references: false,
            #[cfg(any(test, fuzzing))]
            hostile: None,
        })
    }

    pub(super) fn chunk_class_ids(&self) -> ChunkClassIds {
        self.queues.ids()
    }

    pub(super) fn set_lru(&mut self, lru: LruConfig) {
        self.lru = lru;
        self.entry_queue = EntryQueue::new(&lru);
    }

    pub(super) fn set_balance(&mut self, balance: BalanceConfig) {
        if balance.size_bias != self.balance.size_bias {
            self.size_weights
                .set_bias(&self.common.classes, balance.size_bias);
        }
        self.balance = balance;
    }

    /// Reconstructs the 64-bit serial number of an item from its low half.
    #[inline]
    pub(super) fn serial_of(&self, low: u32) -> u64 {
        let serial = self.serial & !u64::from(u32::MAX) | u64::from(low);
        if serial > self.serial {
            serial.wrapping_sub(1 << 32)
        } else {
            serial
        }
    }

    #[expect(clippy::cast_possible_truncation, reason = "the low half is wanted")]
    pub(super) fn next_serial(&mut self) -> u32 {
        self.serial += 1;
        self.serial as u32
    }

    #[inline(always)]
    pub(super) fn cas_of(&self, header: &ItemHeader, chunk: &[u8]) -> u64 {
        if !self.common.classes.has_cas() {
            return 0;
        }
        header
            .assigned_cas(chunk)
            .unwrap_or_else(|| self.serial_of(header.serial))
    }

    /// Frees an expired or flushed item and counts it.
    pub(super) fn free_expired(&mut self, hash: u64, found: FoundItem) {
        self.record_flushed_item(hash, &found.header);
        // `store_expired` counts items that had already expired when they were stored. They are counted here, when they
        // are freed, so that a set needs no extra check.
        let expiry = self.expiry_at(found.handle, &found.header);
        self.totals.store_expired += u64::from(expiry == Expiry::PAST_DATE);
        let stats = self.counters_of(found.handle, &found.header);
        stats.reclaimed += 1;
        if !found.header.is(Flag::FETCHED) {
            stats.expired_unfetched += 1;
        }
        self.remove(hash, found);
    }

    /// Removes an item from index and queue, and frees it.
    pub(super) fn remove(&mut self, hash: u64, found: FoundItem) {
        self.index.remove(hash, found.slot);
        self.unlink(found.handle);
    }

    /// Finds the index slot of an item by its handle.
    pub(super) fn slot_of(&self, hash: u64, handle: ItemHandle) -> Option<Slot> {
        self.index
            .find(hash, |candidate| candidate == handle)
            .map(|(slot, _)| slot)
    }

    /// Finds a linked item in the index. Returns it with the hash of its key.
    #[inline(always)]
    pub(super) fn find_at(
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

    pub(super) fn hash_at(&self, handle: ItemHandle) -> u64 {
        let chunk = self.memory.at(handle);
        self.common.hash(ItemHeader::read(chunk).key(chunk))
    }

    pub(super) fn logical_size(&self, header: &ItemHeader, chunk: &[u8]) -> u64 {
        item::logical_size(
            header.key_size(),
            header.plain_size(chunk),
            header.client_flags(chunk),
            self.common.classes.has_cas(),
        )
    }

    /// Total size of an item's chunks, in bytes.
    pub(super) fn memory_size(&self, handle: ItemHandle, header: &ItemHeader) -> u32 {
        let chunk_class = Slabs::chunk_class_of(&self.memory, handle);
        let mut chunks = 1;
        if header.is_chunked() {
            let rest = header.stored_size(self.memory.at(handle)) as usize - header.inline_size();
            chunks += rest.div_ceil(self.common.classes.piece_room(chunk_class));
        }
        let size = chunks * self.common.classes.chunk_class(chunk_class).chunk_size;
        u32::try_from(size).unwrap_or(u32::MAX)
    }

    /// Removes an item from its queue and frees its chunks. It must already be out of the index. An item that is being
    /// sent is only detached, and is freed when it is unpinned.
    pub(super) fn unlink(&mut self, handle: ItemHandle) {
        let chunk_class = Slabs::chunk_class_of(&self.memory, handle);
        let chunk = self.memory.at(handle);
        let header = ItemHeader::read(chunk);
        let size = self.logical_size(&header, chunk);
        if header.has(Mark::ON_FLASH) {
            self.count_on_flash(handle, &header, LinkChange::Unlinked);
        }
        if header.has(Mark::COMPRESSED) {
            self.count_compressed(handle, LinkChange::Unlinked);
        }
        self.stats[chunk_class].mem_requested -= size;
        if self.is_flushed_by_flush_all(&header) {
            self.flushes.count_freed(size);
        }
        self.queues[chunk_class].unlink(&mut self.memory, handle);
        if header.has(Mark::PINNED) {
            item::set_kind(self.memory.item_header_mut(handle), ChunkKind::Detached);
        } else {
            self.free_chunks(handle);
        }
    }

    /// Frees a detached item with all of its chunks. This is not done incrementally, because a piece takes only about
    /// 50 ns and half-freed values are a source of bugs in page moves.
    pub(super) fn free_chunks(&mut self, head: ItemHandle) {
        let chunk = self.memory.at(head);
        let pieces = ItemHeader::read(chunk).first_piece(chunk);
        self.free_chunk(head);
        self.free_pieces(pieces);
    }

    pub(super) fn free_pieces(&mut self, first: ItemHandle) {
        let mut piece = first;
        let mut last_page = PageId::NONE;
        while !piece.is_none() {
            let page = self.memory.arena().page_of(piece);
            if page != last_page {
                let chunk_class = Slabs::chunk_class_of(&self.memory, piece);
                self.slabs.prefetch_page(&self.memory, page, chunk_class);
                last_page = page;
            }
            let next = item::piece_next(self.memory.chunk_header(piece));
            self.free_chunk(piece);
            piece = next;
        }
    }

    pub(super) fn free_chunk(&mut self, handle: ItemHandle) {
        let chunk_class = Slabs::chunk_class_of(&self.memory, handle);
        let empty = self.slabs.free(&mut self.memory, handle);
        if !self.has_spare(chunk_class) {
            return;
        }
        self.spare_chunk_class = Some(chunk_class);
        // Return an empty page only if the chunk class keeps another page's worth of free chunks.
        // Otherwise an item that is stored and deleted repeatedly would move a page each time.
        if let Some(page) = empty
            && !self.slabs.is_closed(&self.memory, page)
        {
            self.slabs.remove_page(&mut self.memory, page);
            self.common.pool.give(&mut self.memory, page);
        }
    }

    /// Whether the chunk class has at least two pages' worth of free chunks: one to keep and one to spare.
    pub(super) fn has_spare(&self, chunk_class: ChunkClassId) -> bool {
        self.slabs.free_chunks(chunk_class)
            >= 2 * u64::from(self.slabs.chunk_class(chunk_class).capacity)
    }

    pub(super) fn evicts(&self) -> bool {
        self.common.evict && self.lru.policy != LruPolicy::NoEviction
    }

    /// [`Self::evicts`] as an argument for functions that free memory.
    pub(super) fn evict_setting(&self) -> Evict {
        if self.evicts() { Evict::Yes } else { Evict::No }
    }

    pub(super) fn is_s3_fifo(&self) -> bool {
        self.lru.policy == LruPolicy::S3Fifo && self.lru.segmented
    }

    pub(super) fn is_volatile_ttl(&self) -> bool {
        self.lru.policy == LruPolicy::VolatileTtl
    }

    /// Under `volatile-ttl`, moves an item whose expiry has changed to the matching queue.
    #[inline]
    pub(super) fn requeue(&mut self, handle: ItemHandle, now: Now) {
        if self.is_volatile_ttl() {
            self.requeue_by_expiry(handle, now);
        }
    }

    #[cold]
    fn requeue_by_expiry(&mut self, handle: ItemHandle, now: Now) {
        let chunk = self.memory.at(handle);
        let header = ItemHeader::read(chunk);
        let queue = self.entry_queue.of(header.expiry(chunk), now.uptime());
        if queue != header.queue() {
            self.change_queue(handle, queue);
        }
    }

    /// Moves a linked item to the head of a queue, which may be its current one.
    #[inline(always)]
    pub(super) fn change_queue(&mut self, handle: ItemHandle, to: Queue) {
        if ItemHeader::read(self.memory.at(handle)).has(Mark::COMPRESSED) {
            let entry = self.census_entry(handle);
            self.census.remove(&entry);
            self.census.add(&CensusEntry { queue: to, ..entry });
        }
        let queues = &mut self.queues[Slabs::chunk_class_of(&self.memory, handle)];
        queues.unlink(&mut self.memory, handle);
        queues.push(&mut self.memory, to, handle);
    }

    /// Describes a compressed item for the per-class stats of compression.
    #[inline(never)]
    pub(super) fn census_entry(&self, handle: ItemHandle) -> CensusEntry {
        let chunk = self.memory.at(handle);
        let header = ItemHeader::read(chunk);
        let classes = &self.common.classes;
        let host = classes.chunk_class(Slabs::chunk_class_of(&self.memory, handle));
        let logical_size = self.logical_size(&header, chunk);
        CensusEntry {
            class: classes.class_of(logical_size),
            host: host.class,
            queue: header.queue(),
            logical_size,
            chunk_size: host.chunk_size as u64,
        }
    }

    /// The counters to update for this item: those of the slab class in which clients see it. For a compressed item,
    /// that class can be larger than the class of its chunk.
    #[inline]
    pub(super) fn counters_of(
        &mut self,
        handle: ItemHandle,
        header: &ItemHeader,
    ) -> &mut SlabCounters {
        let chunk_class = if header.has(Mark::COMPRESSED) {
            let class = self.census_entry(handle).class;
            self.common.classes.chunk_classes_of(class).start
        } else {
            Slabs::chunk_class_of(&self.memory, handle)
        };
        &mut self.stats[chunk_class]
    }

    /// Links a detached item, which is in the index, into its queue.
    pub(super) fn link(&mut self, handle: ItemHandle, now: Now) {
        let chunk_class = Slabs::chunk_class_of(&self.memory, handle);
        let chunk = self.memory.at(handle);
        let header = ItemHeader::read(chunk);
        let expiry = header.expiry(chunk);
        let size = self.logical_size(&header, chunk);
        if header.has(Mark::ON_FLASH) {
            self.count_on_flash(handle, &header, LinkChange::Linked);
        }
        let queue = self.entry_queue.of(expiry, now.uptime());
        item::set_kind(self.memory.item_header_mut(handle), ChunkKind::Linked);
        self.queues[chunk_class].push(&mut self.memory, queue, handle);
        if header.has(Mark::COMPRESSED) {
            self.count_compressed(handle, LinkChange::Linked);
        }
        self.stats[chunk_class].mem_requested += size;
        self.totals.total_items += 1;
        Slabs::record_expiry(&mut self.memory, handle, expiry);
    }

    pub(super) fn record(&mut self, event: impl FnOnce(&Self) -> StoreEvent) {
        if !self.common.record.load(Ordering::Relaxed) {
            return;
        }
        if self.events.len() < EVENT_COUNT_MAX {
            let event = event(self);
            self.events.push(event);
        } else {
            self.events_lost += 1;
        }
    }

    /// Returns the events, and how many were dropped.
    pub(super) fn take_events(&mut self) -> (Vec<StoreEvent>, u64) {
        (
            std::mem::take(&mut self.events),
            std::mem::take(&mut self.events_lost),
        )
    }
}
