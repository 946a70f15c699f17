//! Tests of the checks for stalls, latency, connection leaks and connection storms.

use super::{advice, find, recent, worst};
use crate::diagnosis::Severity::{Critical, Note, Warning};
use crate::diagnosis::metrics::pressure::PressureMetrics;
use crate::diagnosis::metrics::pressure::connections::TopHost;
use crate::diagnosis::metrics::pressure::slow_commands::{SlowCommand, SlowLogMetrics};
use crate::diagnosis::{ServerMetrics, ServerSettings, examine};
use crate::stats::recent::RecentCounter::{ConnectionsOpened, ConnectionsRefused, Requests};

const SECOND_US: u64 = 1_000_000;

/// Metrics of a server that has measured one minute, with `change` applied to the measurements.
pub(super) fn minute(change: impl FnOnce(&mut PressureMetrics)) -> ServerMetrics {
    let mut pressure = PressureMetrics::default();
    pressure.stalls.elapsed_us = 60 * SECOND_US;
    change(&mut pressure);
    ServerMetrics {
        pressure: Some(pressure),
        ..ServerMetrics::default()
    }
}

#[track_caller]
fn assert_first(metrics: &ServerMetrics, check: &str, words: &str) {
    let first = &examine(metrics)[0];
    assert!(first.severity >= Warning, "{first:?}");
    assert_eq!(first.subject, check);
    assert!(first.seen.contains(words), "{}", first.seen);
}

#[test]
fn a_stall_is_named_by_its_measured_cause_before_the_latency() {
    type Change = fn(&mut PressureMetrics);
    let cases: [(Change, &str); 5] = [
        (
            |it| it.stalls.longest_pause_us = Some(SECOND_US),
            "unexplained",
        ),
        (|it| it.stalls.paused_us = 3 * SECOND_US, "(5 %)"),
        (
            |it| it.stalls.run_queue_us = 15 * SECOND_US,
            "CPU contention",
        ),
        (
            |it| (it.stalls.run_queue_us, it.stalls.throttled_us) = (7 * SECOND_US, 6 * SECOND_US),
            "CPU throttling",
        ),
        (
            |it| (it.stalls.major_faults, it.stalls.swapped_bytes) = (300, 1 << 20),
            "swapping",
        ),
    ];
    for (change, words) in cases {
        let metrics = minute(|it| {
            change(it);
            it.slow_command = Some(SlowCommand {
                command: "get".to_owned(),
                p99_us: 50_000,
            });
        });
        assert_first(&metrics, "stalls", words);
    }
    let frozen = minute(|it| it.stalls.paused_us = 30 * SECOND_US);
    assert_eq!(worst(&frozen, "stalls"), Some(Critical));
}

#[test]
fn hiccups_and_causes_without_an_effect_are_no_stall() {
    for metrics in [
        minute(|it| (it.stalls.paused_us, it.stalls.longest_pause_us) = (1_900_000, Some(700_000))),
        // Another process in the cgroup is throttled.
        minute(|it| it.stalls.throttled_us = 50 * SECOND_US),
        // Many waits of a fraction of a millisecond.
        minute(|it| (it.stalls.run_queue_us, it.stalls.timeslices) = (30 * SECOND_US, 100_000)),
        minute(|it| it.stalls.swapped_bytes = 1 << 30),
        minute(|it| it.stalls.major_faults = 100_000),
    ] {
        assert_eq!(worst(&metrics, "stalls"), None, "{:?}", metrics.pressure);
    }
}

#[test]
fn slow_requests_are_blamed_only_if_they_explain_the_latency() {
    for (command, bytes, requests, words) in [
        ("get", 100, 1, "the cause is unexplained"),
        ("get", 5 << 20, 1, "`get` from 192.0.2.7, with 5"),
        ("none", 65_000, 0, "for requests from 192.0.2.7"),
        ("mg", 100, 900, "in pipelines of 900 requests"),
        ("stats", 100, 1, "`stats` from 192.0.2.7"),
    ] {
        let slow_log = SlowLogMetrics {
            batches: 12,
            duration_us: 3 * SECOND_US,
            client: "192.0.2.7".to_owned(),
            client_command: command.to_owned(),
            client_batches: 10,
            client_duration_us: 2 * SECOND_US,
            client_requests: 10 * requests,
            client_bytes: 10 * bytes,
        };
        assert_first(&minute(|it| it.slow_log = Some(slow_log)), "latency", words);
    }
    // The p99 of five minutes, which one hiccup can raise, is only used for a server that measures nothing better.
    let mut metrics = minute(|_| {});
    metrics.get_p99_us = Some(50_000);
    assert_eq!(worst(&metrics, "latency"), None);
}

/// A server with 850 of 1000 connections.
fn connections(open: u64, idle: u64, growth: u64) -> ServerMetrics {
    let top_host = TopHost {
        address: "192.0.2.7".to_owned(),
        open,
        idle,
        all_open: 850,
        all_idle: idle,
        growth,
    };
    minute(|it| it.connections.top_host = Some(top_host)).with(|it| {
        it.general.connections = 850;
        it.general.connections_max = 1000;
    })
}

#[test]
fn a_leak_is_a_warning_and_a_stable_pool_is_a_note() {
    for (open, idle, growth, severity, is_leak) in [
        (800, 790, 300, Warning, true),
        (800, 790, 0, Warning, false),
        (100, 90, 300, Warning, false),
        (100, 90, 19, Note, false),
        (850, 100, 0, Note, false),
    ] {
        let found = find(&connections(open, idle, growth), "connections").expect("a diagnosis");
        assert_eq!(found.severity, severity, "{found:?}");
        assert!(found.seen.contains("the top host, 192.0.2.7, holds"));
        assert_eq!(found.seen.contains("leak"), is_leak, "{found:?}");
        assert_eq!(found.fix.text.contains("kill"), idle == 790, "{found:?}");
    }
}

#[test]
fn an_idle_timeout_is_suggested_only_if_it_would_close_many_connections() {
    let pools = "raise -c, or make the clients' connection pools smaller";
    let timeout = "raise -c, or close the 170 idle connections with -o idle_timeout=SECONDS";
    for (idle, idle_timeout_s, fix) in [
        (0, 0, pools),
        (169, 0, pools),
        (170, 0, timeout),
        (170, 60, pools),
    ] {
        let mut metrics = connections(200, idle, 0);
        metrics.settings = Some(ServerSettings {
            idle_timeout_s,
            ..ServerSettings::default()
        });
        assert_eq!(advice(&metrics, "connections"), fix);
    }
}

#[test]
fn refusals_for_lack_of_descriptors_are_not_blamed_on_the_connection_limit() {
    let mut metrics = connections(100, 0, 0);
    metrics.events[ConnectionsRefused] = recent(5);
    let pressure = metrics.pressure.as_mut().expect("measurements");
    pressure.connections.descriptor_shortages = 5;
    assert_first(&metrics, "connections", "file descriptors ran out");
    assert!(advice(&metrics, "connections").starts_with("raise LimitNOFILE"));
}

#[test]
fn a_connection_storm_is_a_warning_only_with_harm() {
    let storm = |queue_overflows| {
        minute(|it| {
            it.connections.queue_overflows = queue_overflows;
            it.connections.opener = Some("192.0.2.7".to_owned());
            it.connections.opener_percent = Some(90);
        })
        .with(|it| {
            it.period_s = 300;
            it.events[ConnectionsOpened] = recent(900_000);
            it.events[Requests] = recent(900_000);
        })
    };
    assert_eq!(worst(&storm(9), "reuse"), Some(Note));
    assert_eq!(worst(&storm(9), "connections"), None);
    assert_first(&storm(10), "reuse", "are from 192.0.2.7");
    assert_eq!(worst(&storm(10), "connections"), Some(Warning));
}
