//! Checks of background work: TLS certificates, snapshots and flash.

use super::events;
use crate::diagnosis::Severity::{Critical, Note, Warning};
use crate::diagnosis::metrics::setup::{CertificateValidity, SnapshotSpace};
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_words, size};
use crate::stats::recent::RecentCounter::{
    FlashBadReads, FlashWriteErrors, SnapshotFailures, Snapshots, TlsRefreshFailures,
};

const DAY_S: u64 = 86_400;

fn expiry(certificate: &CertificateValidity, now_unix_s: i64, out: &mut Diagnoses<'_>) {
    let meaning = "clients reject a certificate once it or an intermediate in its file has expired";
    let fix = "replace the certificate file, or remove an intermediate that clients do not need, then send SIGHUP with `systemctl reload larderd`, or `kill -HUP 1` in a container";
    let left_s = certificate.ends.abs_diff(now_unix_s);
    let left = duration_words(left_s);
    if certificate.ends <= now_unix_s {
        return report! { out, Critical; "the TLS certificate expired {left} ago"; meaning; fix };
    }
    let lifetime_s = certificate.lifetime_s();
    let warning_s = certificate.warning_s();
    let critical_s = (7 * DAY_S).min(lifetime_s / 20);
    let mut seen = format!("the TLS certificate expires in {left}");
    if warning_s < 30 * DAY_S {
        seen += &format!("; its lifetime is {}", duration_words(lifetime_s));
    }
    if left_s < critical_s {
        out.add(Critical, seen, meaning, fix);
    } else if left_s < warning_s {
        out.add(Warning, seen, meaning, fix);
    } else {
        out.fine(seen);
    }
}

/// Maximum number of client certificates that a diagnosis names.
const NAMED_COUNT_MAX: usize = 3;

fn client_expiry(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let now_unix_s = metrics.general.time;
    let mut due = metrics.client_certificates.iter().filter(|it| {
        it.validity.ends < now_unix_s.saturating_add_unsigned(it.validity.warning_s())
    });
    let named = due.by_ref().take(NAMED_COUNT_MAX).map(|it| {
        let left = duration_words(it.validity.ends.abs_diff(now_unix_s));
        let expiry = if it.validity.ends > now_unix_s {
            format!("expires in {left}")
        } else {
            format!("expired {left} ago")
        };
        let others = match it.hosts {
            0 | 1 => String::new(),
            hosts => format!(", one of {} hosts that have it", count(hosts)),
        };
        let idle = duration_words(it.idle_s);
        format!(
            "the client certificate `{}` {expiry}, and was last used {idle} ago by {}{others}",
            it.subject, it.host
        )
    });
    let mut seen: Vec<String> = named.collect();
    if due.next().is_some() {
        seen.push("`larder stats recent` lists more".to_owned());
    }
    if !seen.is_empty() {
        out.add(
            Warning,
            seen.join("; "),
            "a client cannot connect once its certificate has expired",
            "renew the certificate on each host that has it, and restart the client, because its open connections still count as using the old one",
        );
    }
}

pub(super) fn certificate(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    if let Some(certificate) = &metrics.larder.certificate {
        expiry(certificate, metrics.general.time, out);
    }
    client_expiry(metrics, out);
    if metrics.events[TlsRefreshFailures].is_unresolved(metrics.general.tls_refreshed_s) {
        let failures = metrics.events[TlsRefreshFailures].describe(metrics.period_s);
        report! { out, Warning; "failed reloads of the TLS certificate: {failures}"; "the previous certificate is still in use";
        "correct the file that the log names, then send SIGHUP with `systemctl reload larderd`, or `kill -HUP 1` in a container" }
    }
}

/// The name comes from the server, and the operator pastes it into a shell.
fn shell_directory(space: &SnapshotSpace) -> &str {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-@".contains(&byte);
    if space.directory.bytes().all(is_plain) {
        &space.directory
    } else {
        "SNAPSHOT_DIRECTORY"
    }
}

/// The fix does not suggest restoring one, because its values may have been stale for months.
fn preserved_snapshots(space: &SnapshotSpace, out: &mut Diagnoses<'_>) {
    let files = space.preserved_files;
    if files == 0 {
        return;
    }
    let total = size(space.preserved_bytes as f64);
    let directory = shell_directory(space);
    out.add(
        Note,
        format!("snapshots that were not loaded completely: {files}, with {total} on disk"),
        "larderd has preserved them, but never loads them by itself; the log of each such start has the cause",
        format!("list them with `ls -l {directory}/*.not-loaded*`, and delete those that you no longer need"),
    );
}

/// The current snapshot stays until the next one is complete, so its space does not count as free.
fn snapshot_space(space: &SnapshotSpace, out: &mut Diagnoses<'_>) {
    if space.free_bytes >= space.expected_bytes {
        return;
    }
    let expected = size(space.expected_bytes as f64);
    let free = size(space.free_bytes as f64);
    let directory = shell_directory(space);
    out.add(
        Warning,
        format!("the next snapshot may need {expected}, but its disk has {free} free"),
        "if the snapshot at shutdown fails, the next start has none to load",
        format!("delete other files or enlarge the disk, until `df -h {directory}` shows more than {expected} available"),
    );
}

pub(super) fn snapshot(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    if let Some(space) = &metrics.larder.snapshot_space {
        snapshot_space(space, out);
        preserved_snapshots(space, out);
    }
    if metrics.events[SnapshotFailures].is_unresolved(metrics.events[Snapshots].last_s) {
        let failures = metrics.events[SnapshotFailures].describe(metrics.period_s);
        report! { out, Warning; "failed snapshots: {failures}"; "the snapshot at shutdown may fail too, and the next start then has none to load";
        "find the error with `journalctl -t larderd`, and check the free disk space" }
    }
}

pub(super) fn flash(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    if let Some((severity, writes)) = events(metrics, &metrics.events[FlashWriteErrors], Warning) {
        out.add(
            severity,
            format!("failed writes to flash: {writes}"),
            "values that cannot be written remain in memory, which causes evictions",
            "find the error with `journalctl -t larderd`, and check the free space on the ext_path disk",
        );
    }
    if let Some((severity, reads)) = events(metrics, &metrics.events[FlashBadReads], Warning) {
        out.add(
            severity,
            format!("failed reads from flash: {reads}"),
            "clients got misses for these values; corrupted data is a sign of a failing disk",
            "find the error with `journalctl -t larderd`, and check the health of the ext_path disk",
        );
    }
}
