//! Tests of the checks: both sides of each threshold, and that the advice takes all metrics into account.
//!
//! `alerts.rs` compares the checks with the Prometheus alerts, and `contradictions.rs` searches for conflicting advice.

mod alerts;
mod certificate;
mod contradictions;
mod misses;
mod pair;
mod pressure;
mod replication;
mod tls;
mod verdict;

use super::Severity::{Critical, Fine, Note, Warning};
use super::metrics::cluster::ClusterMetrics;
use super::metrics::hot_keys::{HotRates, KeyTraffic, PrefixTraffic};
use super::metrics::recent::EventCounts;
use super::metrics::sizing::SizingMetrics;
use super::metrics::table::KeyName;
use super::metrics::trends::{HitRatioDrop, LoadSurge};
use super::*;
use crate::process_facts::ProcessInfo;
use crate::report::figures::Report;
use crate::stats::recent::RecentCounter::{
    ConnectionsOpened, ConnectionsRefused, Evictions, FlashWriteErrors, Flushes, GetExpired,
    GetHits, GetMisses, Logins, LoginsFailed, Requests, SnapshotFailures, Snapshots, StoreNoMemory,
    TlsRefreshFailures,
};

impl ServerMetrics {
    pub(crate) fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }
}

fn hot_key(share_percent: f64, bytes_per_s: f64) -> KeyTraffic {
    let rates = HotRates {
        share_percent,
        hits_per_s: bytes_per_s / 1000.0,
        value_size_max: 1000,
        ..HotRates::default()
    };
    KeyTraffic {
        key: KeyName::new("page:1"),
        rates,
    }
}

fn worst(metrics: &ServerMetrics, check: &str) -> Option<Severity> {
    find(metrics, check).map(|diagnosis| diagnosis.severity)
}

/// Returns the most severe diagnosis of a check.
pub(super) fn find(metrics: &ServerMetrics, check: &str) -> Option<Diagnosis> {
    assert!(
        CHECKS.iter().any(|known| known.name.name() == check),
        "{check}"
    );
    let mut diagnoses = run_checks(metrics);
    diagnoses.retain(|diagnosis| diagnosis.subject == check);
    diagnoses
        .into_iter()
        .max_by_key(|diagnosis| diagnosis.severity)
}

fn advice(metrics: &ServerMetrics, check: &str) -> String {
    find(metrics, check).expect("a diagnosis").fix.text
}

/// Metrics of a new larderd that listens on all addresses, with `change` applied to its settings.
fn with_settings(change: impl FnOnce(&mut ServerSettings)) -> ServerMetrics {
    let mut settings = ServerSettings {
        public_address: Some("0.0.0.0".to_owned()),
        eviction: true,
        lru_threads: true,
        slab_reassign: true,
        slab_automove: true,
        growth_factor: 1.25,
        ..ServerSettings::default()
    };
    change(&mut settings);
    ServerMetrics {
        settings: Some(settings),
        ..ServerMetrics::default()
    }
}

fn recent(count: u64) -> EventCounts {
    EventCounts {
        recent: count,
        total: count,
        last_s: Some(0),
        ..EventCounts::default()
    }
}

fn change_settings(metrics: &mut ServerMetrics, change: impl FnOnce(&mut ServerSettings)) {
    change(metrics.settings.as_mut().expect("settings"));
}

#[test]
fn a_public_address_needs_a_login_and_tls() {
    assert_eq!(worst(&ServerMetrics::default(), "access"), None);
    for (login, tls, severity) in [
        (false, false, Critical),
        (false, true, Critical),
        (true, false, Warning),
        (true, true, Fine),
    ] {
        let metrics = with_settings(|all| (all.login, all.tls) = (login, tls));
        assert_eq!(worst(&metrics, "access"), Some(severity));
        assert_eq!(advice(&metrics, "access").contains("-Z"), !tls);
    }
    let private = with_settings(|all| all.public_address = None);
    assert_eq!(worst(&private, "access"), Some(Fine));
    assert_eq!(worst(&private, "udp"), None);
    let udp = with_settings(|all| all.public_udp_port = 1);
    assert_eq!(worst(&udp, "udp"), Some(Critical));
}

#[test]
fn connections_are_limited_by_files_or_by_the_setting() {
    let mut metrics = with_settings(|_| {});
    (metrics.general.connections, metrics.general.connections_max) = (81, 100);
    let files = |files_max| {
        Some(ProcessInfo {
            files_max: Some(files_max),
            ..ProcessInfo::default()
        })
    };
    metrics.process = files(100);
    assert_eq!(worst(&metrics, "files"), Some(Fine));
    assert_eq!(advice(&metrics, "connections"), "raise -c");
    metrics.process = files(99);
    assert_eq!(worst(&metrics, "files"), Some(Warning));
    let expected = "set LimitNOFILE=256 in the systemd unit, or use ulimit -n 256";
    assert_eq!(advice(&metrics, "connections"), expected);
}

/// A cache that has run for a day.
fn settled() -> ServerMetrics {
    ServerMetrics::default().with(|it| {
        it.general.uptime_s = 86_400;
        it.period_s = 300;
        it.general.memory_limit = 1 << 30;
        it.events[GetHits] = EventCounts {
            total: 1_000_000,
            ..EventCounts::default()
        };
    })
}

#[test]
fn no_two_diagnoses_ask_for_more_and_for_less_memory() {
    let mut metrics = settled().with(|it| {
        it.events[GetMisses] = recent(1000);
        it.events[Evictions] = recent(1000);
        it.events[StoreNoMemory] = recent(1);
    });
    let process = |host_memory, swapped| {
        Some(ProcessInfo {
            host_memory,
            host_available: host_memory,
            swapped,
            ..ProcessInfo::default()
        })
    };
    let all_advise = |metrics: &ServerMetrics, expected: &str| {
        for check in ["hits", "evictions", "stores"] {
            assert!(advice(metrics, check).starts_with(expected), "{check}");
        }
    };
    all_advise(&metrics, "raise -m, or add nodes");
    metrics.process = process(10 << 30, 0);
    assert!(advice(&metrics, "evictions").contains("can take a restart"));
    metrics.process = process(2 << 30, 0);
    assert!(!advice(&metrics, "evictions").contains("restart"));
    assert_eq!(worst(&metrics, "memory"), None);
    all_advise(&metrics, "raise -m: this host has room for 1,843 MiB");
    // Other programs use the rest of the host's memory.
    metrics.process.as_mut().unwrap().host_available = 500 << 20;
    all_advise(&metrics, "raise -m: this host has room for 1,474 MiB");
    metrics.process.as_mut().unwrap().host_available = 50 << 20;
    all_advise(&metrics, "add nodes, or add memory to this host");
    for short in [process(1 << 30, 0), process(2 << 30, 1 << 20)] {
        metrics.process = short;
        assert_eq!(worst(&metrics, "memory"), Some(Warning));
        assert!(advice(&metrics, "memory").starts_with("lower -m"));
        all_advise(&metrics, "add nodes, or add memory to this host");
    }
    // larderd has lowered the limit to what fits, so raising -m would have no effect.
    metrics
        .larder
        .setup
        .get_or_insert_default()
        .advisable_maxbytes = Some(21 << 20);
    metrics.general.memory_limit = 21 << 20;
    metrics.process = process(32 << 20, 0);
    assert_eq!(worst(&metrics, "memory"), None);
    all_advise(&metrics, "add nodes, or add memory to this host");
}

/// Builds sizing estimates from the hit ratios at 50 %, 100 % and 200 % of the current memory limit.
fn sizes(percents: [f64; 3]) -> Vec<SizingMetrics> {
    let size = |(percent, hit_percent)| SizingMetrics {
        percent,
        hit_percent,
        ..SizingMetrics::default()
    };
    [50, 100, 200].into_iter().zip(percents).map(size).collect()
}

#[test]
fn the_estimate_decides_about_memory_and_not_the_evictions() {
    let mut metrics = settled().with(|it| {
        it.events[Evictions] = recent(1_000_000);
        it.classes = vec![SlabClassMetrics {
            evicted: 1_000_000,
            evicted_age_s: 1,
            ..SlabClassMetrics::default()
        }];
    });
    // There is no estimate yet, as with memcached.
    assert_eq!(worst(&metrics, "evictions"), Some(Warning));
    for (percents, evictions, size, advised) in [
        ([70.0, 80.0, 81.0], Warning, Note, "raise -m"),
        ([79.0, 80.0, 80.9], Fine, Fine, ""),
        ([79.5, 80.0, 80.9], Fine, Note, "lower -m"),
    ] {
        metrics.sizing.sizes = sizes(percents);
        assert_eq!(
            worst(&metrics, "evictions"),
            Some(evictions),
            "{percents:?}"
        );
        assert_eq!(worst(&metrics, "size"), Some(size), "{percents:?}");
        assert!(
            advice(&metrics, "size").starts_with(advised),
            "{percents:?}"
        );
    }
    // A new cache gets no advice about memory.
    let is_about_memory = |metrics: &ServerMetrics| {
        let diagnoses = examine(metrics);
        diagnoses
            .iter()
            .any(|diagnosis| diagnosis.fix.text.contains("-m"))
    };
    assert!(is_about_memory(&metrics));
    for (uptime_s, gets) in [(599, 1_000_000), (86_400, 4999)] {
        (metrics.general.uptime_s, metrics.events[GetHits].total) = (uptime_s, gets);
        assert!(!is_about_memory(&metrics));
    }
}

#[test]
fn large_items_that_are_evicted_much_younger_point_to_the_size_bias() {
    let class = |id, chunk_size, evicted, evicted_age_s| SlabClassMetrics {
        id,
        chunk_size,
        evicted,
        evicted_age_s,
        ..SlabClassMetrics::default()
    };
    let bias_diagnosis = |is_larderd, small_age_s, large: SlabClassMetrics| {
        let mut diagnoses = examine(&settled().with(|it| {
            it.is_larderd = is_larderd;
            it.events[Evictions] = recent(100_000);
            it.classes = vec![class(9, 600, 100_000, small_age_s), large];
        }));
        diagnoses.retain(|diagnosis| diagnosis.fix.text.contains("-o slab_automove_bias=0"));
        diagnoses.pop()
    };
    let diagnosis = bias_diagnosis(true, 160, class(25, 20_000, 1000, 2)).expect("a diagnosis");
    assert_eq!((diagnosis.subject, diagnosis.severity), ("evictions", Note));
    let seen = "items of up to 20,000 bytes (class 25) are evicted after 2 s, those of 600 bytes after 160 s";
    assert_eq!(diagnosis.seen, seen);
    assert!(
        diagnosis.fix.text.contains("reload"),
        "{}",
        diagnosis.fix.text
    );
    // memcached has no `slab_automove_bias`, so it gets no such diagnosis.
    assert!(bias_diagnosis(false, 160, class(25, 20_000, 1000, 2)).is_none());
    // Each pair of rows tests both sides of one threshold. In order: the ratio of the eviction ages, the absolute age,
    // the ratio of the item sizes, and the share of the evicted bytes.
    for (small_age_s, size, evicted, age_s, is_reported) in [
        (160, 20_000, 1000, 39, true),
        (160, 20_000, 1000, 40, false),
        (3600, 20_000, 1000, 59, true),
        (3600, 20_000, 1000, 60, false),
        (160, 2400, 1000, 2, true),
        (160, 2399, 1000, 2, false),
        (160, 20_000, 31, 2, true),
        (160, 20_000, 30, 2, false),
    ] {
        let diagnosis = bias_diagnosis(true, small_age_s, class(25, size, evicted, age_s));
        assert_eq!(diagnosis.is_some(), is_reported, "{size} {evicted} {age_s}");
    }
}

#[test]
fn misses_have_the_cause_that_left_a_trace() {
    let mut metrics = settled().with(|it| {
        it.events[GetMisses] = recent(10_000);
    });
    let expect = |metrics: &ServerMetrics, cause: &str, fix: &str| {
        let found = find(metrics, "hits").expect("a diagnosis");
        assert!(found.seen.contains(cause), "{cause}: {}", found.seen);
        assert!(found.fix.text.contains(fix), "{fix}: {}", found.fix.text);
    };
    // Add the causes in order of increasing priority, so that each one overrides the previous ones.
    expect(&metrics, "the misses are unexplained", "check that TTLs");
    metrics.missing_prefix = Some(PrefixTraffic {
        prefix: KeyName::new("v2"),
        miss_percent: 98.0,
        hit_percent: 0.0,
    });
    expect(&metrics, "for the prefix `v2`", "check that TTLs");
    metrics.events[GetExpired] = recent(5000);
    expect(
        &metrics,
        "50 % of the misses are for expired",
        "use longer TTLs, unless",
    );
    metrics.events[Evictions] = recent(5000);
    metrics.sizing.sizes = sizes([10.0, 20.0, 30.0]);
    expect(&metrics, "evicted items: 5,000", "raise -m");
    let fall = HitRatioDrop {
        before: 99.0,
        now: 0.0,
        since_s: 180,
        ..HitRatioDrop::default()
    };
    metrics.trends.hit_ratio_drop = Some(fall);
    let expected = "98 % of the misses are for the prefix `v2`, which has few or no hits";
    expect(&metrics, expected, "a deploy");
    metrics.events[Flushes] = EventCounts {
        recent: 10,
        total: 10,
        last_s: Some(241),
        ..EventCounts::default()
    };
    expect(&metrics, expected, "a deploy");
    // A single flush, 61 seconds after the hit ratio dropped, is too late to be the cause.
    (
        metrics.events[Flushes].recent,
        metrics.events[Flushes].last_s,
    ) = (1, Some(119));
    expect(&metrics, expected, "a deploy");
    (
        metrics.events[Flushes].recent,
        metrics.events[Flushes].last_s,
    ) = (10, Some(2));
    metrics.events[Flushes].client = Some("192.0.2.7:5".to_owned());
    let expected =
        "10 flush_all commands in the last 5 minutes, most recently 2 seconds ago from 192.0.2.7:5";
    expect(&metrics, expected, "-F");
    metrics.general.uptime_s = 60;
    expect(&metrics, expected, "-F");
    metrics.trends.hit_ratio_drop = None;
    // A cache that evicts is not warming up.
    expect(&metrics, expected, "-F");
    metrics.events[Evictions] = EventCounts::default();
    expect(&metrics, "the server started 60 seconds ago", "wait");
}

#[test]
fn the_hit_ratio_is_checked_after_enough_requests() {
    for (get_hits, get_misses, severity) in [
        (0, 999, None),
        (499, 501, Some(Warning)),
        (500, 500, Some(Note)),
        (800, 200, Some(Fine)),
    ] {
        let mut metrics = ServerMetrics::default();
        (metrics.events[GetHits], metrics.events[GetMisses]) =
            (recent(get_hits), recent(get_misses));
        assert_eq!(worst(&metrics, "hits"), severity);
    }
}

#[test]
fn the_last_minutes_count_and_totals_are_an_addition() {
    let past = |total| EventCounts {
        recent: 0,
        total,
        last_s: Some(259_200),
        ..EventCounts::default()
    };
    let mut metrics = ServerMetrics::default().with(|it| {
        it.period_s = 300;
        it.general.connections_max = 100;
        it.events[ConnectionsRefused] = past(34);
        it.events[Evictions] = past(5000);
        it.events[Logins] = past(1000);
        it.events[LoginsFailed] = past(500);
        // There was an outage last week, and there are few gets now.
        it.events[GetHits] = past(10);
        it.events[GetMisses] = past(1_000_000);
    });
    for (check, severity) in [
        ("connections", Note),
        ("evictions", Fine),
        ("logins", Note),
        ("hits", Fine),
    ] {
        assert_eq!(worst(&metrics, check), Some(severity), "{check}");
    }
    let seen = |metrics: &ServerMetrics| find(metrics, "connections").expect("a diagnosis").seen;
    let expected = "connections refused at the limit of 100: 34 in total, most recently 3 days ago";
    assert_eq!(seen(&metrics), expected);
    metrics.events[ConnectionsRefused].recent = 2;
    assert_eq!(worst(&metrics, "connections"), Some(Warning));
    let expected = "connections refused at the limit of 100: 2 in the last 5 minutes, 34 in total";
    assert_eq!(seen(&metrics), expected);
}

#[test]
fn a_fall_of_the_hit_ratio_is_the_first_diagnosis() {
    let mut metrics = with_settings(|_| {});
    // A month with 99 % hits.
    (
        metrics.events[GetHits].total,
        metrics.events[GetMisses].total,
    ) = (99_000_000, 1_000_000);
    for (now, middle, severity) in [(80.0, 90, Note), (0.0, 50, Critical), (50.0, 74, Warning)] {
        metrics.trends.hit_ratio_drop = Some(HitRatioDrop {
            before: 99.0,
            now,
            since_s: 180,
            ..HitRatioDrop::default()
        });
        assert_eq!(worst(&metrics, "hits"), Some(severity));
        let expected = format!(
            "the hit ratio was 99 %, fell below {middle} % 3 minutes ago, and is now {now} %"
        );
        let found = find(&metrics, "hits").expect("a diagnosis");
        assert!(found.seen.starts_with(&expected), "{}", found.seen);
    }
    // The `access` check rates the open port as critical. It only concerns a setting, and the port may be firewalled,
    // so the drop in the hit ratio is still listed first.
    assert_eq!(worst(&metrics, "access"), Some(Critical));
    assert_eq!(examine(&metrics)[0].subject, "hits");
}

#[test]
fn additional_gets_for_missing_keys_are_no_deploy() {
    let prefix = PrefixTraffic {
        prefix: KeyName::new("item"),
        miss_percent: 98.0,
        hit_percent: 0.0,
    };
    let mut metrics = settled().with(|it| {
        it.events[GetMisses] = recent(10_000);
        it.missing_prefix = Some(prefix);
    });
    // There are 60 misses per second. The get rate has risen by 31 per second in the first case, which explains more
    // than half of the misses, and by only 29 in the second.
    for (gets_before, fix) in [(69.0, "crawler"), (71.0, "a deploy")] {
        metrics.trends.hit_ratio_drop = Some(HitRatioDrop {
            before: 99.0,
            now: 40.0,
            since_s: 60,
            gets_before,
            gets: 100.0,
        });
        assert!(advice(&metrics, "hits").contains(fix), "{gets_before}");
    }
}

#[test]
fn a_source_of_most_requests_is_a_warning_only_when_workers_are_saturated() {
    let mut metrics = ServerMetrics::default().with(|it| {
        it.period_s = 300;
        it.events[Requests] = recent(300_000);
    });
    assert_eq!(worst(&metrics, "load"), None);
    metrics.events[Requests].client = Some("192.0.2.7:5".to_owned());
    let key = |percent, bytes_per_s| Some(hot_key(percent, bytes_per_s));
    for (client_percent, hottest_key, fix) in [
        (79.9, key(49.9, 49e6), None),
        (80.0, None, Some("`larder clients`")),
        (10.0, key(50.0, 0.0), Some("larder hotkeys")),
        (10.0, key(1.0, 50e6), Some("larder hotkeys")),
    ] {
        metrics.events[Requests].client_percent = Some(client_percent);
        metrics.hottest_key = hottest_key;
        metrics.trends.load_surge = Some(LoadSurge {
            before: 10.0,
            now: 1000.0,
            since_s: 60,
        });
        for (saturated_us, severity) in
            [(15_000_000, Some(Warning)), (14_999_999, fix.map(|_| Note))]
        {
            metrics.pressure =
                pressure::minute(|it| it.stalls.saturated_us = saturated_us).pressure;
            let found = find(&metrics, "load").filter(|diagnosis| diagnosis.severity > Fine);
            assert_eq!(found.as_ref().map(|it| it.severity), severity);
            let advice = found.map(|it| it.fix.text).unwrap_or_default();
            assert!(advice.contains(fix.unwrap_or_default()) && !advice.contains("kill"));
        }
    }
    metrics.trends.load_surge = None;
    metrics.hottest_key = None;
    metrics.events[Requests].client_percent = Some(100.0);
    for (client_per_s, severity) in [(20.0, None), (1000.0, Some(Note))] {
        metrics.events[Requests].client_per_s = Some(client_per_s);
        assert_eq!(
            worst(&metrics, "load"),
            severity,
            "only while the load lasts"
        );
    }
    metrics.events[Requests].recent -= 1;
    assert_eq!(worst(&metrics, "load"), None, "few requests");
}

#[test]
fn a_connection_for_each_request_is_reported() {
    for (connections, requests, severity) in [
        (300, 500, None),
        (301, 601, Some(Note)),
        (301, 602, None),
        // A memcached does not count requests.
        (301, 0, None),
    ] {
        let metrics = ServerMetrics::default().with(|it| {
            it.period_s = 300;
            it.events[ConnectionsOpened] = recent(connections);
            it.events[Requests] = recent(requests);
        });
        assert_eq!(
            worst(&metrics, "reuse"),
            severity,
            "{connections}, {requests}"
        );
    }
}

#[test]
fn a_failure_matters_until_the_next_success() {
    let failed = |last_s| EventCounts {
        total: 1,
        last_s,
        ..EventCounts::default()
    };
    for (failed_s, success_s, severity) in [
        (Some(9), None, Some(Warning)),
        (Some(9), Some(10), Some(Warning)),
        (Some(9), Some(9), Some(Warning)),
        (Some(9), Some(8), None),
        // The time of the failure is unknown.
        (None, Some(9), Some(Warning)),
    ] {
        let mut metrics = ServerMetrics::default().with(|it| {
            it.events[SnapshotFailures] = failed(failed_s);
            it.events[TlsRefreshFailures] = failed(failed_s);
            it.general.tls_refreshed_s = success_s;
        });
        metrics.events[Snapshots].last_s = success_s;
        assert_eq!(worst(&metrics, "snapshot"), severity);
        assert_eq!(worst(&metrics, "certificate"), severity);
    }
    let mut metrics = ServerMetrics::default().with(|it| {
        it.events[FlashWriteErrors] = failed(Some(1000));
    });
    assert_eq!(worst(&metrics, "flash"), Some(Note));
    metrics.events[FlashWriteErrors].recent = 1;
    assert_eq!(worst(&metrics, "flash"), Some(Warning));
}

#[test]
fn evictions_beside_free_flash_are_not_those_of_a_full_cache() {
    let advice_with = |free, used| {
        let metrics = settled().with(|it| {
            it.events[Evictions] = recent(1000);
            it.general.flash_pages_free = free;
            it.general.flash_pages_used = used;
        });
        advice(&metrics, "evictions")
    };
    assert!(advice_with(14, 2).contains("disk"));
    assert_eq!(advice_with(5, 495), advice_with(0, 0));
    assert!(!advice_with(0, 0).contains("disk"));
}

#[test]
fn a_value_that_was_refused_long_ago_needs_no_memory() {
    let mut metrics = settled().with(|it| {
        it.sizing.sizes = sizes([80.0, 80.0, 80.0]);
        it.events[StoreNoMemory] = recent(1);
    });
    assert!(advice(&metrics, "stores").contains("raise -m"));
    metrics.events[StoreNoMemory].recent = 0;
    assert_eq!(worst(&metrics, "stores"), Some(Fine));
    assert!(advice(&metrics, "size").contains("lower -m"));
}

#[test]
fn disabled_evictions_are_reported_once() {
    let mut metrics = with_settings(|all| (all.public_address, all.eviction) = (None, false));
    assert_eq!(worst(&metrics, "settings"), Some(Note));
    metrics.events[StoreNoMemory] = recent(1);
    assert_eq!(worst(&metrics, "settings"), None);
    assert!(advice(&metrics, "stores").contains("remove -M"));
}

/// Builds the metrics of a full cache that has a single slab class with 480-byte chunks. The arguments are the MiB
/// taken by items, by padding at the end of used chunks, and by free chunks.
fn class(items: u64, rounding: u64, free: u64) -> ServerMetrics {
    let count = (items << 20) / 380;
    let class = SlabClassMetrics {
        id: 8,
        chunk_size: 480,
        items: count,
        memory_bytes: (items + rounding + free) << 20,
        item_bytes: items << 20,
        rounding_bytes: rounding << 20,
        free_bytes: free << 20,
        requested_bytes: count * 403,
        evicted: 1,
        ..SlabClassMetrics::default()
    };
    with_settings(|_| {}).with(|it| {
        it.general.memory_limit = 64 << 20;
        it.classes = vec![class];
    })
}

#[test]
fn memory_without_items_is_reported_when_memory_is_short() {
    let seen = |metrics: &ServerMetrics| find(metrics, "slabs").expect("a diagnosis").seen;
    let mut calm = class(10, 9, 30);
    calm.classes[0].evicted = 0;
    assert!(seen(&calm).starts_with("nothing has been evicted or refused"));
    let expected = "nothing to gain: items fill 95 % of the pages in use";
    assert_eq!(seen(&class(60, 2, 1)), expected);
    let mut idle = class(30, 1, 30);
    assert_eq!(worst(&idle, "slabs"), Some(Fine));
    change_settings(&mut idle, |all| all.slab_automove = false);
    assert!(seen(&idle).starts_with("class 8 holds 30.0 MiB of its 61.0 MiB in free chunks"));
    assert_eq!(worst(&idle, "slabs"), Some(Warning));
    assert!(
        advice(&idle, "slabs")
            .contains("`larder tune slabs automove 1`, or `larder tune slabs reassign 8 0`")
    );
    change_settings(&mut idle, |all| all.slab_reassign = false);
    assert!(advice(&idle, "slabs").starts_with("set -o slab_reassign"));
}

#[test]
fn finer_classes_are_advised_by_the_option_in_use() {
    let mut loose = class(50, 10, 1);
    let diagnosis = find(&loose, "slabs").expect("a diagnosis");
    let expected = "class 8 wastes 16 % of its used chunks on padding (10.0 MiB)";
    assert_eq!(diagnosis.seen, expected);
    assert!(
        diagnosis
            .fix
            .text
            .ends_with("use -f 1.12 for finer classes")
    );
    change_settings(&mut loose, |all| all.growth_factor = 1.08);
    assert!(!advice(&loose, "slabs").contains("-f"));
    change_settings(&mut loose, |all| all.slab_sizes = true);
    assert!(advice(&loose, "slabs").ends_with("add 408 to -o slab_sizes"));
    loose.is_larderd = true;
    loose.classes[0].items /= 9;
    assert_eq!(worst(&loose, "slabs"), Some(Fine));
}

#[test]
fn a_cluster_is_fine_when_all_nodes_answer_and_agree() {
    for (silent, versions, severity) in [
        (vec![], vec![3], Fine),
        (vec![], vec![3, 4], Warning),
        (vec!["b:1".to_owned()], vec![3], Critical),
    ] {
        let cluster = ClusterMetrics {
            node_count: 2,
            silent,
            versions,
            ..ClusterMetrics::default()
        };
        let metrics = ServerMetrics {
            cluster,
            ..ServerMetrics::default()
        };
        assert_eq!(worst(&metrics, "cluster"), Some(severity));
    }
}

#[test]
fn values_that_arrive_expired_are_explained() {
    let metrics = |expired: &str| {
        ServerMetrics::read(|group| {
            let value = ("store_expired".to_owned(), expired.to_owned());
            Ok::<_, ()>(Report(if group == "larder" {
                vec![value]
            } else {
                vec![]
            }))
        })
    };
    assert_eq!(worst(&metrics("0").unwrap(), "stores"), None);
    let metrics = metrics("7").unwrap();
    assert_eq!(worst(&metrics, "stores"), Some(Note));
    assert!(advice(&metrics, "stores").contains("2592000"));
}

#[test]
fn few_shards_are_noted_only_while_several_workers_are_busy() {
    let server = |threads, shards, gets_per_s: u64| {
        settled().with(|it| {
            it.general.threads = threads;
            it.larder.shards = shards;
            it.events[GetHits] = recent(gets_per_s * 300);
        })
    };
    for (threads, shards, gets_per_s, severity) in [
        (4, 2, 99_999, None),
        (4, 2, 100_000, Some(Note)),
        (4, 8, 9_000_000, Some(Note)),
        (4, 16, 9_000_000, None),
        (1, 2, 9_000_000, None),
        // memcached reports no shards.
        (4, 0, 9_000_000, None),
    ] {
        let metrics = server(threads, shards, gets_per_s);
        assert_eq!(worst(&metrics, "shards"), severity, "{threads} {shards}");
    }
    let expected = "start larderd with at least 512 MiB, which gives 16 shards, or lower -t";
    assert_eq!(advice(&server(3, 2, 100_000), "shards"), expected);
}
