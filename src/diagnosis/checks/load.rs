//! Checks of the load: saturated workers, a single client or key that dominates the traffic, clients that do not reuse
//! connections, and workers that contend for too few shards. Traffic alone is never a warning.

use super::clients::{QUEUE_OVERFLOWS_MIN, top_opener};
use super::latency;
use crate::diagnosis::Severity::{Note, Warning};
use crate::diagnosis::fix::FixSetting::{IdleTimeout, Threads};
use crate::diagnosis::fix::{Fix, fix};
use crate::diagnosis::metrics::hot_keys::KeyTraffic;
use crate::diagnosis::metrics::trends::LoadSurge;
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_us, duration_words, rounded, size};
use crate::stats::failures::FailureKind;
use crate::stats::recent::RecentCounter::{ConnectionsOpened, GetHits, GetMisses, Requests};

/// Minimum requests per second at which a dominant client or key is worth reporting.
const RATE_MIN: f64 = 1000.0;

/// Share of all requests, in percent, at which a client or key counts as dominant.
const CLIENT_PERCENT_MIN: f64 = 80.0;
const KEY_PERCENT_MIN: f64 = 50.0;

/// Outgoing bytes per second at which a single key risks saturating the network.
const KEY_BYTES_MIN: f64 = 50e6;

/// Saturation for less than this in a minute is a burst, in microseconds.
const SATURATED_MIN_US: u64 = 15_000_000;

/// The origin of a load or a delay, and what to do about it.
pub(super) struct LoadOrigin {
    pub(super) seen: String,
    pub(super) fix: Fix,
}

/// Describes the dominant client and key, if there is either. The client may well be the only application, so the fix
/// never suggests disconnecting it.
pub(super) fn source(metrics: &ServerMetrics) -> Option<LoadOrigin> {
    let mut seen = Vec::new();
    let mut fixes = Vec::new();
    if let Some(client) = &metrics.events[Requests].client
        && let Some(percent @ CLIENT_PERCENT_MIN..) = metrics.events[Requests].client_percent
    {
        let percent = rounded(percent.floor());
        seen.push(format!("{percent} % are from {client}"));
        fixes.push("check with `larder clients` that this traffic is intended".to_owned());
    }
    let is_large = |key: &&KeyTraffic| key.bytes_per_s() >= KEY_BYTES_MIN;
    let is_hot = |key: &&KeyTraffic| key.rates.share_percent >= KEY_PERCENT_MIN || is_large(key);
    if let Some(hot) = metrics.hottest_key.as_ref().filter(is_hot) {
        let key = &hot.key;
        let percent = rounded(hot.rates.share_percent.floor());
        let bytes = size(hot.bytes_per_s());
        let bytes = if is_large(&hot) {
            format!(", {bytes} per second")
        } else {
            String::new()
        };
        seen.push(format!("{percent} % are for the key `{key}`{bytes}"));
        fixes.push(
            "cache this key in the application for a few seconds if it may be that stale; see `larder hotkeys`".to_owned(),
        );
    }
    (!seen.is_empty()).then(|| LoadOrigin {
        seen: seen.join(", "),
        fix: fixes.join("; ").into(),
    })
}

/// Like [`source`], but only if the traffic is unusual: it has surged, or one key takes much of the bandwidth.
pub(super) fn excess(metrics: &ServerMetrics) -> Option<LoadOrigin> {
    let LoadOrigin { seen, fix } = source(metrics)?;
    let hottest = metrics.hottest_key.as_ref();
    let lead = match metrics
        .trends
        .load_surge
        .filter(|rise| rise.now >= RATE_MIN)
    {
        Some(rise) => describe_surge(rise),
        None if hottest?.bytes_per_s() >= KEY_BYTES_MIN => "of the requests".to_owned(),
        None => return None,
    };
    let seen = format!("{lead}, {seen}");
    Some(LoadOrigin { seen, fix })
}

fn describe_surge(rise: LoadSurge) -> String {
    let before = rounded(rise.before);
    let now = rounded(rise.now);
    let since = duration_words(rise.since_s);
    // A surge is dated by its midpoint on a logarithmic scale, and may have begun earlier.
    let middle = rounded((rise.before * rise.now).sqrt());
    format!(
        "requests were usually at most {before} per second, rose above {middle} per second {since} ago, and are now {now}"
    )
}

/// Describes the saturation of the workers, if it is sustained.
fn saturation(metrics: &ServerMetrics) -> Option<String> {
    let stalls = metrics.pressure.as_ref()?.stalls;
    (stalls.saturated_us >= SATURATED_MIN_US).then(|| {
        let workers = match (stalls.saturated_workers, metrics.general.threads) {
            (_, 1) => "the only worker was".to_owned(),
            (1, threads) => format!("1 of {threads} workers was"),
            (saturated, threads) => format!("{saturated} of {threads} workers were"),
        };
        let time = duration_us(stalls.saturated_us as f64);
        format!("{workers} saturated for {time} in the last minute")
    })
}

fn report_saturation(metrics: &ServerMetrics, seen: &str, out: &mut Diagnoses<'_>) {
    let saturated = metrics
        .pressure
        .as_ref()
        .map(|it| it.stalls.saturated_workers);
    let capacity = if saturated < Some(metrics.general.threads) {
        "spread the requests over more connections, so that all workers share them".into()
    } else {
        fix!(
            "add workers with {} if the host has idle cores, or add a node",
            Threads
        )
    };
    let meaning = "requests queue up on a saturated worker, which delays all of its clients";
    let source = latency::slow_requests(metrics).or_else(|| source(metrics));
    match (source, &metrics.events[Requests].client) {
        (Some(LoadOrigin { seen: source, fix }), _) => {
            report! { out, Warning; "{seen}: {source}"; meaning; fix!("{}; or {}", fix, capacity) }
        }
        (None, Some(client)) => {
            let percent = metrics.events[Requests].client_percent.unwrap_or(0.0);
            let percent = rounded(percent.floor());
            report! { out, Warning; "{seen}: the top client, {client}, sends {percent} % of the requests";
            meaning; capacity }
        }
        (None, None) => out.add(Warning, seen, meaning, capacity),
    }
}

pub(super) fn load(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let surge = metrics
        .trends
        .load_surge
        .filter(|rise| rise.now >= RATE_MIN);
    let rate = metrics.events[Requests].recent as f64 / metrics.period_s.max(1) as f64;
    let traffic = match surge {
        Some(rise) => describe_surge(rise),
        None => format!(
            "a mean of {} requests per second in the last {}",
            rounded(rate),
            duration_words(metrics.period_s)
        ),
    };
    if let Some(saturation) = saturation(metrics) {
        return report_saturation(metrics, &format!("{saturation}; {traffic}"), out);
    }
    let meaning = "a single client or hot key could slow down the others if its load keeps growing";
    // The mean outlasts a burst, such as a key migration, and must not be attributed to whoever is left afterwards.
    let requests = &metrics.events[Requests];
    let is_over = (requests.client_per_s.zip(requests.client_percent))
        .is_some_and(|(client_rate, percent)| 100.0 * client_rate < RATE_MIN * percent);
    match source(metrics) {
        Some(LoadOrigin { seen, fix }) if surge.is_some() || rate >= RATE_MIN && !is_over => {
            report! { out, Note; "{traffic}: {seen}"; meaning; fix }
        }
        None if surge.is_some() => report! { out, Fine; "{traffic}" },
        _ => {}
    }
}

/// A planned drain looks the same as an outage in front of the server, so this is never a warning.
pub(super) fn traffic(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    // Clients leave a standby at every failback.
    if let Some(collapse) = metrics.trends.collapse
        && !metrics.is_standby()
    {
        let before = rounded(collapse.before);
        let now = rounded(collapse.now);
        let since = duration_words(collapse.since_s);
        report! { out, Note; "requests fell from {before} to {now} per second {since} ago";
        "clients may be unable to reach the server, which sees only the requests that arrive";
        "unless this was planned or another diagnosis explains it, check the proxy, DNS and firewall in front of the server" }
    }
}

pub(super) fn commands(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    for change in &metrics.command_changes {
        let command = match change.command.as_str() {
            "cas" => "cas commands",
            name => name,
        };
        let verb = if change.now > change.before {
            "rose"
        } else {
            "fell"
        };
        let before = rounded(change.before);
        let now = rounded(change.now);
        let what = match change.result.as_deref() {
            Some(result) => {
                let result = result.replace('_', " ");
                format!(
                    "the share of {command} that the server counts as {result} {verb} from {before} % to {now} %"
                )
            }
            None => format!(
                "the {command} that the server counts {verb} from {before} to {now} per second"
            ),
        };
        let minute = metrics
            .general
            .time
            .saturating_sub_unsigned(change.since_s)
            .div_euclid(60);
        let clock = format!("{:02}:{:02}", minute / 60 % 24, minute % 60);
        let since = duration_words(change.since_s);
        report! { out, Note; "{what} at {clock} UTC, {since} ago; the figures are means of a minute shortly before that, and of a recent one";
        "an application or a job may have changed, started or stopped";
        "unless this was planned, look for a deploy or a failure at that time" }
    }
}

/// With fewer requests per connection than this, clients are not reusing their connections.
const REUSE_MIN: u64 = 2;

/// Describes the harm that clients which connect for each request may be doing.
fn storm_harm(metrics: &ServerMetrics) -> Option<String> {
    let overflows = metrics.pressure.as_ref()?.connections.queue_overflows;
    if overflows >= QUEUE_OVERFLOWS_MIN {
        return Some("the accept queue overflows".to_owned());
    }
    saturation(metrics)
}

/// Clients cannot reuse the connections that the idle timeout closes.
fn reuse_fix(metrics: &ServerMetrics) -> Fix {
    let idle = metrics
        .failures
        .as_ref()
        .and_then(|it| it.of(FailureKind::Idle));
    if idle.is_some_and(|idle| idle.count > metrics.events[ConnectionsOpened].recent / 2) {
        fix!("raise {}, which has closed most of them", IdleTimeout)
    } else {
        "configure clients to use persistent connections".into()
    }
}

pub(super) fn reuse(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let opened = metrics.events[ConnectionsOpened].recent;
    let requests = metrics.events[Requests].recent;
    // Up to one connection per second may just be a health check.
    if opened > metrics.period_s.max(100) && requests > 0 && requests < opened * REUSE_MIN {
        let opened = count(opened);
        let requests = count(requests);
        let period = duration_words(metrics.period_s);
        let opener = top_opener(metrics);
        let (severity, harm) = match storm_harm(metrics) {
            Some(harm) => (Warning, format!("; {harm}")),
            None => (Note, String::new()),
        };
        report! { out, severity;
        "{opened} connections were opened for {requests} requests in the last {period}{opener}{harm}";
        "opening a connection takes longer than a request"; reuse_fix(metrics) }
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
    let shards = metrics.larder.shards;
    if crate::diagnosis::are_shards_too_small(metrics.general.memory_limit, shards) {
        let limit = count(metrics.general.memory_limit >> 20);
        return report! { out, Warning; "the memory limit has been lowered to {limit} MiB, which may be too little for {shards} shards";
        "each shard keeps partly filled pages, so fewer items may fit than in a new cache of this size";
        "raise the limit again, or start larderd anew with it: `systemctl stop larderd`, delete any memory file, and start it. Only a snapshot keeps the items through that" };
    }
    let threads = metrics.general.threads;
    let wanted = threads.saturating_mul(SHARDS_PER_WORKER_MIN);
    if shards == 0 || threads < 2 || shards >= wanted {
        return;
    }
    // A multiget is one request, but takes a lock for each key.
    let gets = metrics.events[GetHits].recent + metrics.events[GetMisses].recent;
    let rate = metrics.events[Requests].recent.max(gets) / metrics.period_s.max(1);
    if rate / shards >= SHARD_RATE_MIN {
        let rate = count(rate);
        let noun = if shards == 1 { "shard" } else { "shards" };
        let wanted = wanted.checked_next_power_of_two().unwrap_or(wanted);
        let memory_mib = count(wanted.saturating_mul(SHARD_MIB));
        report! { out, Note; "{threads} workers share {shards} {noun} at {rate} operations per second";
        "each shard has one lock, so workers wait for each other with fewer than four shards per worker";
        fix!("start larderd with at least {memory_mib} MiB, which gives {wanted} shards, or lower {}", Threads) }
    }
}
