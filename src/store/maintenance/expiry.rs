//! The expiry scan, which does the job of memcached's LRU crawler: it frees expired and flushed items.
//!
//! The scan visits memory pages, not LRU queues. Each shard, and each section of a page, records the earliest expiry of
//! its items, so the scan skips those in which nothing has expired. Start reading at [`Shard::scan_for_expired`].

use arrayvec::ArrayVec;
use larder_base::time::Now;
use larder_base::uptime::Uptime;

use crate::memory::arena::ItemHandle;
use crate::memory::ids::{ChunkClassId, PageId};
use crate::memory::slab::{ChunksOf, Slabs};
use crate::progress::Progress;
use crate::shard::{Items, Shard};

/// Work budget of one step of the expiry scan, in visited chunks. A step takes tens of microseconds.
pub(super) const EXPIRY_SCAN_WORK: usize = 512;

/// Cost of freeing an item, in visited chunks.
pub(super) const FREE_WORK: usize = 8;

/// Freeing this many bytes of a chunked value costs as much as visiting one chunk.
const FREE_SIZE: usize = 8 << 10;

/// Cost of reading the header of a page, in visited chunks.
const PAGE_WORK: usize = 2;

/// Chunks that are prefetched at the start of a section. The CPU recognizes the stride of further ones.
const PREFETCHED_CHUNKS: usize = 16;

/// After flash pages were dropped, all shards together visit about this many items per second to find their stubs. A
/// full flash tier drops pages all the time, so the scan of a large store would otherwise never rest.
const LOST_STUB_VISITS_PER_S: u64 = 1 << 20;

/// Progress of the expiry scan within one shard.
#[derive(Debug, Default)]
pub(crate) struct ExpiryScan {
    chunk_class: ChunkClassId,
    /// The next page to scan. [`PageId::NONE`] means the first page of the chunk class.
    page: PageId,
    /// The next section of that page, and its remaining chunks if the scan has entered it.
    section: usize,
    unvisited: Option<ChunksOf>,
    /// How many flash pages had been dropped at the start of this pass, and at the start of the last completed pass. If
    /// the counts differ, some items have lost their values. This pass then visits every memory page to find them.
    flash_drops_at_start: u64,
    flash_drops: u64,
    /// The earliest start of the next such pass.
    seeks_lost_stubs_at: Uptime,
    /// A pass has begun and is not complete.
    is_in_pass: bool,
    /// Bitmask of the slab classes in which this pass must visit every item, as for `lru_crawler crawl`. In other
    /// classes it skips pages in which nothing has expired. `None` in an ordinary pass.
    pub(super) forced: Option<u64>,
    pub(super) forced_checked: u64,
    pub(super) forced_reclaimed: u64,
}

impl ExpiryScan {
    /// Continues with this page, or with the next chunk class if there is none.
    fn advance_to(&mut self, page: PageId) {
        if page.is_none() {
            self.chunk_class = self.chunk_class.next();
        }
        self.start_page(page);
    }

    fn start_page(&mut self, page: PageId) {
        self.page = page;
        self.section = 0;
        self.unvisited = None;
    }
}

/// One step of the scan. It frees items only at its end, so that their CPU cache misses overlap.
#[derive(Debug, Default)]
struct ScanStep {
    work: usize,
    dead: ArrayVec<ItemHandle, { EXPIRY_SCAN_WORK / FREE_WORK }>,
}

impl Shard {
    pub(super) fn needs_expiry_scan(&self, now: Now) -> bool {
        let scan = &self.expiry_scan;
        scan.is_in_pass
            || scan.forced.is_some()
            || self.items.slabs().shard_expiry() <= now.uptime()
            || self.flushes.may_have_flushed_items()
            || self.must_seek_lost_stubs(now)
    }

    /// When a flash page is dropped, the stubs of its values still occupy memory. A search for them is only worthwhile
    /// if memory is nearly full. Until then, each is freed when a client requests it, or evicted.
    fn must_seek_lost_stubs(&self, now: Now) -> bool {
        let scan = &self.expiry_scan;
        scan.flash_drops != self.items.flash_drops()
            && scan.seeks_lost_stubs_at <= now.uptime()
            && self.items.pool().is_nearly_full()
    }

    /// When [`Self::needs_expiry_scan`] may become true although no request has changed the shard.
    pub(super) fn next_expiry_scan(&self, now: Now) -> Uptime {
        // The flash tier drops its pages without telling the shards.
        if self.flushes.may_have_flushed_items() || self.items.common().flash.get().is_some() {
            return now.uptime().plus_s(1);
        }
        self.items.slabs().shard_expiry()
    }

    /// Frees expired items in the next few pages. The result is [`Progress::Done`] when a pass over all pages of the
    /// shard is complete.
    pub(crate) fn scan_for_expired(&mut self, now: Now) -> Progress {
        if !self.expiry_scan.is_in_pass {
            self.expiry_scan.is_in_pass = true;
            self.items.reset_shard_expiry();
            self.flushes.begin_pass(now);
            if self.must_seek_lost_stubs(now) {
                let shard_count = u64::from(self.items.common().shard_count);
                let visits = self.items.index().len() as u64 * shard_count;
                let period_s = u32::try_from(visits / LOST_STUB_VISITS_PER_S)
                    .expect("a store has fewer than 2^52 items");
                self.expiry_scan.seeks_lost_stubs_at = now.uptime().plus_s(period_s);
                self.expiry_scan.flash_drops_at_start = self.items.flash_drops();
            }
        }
        let mut step = ScanStep::default();
        while step.work < EXPIRY_SCAN_WORK
            && self
                .items
                .classes()
                .chunk_classes()
                .has(self.expiry_scan.chunk_class)
        {
            // The saved page may have been reassigned since the last step. In that case, restart at the first page of
            // the chunk class.
            if self.scanned_page().is_none() {
                let first = self.items.slabs().newest_page(self.expiry_scan.chunk_class);
                self.expiry_scan.advance_to(first);
                continue;
            }
            let older = Slabs::older_page(self.items.memory(), self.expiry_scan.page);
            self.items.memory().arena().prefetch_in_page(older, 0);
            if self.scan_page(&mut step, now).is_done() {
                self.expiry_scan.advance_to(older);
            }
        }
        self.free_scanned(&step.dead);
        if self
            .items
            .classes()
            .chunk_classes()
            .has(self.expiry_scan.chunk_class)
        {
            return Progress::More;
        }
        self.end_pass(now);
        Progress::Done
    }

    /// The page at which the scan stands, if it still belongs to its chunk class.
    fn scanned_page(&self) -> Option<PageId> {
        let ExpiryScan {
            page, chunk_class, ..
        } = self.expiry_scan;
        self.items.is_page_of(page, chunk_class).then_some(page)
    }

    fn free_scanned(&mut self, dead: &[ItemHandle]) {
        for &handle in dead {
            let older = self
                .scanned_page()
                .map(|page| Slabs::older_page(self.items.memory(), page));
            let header = self.items.header(handle);
            self.counters_mut(handle, &header).crawler_reclaimed += 1;
            self.expiry_scan.forced_reclaimed += 1;
            self.free_expired_at(handle, header);
            if let Some(older) = older
                && self.scanned_page().is_none()
            {
                // The page has become empty, and has left its class.
                self.expiry_scan.advance_to(older);
            }
        }
    }

    /// Restarts the expiry scan of this shard from the beginning, so that it finds all flushed items.
    pub(crate) fn restart_expiry_scan(&mut self) {
        if self.expiry_scan.unvisited.is_some()
            && let Some(page) = self.scanned_page()
        {
            // The earliest expiry of this section does not cover the items that were not visited.
            Slabs::lower_earliest_expiry(
                self.items.memory_mut(),
                page,
                self.expiry_scan.section,
                Uptime::MIN,
            );
        }
        if std::mem::take(&mut self.expiry_scan.is_in_pass) {
            // The interrupted pass has recomputed the shard's earliest expiry from only some of its pages.
            self.items.lower_shard_expiry(Uptime::MIN);
        }
        self.expiry_scan.chunk_class = ChunkClassId::FIRST;
        self.expiry_scan.start_page(PageId::NONE);
    }

    fn end_pass(&mut self, now: Now) {
        self.expiry_scan.is_in_pass = false;
        self.expiry_scan.forced = None;
        self.restart_expiry_scan();
        self.expiry_scan.flash_drops = self.expiry_scan.flash_drops_at_start;
        self.flushes.end_pass(now);
    }

    /// Collects the expired items of the current page. Stops early if the work budget of the step is used up.
    fn scan_page(&mut self, step: &mut ScanStep, now: Now) -> Progress {
        let scan = &self.expiry_scan;
        let page = scan.page;
        let class = self.items.classes().chunk_classes()[scan.chunk_class].class;
        let visits_all = scan.forced.unwrap_or(0) & (1 << class) != 0
            || scan.flash_drops != scan.flash_drops_at_start
            || self.flushes.is_in_full_pass();
        step.work += PAGE_WORK;
        let sections = Slabs::earliest_expiries(self.items.memory(), page)
            .into_iter()
            .enumerate();
        for (section, earliest) in sections.skip(scan.section) {
            let unvisited = self.expiry_scan.unvisited.take();
            if unvisited.is_none() && earliest > now.uptime() && !visits_all {
                self.items.lower_shard_expiry(earliest);
                continue;
            }
            let all = self
                .items
                .slabs()
                .chunks_of_section(self.items.memory(), page, section);
            let mut chunks = unvisited.unwrap_or_else(|| {
                Slabs::reset_earliest_expiry(self.items.memory_mut(), page, section);
                all
            });
            // Since the last step, the page may have been freed and reused. Stop at the last chunk that its current
            // use has initialized.
            chunks.end_with(&all);
            chunks.prefetch(self.items.memory(), PREFETCHED_CHUNKS);
            while step.work < EXPIRY_SCAN_WORK
                && let Some(handle) = chunks.next(self.items.memory())
            {
                self.scan_chunk(handle, step, now);
            }
            if step.work >= EXPIRY_SCAN_WORK {
                self.expiry_scan.section = section;
                self.expiry_scan.unvisited = Some(chunks);
                return Progress::More;
            }
        }
        Progress::Done
    }

    #[inline(always)]
    fn scan_chunk(&mut self, handle: ItemHandle, step: &mut ScanStep, now: Now) {
        step.work += 1;
        let Some(header) = self.items.linked_item(handle) else {
            return;
        };
        self.counters_mut(handle, &header).crawler_items_checked += 1;
        self.expiry_scan.forced_checked += 1;
        let chunk = self.items.chunk(handle);
        let expiry = self.grace.extended_expiry(&header, chunk);
        if self.is_dead(&header, chunk, now) || self.items.is_lost(handle, &header) {
            step.work += FREE_WORK + header.stored_size(chunk) as usize / FREE_SIZE;
            step.dead.push(handle);
            self.items.prefetch_references(handle, &header);
        } else {
            self.items.record_expiry(handle, expiry);
            self.requeue(handle, now);
        }
    }

    /// Makes the next pass of the expiry scan visit every item of these slab classes, without skipping pages.
    pub(crate) fn force_full_scan(&mut self, classes: u64) {
        self.expiry_scan.forced = Some(classes);
        self.expiry_scan.forced_checked = 0;
        self.expiry_scan.forced_reclaimed = 0;
        self.restart_expiry_scan();
    }

    /// Panics if an earliest expiry is too late, which would hide expired items from the scan.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn check_shard_expiry(&self) {
        if self.expiry_scan.is_in_pass {
            return;
        }
        for chunk_class in self.items.chunk_class_ids() {
            let mut page = self.items.slabs().newest_page(chunk_class);
            while !page.is_none() {
                for (section, earliest) in Slabs::earliest_expiries(self.items.memory(), page)
                    .into_iter()
                    .enumerate()
                {
                    assert!(
                        self.items.slabs().shard_expiry() <= earliest,
                        "earliest expiry of the shard"
                    );
                    let mut chunks =
                        self.items
                            .slabs()
                            .chunks_of_section(self.items.memory(), page, section);
                    while let Some(handle) = chunks.next(self.items.memory()) {
                        let expiry = self.items.linked_item(handle).and_then(|header| {
                            Uptime::of_expiry(
                                self.grace
                                    .extended_expiry(&header, self.items.chunk(handle)),
                            )
                        });
                        assert!(
                            expiry.is_none_or(|at| earliest <= at),
                            "earliest expiry of a section"
                        );
                    }
                }
                page = Slabs::older_page(self.items.memory(), page);
            }
        }
    }
}

impl Items {
    pub(crate) fn is_page_of(&self, page: PageId, chunk_class: ChunkClassId) -> bool {
        self.memory().class_of_data_page(page) == Some(chunk_class)
    }
}
