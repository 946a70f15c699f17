//! Reports of a shard: listings of items, counters and gauges.

use super::api::{ClassStats, DumpCursor, ItemInfo, SlabCounters, StoreCounters, StoreTotals};
use super::item::{ItemHeader, Queue};
use super::shard::Shard;
use super::{Store, index};
use crate::time::Now;

/// Clients read `compression_saves` in these steps, so that it does not show the size of a single value.
const COMPRESSION_STEP: u64 = 1 << 20;

/// `hash_power_level` of a memcached with as many items. It doubles its table at 1.5 items per
/// bucket.
fn wire_power(buckets: u64) -> u32 {
    (buckets * index::LOAD_MAX as u64 * 2 / 3)
        .next_power_of_two()
        .ilog2()
}

impl Store {
    /// Visits about `budget` items of the chosen slab classes (bit n is class n). True at the end.
    pub fn dump(
        &self,
        cursor: &mut DumpCursor,
        classes: u64,
        now: Now,
        budget: usize,
        visit: &mut dyn FnMut(&ItemInfo<'_>),
    ) -> bool {
        let mut shown = 0;
        while let Some(slot) = self.slots.get(cursor.shard as usize) {
            let mut shard = slot.shard.lock();
            if cursor.bucket == 0 {
                // The index may grow during the listing. These low hash bits always select the same
                // items.
                cursor.bits = shard.dump_bits();
            }
            while cursor.bucket >> cursor.bits == 0 {
                if shown >= budget {
                    return false;
                }
                shard.dump(cursor.bucket, cursor.bits, classes, now, &mut |info| {
                    shown += 1;
                    visit(info);
                });
                // Empty buckets take time as well.
                shown += 1;
                cursor.bucket += 1;
            }
            cursor.shard += 1;
            cursor.bucket = 0;
        }
        true
    }

    /// Locks each shard in turn.
    pub fn totals(&self) -> StoreTotals {
        let mut totals = StoreTotals::default();
        let mut buckets = 0;
        for slot in &self.slots {
            let shard = slot.shard.lock();
            shard.add_totals(&mut totals);
            buckets += u64::from(shard.index.buckets());
        }
        let pool = self.common.pool.state();
        totals.page_size = self.common.pool.page_size();
        totals.free_pages = u64::from(pool.warm);
        totals.malloced_bytes = (u64::from(pool.lent) + u64::from(pool.warm)) * totals.page_size;
        // Sizes as in memcached, which needs more memory for small items, and for compressed ones.
        let memory_bytes = u64::from(pool.lent) * totals.page_size;
        totals.bytes = totals
            .mem_requested
            .min(memory_bytes.saturating_sub(totals.index_bytes));
        totals.compression_saves &= !(COMPRESSION_STEP - 1);
        totals.flushed_prefixes = self.common.prefixes.count() as u64;
        totals.memory_limit = self.memory_limit();
        totals.index_power = wire_power(buckets);
        let maintenance = self.maintenance.lock();
        totals.crawler_running = maintenance.crawl.is_some();
        totals.crawler_starts = maintenance.crawler_starts;
        totals
    }

    /// Indexed by slab class id.
    pub fn class_stats(&self, now: Now) -> Vec<ClassStats> {
        self.free_flushed(now);
        let classes = &self.common.classes;
        let mut stats: Vec<ClassStats> = (0..=classes.max())
            .map(|class| ClassStats {
                chunk_size: classes.wire_size(class),
                ..ClassStats::default()
            })
            .collect();
        for slot in &self.slots {
            slot.shard.lock().add_class_stats(&mut stats, now);
        }
        for (id, class) in (0..).zip(&mut stats) {
            class.counters.mem_requested = class.mem_requested.min(class.memory_bytes);
            if let Some(piece_size) = classes.piece_size(id) {
                class.count_pieces_as_chunks(piece_size as u64);
            }
        }
        stats
    }

    /// Resets the counters, as `stats reset` does. Gauges stay.
    pub fn reset_stats(&self) {
        for slot in &self.slots {
            slot.shard.lock().reset_stats();
        }
    }
}

impl Shard {
    /// The number of low hash bits by which a new listing divides the index.
    pub(super) fn dump_bits(&self) -> u32 {
        31 - self.index.buckets().leading_zeros()
    }

    /// Visits the live items of the chosen slab classes whose hash ends in `low`.
    pub(super) fn dump(
        &mut self,
        low: u32,
        bits: u32,
        classes: u64,
        now: Now,
        visit: &mut dyn FnMut(&ItemInfo<'_>),
    ) {
        self.apply_due_flush(now);
        self.index.for_each_in(low, bits, |handle| {
            let chunk = self.memory.at(handle);
            if self.is_dead(&ItemHeader::read(chunk), chunk, now) {
                return;
            }
            let info = self.info(handle, now);
            if classes & (1 << info.class) != 0 {
                visit(&info);
            }
        });
    }

    pub(super) fn add_totals(&self, totals: &mut StoreTotals) {
        let (flushed_items, flushed_bytes) = self.flushes.left();
        totals.curr_items += self.index.len() as u64 - flushed_items;
        totals.general.add(&self.totals);
        totals.compressed_items += self.dictionaries.items();
        totals.compression_saves += self.dictionaries.saves;
        totals.index_bytes +=
            u64::from(self.index.pages()) * self.memory.arena().page_size() as u64;
        for stats in &self.stats {
            totals.counters.add(stats);
        }
        totals.counters.mem_requested -= flushed_bytes;
    }

    pub(super) fn add_class_stats(&self, classes: &mut [ClassStats], now: Now) {
        let chunk_classes = self.common.classes.chunk_classes();
        for (number, (chunk_class, stats)) in (0..).zip(chunk_classes.iter().zip(&self.stats)) {
            let class = &mut classes[usize::from(chunk_class.class)];
            let pages = self.slabs.chunk_class(number);
            let capacity = u64::from(pages.capacity);
            class.chunks_per_page = class.chunks_per_page.max(pages.capacity);
            class.total_pages += u64::from(pages.pages);
            class.total_chunks += u64::from(pages.pages) * capacity;
            class.used_chunks += pages.used;
            class.free_chunks += self.slabs.free_chunks(number);
            let chunk_size = chunk_class.chunk_size as u64;
            let page_size = self.memory.arena().page_size() as u64;
            class.memory_bytes += u64::from(pages.pages) * page_size;
            class.used_bytes += pages.used * chunk_size;
            class.free_bytes += self.slabs.free_chunks(number) * chunk_size;
            let items = u64::from(self.queues[usize::from(number)].total());
            class.item_bytes += stats.mem_requested - items * self.common.classes.saved();
            self.add_queues(class, number, now);
            class.counters.add(stats);
        }
    }

    fn add_queues(&self, class: &mut ClassStats, chunk_class: u16, now: Now) {
        let queues = &self.queues[usize::from(chunk_class)];
        class.number_hot += u64::from(queues.count(Queue::Hot));
        class.number_warm += u64::from(queues.count(Queue::Warm));
        class.number_cold += u64::from(queues.count(Queue::Cold));
        class.number_temp += u64::from(queues.count(Queue::Temp));
        let age_s = |queue| self.idle_at(queues.tail(queue), now);
        class.age_hot_s = class.age_hot_s.max(age_s(Queue::Hot));
        class.age_warm_s = class.age_warm_s.max(age_s(Queue::Warm));
        // COLD has the oldest items, or none in a cache that is not full.
        let age_s = age_s(Queue::Hot)
            .max(age_s(Queue::Warm))
            .max(age_s(Queue::Cold));
        class.age_s = class.age_s.max(age_s);
    }

    /// Gauges stay.
    pub(super) fn reset_stats(&mut self) {
        self.totals = StoreCounters::default();
        for stats in &mut self.stats {
            *stats = SlabCounters {
                mem_requested: stats.mem_requested,
                ..SlabCounters::default()
            };
        }
    }
}
