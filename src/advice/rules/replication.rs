//! Checks that replication (`--copies`) is keeping up, and that replicas are on the nodes that clients would fail over
//! to.

use crate::advice::Severity::{Note, Warning};
use crate::advice::facts::ReplicationPeerMetrics;
use crate::advice::{Facts, Findings};
use crate::cluster::replication::{CopyState, PROOF_KEY_COUNT};
use crate::report::units::{count, duration_words};

/// Replication lag above this many seconds is reported.
const REPLICATION_LAG_MAX_S: u64 = 5;

pub(super) fn copies(facts: &Facts, out: &mut Findings<'_>) {
    let Some(copies) = &facts.copies else {
        return;
    };
    let rules = &copies.rules;
    let findings_before = out.findings.len();
    let is_late = |node: &&ReplicationPeerMetrics| node.behind_s > REPLICATION_LAG_MAX_S;
    let worst = copies
        .nodes
        .iter()
        .filter(is_late)
        .max_by_key(|node| node.state);
    if let Some(misplaced) = &copies.misplaced {
        report! { out, Warning; "clients do not use the hashing scheme that --copies {misplaced} names";
        "replicas are not on the nodes that clients fail over to, so a node failure would cause misses";
        "run `larder cluster clean --dry-run` to detect the clients' hashing scheme, and set it in --copies on all nodes" }
    } else if copies.nodes.is_empty() {
        report! { out, Note; "this node has no peers in its node list"; "--copies has no effect";
        "add nodes with `larder cluster join`, and check --advertise" }
    } else if copies
        .nodes
        .iter()
        .all(|node| node.state == Some(CopyState::Unproven))
    {
        report! { out, Note; "replication has not started: no node has seen writes to {PROOF_KEY_COUNT} keys that match {rules}";
        "replication starts once enough writes have confirmed the configured hashing scheme";
        "if your application is running, check the prefix against the output of `larder keys`" }
    }
    if let Some(node) = worst {
        behind(node, out);
    }
    if copies.skipped > 0 {
        let skipped = count(copies.skipped);
        report! { out, Note; "{skipped} values were not replicated"; "values larger than 1 MiB and values on flash have no replica";
        "keep values under 1 MiB, and under ext_item_size if you use flash" }
    }
    if out.findings.len() == findings_before {
        report! { out, Fine; "replication is healthy for {rules}" }
    }
}

fn behind(node: &ReplicationPeerMetrics, out: &mut Findings<'_>) {
    let name = &node.name;
    let time = duration_words(node.behind_s);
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
            let waiting = count(node.waiting);
            let cause = node
                .error
                .as_ref()
                .map_or(String::new(), |error| format!(": {error}"));
            report! { out, Warning; "replication lag with {name} is {time}, with {waiting} changes pending{cause}"; meaning;
            "check the peer with `larder cluster nodes`. If it is down, restart it or start a new host under its name; it resyncs automatically" }
        }
    }
}
