//! Series with the names, types and labels of memcached's exporter for Prometheus.
//!
//! Existing dashboards and alerts use these names, so they are kept even where they break Prometheus naming
//! conventions. As in the exporter, series of disabled features are omitted.

use super::prometheus_text::{Page, series, series_of_each};
use crate::session::stats::daemon::{DaemonReport, VERSION_COMPATIBLE};
use crate::session::stats::flash::FlashReport;
use crate::session::stats::slabs::{SlabReport, SlabsReport};
use crate::session::stats::writer::StatValue;
use crate::stats::Totals;

pub(super) fn write(page: &mut Page, daemon: &DaemonReport, slabs: &SlabsReport) {
    general(page, daemon);
    expiry(page, daemon);
    commands(page, &daemon.totals);
    slab_classes(page, slabs);
    if let Some(flash) = &daemon.flash {
        extstore(page, flash);
    }
}

fn extstore(page: &mut Page, flash: &FlashReport) {
    let totals = &flash.totals;
    series! { page;
        Counter "memcached_extstore_compact_lost_total" "Values lost in compaction because no page was free." = totals.compact_lost;
        Counter "memcached_extstore_compact_rescued_total" "Values moved out of fragmented pages by compaction." = totals.compact_rescues;
        Counter "memcached_extstore_compact_skipped_total" "Values dropped because they were never read (ext_drop_unread)." = totals.compact_skipped;
        Counter "memcached_extstore_pages_allocated_total" "Pages allocated for new values." = totals.page_allocs;
        Counter "memcached_extstore_pages_evicted_total" "Pages evicted along with their values." = totals.page_evictions;
        Counter "memcached_extstore_pages_reclaimed_total" "Pages freed." = totals.page_reclaims;
        Gauge "memcached_extstore_pages_free" "Free pages." = flash.pages_free;
        Gauge "memcached_extstore_pages_used" "Pages with values." = flash.pages_used;
        Counter "memcached_extstore_objects_evicted_total" "Values lost to page evictions." = totals.objects_evicted;
        Counter "memcached_extstore_objects_read_total" "Values read from flash." = totals.objects_read;
        Counter "memcached_extstore_objects_written_total" "Values moved to flash." = totals.objects_written;
        Gauge "memcached_extstore_objects_used" "Values on flash." = flash.objects_used;
        Counter "memcached_extstore_bytes_evicted_total" "Bytes lost to page evictions." = totals.bytes_evicted;
        Counter "memcached_extstore_bytes_written_total" "Bytes written to flash." = totals.bytes_written;
        Counter "memcached_extstore_bytes_read_total" "Bytes read from flash." = totals.bytes_read;
        Gauge "memcached_extstore_bytes_used" "Bytes of values on flash." = flash.bytes_used;
        Gauge "memcached_extstore_bytes_fragmented" "Bytes in used pages that hold no live value." = flash.bytes_fragmented;
        Gauge "memcached_extstore_bytes_limit" "Size of all files (ext_path)." = flash.bytes_limit;
        Gauge "memcached_extstore_io_queue_depth" "Reads waiting for an I/O thread." = flash.queued;
    }
}

fn general(page: &mut Page, daemon: &DaemonReport) {
    let DaemonReport {
        now,
        config,
        server,
        totals,
        store,
        ..
    } = daemon;
    series! { page;
        Gauge "memcached_up" "1 if the daemon is reachable." = 1;
        Gauge "memcached_version" "Version of memcached that clients see." { version = VERSION_COMPATIBLE => 1 };
        Counter "memcached_uptime_seconds" "Time since startup." = now.uptime_s;
        Gauge "memcached_time_seconds" "Unix time of the daemon." = now.unix_s;
        Counter "memcached_process_user_cpu_seconds_total" "CPU time in user mode." = StatValue::Micros(server.user_us);
        Counter "memcached_process_system_cpu_seconds_total" "CPU time in the kernel." = StatValue::Micros(server.system_us);
        Counter "memcached_read_bytes_total" "Bytes received from clients." = totals.bytes_read;
        Counter "memcached_written_bytes_total" "Bytes sent to clients." = totals.bytes_written;
        Gauge "memcached_current_connections" "Open connections." = server.curr_connections;
        Gauge "memcached_max_connections" "Maximum number of open connections (-c)." = config.conn_limit;
        Counter "memcached_connections_total" "Connections accepted." = server.total_connections;
        Counter "memcached_connections_yielded_total" "Request batches cut short by the request limit (-R)." = totals.conn_yields;
        Counter "memcached_connections_listener_disabled_total" "Times that the daemon stopped accepting connections at the connection limit (-c)." = server.listen_disabled_num;
        Gauge "memcached_accepting_connections" "1 if the daemon is accepting connections." = u8::from(server.accepting);
        Gauge "memcached_current_bytes" "Bytes of items, as memcached counts them." = store.bytes;
        Gauge "memcached_limit_bytes" "Memory limit for items and index (-m)." = store.memory_limit;
        Gauge "memcached_malloced_bytes" "Memory allocated for pages." = store.malloced_bytes;
        Gauge "memcached_current_items" "Items currently stored." = store.curr_items;
        Counter "memcached_items_total" "Items stored since startup." = store.general.total_items;
        Counter "memcached_items_evicted_total" "Live items evicted." = store.evicted;
        Counter "memcached_items_reclaimed_total" "Expired items whose memory was reused." = store.reclaimed;
        Counter "memcached_item_too_large_total" "Values refused because they exceed -I." = totals.store_too_large;
        Counter "memcached_item_no_memory_total" "Values refused for lack of memory." = totals.store_no_memory;
    }
    if config.maxconns_fast {
        series! { page; Counter "memcached_connections_rejected_total" "Connections refused at the connection limit (-c)." = server.rejected_connections; }
    }
}

fn expiry(page: &mut Page, daemon: &DaemonReport) {
    let DaemonReport { config, store, .. } = daemon;
    let lru = &config.store.lru;
    series! { page;
        Counter "memcached_lru_crawler_reclaimed_total" "Expired items found by the LRU crawler." = store.crawler_reclaimed;
        Counter "memcached_lru_crawler_items_checked_total" "Items checked by the LRU crawler." = store.crawler_items_checked;
    }
    if lru.maintainer {
        series! { page;
            Counter "memcached_direct_reclaims_total" "Evictions performed while serving a request." = store.direct_reclaims;
            Counter "memcached_lru_crawler_moves_to_cold_total" "Items moved to COLD." = store.moves_to_cold;
            Counter "memcached_lru_crawler_moves_to_warm_total" "Items moved to WARM." = store.moves_to_warm;
            Counter "memcached_lru_crawler_moves_within_lru_total" "Items moved to the head of their queue." = store.moves_within_lru;
        }
    }
    if config.store.crawler {
        series! { page;
            Counter "memcached_lru_crawler_starts_total" "Runs of the LRU crawler." = store.crawler_starts;
            Gauge "memcached_lru_crawler_enabled" "1 if the LRU crawler is enabled." = 1;
            Gauge "memcached_lru_crawler_sleep" "Pause of the LRU crawler between items, in microseconds." = config.lru_crawler_sleep_us;
            Gauge "memcached_lru_crawler_to_crawl" "Maximum number of items that a crawler run checks; 0 means no limit." = config.lru_crawler_tocrawl;
            Gauge "memcached_lru_crawler_maintainer_thread" "1 if the LRU maintainer is enabled." = u8::from(lru.maintainer);
            Gauge "memcached_lru_crawler_hot_percent" "Share of a class that HOT may hold." = lru.hot_percent;
            Gauge "memcached_lru_crawler_warm_percent" "Share of a class that WARM may hold." = lru.warm_percent;
            Gauge "memcached_lru_crawler_hot_max_factor" "Age limit of HOT, relative to COLD." = lru.hot_age_factor;
            Gauge "memcached_lru_crawler_warm_max_factor" "Age limit of WARM, relative to COLD." = lru.warm_age_factor;
        }
    }
}

fn commands(page: &mut Page, totals: &Totals) {
    // `cmd_set` includes cas commands, so they are subtracted below.
    let cas = totals.cas_hits + totals.cas_misses + totals.cas_badval;
    series! { page;
        Counter "memcached_commands_total" "Keys requested and changed, by command and result." {
            command = "get", status = "hit" => totals.get_hits,
            command = "get", status = "miss" => totals.get_misses,
            command = "delete", status = "hit" => totals.delete_hits,
            command = "delete", status = "miss" => totals.delete_misses,
            command = "incr", status = "hit" => totals.incr_hits,
            command = "incr", status = "miss" => totals.incr_misses,
            command = "decr", status = "hit" => totals.decr_hits,
            command = "decr", status = "miss" => totals.decr_misses,
            command = "cas", status = "hit" => totals.cas_hits,
            command = "cas", status = "miss" => totals.cas_misses,
            command = "touch", status = "hit" => totals.touch_hits,
            command = "touch", status = "miss" => totals.touch_misses,
            command = "cas", status = "badval" => totals.cas_badval,
            command = "flush", status = "hit" => totals.cmd_flush,
            command = "set", status = "hit" => totals.cmd_set.saturating_sub(cas),
        };
    }
}

fn slab_classes(page: &mut Page, report: &SlabsReport) {
    let slabs: Vec<&SlabReport> = report.with_items().collect();
    if !slabs.is_empty() {
        series_of_each! { page; "slab" = slab.id, for slab in &slabs;
            Gauge "memcached_slab_current_items" "Items of the class." = slab.items();
            Gauge "memcached_slab_items_age_seconds" "Time since the last access of the oldest item in COLD." = slab.stats.age_s;
            Gauge "memcached_slab_mem_requested_bytes" "Bytes of items, as memcached counts them." = slab.stats.mem_requested;
            Counter "memcached_slab_items_crawler_reclaimed_total" "Expired items found by the LRU crawler." = slab.stats.crawler_reclaimed;
            Counter "memcached_slab_items_evicted_total" "Live items evicted." = slab.stats.evicted;
            Counter "memcached_slab_items_evicted_nonzero_total" "Evicted items that had a TTL." = slab.stats.evicted_nonzero;
            Counter "memcached_slab_items_evicted_time_seconds" "Idle time of the most recently evicted item." = slab.stats.evicted_time_s;
            Counter "memcached_slab_items_evicted_unfetched_total" "Evicted items that were never fetched." = slab.stats.evicted_unfetched;
            Counter "memcached_slab_items_expired_unfetched_total" "Expired items that were never fetched." = slab.stats.expired_unfetched;
            Counter "memcached_slab_items_outofmemory_total" "Requests refused for lack of memory." = slab.stats.out_of_memory;
            Counter "memcached_slab_items_reclaimed_total" "Expired items whose memory was reused." = slab.stats.reclaimed;
            Counter "memcached_slab_items_tailrepairs_total" "Always 0: larderd needs no tail repairs." = 0;
        }
    }
    let queued = if report.queues { &slabs[..] } else { &[] };
    series_of_each! { page; "slab" = slab.id, for slab in queued;
        Counter "memcached_slab_lru_hits_total" "Hits by LRU queue." {
            lru = "hot" => slab.counts.hits_to_hot, lru = "warm" => slab.counts.hits_to_warm,
            lru = "cold" => slab.counts.hits_to_cold, lru = "temporary" => slab.counts.hits_to_temp,
        };
    }
    if !queued.is_empty() {
        series_of_each! { page; "slab" = slab.id, for slab in queued;
            Gauge "memcached_slab_hot_items" "Items in HOT." = slab.stats.number_hot;
            Gauge "memcached_slab_warm_items" "Items in WARM." = slab.stats.number_warm;
            Gauge "memcached_slab_cold_items" "Items in COLD." = slab.stats.number_cold;
            Gauge "memcached_slab_hot_age_seconds" "Time since the last access of the oldest item in HOT." = slab.stats.age_hot_s;
            Gauge "memcached_slab_warm_age_seconds" "Time since the last access of the oldest item in WARM." = slab.stats.age_warm_s;
            Counter "memcached_slab_items_moves_to_cold" "Items moved to COLD." = slab.stats.moves_to_cold;
            Counter "memcached_slab_items_moves_to_warm" "Items moved to WARM." = slab.stats.moves_to_warm;
            Counter "memcached_slab_items_moves_within_lru" "Items moved to the head of their queue." = slab.stats.moves_within_lru;
        }
        if report.temp {
            series_of_each! { page; "slab" = slab.id, for slab in queued;
                Gauge "memcached_slab_temporary_items" "Items in TEMP." = slab.stats.number_temp;
            }
        }
    }
    let slabs: Vec<&SlabReport> = report.with_pages().collect();
    if !slabs.is_empty() {
        series_of_each! { page; "slab" = slab.id, for slab in &slabs;
            Gauge "memcached_slab_chunk_size_bytes" "Size of the largest item of the class." = slab.stats.chunk_size;
            Gauge "memcached_slab_chunks_per_page" "Chunks in a page." = slab.stats.chunks_per_page;
            Gauge "memcached_slab_current_pages" "Pages of the class." = slab.stats.total_pages;
            Gauge "memcached_slab_current_chunks" "Chunks in the pages of the class." = slab.stats.total_chunks;
            Gauge "memcached_slab_chunks_used" "Chunks in use." = slab.stats.used_chunks;
            Gauge "memcached_slab_chunks_free" "Free chunks." = slab.stats.free_chunks;
            Gauge "memcached_slab_chunks_free_end" "Always 0: larderd splits a whole page into chunks at once." = 0;
        }
    }
    series_of_each! { page; "slab" = slab.id, for slab in &slabs;
        Counter "memcached_slab_commands_total" "Keys found and changed, by class, command and result." {
            command = "get", status = "hit" => slab.counts.get_hits,
            command = "delete", status = "hit" => slab.counts.delete_hits,
            command = "incr", status = "hit" => slab.counts.incr_hits,
            command = "decr", status = "hit" => slab.counts.decr_hits,
            command = "cas", status = "hit" => slab.counts.cas_hits,
            command = "touch", status = "hit" => slab.counts.touch_hits,
            command = "cas", status = "badval" => slab.counts.cas_badval,
            command = "set", status = "hit" => slab.counts.cmd_set.saturating_sub(slab.counts.cas_hits + slab.counts.cas_badval),
        };
    }
}
