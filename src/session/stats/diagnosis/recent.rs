//! Answers `stats recent`, `stats traffic` and `stats failures`. Their fields are declared in `src/diagnosis/metrics`.

use std::net::IpAddr;

use crate::auth::Permission;
use crate::diagnosis::metrics::failures::FailureMetrics;
use crate::diagnosis::metrics::recent::{EventCounts, Events, RecentStats, TrafficStats};
use crate::diagnosis::metrics::traffic::prefixes::RECENT_S;
use crate::session::Shared;
use crate::session::request_context::RequestContext;
use crate::stats::recent::{RecentCounter, RecentCounts};
use crate::time::Now;

/// What the reader of the report may see besides the counts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disclosure {
    /// User names and client addresses.
    clients: bool,
    pub(super) keys: bool,
}

impl Disclosure {
    /// Keys and key prefixes must never appear in the log.
    pub(super) const TO_LOG: Self = Self {
        clients: true,
        keys: false,
    };

    pub(in crate::session) fn to_client(ctx: &RequestContext<'_>) -> Self {
        let rights = ctx.rights.as_ref();
        let may = |need| rights.is_none_or(|rights| rights.permissions().allows(need));
        Self {
            clients: may(Permission::Admin),
            keys: may(Permission::List) && ctx.shared().settings.at_startup().dump_enabled,
        }
    }

    pub(crate) fn to_admin_page(shared: &Shared) -> Self {
        Self {
            clients: true,
            keys: shared.admin_shows_keys(),
        }
    }
}

pub(crate) fn failures(shared: &Shared, now: Now, disclosure: Disclosure) -> FailureMetrics {
    let counts = shared.current_counts(now);
    let mut failures = FailureMetrics::measure(&shared.registry, &counts, now.uptime_s);
    for kind in &mut failures.kinds {
        if !disclosure.clients {
            kind.user = None;
            kind.client = None;
        }
        if !disclosure.keys {
            kind.key = None;
        }
    }
    failures
}

pub(crate) fn traffic(shared: &Shared, now: Now) -> TrafficStats {
    let mut traffic = shared.collector.lock().traffic(&shared.history.lock());
    traffic.flushes = shared.prefix_flushes.lock().by_prefix(now.uptime_s);
    traffic
}

pub(crate) fn recent(shared: &Shared, now: Now) -> RecentStats {
    let collected = shared
        .collector
        .lock()
        .recent(&shared.registry, &shared.history.lock(), now);
    let counts = shared.current_counts(now);
    let report = counts.report();
    let has_expired_stores = latest_expired_store(shared)
        .is_some_and(|(stored_s, _)| now.uptime_s.saturating_sub(stored_s) <= report.period_s);
    let short = counts.report_last(RECENT_S);
    let expired_stores = short.counts[RecentCounter::StoreExpired as usize];
    RecentStats {
        period_s: report.period_s.into(),
        events: Events(RecentCounter::ALL.map(|counter| EventCounts {
            recent: report.counts[counter as usize],
            last_s: report.last_s[counter as usize].map(u64::from),
            ..client_of(counter, shared, &counts)
        })),
        limit_raised_s: report.limit_raised_s.map(u64::from),
        has_expired_stores: Some(has_expired_stores),
        expired_stores_per_s: expired_stores as f64 / f64::from(short.period_s.max(1)),
        get_p99_us: report.get_p99_ns.map(|ns| ns.div_ceil(1000)),
        flushes: shared.prefix_flushes.lock().total(now.uptime_s),
        ..collected
    }
}

/// The uptime and the client of the latest store or touch with an expiry in the past.
fn latest_expired_store(shared: &Shared) -> Option<(u32, Option<IpAddr>)> {
    let workers = shared.registry.workers().iter();
    workers
        .filter_map(|it| *it.sampler.expired_store.lock())
        .max()
}

/// The fields that name the client behind a counter.
fn client_of(counter: RecentCounter, shared: &Shared, counts: &RecentCounts) -> EventCounts {
    let mut event = EventCounts::default();
    let load = &counts.clients;
    let (crowd, connections) = &counts.crowd;
    let client = match counter {
        RecentCounter::Flushes => {
            let (flushes, client) = shared.command_log.flushes();
            (flushes > 0).then_some(client)
        }
        RecentCounter::LoginsFailed => {
            Some(shared.authenticator.failed_logins.last()).filter(|client| !client.is_empty())
        }
        RecentCounter::StoreExpired => {
            latest_expired_store(shared).and_then(|(_, client)| Some(client?.to_string()))
        }
        RecentCounter::Requests if load.busiest_requests > 0 => {
            event.client_percent =
                Some(100.0 * load.busiest_requests as f64 / load.requests as f64);
            event.client_per_s =
                Some(load.busiest_requests as f64 / f64::from(load.interval_s.max(1)));
            Some(load.busiest.clone())
        }
        RecentCounter::ConnectionsRefused if *connections > 0 => {
            event.client_connections = Some(*connections);
            Some(crowd.clone())
        }
        _ => None,
    };
    event.client = client.map(|client| client.trim_start_matches("client=").to_owned());
    event
}
