//! Stats of the flash tier, named as in memcached's extstore.

use std::sync::atomic::Ordering;

use crate::session::flash::tier::{FlashTier, FlashTotals};
use crate::session::stats::writer::StatsWriter;

pub(crate) struct FlashReport {
    pub(crate) totals: FlashTotals,
    pub(crate) pages_free: u64,
    pub(crate) pages_used: u64,
    pub(crate) objects_used: u64,
    pub(crate) bytes_used: u64,
    /// Bytes in used pages that hold no live value.
    pub(crate) bytes_fragmented: u64,
    pub(crate) bytes_limit: u64,
    /// Number of reads queued for an I/O thread.
    pub(crate) queued: u64,
}

impl FlashReport {
    pub(crate) fn take(tier: &FlashTier) -> Self {
        let mut pages_used = 0;
        let mut objects_used = 0;
        let mut bytes_used = 0;
        for page in tier.pages.states().filter(|page| page.version != 0) {
            pages_used += 1;
            objects_used += u64::from(page.objects);
            bytes_used += page.bytes;
        }
        let count = tier.pages.count() as u64;
        let page_size = tier.pages.page_size();
        Self {
            totals: tier.counts.totals(),
            pages_free: count - pages_used,
            pages_used,
            objects_used,
            bytes_used,
            bytes_fragmented: (pages_used * page_size).saturating_sub(bytes_used),
            bytes_limit: count * page_size,
            queued: tier.queued.load(Ordering::Relaxed) as u64,
        }
    }

    /// Writes the flash fields of `stats`. `misses` counts requests for items whose flash page had been overwritten.
    pub(crate) fn general(&self, misses: u64, out: &mut StatsWriter<'_>) {
        let totals = &self.totals;
        for (name, value) in [
            ("get_extstore", totals.gets),
            ("get_aborted_extstore", totals.aborted),
            // Reads from flash do not allocate cache memory.
            ("get_oom_extstore", 0),
            ("recache_from_extstore", totals.recached),
            ("miss_from_extstore", misses),
            ("badcrc_from_extstore", totals.bad_reads),
            ("extstore_compact_lost", totals.compact_lost),
            ("extstore_compact_rescues", totals.compact_rescues),
            ("extstore_compact_resc_cold", totals.compact_resc_cold),
            ("extstore_compact_resc_old", totals.compact_resc_old),
            ("extstore_compact_skipped", totals.compact_skipped),
            ("extstore_page_allocs", totals.page_allocs),
            ("extstore_page_evictions", totals.page_evictions),
            ("extstore_page_reclaims", totals.page_reclaims),
            ("extstore_pages_free", self.pages_free),
            ("extstore_pages_used", self.pages_used),
            ("extstore_objects_evicted", totals.objects_evicted),
            ("extstore_objects_read", totals.objects_read),
            ("extstore_objects_written", totals.objects_written),
            ("extstore_objects_used", self.objects_used),
            ("extstore_bytes_evicted", totals.bytes_evicted),
            ("extstore_bytes_written", totals.bytes_written),
            ("extstore_bytes_read", totals.bytes_read),
            ("extstore_bytes_used", self.bytes_used),
            ("extstore_bytes_fragmented", self.bytes_fragmented),
            ("extstore_limit_maxbytes", self.bytes_limit),
            ("extstore_io_queue", self.queued),
            ("extstore_write_errors", totals.write_errors),
        ] {
            out.add(name, value);
        }
    }
}

/// `stats extstore`: each page.
pub(crate) fn pages(tier: &FlashTier, out: &mut StatsWriter<'_>) {
    for (index, page) in tier.pages.states().enumerate() {
        let mut out = out.row("", index);
        out.add("version", page.version);
        out.add("bytes", page.bytes);
        out.add("bucket", page.bucket as u64);
        out.add("free_bucket", page.free_bucket as u64);
    }
}
