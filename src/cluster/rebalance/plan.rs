//! The two node lists of a rebalance, and the route of each key between them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::placement::{Client, Placement};
use crate::{Node, NodeList};

/// A position in [`Plan::nodes`].
pub type NodeIndex = usize;

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Scheme {
    pub client: Client,
    /// The key prefixes that clients do not hash.
    pub unhashed: Vec<Vec<u8>>,
    /// The prefixes of the keys that have a replica on their failover node.
    pub replicated: Vec<Vec<u8>>,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Plan {
    /// A random number that tells this run of the command from others.
    pub attempt: u64,
    pub old: NodeList,
    pub new: NodeList,
    pub scheme: Scheme,
    /// The nodes that are down, and are being removed.
    pub failed: Vec<NodeIndex>,
    /// The time within which every client picks up a new list.
    pub refresh: Duration,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct ShareId {
    pub source: NodeIndex,
    pub target: NodeIndex,
}

/// One of the two nodes of a share.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Side {
    Source,
    Target,
}

impl Side {
    pub(super) const fn other(self) -> Self {
        match self {
            Self::Source => Self::Target,
            Self::Target => Self::Source,
        }
    }
}

impl ShareId {
    pub(super) const fn node(self, side: Side) -> NodeIndex {
        match side {
            Side::Source => self.source,
            Side::Target => self.target,
        }
    }

    pub(super) const fn side_of(self, node: NodeIndex) -> Side {
        if node == self.source {
            Side::Source
        } else {
            Side::Target
        }
    }
}

/// What a node list means for a plan.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Listed {
    Old,
    New,
    /// The list has since been changed by other means.
    Other,
}

impl Plan {
    /// The nodes of both lists. Those of the old list come first.
    pub fn nodes(&self) -> Vec<Node> {
        Self::nodes_of(self.old.nodes(), self.new.nodes())
    }

    pub fn nodes_of(old: &[Node], new: &[Node]) -> Vec<Node> {
        let added = new.iter().filter(|node| !old.contains(node));
        old.iter().chain(added).cloned().collect()
    }

    /// With one node in each list, any scheme fits.
    pub(super) fn shows_scheme(&self) -> bool {
        self.old.nodes().len() > 1 || self.new.nodes().len() > 1
    }

    pub(super) fn is_same_change(&self, other: &Self) -> bool {
        self.old.nodes() == other.old.nodes() && self.new.nodes() == other.new.nodes()
    }

    /// Classifies a list that is not older than the plan. Nodes may have changed their addresses meanwhile.
    pub(super) fn classify(&self, list: &NodeList, is_published: bool) -> Listed {
        let has_names_of = |other: &NodeList| {
            let mut pairs = list.nodes().iter().zip(other.nodes());
            list.nodes().len() == other.nodes().len()
                && pairs.all(|(one, other)| one.is_same_node(other))
        };
        if list.nodes() == self.new.nodes() {
            Listed::New
        } else if list.nodes() == self.old.nodes() && is_published {
            match list.version() < self.new.version() {
                true => Listed::Old,
                false => Listed::Other,
            }
        } else if has_names_of(&self.old) {
            Listed::Old
        } else if has_names_of(&self.new) {
            Listed::New
        } else {
            Listed::Other
        }
    }
}

/// A plan, prepared for looking up keys.
#[derive(Debug)]
pub struct Routes {
    pub plan: Plan,
    pub nodes: Vec<Node>,
    old: Placement,
    new: Placement,
    /// The position in `nodes` of each node of the new list.
    targets: Vec<NodeIndex>,
}

impl Routes {
    pub fn new(plan: Plan) -> Self {
        let nodes = plan.nodes();
        let position = |node| nodes.iter().position(|other| other == node);
        let placement = |list: &NodeList| {
            Placement::new(plan.scheme.client, list.nodes(), &plan.scheme.unhashed)
        };
        Self {
            old: placement(&plan.old),
            new: placement(&plan.new),
            targets: plan.new.nodes().iter().filter_map(position).collect(),
            nodes,
            plan,
        }
    }

    pub fn old_owner(&self, key: &[u8]) -> NodeIndex {
        self.old.owner(key).expect("a list has nodes")
    }

    /// The owner of a key under the new list.
    pub fn target(&self, key: &[u8]) -> NodeIndex {
        self.targets[self.new.owner(key).expect("a list has nodes")]
    }

    /// The node from which a key moves, as `own` sees it. That is its failover node if the owner has failed, unless
    /// `own` is that owner and has returned.
    pub fn source(&self, key: &[u8], own: NodeIndex) -> Option<NodeIndex> {
        let owner = self.old_owner(key);
        if owner == own || !self.has_failed(owner) {
            return Some(owner);
        }
        if !self.plan.scheme.client.can_fail_over() && !self.is_replicated(key) {
            return None;
        }
        let stand_in = self.old.next(key, owner)?;
        (!self.has_failed(stand_in)).then_some(stand_in)
    }

    /// `None` if the key does not move from or to `own`.
    pub fn share_of(&self, key: &[u8], own: NodeIndex) -> Option<ShareId> {
        let (source, target) = (self.source(key, own)?, self.target(key));
        (source != target && (source == own || target == own)).then_some(ShareId { source, target })
    }

    /// Whether a node keeps its item when the rebalance begins. Any other item is orphaned, and may be stale.
    /// Replication looks after the replicas that the node does not gain.
    pub fn is_kept(&self, key: &[u8], own: NodeIndex) -> bool {
        self.old_owner(key) == own
            || self.is_replicated(key)
                && (self.target(key) != own || self.source(key, own) == Some(own))
    }

    /// Whether no client of the old list looks for a key on this node. Those of a failed node may look anywhere.
    pub fn is_orphaned(&self, key: &[u8], own: NodeIndex) -> bool {
        let owner = self.old_owner(key);
        let is_replica = || self.is_replicated(key) && self.old.next(key, owner) == Some(own);
        owner != own && !self.has_failed(owner) && !is_replica()
    }

    pub(super) fn is_replicated(&self, key: &[u8]) -> bool {
        let mut prefixes = self.plan.scheme.replicated.iter();
        prefixes.any(|prefix| key.starts_with(prefix))
    }

    pub fn has_failed(&self, node: NodeIndex) -> bool {
        self.plan.failed.contains(&node)
    }

    pub fn is_in_old_list(&self, node: NodeIndex) -> bool {
        node < self.plan.old.nodes().len()
    }

    pub fn is_in_new_list(&self, node: NodeIndex) -> bool {
        self.targets.contains(&node)
    }

    /// The shares from `source`. Most of them have no keys, but hashing cannot tell which.
    pub(super) fn shares_from(&self, source: NodeIndex) -> impl Iterator<Item = ShareId> {
        let targets = self.targets.iter();
        let targets =
            targets.filter(move |target| **target != source && self.is_in_old_list(source));
        targets.map(move |&target| ShareId { source, target })
    }

    /// The shares between running nodes.
    pub(super) fn shares(&self) -> impl Iterator<Item = ShareId> {
        let sources = (0..self.nodes.len()).filter(|source| !self.has_failed(*source));
        sources.flat_map(|source| self.shares_from(source))
    }
}
