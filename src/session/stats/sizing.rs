//! `stats sizing`: the estimated hit ratio at other memory limits.

use crate::diagnosis::metrics::sizing::{CompressionBlock, SizingMetrics, SizingStats};
use crate::session::Shared;

/// `stats sizing`. The estimates are omitted until enough requests have been sampled.
pub(crate) fn sizing(shared: &Shared) -> SizingStats {
    let store = &shared.store;
    let report = store.sizing();
    let sizes = report.iter().flat_map(|report| &report.sizes);
    let sizes = sizes.map(|size| SizingMetrics {
        percent: size.percent.into(),
        memory: size.memory,
        hit_percent: 100.0 * size.hit_ratio,
        misses_per_s: size.misses_per_s,
    });
    let mut stats = SizingStats {
        compresses: store.compresses(),
        sampled_one_in: report.map(|report| report.one_in),
        sampled_keys: report.map(|report| report.keys),
        gets_per_s: report.map(|report| report.gets_per_s),
        sizes: sizes.collect(),
        ..SizingStats::default()
    };
    // Dictionaries stay off, even if compression is configured, while any user is restricted to key prefixes. No option
    // overrides that, so their gain is then reported as the cost of the ACLs instead.
    if shared.settings.at_startup().store.compress && !store.uses_dictionaries() {
        stats.block = acl_cost(shared);
    } else {
        // The gain is relative to the current item count. If some values are already compressed, this is only what
        // compressing the rest would add.
        let remaining_gain = || store.compression_potential(shared.clock.now());
        stats.compressed_items_percent = store.compression_gain().or_else(remaining_gain);
    }
    stats
}

/// How many users disable dictionaries by being limited to key prefixes, and what that costs in items.
fn acl_cost(shared: &Shared) -> Option<CompressionBlock> {
    let users = shared
        .authenticator
        .users()
        .filter(|users| users.are_separated())?;
    let items = shared.store.item_count();
    let gain_percent = shared.store.gain_at_last_training();
    Some(CompressionBlock {
        users: users.acl_summary().prefix_users as u64,
        items,
        compressed_items: gain_percent.map(|percent| items.saturating_mul(percent) / 100),
        user: None,
    })
}

/// Like [`sizing`], with the name of a user whose ACL disables dictionaries.
pub(crate) fn sizing_with_user(shared: &Shared) -> SizingStats {
    let mut stats = sizing(shared);
    if let Some((block, users)) = stats.block.as_mut().zip(shared.authenticator.users()) {
        block.user = users
            .acl_summary()
            .prefix_user
            .as_deref()
            .map(str::to_owned);
    }
    stats
}
