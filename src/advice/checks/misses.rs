//! Checks of the hit ratio, which also try to identify the cause of the misses.

use super::memory::{MemoryNeed, SETTLED_AFTER_S, memory_need, more_memory};
use super::percent;
use crate::advice::Severity::{Critical, Note, Warning};
use crate::advice::metrics::KeyTraffic;
use crate::advice::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_words, rounded};

/// Minimum number of gets for a meaningful hit ratio.
const GETS_MIN: u64 = 1000;

/// Minimum `period_s` which shows that the server keeps a history of its counters, and so can report recent counts.
/// memcached keeps no history, and its `period_s` is one second.
const HISTORY_S_MIN: u64 = 60;

/// Tolerance in seconds when comparing the time of a flush with the start of a drop in the hit ratio. It equals the
/// time resolution of the server's counter history.
const FLUSH_MARGIN_S: u64 = 60;

/// Returns the most likely cause of the misses, and its fix. Causes with direct evidence are considered first.
fn miss_cause(metrics: &ServerMetrics) -> (String, String) {
    let misses = metrics.get_misses.recent;
    let is_most = |count: u64| count > 0 && 2 * count >= misses;
    let fall_s = metrics.hit_ratio_drop.map(|fall| fall.since_s);
    // Blame a cold cache after startup only if the hit ratio has not dropped: a drop shows that the cache was already
    // warm.
    if fall_s.is_none() && (1..SETTLED_AFTER_S).contains(&metrics.uptime_s) {
        return (
            format!(
                "the server started {} ago",
                duration_words(metrics.uptime_s)
            ),
            "wait for the cache to warm up; with keep-memory, items survive the next restart"
                .to_owned(),
        );
    }
    let flushes = &metrics.flushes;
    let since_s = fall_s.unwrap_or(metrics.period_s) + FLUSH_MARGIN_S;
    // If the only recent flush came after the hit ratio dropped, that flush cannot have caused the drop.
    let is_late = |last_s| fall_s.is_some_and(|fall_s| last_s + FLUSH_MARGIN_S < fall_s);
    let is_flushed = flushes
        .last_s
        .is_some_and(|last_s| last_s <= since_s && (flushes.recent > 1 || !is_late(last_s)));
    if is_flushed || is_most(metrics.get_flushed.recent) {
        let fix = match flushes.recent {
            0 | 1 => "wait for the cache to warm up; -F disables flush_all",
            _ => "stop the client that sends flush_all; -F disables the command",
        };
        return (flushed(metrics), fix.to_owned());
    }
    let prefix = metrics
        .missing_prefix
        .as_ref()
        .filter(|prefix| prefix.miss_percent >= 50.0);
    // Determine whether a rise in the get rate explains at least half of the misses. If it does not, clients are
    // sending their usual traffic but asking for different keys.
    let is_more = metrics.hit_ratio_drop.is_some_and(|fall| {
        let more = fall.gets - fall.gets_before;
        more > 0.0 && 2.0 * more >= fall.gets * (1.0 - fall.now / 100.0)
    });
    let is_changed = fall_s.is_some() && !is_more;
    // A prefix with almost no hits suggests that a deploy changed the keys. Check this before evictions, because
    // storing the new keys also makes a full cache evict.
    if let Some(prefix) = prefix.filter(|prefix| is_changed && prefix.hit_percent < 5.0) {
        let share = rounded(prefix.miss_percent);
        let prefix = &prefix.prefix;
        return (
            format!("{share} % of the misses are for the prefix `{prefix}`, which has no hits"),
            "a deploy may have changed the keys: check whether the clients' key prefix or node list has changed".to_owned(),
        );
    }
    if is_most(metrics.evictions.recent) && memory_need(metrics) == MemoryNeed::More {
        let evicted = metrics.evictions.describe(metrics.period_s);
        return (format!("evicted items: {evicted}"), more_memory(metrics));
    }
    if let Some(key) = &metrics.stampede {
        return stampede(key);
    }
    if is_most(metrics.get_expired.recent) {
        let share = percent(metrics.get_expired.recent, misses);
        return (
            format!("{share} % of the misses are for expired items"),
            "use longer TTLs, or set --grace PREFIX=SECONDS to serve stale values while two clients recompute them".to_owned(),
        );
    }
    if is_more && let Some(fall) = metrics.hit_ratio_drop {
        let before = rounded(fall.gets_before);
        let now = rounded(fall.gets);
        let client = match &metrics.requests.client {
            Some(client) if metrics.busiest_percent >= 50.0 => format!(", mostly from {client}"),
            _ => String::new(),
        };
        let memory = match memory_need(metrics) {
            MemoryNeed::More => "",
            _ => "; more memory would not help",
        };
        return (
            format!(
                "gets rose from {before} to {now} per second{client}, for keys that are not in the cache"
            ),
            format!(
                "use `larder clients` to look for a crawler or script that reads each key once{memory}"
            ),
        );
    }
    let seen = prefix.map_or_else(
        || "no restart, flush, eviction or expiry explains the misses".to_owned(),
        |prefix| format!("most of the misses are for the prefix `{}`", prefix.prefix),
    );
    let advice = "check that TTLs are as long as items are needed; `larder monitor fetchers` shows the keys that miss";
    (seen, advice.to_owned())
}

/// Describes a cache stampede on `key`, and its fix.
fn stampede(key: &KeyTraffic) -> (String, String) {
    let name = &key.key;
    let misses = rounded(key.misses_per_s);
    (
        format!("cache stampede on `{name}`, with {misses} misses per second: when it expires, many clients recompute it at once"),
        "serve the stale value with --grace PREFIX=SECONDS, or coalesce requests with --wait PREFIX=MILLISECONDS".to_owned(),
    )
}

fn flushed(metrics: &ServerMetrics) -> String {
    let flushes = &metrics.flushes;
    let client = match flushes.client.as_deref() {
        None => String::new(),
        Some("") => " from the admin page".to_owned(),
        Some(client) => format!(" from {client}"),
    };
    let Some(last_s) = flushes.last_s else {
        return "the cache was flushed".to_owned();
    };
    let last = duration_words(last_s);
    match flushes.recent {
        0 | 1 => format!("a flush_all{client} emptied the cache {last} ago"),
        count => {
            let period = duration_words(metrics.period_s);
            format!(
                "{count} flush_all commands in the last {period}, most recently {last} ago{client}"
            )
        }
    }
}

pub(super) fn hits(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let meaning = "the misses add load to the database behind the cache";
    if let Some(fall) = metrics.hit_ratio_drop {
        let severity = match fall.now {
            80.0.. => Note,
            50.0.. => Warning,
            _ => Critical,
        };
        let before = rounded(fall.before);
        let now = rounded(fall.now);
        let since = duration_words(fall.since_s);
        let (cause, fix) = miss_cause(metrics);
        let seen = format!("the hit ratio fell from {before} % to {now} % {since} ago: {cause}");
        return out.add(severity, seen, meaning, fix);
    }
    let found = &metrics.get_hits;
    let missing = &metrics.get_misses;
    let recent = found.recent + missing.recent;
    let has_recent = recent >= GETS_MIN;
    let (hits, gets, when) = if has_recent {
        let when = format!("in the last {}", duration_words(metrics.period_s));
        (found.recent, recent, when)
    } else {
        let gets = found.total + missing.total;
        (found.total, gets, "since startup".to_owned())
    };
    if gets < GETS_MIN {
        return;
    }
    let share = percent(hits, gets);
    let gets = count(gets);
    // There are too few recent gets to judge the hit ratio. Fall back to the totals since startup only if the server
    // cannot report recent counts.
    if !has_recent && metrics.period_s >= HISTORY_S_MIN {
        return report! { out, Fine; "too few recent gets to judge; the hit ratio is {share} % over {gets} gets {when}" };
    }
    if let Some(key) = &metrics.stampede {
        let (seen, fix) = stampede(key);
        return out.add(Warning, seen, meaning, fix);
    }
    let severity = match share {
        0..50 => Warning,
        50..80 => Note,
        _ => return report! { out, Fine; "the hit ratio is {share} % over {gets} gets {when}" },
    };
    let (cause, fix) = miss_cause(metrics);
    let seen = format!("the hit ratio is {share} % over {gets} gets {when}: {cause}");
    out.add(severity, seen, meaning, fix);
}

pub(super) fn request_coalescing(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let prefixes = metrics.wait_futile_prefixes;
    if prefixes > 0 {
        report! { out, Note; "--wait has no effect for {prefixes} of its prefixes"; "most waits time out before the value is stored, so \
        every client computes it anyway"; "set the --wait timeout longer than it takes to compute a value, or remove prefixes for which misses are normal" }
    }
}
