//! Checks of item memory: evictions, refused values, and the size of the cache.

use super::miss_causes::{are_writes_failing, eviction, keys, mostly_from, past_expiry_fix};
use super::{events, latest_sender, mib, percent};
use crate::config::container::share_of_host;
use crate::diagnosis::Severity::{Critical, Note, Warning};
use crate::diagnosis::fix::FixSetting::{
    Compress, ItemSize, LockMemory, LruPolicy, Memory, NoEvictions, SizeBias,
};
use crate::diagnosis::fix::{Fix, Goal, fix};
use crate::diagnosis::metrics::sizing::SizingMetrics;
use crate::diagnosis::metrics::traffic::KeyGroup;
use crate::diagnosis::metrics::trends::HitLevels;
use crate::diagnosis::{Diagnoses, ServerMetrics, SlabClassMetrics};
use crate::report::units::{self, count, duration_words, rounded};
use crate::stats::failures::FailureKind;
use crate::stats::recent::RecentCounter::{
    self, Evictions, GetHits, GetMisses, StoreExpired, StoreNoMemory, StoreTooLarge,
};
use crate::store::miss_cause::MissCause;

/// A cache counts as warmed up once it has reached this uptime and served `SETTLED_GETS` gets. Before that, its memory
/// needs and value sizes are not representative.
pub(super) const SETTLED_AFTER_S: u64 = 600;

const SETTLED_GETS: u64 = 5000;

/// Less memory is advised only from this uptime on, because a short observation misses the items that are rarely read.
const SHRINK_AFTER_S: u64 = 3600;

/// How far ahead the growth of a cache is projected.
const GROWTH_HORIZON_S: f64 = 86_400.0;

/// An item evicted within this many seconds of its last use is assumed to have still been needed.
const FRESH_S: u64 = 60;

/// Largest useful `-m`. Returns `None` if the memory of the host is unknown.
fn memory_limit_max(metrics: &ServerMetrics) -> Option<u64> {
    let memory = metrics.process.as_ref()?.host_memory;
    // Only the server knows its budget, and memcached reports none.
    let advisable = metrics
        .larder
        .setup
        .as_ref()
        .and_then(|setup| setup.advisable_maxbytes);
    (memory > 0).then(|| advisable.unwrap_or(share_of_host(memory)))
}

/// A reload can apply any memory limit below this size, or below twice the limit at startup.
const RELOADABLE_LIMIT: u64 = 4 << 30;

/// Returns the configured memory limit, if `cache_memlimit` has lowered it.
pub(super) fn limit_before_lowering_mib(metrics: &ServerMetrics) -> Option<u64> {
    let configured = metrics.larder.setup.as_ref()?.configured_maxbytes >> 20;
    (configured > metrics.general.memory_limit >> 20).then_some(configured)
}

/// Describes the last increase of the memory limit, if the event has not occurred since. Earlier events must not be
/// blamed on the new limit.
pub(super) fn raise_that_ended(metrics: &ServerMetrics, event: RecentCounter) -> Option<String> {
    let raised_s = metrics.limit_raised_s?;
    (metrics.events[event].last_s? >= raised_s).then(|| {
        let limit = count(metrics.general.memory_limit >> 20);
        let time = duration_words(raised_s);
        format!("the memory limit was raised to {limit} MiB {time} ago")
    })
}

/// The time for which the cache has had its current memory limit, or a higher one.
fn time_at_limit_s(metrics: &ServerMetrics) -> u64 {
    metrics.limit_raised_s.unwrap_or(metrics.general.uptime_s)
}

/// Suggests how to get more memory for items: raise `-m` if the host has room, otherwise add hardware.
pub(super) fn more_memory(metrics: &ServerMetrics) -> Fix {
    if let Some(configured) = limit_before_lowering_mib(metrics) {
        return format!("run `larder tune cache_memlimit {configured}`, because cache_memlimit has lowered the limit and a reload does not undo it").into();
    }
    let process = metrics.process.clone().unwrap_or_default();
    // Leave a tenth of the available memory free.
    let with_free = metrics.general.memory_limit + process.host_available / 10 * 9;
    // Both nodes of a pair hold every item, so a pair cannot grow by adding nodes.
    let (raise, hardware, either) = match metrics.cluster.pair {
        Some(_) => (
            fix!("raise {} on both nodes", Memory),
            "add memory to both hosts",
            fix!("raise {} on both nodes", Memory),
        ),
        None => (
            fix!("raise {}", Memory),
            "add nodes, or add memory to this host",
            fix!("raise {}, or add nodes", Memory),
        ),
    };
    match memory_limit_max(metrics).map(|most| most.min(with_free)) {
        _ if process.swapped > 0 => hardware.into(),
        None => either,
        Some(most) if metrics.general.memory_limit / 10 * 11 < most => {
            let caveat =
                if most >= RELOADABLE_LIMIT.max(metrics.general.memory_limit.saturating_mul(2)) {
                    " (a limit of 4 GiB or more can take a restart)"
                } else {
                    ""
                };
            let room = count(most >> 20);
            fix!("{}: this host has room for {room} MiB{caveat}", raise)
        }
        Some(_) => hardware.into(),
    }
}

/// Like [`more_memory`], and adds the smallest estimated size that comes close to the best hit ratio.
pub(super) fn memory_for_working_set(metrics: &ServerMetrics) -> Fix {
    let more = more_memory(metrics);
    let Some(now) = metrics.sizing.sizes.iter().find(|size| size.percent == 100) else {
        return more;
    };
    let best = metrics
        .sizing
        .sizes
        .iter()
        .map(|size| size.hit_percent)
        .fold(0.0, f64::max);
    let least = (best - SIZE_GAIN).max(now.hit_percent + SIZE_GAIN);
    let enough = metrics
        .sizing
        .sizes
        .iter()
        .filter(|size| size.percent > 100 && size.hit_percent >= least);
    match enough.min_by_key(|size| size.percent) {
        Some(size) => {
            let needed = rounded(size.memory as f64 / f64::from(1 << 20));
            let hits = rounded(size.hit_percent);
            fix!(
                "{}; an estimated {needed} MiB would raise the hit ratio to {hits} %",
                more
            )
        }
        None => more,
    }
}

pub(super) fn memory(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let process = metrics.process.clone().unwrap_or_default();
    if process.swapped > 0 {
        let swapped = mib(process.swapped);
        let is_locked = process.locked > 0;
        let lock = if is_locked {
            Fix::default()
        } else {
            fix!("; {} prevents swapping", LockMemory)
        };
        report! { out, Warning; "{swapped} of the server's memory is swapped out"; "requests for swapped-out items have to wait for the disk";
        fix!("lower {}, or add memory to this host{}", Memory, lock) }
    }
    if let Some(most) =
        memory_limit_max(metrics).filter(|most| metrics.general.memory_limit > *most)
    {
        let limit = metrics.general.memory_limit >> 20;
        let most = most >> 20;
        let host = process.host_memory >> 20;
        report! { out, Warning; "-m is {limit} MiB, and this host or container has {host} MiB";
        "connections and the system need memory too"; fix!("lower {} to {most} or less", Memory) }
    }
}

/// Whether the cache needs more or less memory. All checks use this one verdict, so that their advice is consistent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum MemoryNeed {
    More,
    Enough,
    Less,
    /// The cache or its limit is too new, it is a standby, or the server provides no estimate.
    Unknown,
}

/// Thresholds for advice on the memory limit, in percentage points of hit ratio. More memory is advised if doubling it
/// would gain at least `SIZE_GAIN`, and less if halving it would lose at most `SIZE_LOSS`.
const SIZE_GAIN: f64 = 1.0;

const SIZE_LOSS: f64 = 0.5;

/// Returns the estimates for half, the current, and twice the memory.
fn sizes(metrics: &ServerMetrics) -> Option<[&SizingMetrics; 3]> {
    let find = |percent| {
        metrics
            .sizing
            .sizes
            .iter()
            .find(|size| size.percent == percent)
    };
    Some([find(50)?, find(100)?, find(200)?])
}

pub(super) fn memory_need(metrics: &ServerMetrics) -> MemoryNeed {
    // Out-of-memory errors are direct evidence, so no estimate is needed.
    if metrics.events[StoreNoMemory].recent > 0
        && raise_that_ended(metrics, StoreNoMemory).is_none()
    {
        return MemoryNeed::More;
    }
    // The estimate is averaged over hours, so it lags behind misses that were just traced to evictions.
    let is_evicted = |group: &KeyGroup| group.main_cause() == Some(MissCause::Evicted);
    let traffic = metrics.traffic.as_ref();
    let has_dropped =
        metrics.trends.hit_ratio_drop.is_some() && traffic.is_some_and(|it| is_evicted(&it.total));
    if raise_that_ended(metrics, Evictions).is_none()
        && (has_dropped || eviction_harm(metrics).is_some())
    {
        return MemoryNeed::More;
    }
    let gets = metrics.events[GetHits].total + metrics.events[GetMisses].total;
    if time_at_limit_s(metrics) < SETTLED_AFTER_S || gets < SETTLED_GETS || metrics.is_standby() {
        return MemoryNeed::Unknown;
    }
    match sizes(metrics) {
        Some([_, now, twice]) if twice.hit_percent >= now.hit_percent + SIZE_GAIN => {
            MemoryNeed::More
        }
        // The estimate is averaged over hours, so do not trust it after a recent drop in the hit ratio.
        Some([half, now, _])
            if half.hit_percent + SIZE_LOSS >= now.hit_percent
                && metrics.trends.hit_ratio_drop.is_none() =>
        {
            MemoryNeed::Less
        }
        Some(_) => MemoryNeed::Enough,
        None if evicted_age_s(metrics).is_some_and(|age_s| age_s < FRESH_S) => MemoryNeed::More,
        None => MemoryNeed::Unknown,
    }
}

/// Each slab class reports how long its most recently evicted item had been idle. Returns the shortest of these times.
fn evicted_age_s(metrics: &ServerMetrics) -> Option<u64> {
    let pressed = metrics.classes.iter().filter(|class| class.evicted > 0);
    pressed.map(|class| class.evicted_age_s).min()
}

/// A writer has changed if its rate or its value size has grown by this factor.
const WRITER_GROWTH_MIN: f64 = 2.0;

/// The keys that take most of the newly written memory.
pub(super) struct TopWriter {
    pub(super) seen: String,
    /// `None` if nothing suggests that the writer is at fault.
    pub(super) fix: Option<String>,
}

/// Describes the prefix that writes the most bytes, and how it has changed.
pub(super) fn top_writer(metrics: &ServerMetrics) -> Option<TopWriter> {
    let traffic = metrics.traffic.as_ref()?;
    let top = traffic.top_prefix(|group| group.now.stored_bytes());
    let group = top.unwrap_or(&traffic.total);
    let now = &group.now;
    if now.stored_bytes() == 0.0 {
        return None;
    }
    let rate = units::size(now.stored_bytes().round());
    let client = mostly_from(group.set_client.as_deref());
    let (mut seen, values) = match &group.prefix {
        Some(prefix) => (
            format!("the prefix `{prefix}` writes the most, about {rate} per second{client}"),
            format!("the `{prefix}` values"),
        ),
        None => (
            format!("clients write about {rate} per second{client}"),
            "the values".to_owned(),
        ),
    };
    // Each finding comes with its fix, and the first one decides.
    let mut findings = Vec::new();
    if 10.0 * now.gets() < now.sets {
        let fix =
            format!("if nothing needs them later, stop storing {values}, or give them a short TTL");
        findings.push(("it has over ten times as many sets as gets".to_owned(), fix));
    }
    let throttle =
        || format!("throttle the client that writes {values}, or give it a server of its own");
    if group.is_new() {
        findings.push(("it is new or was idle".to_owned(), throttle()));
    } else if let Some(before) = group.before.filter(|before| before.value_size > 0.0) {
        if now.value_size >= WRITER_GROWTH_MIN * before.value_size {
            let [before, now] =
                [before.value_size, now.value_size].map(|it| units::size(it.round()));
            let fix = format!("find out why {values} have grown, and shrink or compress them");
            findings.push((
                format!("its mean value size grew from {before} to {now}"),
                fix,
            ));
        }
        // Sets that only refill misses are a consequence of the evictions, and not their cause.
        if now.sets - now.misses >= WRITER_GROWTH_MIN * before.sets.max(now.misses / 2.0) {
            let [before, now] = [before.sets, now.sets].map(rounded);
            findings.push((
                format!("its sets rose from an earlier mean of {before} to {now} per second"),
                throttle(),
            ));
        }
    }
    let had_ttl = group
        .before
        .is_some_and(|before| before.ttl_s > 0.0 && before.no_ttl_percent < 50.0);
    if now.no_ttl_percent >= 50.0 && (had_ttl || !findings.is_empty()) {
        let finding = if had_ttl {
            "most of its values no longer have a TTL"
        } else {
            "most of its values have no TTL"
        };
        findings.push((
            finding.to_owned(),
            format!("give {values} a TTL if they may expire"),
        ));
    }
    let (findings, fixes): (Vec<String>, Vec<String>) = findings.into_iter().unzip();
    if !findings.is_empty() {
        seen += &format!(" ({})", findings.join(", "));
    }
    let fix = fixes.into_iter().next();
    Some(TopWriter { seen, fix })
}

/// Describes the fall of the hit ratio if evictions have more than doubled the share of misses. This notices harm
/// before the ratio has dropped far enough for the `hits` check.
fn displacement(metrics: &ServerMetrics) -> Option<String> {
    let HitLevels { usual, now } = metrics.trends.hit_levels?;
    let cause = metrics.traffic.as_ref()?.total.main_cause()?;
    (cause == MissCause::Evicted && 100.0 - now >= 2.0 * (100.0 - usual) + 3.0).then(|| {
        format!(
            "the hit ratio fell from {} % to {} %",
            rounded(usual),
            rounded(now)
        )
    })
}

/// Evictions are a warning if this share of the gets asks for items that are lost for good, in percent.
const LOST_PERCENT_MIN: f64 = 1.0;

/// Describes misses of evicted items that nobody stores again, which is how a session store runs out of memory. The hit
/// ratio may be high and steady, but each miss is a user who has been logged out.
fn lost_items(metrics: &ServerMetrics) -> Option<String> {
    let traffic = metrics.traffic.as_ref()?;
    let is_losing = |group: &KeyGroup| {
        group.lost_percent() >= LOST_PERCENT_MIN && !are_writes_failing(metrics, group)
    };
    let prefix = traffic.top_prefix(|group| {
        if is_losing(group) {
            group.now.misses
        } else {
            0.0
        }
    });
    let group = prefix.unwrap_or(&traffic.total);
    is_losing(group).then(|| {
        format!(
            "clients miss {} that were evicted, and seldom store them again",
            keys(group)
        )
    })
}

/// A cache is far too small if twice the memory would raise its hit ratio by this many percentage points.
const LARGE_GAIN: f64 = 30.0;

/// Describes a cache that has been far too small all along, so that its hit ratio never fell.
fn undersize(metrics: &ServerMetrics) -> Option<String> {
    let [_, estimate, twice] = sizes(metrics)?;
    let cause = metrics.traffic.as_ref()?.total.main_cause()?;
    // The estimate lags, so the last minute has to agree with it.
    let now = metrics.trends.minute_hit_percent?;
    let gain = twice.hit_percent - estimate.hit_percent.max(now);
    (cause == MissCause::Evicted && gain >= LARGE_GAIN)
        .then(|| format!("the hit ratio is only {} %", rounded(now)))
}

/// Describes the harm that evictions do, if it is more than a full cache normally has.
fn eviction_harm(metrics: &ServerMetrics) -> Option<String> {
    displacement(metrics)
        .or_else(|| lost_items(metrics))
        .or_else(|| undersize(metrics))
}

/// The free part of the flash tier, if it is more than the reserve that a full one keeps for compaction.
fn free_flash_percent(metrics: &ServerMetrics) -> Option<u64> {
    let free = metrics.general.flash_pages_free;
    let percent = percent(free, free + metrics.general.flash_pages_used);
    (free > 2 && percent > 10).then_some(percent)
}

pub(super) fn evictions(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let evictions = &metrics.events[Evictions];
    let Some((_, evicted)) = events(metrics, evictions, Note) else {
        return out.fine("no items have been evicted");
    };
    if let Some(raise) = raise_that_ended(metrics, Evictions) {
        return report! { out, Fine; "no evictions since {raise}" };
    }
    // Items that nobody stores again keep missing after the evictions have ended.
    if evictions.recent == 0 && lost_items(metrics).is_none() {
        return report! { out, Fine; "no recent evictions; {evicted}" };
    }
    if metrics.is_standby() {
        return report! { out, Fine; "evicted items: {evicted}; only the primary can tell whether the pair needs more memory" };
    }
    if let Some(harm) = eviction_harm(metrics) {
        let cause = eviction(metrics);
        // The `hits` check may already have reported the same incident.
        if !out.has_warning_to(Goal::StopEvictions) {
            let meaning = "items are evicted before clients can use them again";
            out.add(Warning, cause.after(&harm), meaning, cause.fix);
        }
        return;
    }
    if let Some(free) = free_flash_percent(metrics) {
        return report! { out, Note; "evicted items: {evicted}, although {free} % of the flash tier is free";
        "writes may arrive faster than values move to flash, or memory may be full of keys and of values that are too small for flash";
        fix!("{}; if the disk is saturated, use a faster one", more_memory(metrics)) };
    }
    let youngest_s = evicted_age_s(metrics);
    let last = youngest_s.map(|age_s| format!("; the latest had been idle for {age_s} s"));
    let last = last.unwrap_or_default();
    let writer = top_writer(metrics).map(|writer| format!("; {}", writer.seen));
    let last = last + &writer.unwrap_or_default();
    // Where the causes of misses are measured, the age of evicted items is no evidence of harm.
    let is_fresh = metrics.traffic.is_none() && youngest_s.is_some_and(|age_s| age_s < FRESH_S);
    match memory_need(metrics) {
        MemoryNeed::More if is_fresh => {
            report! { out, Warning; "evicted items: {evicted}{last}";
            "items may be evicted before clients can use them again"; more_memory(metrics) }
        }
        MemoryNeed::More => report! { out, Note; "evicted items: {evicted}{last}";
        "more memory would probably raise the hit ratio"; more_memory(metrics) },
        MemoryNeed::Unknown => report! { out, Note; "evicted items: {evicted}{last}";
        "this is normal for a full cache, but lowers the hit ratio if the items are still needed"; "check the hit ratio again in a few minutes" },
        MemoryNeed::Enough | MemoryNeed::Less => {
            report! { out, Fine; "evicted items: {evicted}{last}; more memory would barely raise the hit ratio" }
        }
    }
    large_items_evicted_early(metrics, out);
    let unread = percent(metrics.general.evicted_unfetched, evictions.total);
    // When memory is short, items are evicted before they can be read, so unread items are not the clients' fault.
    let is_short = memory_need(metrics) == MemoryNeed::More;
    if unread >= 50 && evictions.total >= 1000 && !is_short {
        report! { out, Note; "{unread} % of the evicted items had never been read"; "clients may store many items that they do not need";
        "if an item can be recomputed, store it only on its second miss, or give it a short TTL" }
    }
}

/// Large items count as evicted early only if they are at least this many times larger than the small items, and are
/// evicted this many times sooner.
const BIAS_FACTOR_MIN: u64 = 4;

/// Reports a slab class whose large items are evicted much sooner than the small items that make up most evictions.
/// larderd does that on purpose (`slab_automove_bias`) among the items that the retention rule does not protect.
/// However, such a class may also hold items that are costly to lose, such as user sessions.
fn large_items_evicted_early(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    if !metrics.is_larderd {
        return;
    }
    let Some(small) = metrics.classes.iter().max_by_key(|class| class.evicted) else {
        return;
    };
    let evicted_bytes = |class: &SlabClassMetrics| class.evicted as f64 * class.chunk_size as f64;
    let all_bytes: f64 = metrics.classes.iter().map(evicted_bytes).sum();
    let early = metrics.classes.iter().filter(|class| {
        class.chunk_size / BIAS_FACTOR_MIN >= small.chunk_size
            && class.evicted_age_s < FRESH_S.min(small.evicted_age_s / BIAS_FACTOR_MIN)
            // Ignore classes that rarely evict: the age that they report may come from an eviction long ago.
            && evicted_bytes(class) > all_bytes / 100.0
    });
    let Some(large) = early.max_by_key(|class| class.evicted) else {
        return;
    };
    let id = large.id;
    let age_s = large.evicted_age_s;
    let small_age_s = small.evicted_age_s;
    let size = count(large.chunk_size);
    let small_size = count(small.chunk_size);
    report! { out, Note; "items of up to {size} bytes (class {id}) are evicted after {age_s} s, those of {small_size} bytes after {small_age_s} s";
    "among the items that --retention no longer protects, larderd evicts large ones first, even if they are sessions";
    fix!("if large items are costly to lose, set `{}=0`", SizeBias) }
}

/// Whether a cache that is not full yet could outgrow half of its memory. This errs towards growth, because it counts
/// every set as a new item that stays until it expires.
fn is_growing(metrics: &ServerMetrics) -> bool {
    let Some(traffic) = &metrics.traffic else {
        return false;
    };
    let now = &traffic.total.now;
    let no_ttl_share = now.no_ttl_percent / 100.0;
    let lifetime_s =
        no_ttl_share * GROWTH_HORIZON_S + (1.0 - no_ttl_share) * now.ttl_s.min(GROWTH_HORIZON_S);
    metrics.events[Evictions].total == 0
        && 2.0 * now.stored_bytes() * lifetime_s > metrics.general.memory_limit as f64
}

pub(super) fn size(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let (Some([half, now, twice]), need) = (sizes(metrics), memory_need(metrics)) else {
        return;
    };
    let percent = |size: &SizingMetrics| format!("{:.1}", size.hit_percent);
    let saved = rounded((now.misses_per_s - twice.misses_per_s).max(0.0));
    let before = percent(now);
    let smaller = percent(half);
    let larger = percent(twice);
    if need == MemoryNeed::Less
        && time_at_limit_s(metrics) >= SHRINK_AFTER_S
        && !is_growing(metrics)
    {
        let [half, now] = [half, now].map(|size| rounded(size.memory as f64 / f64::from(1 << 20)));
        let change = if smaller == before {
            format!("stay at {before} %")
        } else {
            format!("fall from {before} to {smaller} %")
        };
        report! { out, Note; "with {half} MiB instead of {now} MiB, the estimated hit ratio would {change}";
        "the rest of the memory is unused, or holds items that are rarely read again";
        fix!("lower {} if this host needs the memory for something else", Memory).with_goal(Goal::ReleaseMemory) }
    } else if need == MemoryNeed::More && twice.hit_percent >= now.hit_percent + SIZE_GAIN {
        report! { out, Note; "doubling the memory would save {saved} misses per second: the estimated hit ratio would rise from {before} to {larger} %";
        "every miss may add load to the database behind the cache; the estimate is a mean of up to several hours, so it lags behind a change"; more_memory(metrics) }
    } else if matches!(need, MemoryNeed::Enough | MemoryNeed::Less) {
        out.fine("more memory would barely raise the hit ratio".to_owned());
    }
}

/// Compression is advised only if at least 30 % more items would fit; a smaller gain is not worth the CPU time. The
/// constant is a percentage of the number of items that fit now.
const COMPRESSION_GAIN_MIN: u64 = 130;

pub(super) fn compression(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let percent = metrics.sizing.compressed_items_percent.unwrap_or(0);
    if metrics.sizing.compresses
        || memory_need(metrics) != MemoryNeed::More
        || percent < COMPRESSION_GAIN_MIN
    {
        return;
    }
    let whole = percent / 100;
    let tenths = percent / 10 % 10;
    report! { out, Note; "with compression, {whole}.{tenths} times as many items would fit into the same memory";
    "the cache is short of memory, and compression would make room for more items"; fix!("set `{}`", Compress) }
}

/// Names the values that make up most of the written data if they never expire, in which case more memory only delays
/// the errors.
fn permanent_values(metrics: &ServerMetrics) -> Option<String> {
    let traffic = metrics.traffic.as_ref()?;
    // Only successful writes are sampled, so a full cache may have no recent ones.
    let before = traffic.total.before.unwrap_or_default();
    let has_written_more = before.stored_bytes() > traffic.total.now.stored_bytes();
    let writes = |group: &KeyGroup| match group.before {
        Some(before) if has_written_more => before,
        _ => group.now,
    };
    let group = traffic.main_group(|group| writes(group).stored_bytes());
    let values = match &group.prefix {
        Some(prefix) => format!("`{prefix}` values"),
        None => "values".to_owned(),
    };
    (writes(group).no_ttl_percent >= 50.0).then_some(values)
}

pub(super) fn stores(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let settings = metrics.settings.as_ref();
    let meaning = "clients got an error, and a previous value of the key may have been deleted";
    let no_memory = &metrics.events[StoreNoMemory];
    if no_memory.recent == 0 && no_memory.total > 0 {
        let refused = no_memory.describe(metrics.period_s);
        report! { out, Fine; "writes rejected as out of memory: {refused}" }
    } else if let Some(raise) = raise_that_ended(metrics, StoreNoMemory) {
        report! { out, Fine; "no writes were rejected as out of memory since {raise}" }
    } else if let Some((severity, refused)) = events(metrics, no_memory, Critical) {
        let more = more_memory(metrics);
        let culprits = super::failures::culprits(metrics, FailureKind::OutOfMemory);
        let mut seen = format!("writes rejected as out of memory: {refused}{culprits}");
        let mut fix = fix!("{}; large values need many pages at once", more.clone());
        // With evictions, values without a TTL make room like any others.
        if settings.is_some_and(|settings| !settings.eviction) {
            seen += "; evictions are disabled";
            fix = fix!(
                "allow evictions (remove {} or {} noeviction) if clients can cope with losing any item, or {}",
                NoEvictions,
                LruPolicy,
                more
            );
            if let Some(values) = permanent_values(metrics) {
                seen += &format!(
                    ", and most {values} are stored without a TTL, so they may fill any amount of memory"
                );
                fix = fix!(
                    "give the {values} a TTL if they may expire; to make room now, {}",
                    fix
                );
            }
        }
        out.add(severity, seen, meaning, fix);
    }
    // The check `failures` reports these too, but scripts select them by either subject.
    if let Some((_, too_large)) = events(metrics, &metrics.events[StoreTooLarge], Note) {
        let most = settings.map_or(0, |settings| settings.item_size_max >> 10);
        report! { out, Note; "writes rejected as larger than -I ({most} KiB): {too_large}"; meaning;
        fix!("raise {}, or have clients compress or split large values", ItemSize) }
    }
    if let Some((severity, expired)) = events(metrics, &metrics.events[StoreExpired], Warning) {
        let seen = format!("values that were already expired when stored or touched: {expired}");
        if metrics.events[StoreExpired].recent > 0 && metrics.has_expired_stores == Some(false) {
            return report! { out, Note; "{seen}; none was stored that way recently";
            "a touch with a time in the past removes its item, which is how MediaWiki releases a lock";
            fix!("if the items should have been kept, {}", past_expiry_fix()) };
        }
        // The `hits` check may already have warned about the same writes, and it names their prefix.
        let is_reported = out.has_warning_to(Goal::CorrectExpiry);
        let client = latest_sender(&metrics.events[StoreExpired]);
        out.add(
            if is_reported { Note } else { severity },
            format!("{seen}{client}"),
            "their expiry was a Unix time in the past, so no client can read them",
            past_expiry_fix(),
        );
    }
}
