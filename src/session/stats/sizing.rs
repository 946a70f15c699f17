//! `stats sizing`: the estimated hit ratio at other memory limits.

use crate::session::Shared;
use crate::session::stats::writer::{StatValue, StatsWriter};

/// `stats sizing`. The estimates are omitted until enough requests have been sampled.
pub(crate) fn sizing(shared: &Shared, out: &mut StatsWriter<'_>) {
    let compresses = shared.store.compresses();
    out.add("compresses", if compresses { "yes" } else { "no" });
    // Compression stays off, even if configured, while any user is restricted to key prefixes. No option overrides
    // that, so do not report in that case how many more items compression would fit.
    let is_possible = compresses || !shared.start_config.store.compress;
    let remaining_gain = shared.store.compression_potential(shared.clock.now());
    // The gain is relative to the current item count. If some values are already compressed, report only what
    // compressing the rest would add.
    let gain = shared.store.compression_gain().or(remaining_gain);
    if is_possible && let Some(percent) = gain {
        out.add("compressed_items_percent", percent);
    }
    if let Some(percent) = remaining_gain {
        out.add("compressible_percent", percent);
    }
    let Some(report) = shared.store.sizing() else {
        return;
    };
    out.add("sampled_one_in", report.one_in);
    out.add("sampled_keys", report.keys);
    out.add("gets_per_s", StatValue::tenths(report.gets_per_s));
    for size in &report.sizes {
        let mut out = out.row("", size.percent);
        out.add("memory_bytes", size.memory);
        out.add("hit_percent", StatValue::tenths(100.0 * size.hit_ratio));
        out.add("misses_per_s", StatValue::tenths(size.misses_per_s));
    }
}
