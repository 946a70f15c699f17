//! The check for failed requests, and for connections that the server has closed.
//!
//! Failures are a warning if they are a notable share of all requests, or if one user, host or key keeps failing.
//! Anything less is a note. `texts.rs` has the description and the fix for each kind.

mod texts;

use std::cmp::Reverse;

use crate::diagnosis::Severity::{self, Critical, Note, Warning};
use crate::diagnosis::metrics::failures::{
    CulpritMetrics, FailedShare, FailureMetrics, KindMetrics,
};
use crate::diagnosis::{CheckName, Diagnoses, ServerMetrics};
use crate::report::units::{self, count, duration_words};
use crate::stats::failures::{FailureKind, FailureUnit};
use crate::stats::recent::RecentCounter::{ConnectionsOpened, StoreNoMemory};
use texts::{explain, texts};

/// A user, host or key fails persistently if it has this many failures in the last minute, spread over this many
/// seconds.
const PERSISTENT_COUNT_MIN: u64 = 12;
const PERSISTENT_S_MIN: u64 = 40;

/// Clients that were disconnected for not reading their replies, and other closed connections, that make a warning.
const SLOW_READERS_MIN: u64 = 3;
const CONNECTIONS_MIN: u64 = 10;

/// The share of new connections that the idle timeout must close for a warning.
const IDLE_PERCENT_MIN: u64 = 10;

/// How many unknown commands one malformed request can explain.
const UNKNOWN_PER_MALFORMED_MAX: u64 = 4;

fn exceeds(part: u64, whole: u64, percent: u64) -> bool {
    part.saturating_mul(100) > whole.saturating_mul(percent)
}

/// The fewer the failures, the higher their share must be, so that a few typing errors on an idle server do not count.
fn is_notable(
    FailedShare {
        requests, failed, ..
    }: FailedShare,
) -> bool {
    let is_above = |percent| exceeds(failed, requests, percent);
    (failed >= 20 && is_above(1))
        || (failed >= 6 && requests >= 100 && is_above(3))
        || (failed >= 10 && is_above(25))
}

/// Judges the share of failed requests of all kinds together.
fn overall_severity(failures: &FailureMetrics) -> Severity {
    let short = failures.short;
    if short.failed >= 20 && exceeds(short.failed, short.requests, 50) {
        Critical
    } else if is_notable(short) || is_notable(failures.long) {
        Warning
    } else {
        Note
    }
}

const fn persists(culprit: CulpritMetrics) -> bool {
    culprit.count >= PERSISTENT_COUNT_MIN && culprit.active_s >= PERSISTENT_S_MIN
}

/// Whether one user, host or key keeps failing, however small its share of the server's requests is.
fn is_persistent(kind: &KindMetrics) -> bool {
    // A busy client has occasional errors, but none of them is a denial unless its ACL is wrong.
    let is_harmed = |culprit: CulpritMetrics| {
        kind.kind == FailureKind::Denied || exceeds(culprit.count, culprit.requests.unwrap_or(0), 5)
    };
    let mut clients = kind.user_failures.into_iter().chain(kind.client_failures);
    let is_client_failing = clients.any(|it| persists(it) && is_harmed(it));
    kind.short_count > 0 && (is_client_failing || kind.key_failures.is_some_and(persists))
}

/// Whether the idle timeout keeps closing connections that a host then replaces. A pool that merely shrinks opens no
/// new connections.
fn causes_reconnects(metrics: &ServerMetrics, idle: &KindMetrics) -> bool {
    let opened = metrics.events[ConnectionsOpened].recent;
    idle.short_count > 0
        && idle.client_failures.is_some_and(persists)
        && exceeds(opened, idle.count, 50)
        && exceeds(idle.count, opened, IDLE_PERCENT_MIN)
}

/// Whether unknown commands are the values of malformed storage requests, which the server reads as further lines.
fn follows_malformed(failures: &FailureMetrics, unknown: &KindMetrics) -> bool {
    let explains =
        |malformed: u64, unknown| malformed.saturating_mul(UNKNOWN_PER_MALFORMED_MAX) >= unknown;
    failures
        .of(FailureKind::Malformed)
        .is_some_and(|malformed| {
            malformed.client == unknown.client
                && explains(malformed.count, unknown.count)
                && explains(malformed.short_count, unknown.short_count)
        })
}

/// Names the unknown commands that have no diagnosis of their own, as text to append to that of `kind`. They may just
/// as well be a second mistake of the same client.
fn unknown_commands_beside(failures: &FailureMetrics, kind: &KindMetrics) -> String {
    match failures.of(FailureKind::UnknownCommand) {
        Some(unknown)
            if kind.kind == FailureKind::Malformed && follows_malformed(failures, unknown) =>
        {
            let failed = if kind.short_count > 0 {
                unknown.short_count
            } else {
                unknown.count
            };
            if failed == 0 {
                return String::new();
            }
            format!(
                "; also unknown commands ({}), which may be the values of malformed requests",
                count(failed)
            )
        }
        _ => String::new(),
    }
}

/// Whether a kind gets a diagnosis of its own. Routine timeouts and the consequences of another kind do not.
fn is_reported(metrics: &ServerMetrics, failures: &FailureMetrics, kind: &KindMetrics) -> bool {
    match kind.kind {
        FailureKind::Unused => false,
        FailureKind::Idle => causes_reconnects(metrics, kind),
        FailureKind::UnknownCommand => !follows_malformed(failures, kind),
        _ => true,
    }
}

/// Judges a kind that counts connections.
fn connection_severity(metrics: &ServerMetrics, kind: &KindMetrics) -> Severity {
    let is_harmful = match kind.kind {
        FailureKind::SlowReader => kind.count >= SLOW_READERS_MIN,
        // The same batch will fail again.
        FailureKind::BatchTooLarge => true,
        FailureKind::Idle => causes_reconnects(metrics, kind),
        // An operator has asked for these, and one command can close many connections.
        FailureKind::Killed | FailureKind::Revoked => false,
        _ => {
            kind.count >= CONNECTIONS_MIN
                && exceeds(kind.count, metrics.events[ConnectionsOpened].recent, 5)
        }
    };
    if is_harmful || is_persistent(kind) {
        Warning
    } else {
        Note
    }
}

/// Whether the check `stores` or `logins` warns about these failures. Those two also work with memcached.
fn has_other_warning(metrics: &ServerMetrics, kind: FailureKind) -> bool {
    (kind == FailureKind::OutOfMemory && metrics.events[StoreNoMemory].recent > 0)
        || (kind == FailureKind::LoginFailed && super::clients::are_logins_failing(metrics))
}

pub(super) fn failures(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(failures) = &metrics.failures else {
        return;
    };
    let overall = overall_severity(failures);
    let is_current = is_notable(failures.short);
    let weight = |kind: &KindMetrics| {
        if is_current {
            kind.short_count
        } else {
            kind.count
        }
    };
    let window = if is_current {
        failures.short
    } else {
        failures.long
    };
    let mut kinds: Vec<&KindMetrics> = failures.kinds.iter().collect();
    kinds.retain(|kind| is_reported(metrics, failures, kind));
    kinds.sort_by_key(|kind| Reverse(weight(kind)));
    let mut is_explained = false;
    let mut occasional = Vec::new();
    for kind in kinds {
        let severity = match kind.kind.unit() {
            FailureUnit::Connection => connection_severity(metrics, kind),
            // The most frequent kind stands for all failed requests.
            FailureUnit::Request if !is_explained && overall > Note => {
                is_explained = true;
                overall
            }
            FailureUnit::Request => {
                let failed = weight(kind);
                if is_notable(FailedShare { failed, ..window }) || is_persistent(kind) {
                    Warning
                } else {
                    Note
                }
            }
        };
        if has_other_warning(metrics, kind.kind) {
            continue;
        }
        if severity == Note && kind.count < PERSISTENT_COUNT_MIN && kind.cause.is_none() {
            occasional.push(kind);
        } else {
            report_kind(metrics, failures, kind, severity, out);
        }
    }
    match occasional[..] {
        [] => {}
        [kind] => report_kind(metrics, failures, kind, Note, out),
        _ => report_occasional(failures, &occasional, out),
    }
    let failed = count(window.failed);
    let requests = count(window.requests);
    let period = duration_words(window.period_s.max(1));
    if overall > Note && !is_explained {
        report! { out, overall; "{failed} of {requests} requests failed in the last {period}, cause unexplained";
        "clients get errors instead of results"; "look up the kind of error and the client in `larder stats failures`" }
    } else if window.failed == 0 && !out.has_warning_of(CheckName::Failures) {
        report! { out, Fine; "the server returned no errors in the last {period}" }
    }
}

fn report_kind(
    metrics: &ServerMetrics,
    failures: &FailureMetrics,
    kind: &KindMetrics,
    severity: Severity,
    out: &mut Diagnoses<'_>,
) {
    let texts = texts(kind.kind);
    let seen = describe(metrics, failures, kind) + &unknown_commands_beside(failures, kind);
    let (meaning, fix) = kind.cause.map_or((texts.meaning, texts.fix), explain);
    out.add(severity, seen, meaning, fix);
}

/// Sums up several kinds with a few failures each, such as the typos of a telnet session.
fn report_occasional(failures: &FailureMetrics, kinds: &[&KindMetrics], out: &mut Diagnoses<'_>) {
    let unknown: String = kinds
        .iter()
        .map(|it| unknown_commands_beside(failures, it))
        .collect();
    let kinds = kinds
        .iter()
        .map(|it| format!("{} ({})", texts(it.kind).what, it.count));
    let kinds = kinds.collect::<Vec<_>>().join(", ");
    let period = duration_words(failures.long.period_s.max(1));
    report! { out, Note; "occasional failures in the last {period}: {kinds}{unknown}";
    "clients got an error or had to reconnect"; "if they recur, find the clients with `larder stats failures`" }
}

/// Describes the failures, as in `120 requests (12 %) were denied by an ACL in the last minute; user app, client ...`.
fn describe(metrics: &ServerMetrics, failures: &FailureMetrics, kind: &KindMetrics) -> String {
    let (failed, window) = match kind.short_count {
        0 => (kind.count, failures.long),
        failed => (failed, failures.short),
    };
    let amount = match kind.kind.unit() {
        FailureUnit::Request => {
            let share = if failed.saturating_mul(1000) < window.requests {
                "under 0.1 %".to_owned()
            } else {
                units::percent(failed as f64, window.requests as f64).unwrap_or_default()
            };
            format!(
                "{} of {} requests ({share})",
                count(failed),
                count(window.requests)
            )
        }
        FailureUnit::Connection if failed == 1 => "1 connection".to_owned(),
        FailureUnit::Connection => format!("{} connections", count(failed)),
    };
    let mut seen = texts(kind.kind).what.to_owned();
    if kind.kind == FailureKind::TooLarge
        && let Some(settings) = &metrics.settings
    {
        seen += &format!(" ({})", units::size(settings.item_size_max as f64));
    }
    if kind.kind == FailureKind::Idle
        && let Some(settings) = &metrics.settings
    {
        seen += &format!(" (-o idle_timeout={})", settings.idle_timeout_s);
    }
    seen += &format!(
        ": {amount} in the last {}",
        duration_words(window.period_s.max(1))
    );
    if kind.short_count == 0 {
        seen += &format!(", most recently {} ago", duration_words(kind.last_s));
    }
    seen + &culprits(metrics, kind.kind)
}

/// Names the user, client and key with the most failures of a kind, as text to append to an observation.
pub(super) fn culprits(metrics: &ServerMetrics, kind: FailureKind) -> String {
    let Some(kind) = metrics.failures.as_ref().and_then(|it| it.of(kind)) else {
        return String::new();
    };
    let failed = if kind.short_count > 0 {
        kind.short_count
    } else {
        kind.count
    };
    let mut parts = Vec::new();
    for (role, culprit) in [
        ("user", kind.user.as_deref().zip(kind.user_failures)),
        ("client", kind.client.as_deref().zip(kind.client_failures)),
        ("key", kind.key.as_deref().zip(kind.key_failures)),
    ] {
        let Some((name, culprit)) = culprit else {
            continue;
        };
        let others = if culprit.count < failed {
            " and others"
        } else {
            ""
        };
        parts.push(format!("{role} {name}{others}"));
    }
    if let Some(size) = kind.value_size {
        parts.push(format!("a value of {} bytes", count(size)));
    }
    if kind.client_failures.is_some() && kind.client.is_none() {
        parts.push("a user with +@admin sees the client".to_owned());
    }
    if parts.is_empty() {
        return String::new();
    }
    format!("; {}", parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::ServerSettings;
    use crate::diagnosis::examine;

    fn kind(kind: FailureKind, host: &str, count: u64, active_s: u64) -> KindMetrics {
        KindMetrics {
            kind,
            count,
            short_count: count,
            client: Some(host.to_owned()),
            client_failures: Some(CulpritMetrics {
                count,
                requests: Some(count),
                active_s,
            }),
            ..KindMetrics::default()
        }
    }

    /// The notes and warnings of this check, on a server that has accepted `opened` connections.
    fn reported(kinds: Vec<KindMetrics>, opened: u64) -> Vec<(Severity, String)> {
        let mut metrics = ServerMetrics {
            failures: Some(FailureMetrics {
                kinds,
                ..FailureMetrics::default()
            }),
            settings: Some(ServerSettings {
                idle_timeout_s: 15,
                ..ServerSettings::default()
            }),
            ..ServerMetrics::default()
        };
        metrics.events[ConnectionsOpened].recent = opened;
        let all = examine(&metrics).into_iter();
        let found = all.filter(|it| it.subject == "failures" && it.severity >= Note);
        found.map(|it| (it.severity, it.seen)).collect()
    }

    #[test]
    fn a_few_failures_of_several_kinds_make_one_note() {
        let mut kinds = vec![
            kind(FailureKind::UnknownCommand, "192.0.2.7", 3, 10),
            kind(FailureKind::NonNumeric, "192.0.2.7", 1, 10),
        ];
        let found = reported(kinds.clone(), 1);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(
            found[0].1.contains("unknown commands (3), incr"),
            "{found:?}"
        );
        kinds.push(kind(FailureKind::Denied, "192.0.2.8", 100, 60));
        let severities = reported(kinds, 1).into_iter().map(|(severity, _)| severity);
        assert_eq!(severities.collect::<Vec<_>>(), [Warning, Note]);
    }

    #[test]
    fn idle_timeouts_are_a_warning_only_if_a_host_keeps_reconnecting() {
        let idle = |active_s| vec![kind(FailureKind::Idle, "192.0.2.7", 150, active_s)];
        let found = reported(idle(60), 160);
        assert_eq!(found.len(), 1, "{found:?}");
        let (severity, seen) = &found[0];
        assert_eq!(*severity, Warning);
        assert!(
            seen.contains("idle_timeout=15") && seen.contains("192.0.2.7"),
            "{seen}"
        );

        assert_eq!(reported(idle(20), 160), [], "a pool goes idle once");
        assert_eq!(reported(idle(60), 5), [], "a pool shrinks slowly");
        assert_eq!(reported(idle(60), 50_000), [], "few of many connections");
        let health_checks = kind(FailureKind::Unused, "192.0.2.7", 150, 60);
        assert_eq!(reported(vec![health_checks], 160), []);
    }

    #[test]
    fn unknown_commands_that_may_be_the_values_of_malformed_requests_are_named_with_those() {
        let with_unknown = |host, count| {
            let malformed = kind(FailureKind::Malformed, "192.0.2.7", 100, 60);
            reported(
                vec![
                    malformed,
                    kind(FailureKind::UnknownCommand, host, count, 60),
                ],
                0,
            )
        };
        let found = with_unknown("192.0.2.7", 100);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].1.starts_with("malformed requests"), "{found:?}");
        assert!(found[0].1.contains("unknown commands (100)"), "{found:?}");
        let typos = [
            FailureKind::Malformed,
            FailureKind::UnknownCommand,
            FailureKind::NonNumeric,
        ];
        let found = reported(typos.map(|typo| kind(typo, "192.0.2.7", 2, 10)).into(), 0);
        assert!(found[0].1.contains("unknown commands (2)"), "{found:?}");
        assert_eq!(with_unknown("192.0.2.8", 100).len(), 2);
        assert_eq!(with_unknown("192.0.2.7", 5000).len(), 2);
    }
}
