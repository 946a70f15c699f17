//! Checks that replication (`--copies`) is keeping up, and that replicas are on the nodes that clients would fail over
//! to.

use crate::advice::Severity::{Note, Warning};
use crate::advice::metrics::ReplicationPeerMetrics;
use crate::advice::{Diagnoses, ServerMetrics};
use crate::compat::replication::{CopyState, PROOF_KEY_COUNT};
use crate::report::units::{count, duration_words};

/// Replication lag above this many seconds is reported.
const REPLICATION_LAG_MAX_S: u64 = 5;

pub(super) fn replication(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(replication) = &metrics.replication else {
        return;
    };
    let rules = &replication.rules;
    let diagnoses_before = out.diagnoses.len();
    let is_lagging = |node: &&ReplicationPeerMetrics| node.lag_s > REPLICATION_LAG_MAX_S;
    let worst = replication
        .nodes
        .iter()
        .filter(is_lagging)
        .max_by_key(|node| node.state);
    if let Some(misplaced) = &replication.misplaced {
        report! { out, Warning; "clients do not use the hashing scheme that --copies {misplaced} names";
        "replicas are not on the nodes that clients fail over to, so a node failure would cause misses";
        "run `larder cluster clean --dry-run` to detect the clients' hashing scheme, and set it in --copies on all nodes" }
    } else if replication.nodes.is_empty() {
        report! { out, Note; "this node has no peers in its node list"; "--copies has no effect";
        "add nodes with `larder cluster join`, and check --advertise" }
    } else if replication
        .nodes
        .iter()
        .all(|node| node.state == Some(CopyState::Unproven))
    {
        report! { out, Note; "replication has not started: no node has seen writes to {PROOF_KEY_COUNT} keys that match {rules}";
        "replication starts once enough writes have confirmed the configured hashing scheme";
        "if your application is running, check the prefix against the output of `larder keys`" }
    }
    if let Some(node) = worst {
        report_lag(node, out);
    }
    if replication.skipped > 0 {
        let skipped = count(replication.skipped);
        report! { out, Note; "{skipped} values were not replicated"; "values larger than 1 MiB and values on flash have no replica";
        "keep values under 1 MiB, and under ext_item_size if you use flash" }
    }
    if out.diagnoses.len() == diagnoses_before {
        report! { out, Fine; "replication is healthy for {rules}" }
    }
}

fn report_lag(node: &ReplicationPeerMetrics, out: &mut Diagnoses<'_>) {
    let name = &node.name;
    let time = duration_words(node.lag_s);
    let meaning = "if either node fails, clients get misses or stale values for its keys";
    match node.state {
        Some(CopyState::Paused) => {
            report! { out, Warning; "replication has been paused for {time} by rebalancing"; "if a node fails, its keys are misses";
            "if `larder cluster join`, `leave` or `replace` was interrupted, run it again, or run `larder cluster clean`" }
        }
        Some(CopyState::OtherSettings) => {
            report! { out, Warning; "the replication settings of {name} have differed from this node's for {time}"; "keys are not replicated between the two nodes";
            "give all nodes the same --copies, the same node list, and a version of larderd that supports replication" }
        }
        _ => {
            let pending = count(node.pending_changes);
            let cause = node
                .error
                .as_ref()
                .map_or(String::new(), |error| format!(": {error}"));
            report! { out, Warning; "replication lag with {name} is {time}, with {pending} changes pending{cause}"; meaning;
            "check the peer with `larder cluster nodes`. If it is down, restart it or start a new host under its name; it resyncs automatically" }
        }
    }
}
