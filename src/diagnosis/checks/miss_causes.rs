//! Explains misses for the checks in `misses/`. Start reading at [`explain`].
//!
//! larderd measures why a sample of the missing keys left the store. Without that measurement, as with memcached or
//! with very few keys, the cause is inferred from counters and timing.

use super::cluster::has_unreachable_shard;
use super::conflicts::ACL_FIX;
use super::memory::{
    MemoryNeed, SETTLED_AFTER_S, limit_before_lowering_mib, memory_for_working_set, memory_need,
    raise_that_ended, top_writer,
};
use super::misses::PREFIX_SAMPLES_MIN;
use super::percent;
use crate::diagnosis::fix::FixSetting::{Grace, NoFlushAll, SlabReassign, Wait};
use crate::diagnosis::fix::{Fix, Goal, fix};
use crate::diagnosis::metrics::hot_keys::KeyTraffic;
use crate::diagnosis::metrics::table::KeyName;
use crate::diagnosis::metrics::traffic::{KeyGroup, TrafficMetrics};
use crate::diagnosis::{ServerMetrics, SlabClassMetrics};
use crate::report::units::{self, count, duration_words, rounded};
use crate::stats::failures::FailureKind;
use crate::stats::recent::RecentCounter::{
    self, Evictions, Flushes, GetExpired, GetFlushed, GetMisses, Requests, StoreExpired,
    StoreNoMemory, StoreTooLarge,
};
use crate::store::miss_cause::MissCause;

/// Tolerance in seconds when comparing the time of a flush with the start of a drop in the hit ratio. It equals the
/// time resolution of the server's counter history.
const FLUSH_MARGIN_S: u64 = 60;

/// Flushes count as repeated from this number on, because a deploy may well flush twice.
const REPEATED_FLUSHES_MIN: u64 = 3;

/// A new cache that has no hits at this uptime, or whose missing keys are not being stored, is not warming up.
const WARMING_BY_S: u64 = 120;

/// From this many misses per second on, the sets that follow them would appear in the samples.
const UNREFRESHED_MISSES_MIN: f64 = 10.0;

/// The kinds of failure that can keep a client from storing an item.
const WRITE_FAILURES: [FailureKind; 6] = [
    FailureKind::Denied,
    FailureKind::RateLimited,
    FailureKind::Unauthenticated,
    FailureKind::TooLarge,
    FailureKind::OutOfMemory,
    FailureKind::Malformed,
];

/// A cache does not warm up if its misses are for keys that do not exist, as with a static table.
pub(super) const IF_REFILLED: &str =
    "if clients store the keys that miss, wait for the hit ratio to rise";

pub(super) const FAILOVER_FIX: &str = "repair the unreachable node first, because clients that fail over ask this node for its keys; the check `cluster` names it";

const EXPIRY_FIX: &str = "use longer TTLs, unless clients rely on this expiry, for example to end sessions or to see fresh data";

/// The fix for items that are already expired when they are stored.
pub(super) fn past_expiry_fix() -> Fix {
    let text = "check the client's TTL and clock: a TTL of more than 2592000 seconds is read as a Unix time";
    Fix::from(text).with_goal(Goal::CorrectExpiry)
}

/// The kind of cause, which decides how much harm a low hit ratio indicates.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum CauseKind {
    /// The cache is filling after a restart, a single flush or an increase of its memory limit.
    Refill,
    /// Items are evicted or flushed while clients still need them.
    Loss,
    /// The items cannot be stored, because the requests fail.
    FailedWrites,
    /// Clients make their own items disappear, with TTLs or deletes, which may be intended.
    Invalidation,
    /// Clients read keys that nobody stores, which may be intended.
    AbsentKeys,
    /// Clients store keys, but read other ones.
    OtherKeys,
    /// A cause that was only inferred, or none.
    Uncertain,
}

pub(super) struct Explanation {
    pub(super) kind: CauseKind,
    pub(super) seen: String,
    pub(super) fix: Fix,
    is_found: bool,
}

impl Explanation {
    /// Appends the explanation to a symptom. Even a measured cause is only a possibility: the keys are sampled, so it
    /// may be that of the usual misses, while a hot key outside the sample causes the additional ones.
    pub(super) fn after(&self, symptom: &str) -> String {
        let lead = if self.is_found {
            "possible cause: "
        } else {
            ""
        };
        format!("{symptom}; {lead}{}", self.seen)
    }
}

impl CauseKind {
    fn with(self, seen: impl Into<String>, fix: impl Into<Fix>) -> Explanation {
        Explanation {
            kind: self,
            seen: seen.into(),
            fix: fix.into(),
            is_found: true,
        }
    }
}

/// Explains the misses of the whole cache.
pub(super) fn explain(metrics: &ServerMetrics) -> Explanation {
    let Some(traffic) = &metrics.traffic else {
        if are_writes_rejected(metrics) {
            return failed_writes(&KeyGroup::default());
        }
        return infer(metrics, None);
    };
    // After a drop, the misses of interest are the additional ones.
    let group = traffic.main_group(
        |group| match (metrics.trends.hit_ratio_drop, group.before) {
            (Some(_), Some(before)) => group.now.misses - before.misses,
            _ => group.now.misses,
        },
    );
    if are_writes_failing(metrics, group) {
        return failed_writes(group);
    }
    let cause = group.main_cause().or_else(|| traffic.total.main_cause());
    let has_no_hits = metrics
        .trends
        .minute_hit_percent
        .is_some_and(|percent| percent < 1.0);
    let is_stuck = metrics.general.uptime_s >= WARMING_BY_S
        && (has_no_hits || cause == Some(MissCause::Unwritten));
    let warm_up = || {
        if is_stuck && cause.is_some() {
            None
        } else {
            startup(metrics)
        }
    };
    explain_loss(metrics, traffic, group, cause)
        .or_else(warm_up)
        .or_else(|| recent_flush(metrics))
        .or_else(|| explain_unstored(metrics, traffic, group, cause))
        .unwrap_or_else(|| infer(metrics, Some(group)))
}

/// Explains the misses of one prefix.
pub(super) fn explain_prefix(
    metrics: &ServerMetrics,
    traffic: &TrafficMetrics,
    group: &KeyGroup,
) -> Explanation {
    if are_writes_failing(metrics, group) {
        return failed_writes(group);
    }
    let cause = group.main_cause();
    explain_loss(metrics, traffic, group, cause)
        .or_else(|| has_recent_flush_all(metrics).then(|| flush_all(metrics)))
        .or_else(|| explain_unstored(metrics, traffic, group, cause))
        // A prefix with few keys may have none in the sample.
        .or_else(|| past_dates(metrics, group.now.misses))
        .or_else(|| overlapping_flush(metrics, group))
        .unwrap_or_else(|| unexplained(None))
}

/// This comes before any other explanation: however an item has left the cache, it keeps missing if it cannot be stored
/// again.
fn failed_writes(group: &KeyGroup) -> Explanation {
    let keys = keys(group);
    let client = mostly_from(group.miss_client.as_deref());
    CauseKind::FailedWrites.with(
        format!("{keys} miss{client}, while writes are rejected"),
        "fix the rejected writes first; the check `failures` or `stores` names the error",
    )
}

/// Explains misses of items that were in the cache.
fn explain_loss(
    metrics: &ServerMetrics,
    traffic: &TrafficMetrics,
    group: &KeyGroup,
    cause: Option<MissCause>,
) -> Option<Explanation> {
    // A prefix without sampled misses has the cause of the whole cache, which says nothing about its own keys.
    let sampled = match group.main_cause() {
        Some(_) => group,
        None => &traffic.total,
    };
    let covers = |prefix: &KeyName| group.prefix_bytes().starts_with(prefix.bytes());
    let whole_flush = || has_recent_flush_of(metrics, covers).then(|| flush_prefix(traffic, group));
    match cause {
        Some(MissCause::Evicted) => Some(eviction(metrics)),
        Some(MissCause::FlushAll) => Some(flush_all(metrics)),
        Some(MissCause::FlushPrefix) => Some(flush_prefix(traffic, sampled)),
        Some(MissCause::Deleted) => Some(deletion(sampled)),
        Some(MissCause::Expired) => {
            stopped_writer(group).or_else(|| Some(expiry(metrics, sampled)))
        }
        // A prefix with few keys may have none in the sample, but a flush of the whole prefix is evidence enough.
        None => whole_flush(),
        Some(MissCause::NewKey) => None,
        // The sample can take flushed keys for absent ones. That is a guess, so it must not make the misses look
        // harmless.
        Some(MissCause::Unwritten) => whole_flush().map(|it| Explanation {
            kind: CauseKind::Uncertain,
            ..it
        }),
    }
}

/// Whether such a prefix was flushed when the hit ratio fell, or at all if it has not fallen.
fn has_recent_flush_of(metrics: &ServerMetrics, is_wanted: impl Fn(&KeyName) -> bool) -> bool {
    let fall_s = metrics.trends.hit_ratio_drop.map(|fall| fall.since_s);
    let mut flushes = metrics.traffic.iter().flat_map(|traffic| &traffic.flushes);
    flushes.any(|it| {
        let ages_s = it.last_s.saturating_sub(FLUSH_MARGIN_S)..=it.first_s + FLUSH_MARGIN_S;
        it.prefix.as_ref().is_some_and(&is_wanted) && fall_s.is_none_or(|it| ages_s.contains(&it))
    })
}

/// Blames a flush of some keys of `group`. That is weak evidence, but better than a guess.
fn overlapping_flush(metrics: &ServerMetrics, group: &KeyGroup) -> Option<Explanation> {
    let traffic = metrics.traffic.as_ref()?;
    has_recent_flush_of(metrics, |prefix| group.overlaps(prefix)).then(|| Explanation {
        kind: CauseKind::Uncertain,
        ..flush_prefix(traffic, group)
    })
}

/// Explains misses of keys that were never in the cache.
fn explain_unstored(
    metrics: &ServerMetrics,
    traffic: &TrafficMetrics,
    group: &KeyGroup,
    cause: Option<MissCause>,
) -> Option<Explanation> {
    // A prefix with few keys may have none in the sample of attributed misses.
    let Some(cause) = cause else {
        return stopped_writer(group);
    };
    // Among many small prefixes, a sample or two would single out any one.
    let group = if group.now.get_samples >= PREFIX_SAMPLES_MIN {
        group
    } else {
        &traffic.total
    };
    let keys = keys(group);
    let client = mostly_from(group.miss_client.as_deref());
    let is_stored = 4.0 * group.now.sets > group.now.misses;
    let is_absent = !is_stored && cause == MissCause::Unwritten;
    if let Some(crawler) = additional_gets(metrics).filter(|_| !is_absent) {
        return Some(crawler);
    }
    if group.is_new() && additional_gets(metrics).is_none() {
        let share = rounded((100.0 * group.now.misses / traffic.total.now.misses).min(100.0));
        let prefix = group.prefix.as_deref().unwrap_or_default();
        let seen = format!(
            "about {share} % of the misses are for the prefix `{prefix}`, which is new or was idle{client}"
        );
        return Some(CauseKind::OtherKeys.with(seen, deploy_fix(metrics)));
    }
    if is_stored && cause == MissCause::NewKey {
        return Some(CauseKind::OtherKeys.with(
            format!("clients miss {keys} that are new to the cache{client}"),
            format!(
                "check whether the keys contain a timestamp, a random part or a new version{}",
                node_list_hint(metrics)
            ),
        ));
    }
    let unread = traffic.top_prefix(|other| other.now.sets - 10.0 * other.now.hits);
    let unread = unread.filter(|other| 2.0 * other.now.sets >= group.now.misses);
    if let Some(other) = unread.filter(|_| group.prefix.is_some() || group.now.hit_percent() < 50.0)
    {
        let others = self::keys(other);
        let writer = mostly_from(other.set_client.as_deref());
        return Some(CauseKind::OtherKeys.with(
            format!("clients miss {keys}{client}, and store {others} that are seldom read{writer}"),
            format!(
                "check whether readers and writers build different keys{}",
                node_list_hint(metrics)
            ),
        ));
    }
    if let Some(explanation) = stopped_writer(group) {
        return Some(explanation);
    }
    Some(CauseKind::AbsentKeys.with(
        format!("clients miss {keys} that may not exist{client}: {}", misses_and_stores(group)),
        "if something should store these keys, check that it is running; if they do not exist, and clients may learn late that one was created, cache their absence with a short TTL",
    ))
}

/// The samples of stores leave out failed adds, appends and the counters that an increment creates.
pub(super) fn misses_and_stores(group: &KeyGroup) -> String {
    let misses = rounded(group.now.misses);
    let stores = rounded(group.now.sets);
    format!("the sampled requests show about {misses} misses and {stores} stored values per second")
}

/// Explains the misses of keys that used to be stored and to hit, and that no client stores now. An application that
/// fills its own cache would store a key after each miss.
fn stopped_writer(group: &KeyGroup) -> Option<Explanation> {
    let before = group.before?;
    let now = &group.now;
    let was_served = before.sets > 0.0 && before.hits - now.hits >= now.misses / 2.0;
    if !was_served || now.sets > 0.0 || now.misses < UNREFRESHED_MISSES_MIN {
        return None;
    }
    let state = match group.main_cause() {
        Some(MissCause::Expired) => "miss, and many have expired",
        _ => "miss",
    };
    let (ttl, refresh) = if before.no_ttl_percent < 50.0 {
        (
            format!("with a mean TTL of {} s", rounded(before.ttl_s)),
            ", and that it refreshes them before they expire",
        )
    } else {
        ("without a TTL".to_owned(), "")
    };
    let keys = keys(group);
    let writer = mostly_from(group.before_set_client.as_deref());
    Some(CauseKind::Invalidation.with(
        format!("{keys} {state}; no sampled request stores such keys now, but some were stored {ttl} earlier{writer}"),
        format!("if the missing keys should exist, check that their writer is still running{refresh}"),
    ))
}

/// Whether the rejected writes that memcached counts too explain most misses.
fn are_writes_rejected(metrics: &ServerMetrics) -> bool {
    let rejected = metrics.events[StoreTooLarge].recent + metrics.events[StoreNoMemory].recent;
    rejected > 0 && 2 * rejected >= metrics.events[GetMisses].recent
}

/// Whether enough requests fail to explain why the missing keys of `group` are not stored.
pub(super) fn are_writes_failing(metrics: &ServerMetrics, group: &KeyGroup) -> bool {
    if are_writes_rejected(metrics) {
        return true;
    }
    let Some(failures) = &metrics.failures else {
        return false;
    };
    let kinds = WRITE_FAILURES.iter().filter_map(|kind| failures.of(*kind));
    let related = kinds.filter(|kind| match (&kind.client, &group.miss_client) {
        (Some(failing), Some(missing)) => failing == missing,
        _ => true,
    });
    let failed: u64 = related.map(|kind| kind.short_count).sum();
    let failed_per_s = failed as f64 / failures.short.period_s.max(1) as f64;
    // One failure can stand for several misses: a key with spaces is read as several keys.
    failed_per_s > group.now.sets && 10.0 * failed_per_s >= group.now.misses
}

fn deploy_fix(metrics: &ServerMetrics) -> String {
    let hint = node_list_hint(metrics);
    format!(
        "a deploy may have changed the keys: check whether the clients' key prefix has changed{hint}"
    )
}

/// In a cluster, keys also miss when clients send them to another node than before.
fn node_list_hint(metrics: &ServerMetrics) -> &'static str {
    match metrics.cluster.node_count {
        2.. => ", or whether the node list has changed",
        _ => "",
    }
}

/// Infers the cause from counters and timing. Causes with direct evidence are considered first.
fn infer(metrics: &ServerMetrics, group: Option<&KeyGroup>) -> Explanation {
    if let Some(explanation) = startup(metrics).or_else(|| recent_flush(metrics)) {
        return explanation;
    }
    let misses = metrics.events[GetMisses].recent;
    let is_most = |count: u64| count > 0 && 2 * count >= misses;
    let prefix = metrics.missing_prefix.as_ref();
    let prefix = prefix.filter(|prefix| prefix.miss_percent >= 50.0);
    let crawler = additional_gets(metrics);
    let flush = group.and_then(|group| overlapping_flush(metrics, group));
    // A prefix with almost no hits suggests that a deploy changed the keys. Check this before evictions, because
    // storing the new keys also makes a full cache evict.
    if let Some(prefix) = prefix.filter(|prefix| prefix.hit_percent < 5.0)
        && metrics.trends.hit_ratio_drop.is_some()
        && crawler.is_none()
        && flush.is_none()
    {
        let share = rounded(prefix.miss_percent);
        let prefix = &prefix.prefix;
        let seen = format!(
            "about {share} % of the misses are for the prefix `{prefix}`, which has few or no hits"
        );
        return CauseKind::Uncertain.with(seen, deploy_fix(metrics));
    }
    if is_most(metrics.events[Evictions].recent) && memory_need(metrics) == MemoryNeed::More {
        return eviction(metrics);
    }
    if let Some(key) = &metrics.stampede {
        return stampede(key);
    }
    if is_most(metrics.events[GetExpired].recent) {
        if let Some(explanation) = past_dates(metrics, mean_rate(metrics, GetExpired)) {
            return explanation;
        }
        let share = percent(metrics.events[GetExpired].recent, misses);
        let ttl = group.map(ttl).unwrap_or_default();
        let seen = format!("{share} % of the misses are for expired items{ttl}");
        return CauseKind::Invalidation.with(seen, EXPIRY_FIX);
    }
    let prefix = prefix.map(|prefix| &*prefix.prefix);
    let mut explanation = crawler.or(flush).unwrap_or_else(|| unexplained(prefix));
    if group.is_some_and(|group| group.now.get_samples > 0 && group.now.sets == 0.0) {
        explanation.kind = CauseKind::AbsentKeys;
    }
    explanation
}

fn unexplained(prefix: Option<&str>) -> Explanation {
    let seen = match prefix {
        Some(prefix) => {
            format!("the misses are unexplained; most of them are for the prefix `{prefix}`")
        }
        None => "the misses are unexplained".to_owned(),
    };
    let fix = "check that TTLs are as long as items are needed; `larder monitor fetchers` shows the keys that miss";
    Explanation {
        is_found: false,
        ..CauseKind::Uncertain.with(seen, fix)
    }
}

/// Blames a cold cache only if the hit ratio has not dropped, which shows that the cache was already warm, and if
/// nothing has been evicted, which shows that it is already full.
fn startup(metrics: &ServerMetrics) -> Option<Explanation> {
    let is_cold = metrics.trends.hit_ratio_drop.is_none()
        && metrics.events[Evictions].total == 0
        && (1..SETTLED_AFTER_S).contains(&metrics.general.uptime_s);
    let uptime = duration_words(metrics.general.uptime_s);
    let prevention = if metrics.is_larderd {
        "; with keep-memory, items survive the next restart"
    } else {
        ""
    };
    is_cold.then(|| {
        CauseKind::Refill.with(
            format!("the server started {uptime} ago"),
            format!("{IF_REFILLED}{prevention}"),
        )
    })
}

/// Whether the timing of a `flush_all` fits the misses.
fn has_recent_flush_all(metrics: &ServerMetrics) -> bool {
    let flushes = &metrics.events[Flushes];
    let fall_s = metrics.trends.hit_ratio_drop.map(|fall| fall.since_s);
    let since_s = fall_s.unwrap_or(metrics.period_s) + FLUSH_MARGIN_S;
    // If the only recent flush came after the hit ratio dropped, that flush cannot have caused the drop.
    let is_late = |last_s| fall_s.is_some_and(|fall_s| last_s + FLUSH_MARGIN_S < fall_s);
    flushes
        .last_s
        .is_some_and(|last_s| last_s <= since_s && (flushes.recent > 1 || !is_late(last_s)))
}

/// Blames a `flush_all` if its timing fits, or any flush if most misses have found a flushed item.
fn recent_flush(metrics: &ServerMetrics) -> Option<Explanation> {
    let flushed = metrics.events[GetFlushed].recent;
    let is_most = flushed > 0 && 2 * flushed >= metrics.events[GetMisses].recent;
    if has_recent_flush_all(metrics) {
        return Some(flush_all(metrics));
    }
    // `get_flushed` also counts the items of a prefix flush.
    is_most.then(|| match &metrics.traffic {
        Some(traffic) if traffic.flush_total.is_some() => flush_prefix(traffic, &traffic.total),
        _ => flush_all(metrics),
    })
}

fn flush_all(metrics: &ServerMetrics) -> Explanation {
    let flushes = &metrics.events[Flushes];
    let client = flushes.client.as_deref().map(sender).unwrap_or_default();
    let seen = match (flushes.last_s.map(duration_words), flushes.recent) {
        (None, _) => "the cache was flushed".to_owned(),
        (Some(last), 0 | 1) => format!("a flush_all{client} arrived {last} ago"),
        (Some(last), count) => {
            let period = duration_words(metrics.period_s);
            format!(
                "{count} flush_all commands in the last {period}, most recently {last} ago{client}"
            )
        }
    };
    if flushes.recent >= REPEATED_FLUSHES_MIN {
        let fix = fix!(
            "unless the application relies on it to remove stale values, stop the client that sends flush_all; {} disables the command",
            NoFlushAll
        );
        return CauseKind::Loss.with(seen, fix);
    }
    let group = metrics.traffic.as_ref().map(|traffic| &traffic.total);
    single_flush(
        group,
        &seen,
        fix!(
            "{IF_REFILLED}; if no application relies on flush_all, {} disables it",
            NoFlushAll
        ),
    )
}

fn flush_prefix(traffic: &TrafficMetrics, group: &KeyGroup) -> Explanation {
    let keys = keys(group);
    let Some(total) = &traffic.flush_total else {
        let seen = format!(
            "{keys} were invalidated several minutes ago, by flush_prefix or by replication"
        );
        return single_flush(Some(group), &seen, IF_REFILLED);
    };
    let mut flushes = traffic.flushes.iter();
    let named = flushes.find(|it| {
        it.prefix
            .as_ref()
            .is_some_and(|prefix| group.overlaps(prefix))
    });
    let (flushes, target) = match named.and_then(|named| Some((named, named.prefix.as_ref()?))) {
        Some((named, prefix)) if named.count >= total.count.min(REPEATED_FLUSHES_MIN) => {
            (named, format!(" for `{prefix}`"))
        }
        Some((_, prefix)) => (total, format!(" for prefixes such as `{prefix}`")),
        None => (total, String::new()),
    };
    let client = sender(&flushes.client);
    let last = duration_words(flushes.last_s);
    if flushes.count < REPEATED_FLUSHES_MIN {
        let seen = format!("a flush_prefix{target}{client} invalidated {keys} {last} ago");
        return single_flush(Some(group), &seen, IF_REFILLED);
    }
    let span_s = flushes.first_s.saturating_sub(flushes.last_s).max(1);
    let rate = rounded(60.0 * (flushes.count - 1) as f64 / span_s as f64);
    CauseKind::Loss.with(
        format!("flush_prefix{target} has been sent {rate} times a minute, most recently {last} ago{client}"),
        "if not all of these items are stale, stop the client that sends flush_prefix, or have it flush a longer prefix or delete single keys",
    )
}

/// A single flush needs no action as long as clients store the items again.
fn single_flush(group: Option<&KeyGroup>, seen: &str, fix: impl Into<Fix>) -> Explanation {
    if group.is_some_and(|group| 10.0 * group.now.sets > group.now.misses) {
        let seen = format!("{seen}; clients are storing items again, so the hit ratio may recover");
        return CauseKind::Refill.with(seen, fix);
    }
    CauseKind::Uncertain.with(seen, fix)
}

pub(super) fn eviction(metrics: &ServerMetrics) -> Explanation {
    if let Some(raise) = raise_that_ended(metrics, Evictions) {
        return CauseKind::Refill.with(format!("items were evicted until {raise}"), IF_REFILLED);
    }
    let evicted = metrics.events[Evictions].describe(metrics.period_s);
    let memory = memory_for_working_set(metrics);
    let loss = |seen, fix: Fix| CauseKind::Loss.with(seen, fix.with_goal(Goal::StopEvictions));
    if let Some(fix) = fix_for_frozen_pages(metrics) {
        let classes = stuck_memory(metrics).unwrap_or_default();
        let seen = format!("evicted items: {evicted}; page moves are disabled{classes}");
        return loss(seen, fix!("{}; otherwise {}", fix, memory));
    }
    let limit = count(metrics.general.memory_limit >> 20);
    if let Some(configured) = limit_before_lowering_mib(metrics) {
        let configured = count(configured);
        let seen = format!(
            "evicted items: {evicted}; cache_memlimit has lowered the limit from {configured} to {limit} MiB"
        );
        return loss(seen, memory);
    }
    if let Some(block) = metrics.sizing.block.as_ref().filter(|it| it.is_costly()) {
        let seen = format!("evicted items: {evicted}; {}", block.describe());
        return loss(seen, fix!("{ACL_FIX}. Or {}", memory));
    }
    if let Some(writer) = top_writer(metrics)
        && let Some(fix) = writer.fix
    {
        let seen = format!("evicted items: {evicted}; {}", writer.seen);
        return loss(seen, fix!("{}; otherwise {}", fix, memory));
    }
    let mut seen = format!("the working set may not fit in {limit} MiB (evicted items: {evicted})");
    if let Some(traffic) = &metrics.traffic
        && let Some(prefix) = &traffic.main_group(|group| group.now.stored_bytes()).prefix
    {
        seen += &format!("; most of the written data has the prefix `{prefix}`");
    }
    loss(seen, memory)
}

/// Contrasts the slab class that holds the most memory with the one that evicts most.
fn stuck_memory(metrics: &ServerMetrics) -> Option<String> {
    let classes = || metrics.classes.iter();
    let starved = classes().max_by_key(|class| class.evicted)?;
    let others = classes().filter(|class| class.id != starved.id);
    let largest = others.max_by_key(|class| class.memory_bytes)?;
    let name = |class: &SlabClassMetrics| {
        let size = count(class.chunk_size);
        format!("slab class {} (items of up to {size} bytes)", class.id)
    };
    Some(format!(
        ", so {} are stuck in {} while {} evicts with only {}",
        units::size(largest.memory_bytes as f64),
        name(largest),
        name(starved),
        units::size(starved.memory_bytes as f64)
    ))
}

/// Returns a fix if page moves are disabled, and the class that evicts most holds less than half of the memory.
pub(super) fn fix_for_frozen_pages(metrics: &ServerMetrics) -> Option<Fix> {
    let settings = metrics.settings.as_ref()?;
    let most_evicting = metrics.classes.iter().max_by_key(|class| class.evicted)?;
    let memory: u64 = metrics.classes.iter().map(|class| class.memory_bytes).sum();
    if most_evicting.evicted == 0 || 2 * most_evicting.memory_bytes >= memory {
        None
    } else if !settings.slab_reassign {
        Some(fix!(
            "set {},slab_automove=1 so that pages can move between classes",
            SlabReassign
        ))
    } else if !settings.slab_automove {
        Some(
            "run `larder tune slabs automove 1`, and remove slab_automove=0 from the configuration"
                .into(),
        )
    } else {
        None
    }
}

/// Events per second over the last few minutes.
fn mean_rate(metrics: &ServerMetrics, counter: RecentCounter) -> f64 {
    metrics.events[counter].recent as f64 / metrics.period_s.max(1) as f64
}

/// Explains this rate of misses if expiries in the past account for most of it. The TTLs of the sets do not show those
/// of touches, and the advice to lengthen them would be the opposite of the fix.
fn past_dates(metrics: &ServerMetrics, misses_per_s: f64) -> Option<Explanation> {
    // The mean lags when the mistake begins, and the current rate ends before its misses do.
    let expired_per_s = mean_rate(metrics, StoreExpired).max(metrics.expired_stores_per_s);
    let is_most = metrics.has_expired_stores == Some(true) && 2.0 * expired_per_s >= misses_per_s;
    is_most.then(|| {
        let client = super::latest_sender(&metrics.events[StoreExpired]);
        let seen = format!("many items are given an expiry in the past{client}");
        CauseKind::Loss.with(seen, past_expiry_fix())
    })
}

fn expiry(metrics: &ServerMetrics, group: &KeyGroup) -> Explanation {
    let keys = keys(group);
    let now = &group.now;
    if now.sets > 0.0 && now.ttl_s < 0.5 && now.no_ttl_percent < 50.0 {
        let client = mostly_from(group.set_client.as_deref());
        return CauseKind::Loss.with(
            format!("many {keys} are already expired when they are stored{client}"),
            past_expiry_fix(),
        );
    }
    if let Some(explanation) = past_dates(metrics, now.misses) {
        return explanation;
    }
    let seen = format!(
        "many {keys} have expired when they are requested{}",
        ttl(group)
    );
    if let Some(key) = &metrics.stampede {
        let stampede = stampede(key);
        let fix = fix!("{EXPIRY_FIX}; {}", stampede.fix);
        return CauseKind::Invalidation.with(format!("{seen}; {}", stampede.seen), fix);
    }
    CauseKind::Invalidation.with(seen, EXPIRY_FIX)
}

/// Describes the TTL that the keys are stored with, and whether it used to be much longer. The earlier mean is not
/// shown, because its window can include the change.
fn ttl(group: &KeyGroup) -> String {
    if group.now.ttl_s == 0.0 {
        return String::new();
    }
    let before = match group.before {
        Some(before) if before.no_ttl_percent >= 50.0 && group.now.no_ttl_percent < 50.0 => {
            ", whereas most earlier values had none".to_owned()
        }
        Some(before) if before.ttl_s >= 2.0 * group.now.ttl_s => {
            ", which is shorter than before".to_owned()
        }
        _ => String::new(),
    };
    let client = mostly_from(group.set_client.as_deref());
    format!(
        "; the recent values that expire were stored with a mean TTL of {} s{before}{client}",
        rounded(group.now.ttl_s)
    )
}

fn deletion(group: &KeyGroup) -> Explanation {
    let keys = keys(group);
    let rate = rounded(group.now.deletes);
    let client = mostly_from(group.delete_client.as_deref());
    CauseKind::Invalidation.with(
        format!("many {keys} are deleted before they are requested, with a recent mean of about {rate} deletes per second{client}"),
        "check why clients delete these keys; `larder monitor deletions` shows them",
    )
}

/// Blames a rise in the get rate if it explains at least half of the misses. If it does not, clients are sending their
/// usual traffic but asking for different keys.
fn additional_gets(metrics: &ServerMetrics) -> Option<Explanation> {
    let fall = metrics.trends.hit_ratio_drop?;
    let more = fall.gets - fall.gets_before;
    if more <= 0.0 || 2.0 * more < fall.gets * (1.0 - fall.now / 100.0) {
        return None;
    }
    let before = rounded(fall.gets_before);
    let now = rounded(fall.gets);
    let traffic = metrics.traffic.as_ref();
    let group = traffic.map(|traffic| traffic.main_group(|group| group.now.misses));
    let busiest = metrics.events[Requests].client.as_deref();
    let busiest = busiest.filter(|_| metrics.events[Requests].client_percent >= Some(50.0));
    let client = mostly_from(busiest.or_else(|| group?.miss_client.as_deref()));
    let keys = group.map_or_else(|| "keys".to_owned(), keys);
    let memory = match memory_need(metrics) {
        MemoryNeed::More | MemoryNeed::Unknown => "",
        MemoryNeed::Enough | MemoryNeed::Less => "; more memory would probably not help",
    };
    let fix = if has_unreachable_shard(&metrics.cluster) {
        FAILOVER_FIX.to_owned()
    } else {
        format!(
            "use `larder clients` to look for a crawler or script that reads each key once{memory}"
        )
    };
    Some(CauseKind::Uncertain.with(
        format!("gets rose from {before} to {now} per second{client}, for {keys} that are not in the cache"),
        fix,
    ))
}

/// Describes a key that looks like a cache stampede. A lock looks the same, even with a single client.
pub(super) fn stampede(key: &KeyTraffic) -> Explanation {
    let name = &key.key;
    let misses = rounded(key.rates.misses_per_s);
    let writes = rounded(key.rates.writes_per_s);
    CauseKind::Uncertain.with(
        format!("`{name}` has about {misses} misses and {writes} writes per second, which may be a cache stampede"),
        stampede_fix(),
    )
}

pub(super) fn stampede_fix() -> Fix {
    fix!(
        "for a prefix without sessions, locks, counters or rate limits, coalesce requests with {} PREFIX=MILLISECONDS, or \
         set {} PREFIX=SECONDS if clients may read expired values",
        Wait,
        Grace
    )
}

pub(super) fn keys(group: &KeyGroup) -> String {
    match &group.prefix {
        Some(prefix) => format!("keys with the prefix `{prefix}`"),
        None => "keys".to_owned(),
    }
}

pub(super) fn mostly_from(client: Option<&str>) -> String {
    client.map_or_else(String::new, |client| format!(", mostly from {client}"))
}

pub(super) fn sender(client: &str) -> String {
    match client {
        "" => " through the admin listener".to_owned(),
        client => format!(" from {}", client.trim_start_matches("tcp:")),
    }
}
