//! The checks before a rebalance or a dump of a cluster with replication (`--copies`).
//!
//! A rebalance pauses replication and deletes replicas. That is safe only if each running node has received its own
//! items, and if the replica nodes of a failed node have noticed its failure, so that they keep its replicas.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::client::cluster_stats::ClusterStats;
use crate::client::node_lists;
use crate::client::rebalance::replicas::ReplicationRules;
use crate::client::{Address, CliContext, ClientError, ClientResult};
use crate::cluster::Node;
use crate::cluster::replication::{CopyState, SyncTimeout};
use crate::diagnosis::metrics::cluster::{ClusterMetrics, NodeMetrics};

/// How long to wait for resyncs to finish, and for nodes to notice a failure. Progress extends it.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The replication rules of the first node that responds and has any.
pub(crate) fn rules(context: &CliContext, nodes: &[&Node]) -> ReplicationRules {
    let read = |node: &&Node| {
        context
            .ask(&node_lists::address(node), ReplicationRules::read)
            .ok()
    };
    let mut rules = nodes.iter().filter_map(read);
    rules.find(ReplicationRules::is_enabled).unwrap_or_default()
}

/// What keeps replication from being paused safely, from the least to the most serious.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Obstacle {
    /// The node has yet to notice that a peer has failed.
    UnnoticedFailure,
    /// The node is resyncing with a peer, or is about to.
    Resync,
    /// The node lacks items that exist only as replicas on a peer.
    Recovery,
}

/// Waits until a rebalance can pause replication without losing items. `running` are the reachable nodes of `list`.
pub(super) fn wait_until_settled(
    context: &CliContext,
    list: &[Node],
    running: &[&Node],
) -> ClientResult<()> {
    let begun = Instant::now();
    let mut timeout = SyncTimeout::new(SETTLE_TIMEOUT);
    loop {
        let mut worst = None;
        let mut progress = 0_u64;
        for node in running {
            let mut connection = context.connect_to(&node_lists::address(node))?;
            let cluster = ClusterStats::read_if_any(&mut connection)?.metrics;
            let has_list = !ReplicationRules::parse(&cluster).is_enabled()
                || node_lists::served(&mut connection)?.nodes() == list;
            let obstacle = match (has_list, cluster.source.as_str()) {
                (true, _) => obstacle(&cluster, running),
                (false, "none") => {
                    return Err(ClientError::Declined(format!(
                        "{node} lacks the node list, so its items may exist only as replicas. Run \
                         `larder cluster join '{node}'` first, or stop that node"
                    )));
                }
                // The node will get the list from etcd, a file or DNS.
                (false, _) => Some(Obstacle::Recovery),
            };
            if obstacle >= Some(Obstacle::Resync) {
                progress = progress.wrapping_add(received_count(&cluster));
            }
            worst = worst.max(obstacle.map(|obstacle| (obstacle, node)));
        }
        match worst {
            None => return Ok(()),
            Some((_, node)) if !timeout.poll_expired(begun.elapsed(), progress) => {
                context
                    .progress
                    .show(format!("{node}: waiting for replication"));
                sleep(POLL_INTERVAL);
            }
            Some((Obstacle::Recovery, node)) => {
                return Err(ClientError::Declined(format!(
                    "{node} has not received its items from the replicas yet; repeat the command when \
                     `larder cluster nodes` shows it as current"
                )));
            }
            // An overloaded cluster may never finish a resync, and must still be able to grow.
            Some((Obstacle::Resync | Obstacle::UnnoticedFailure, node)) => {
                context.warn(&format!(
                    "replication on {node} has not settled; continuing"
                ));
                return Ok(());
            }
        }
    }
}

/// Waits while a node is receiving its items from their replicas, and warns if it may still lack some.
pub(crate) fn wait_for_recovery(context: &CliContext, server: &Address) {
    let begun = Instant::now();
    let mut timeout = SyncTimeout::new(SETTLE_TIMEOUT);
    while let Ok(stats) = context.ask(server, ClusterStats::read_if_any)
        && is_recovering(&stats.metrics)
    {
        let is_filling =
            |peer: &NodeMetrics| peer.link.and_then(|link| link.state) == Some(CopyState::Filling);
        if timeout.poll_expired(begun.elapsed(), received_count(&stats.metrics))
            || !stats.metrics.nodes.iter().any(is_filling)
        {
            return context.warn(&format!(
                "{server} has not recovered its items from all replica nodes, so some may be missing"
            ));
        }
        context
            .progress
            .show(format!("{server}: waiting for its recovery"));
        sleep(POLL_INTERVAL);
    }
}

/// The keys that a node has received from its peers. They include the changes that clients make meanwhile.
fn received_count(cluster: &ClusterMetrics) -> u64 {
    let rules = cluster.replication.iter().flat_map(|it| &it.by_rule);
    rules.map(|rule| rule.received).fold(0, u64::wrapping_add)
}

fn is_recovering(cluster: &ClusterMetrics) -> bool {
    cluster.replication.as_ref().is_some_and(|it| it.recovering)
}

/// Evaluates one node's reply to `stats cluster`.
fn obstacle(cluster: &ClusterMetrics, running: &[&Node]) -> Option<Obstacle> {
    let of_peer = |peer: &NodeMetrics| {
        let is_up = running
            .iter()
            .any(|node| peer.name == node.name() && peer.port == node.port());
        match peer.link?.state? {
            CopyState::Filling if is_up && is_recovering(cluster) => Some(Obstacle::Recovery),
            CopyState::Filling if is_up => Some(Obstacle::Resync),
            // The peer has this node's items, which would look orphaned, and sends them once its pause has run out.
            CopyState::Paused if is_up && is_recovering(cluster) => Some(Obstacle::Resync),
            _ if is_up => None,
            CopyState::Current | CopyState::Filling => Some(Obstacle::UnnoticedFailure),
            _ => None,
        }
    };
    cluster.nodes.iter().filter_map(of_peer).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::metrics::table::parse;
    use crate::report::figures::Report;

    const RULE: &str = "copies=s:=dalli copies_unhashed_prefixes=";

    /// The obstacle on a node with these totals and a single peer.
    fn find(totals: &str, peer: &str, peer_fields: &str) -> Option<Obstacle> {
        let mut report = Report::default();
        let row = format!("node:0:name={peer} node:0:port=1 {peer_fields}");
        for field in totals.split(' ').chain(row.split(' ')) {
            let (name, value) = field.split_once('=').unwrap();
            report.add(name, value);
        }
        obstacle(&parse(&report), &[&"running||1".parse().unwrap()])
    }

    #[test]
    fn the_received_keys_of_all_rules_count_as_progress() {
        let mut report = Report::default();
        report.add("rule:0:writes", 100);
        report.add("rule:0:received", 3);
        report.add("rule:1:received", 4);
        assert_eq!(received_count(&parse(&report)), 7);
    }

    #[test]
    fn a_rebalance_waits_for_resyncs_with_running_peers() {
        let recovering = format!("{RULE} copies_recovering=yes");
        for (totals, state, expected) in [
            (RULE, "current", None),
            (RULE, "paused", None),
            (RULE, "filling", Some(Obstacle::Resync)),
            (&recovering, "filling", Some(Obstacle::Recovery)),
            (&recovering, "paused", Some(Obstacle::Resync)),
            (&recovering, "current", None),
        ] {
            let fields = format!("node:0:copies={state}");
            assert_eq!(
                find(totals, "running", &fields),
                expected,
                "{totals} {state}"
            );
        }
    }

    #[test]
    fn a_rebalance_waits_until_a_failure_is_noticed() {
        let unnoticed = Some(Obstacle::UnnoticedFailure);
        for (totals, state, behind_us, expected) in [
            (RULE, "current", 0, unnoticed),
            (RULE, "apart", 200_000, None),
        ] {
            let fields = format!("node:0:copies={state} node:0:copies_behind_us={behind_us}");
            assert_eq!(
                find(totals, "failed", &fields),
                expected,
                "{totals} {fields}"
            );
        }
    }
}
