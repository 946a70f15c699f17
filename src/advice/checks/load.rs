//! Checks of the load: a single client or key that dominates the traffic, clients that do not reuse connections, and
//! workers that contend for too few shards.

use crate::advice::Severity::{Note, Warning};
use crate::advice::metrics::KeyTraffic;
use crate::advice::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_words, rounded, size};

/// Minimum requests per second at which a dominant client or key is worth reporting.
const RATE_MIN: f64 = 1000.0;

/// Share of all requests, in percent, at which a client or key counts as dominant.
const CLIENT_PERCENT_MIN: f64 = 80.0;
const KEY_PERCENT_MIN: f64 = 50.0;

/// Outgoing bytes per second at which a single key risks saturating the network.
const KEY_BYTES_MIN: f64 = 50e6;

/// Describes the dominant client and key, if there is either. Returns the description and the fix.
fn source(metrics: &ServerMetrics) -> Option<(String, String)> {
    let mut seen = Vec::new();
    let mut fixes = Vec::new();
    if let Some(client) = &metrics.requests.client
        && metrics.busiest_percent >= CLIENT_PERCENT_MIN
    {
        let percent = rounded(metrics.busiest_percent.floor());
        seen.push(format!("{percent} % are from {client}"));
        fixes.push(format!(
            "inspect the client with `larder clients`, or disconnect it with `larder clients kill {client}`"
        ));
    }
    let is_large = |key: &&KeyTraffic| key.bytes_per_s >= KEY_BYTES_MIN;
    let is_hot = |key: &&KeyTraffic| key.percent >= KEY_PERCENT_MIN || is_large(key);
    if let Some(hot) = metrics.hottest_key.as_ref().filter(is_hot) {
        let key = &hot.key;
        let percent = rounded(hot.percent.floor());
        let bytes = size(hot.bytes_per_s);
        let bytes = if is_large(&hot) {
            format!(", {bytes} per second")
        } else {
            String::new()
        };
        seen.push(format!("{percent} % are for the key `{key}`{bytes}"));
        fixes.push(
            "cache this key in the application for a few seconds; see `larder hotkeys`".to_owned(),
        );
    }
    (!seen.is_empty()).then(|| (seen.join(", "), fixes.join("; ")))
}

pub(super) fn load(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let meaning = "a single client or hot key can slow down all other clients";
    let source = source(metrics);
    if let Some(rise) = metrics.load_surge.filter(|rise| rise.now >= RATE_MIN) {
        let before = rounded(rise.before);
        let now = rounded(rise.now);
        let since = duration_words(rise.since_s);
        let seen = format!("requests rose from {before} to {now} per second {since} ago");
        return match source {
            Some((source, fix)) => out.add(Warning, format!("{seen}: {source}"), meaning, fix),
            None => out.fine(format!("{seen}, from many clients")),
        };
    }
    let rate = metrics.requests.recent as f64 / metrics.period_s.max(1) as f64;
    if let Some((source, fix)) = source
        && rate >= RATE_MIN
    {
        let rate = rounded(rate);
        out.add(
            Note,
            format!("{rate} requests per second: {source}"),
            meaning,
            fix,
        );
    }
}

/// With fewer requests per connection than this, clients are not reusing their connections.
const REUSE_MIN: u64 = 2;

pub(super) fn reuse(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let opened = metrics.connections_opened.recent;
    let requests = metrics.requests.recent;
    // Up to one connection per second may just be a health check.
    if opened > metrics.period_s.max(100) && requests > 0 && requests < opened * REUSE_MIN {
        let opened = count(opened);
        let requests = count(requests);
        let period = duration_words(metrics.period_s);
        report! { out, Note; "{opened} connections were opened for {requests} requests in the last {period}";
        "opening a connection takes longer than a request"; "configure clients to use persistent connections" }
    }
}

/// With fewer shards per worker than this, busy workers often need the same lock.
const SHARDS_PER_WORKER_MIN: u64 = 4;

/// Operations per second and shard from which contention matters. An operation holds the lock for up to a microsecond
/// or two, so a shard is then locked for up to a tenth of the time.
const SHARD_RATE_MIN: u64 = 50_000;

/// The store creates one shard per this many MiB of the memory limit, rounded down to a power of two.
const SHARD_MIB: u64 = 32;

pub(super) fn shards(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let shards = metrics.shards;
    let threads = metrics.threads;
    let wanted = threads.saturating_mul(SHARDS_PER_WORKER_MIN);
    if shards == 0 || threads < 2 || shards >= wanted {
        return;
    }
    // A multiget is one request, but takes a lock for each key.
    let gets = metrics.get_hits.recent + metrics.get_misses.recent;
    let rate = metrics.requests.recent.max(gets) / metrics.period_s.max(1);
    if rate / shards >= SHARD_RATE_MIN {
        let rate = count(rate);
        let noun = if shards == 1 { "shard" } else { "shards" };
        let wanted = wanted.checked_next_power_of_two().unwrap_or(wanted);
        let memory_mib = count(wanted.saturating_mul(SHARD_MIB));
        report! { out, Note; "{threads} workers share {shards} {noun} at {rate} operations per second";
        "each shard has one lock, so workers wait for each other with fewer than four shards per worker";
        format!("start larderd with at least {memory_mib} MiB, which gives {wanted} shards, or lower -t") }
    }
}
