//! Nodes on which clients look for a key before and after a change of the node list.

use arrayvec::ArrayVec;

use crate::cluster::Node;
use crate::cluster::placement::{Client, Placement, PlacementRules};

/// A set of indices into [`Routes::nodes`].
pub(in crate::client::rebalance) type NodeSet = ArrayVec<usize, { 2 * Client::ALL.len() + 1 }>;

pub(in crate::client::rebalance) struct Routes {
    /// The nodes of both lists.
    pub(in crate::client::rebalance) nodes: Vec<Node>,
    /// The number of nodes in the old list. They come first in `nodes`.
    old_count: usize,
    schemes: Vec<SchemeRoutes>,
}

/// One hashing scheme, applied to the old and the new list.
struct SchemeRoutes {
    old: ListPlacement,
    new: ListPlacement,
}

struct ListPlacement {
    placement: Placement,
    /// Maps an index in this list to an index in [`Routes::nodes`].
    indices: Vec<usize>,
}

impl ListPlacement {
    fn new(client: Client, unhashed: &[Vec<u8>], list: &[Node], all: &[Node]) -> Self {
        let index = |node: &Node| all.iter().position(|other| other == node).unwrap_or(0);
        Self {
            placement: Placement::new(client, list, unhashed),
            indices: list.iter().map(index).collect(),
        }
    }

    fn owner(&self, key: &[u8]) -> Option<usize> {
        self.indices.get(self.placement.owner(key)?).copied()
    }
}

impl Routes {
    pub(in crate::client::rebalance) fn new(
        rules: &PlacementRules,
        old: &[Node],
        new: &[Node],
    ) -> Self {
        let mut nodes = old.to_vec();
        nodes.extend(new.iter().filter(|node| !old.contains(node)).cloned());
        let schemes = rules.clients.iter().map(|&client| SchemeRoutes {
            old: ListPlacement::new(client, &rules.unhashed, old, &nodes),
            new: ListPlacement::new(client, &rules.unhashed, new, &nodes),
        });
        Self {
            schemes: schemes.collect(),
            nodes,
            old_count: old.len(),
        }
    }

    /// The nodes to which a key must be migrated from the node at `index`. These are the key's new owners for
    /// all hashing schemes that currently map it to that node.
    pub(in crate::client::rebalance) fn targets(&self, key: &[u8], index: usize) -> NodeSet {
        let mut targets = NodeSet::new();
        for scheme in &self.schemes {
            if scheme.old.owner(key) == Some(index)
                && let Some(target) = scheme.new.owner(key)
                && target != index
                && !targets.contains(&target)
            {
                targets.push(target);
            }
        }
        targets
    }

    /// The nodes that must hold the same value for this key as the node at `index`, including that node. Each
    /// hashing scheme pairs the key's old owner with its new owner, and pairs that share a node are merged.
    pub(in crate::client::rebalance) fn linked(&self, key: &[u8], index: usize) -> NodeSet {
        let schemes = self.schemes.iter();
        let pairs: ArrayVec<_, { Client::ALL.len() }> = schemes
            .filter_map(|scheme| Some((scheme.old.owner(key)?, scheme.new.owner(key)?)))
            .collect();
        let mut linked = NodeSet::from_iter([index]);
        // Every iteration except the last adds one node.
        loop {
            let next = pairs.iter().find_map(|(old, new)| {
                match (linked.contains(old), linked.contains(new)) {
                    (true, false) => Some(*new),
                    (false, true) => Some(*old),
                    _ => None,
                }
            });
            let Some(next) = next else { return linked };
            linked.push(next);
        }
    }

    pub(in crate::client::rebalance) fn is_in_old_list(&self, index: usize) -> bool {
        index < self.old_count
    }

    pub(in crate::client::rebalance) fn is_in_new_list(&self, index: usize) -> bool {
        let mut schemes = self.schemes.iter();
        schemes.any(|scheme| scheme.new.indices.contains(&index))
    }

    pub(in crate::client::rebalance) fn is_old_owner(&self, key: &[u8], index: usize) -> bool {
        let mut schemes = self.schemes.iter();
        schemes.any(|scheme| scheme.old.owner(key) == Some(index))
    }

    pub(in crate::client::rebalance) fn is_new_owner(&self, key: &[u8], index: usize) -> bool {
        let mut schemes = self.schemes.iter();
        schemes.any(|scheme| scheme.new.owner(key) == Some(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(numbers: &[usize]) -> Vec<Node> {
        let node = |number| {
            format!("cache-{number}|10.0.0.{number}|11211")
                .parse()
                .unwrap()
        };
        numbers.iter().map(node).collect()
    }

    fn rules(clients: &[Client]) -> PlacementRules {
        PlacementRules {
            clients: clients.to_vec(),
            unhashed: Vec::new(),
        }
    }

    #[test]
    fn a_key_moves_from_its_old_node_to_its_new_one() {
        let old = nodes(&[1, 2, 3]);
        let new = nodes(&[1, 2, 3, 4]);
        let routes = Routes::new(&rules(&[Client::Dalli]), &old, &new);
        let mut moved = 0;
        for number in 0..1000 {
            let key = format!("user:{number}").into_bytes();
            let indices: Vec<_> = (0..4).filter(|it| routes.is_old_owner(&key, *it)).collect();
            let [from] = indices[..] else {
                panic!("one place: {indices:?}")
            };
            for index in 0..4 {
                let targets = routes.targets(&key, index);
                if targets.is_empty() {
                    continue;
                }
                assert_eq!((index, &targets[..]), (from, &[3][..]));
                assert_eq!(routes.linked(&key, 3)[..], [3, from]);
                assert!(!routes.is_new_owner(&key, from));
                moved += 1;
            }
        }
        assert!((150..350).contains(&moved), "{moved}");
    }

    #[test]
    fn keys_are_linked_across_the_nodes_of_all_hashing_schemes() {
        let old = nodes(&[1, 2]);
        let new = nodes(&[1, 2, 3]);
        let both = [Client::Dalli, Client::Gomemcache];
        let routes = Routes::new(&rules(&both), &old, &new);
        let mut all = 0;
        for number in 0..1000 {
            let key = format!("user:{number}").into_bytes();
            for index in 0..3 {
                let linked = routes.linked(&key, index);
                for &other in &linked {
                    let mut back = routes.linked(&key, other);
                    back.sort_unstable();
                    let mut linked = linked.clone();
                    linked.sort_unstable();
                    assert_eq!(back, linked);
                }
                all += usize::from(linked.len() == 3);
            }
        }
        assert!(all > 0);
    }
}
