//! Checks that concern clients: connections, open files, authentication and watchers.

use super::{events, latest_sender, percent};
use crate::diagnosis::Severity::{Critical, Note, Warning};
use crate::diagnosis::fix::FixSetting::{
    Backlog, ConnLimit, IdleTimeout, OpenFiles, WatcherBuffer,
};
use crate::diagnosis::fix::{Fix, fix};
use crate::diagnosis::metrics::pressure::connections::TopHost;
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::count;
use crate::stats::recent::RecentCounter::{ConnectionsRefused, Logins, LoginsFailed};

/// Suggests raising the open file limit, if it is below the connection limit.
fn more_files(metrics: &ServerMetrics) -> Option<Fix> {
    let files_max = metrics.process.as_ref()?.files_max?;
    // Leave headroom for listeners, epoll instances and the log.
    let needed = metrics.general.connections_max + 100;
    (files_max < metrics.general.connections_max).then(|| set_file_limit(needed))
}

fn set_file_limit(needed: u64) -> Fix {
    let wanted = needed.checked_next_power_of_two().unwrap_or(needed);
    fix!(
        "set {}={wanted} in the systemd unit, or use ulimit -n {wanted}",
        OpenFiles
    )
}

fn more_connections(metrics: &ServerMetrics) -> Fix {
    let setup = metrics.larder.setup.as_ref();
    match setup.and_then(|setup| setup.needed_open_files) {
        // A higher `-c` would not help, and could keep the daemon from starting.
        Some(needed) => fix!(
            "the open file limit allows fewer connections than -c; {}",
            set_file_limit(needed)
        ),
        None => more_files(metrics).unwrap_or_else(|| fix!("raise {}", ConnLimit)),
    }
}

fn top_host(metrics: &ServerMetrics) -> Option<&TopHost> {
    metrics.pressure.as_ref()?.connections.top_host.as_ref()
}

/// An idle timeout is suggested if it would close this share of the connections, in percent.
const IDLE_PERCENT_MIN: u64 = 20;

/// Suggests how to get by with fewer connections, as a clause to append to a fix. Returns an empty one if the server
/// does not count its idle connections.
fn fewer_connections(metrics: &ServerMetrics) -> Fix {
    let Some(host) = top_host(metrics) else {
        return Fix::default();
    };
    let idle = host.all_idle;
    let settings = metrics.settings.as_ref();
    let lacks_timeout = settings.is_some_and(|settings| settings.idle_timeout_s == 0);
    if lacks_timeout && percent(idle, host.all_open) >= IDLE_PERCENT_MIN {
        let idle = count(idle);
        fix!(
            ", or close the {idle} idle connections with {}=SECONDS",
            IdleTimeout
        )
    } else {
        ", or make the clients' connection pools smaller".into()
    }
}

/// Fewer idle connections than this are an ordinary pool, however low the limit is.
const HOARDED_MIN: u64 = 10;

/// Who holds the connections, in the words of a diagnosis.
#[derive(Default)]
struct Holder {
    /// Names the host, as in `, mostly from 192.0.2.7`.
    source: String,
    /// Its share, and the state of its connections.
    detail: String,
    /// What to do about a host that holds connections without using them.
    fix: Option<String>,
}

impl Holder {
    fn of_open_connections(metrics: &ServerMetrics) -> Self {
        match top_host(metrics) {
            Some(host) => Self::of_census(metrics, host),
            None => Self::at_refusal(metrics),
        }
    }

    fn of_census(metrics: &ServerMetrics, host: &TopHost) -> Self {
        let address = &host.address;
        let share = percent(host.open, host.all_open);
        let open = count(host.open);
        let idle = count(host.idle);
        // All clients of a pair have the address of HAProxy.
        let is_mostly_idle = host.idle >= HOARDED_MIN && host.idle > host.open / 2;
        let is_hoarding = share >= 50 && is_mostly_idle && metrics.cluster.pair.is_none();
        let trend = match (is_growing(metrics), is_hoarding) {
            (true, true) => ", and the total has grown recently, which suggests a connection leak",
            (true, false) => ", and the total has grown recently",
            (false, _) => "",
        };
        let source = if share >= 50 {
            format!(", mostly from {address}")
        } else {
            String::new()
        };
        let fix = if address == "unix" {
            "make the local clients close or reuse their connections".to_owned()
        } else {
            format!(
                "make the application on {address} close or reuse its connections; until then, \
                 `larder clients kill {address}` closes all of them"
            )
        };
        Self {
            source,
            detail: format!(
                "; the top host, {address}, holds {open} ({share} %) with {idle} idle{trend}"
            ),
            fix: is_hoarding.then_some(fix),
        }
    }

    /// The host with the most connections when a connection was last refused. It may have closed them since.
    fn at_refusal(metrics: &ServerMetrics) -> Self {
        let refused = &metrics.events[ConnectionsRefused];
        let Some(host) = refused.client.as_ref().filter(|_| refused.recent > 0) else {
            return Self::default();
        };
        let held = refused.client_connections.unwrap_or(0);
        let share = percent(held, metrics.general.connections_max).min(100);
        let source = if share >= 50 {
            format!(", mostly from {host}")
        } else {
            String::new()
        };
        Self {
            source,
            detail: format!("; the top host, {host}, held {} ({share} %)", count(held)),
            fix: None,
        }
    }

    /// Combines the fix for the host, if there is one, with the fix that raises the limit.
    fn fix_or(&self, raise: Fix) -> Fix {
        match &self.fix {
            Some(fix) => fix!("{fix}; or {}", raise),
            None => raise,
        }
    }
}

/// Whether the connections have grown by at least 2 % of the limit in the last ten minutes.
fn is_growing(metrics: &ServerMetrics) -> bool {
    top_host(metrics).is_some_and(|host| percent(host.growth, metrics.general.connections_max) >= 2)
}

fn raise_file_limit() -> Fix {
    fix!("raise {} in the systemd unit, or use ulimit -n", OpenFiles)
}

/// Fewer dropped connection attempts than this are a single burst, which the clients' kernels have retried.
pub(super) const QUEUE_OVERFLOWS_MIN: u64 = 10;

pub(super) fn connections(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let pressure = metrics.pressure.clone().unwrap_or_default().connections;
    if pressure.descriptor_shortages > 0 {
        let now = metrics.general.connections;
        let holder = Holder::of_open_connections(metrics);
        let Holder { source, detail, .. } = &holder;
        let fix = holder.fix_or(more_files(metrics).unwrap_or_else(raise_file_limit));
        report! { out, Critical; "file descriptors ran out recently; {now} connections are open{source}{detail}";
        "without a free file descriptor, new connections are rejected or have to wait"; fix }
    } else {
        connection_limit(metrics, out);
    }
    if pressure.queue_overflows >= QUEUE_OVERFLOWS_MIN {
        let overflows = count(pressure.queue_overflows);
        let opener = top_opener(metrics);
        report! { out, Warning; "the accept queue overflowed {overflows} times in the last few minutes{opener}";
        "the kernel drops these connection attempts, and clients retry after a second or more";
        fix!("raise {} and net.core.somaxconn, and make clients reuse their connections", Backlog) }
    }
}

/// Names the host that opens the most connections, as a clause to append to a diagnosis.
pub(super) fn top_opener(metrics: &ServerMetrics) -> String {
    let connections = metrics.pressure.as_ref().map(|it| &it.connections);
    let opener = connections.and_then(|it| it.opener.as_ref().zip(it.opener_percent));
    opener.map_or_else(String::new, |(host, percent)| {
        format!("; {percent} % of the new connections are from {host}")
    })
}

fn connection_limit(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let now = metrics.general.connections;
    let limit = metrics.general.connections_max;
    let refused = events(metrics, &metrics.events[ConnectionsRefused], Warning);
    if now * 100 > limit * 80 {
        let holder = Holder::of_open_connections(metrics);
        let Holder { source, detail, .. } = &holder;
        let refusals = refused.map_or_else(String::new, |(_, it)| format!("; refused: {it}"));
        let seen = format!("{now} of {limit} connections{source}{refusals}{detail}");
        // A pool that is known to be stable, and that has not been refused, is merely large.
        let is_stable = top_host(metrics).is_some()
            && metrics.events[ConnectionsRefused].recent == 0
            && now < limit
            && !is_growing(metrics)
            && holder.fix.is_none();
        let is_full = now * 100 > limit * 95;
        let severity = match (is_full, is_stable) {
            (true, false) => Critical,
            (true, true) | (false, false) => Warning,
            (false, true) => Note,
        };
        let meaning = if is_full {
            "at the limit, new connections are rejected or have to wait"
        } else {
            "many clients reconnecting at once could exceed the limit"
        };
        let fix = holder.fix_or(fix!(
            "{}{}",
            more_connections(metrics),
            fewer_connections(metrics)
        ));
        out.add(severity, seen, meaning, fix);
    } else if let Some((severity, refused)) = refused {
        let Holder { source, detail, .. } = Holder::at_refusal(metrics);
        out.add(
            severity,
            format!("connections refused at the limit of {limit}: {refused}{source}{detail}"),
            "clients got errors or had to wait",
            more_connections(metrics),
        );
    } else if limit > 0 {
        report! { out, Fine; "{now} of {limit} connections" }
    }
}

pub(super) fn files(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let settings = metrics.settings.clone().unwrap_or_default();
    let process = metrics.process.clone().unwrap_or_default();
    let open = process.files;
    let connections = metrics.general.connections_max;
    match (process.files_max, more_files(metrics)) {
        (Some(limit), fix) if open * 10 > limit * 9 => {
            let fix = fix.unwrap_or_else(raise_file_limit);
            let Holder { detail, .. } = Holder::of_open_connections(metrics);
            report! { out, Critical; "{open} of {limit} file descriptors are in use{detail}";
            "once file descriptors run out, no client can connect"; fix }
        }
        (Some(limit), Some(fix)) => {
            let is_near = percent(open.max(metrics.general.connections), limit) >= 50;
            let severity = if is_near { Warning } else { Note };
            report! { out, severity; "the open file limit is {limit}, but -c allows {connections} connections";
            "file descriptors will run out before the connection limit is reached"; fix }
        }
        (Some(limit), None) => {
            report! { out, Fine; "{open} of {limit} file descriptors are in use" }
        }
        (None, _) => {}
    }
    let backlog = settings.tcp_backlog;
    let limit = process.backlog_max;
    if limit > 0 && limit < backlog {
        report! { out, Note; "-b is {backlog}, but the kernel limits the listen backlog to {limit}";
        "in a burst of new connections, some clients have to retry"; format!("run `sysctl net.core.somaxconn={backlog}`") }
    }
}

fn is_many(attempts: u64, failed: u64) -> bool {
    failed >= 20 && percent(failed, attempts.max(failed)) >= 10
}

pub(super) fn are_logins_failing(metrics: &ServerMetrics) -> bool {
    is_many(
        metrics.events[Logins].recent,
        metrics.events[LoginsFailed].recent,
    )
}

pub(super) fn authentication(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let all = &metrics.events[Logins];
    let failed = &metrics.events[LoginsFailed];
    if are_logins_failing(metrics) || is_many(all.total, failed.total) {
        let severity = if are_logins_failing(metrics) {
            Warning
        } else {
            Note
        };
        let client = latest_sender(failed);
        let failed = failed.describe(metrics.period_s);
        out.add(
            severity,
            format!("authentication failures: {failed}{client}"),
            "a client may have the wrong name or password, or someone may be guessing passwords",
            "correct the client's password, or block its address",
        );
    }
}

pub(super) fn watchers(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let lost = metrics.general.log_worker_dropped + metrics.general.log_watcher_skipped;
    if lost > 0 {
        report! { out, Note; "{lost} log lines for watchers were dropped"; "`larder monitor` and other watchers miss events";
        fix!("raise {} and worker_logbuf_size", WatcherBuffer) }
    }
}
