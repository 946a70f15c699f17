//! Replication in the rebalancing simulation. Each node runs the real replication logic, and a node may fail between
//! two rebalances.

use std::cell::RefCell;
use std::time::Duration;

use super::cluster::{Defect, KEYS, NODE_COUNT, SimulatedCluster, SimulatedNode, nodes};
use super::history::DELAY_MAX;
use crate::cluster::own_keys::{NODE_CHANGE, NODE_CHANGE_RECORD, is_unfinished_record};
use crate::compat::replication::tests::node::{LastKey, item_of, next_keys, proven_copies};
use crate::compat::replication::{CopiedItem, Copies, CopyLimits, CopyState, NodeItems, SavedLink};

const PREFIXES: [&str; 2] = ["session:", "c"];

/// Time between two requests of a node.
const INTERVAL: Duration = Duration::from_millis(10);

/// The time between replication requests while nothing else happens. It is below `GAP_TIME`, so the nodes do not
/// suspect a stall.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

/// The replication state of a running node, or the state that a stopped node saved for its restart.
pub(super) enum NodeLinks {
    Running(Box<Copies<LastKey>>),
    Saved(Vec<SavedLink>),
}

impl NodeLinks {
    fn running(&self) -> Option<&Copies<LastKey>> {
        match self {
            Self::Running(replication) => Some(replication),
            Self::Saved(_) => None,
        }
    }
}

struct NodeAt<'n>(RefCell<&'n mut SimulatedNode>, Duration);

impl<'n> NodeAt<'n> {
    const fn new(node: &'n mut SimulatedNode, now: Duration) -> Self {
        Self(RefCell::new(node), now)
    }
}

impl NodeItems<LastKey> for NodeAt<'_> {
    fn read(&self, key: &[u8]) -> Option<CopiedItem> {
        self.0
            .borrow()
            .get(key, self.1)
            .map(|item| item_of(&item.value))
    }

    fn write(&self, key: &[u8], item: Option<&CopiedItem>) {
        let mut node = self.0.borrow_mut();
        match item {
            Some(item) => drop(node.put(key, item.value.clone(), None, None)),
            None => node.remove(key),
        }
    }

    fn add(&self, key: &[u8], item: &CopiedItem) {
        if self.read(key).is_none() {
            self.write(key, Some(item));
        }
    }

    fn list(&self, prefix: &[u8], last: &mut LastKey) -> Option<Vec<Vec<u8>>> {
        next_keys(self.0.borrow().items().map(|(key, _)| key), prefix, last)
    }

    fn entry(&self, name: &[u8]) -> Option<Vec<u8>> {
        self.0.borrow().entries.get(name).cloned()
    }

    fn delete_entry(&self, name: &[u8]) {
        self.0.borrow_mut().entries.remove(name);
    }

    fn now(&self) -> Duration {
        self.1
    }
}

pub(super) fn is_replicated(key: usize) -> bool {
    PREFIXES.iter().any(|prefix| KEYS[key].starts_with(prefix))
}

impl SimulatedCluster {
    pub(super) fn with_replication(mut self) -> Self {
        self.links = (0..NODE_COUNT)
            .map(|_| NodeLinks::Saved(Vec::new()))
            .collect();
        self.exchanged = self.now;
        self.exchange();
        self
    }

    fn replication(&self, node: usize) -> Option<&Copies<LastKey>> {
        self.links.get(node)?.running()
    }

    /// Runs the replication exchanges that are due up to the current time.
    pub(super) fn exchange_until_now(&mut self) {
        let now = self.now;
        while !self.links.is_empty() && self.exchanged + INTERVAL <= now {
            self.exchanged = now.min(self.exchanged + IDLE_INTERVAL);
            self.now = self.exchanged;
            self.exchange();
        }
        self.now = now;
    }

    /// Runs one round of replication. Each node does its maintenance, then sends requests to its peers until it has
    /// nothing urgent left to send.
    fn exchange(&mut self) {
        let now = self.now;
        let listed = nodes(&self.list);
        for at in 0..NODE_COUNT {
            self.start_replication(at);
            let Some(replication) = self.links[at].running() else {
                continue;
            };
            // Vary the number of steps, so that key scans can span several exchanges.
            for _ in 0..=self.choices.below(4) * 3 {
                replication.maintain(&listed, &NodeAt::new(&mut self.nodes[at], now));
            }
            for (rule, other) in
                (0..PREFIXES.len()).flat_map(|rule| (0..NODE_COUNT).map(move |other| (rule, other)))
            {
                let Ok([own, theirs]) = self.nodes.get_disjoint_mut([at, other]) else {
                    continue;
                };
                let own = NodeAt::new(own, now);
                let theirs = NodeAt::new(theirs, now);
                let node = nodes(&[other]).remove(0);
                while let Some(request) = replication.request(rule, &node, &own) {
                    let reply = self.links[other]
                        .running()
                        .map(|peer| peer.answer(request.clone(), &theirs));
                    if !replication.take_reply(&request, reply, &own) {
                        break;
                    }
                }
            }
        }
    }

    /// Starts replication on a node that has come back.
    pub(super) fn start_replication(&mut self, at: usize) {
        let Some(NodeLinks::Saved(saved)) = self.links.get_mut(at) else {
            return;
        };
        if self.nodes[at].started(self.now).is_none() {
            return;
        }
        let mut limits = CopyLimits::default();
        if let Some(Defect::Without(omitted)) = self.defect {
            limits.omitted = Some(omitted);
        }
        let random = u64::try_from(self.now.as_micros()).unwrap() << 16 | (at as u64) << 12;
        let replication = proven_copies(&nodes(&[at])[0], &PREFIXES, limits, random);
        let items = NodeAt::new(&mut self.nodes[at], self.now);
        replication.start(&nodes(&self.list), std::mem::take(saved), &items);
        self.links[at] = NodeLinks::Running(Box::new(replication));
    }

    /// Must be called when a node stops.
    pub(super) fn stop_links(&mut self, at: usize, is_empty: bool) {
        let saved = self.replication(at).map(Copies::saved);
        let Some(links) = self.links.get_mut(at) else {
            return;
        };
        if is_empty {
            *links = NodeLinks::Saved(Vec::new());
        } else if let Some(saved) = saved {
            *links = NodeLinks::Saved(saved);
        }
    }

    /// Must be called after a client or a coordinator has changed an item.
    pub(super) fn mark_dirty_for_replication(&mut self, at: usize, key: &[u8]) {
        self.start_replication(at);
        if let Some(replication) = self.links.get(at).and_then(NodeLinks::running) {
            replication.change(key, &NodeAt::new(&mut self.nodes[at], self.now), || {
                ((), true)
            });
        }
    }

    pub(super) fn has_replicas(&mut self, at: usize) -> bool {
        self.start_replication(at);
        self.replication(at)
            .is_some_and(|replication| !replication.is_paused())
    }

    /// Whether the simulation may discard this node's items. With replication on, the peers must have all of its
    /// changes first, or their stale values would come back.
    pub(super) fn may_lose_items(&self, at: usize) -> bool {
        let is_confirmed = |replication: &Copies<LastKey>| {
            let mut each = replication
                .other_nodes()
                .into_iter()
                .filter_map(|node| replication.status(&node, self.now));
            each.all(|status| status.waiting_count == 0)
        };
        self.links.is_empty() || self.replication(at).is_some_and(is_confirmed)
    }

    fn are_replicas_current(&self) -> bool {
        self.list.iter().all(|at| {
            let mut others = self.list.iter().filter(|other| *other != at);
            let state = |other| {
                Some(
                    self.replication(*at)?
                        .status(&nodes(&[other])[0], self.now)?
                        .state,
                )
            };
            others.all(|other| state(*other) == Some(CopyState::Current))
        })
    }

    /// Runs clients until the replicas are in sync. A node may then fail for a while, which must be invisible to the
    /// clients of replicated keys.
    pub(super) fn run_with_failover(&mut self) -> Result<(), String> {
        // The record of a rebalance remains on a node that was down when it finished, or after a coordinator was
        // suspended. Replication stays paused on that node until the next rebalance.
        let has_record = |node: &SimulatedNode| {
            let item = || {
                node.get(NODE_CHANGE_RECORD, self.now)
                    .map(|item| &item.value)
            };
            node.entries
                .get(NODE_CHANGE)
                .or_else(item)
                .is_some_and(|it| is_unfinished_record(it))
        };
        if self.links.is_empty() || self.choices.below(8) == 7 || self.nodes.iter().any(has_record)
        {
            return Ok(());
        }
        let until = self.now + Duration::from_secs(30);
        self.pass(2 * INTERVAL);
        while !self.are_replicas_current() {
            if self.now > until {
                return Err("replication does not resume".to_owned());
            }
            self.client_step()?;
            self.pass(INTERVAL);
        }
        self.work()?;
        if self.list.len() < 2 || self.choices.below(2) == 0 {
            return Ok(());
        }
        let dead = self.list[self.choices.below(self.list.len())];
        let is_empty = self.choices.below(2) == 0;
        // The last writes before a crash are not guaranteed to survive, so let them replicate first.
        self.pass(DELAY_MAX);
        self.trace_event(|| format!("node {dead} is lost, empty: {is_empty}"));
        self.stop_node(dead, Duration::from_millis(100), is_empty, |key| {
            !is_replicated(key)
        });
        self.lost = Some(dead);
        while !self.replication(dead).is_some_and(Copies::is_filled) {
            if self.now > until {
                return Err(format!("node {dead} does not get its items"));
            }
            self.work()?;
        }
        self.pass(DELAY_MAX);
        self.lost = None;
        self.work()
    }

    fn work(&mut self) -> Result<(), String> {
        for _ in 0..20 {
            self.client_step()?;
            self.pass(INTERVAL / 4);
        }
        Ok(())
    }
}
