//! The expiry scan, which does the job of memcached's LRU crawler: it frees expired and flushed items.
//!
//! The scan visits memory pages, not LRU queues. Each page and each shard records the earliest expiry of its items, so
//! the scan skips those in which nothing has expired. Start reading at [`Store::expiry_scan_step`].

use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::MaintenanceState;
use crate::store::Store;
use crate::store::api::StoreEvent;
use crate::store::item;
use crate::store::memory::ids::{ChunkClassId, PageId};
use crate::store::memory::slab::{ChunksOf, NO_EXPIRY, Slabs};
use crate::store::policy::Policy;
use crate::store::progress::Progress;
use crate::store::shard::Shard;
use crate::store::slot::{Exempt, Job};
use crate::store::uptime::Uptime;
use crate::time::Now;

/// Steps of the expiry scan per maintenance call: this many for each shard of the store, up to the maximum. The other
/// jobs of a call also grow with the number of shards, and must not crowd out the scan. Each step takes a lock once.
const STEPS_PER_SHARD: usize = 4;
const STEPS_MAX: usize = 128;

/// Work budget of one step of the expiry scan, in visited chunks. A step takes tens of microseconds.
const EXPIRY_SCAN_WORK: usize = 512;

/// Cost of freeing an item, in visited chunks.
const FREE_WORK: usize = 8;

/// Freeing this many bytes of a chunked value costs as much as visiting one chunk.
const FREE_SIZE: usize = 8 << 10;

/// Page headers checked per step.
const EXPIRY_SCAN_PAGES_MAX: usize = 256;

/// What the expiry scan did in one maintenance call.
#[derive(Debug, Default)]
struct ScanEffort {
    steps: usize,
    /// Items freed.
    freed: usize,
}

impl ScanEffort {
    /// Whether freeing items took more than half of the budget of the steps.
    fn is_mostly_freeing(&self) -> bool {
        2 * self.freed * FREE_WORK > self.steps * EXPIRY_SCAN_WORK
    }
}

/// Progress of the expiry scan within one shard.
#[derive(Debug, Default)]
pub(crate) struct ExpiryScan {
    chunk_class: ChunkClassId,
    /// The next page to scan. [`PageId::NONE`] means the first page of the chunk class.
    page: PageId,
    /// Progress within that page, if it is partly scanned.
    partial: Option<PartlyScannedPage>,
    /// How many flash pages had been dropped at the start of this pass, and at the start of the last completed pass. If
    /// the counts differ, some items have lost their values. This pass then visits every memory page to find them.
    flash_drops_at_start: u64,
    flash_drops: u64,
    /// A pass has begun and is not complete.
    is_in_pass: bool,
    /// Bitmask of the slab classes in which this pass must visit every item, as for `lru_crawler crawl`. In other
    /// classes it skips pages in which nothing has expired. `None` in an ordinary pass.
    forced: Option<u64>,
    forced_checked: u64,
    forced_reclaimed: u64,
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

    /// Starts a background scan that separates the items with a TTL from those without into different LRU queues, if
    /// the policy requires that. The scan takes about as long as a restart.
    pub(in crate::store) fn requeue_all_by_expiry(&self) {
        if Policy::new(&self.lru()).keeps_permanent_items() {
            self.begin_crawl(&mut self.maintenance.lock(), u64::MAX);
        }
    }

    fn begin_crawl(&self, maintenance: &mut MaintenanceState, classes: u64) {
        for slot in &self.slots {
            slot.lock_without_flush(Exempt::Bookkeeping)
                .force_full_scan(classes);
        }
        maintenance.crawler_starts += 1;
        if self.common.record.load(Ordering::Relaxed) {
            let started = classes_in(classes).map(|class| StoreEvent::CrawlStarted { class });
            maintenance.events.extend(started);
        }
        maintenance.crawl = Some(classes);
        maintenance.restart_expiry_scan();
    }

    /// Whether the expiry scan has a backlog that consists mostly of expired or flushed items. Freeing those gains
    /// memory at a fraction of the cost of compression. Takes no lock.
    pub(crate) fn is_freeing_in_bulk(&self) -> bool {
        self.is_freeing_in_bulk.load(Ordering::Relaxed)
    }

    /// Continues the expiry scan. A new round over the shards starts at most once per second, unless a client requests
    /// one.
    pub(super) fn expiry_scan_step(&self, now: Now) -> Progress {
        let mut effort = ScanEffort::default();
        let progress = self.continue_scan(&mut effort, now);
        let is_bulk = progress.has_more() && effort.is_mostly_freeing();
        // The flag may share a cache line with fields that requests read.
        if is_bulk != self.is_freeing_in_bulk() {
            self.is_freeing_in_bulk.store(is_bulk, Ordering::Relaxed);
        }
        progress
    }

    fn continue_scan(&self, effort: &mut ScanEffort, now: Now) -> Progress {
        let mut maintenance = self.maintenance.lock();
        if !self.crawler() && !maintenance.is_crawling() && self.common.prefixes.is_empty() {
            maintenance.scanning = None;
            return Progress::Done;
        }
        if maintenance.scanning.is_none() && maintenance.scanned_at != now.uptime() {
            maintenance.scanned_at = now.uptime();
            maintenance.restart_expiry_scan();
        }
        let Some(first) = maintenance.scanning else {
            return Progress::Done;
        };
        maintenance.scanning = self.scan_shards(first, effort, now);
        if maintenance.scanning.is_some() {
            return Progress::More;
        }
        if let Some(classes) = maintenance.crawl.take() {
            self.end_crawl(&mut maintenance, classes);
        }
        self.forget_prefixes();
        Progress::Done
    }

    /// Runs a few steps of the scan, from this shard on. Returns the shard at which to continue, or `None` at the end
    /// of the round.
    fn scan_shards(&self, mut first: usize, effort: &mut ScanEffort, now: Now) -> Option<usize> {
        let steps_max = (STEPS_PER_SHARD * self.slots.len()).min(STEPS_MAX);
        loop {
            let number = self.next_with_work(Job::Expiry, first, now)?;
            if effort.steps == steps_max {
                return Some(number);
            }
            let slot = &self.slots[number];
            let mut shard = slot.lock_for(Job::Expiry, now);
            first = number + 1;
            if shard.needs_expiry_scan(now) {
                let item_count = shard.index.len();
                if shard.scan_for_expired(now).has_more() {
                    first = number;
                }
                effort.steps += 1;
                effort.freed += item_count - shard.index.len();
                slot.mark_all();
            }
            slot.revisit_by(Job::Expiry, shard.next_expiry_scan(now));
            // The next step may lock the same shard again at once, so hand the lock to a waiting request first.
            MutexGuard::unlock_fair(shard);
        }
    }

    fn end_crawl(&self, maintenance: &mut MaintenanceState, classes: u64) {
        let mut checked = 0;
        let mut reclaimed = 0;
        for slot in &self.slots {
            let shard = slot.inspect();
            checked += shard.expiry_scan.forced_checked;
            reclaimed += shard.expiry_scan.forced_reclaimed;
        }
        if self.common.record.load(Ordering::Relaxed) {
            let finished = classes_in(classes).map(|class| StoreEvent::CrawlFinished {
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

impl Shard {
    fn needs_expiry_scan(&self, now: Now) -> bool {
        let scan = &self.expiry_scan;
        scan.is_in_pass
            || scan.forced.is_some()
            || self.slabs.shard_expiry() <= now.uptime()
            || self.flushes.is_pending()
            || scan.flash_drops != self.flash_drops() && self.common.pool.is_nearly_full()
    }

    /// When [`Self::needs_expiry_scan`] may become true although no request has changed the shard.
    fn next_expiry_scan(&self, now: Now) -> Uptime {
        // The flash tier drops its pages without telling the shards.
        if self.flushes.is_pending() || self.common.flash.get().is_some() {
            return now.uptime().plus_s(1);
        }
        self.slabs.shard_expiry()
    }

    /// Frees expired items in the next few pages. The result is [`Progress::Done`] when a pass over all pages of the
    /// shard is complete.
    pub(crate) fn scan_for_expired(&mut self, now: Now) -> Progress {
        let mut work = 0;
        if !self.expiry_scan.is_in_pass {
            self.expiry_scan.is_in_pass = true;
            self.slabs.reset_shard_expiry();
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
    pub(crate) fn restart_expiry_scan(&mut self) {
        if let Some(partial) = self.expiry_scan.partial.take()
            && self.owns(partial.chunks.page(), self.expiry_scan.chunk_class)
        {
            // The scan reset this page's earliest expiry when it entered the page. Restore it, because the items that
            // were not visited may expire that early.
            let earliest = partial.header_expiry.min(partial.earliest);
            Slabs::lower_earliest_expiry(&mut self.memory, partial.chunks.page(), earliest);
        }
        if std::mem::take(&mut self.expiry_scan.is_in_pass) {
            // The interrupted pass has recomputed the shard's earliest expiry from only some of its pages.
            self.slabs.lower_shard_expiry(Uptime::MIN);
        }
        self.expiry_scan.chunk_class = ChunkClassId::FIRST;
        self.expiry_scan.page = PageId::NONE;
    }

    fn end_pass(&mut self, now: Now) {
        self.expiry_scan.is_in_pass = false;
        self.expiry_scan.forced = None;
        self.restart_expiry_scan();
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
                let forced = self.expiry_scan.forced.unwrap_or(0) & (1 << class) != 0
                    || self.expiry_scan.flash_drops != self.expiry_scan.flash_drops_at_start;
                let header_expiry = Slabs::earliest_expiry(&self.memory, page);
                if header_expiry > now.uptime() && !self.flushes.is_ending() && !forced {
                    self.slabs.lower_shard_expiry(header_expiry);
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
                self.slabs.lower_shard_expiry(partial.earliest);
                return Progress::Done;
            };
            *work += 1;
            let Some(header) = item::linked_item(&self.memory, handle) else {
                continue;
            };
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

    pub(crate) fn owns(&self, page: PageId, chunk_class: ChunkClassId) -> bool {
        self.memory.owns(page) && self.memory.chunk_class(page) == chunk_class
    }

    /// Makes the next pass of the expiry scan visit every item of these slab classes, without skipping pages.
    pub(crate) fn force_full_scan(&mut self, classes: u64) {
        self.expiry_scan.forced = Some(classes);
        self.expiry_scan.forced_checked = 0;
        self.expiry_scan.forced_reclaimed = 0;
        self.restart_expiry_scan();
    }

    /// Panics if the shard's earliest expiry is later than that of one of its pages, which would hide expired items
    /// from the scan.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn check_shard_expiry(&self) {
        if self.expiry_scan.is_in_pass {
            return;
        }
        for chunk_class in self.chunk_class_ids() {
            let mut page = self.slabs.newest_page(chunk_class);
            while !page.is_none() {
                let earliest = Slabs::earliest_expiry(&self.memory, page);
                assert!(self.slabs.shard_expiry() <= earliest, "earliest expiry");
                page = Slabs::older_page(&self.memory, page);
            }
        }
    }
}
