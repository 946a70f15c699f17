//! The nodes, rules, links and keys of a simulated cluster.

use std::ops::Range;

use super::super::{CopyRule, Mode, PairMember, PairRole};
use crate::Node;
use crate::placement::{Client, Placement};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Link {
    pub(super) rule: usize,
    pub(super) primary: usize,
    pub(super) replica: usize,
}

impl Link {
    pub(super) const fn has_end(self, node: usize) -> bool {
        node == self.primary || node == self.replica
    }
}

/// Nodes, rules, links and keys are identified by their position in these lists. The first link has node 0 as its
/// primary and node 1 as its replica node, and the first keys belong to it.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) nodes: Vec<Node>,
    pub(super) rules: Vec<CopyRule>,
    pub(super) links: Vec<Link>,
    /// A key starts with the letter of its rule and with a digit, so flushes can cover a rule or a part of it.
    pub(super) keys: Vec<Vec<u8>>,
    keys_per_link: usize,
    /// The nodes are a primary and a standby. Their only rule is a placeholder, and their second link has no keys.
    pub(super) is_pair: bool,
}

impl Layout {
    pub(super) fn new(node_count: usize, rule_count: usize, keys_per_link: usize) -> Self {
        let node = |index| Node::new(&format!("node{index}"), None, 11211).unwrap();
        let rule = |prefix: &str| CopyRule {
            prefix: prefix.to_owned(),
            // This scheme is cheap to compute, and it uses every pair of nodes.
            client: Client::PythonMemcached,
        };
        let mut layout = Self {
            nodes: (0..node_count).map(node).collect(),
            rules: ["a", "b"].into_iter().take(rule_count).map(rule).collect(),
            links: Vec::new(),
            keys: Vec::new(),
            keys_per_link,
            is_pair: false,
        };
        for rule in 0..rule_count {
            for primary in 0..node_count {
                for replica in (0..node_count).filter(|replica| *replica != primary) {
                    layout.add_link(Link {
                        rule,
                        primary,
                        replica,
                    });
                }
            }
        }
        layout
    }

    pub(super) fn pair(key_count: usize) -> Self {
        let key = |number| format!("a{number}").into_bytes();
        Self {
            keys: (0..key_count).map(key).collect(),
            keys_per_link: key_count,
            is_pair: true,
            ..Self::new(2, 1, 0)
        }
    }

    /// The configuration of a node that has these rules.
    pub(super) fn mode(&self, node: usize, rules: &[usize]) -> Mode {
        if self.is_pair {
            return Mode::Pair(PairMember {
                primary: self.nodes[0].clone(),
                standby: self.nodes[1].clone(),
                role: PairRole::ALL[node],
            });
        }
        Mode::Sharded {
            rules: rules.iter().map(|rule| self.rules[*rule].clone()).collect(),
            unhashed: Vec::new(),
            node: self.nodes[node].clone(),
        }
    }

    fn add_link(&mut self, link: Link) {
        let rule = &self.rules[link.rule];
        let placement = Placement::new(rule.client, &self.nodes, &[]);
        let is_on_link = |key: &Vec<u8>| {
            placement.owner(key) == Some(link.primary)
                && placement.next(key, link.primary) == Some(link.replica)
        };
        for number in 0..self.keys_per_link {
            let key = |suffix: u32| format!("{}{number}.{suffix}", rule.prefix).into_bytes();
            self.keys.extend((0..).map(key).find(is_on_link));
        }
        self.links.push(link);
    }

    pub(super) fn keys_of(&self, link: usize) -> Range<usize> {
        link * self.keys_per_link..self.keys.len().min((link + 1) * self.keys_per_link)
    }

    pub(super) const fn link_of(&self, key: usize) -> usize {
        key / self.keys_per_link
    }

    pub(super) fn ends_of(&self, key: usize) -> Link {
        self.links[self.link_of(key)]
    }

    /// The links that have this node at one end.
    pub(super) fn links_at(&self, node: usize) -> impl Iterator<Item = usize> {
        (0..self.links.len()).filter(move |link| self.links[*link].has_end(node))
    }

    pub(super) fn keys_with(&self, prefix: &[u8]) -> impl Iterator<Item = usize> {
        (0..self.keys.len()).filter(move |key| self.keys[*key].starts_with(prefix))
    }

    pub(super) fn all_rules(&self) -> Vec<usize> {
        (0..self.rules.len()).collect()
    }
}
