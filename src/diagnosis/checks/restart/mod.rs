//! The check for a server that has started empty while clients depend on it, as after a crash.
//!
//! The daemon cannot know whether it had a predecessor. The evidence is that clients were waiting for it, that they
//! read before anybody had loaded the cache, and that their gets keep missing.

#[cfg(test)]
mod tests;

use super::memory::raise_that_ended;
use super::miss_causes::{CauseKind, IF_REFILLED, explain};
use crate::diagnosis::Severity::{Note, Warning};
use crate::diagnosis::metrics::startup::StartupMetrics;
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_words, rounded};
use crate::stats::recent::RecentCounter::{Evictions, Flushes, GetMisses};

/// Clients that were using the server are back by this uptime. Some skip a failed server for a minute.
const FIRST_GETS_S_MAX: u64 = 90;

/// A cache with this many items before the first gets was loaded on purpose.
const PRELOADED_ITEMS_MIN: u64 = 1000;

/// The misses do harm if they have lasted this long, at this rate.
const READING_S_MIN: u64 = 10;
const MISSES_PER_S_MIN: f64 = 20.0;

/// The warning ends at this hit ratio in percent, or at this uptime, because many applications never reach that ratio.
const RECOVERED_PERCENT: f64 = 80.0;
const UPTIME_S_MAX: u64 = 300;

/// Items with at most this TTL, such as the counters of a rate limiter, would soon have been gone anyway.
const SHORT_TTL_S: f64 = 120.0;

pub(super) fn restart(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(startup) = metrics.startup else {
        return;
    };
    let Some(hit_percent) = metrics.trends.minute_hit_percent else {
        return;
    };
    let reading_s = metrics
        .general
        .uptime_s
        .saturating_sub(startup.first_gets_s);
    let misses_per_s = metrics.trends.minute_misses.unwrap_or(0.0);
    let is_harmful = reading_s >= READING_S_MIN
        && misses_per_s >= MISSES_PER_S_MIN
        && hit_percent < RECOVERED_PERCENT;
    if !is_harmful
        || metrics.general.uptime_s >= UPTIME_S_MAX
        || !started_empty_under_load(metrics, startup)
    {
        return;
    }
    // The check `hits` reports misses that have another cause.
    if metrics.events[Flushes].total > 0
        || raise_that_ended(metrics, Evictions).is_some()
        || explain(metrics).kind != CauseKind::Refill
    {
        return;
    }
    let uptime = duration_words(metrics.general.uptime_s);
    let miss_percent = rounded(100.0 - hit_percent);
    let rate = rounded(misses_per_s);
    let total = count(metrics.events[GetMisses].total);
    let prevention = if metrics.cluster.pair.is_some() {
        "check why the other node of the pair did not supply the items"
    } else {
        "keep-memory keeps the items over a planned restart, and a high-availability pair also over a crash"
    };
    out.add(
        if is_refilling(metrics) { Warning } else { Note },
        format!(
            "the server started {uptime} ago with an empty cache, under load: {miss_percent} % of the gets in the last \
             minute missed (about {rate} per second, {total} since startup)"
        ),
        "if this was a restart, the items are lost, and the misses may add load to the database behind the cache",
        format!(
            "if the start was not planned, look for the cause of the exit in the service's log, and for the OOM killer \
             in `dmesg`; {IF_REFILLED}; {prevention}"
        ),
    );
}

/// Whether misses are followed by items that last. Pollers and rate limiters miss just as often without a restart.
fn is_refilling(metrics: &ServerMetrics) -> bool {
    metrics.traffic.as_ref().is_some_and(|traffic| {
        let now = traffic.total.now;
        2.0 * now.sets >= now.misses && (now.no_ttl_percent >= 50.0 || now.ttl_s > SHORT_TTL_S)
    })
}

const fn started_empty_under_load(metrics: &ServerMetrics, startup: StartupMetrics) -> bool {
    startup.kept_items == 0
        && metrics.larder.snapshot_restored_items == 0
        && startup.preloaded_items < PRELOADED_ITEMS_MIN
        && startup.first_gets_s <= FIRST_GETS_S_MAX
}
