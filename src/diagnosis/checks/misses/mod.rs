//! Checks of the hit ratio: whether the misses do harm. `miss_causes.rs` explains them, and `added.rs`
//! recognizes those that only come from additional traffic.

mod added;

use self::added::{absent_lookups, added_traffic, has_only_gained_misses, includes};
use super::cluster::has_unreachable_shard;
use super::miss_causes::{
    CauseKind, FAILOVER_FIX, explain, explain_prefix, misses_and_stores, mostly_from, stampede,
};
use super::percent;
use crate::diagnosis::CheckName;
use crate::diagnosis::Severity::{Critical, Note, Warning};
use crate::diagnosis::fix::FixSetting::Wait;
use crate::diagnosis::fix::{Fix, fix};
use crate::diagnosis::metrics::traffic::KeyGroup;
use crate::diagnosis::metrics::trends::HitRatioDrop;
use crate::diagnosis::{Diagnoses, ServerMetrics, Severity};
use crate::report::units::{count, duration_words, rounded};
use crate::stats::recent::RecentCounter::{Evictions, GetHits, GetMisses, StoreNoMemory};
use crate::store::miss_cause::MissCause;

/// Minimum number of gets for a meaningful hit ratio.
const GETS_MIN: u64 = 1000;

/// Minimum `period_s` which shows that the server keeps a history of its counters, and so can report recent counts.
/// memcached keeps no history, and its `period_s` is one second.
pub(super) const HISTORY_S_MIN: u64 = 60;

/// A drop in the hit ratio is harmless unless the misses per second have risen by this factor.
const MISS_RISE_MIN: f64 = 1.25;

/// Below this hit ratio in percent, storing items is almost useless, whatever the application intends.
const USELESS_PERCENT: f64 = 15.0;

/// With this many touch hits per get, the gets say little about the cache, because `gat` counts as a touch.
const TOUCHES_PER_GET_MIN: u64 = 10;

/// A prefix is judged on its own if it has this share of the gets, this many sampled gets, and this many misses per
/// second.
const PREFIX_SHARE_MIN: f64 = 0.02;
pub(super) const PREFIX_SAMPLES_MIN: u64 = 8;
const PREFIX_MISSES_MIN: f64 = 2.0;

/// The hit ratio of a prefix is estimated from samples. A drop must be this large, in percentage points and in standard
/// errors, because every run of the check tests dozens of prefixes.
const PREFIX_DROP_MIN: f64 = 25.0;
const PREFIX_ERRORS_MIN: f64 = 6.0;

const MEANING: &str = "the misses may add load to the database behind the cache";

pub(super) fn hits(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let first = out.diagnoses.len();
    match metrics.trends.hit_ratio_drop {
        Some(fall) => drop_of_all_keys(metrics, fall, out),
        None => steady_ratio(metrics, out),
    }
    let overall = out.diagnoses.get(first).map(|it| it.severity);
    if overall > Some(Note) {
        return;
    }
    if let Some((severity, seen, fix)) = worst_prefix(metrics, out)
        && overall < Some(severity)
    {
        out.diagnoses.truncate(first);
        out.add(severity, seen, MEANING, fix);
    }
}

fn drop_of_all_keys(metrics: &ServerMetrics, fall: HitRatioDrop, out: &mut Diagnoses<'_>) {
    let before = rounded(fall.before);
    let now = rounded(fall.now);
    let since = duration_words(fall.since_s);
    // A fall is dated by its midpoint, and may have begun earlier.
    let middle = rounded(f64::midpoint(fall.before, fall.now));
    let seen = format!(
        "the hit ratio was {before} %, fell below {middle} % {since} ago, and is now {now} %"
    );
    if let Some(group) = absent_lookups(metrics).first() {
        let keys = keys(group);
        let rates = misses_and_stores(group);
        return report! { out, Note; "{seen}; possible cause: clients look up {keys} that may not exist, while the other keys seem to hit as before; for those keys, {rates}";
        "this is normal for a denylist or a lock, where a miss is the answer";
        "if these misses reach a database, store the results, and also empty ones if clients may learn late of a new entry, which rules out denylists and locks" };
    }
    if let Some(group) = added_traffic(metrics).first() {
        return report_added_traffic(metrics, &seen, group, out);
    }
    let cause = explain(metrics);
    let misses = fall.gets * (1.0 - fall.now / 100.0);
    let misses_before = metrics.trends.misses_before_drop;
    // At night, fewer hits remain beside the same misses. A loss of items is an incident even then.
    let has_more_misses = misses_before.is_none_or(|before| misses > MISS_RISE_MIN * before);
    if !has_more_misses && cause.kind != CauseKind::Loss {
        return report! { out, Fine; "{seen}, but the misses per second have not risen much" };
    }
    let has_tripled = misses_before.is_some() && 100.0 - fall.now >= 3.0 * (100.0 - fall.before);
    let severity = match fall.now {
        _ if cause.kind == CauseKind::Refill || is_consequence(metrics, cause.kind, out) => Note,
        80.0.. if !has_tripled => Note,
        50.0.. => Warning,
        _ => Critical,
    };
    out.add(severity, cause.after(&seen), MEANING, cause.fix);
}

fn report_added_traffic(
    metrics: &ServerMetrics,
    seen: &str,
    group: &KeyGroup,
    out: &mut Diagnoses<'_>,
) {
    let keys = keys(group);
    let client = mostly_from(group.miss_client.as_deref());
    let seen = format!(
        "{seen}; possible cause: additional gets for {keys} miss{client}, while the existing traffic seems to hit as before"
    );
    if has_unreachable_shard(&metrics.cluster) {
        return out.add(Note, seen, MEANING, FAILOVER_FIX);
    }
    report! { out, Note; "{seen}";
    "this is normal for a new feature whose keys are not cached yet, or are meant to be absent, such as request IDs";
    "if these misses overload a database, use `larder clients` to look for a crawler, and check \
    whether the keys contain a timestamp or a random part" }
}

fn keys(group: &KeyGroup) -> String {
    match &group.prefix {
        Some(prefix) => format!("`{prefix}` keys"),
        None => "keys".to_owned(),
    }
}

/// Judges a hit ratio that has not dropped. It may have been low since startup, or for longer than the history lasts.
fn steady_ratio(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let found = &metrics.events[GetHits];
    let missing = &metrics.events[GetMisses];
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
    let touch_hits = if has_recent {
        metrics.recent_touch_hits
    } else {
        metrics.general.touch_hits
    };
    let is_mostly_touched = touch_hits / gets >= TOUCHES_PER_GET_MIN;
    let gets = count(gets);
    // There are too few recent gets to judge the hit ratio. Fall back to the totals since startup only if the server
    // cannot report recent counts.
    if !has_recent && metrics.period_s >= HISTORY_S_MIN {
        return report! { out, Fine; "too few recent gets to judge; the hit ratio is {share} % over {gets} gets {when}" };
    }
    if let Some(key) = &metrics.stampede {
        let cause = explain(metrics);
        let cause = if matches!(cause.kind, CauseKind::Loss | CauseKind::FailedWrites) && share < 80
        {
            cause
        } else {
            stampede(key)
        };
        return out.add(Warning, cause.seen, MEANING, cause.fix);
    }
    let seen = format!("the hit ratio is {share} % over {gets} gets {when}");
    let minute = metrics.trends.minute_hit_percent;
    if share >= 80 {
        return out.fine(seen);
    }
    if let Some(minute @ 80.0..) = minute {
        let minute = rounded(minute);
        return report! { out, Fine; "{seen}, and has recovered to {minute} % in the last minute" };
    }
    // The causes come from the samples of the last minute, and its few gets are not those that have missed.
    if minute.is_none()
        && metrics.trends.minute_misses == Some(0.0)
        && metrics.period_s >= HISTORY_S_MIN
    {
        return report! { out, Note; "{seen}, but the last minute had hardly any gets"; MEANING;
        "if the misses return, run `larder doctor` while they last" };
    }
    let cause = explain(metrics);
    let is_harmful = matches!(cause.kind, CauseKind::Loss | CauseKind::FailedWrites);
    if is_mostly_touched && !is_harmful {
        let touch_hits = count(touch_hits);
        let seen = format!("{seen}, not counting {touch_hits} hits of `gat` and `touch`");
        return out.add(Note, cause.after(&seen), MEANING, cause.fix);
    }
    let severity = if is_consequence(metrics, cause.kind, out) {
        Note
    } else {
        steady_severity(metrics, cause.kind, minute.unwrap_or(0.0).max(share as f64))
    };
    out.add(severity, cause.after(&seen), MEANING, cause.fix);
}

/// Many applications have a low hit ratio by design, so the threshold for a warning depends on the cause.
fn steady_severity(metrics: &ServerMetrics, cause: CauseKind, hit_percent: f64) -> Severity {
    let harmful_below = match cause {
        // The cache is full of items that are not the ones that clients ask for.
        CauseKind::AbsentKeys if metrics.events[Evictions].recent > 0 => USELESS_PERCENT,
        CauseKind::Refill | CauseKind::AbsentKeys => 0.0,
        CauseKind::Invalidation | CauseKind::OtherKeys => USELESS_PERCENT,
        CauseKind::Loss | CauseKind::FailedWrites | CauseKind::Uncertain => 50.0,
    };
    if hit_percent < harmful_below {
        Warning
    } else {
        Note
    }
}

/// Whether the misses follow from failed writes that the check `failures` or `stores` warns about.
fn is_consequence(metrics: &ServerMetrics, cause: CauseKind, out: &Diagnoses<'_>) -> bool {
    let has_warning = out.has_warning_of(CheckName::Failures);
    cause == CauseKind::FailedWrites && (has_warning || metrics.events[StoreNoMemory].recent > 0)
}

/// Finds trouble with one prefix that the overall hit ratio hides. Returns the severity, the observation and the fix.
fn worst_prefix(metrics: &ServerMetrics, out: &Diagnoses<'_>) -> Option<(Severity, String, Fix)> {
    let traffic = metrics.traffic.as_ref()?;
    let top = |is_affected: &dyn Fn(&KeyGroup) -> bool| {
        traffic.top_prefix(|group| {
            let now = &group.now;
            let is_important = now.gets() >= PREFIX_SHARE_MIN * traffic.total.now.gets()
                && now.get_samples >= PREFIX_SAMPLES_MIN
                && now.misses >= PREFIX_MISSES_MIN;
            if is_important && is_affected(group) {
                now.misses
            } else {
                0.0
            }
        })
    };
    // Additional traffic also lowers the hit ratio of the shorter prefixes that include it.
    let added = [absent_lookups(metrics), added_traffic(metrics)].concat();
    let has_added = |group: &KeyGroup| added.iter().any(|it| includes(group, it));
    let is_harmed = |group: &KeyGroup| {
        has_dropped(group) && !has_added(group) && !has_only_gained_misses(metrics, group)
    };
    if let Some(group) = top(&is_harmed) {
        let cause = explain_prefix(metrics, traffic, group);
        let severity =
            if cause.kind == CauseKind::Refill || is_consequence(metrics, cause.kind, out) {
                Note
            } else {
                Warning
            };
        let prefix = group.prefix.as_ref()?;
        let before = rounded(group.before?.hit_percent());
        let now = rounded(group.now.hit_percent());
        let seen =
            format!("the hit ratio of `{prefix}` fell from a mean of about {before} % to {now} %");
        return Some((severity, cause.after(&seen), cause.fix));
    }
    let group = top(&|group| {
        group.now.hit_percent() < USELESS_PERCENT && 2.0 * group.now.sets >= group.now.misses
    })?;
    let cause = explain_prefix(metrics, traffic, group);
    let severity = if cause.kind == CauseKind::Loss {
        Warning
    } else {
        Note
    };
    let prefix = group.prefix.as_ref()?;
    let now = rounded(group.now.hit_percent());
    let seen = format!("the hit ratio of `{prefix}` is about {now} %");
    Some((severity, cause.after(&seen), cause.fix))
}

fn has_dropped(group: &KeyGroup) -> bool {
    let now = &group.now;
    let Some(before) = group
        .before
        .filter(|it| it.get_samples >= PREFIX_SAMPLES_MIN)
    else {
        return false;
    };
    // A few samples without a miss do not prove that there were none, hence the limit.
    let expected = before.hit_percent().min(95.0);
    let variance = expected
        * (100.0 - expected)
        * (1.0 / now.get_samples as f64 + 1.0 / before.get_samples as f64);
    let mut least = PREFIX_DROP_MIN.max(PREFIX_ERRORS_MIN * variance.sqrt());
    // A much shorter TTL is independent evidence, so a smaller drop is enough.
    let was_longer = before.no_ttl_percent >= 50.0 || before.ttl_s >= 4.0 * now.ttl_s;
    if now.ttl_s > 0.0 && was_longer && group.main_cause() == Some(MissCause::Expired) {
        least /= 2.0;
    }
    now.hit_percent() <= before.hit_percent() - least && now.misses > MISS_RISE_MIN * before.misses
}

pub(super) fn request_coalescing(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let prefixes = metrics.larder.wait_futile_prefixes;
    if prefixes > 0 {
        report! { out, Note; "--wait has no effect for {prefixes} of its prefixes"; "most waits time out before the value is stored, so \
        every client computes it anyway"; fix!("set the {} timeout longer than it takes to compute a value, or remove prefixes for which misses are normal", Wait) }
    }
}
