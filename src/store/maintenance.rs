//! Background maintenance: expiry, queue balancing, page moves and the memory limit.
//!
//! The maintenance thread decides how often to call [`Store::maintenance`]. Each call does a bounded amount of work and
//! locks one shard at a time. The expiry scan does the job of memcached's LRU crawler: it visits the memory pages, and
//! frees expired and flushed items. Each page header records the earliest expiry of its items, so most pages can be
//! skipped.

use std::sync::atomic::Ordering;

use super::api::{Reassign, StoreEvent};
use super::evict::lru::Queues;
use super::item::{self, ChunkKind, Flag, ItemHeader, Queue};
use super::memory::arena::ItemHandle;
use super::memory::ids::{ChunkClassId, PageId};
use super::memory::page_mover::{EvacuationPurpose, EvacuationStep, PageTarget};
use super::memory::slab::{ChunksOf, NO_EXPIRY, Slabs};
use super::progress::Progress;
use super::shard::Shard;
use super::slot::Exempt;
use super::uptime::Uptime;
use super::{ShardSlot, Store, WARM_PAGES};
use crate::time::Now;

/// Memory prefaulted per maintenance call, in units of 64 KiB.
/// [`Geometry::scaled`](super::memory::geometry::Geometry::scaled) converts it to a number of pages.
const WARM_UP_STEP: u32 = 8;

/// Memory returned to the operating system per maintenance call, in units of 64 KiB.
const DISCARD_STEP: u32 = 8;

/// Maximum steps that one maintenance call spends on emptying a memory page. Each step takes the shard lock once.
const PAGE_STEPS: usize = 8;

/// Steps of the expiry scan per maintenance call. Each step takes the shard lock once.
const EXPIRY_SCAN_STEPS: usize = 4;

/// Number of shards whose LRU queues are balanced per maintenance call.
const JUGGLE_STEPS: usize = 32;

/// Maximum steps of a page move that `slabs reassign` runs before it returns. Only a large page of small items needs
/// more, and maintenance then finishes the move.
const MOVE_STEPS: usize = 16;

/// Maximum spare memory that a shard returns to the page pool per second, in units of 64 KiB. This amounts to a few
/// megabytes, as in memcached.
const SPARE_PAGES_MAX: u32 = 64;

/// Progress of the maintenance of a store.
#[derive(Debug, Default)]
pub(super) struct MaintenanceState {
    /// When the last expiry scan and the last round of page balancing ran.
    scanned_at: Uptime,
    balanced_at: Uptime,
    /// The shard that is returning its spare pages to the pool, and how many it has returned in this second.
    balancing: Option<(usize, u32)>,
    /// The shard that the expiry scan visits next. `None` between passes.
    scanning: Option<usize>,
    /// The shard whose LRU queues will be balanced next.
    juggling: usize,
    /// The scan for expired items that a client has requested (`lru_crawler crawl`), if one is running.
    crawl: Option<Crawl>,
    crawler_starts: u64,
    events: Vec<StoreEvent>,
}

impl MaintenanceState {
    /// Starts a new pass of the expiry scan at the first shard, without waiting for the next second.
    pub(super) fn restart_expiry_scan(&mut self) {
        self.scanning = Some(0);
    }

    /// Whether a scan that a client has requested with `lru_crawler crawl` is running.
    pub(super) fn is_crawling(&self) -> bool {
        self.crawl.is_some()
    }

    pub(super) fn crawler_starts(&self) -> u64 {
        self.crawler_starts
    }

    /// Removes and returns the events that maintenance has recorded for `watch`.
    pub(super) fn drain_events(&mut self) -> impl Iterator<Item = StoreEvent> {
        self.events.drain(..)
    }
}

/// A scan for expired items that a client requested with `lru_crawler crawl`.
#[derive(Clone, Debug)]
struct Crawl {
    classes: u64,
    /// For each shard, a number of passes of the expiry scan. The crawl is finished when every shard's pass counter
    /// has reached its number.
    until: Vec<u64>,
}

/// Progress of the expiry scan and of LRU queue balancing within one shard.
#[derive(Debug, Default)]
pub(super) struct ExpiryScan {
    chunk_class: ChunkClassId,
    /// The next page to scan. [`PageId::NONE`] means the first page of the chunk class.
    page: PageId,
    /// Progress within that page, if it is partly scanned.
    partial: Option<PartlyScannedPage>,
    /// How many flash pages had been dropped at the start of this pass, and at the start of the last completed pass. If
    /// the counts differ, some items have lost their values. This pass then visits every memory page to find them.
    flash_drops_at_start: u64,
    flash_drops: u64,
    passes: u64,
    /// Bitmask of the slab classes in which the expiry scan must visit every item, as for `lru_crawler crawl`. In other
    /// classes it skips pages in which nothing has expired.
    forced: u64,
    forced_checked: u64,
    forced_reclaimed: u64,
    /// The chunk class whose LRU queues will be balanced next.
    juggled: ChunkClassId,
    /// The number of chunk classes whose LRU queues are still to be balanced in this round.
    to_juggle: usize,
}

/// A page that the expiry scan has not finished.
#[derive(Clone, Copy, Debug)]
struct PartlyScannedPage {
    chunks: ChunksOf,
    /// The earliest expiry in the page header when the expiry scan entered the page.
    header_expiry: Uptime,
    /// The earliest expiry of the visited items.
    earliest: Uptime,
}

impl Store {
    pub fn set_crawler(&self, enabled: bool) {
        self.crawler.store(enabled, Ordering::Relaxed);
    }

    pub fn crawler(&self) -> bool {
        self.crawler.load(Ordering::Relaxed)
    }

    /// Requests a scan for expired items in these slab classes (bit n is class n), to start as soon as possible.
    /// Returns false if a previously requested scan is still running.
    pub fn crawl(&self, classes: u64) -> bool {
        let mut maintenance = self.maintenance.lock();
        let is_idle = maintenance.crawl.is_none();
        if is_idle {
            self.begin_crawl(&mut maintenance, classes);
        }
        is_idle
    }

    /// Starts a background scan that separates the items with a TTL from those without into different LRU queues, as
    /// `volatile-ttl` requires. The scan takes about as long as a restart.
    pub(super) fn requeue_all_by_expiry(&self) {
        self.begin_crawl(&mut self.maintenance.lock(), u64::MAX);
    }

    fn begin_crawl(&self, maintenance: &mut MaintenanceState, classes: u64) {
        let until = self
            .slots
            .iter()
            .map(|slot| {
                let mut shard = slot.lock_without_flush(Exempt::Bookkeeping);
                shard.force_full_scan(classes);
                shard.expiry_scan.passes + 1
            })
            .collect();
        maintenance.crawler_starts += 1;
        if self.common.record.load(Ordering::Relaxed) {
            let started = classes_in(classes).map(|class| StoreEvent::CrawlStarted { class });
            maintenance.events.extend(started);
        }
        maintenance.crawl = Some(Crawl { classes, until });
    }

    /// Moves a page between slab classes. A `src` of -1 means any class, and a `dst` of 0 means the free pool. The page
    /// comes from the shard with the most pages. That shard's last page of `src` is never taken, because its items
    /// would have nowhere to go. Nothing moves if every candidate page has items that are being sent or uploaded.
    pub fn reassign(&self, src: i32, dst: i32, now: Now) -> Reassign {
        if src == dst {
            return Reassign::Same;
        }
        let max = i32::from(self.class_max());
        let from = match src {
            -1 => None,
            _ if (1..=max).contains(&src) => u8::try_from(src).ok(),
            _ => return Reassign::BadClass,
        };
        let to = match u8::try_from(dst) {
            Ok(to) if dst <= max => to,
            _ => return Reassign::BadClass,
        };
        let pages = |slot: &ShardSlot| {
            let shard = slot.lock(now);
            from.map_or_else(
                || shard.data_pages(),
                |class| shard.largest_chunk_class(class).0,
            )
        };
        let richest = self.slots.iter().map(|slot| (pages(slot), slot));
        let Some((2.., slot)) = richest.max_by_key(|(pages, _)| *pages) else {
            return Reassign::NoSpare;
        };
        let mut has_begun = false;
        for _ in 0..MOVE_STEPS {
            let mut shard = slot.lock(now);
            // A shard empties one page at a time, so a page move that is already running must finish first.
            if !has_begun && !shard.is_evacuating() {
                has_begun = shard.try_begin_move(from, to, now);
                if !has_begun {
                    break;
                }
            }
            shard.tidy(now);
            if has_begun && !shard.is_evacuating() {
                break;
            }
        }
        Reassign::Started
    }

    /// Runs one bounded step of maintenance. Returns true if more work is pending. Each lock is held for tens of
    /// microseconds.
    pub fn maintenance(&self, now: Now) -> bool {
        self.flush_due_prefixes(now.uptime());
        let mut progress = self.shed_excess(now);
        let pool = &self.common.pool;
        let geometry = pool.geometry();
        progress |= pool.discard_some(geometry.scaled(DISCARD_STEP));
        if progress.is_done() {
            let step = geometry.scaled(WARM_UP_STEP);
            progress |= pool.warm_up(geometry.scaled(WARM_PAGES), step);
        }
        progress |= self.renew_dictionary(now);
        progress |= self.compress_cold_items(now);
        progress |= self.simulate(now);
        progress |= self.expiry_scan_step(now);
        progress |= self.juggle_step(now);
        progress |= self.balance_step(now);
        progress.has_more()
    }

    /// Finishes page moves that requests have started, and balances the LRU queues.
    fn juggle_step(&self, now: Now) -> Progress {
        let first = self.maintenance.lock().juggling;
        let shards = &self.slots[first..];
        let mut progress = Progress::Done;
        for slot in shards.iter().take(JUGGLE_STEPS) {
            progress |= slot.lock(now).tidy(now);
            progress |= slot.lock(now).juggle(now);
        }
        let ends_round = shards.len() <= JUGGLE_STEPS;
        self.maintenance.lock().juggling = if ends_round { 0 } else { first + JUGGLE_STEPS };
        if ends_round { progress } else { Progress::More }
    }

    /// Returns spare pages to the pool, one shard at a time and a limited number per second.
    fn balance_step(&self, now: Now) -> Progress {
        let mut balancing = {
            let mut maintenance = self.maintenance.lock();
            if maintenance.balanced_at != now.uptime() {
                maintenance.balanced_at = now.uptime();
                maintenance.balancing = Some((0, 0));
                self.lock(0, now).begin_second();
                self.common.pool.begin_second();
            }
            maintenance.balancing
        };
        let moved_max = self.common.pool.geometry().scaled(SPARE_PAGES_MAX);
        for _ in 0..PAGE_STEPS {
            let Some((number, moved)) = balancing else {
                break;
            };
            let step = self.lock(number, now).spare_page(now);
            balancing = match step {
                EvacuationStep::Unfinished => Some((number, moved)),
                EvacuationStep::Emptied(_) | EvacuationStep::Moved if moved + 1 < moved_max => {
                    Some((number, moved + 1))
                }
                EvacuationStep::Emptied(_) | EvacuationStep::Moved | EvacuationStep::Idle => {
                    let next = self.slots.get(number + 1);
                    next.map(|slot| {
                        slot.lock(now).begin_second();
                        (number + 1, 0)
                    })
                }
            };
        }
        self.maintenance.lock().balancing = balancing;
        Progress::more_if(balancing.is_some())
    }

    /// If the store is above its memory limit, takes pages back from the shards that have the most.
    fn shed_excess(&self, now: Now) -> Progress {
        if self.common.pool.excess() == 0 {
            return Progress::Done;
        }
        let mut by_pages: Vec<&ShardSlot> = self.slots.iter().collect();
        by_pages.sort_by_key(|slot| std::cmp::Reverse(slot.lock(now).data_pages()));
        let mut by_pages = by_pages.into_iter();
        let mut slot = by_pages.next();
        let mut has_moved = false;
        for _ in 0..PAGE_STEPS {
            let Some(richest) = slot else { break };
            let step = richest.lock(now).yield_page(now);
            has_moved |= step != EvacuationStep::Idle;
            match step {
                EvacuationStep::Unfinished => {}
                EvacuationStep::Idle | EvacuationStep::Moved => slot = by_pages.next(),
                EvacuationStep::Emptied(_) if self.common.pool.excess() == 0 => break,
                EvacuationStep::Emptied(_) => slot = by_pages.next(),
            }
        }
        Progress::more_if(has_moved)
    }

    /// Continues the expiry scan. A new pass over all shards starts at most once per second, unless a client requests
    /// one.
    fn expiry_scan_step(&self, now: Now) -> Progress {
        let mut maintenance = self.maintenance.lock();
        let crawling = maintenance.crawl.is_some();
        if !self.crawler() && !crawling && self.common.prefixes.is_empty() {
            maintenance.scanning = None;
            return Progress::Done;
        }
        if maintenance.scanning.is_none() && (maintenance.scanned_at != now.uptime() || crawling) {
            maintenance.scanned_at = now.uptime();
            maintenance.scanning = Some(0);
        }
        let Some(number) = maintenance.scanning else {
            return Progress::Done;
        };
        for _ in 0..EXPIRY_SCAN_STEPS {
            if self.lock(number, now).scan_for_expired(now).is_done() {
                maintenance.scanning = Some(number + 1).filter(|next| *next < self.slots.len());
                break;
            }
        }
        if let Some(crawl) = maintenance.crawl.clone() {
            let done = self
                .slots
                .iter()
                .zip(&crawl.until)
                .all(|(slot, until)| slot.lock(now).expiry_scan.passes >= *until);
            if done {
                self.end_crawl(&mut maintenance, &crawl);
            }
        }
        if maintenance.scanning.is_none() {
            self.forget_prefixes();
        }
        Progress::more_if(maintenance.scanning.is_some())
    }

    fn end_crawl(&self, maintenance: &mut MaintenanceState, crawl: &Crawl) {
        maintenance.crawl = None;
        let mut checked = 0;
        let mut reclaimed = 0;
        for slot in &self.slots {
            let (looked, freed) = slot.lock_without_flush(Exempt::Bookkeeping).end_full_scan();
            checked += looked;
            reclaimed += freed;
        }
        if self.common.record.load(Ordering::Relaxed) {
            let finished = classes_in(crawl.classes).map(|class| StoreEvent::CrawlFinished {
                class,
                checked,
                reclaimed,
            });
            maintenance.events.extend(finished);
        }
    }
}

fn classes_in(classes: u64) -> impl Iterator<Item = u8> {
    (0..64).filter(move |class| classes & (1 << class) != 0)
}

/// Work budget of one step of the expiry scan, in visited chunks. A step takes tens of microseconds.
const EXPIRY_SCAN_WORK: usize = 512;

/// Cost of freeing an item, in visited chunks.
const FREE_WORK: usize = 8;

/// Freeing this many bytes of a chunked value costs as much as visiting one chunk.
const FREE_SIZE: usize = 8 << 10;

/// Page headers checked per step.
const EXPIRY_SCAN_PAGES_MAX: usize = 256;

/// Work budget of one step of LRU queue balancing. One unit is the cost of checking one chunk class.
const JUGGLE_WORK: usize = 160;

/// Cost of moving or freeing an item, in the units of `JUGGLE_WORK`.
const MOVE_WORK: usize = 2;

/// A chunk class keeps this many pages' worth of free chunks. Any excess is returned to the pool.
const SPARE_PAGES: u64 = 2;

impl Shard {
    /// Frees expired items in the next few pages. The result is [`Progress::Done`] when a pass over all pages of the
    /// shard is complete.
    pub(super) fn scan_for_expired(&mut self, now: Now) -> Progress {
        let mut work = 0;
        if self.expiry_scan.chunk_class == ChunkClassId::FIRST && self.expiry_scan.page.is_none() {
            self.flushes.begin_pass(now);
            // When a flash page is dropped, the items whose values it held still occupy memory. Search for these items
            // only if memory is nearly full. Until then, each is freed when a client requests it.
            if self.common.pool.is_nearly_full() {
                self.expiry_scan.flash_drops_at_start = self.flash_drops();
            }
        }
        for _ in 0..EXPIRY_SCAN_PAGES_MAX {
            if work >= EXPIRY_SCAN_WORK {
                return Progress::More;
            }
            // The saved page may have been reassigned since the last step. In that case, restart at the first page of
            // the chunk class.
            let page = match self.expiry_scan.page {
                page if !page.is_none() && self.owns(page, self.expiry_scan.chunk_class) => page,
                _ => {
                    self.expiry_scan.partial = None;
                    self.slabs.newest_page(self.expiry_scan.chunk_class)
                }
            };
            let mut next = PageId::NONE;
            if !page.is_none() {
                self.expiry_scan.page = page;
                next = Slabs::older_page(&self.memory, page);
                if self.scan_page(page, &mut work, now).has_more() {
                    return Progress::More;
                }
            }
            self.expiry_scan.page = next;
            if next.is_none() {
                self.expiry_scan.chunk_class = self.expiry_scan.chunk_class.next();
                if !self.queues.has(self.expiry_scan.chunk_class) {
                    self.end_pass(now);
                    return Progress::Done;
                }
            }
        }
        Progress::More
    }

    /// Restarts the expiry scan of this shard from the beginning, so that it finds all flushed items.
    pub(super) fn restart_expiry_scan(&mut self) {
        if let Some(partial) = self.expiry_scan.partial.take()
            && self.owns(partial.chunks.page(), self.expiry_scan.chunk_class)
        {
            // The scan reset this page's earliest expiry when it entered the page. Restore it, because the items that
            // were not visited may expire that early.
            let earliest = partial.header_expiry.min(partial.earliest);
            Slabs::lower_earliest_expiry(&mut self.memory, partial.chunks.page(), earliest);
        }
        self.expiry_scan.chunk_class = ChunkClassId::FIRST;
        self.expiry_scan.page = PageId::NONE;
    }

    fn end_pass(&mut self, now: Now) {
        self.restart_expiry_scan();
        self.expiry_scan.passes += 1;
        self.expiry_scan.flash_drops = self.expiry_scan.flash_drops_at_start;
        self.flushes.end_pass(now);
    }

    /// Frees the expired items of a page and adds the cost to `work`. Stops early if the work budget of the step is
    /// used up.
    fn scan_page(&mut self, page: PageId, work: &mut usize, now: Now) -> Progress {
        let chunk_class = self.expiry_scan.chunk_class;
        let mut partial = match self.expiry_scan.partial.take() {
            Some(partial) => partial,
            None => {
                let class = self.common.classes.chunk_classes()[chunk_class].class;
                let forced = self.expiry_scan.forced & (1 << class) != 0
                    || self.expiry_scan.flash_drops != self.expiry_scan.flash_drops_at_start;
                let header_expiry = Slabs::earliest_expiry(&self.memory, page);
                if header_expiry > now.uptime() && !self.flushes.is_ending() && !forced {
                    *work += 1;
                    return Progress::Done;
                }
                // Reset the earliest expiry in the page header. Items stored during the scan will lower it again.
                Slabs::set_earliest_expiry(&mut self.memory, page, NO_EXPIRY);
                PartlyScannedPage {
                    chunks: self.slabs.chunks_of(&self.memory, page),
                    header_expiry,
                    earliest: NO_EXPIRY,
                }
            }
        };
        // Since the last step, the page may have been freed and reused. Stop at the last chunk that its current use has
        // initialized.
        partial
            .chunks
            .end_with(&self.slabs.chunks_of(&self.memory, page));
        while *work < EXPIRY_SCAN_WORK {
            let Some(handle) = partial.chunks.next(&self.memory) else {
                Slabs::lower_earliest_expiry(&mut self.memory, page, partial.earliest);
                return Progress::Done;
            };
            *work += 1;
            if item::kind_of(self.memory.chunk_header(handle)) != ChunkKind::Linked {
                continue;
            }
            let header = ItemHeader::read(self.memory.at(handle));
            self.counters_of(handle, &header).crawler_items_checked += 1;
            self.expiry_scan.forced_checked += 1;
            let chunk = self.memory.at(handle);
            let expiry = self.expiry_with_grace(&header, chunk);
            if self.is_dead(&header, chunk, now) || self.is_lost(handle, &header) {
                *work += FREE_WORK + header.stored_size(chunk) as usize / FREE_SIZE;
                self.counters_of(handle, &header).crawler_reclaimed += 1;
                self.expiry_scan.forced_reclaimed += 1;
                self.free_expired_at(handle, header);
                if !self.owns(page, self.expiry_scan.chunk_class) {
                    // The page became empty and is in the pool.
                    return Progress::Done;
                }
            } else {
                if let Some(end) = Uptime::of_expiry(expiry) {
                    partial.earliest = partial.earliest.min(end);
                }
                self.requeue(handle, now);
            }
        }
        self.expiry_scan.partial = Some(partial);
        Progress::More
    }

    pub(super) fn owns(&self, page: PageId, chunk_class: ChunkClassId) -> bool {
        self.memory.owns(page) && self.memory.chunk_class(page) == chunk_class
    }

    /// Makes the following passes of the expiry scan visit every item of these slab classes, without skipping pages.
    pub(super) fn force_full_scan(&mut self, classes: u64) {
        self.expiry_scan.forced = classes;
        self.expiry_scan.forced_checked = 0;
        self.expiry_scan.forced_reclaimed = 0;
        self.restart_expiry_scan();
    }

    /// Ends the full scan that `force_full_scan` started. Returns how many items it checked and how many it freed.
    pub(super) fn end_full_scan(&mut self) -> (u64, u64) {
        self.expiry_scan.forced = 0;
        (
            self.expiry_scan.forced_checked,
            self.expiry_scan.forced_reclaimed,
        )
    }

    /// Moves items off the tails of HOT and WARM if those queues exceed their limits, and moves active items off the
    /// tail of COLD.
    pub(super) fn juggle(&mut self, now: Now) -> Progress {
        if !self.lru.segmented || !self.lru.maintainer {
            return Progress::Done;
        }
        self.totals.maintainer_juggles += 1;
        if self.expiry_scan.to_juggle == 0 {
            self.expiry_scan.to_juggle = self.queues.len();
        }
        let mut budget = JUGGLE_WORK;
        // Resume where the last step stopped, so that no chunk class is starved.
        while self.expiry_scan.to_juggle > 0 {
            let chunk_class = self.expiry_scan.juggled;
            if self.queues[chunk_class].total() > 0 {
                budget -= 1;
                budget -= self.juggle_chunk_class(chunk_class, budget / MOVE_WORK, now) * MOVE_WORK;
                if budget < MOVE_WORK + 1 {
                    return Progress::More;
                }
            }
            self.expiry_scan.juggled = self.queues.next_wrapping(chunk_class);
            self.expiry_scan.to_juggle -= 1;
        }
        Progress::Done
    }

    fn juggle_chunk_class(&mut self, chunk_class: ChunkClassId, budget: usize, now: Now) -> usize {
        if self.is_s3_fifo() || self.is_volatile_ttl() {
            // Under these eviction policies, items move between queues only when memory is needed.
            return self.expire_temp(chunk_class, budget, now);
        }
        let queues = self.queues[chunk_class];
        // The limits of HOT and WARM are percentages of how many items the class's pages can hold, not of how many they
        // do hold. A cache that is not full therefore needs no moves.
        let pages = self.slabs.chunk_class(chunk_class);
        let total = if self.common.classes.chunk_class(chunk_class).chunked {
            u64::from(queues.total())
        } else {
            u64::from(pages.pages) * u64::from(pages.capacity)
        };
        let cold_idle_s = self.idle_at(queues.tail(Queue::Cold), now);
        let share = |percent: u32| total * u64::from(percent) / 100;
        let mut moves = 0;
        for (queue, percent, factor) in [
            (Queue::Hot, self.lru.hot_percent, self.lru.hot_age_factor),
            (Queue::Warm, self.lru.warm_percent, self.lru.warm_age_factor),
        ] {
            let limit = share(percent);
            let limit_s = f64::from(cold_idle_s) * factor;
            while moves < budget {
                let queues = &self.queues[chunk_class];
                let tail = queues.tail(queue);
                if tail.is_none() {
                    break;
                }
                let over = u64::from(queues.count(queue)) > limit;
                let aged = f64::from(self.idle_at(tail, now)) > limit_s && cold_idle_s > 0;
                if !over && !aged {
                    break;
                }
                moves += 1;
                let active = ItemHeader::read(self.memory.at(tail)).is(Flag::ACTIVE);
                self.move_to_queue(tail, if active { Queue::Warm } else { Queue::Cold });
            }
        }
        // Move active items out of COLD, so that a request does not have to.
        while moves < budget {
            let tail = self.queues[chunk_class].tail(Queue::Cold);
            if tail.is_none() || !ItemHeader::read(self.memory.at(tail)).is(Flag::ACTIVE) {
                break;
            }
            moves += 1;
            self.move_to_queue(tail, Queue::Warm);
        }
        moves + self.expire_temp(chunk_class, budget - moves, now)
    }

    fn expire_temp(&mut self, chunk_class: ChunkClassId, budget: usize, now: Now) -> usize {
        let mut freed = 0;
        while freed < budget {
            let tail = self.queues[chunk_class].tail(Queue::Temp);
            if tail.is_none() {
                break;
            }
            let chunk = self.memory.at(tail);
            let header = ItemHeader::read(chunk);
            if !self.is_dead(&header, chunk, now) {
                break;
            }
            self.free_expired_at(tail, header);
            freed += 1;
        }
        freed
    }

    pub(super) fn idle_at(&self, handle: ItemHandle, now: Now) -> u32 {
        if handle.is_none() {
            0
        } else {
            ItemHeader::read(self.memory.at(handle)).idle_s(now.uptime())
        }
    }

    pub(super) fn begin_second(&mut self) {
        let remembered = if self.is_s3_fifo() {
            self.queues.iter().map(Queues::total).sum()
        } else {
            0
        };
        self.eviction.begin_second(remembered as usize);
        self.mover.begin_second();
        self.update_size_weights();
    }

    /// Returns a page to the pool if a chunk class has more free chunks than it needs. Each call runs one step of
    /// emptying that page.
    pub(super) fn spare_page(&mut self, now: Now) -> EvacuationStep {
        if !self.balance.is_automatic() {
            return EvacuationStep::Idle;
        }
        if !self.is_evacuating() {
            let has_begun = self.chunk_class_ids().any(|chunk_class| {
                self.has_surplus_page(chunk_class)
                    && self.try_evacuate_emptiest(chunk_class, PageTarget::Pool)
            });
            if !has_begun {
                return EvacuationStep::Idle;
            }
        }
        let step = self.evacuation_step(now);
        self.give_emptied(step)
    }

    /// Whether the chunk class has more free chunks than it needs for new items.
    pub(super) fn has_surplus_page(&self, chunk_class: ChunkClassId) -> bool {
        let pages = self.slabs.chunk_class(chunk_class);
        let spare = u64::from(pages.capacity) * SPARE_PAGES + u64::from(pages.capacity) / 2;
        pages.pages > 2 && self.slabs.free_chunks(chunk_class) > spare
    }

    /// Returns the page count and the id of the chunk class that has the most pages within a slab class.
    pub(super) fn largest_chunk_class(&self, class: u8) -> (u32, ChunkClassId) {
        let chunk_classes = self.common.classes.chunk_classes_of(class);
        let pages = |chunk_class| self.slabs.chunk_class(chunk_class).pages;
        let each = chunk_classes.map(|chunk_class| (pages(chunk_class), chunk_class));
        each.max().unwrap_or_default()
    }

    pub(super) fn data_pages(&self) -> u32 {
        self.chunk_class_ids()
            .map(|chunk_class| self.slabs.chunk_class(chunk_class).pages)
            .sum()
    }

    /// Starts moving a page between slab classes, or to the pool if `to` is zero. Returns false if no page is
    /// available.
    pub(super) fn try_begin_move(&mut self, from: Option<u8>, to: u8, now: Now) -> bool {
        let purpose = EvacuationPurpose {
            to: match to {
                0 => PageTarget::Pool,
                class => PageTarget::SlabClass(class),
            },
            evict: self.evict_setting(),
        };
        match from {
            Some(class) => {
                let (pages, chunk_class) = self.largest_chunk_class(class);
                pages > 0 && self.try_evacuate_from(chunk_class, purpose)
            }
            None => {
                let spared = self.common.classes.chunk_classes_of(to).next();
                self.try_evacuate_oldest(spared, purpose, now)
            }
        }
    }

    /// Chooses which chunk class of a slab class receives a reassigned page: the one with the most chunks in use.
    pub(super) fn target_chunk_class(&self, class: u8) -> ChunkClassId {
        let chunk_classes = self.common.classes.chunk_classes_of(class);
        chunk_classes
            .max_by_key(|chunk_class| self.slabs.chunk_class(*chunk_class).used)
            .unwrap_or(ChunkClassId::FIRST)
    }
}
