//! The memory use and the evictions of each slab class.

use super::table::{Field, stats_table};
use crate::report::figures::Report;

stats_table! {
    /// A row of `stats slabs`.
    struct SlabStats {
        chunk_size: u64,
        used_chunks: u64,
        free_chunks: u64,
    }

    /// A row of `stats items`.
    struct ItemStats {
        number: u64,
        mem_requested: u64,
        evicted: u64,
        evicted_time: u64,
        outofmemory: u64,
    }

    /// A row of `stats waste`.
    struct SlabClassMetrics {
        items: u64,
        /// The size of the pages.
        memory_bytes: u64,
        item_bytes: u64,
        /// Padding: the unused space at the end of chunks that hold an item.
        rounding_bytes: u64,
        /// Chunks without an item.
        free_bytes: u64,
    } + local {
        id: u64,
        chunk_size: u64,
        /// Total size of the items by memcached's accounting, which is what assigns an item to a class.
        requested_bytes: u64,
        evicted: u64,
        /// Idle time of the most recently evicted item, in seconds.
        evicted_age_s: u64,
        out_of_memory: u64,
    }
}

/// Returns the slab classes that have pages. memcached has no `stats waste`, so its chunks are counted instead.
pub(super) fn classes(slabs: &Report, items: &Report, waste: &Report) -> Vec<SlabClassMetrics> {
    let class = |id: &str| {
        let slab = SlabStats::read(&format!("{id}:"), slabs)?;
        let items = ItemStats::read(&format!("items:{id}:"), items).unwrap_or_default();
        let used = slab.chunk_size * slab.used_chunks;
        let free = slab.chunk_size * slab.free_chunks;
        let memory = SlabClassMetrics::read(&format!("{id}:"), waste).unwrap_or(SlabClassMetrics {
            memory_bytes: used + free,
            item_bytes: items.mem_requested,
            rounding_bytes: used.saturating_sub(items.mem_requested),
            free_bytes: free,
            ..SlabClassMetrics::default()
        });
        Some(SlabClassMetrics {
            id: id.parse().ok()?,
            chunk_size: slab.chunk_size,
            items: items.number,
            requested_bytes: items.mem_requested,
            evicted: items.evicted,
            evicted_age_s: items.evicted_time,
            out_of_memory: items.outofmemory,
            ..memory
        })
    };
    slabs
        .rows("")
        .iter()
        .filter_map(|row| class(row.id))
        .collect()
}
