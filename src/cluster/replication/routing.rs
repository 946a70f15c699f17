//! Maps keys to links, for one node list.

use twox_hash::XxHash64;

use super::message::LinkName;
use super::pair::PRIMARY_POSITION;
use super::rule::CopyRule;
use crate::Node;
use crate::own_keys::is_own_key;
use crate::placement::Placement;

/// The replication rules of a node. A pair has one rule, whose prefix is empty.
#[derive(Clone, Debug)]
pub(super) struct Rules {
    /// For each rule, its prefix. The longest comes first.
    prefixes: Vec<Vec<u8>>,
    /// For each rule, the option that it comes from. Empty for a pair.
    list: Vec<CopyRule>,
    /// For each rule, its [`LinkName::rule`].
    hashes: Vec<u64>,
    /// Prefixes that clients add to keys and do not hash.
    unhashed: Vec<Vec<u8>>,
}

impl Rules {
    pub(super) fn new(mut list: Vec<CopyRule>, mut unhashed: Vec<String>) -> Self {
        list.sort_by_key(|rule| std::cmp::Reverse(rule.prefix.len()));
        unhashed.sort_unstable();
        // Other rules are not part of a rule's identity, so adding one does not disturb the replicas of the rest.
        let hash = |rule: &CopyRule| {
            let is_related = |prefix: &&String| overlap(prefix.as_bytes(), rule.prefix.as_bytes());
            let related = unhashed.iter().filter(is_related);
            let text = related.fold(rule.to_string(), |text, prefix| text + " " + prefix);
            XxHash64::oneshot(0, text.as_bytes())
        };
        Self {
            prefixes: list
                .iter()
                .map(|rule| rule.prefix.clone().into_bytes())
                .collect(),
            hashes: list.iter().map(hash).collect(),
            unhashed: unhashed.into_iter().map(String::into_bytes).collect(),
            list,
        }
    }

    pub(super) fn of_pair() -> Self {
        Self {
            prefixes: vec![Vec::new()],
            list: Vec::new(),
            hashes: vec![XxHash64::oneshot(0, b"pair")],
            unhashed: Vec::new(),
        }
    }

    pub(super) const fn is_pair(&self) -> bool {
        self.list.is_empty() && !self.prefixes.is_empty()
    }

    pub(super) const fn count(&self) -> usize {
        self.prefixes.len()
    }

    pub(super) fn prefix(&self, rule: usize) -> &[u8] {
        &self.prefixes[rule]
    }

    pub(super) fn list(&self) -> &[CopyRule] {
        &self.list
    }

    /// The index of the rule that covers a key.
    pub(super) fn of(&self, key: &[u8]) -> Option<usize> {
        // A pair's prefix is empty. glibc's `memcmp` for AVX-512 takes over 100 ns with its dangling pointer.
        let covers = |prefix: &Vec<u8>| prefix.is_empty() || key.starts_with(prefix);
        self.prefixes
            .iter()
            .position(covers)
            .filter(|_| !is_own_key(key))
    }

    /// Must not be called for the rule of a pair.
    pub(super) fn placement(&self, rule: usize, nodes: &[Node]) -> Placement {
        Placement::new(self.list[rule].client, nodes, &self.unhashed)
    }

    pub(super) fn by_hash(&self, hash: u64) -> Option<usize> {
        self.hashes.iter().position(|own| *own == hash)
    }

    /// For each rule, a hash of all that determines which node a key maps to. An address is included only if the client
    /// hashes it, so that a node can otherwise return with a new one.
    pub(super) fn list_hashes(&self, nodes: &[Node]) -> Vec<u64> {
        let hash = |rule: usize| {
            let entry = |node: &Node| {
                let label = self.list.get(rule).map(|rule| rule.client.label(node));
                format!(
                    "{}:{}={} ",
                    node.name(),
                    node.port(),
                    label.unwrap_or_default()
                )
            };
            XxHash64::oneshot(0, nodes.iter().map(entry).collect::<String>().as_bytes())
        };
        (0..self.count()).map(hash).collect()
    }
}

/// Whether some key starts with both prefixes.
pub(super) fn overlap(one: &[u8], other: &[u8]) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// This node's end of a link.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Role {
    Primary,
    Replica,
}

/// Identifies a link on this node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct LinkId {
    /// The position of the link's rule and peer in the order of [`Routing::peerings`].
    pub(super) peering: usize,
    pub(super) role: Role,
}

impl LinkId {
    /// A number below twice the number of peerings.
    pub(super) const fn index(self) -> usize {
        2 * self.peering + self.role as usize
    }
}

/// The links of a node that has peers. A *peering* is a rule and a peer. It has two links, one in either role.
#[derive(Debug)]
pub(super) struct Routing {
    pub(super) rules: Rules,
    /// For each rule. Empty for a pair.
    placements: Vec<Placement>,
    pub(super) list_hashes: Vec<u64>,
    /// The position of this node in the list.
    pub(super) own: usize,
    peer_count: usize,
}

impl Routing {
    pub(super) fn new(rules: &Rules, nodes: &[Node], own: usize) -> Self {
        let placement = |rule| rules.placement(rule, nodes);
        Self {
            placements: (0..rules.list.len()).map(placement).collect(),
            list_hashes: rules.list_hashes(nodes),
            rules: rules.clone(),
            own,
            peer_count: nodes.len() - 1,
        }
    }

    pub(super) fn peering_count(&self) -> usize {
        self.rules.count() * self.peer_count
    }

    /// The rule and the peer of each peering.
    pub(super) fn peerings(&self) -> impl Iterator<Item = (usize, usize)> {
        (0..self.peering_count()).map(|peering| self.parts(peering))
    }

    /// The rule and the peer of a peering.
    pub(super) fn parts(&self, peering: usize) -> (usize, usize) {
        let peer = peering % self.peer_count;
        (
            peering / self.peer_count,
            peer + usize::from(peer >= self.own),
        )
    }

    /// Returns `None` unless `peer` is the position of another node.
    pub(super) fn peering(&self, rule: usize, peer: usize) -> Option<usize> {
        let is_peer = peer != self.own && peer <= self.peer_count && rule < self.rules.count();
        is_peer.then(|| rule * self.peer_count + peer - usize::from(peer > self.own))
    }

    pub(super) fn name(&self, link: LinkId) -> LinkName {
        let (rule, peer) = self.parts(link.peering);
        let (primary, replica) = match link.role {
            Role::Primary => (self.own, peer),
            Role::Replica => (peer, self.own),
        };
        LinkName {
            rule: self.rules.hashes[rule],
            list: self.list_hashes[rule],
            primary,
            replica,
        }
    }

    /// The name under which the state of a link is saved. That of a pair stays valid if a host gets another name, but
    /// not if the nodes swap their roles.
    pub(super) fn saved_name(&self, link: LinkId) -> LinkName {
        let mut name = self.name(link);
        if self.rules.is_pair() {
            name.list = self.own as u64;
        }
        name
    }

    /// False for the link from a standby to its primary, which carries only heartbeats.
    pub(super) fn has_keys(&self, link: LinkId) -> bool {
        !self.rules.is_pair() || self.name(link).primary == PRIMARY_POSITION
    }

    /// Returns `None` if no rule covers the key, or if this node is neither its primary nor its replica node.
    pub(super) fn link_of(&self, key: &[u8]) -> Option<LinkId> {
        let rule = self.rules.of(key)?;
        let (primary, replica) = match self.placements.get(rule) {
            Some(placement) => {
                let primary = placement.owner(key)?;
                (primary, placement.next(key, primary)?)
            }
            None => (PRIMARY_POSITION, 1 - PRIMARY_POSITION),
        };
        let (role, peer) = if primary == self.own {
            (Role::Primary, replica)
        } else if replica == self.own {
            (Role::Replica, primary)
        } else {
            return None;
        };
        let peering = self.peering(rule, peer)?;
        Some(LinkId { peering, role })
    }
}
