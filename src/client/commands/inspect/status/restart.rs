//! Decides whether a node may restart now without losing replicated items.
//!
//! A node that restarts gets its items back from its peers, and drops the replicas that it holds for them. So every
//! node of its cluster or pair must have answered, and each must itself report all of its links as current. One node's
//! view is not enough: it says nothing about the links between the others, and is up to two seconds old.

use super::Node;
use crate::cluster::config_endpoint::NodeHealth;
use crate::cluster::replication::{CopyState, Membership, PairRole};
use crate::diagnosis::metrics::cluster::{ClusterMetrics, ReplicationMetrics};
use crate::diagnosis::metrics::pair::PairMetrics;

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Restart {
    Safe,
    /// All nodes are up, and none has replicated items. A restart may still empty the node.
    NotReplicated,
    Unsafe(String),
    Unknown(String),
}

impl Restart {
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Safe => "yes",
            Self::NotReplicated => "unreplicated",
            Self::Unsafe(_) => "no",
            Self::Unknown(_) => "unknown",
        }
    }

    pub(super) fn obstacle(&self) -> Option<&str> {
        match self {
            Self::Safe | Self::NotReplicated => None,
            Self::Unsafe(reason) | Self::Unknown(reason) => Some(reason),
        }
    }
}

/// Returns the answer for each node of one cluster or pair.
pub(super) fn decide(nodes: &[Node]) -> Vec<Restart> {
    let for_all = decide_for_all(nodes);
    let for_one = |node: &Node| match for_all {
        _ if node.reading.is_err() => Restart::Unknown(no_answer(node)),
        Restart::Safe => missing_replicas(node, nodes).unwrap_or(Restart::Safe),
        _ => for_all.clone(),
    };
    nodes.iter().map(for_one).collect()
}

/// Finds a peer that is in sync, but has had no room for this node's items. That peer itself may restart.
fn missing_replicas(node: &Node, nodes: &[Node]) -> Option<Restart> {
    if let Some(pair) = &node.cluster()?.pair {
        let is_short = pair.role == PairRole::Primary && pair.shortfall_s.is_some();
        let reason = "the standby holds far fewer items than the primary";
        return is_short.then(|| Restart::Unsafe(reason.to_owned()));
    }
    // Full nodes of equal size evict replicas too, but only those of items that are about to be evicted anyway.
    let limit = |node: &Node| {
        node.reading
            .as_ref()
            .map_or(0, |it| it.overview.memory_limit())
    };
    let has_evicted = |peer: &Node| {
        let replication = peer.cluster().and_then(|it| it.replication.as_ref());
        replication.is_some_and(|it| it.replicas_evicted > 0)
    };
    let peer = nodes
        .iter()
        .find(|peer| limit(peer) < limit(node) && has_evicted(peer))?;
    Some(Restart::Unknown(format!(
        "{} has less memory, and has evicted replicas",
        peer.name
    )))
}

fn no_answer(node: &Node) -> String {
    format!("{} does not answer", node.name)
}

fn decide_for_all(nodes: &[Node]) -> Restart {
    if let Some(node) = nodes.iter().find(|node| node.reading.is_err()) {
        return Restart::Unsafe(no_answer(node));
    }
    let mut reports = Vec::new();
    for node in nodes {
        let Some(cluster) = node.cluster() else {
            return Restart::Unknown(format!("{} refuses `stats cluster`", node.name));
        };
        reports.push((node, cluster));
    }
    // Causes come before their effects on the links.
    let mut reports_iter = reports.iter();
    if let Some(reason) = reports_iter.find_map(|(node, it)| disruption(&node.name, it)) {
        return Restart::Unsafe(reason);
    }
    let mut answer = Restart::NotReplicated;
    for (node, cluster) in reports {
        answer = match (&cluster.pair, &cluster.replication) {
            (Some(pair), _) => decide_in_pair(node, pair),
            (None, Some(replication)) => {
                decide_in_cluster(&node.name, cluster, replication, nodes.len())
            }
            (None, None) => continue,
        };
        if answer != Restart::Safe {
            break;
        }
    }
    answer
}

/// Describes what rules out a restart even without replication.
fn disruption(name: &str, cluster: &ClusterMetrics) -> Option<String> {
    if let Some(refusal) = cluster.refusal {
        return Some(format!("{name} refuses clients ({})", refusal.name()));
    }
    Some(match cluster.rebalance.as_deref()? {
        "running" => "a rebalance is running".to_owned(),
        _ => "a rebalance was interrupted; repeat it, or run `larder cluster clean`".to_owned(),
    })
}

fn decide_in_pair(node: &Node, pair: &PairMetrics) -> Restart {
    let name = &node.name;
    if node.member.role.as_deref() != Some(pair.role.name()) {
        return Restart::Unknown(format!("{name} answers as the {}", pair.role.name()));
    }
    match decide_for_link(name, &pair.peer, pair.state) {
        Restart::Safe if pair.is_overflowed => {
            Restart::Unsafe(format!("{name} is catching up with {}", pair.peer))
        }
        Restart::Safe if pair.role == PairRole::Primary && pair.primary_ready_s.is_none() => {
            Restart::Unsafe(format!("{name} is not ready"))
        }
        answer => answer,
    }
}

fn decide_in_cluster(
    name: &str,
    cluster: &ClusterMetrics,
    replication: &ReplicationMetrics,
    node_count: usize,
) -> Restart {
    // A node that has not received its list yet looks like this too.
    if replication.membership != Some(Membership::Member) {
        return Restart::Unsafe(format!("{name} has replication rules, but no peers"));
    }
    if cluster.nodes.len() != node_count {
        return Restart::Unknown(format!("{name} has another node list"));
    }
    if replication.recovering {
        return Restart::Unsafe(format!("{name} is recovering its items"));
    }
    let nodes = cluster.nodes.iter();
    for peer in nodes.filter(|peer| peer.state != Some(NodeHealth::Itself)) {
        let state = peer.link.and_then(|link| link.state);
        if state != Some(CopyState::Current) {
            return decide_for_link(name, &format!("{}:{}", peer.name, peer.port), state);
        }
    }
    match &replication.misplaced {
        Some(rules) => Restart::Unknown(format!(
            "clients write keys of {rules} to other nodes than the rule expects"
        )),
        None => Restart::Safe,
    }
}

fn decide_for_link(name: &str, peer: &str, state: Option<CopyState>) -> Restart {
    Restart::Unsafe(match state {
        Some(CopyState::Current) => return Restart::Safe,
        None => return Restart::Unknown(format!("{name} does not report on {peer}")),
        Some(CopyState::Filling) => format!("{name} is not yet in sync with {peer}"),
        Some(CopyState::Paused) => "a rebalance has paused replication".to_owned(),
        Some(CopyState::OtherSettings) => {
            format!("{name} and {peer} have different rules or node lists")
        }
        Some(CopyState::Apart) => format!("{name} cannot replicate to {peer}"),
    })
}
