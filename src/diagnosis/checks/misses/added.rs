//! Recognizes a hit ratio that has fallen only because new traffic was added beside the existing traffic.
//!
//! ```text
//!   before:     hits ##########
//!   added:      hits ##########  misses ....     the existing traffic is served as before
//!   replaced:   hits ######      misses ....     a deploy has changed the keys, which is an incident
//! ```
//!
//! The hit ratio falls in both cases, so the functions here compare the hits per second.

use super::PREFIX_SAMPLES_MIN;
use crate::diagnosis::ServerMetrics;
use crate::diagnosis::checks::miss_causes::are_writes_failing;
use crate::diagnosis::metrics::traffic::{KeyGroup, Rates, TrafficMetrics};
use crate::stats::recent::RecentCounter::Evictions;
use crate::store::miss_cause::MissCause::{Deleted, Expired, NewKey, Unwritten};

/// The other keys hit as before while their hit ratio has fallen by less than this, in percentage points.
const OTHERS_DROP_MAX: f64 = 5.0;

/// Keys count as replaced by others once they have lost this share of their hits.
const REPLACED_SHARE_MIN: f64 = 0.3;

/// A difference between sampled rates is taken for noise below this many standard errors.
const ERRORS_MIN: f64 = 3.0;

/// Finds the keys for which a miss is the answer, as with a denylist: they never mostly hit, and nobody stores them
/// after a miss. Returns nothing unless all other keys hit as before.
pub(super) fn absent_lookups(metrics: &ServerMetrics) -> Vec<&KeyGroup> {
    let Some(traffic) = &metrics.traffic else {
        return Vec::new();
    };
    let is_unstored = |group: &KeyGroup| {
        matches!(group.main_cause(), None | Some(NewKey | Unwritten))
            && !are_writes_failing(metrics, group)
    };
    if !traffic.prefixes.is_empty() {
        return separate_prefixes(traffic, |group| {
            is_unstored(group) && 10.0 * group.now.sets < group.now.misses
        });
    }
    // Without prefixes, the evidence is that misses were added while the hits and the sets stayed as they were.
    let total = &traffic.total;
    let Some(before) = total.before else {
        return Vec::new();
    };
    let added = added_misses(total);
    let is_lookup = is_unstored(total)
        && total.now.get_samples >= PREFIX_SAMPLES_MIN
        && total.main_cause().is_some()
        && added > 10.0 * (total.now.sets - before.sets).max(0.0)
        && added > 2.0 * (before.hits - total.now.hits);
    if is_lookup { vec![total] } else { Vec::new() }
}

/// Finds the keys of additional traffic that misses, whether or not clients store them afterwards. Returns nothing
/// unless the existing traffic hits as before.
pub(super) fn added_traffic(metrics: &ServerMetrics) -> Vec<&KeyGroup> {
    let Some(traffic) = &metrics.traffic else {
        return Vec::new();
    };
    if metrics.stampede.is_some() || counters_show_lost_hits(metrics) {
        return Vec::new();
    }
    let prefixes = separate_prefixes(traffic, |group| {
        let is_intended = match group.main_cause() {
            None | Some(NewKey | Unwritten) => true,
            Some(Expired | Deleted) => group.is_new(),
            Some(_) => false,
        };
        is_intended && !are_writes_failing(metrics, group)
    });
    // A prefix that has always missed does not explain a drop.
    let misses: f64 = prefixes.iter().map(|group| added_misses(group)).sum();
    if !prefixes.is_empty() && 2.0 * misses >= added_misses(&traffic.total) {
        return prefixes;
    }
    // The new keys may have no prefix of their own. Then only the counters of a drop can show that no hits were lost.
    let group = traffic.main_group(added_misses);
    let was_judged_above = group.prefix.is_some() && is_separate(group);
    let is_added = metrics.trends.hit_ratio_drop.is_some()
        && !was_judged_above
        && group.before.is_some()
        && misses_only_new_keys(metrics, group)
        && !replaces_hits(traffic, added_misses(group));
    if is_added { vec![group] } else { Vec::new() }
}

/// Whether the misses of a prefix have risen because of new keys, while its hits have remained.
pub(super) fn has_only_gained_misses(metrics: &ServerMetrics, group: &KeyGroup) -> bool {
    let before = group.before.unwrap_or_default();
    misses_only_new_keys(metrics, group)
        && !are_hits_lost(before.hits, group.now.hits, added_misses(group))
}

/// Whether nothing but new keys explains the misses of a group that also contains existing keys. During evictions, the
/// misses of the new keys could hide those of the items that they displace.
fn misses_only_new_keys(metrics: &ServerMetrics, group: &KeyGroup) -> bool {
    group.main_cause() == Some(NewKey)
        && metrics.events[Evictions].recent == 0
        && !are_writes_failing(metrics, group)
}

/// Whether the exact counters show that the misses of a drop have taken the place of hits. Unlike the samples, they
/// reveal a deploy that has reached only some of the clients.
fn counters_show_lost_hits(metrics: &ServerMetrics) -> bool {
    let Some(fall) = metrics.trends.hit_ratio_drop else {
        return false;
    };
    let hits_before = fall.gets_before * fall.before / 100.0;
    let misses_before = fall.gets_before - hits_before;
    let has_lost = |gets: f64, hit_percent: f64| {
        let hits = gets * hit_percent / 100.0;
        are_hits_lost(hits_before, hits, gets - hits - misses_before)
    };
    // The drop describes the last ten seconds, which may be a lull, so the whole minute has to agree.
    let minute = metrics
        .trends
        .minute_gets
        .zip(metrics.trends.minute_hit_percent);
    has_lost(fall.gets, fall.now) && minute.is_none_or(|(gets, percent)| has_lost(gets, percent))
}

/// Whether a large share of the hits is gone, or enough of them to account for half of the additional misses.
fn are_hits_lost(hits_before: f64, hits: f64, added_misses: f64) -> bool {
    let lost = hits_before - hits;
    lost >= REPLACED_SHARE_MIN * hits_before || 2.0 * lost >= added_misses
}

fn added_misses(group: &KeyGroup) -> f64 {
    group.now.misses - group.before.unwrap_or_default().misses
}

/// Whether a prefix can be judged apart from the existing traffic: it has enough samples, and it never mostly hit.
fn is_separate(group: &KeyGroup) -> bool {
    group.now.get_samples >= PREFIX_SAMPLES_MIN
        && group.before.is_some_and(|it| it.hit_percent() < 50.0)
}

/// Returns the candidates that never mostly hit, provided that all other keys hit as before. The prefix that has added
/// the most misses comes first.
fn separate_prefixes(
    traffic: &TrafficMetrics,
    is_candidate: impl Fn(&KeyGroup) -> bool,
) -> Vec<&KeyGroup> {
    let total = &traffic.total;
    let Some(before) = total.before else {
        return Vec::new();
    };
    let all: Vec<&KeyGroup> = (traffic.prefixes.iter())
        .filter(|group| is_separate(group) && is_candidate(group))
        .collect();
    let mut outermost = all.clone();
    outermost.retain(|group| {
        !all.iter()
            .any(|other| other.prefix != group.prefix && includes(other, group))
    });
    outermost.sort_by(|one, other| added_misses(other).total_cmp(&added_misses(one)));
    let mut others_now = total.now;
    let mut others_before = before;
    for group in &outermost {
        let before = group.before.unwrap_or_default();
        others_now.hits -= group.now.hits;
        others_now.misses -= group.now.misses;
        others_before.hits -= before.hits;
        others_before.misses -= before.misses;
    }
    let expected = others_before.hit_percent().clamp(0.0, 100.0);
    let samples = sample_count(&total.now, others_now.gets()).max(1.0);
    let error = (expected * (100.0 - expected) / samples).sqrt();
    let margin = OTHERS_DROP_MAX.max(ERRORS_MIN * error);
    let has_others_dropped = others_now.hit_percent() < expected - margin;
    if has_others_dropped || replaces_hits(traffic, total.now.misses - others_now.misses) {
        outermost.clear();
    }
    outermost
}

/// Whether some keys have lost so many hits that `misses` per second may have taken their place.
fn replaces_hits(traffic: &TrafficMetrics, misses: f64) -> bool {
    let mut groups = traffic.prefixes.iter().chain([&traffic.total]);
    groups.any(|group| {
        let before = group.before.unwrap_or_default();
        let lost = before.hits - group.now.hits;
        // The square root of a Poisson count has a standard error of one half.
        let root = |hits| sample_count(&traffic.total.now, hits).sqrt();
        let errors = 2.0 * (root(before.hits) - root(group.now.hits));
        lost >= REPLACED_SHARE_MIN * before.hits && 2.0 * lost >= misses && errors >= ERRORS_MIN
    })
}

/// The number of samples that `gets` per second yield in the window of `total`.
fn sample_count(total: &Rates, gets: f64) -> f64 {
    total.get_samples as f64 * gets / total.gets().max(f64::MIN_POSITIVE)
}

/// Whether all keys of `inner` belong to `outer`.
pub(super) fn includes(outer: &KeyGroup, inner: &KeyGroup) -> bool {
    inner.prefix.is_some() && inner.prefix_bytes().starts_with(outer.prefix_bytes())
}
