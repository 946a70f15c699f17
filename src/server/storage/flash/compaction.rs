//! Reclaims pages of the flash tier by compacting fragmented pages and dropping the oldest ones.
//!
//! A page is compacted in small steps while memory has room for new items. Relocating a value does not make it count as
//! newer, so the oldest values are still dropped first. If the file has no free page for them, they move back into
//! memory instead, provided that they fit.
//!
//! When no page is free, the oldest page is dropped in two cases:
//!
//! * Memory is full, so new values cannot wait for compaction.
//! * Values have reached `ext_item_age`, and compaction cannot free a page for them.
//!
//! Otherwise values stay in memory, and nothing is lost.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::files::FoundRecord;
use super::writer::{Compaction, FlashWriter};
use crate::session::flash::tier::FlashCounters;
use crate::store::Progress;
use crate::store::flash::{FlashBucket, FlashPageState, FlashPlace};
use crate::time::Now;

/// The buckets whose flash pages are compacted. A bucket is a group of pages for one kind of value.
const COMPACTED: [FlashBucket; 3] = [
    FlashBucket::Default,
    FlashBucket::Compact,
    FlashBucket::Chunked,
];

/// A bucket with at least this many flash pages always keeps one of them free, for compaction to write to.
const RESERVED_PAGE_MIN: u32 = 16;

/// Whether a page may be dropped together with its live values when compaction has no free page to write to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum DropOldest {
    Yes,
    No,
}

/// Summary of the flash pages that are reserved for one bucket (one kind of value).
#[derive(Clone, Copy, Debug, Default)]
struct BucketPages {
    pages: u32,
    free: u32,
    /// The flash page with the oldest values, and its entry in `FlashWriter::ages`, where lower means older.
    oldest: Option<(usize, u32)>,
    /// The fragmented page with the fewest live bytes, and that byte count.
    fragmented: Option<(usize, u64)>,
}

impl BucketPages {
    /// Accounts for a fully written page. It counts as fragmented if it has at most `fragmented_size` live bytes.
    fn add_complete(
        &mut self,
        page: usize,
        state: &FlashPageState,
        age: u32,
        fragmented_size: u64,
    ) {
        if self.oldest.is_none_or(|(_, oldest)| age < oldest) {
            self.oldest = Some((page, age));
        }
        let is_least = self.fragmented.is_none_or(|(_, bytes)| state.bytes < bytes);
        if state.bytes <= fragmented_size && is_least {
            self.fragmented = Some((page, state.bytes));
        }
    }
}

/// Returns the fragmentation threshold of a flash page that was filled with `size` bytes of values. The page counts as
/// fragmented once the values that are still in use take no more than the returned number of bytes.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "a part of the size"
)]
fn fragmented_part(size: u64, max_frag: f64) -> u64 {
    (size as f64 * max_frag) as u64
}

/// Returns the bucket from which `bucket` takes free flash pages: `bucket` itself if it has a dedicated file, otherwise
/// the default bucket.
fn page_source(buckets: &[BucketPages], bucket: FlashBucket) -> FlashBucket {
    if buckets[bucket as usize].pages > 0 {
        bucket
    } else {
        FlashBucket::Default
    }
}

impl FlashWriter {
    /// The page is being written, compacted or sent to a client.
    fn is_busy(&self, page: usize) -> bool {
        self.open.iter().flatten().any(|open| open.page == page)
            || self.compaction.is_some_and(|running| running.page == page)
            || self.files.pages.is_pinned(page)
    }

    fn buckets(&self) -> [BucketPages; FlashBucket::ALL.len()] {
        let max_frag = self.tier.tuning.lock().max_frag;
        let mut buckets = [BucketPages::default(); FlashBucket::ALL.len()];
        for (page, state) in self.files.pages.states().enumerate() {
            // Dropping or compacting a page without disk space would gain nothing.
            if !self.has_space(page) || state.version == 0 && !self.is_usable(page) {
                continue;
            }
            let bucket = &mut buckets[state.free_bucket as usize];
            bucket.pages += 1;
            if state.version == 0 {
                bucket.free += 1;
            } else if !self.is_busy(page) {
                let fragmented_size = fragmented_part(self.fills[page].values, max_frag);
                bucket.add_complete(page, &state, self.ages[page], fragmented_size);
            }
        }
        buckets
    }

    /// Whether memory is full and eviction is enabled. Flash pages with live values are then dropped without waiting
    /// for compaction.
    fn must_drop(&self) -> bool {
        let store = &self.shared.store;
        store.evicts() && !store.has_free_memory_after(0)
    }

    /// Returns a free flash page for a bucket. If none is free and memory is full, this drops the oldest page and
    /// returns it. If none is free and memory has room, it returns `None`.
    /// The last free page is reserved, so that compaction has a page to write to. A bucket with fewer than
    /// [`RESERVED_PAGE_MIN`] pages may use that page too, as long as none of its pages is fragmented.
    pub(super) fn take_page(&mut self, bucket: FlashBucket) -> Option<usize> {
        self.free_empty_pages();
        let buckets = self.buckets();
        let reserved = page_source(&buckets, bucket);
        let source = &buckets[reserved as usize];
        let is_large =
            source.pages >= RESERVED_PAGE_MIN && buckets[FlashBucket::Compact as usize].pages == 0;
        let keeps_last = bucket != FlashBucket::Compact
            && COMPACTED.contains(&reserved)
            && self.tier.tuning.lock().compact_under > 0
            && (is_large || source.fragmented.is_some() || self.compaction.is_some());
        if source.free <= u32::from(keeps_last) {
            // Never drop a page just to make room for the values that compaction relocates.
            let may_drop = bucket != FlashBucket::Compact && self.must_drop();
            if !may_drop {
                return None;
            }
            let (oldest, _) = source.oldest?;
            if self.drop_page(oldest) == Progress::Done {
                return None;
            }
            return match self.is_usable(oldest) {
                true => Some(oldest),
                false => self.take_page(bucket),
            };
        }
        let mut pages = self.files.pages.states().enumerate();
        let free = pages.find(|(page, state)| {
            state.version == 0 && state.free_bucket == reserved && self.is_usable(*page)
        });
        free.map(|(page, _)| page)
    }

    /// Frees the pages that have no live values.
    fn free_empty_pages(&mut self) {
        let pages = Arc::clone(&self.files.pages);
        for (page, state) in pages.states().enumerate() {
            if state.version != 0 && state.objects == 0 && !self.is_busy(page) {
                self.free(page);
            }
        }
    }

    /// Frees a page with its live values, unless the disk could not store others in their place.
    fn drop_page(&mut self, page: usize) -> Progress {
        if !self.probe_overwrite(page) {
            return Progress::Done;
        }
        self.free(page);
        Progress::More
    }

    /// Frees a page. Returns the number of live values that it held, which become cache misses.
    fn free(&mut self, page: usize) -> u64 {
        let (objects, bytes) = self.files.pages.free(page);
        let counts = &self.tier.counts;
        FlashCounters::add(&counts.page_reclaims, 1);
        if objects > 0 {
            FlashCounters::add(&counts.page_evictions, 1);
            FlashCounters::add(&counts.objects_evicted, objects.into());
            FlashCounters::add(&counts.bytes_evicted, bytes);
        }
        objects.into()
    }

    /// Frees empty pages, then compacts or drops one if few are free.
    pub(super) fn maintain_pages(&mut self, now: Now) -> Progress {
        self.free_empty_pages();
        if self.is_paused() {
            return Progress::Done;
        }
        if self.compaction.is_some() {
            return self.compact(now);
        }
        let bucket = match self.overdue {
            Some(bucket) if self.shared.store.evicts() => bucket,
            _ if self.must_drop() => return self.begin_reclaim(DropOldest::Yes),
            _ => return self.begin_reclaim(DropOldest::No),
        };
        let was_futile = std::mem::take(&mut self.was_compaction_futile);
        if !was_futile && self.begin_reclaim(DropOldest::Yes) == Progress::More {
            return Progress::More;
        }
        let buckets = self.buckets();
        let oldest = buckets[page_source(&buckets, bucket) as usize].oldest;
        oldest.map_or(Progress::Done, |(page, _)| self.drop_page(page))
    }

    /// Starts a compaction if few flash pages are free. If there is no free page for the relocated values and
    /// `drop_oldest` allows it, drops the oldest page instead.
    fn begin_reclaim(&mut self, drop_oldest: DropOldest) -> Progress {
        let tuning = *self.tier.tuning.lock();
        let buckets = self.buckets();
        let fragmented_size = fragmented_part(self.files.pages.page_size(), tuning.max_frag);
        self.log("compact_fraginfo", &[("bytes", fragmented_size)]);
        let state_of = |bucket: FlashBucket| &buckets[bucket as usize];
        for bucket in [
            FlashBucket::ColdCompact,
            FlashBucket::Old,
            FlashBucket::Compact,
        ] {
            let state = state_of(bucket);
            if state.pages == 0 || state.free > 0 {
                continue;
            }
            // Compaction writes the values that it relocates to this bucket. The bucket has no free page, so those
            // values would be lost.
            if drop_oldest == DropOldest::No {
                return Progress::Done;
            }
            if let Some((oldest, _)) = state.oldest {
                return self.drop_page(oldest);
            }
        }
        let has_cold = state_of(FlashBucket::ColdCompact).pages > 0;
        let has_old = state_of(FlashBucket::Old).pages > 0;
        for bucket in COMPACTED {
            let state = state_of(bucket);
            let free_min = match tuning.compact_under {
                0 => 0,
                // Start while a page is still free, because compaction needs one to write to.
                pages => pages.max(2),
            };
            if state.pages == 0 || state.free >= free_min {
                continue;
            }
            let mut begun = if let Some((page, _)) = state.fragmented {
                Compaction {
                    page,
                    to: FlashBucket::Compact,
                    has_cold,
                    ..Compaction::default()
                }
            } else if self.shared.store.evicts()
                && state.free < tuning.drop_under
                && let Some((page, _)) = state.oldest
                && (tuning.drop_unread || has_cold || has_old)
            {
                let to = if has_old {
                    FlashBucket::Old
                } else {
                    FlashBucket::Compact
                };
                Compaction {
                    page,
                    to,
                    has_cold,
                    drop_unread: tuning.drop_unread,
                    ..Compaction::default()
                }
            } else {
                continue;
            };
            // Compaction without a free page to write to would lose the values that it relocates. Move them back into
            // memory if they fit. Otherwise drop the oldest page instead, if that is allowed.
            let spare = state_of(FlashBucket::Default);
            let needs_spare =
                begun.to == FlashBucket::Compact && state_of(FlashBucket::Compact).pages == 0;
            let lacks_spare = needs_spare && spare.free == 0;
            if lacks_spare
                && state
                    .fragmented
                    .is_some_and(|(_, size)| self.fits_in_memory(size))
            {
                begun.to_memory = true;
            } else if lacks_spare {
                if drop_oldest == DropOldest::Yes
                    && let Some((oldest, _)) = spare.oldest
                {
                    return self.drop_page(oldest);
                }
                return Progress::Done;
            }
            self.begin_compaction(begun);
            return Progress::More;
        }
        Progress::Done
    }

    /// Whether values of this total size can move back into memory without causing evictions.
    fn fits_in_memory(&self, size: u64) -> bool {
        let store = &self.shared.store;
        // With -M (no evictions) nothing may be lost, so do not rely on free memory: clients could fill it up during
        // the compaction.
        if !store.evicts() || !store.has_free_memory_after(0) {
            return false;
        }
        let totals = store.totals();
        let used = totals.malloced_bytes - totals.free_pages * totals.page_size;
        // Require twice the size of the values, to leave room for their keys, for slab overhead and for new items.
        totals.memory_limit.saturating_sub(used) >= 2 * size + totals.memory_limit / 16
    }

    fn begin_compaction(&mut self, begun: Compaction) {
        self.log("compact_start", &[("id", begun.page as u64)]);
        self.compaction = Some(begun);
    }

    /// Runs one compaction step: reads the next part of the page and relocates its live values. Frees the page after
    /// the last value. A write error abandons the compaction.
    fn compact(&mut self, now: Now) -> Progress {
        let Some(mut running) = self.compaction else {
            return Progress::Done;
        };
        let page = running.page;
        let unread = running.offset..self.fills[page].written;
        if unread.is_empty() {
            self.end_compaction(&running);
            return Progress::More;
        }
        let size_max = self.shared.store.item_size_max();
        let read = || self.files.read_records(page, unread, size_max);
        let (records, next) = match self.lease.during_io(read) {
            Ok(found) => found,
            Err(error) => {
                let lost = self.tier.counts.bad_reads.fetch_add(1, Ordering::Relaxed) + 1;
                self.files.warn_unreadable(page, &error, lost);
                self.compaction = None;
                self.free(page);
                return Progress::More;
            }
        };
        running.offset = next;
        for record in records {
            if self.rescue(&record, &mut running, now).is_err() {
                // Abandon the compaction. The remaining values stay in their page.
                self.compaction = None;
                return Progress::Done;
            }
        }
        self.compaction = Some(running);
        Progress::More
    }

    /// Relocates a value if an item still refers to it.
    fn rescue(
        &mut self,
        record: &FoundRecord,
        running: &mut Compaction,
        now: Now,
    ) -> io::Result<()> {
        let key = record.key();
        let place = &record.place;
        let Some(used) = self.shared.store.flash_use(key, place, now) else {
            return Ok(());
        };
        if running.to_memory {
            let store = &self.shared.store;
            let is_rescued =
                store.return_from_flash(key, store.hash(key), *place, record.value(), now);
            running.rescues += u64::from(is_rescued);
            return Ok(());
        }
        let bucket = match used.unread {
            true if running.has_cold => FlashBucket::ColdCompact,
            true if running.drop_unread => {
                running.skipped += 1;
                return Ok(());
            }
            _ => running.to,
        };
        // If no page is free, the value is lost when its old page is freed.
        let new = self.rewrite_record(record, bucket)?;
        if new.is_some() && self.shared.store.relocate_on_flash(key, place, new, now) {
            running.rescues += 1;
            let counts = &self.tier.counts;
            match bucket {
                FlashBucket::ColdCompact => FlashCounters::add(&counts.compact_resc_cold, 1),
                FlashBucket::Old => FlashCounters::add(&counts.compact_resc_old, 1),
                _ => running.compacted_size += u64::from(place.size),
            }
        }
        Ok(())
    }

    /// Frees a page whose values have been relocated, and updates the counters.
    fn end_compaction(&mut self, ended: &Compaction) {
        self.compaction = None;
        self.was_compaction_futile = ended.compacted_size >= self.fills[ended.page].values;
        let lost = self.free(ended.page).saturating_sub(ended.skipped);
        let counts = &self.tier.counts;
        FlashCounters::add(&counts.compact_rescues, ended.rescues);
        FlashCounters::add(&counts.compact_lost, lost);
        FlashCounters::add(&counts.compact_skipped, ended.skipped);
        // Log the same fields as memcached. Those that are always 0 count events that cannot happen in larderd.
        self.log(
            "compact_read_end",
            &[
                ("id", ended.page as u64),
                ("offset", ended.offset),
                ("rescues", ended.rescues),
                ("rescues_realloc", 0),
                ("lost", lost),
                ("lost_oom", 0),
                ("skipped", ended.skipped),
            ],
        );
        self.log("compact_end", &[("id", ended.page as u64)]);
    }

    /// Rewrites a record to a page of `bucket`. `None` if there is no free page.
    fn rewrite_record(
        &mut self,
        record: &FoundRecord,
        bucket: FlashBucket,
    ) -> io::Result<Option<FlashPlace>> {
        let key = record.key();
        let value = record.value();
        let files = Arc::clone(&self.files);
        let size = files.record_size(key, value.len());
        let Some(open) = self.reserve(bucket, files.pages.padded(size as u64)) else {
            return Ok(None);
        };
        let place = files
            .pages
            .reference(open.page, open.offset, record.place.size);
        files.push_record(&mut self.buffer, &place, key, |out| {
            out.extend_from_slice(value)
        });
        self.write_buffer(open)?;
        self.fills[open.page].values += u64::from(record.place.size);
        let (from, _) = files.pages.position(&record.place);
        self.ages[open.page] = match open.offset {
            0 => self.ages[from],
            _ => self.ages[open.page].max(self.ages[from]),
        };
        Ok(Some(place))
    }

    /// Logs an event for `watch sysevents`.
    fn log(&self, kind: &str, fields: &[(&str, u64)]) {
        let shared = &self.shared;
        shared
            .hub
            .log_system(&shared.clock, shared.settings.at_startup(), kind, fields);
    }
}
