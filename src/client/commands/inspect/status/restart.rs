//! Decides whether a node may restart now without losing replicated items.
//!
//! A node that restarts gets its items back from its peers, and drops the replicas that it holds for them. So every
//! node of its cluster or pair must have answered, and each must itself report all of its links as current. One node's
//! view is not enough: it says nothing about the links between the others, and is up to two seconds old.
//!
//! The peers must also have kept the replicas. If one is short of memory, `replicas.rs` measures that.

use super::super::diagnosis::collect::Reading;
use super::{Node, StatusArgs, replicas};
use crate::client::CliContext;
use crate::cluster::config_endpoint::NodeHealth;
use crate::cluster::replication::{CopyState, Membership, PairRole};
use crate::diagnosis::metrics::cluster::{ClusterMetrics, ReplicationMetrics};
use crate::diagnosis::metrics::pair::PairMetrics;
use crate::limits::COPIED_VALUE_SIZE_MAX;

/// The share of a node's replicated items that its peers may lack. A few are always on their way.
const MISSING_PERCENT_MAX: usize = 1;

/// The same for a node that evicts items itself, because full nodes do not evict the same ones.
const MISSING_PERCENT_MAX_IF_FULL: usize = 25;

/// A node that uses this share of its memory may have evicted or refused items. Compression frees up to a third.
const SHORT_PERCENT_MIN: u64 = 60;

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Restart {
    Safe,
    /// All nodes are up, and none has replicated items. A restart may still empty the node.
    NotReplicated,
    /// The node and its peers are full, and they lack up to this percentage of its items.
    SafeIfFull(usize),
    Unsafe(String),
    Unknown(String),
    /// The peers lack items, or may lack them. Unlike with the other obstacles, waiting does not help.
    Lacking(String),
    Unmeasured(String),
}

impl Restart {
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Safe | Self::SafeIfFull(_) => "yes",
            Self::NotReplicated => "unreplicated",
            Self::Unsafe(_) | Self::Lacking(_) => "no",
            Self::Unknown(_) | Self::Unmeasured(_) => "unknown",
        }
    }

    pub(super) fn obstacle(&self) -> Option<&str> {
        match self {
            Self::Safe | Self::SafeIfFull(_) | Self::NotReplicated => None,
            Self::Unsafe(reason)
            | Self::Unknown(reason)
            | Self::Lacking(reason)
            | Self::Unmeasured(reason) => Some(reason),
        }
    }

    pub(super) const fn may_improve(&self) -> bool {
        matches!(self, Self::Unsafe(_) | Self::Unknown(_))
    }
}

/// Returns the answer for each node of one cluster or pair.
pub(super) fn decide(context: &CliContext, nodes: &[Node], options: &StatusArgs) -> Vec<Restart> {
    let for_all = decide_for_all(nodes);
    let readings: Vec<_> = nodes.iter().flat_map(|it| &it.reading).collect();
    if for_all == Restart::Safe {
        return decide_by_replicas(context, nodes, &readings, options);
    }
    let for_one = |node: &Node| match node.reading {
        Ok(_) => for_all.clone(),
        Err(_) => Restart::Unknown(no_answer(node)),
    };
    nodes.iter().map(for_one).collect()
}

/// All links are current, and each node has its reading.
fn decide_by_replicas(
    context: &CliContext,
    nodes: &[Node],
    readings: &[&Reading],
    options: &StatusArgs,
) -> Vec<Restart> {
    let mut answers = vec![Restart::Safe; nodes.len()];
    let mut doubtful = Vec::new();
    for (index, reading) in readings.iter().enumerate() {
        let pair = reading.metrics.cluster.pair.as_ref();
        if pair.is_some_and(|pair| pair.role == PairRole::Standby) {
            continue;
        }
        let mut peers = (0..nodes.len()).filter(|peer| *peer != index);
        let limitation = |peer: usize| {
            let cause = hidden_loss(reading, readings[peer])?;
            Some(format!("{} {cause}", nodes[peer].name))
        };
        if let Some(reason) = peers.clone().find_map(limitation) {
            answers[index] = Restart::Unmeasured(reason);
        } else if peers.any(|peer| may_lack_replicas(readings[peer])) {
            doubtful.push(index);
        }
    }
    let percents = replicas::missing_percents(context, nodes, &doubtful, options);
    for (position, &index) in doubtful.iter().enumerate() {
        let is_full = has_evicted(readings[index]) && is_short(readings[index]);
        answers[index] = match percents.as_ref().map(|all| all[position]) {
            Ok(..=MISSING_PERCENT_MAX) => Restart::Safe,
            Ok(percent @ ..=MISSING_PERCENT_MAX_IF_FULL) if is_full => {
                Restart::SafeIfFull(percent.next_multiple_of(5))
            }
            Ok(percent) => Restart::Lacking(format!(
                "about {percent}% of the replicated items have no replica, because a peer was short of memory"
            )),
            Err(error) if error.is_connection_lost() => Restart::Unknown(error.to_string()),
            Err(error) => Restart::Unmeasured(format!(
                "a peer is short of memory, and its replicas cannot be checked: {error}"
            )),
        };
    }
    answers
}

/// Says why a peer may be unable to return items, in a way that a sample would not show.
fn hidden_loss(node: &Reading, peer: &Reading) -> Option<&'static str> {
    if replicated_size(peer) < replicated_size(node) {
        Some("has a lower -I")
    } else if peer.overview.general.number("extstore_objects_used") > 0 {
        Some("has items on flash, from where replicas are not recovered")
    } else {
        None
    }
}

/// The largest value that a node both stores and replicates.
fn replicated_size(reading: &Reading) -> u64 {
    let settings = reading.metrics.settings.as_ref();
    let size = settings.map_or(u64::MAX, |settings| settings.item_size_max);
    size.min(COPIED_VALUE_SIZE_MAX as u64)
}

fn has_evicted(reading: &Reading) -> bool {
    reading.overview.general.number("evictions") > 0
}

fn is_short(reading: &Reading) -> bool {
    let overview = &reading.overview;
    overview.memory_in_use() >= overview.memory_limit() / 100 * SHORT_PERCENT_MIN
}

fn may_lack_replicas(reading: &Reading) -> bool {
    let replication = reading.metrics.cluster.replication.as_ref();
    let settings = reading.metrics.settings.as_ref();
    has_evicted(reading)
        || is_short(reading)
        || replication.is_some_and(|it| it.replicas_evicted > 0)
        || settings.is_some_and(|it| !it.eviction)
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
    if let Some(refusal) = &cluster.refusal {
        return Some(format!("{name} refuses clients ({refusal})"));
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
