//! Checks of background work: TLS certificates, snapshots, flash and the node list.

use super::events;
use crate::advice::Severity::{Critical, Warning};
use crate::advice::{Diagnoses, ServerMetrics};
use crate::report::units::duration_words;

pub(super) fn certificate(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let meaning = "clients reject an expired certificate";
    let advice = "replace the certificate file, then send SIGHUP";
    match (metrics.certificate_expired_s, metrics.certificate_days_left) {
        (Some(expired_s), _) => {
            let expired = duration_words(expired_s);
            report! { out, Critical; "the TLS certificate expired {expired} ago"; meaning; advice }
        }
        (None, None) => {}
        (None, Some(days @ ..7)) => {
            report! { out, Critical; "the TLS certificate expires in {days} days"; meaning; advice }
        }
        (None, Some(days @ 7..30)) => {
            report! { out, Warning; "the TLS certificate expires in {days} days"; meaning; advice }
        }
        (None, Some(days)) => report! { out, Fine; "the TLS certificate expires in {days} days" },
    }
    if metrics
        .tls_refresh_failures
        .is_unresolved(metrics.tls_refreshed_s)
    {
        let failures = metrics.tls_refresh_failures.describe(metrics.period_s);
        report! { out, Warning; "failed reloads of the TLS certificate: {failures}"; "the previous certificate is still in use";
        "see the log for the file name and the error" }
    }
}

pub(super) fn snapshot(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    if metrics
        .snapshot_failures
        .is_unresolved(metrics.snapshots.last_s)
    {
        let failures = metrics.snapshot_failures.describe(metrics.period_s);
        report! { out, Warning; "failed snapshots: {failures}"; "after a crash, only the items in the last successful snapshot are restored";
        "see the log for the error, and check the free disk space" }
    }
}

pub(super) fn flash(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    if let Some((severity, writes)) = events(metrics, &metrics.flash_write_errors, Warning) {
        out.add(
            severity,
            format!("failed writes to flash: {writes}"),
            "values that cannot be written remain in memory, which causes evictions",
            "see the log for the error, and check the free space on the ext_path disk",
        );
    }
    if let Some((severity, reads)) = events(metrics, &metrics.flash_bad_reads, Warning) {
        out.add(
            severity,
            format!("failed reads from flash: {reads}"),
            "clients got misses for these values; corrupted data is a sign of a failing disk",
            "see the log for the error, and check the health of the ext_path disk",
        );
    }
}

pub(super) fn cluster(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(cluster) = &metrics.cluster else {
        return;
    };
    let diagnoses_before = out.diagnoses.len();
    let nodes = cluster.nodes;
    let unreachable = cluster.unreachable;
    if let Some(error) = &cluster.source_error {
        report! { out, Warning; "cannot update the node list from its source: {error}"; "clients do not learn about added or removed nodes";
        "make sure that the source is available, and check --cluster-etcd and its credentials" }
    }
    let meaning = "clients still send requests to these nodes, and get misses";
    let advice = "find them with `larder cluster nodes`, then restart them or remove them with `larder cluster leave NAME`";
    if unreachable > 0 {
        report! { out, Critical; "{unreachable} of {nodes} nodes are unreachable from this node"; meaning; advice }
    }
    if !cluster.silent.is_empty() {
        let silent = cluster.silent.join(", ");
        report! { out, Critical; "no response from {silent}"; meaning; advice }
    }
    if cluster.versions.len() > 1 {
        let versions: Vec<String> = cluster.versions.iter().map(ToString::to_string).collect();
        let versions = versions.join(", ");
        report! { out, Warning; "nodes serve different versions of the node list: {versions}";
        "clients disagree about which node owns a key";
        "if this lasts longer than a minute, run `larder cluster join` again for one of the nodes" }
    }
    if nodes > 1 && out.diagnoses.len() == diagnoses_before {
        report! { out, Fine; "all {nodes} nodes serve the same node list" }
    }
}
