//! `stats sizing`: the estimated hit ratio at other memory limits.

use crate::session::Shared;
use crate::session::stats::writer::{StatValue, StatsWriter};

/// `stats sizing`. The estimates are omitted until enough requests have been sampled.
pub(crate) fn sizing(shared: &Shared, out: &mut StatsWriter<'_>) {
    let compresses = shared.store.compresses();
    out.add("compresses", if compresses { "yes" } else { "no" });
    let remaining_gain = shared.store.compression_potential(shared.clock.now());
    // Dictionaries stay off, even if compression is configured, while any user is restricted to key prefixes. No option
    // overrides that, so their gain is then reported as the cost of the ACLs instead.
    if shared.start_config.store.compress && !shared.store.uses_dictionaries() {
        acl_cost(shared, shared.store.gain_at_last_training(), out);
    } else if let Some(percent) = shared.store.compression_gain().or(remaining_gain) {
        // The gain is relative to the current item count. If some values are already compressed, this is only what
        // compressing the rest would add.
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

/// Reports how many users disable dictionaries by being limited to key prefixes, and what that costs in items.
fn acl_cost(shared: &Shared, gain_percent: Option<u64>, out: &mut StatsWriter<'_>) {
    let users = shared.authenticator.users();
    let Some(users) = users.filter(|users| users.are_separated()) else {
        return;
    };
    let items = shared.store.totals().curr_items;
    out.add("acl_prefix_users", users.acl_summary().prefix_users);
    out.add("acl_items", items);
    if let Some(percent) = gain_percent {
        out.add("acl_compressed_items", items.saturating_mul(percent) / 100);
    }
}

/// Adds the name of a user whose ACL disables dictionaries to `stats sizing`.
pub(crate) fn prefix_user(shared: &Shared, out: &mut StatsWriter<'_>) {
    if shared.start_config.store.compress
        && let Some(users) = shared.authenticator.users()
        && let Some(name) = &users.acl_summary().prefix_user
    {
        out.add("acl_prefix_user", &**name);
    }
}
