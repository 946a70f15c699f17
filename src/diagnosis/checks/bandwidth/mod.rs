//! The check for replies that have become much larger. Their harm is on the network, where the server's latency does
//! not show it.
//!
//! The capacity of the clients' links is unknown, so the amount of traffic alone is never a warning. Either the
//! throughput must have fallen, or the same reads as before must now return values that are slow to transfer.

#[cfg(test)]
mod tests;

use super::load::LoadOrigin;
use crate::diagnosis::Severity::{Note, Warning};
use crate::diagnosis::metrics::bandwidth::{ReplyGrowth, ReplyKeys, SIZE_GROWTH_MIN};
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::{duration_words, rounded, size};

/// Bytes per second that nearly fill a link of 100 Mbit/s, and one of 1 Gbit/s.
const SLOW_LINK_BYTES: f64 = 10e6;
const FAST_LINK_BYTES: f64 = 100e6;

/// The throughput has fallen if it is below this share of its earlier level.
const GETS_FALL_SHARE: f64 = 0.75;

/// If the gets have grown by this factor, the workload is a different one and the sizes are not comparable.
const GETS_GROWTH_MAX: f64 = 2.0;

/// Sampled values explain the traffic from this share on. The margin allows for sampling noise.
const EXPLAINED_SHARE_MIN: f64 = 0.2;

pub(super) fn bandwidth(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(growth) = &metrics.reply_growth else {
        return;
    };
    if growth.sent < SLOW_LINK_BYTES {
        return;
    }
    let has_slowed = growth.gets < GETS_FALL_SHARE * growth.gets_before;
    let severity = if has_slowed || has_bloated_values(growth) {
        Warning
    } else {
        Note
    };
    let before = size(growth.sent_before.round());
    let now = size(growth.sent.round());
    let since = duration_words(growth.since_s);
    let gets_before = rounded(growth.gets_before);
    let gets = rounded(growth.gets);
    let LoadOrigin { seen, fix } = source(growth, &metrics.reply_keys);
    report! { out, severity;
    "outgoing traffic rose from {before} to {now} per second {since} ago, while gets went from {gets_before} to {gets} \
     per second: {seen}";
    "large replies can saturate the network, which slows down clients without showing in the server's latency"; fix }
}

fn is_explained(growth: &ReplyGrowth) -> bool {
    growth.value_bytes >= EXPLAINED_SHARE_MIN * growth.sent
}

/// Whether the values of keys that were already being read have become much larger.
fn have_values_grown(growth: &ReplyGrowth) -> bool {
    let before = growth.value_size_before;
    before > 0.0 && growth.value_size >= SIZE_GROWTH_MIN * before
}

/// Whether the same workload now reads values that are slow to transfer, each by itself or all together.
fn has_bloated_values(growth: &ReplyGrowth) -> bool {
    let is_same_workload = growth.gets < GETS_GROWTH_MAX * growth.gets_before;
    let is_slow = growth.large_percent >= 50.0 || growth.sent >= FAST_LINK_BYTES;
    is_same_workload && is_slow && is_explained(growth) && have_values_grown(growth)
}

fn source(growth: &ReplyGrowth, keys: &ReplyKeys) -> LoadOrigin {
    if !is_explained(growth) {
        return LoadOrigin {
            seen: "the cause is unexplained".to_owned(),
            fix: "find the client that receives the traffic with `larder clients`".into(),
        };
    }
    let mean = size(growth.value_size.round());
    let mean = if have_values_grown(growth) {
        let before = size(growth.value_size_before.round());
        format!("grew from {before} to {mean}")
    } else {
        format!("is {mean}")
    };
    if growth.key_percent.is_some() {
        return key_source(growth, keys, &mean);
    }
    let seen = match &keys.prefix {
        Some(prefix) => {
            let percent = rounded(growth.prefix_percent.floor());
            format!(
                "{percent} % of the bytes are for the prefix `{prefix}`, whose mean value size {mean}"
            )
        }
        None => format!("the mean size of the values behind most of the traffic {mean}"),
    };
    let fix = "shrink or compress these values in the application, or split them so that clients read only what they \
               need; `larder bigkeys` lists the largest";
    LoadOrigin {
        seen,
        fix: fix.into(),
    }
}

/// `mean` describes the mean value size of the key's prefix.
fn key_source(growth: &ReplyGrowth, keys: &ReplyKeys, mean: &str) -> LoadOrigin {
    let percent = rounded(growth.key_percent.unwrap_or(0.0).floor());
    let value_size = size(growth.key_value_size.unwrap_or(0) as f64);
    let key = match &keys.key {
        Some(key) => format!("the key `{key}`"),
        None => "one key".to_owned(),
    };
    let change = match &keys.prefix {
        _ if !have_values_grown(growth) => String::new(),
        Some(prefix) => {
            format!("; the mean size of the values read with the prefix `{prefix}` {mean}")
        }
        None => format!("; the mean size of the values read {mean}"),
    };
    let fix = "shrink this value, split it so that clients read only what they need, or cache it in the application \
               for a few seconds if it may be that stale";
    LoadOrigin {
        seen: format!(
            "{percent} % of the bytes are for {key}, whose value has {value_size}{change}"
        ),
        fix: fix.into(),
    }
}
