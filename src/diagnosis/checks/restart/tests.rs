//! Tests of the check for an empty start under load.

use super::*;
use crate::diagnosis::examine;
use crate::diagnosis::metrics::traffic::TrafficMetrics;
use crate::diagnosis::tests::find;
use crate::stats::recent::RecentCounter::{Evictions, Flushes, GetHits, GetMisses};
use crate::store::miss_cause::MissCause;

/// A server that started empty a minute ago, with 200 gets per second.
fn after_a_crash() -> ServerMetrics {
    let mut traffic = TrafficMetrics::default();
    traffic.total.now.misses = 112.0;
    traffic.total.now.sets = 112.0;
    traffic.total.now.ttl_s = 3600.0;
    traffic.total.causes[MissCause::NewKey as usize] = 50;
    let mut metrics = ServerMetrics::default().with(|it| {
        it.general.uptime_s = 60;
        it.period_s = 60;
        it.trends.minute_hit_percent = Some(44.0);
        it.trends.minute_misses = Some(112.0);
        it.startup = Some(StartupMetrics {
            first_gets_s: 3,
            ..StartupMetrics::default()
        });
        it.traffic = Some(traffic);
    });
    (
        metrics.events[GetHits].recent,
        metrics.events[GetHits].total,
    ) = (5280, 5280);
    (
        metrics.events[GetMisses].recent,
        metrics.events[GetMisses].total,
    ) = (6720, 6720);
    metrics
}

fn startup(metrics: &mut ServerMetrics) -> &mut StartupMetrics {
    metrics.startup.as_mut().expect("measurements")
}

fn traffic(metrics: &mut ServerMetrics) -> &mut TrafficMetrics {
    metrics.traffic.as_mut().expect("measurements")
}

type Change = fn(&mut ServerMetrics);

fn warns(change: Change) -> bool {
    let mut metrics = after_a_crash();
    change(&mut metrics);
    find(&metrics, "restart").is_some()
}

#[test]
fn an_empty_start_under_load_is_the_first_diagnosis() {
    let first = &examine(&after_a_crash())[0];
    assert_eq!((first.subject, first.severity), ("restart", Warning));
    let text = format!("{}: {}", first.seen, first.fix.text);
    for words in [
        "started 60 seconds ago with an empty cache",
        "56 % of the gets",
        "112 per second, 6,720 since",
        "OOM killer",
        "keep-memory",
        "pair",
    ] {
        assert!(text.contains(words), "{text}");
    }
}

#[test]
fn the_warning_ends_when_the_hits_recover_or_after_five_minutes() {
    assert!(warns(|it| it.trends.minute_hit_percent = Some(79.9)));
    assert!(!warns(|it| it.trends.minute_hit_percent = Some(80.0)));
    assert!(warns(|it| it.general.uptime_s = 299));
    assert!(!warns(|it| it.general.uptime_s = 300));
}

#[test]
fn clients_may_wait_a_minute_before_they_retry() {
    assert!(warns(|it| (
        startup(it).first_gets_s,
        it.general.uptime_s
    ) = (90, 130)));
    assert!(!warns(|it| (
        startup(it).first_gets_s,
        it.general.uptime_s
    ) = (91, 130)));
}

#[test]
fn other_starts_and_other_causes_of_misses_are_not_reported() {
    let cases: [(&str, Change); 9] = [
        ("memcached", |it| it.startup = None),
        ("a warm restart", |it| startup(it).kept_items = 1),
        ("a benchmark", |it| startup(it).preloaded_items = 1000),
        ("little traffic", |it| it.trends.minute_misses = Some(19.0)),
        ("few gets", |it| it.trends.minute_hit_percent = None),
        ("a short test", |it| it.general.uptime_s = 12),
        ("a flush", |it| it.events[Flushes].total = 1),
        ("a full cache", |it| it.events[Evictions].total = 1),
        ("short TTLs", |it| {
            traffic(it).total.causes[MissCause::Expired as usize] = 50
        }),
    ];
    for (name, change) in cases {
        assert!(!warns(change), "{name}");
    }
}

#[test]
fn pollers_and_rate_limiters_are_only_a_note() {
    let cases: [Change; 2] = [
        |it| traffic(it).total.now.sets = 28.0,
        |it| traffic(it).total.now.ttl_s = 60.0,
    ];
    for change in cases {
        assert_eq!(examine(&after_a_crash().with(change))[0].severity, Note);
    }
}

#[test]
fn a_cache_that_fills_a_raised_limit_is_not_blamed_on_its_start() {
    let mut metrics = after_a_crash();
    traffic(&mut metrics).total.causes[MissCause::Evicted as usize] = 50;
    metrics.events[Evictions].total = 100;
    metrics.events[Evictions].last_s = Some(20);
    metrics.limit_raised_s = Some(20);
    assert!(find(&metrics, "restart").is_none());
}
