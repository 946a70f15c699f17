//! Random histories of routine operations: one node at a time restarts, crashes or stalls.
//!
//! Clients use a key's primary while it answers, and otherwise the replica node. Every read must return the last
//! write, whatever would happen without replication.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::super::FileKind;
use super::cluster::{Cluster, Exit, TICK_MS, small_limits};
use super::node::{Omission, Origin};
use super::{Dice, random_layout};

const OUTAGE_COUNT: usize = 6;

pub(super) struct Routine {
    pub(super) cluster: Cluster,
    dice: Dice,
    /// The last write of each key.
    expected: Vec<Option<u64>>,
}

impl Routine {
    pub(super) fn new(seed: u64, omitted: Option<Omission>) -> Self {
        let mut dice = Dice::new(seed);
        let layout = random_layout(&mut dice);
        Self {
            expected: vec![None; layout.keys.len()],
            cluster: Cluster::new(layout, small_limits(), omitted),
            dice,
        }
    }

    pub(super) fn run(&mut self) -> Result<(), String> {
        self.cluster.converge();
        for _ in 0..OUTAGE_COUNT {
            let node = self.dice.below(self.cluster.nodes.len());
            match self.dice.below(8) {
                0 | 1 => self.restart(node, Exit::Cold, Origin::Empty),
                2 => self.restart(node, Exit::Saving(FileKind::Memory), Origin::MemoryFile),
                3 => self.restart(node, Exit::Saving(FileKind::Snapshot), Origin::Snapshot),
                4 | 5 => self.restart(node, Exit::Crash, Origin::Empty),
                6 => self.restart(node, Exit::Crash, Origin::Snapshot),
                _ => self.stall(node),
            }
            self.check_reads();
            self.cluster.verdict()?;
        }
        Ok(())
    }

    fn restart(&mut self, node: usize, exit: Exit, origin: Origin) {
        if exit == Exit::Crash {
            self.prepare_failure(node);
        } else {
            // A rolling restart waits for nothing but the readiness of the previous node.
            self.serve_up_to(2);
        }
        self.cluster.stop(node, exit);
        self.fail_over();
        // A new host may get its node list late.
        let has_list = origin != Origin::Empty || self.dice.chance(70);
        let rules = self.cluster.layout.all_rules();
        self.cluster.start_with(node, origin, rules, has_list);
        for round in 0..200 {
            if round == 3 {
                self.cluster.resume(node);
            }
            self.serve_up_to(1);
            self.cluster.round();
            // The next maintenance releases the requests whose failback has ended.
            self.cluster.wait(TICK_MS);
            if self.cluster.nodes[node].is_ready() {
                return;
            }
        }
        self.cluster
            .fail(format!("node {node} never becomes ready"));
    }

    fn stall(&mut self, node: usize) {
        self.prepare_failure(node);
        self.cluster.stall(node);
        self.fail_over();
        self.cluster.wait(500);
        self.cluster.resume(node);
        self.cluster.converge();
    }

    /// Leaves the node with an old snapshot, and all links current.
    fn prepare_failure(&mut self, node: usize) {
        self.cluster.converge();
        self.cluster.save_snapshot(node);
        for _ in 0..4 {
            self.serve_up_to(3);
            self.cluster.converge();
        }
        for key in 0..self.expected.len() {
            let link = self.cluster.layout.ends_of(key);
            if self.expected[key].is_some() && self.dice.chance(10) {
                self.cluster.evict(link.replica, key);
                self.cluster.get(link.primary, key);
            }
        }
        self.cluster.converge();
    }

    fn fail_over(&mut self) {
        for _ in 0..3 {
            self.serve_up_to(7);
            self.cluster.round();
        }
    }

    fn node_for(&self, key: usize) -> usize {
        let link = self.cluster.layout.ends_of(key);
        let primary = &self.cluster.nodes[link.primary];
        let name = &self.cluster.layout.keys[key];
        if primary.is_running() && primary.has_list && !primary.engine().must_wait(name) {
            link.primary
        } else {
            link.replica
        }
    }

    fn serve_up_to(&mut self, count_max: usize) {
        for _ in 0..self.dice.below(count_max + 1) {
            let key = self.dice.below(self.expected.len());
            let node = self.node_for(key);
            match self.dice.below(100) {
                0..73 => self.expected[key] = Some(self.cluster.set(node, key)),
                73..98 => {
                    self.cluster.delete(node, key);
                    self.expected[key] = None;
                }
                _ => self.flush(key),
            }
        }
        self.check_reads();
    }

    fn flush(&mut self, key: usize) {
        let layout = Rc::clone(&self.cluster.layout);
        let prefix = &layout.keys[key][..self.dice.pick(&[0, 2, 2])];
        let nodes: BTreeSet<_> = (0..layout.keys.len()).map(|it| self.node_for(it)).collect();
        // The flush of a primary would conflict with the writes that clients still send to the replica node.
        let is_recovering = |node: &usize| self.cluster.nodes[*node].engine().is_holding_requests();
        if nodes.iter().any(is_recovering) {
            return;
        }
        for node in nodes {
            self.cluster.flush(node, prefix);
        }
        for key in layout.keys_with(prefix) {
            self.expected[key] = None;
        }
    }

    fn check_reads(&mut self) {
        for key in 0..self.expected.len() {
            self.cluster
                .expect(self.node_for(key), key, self.expected[key]);
        }
    }
}
