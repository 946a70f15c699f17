//! Random histories in which faults overlap, and clients use whichever node is running.

use std::rc::Rc;
use std::time::Duration;

use super::super::{CopyState, FileKind, Limits, Report};
use super::cluster::{Cluster, Exit, LONG_TTL_S, TICK_MS, small_limits};
use super::layout::Layout;
use super::network::Fate;
use super::node::{Omission, Origin};
use super::pair::{PRIMARY, STANDBY};
use super::{Dice, random_layout};

const EVENT_COUNT: usize = 250;

const REPLICA_AGE_MS: u64 = 2000;

pub(super) struct Chaos {
    pub(super) cluster: Cluster,
    dice: Dice,
    /// The keys that clients use. With few keys, there are many conflicts, and with many there are overflows.
    keys: Vec<usize>,
    /// The share of requests that clients send to the replica node although the primary is running.
    failover_percent: u64,
    /// The share of events in which messages move.
    network_percent: u64,
    /// The share of the other events that are requests, and not faults.
    client_percent: u64,
}

impl Chaos {
    pub(super) fn new(seed: u64, omitted: Option<Omission>) -> Self {
        let mut dice = Dice::new(seed);
        let layout = random_layout(&mut dice);
        Self::with_layout(layout, 1, dice, omitted)
    }

    pub(super) fn of_pair(seed: u64) -> Self {
        Self::with_layout(Rc::new(Layout::pair(8)), 1, Dice::new(seed), None)
    }

    /// A history in which clients mostly use the primaries and faults are rare, so that overflows end in catch-ups.
    pub(super) fn with_overload(seed: u64, omitted: Option<Omission>) -> Self {
        let mut dice = Dice::new(seed);
        let layout = match dice.below(2) {
            0 => random_layout(&mut dice),
            _ => Rc::new(Layout::pair(8)),
        };
        let mut chaos = Self::with_layout(layout, 1, dice, omitted);
        chaos.failover_percent = chaos.dice.pick(&[0, 1, 5]);
        chaos.network_percent = chaos.dice.pick(&[50, 75]);
        chaos.client_percent = chaos.dice.pick(&[96, 100]);
        chaos.cluster.converge();
        chaos
    }

    /// A history with enough keys for scans to have several batches in flight.
    pub(super) fn with_windows(seed: u64, omitted: Option<Omission>) -> Self {
        let mut dice = Dice::new(seed);
        let layout = match dice.below(2) {
            0 => Layout::new(2, 1, 16),
            _ => Layout::pair(16),
        };
        let mut chaos = Self::with_layout(Rc::new(layout), dice.pick(&[2, 3, 6]), dice, omitted);
        chaos.keys.extend(0..16);
        chaos.network_percent = 75;
        for key in 0..16 {
            let primary = chaos.cluster.layout.ends_of(key).primary;
            chaos.cluster.set(primary, key);
        }
        chaos
    }

    fn with_layout(
        layout: Rc<Layout>,
        window_count: usize,
        mut dice: Dice,
        omitted: Option<Omission>,
    ) -> Self {
        let limits = Limits {
            stripe_count: dice.pick(&[1, 1, 2]),
            tombstone_factor: dice.pick(&[1, 2, 100]),
            batch_count: dice.pick(&[2, 2, 4]),
            simultaneous: Duration::from_millis(dice.pick(&[0, 0, 30])),
            scan_delay: Duration::from_millis(dice.pick(&[0, 20])),
            replica_age: Duration::from_millis(REPLICA_AGE_MS),
            window_count,
            ..small_limits()
        };
        // Half of the histories concentrate on one link.
        let key_count = dice.pick(&[layout.keys_of(0).len(), layout.keys.len()]);
        let keys = (0..dice.pick(&[4, 10, 30])).map(|_| dice.below(key_count));
        Self {
            keys: keys.collect(),
            cluster: Cluster::new(layout, limits, omitted),
            failover_percent: dice.pick(&[5, 30, 60]),
            network_percent: dice.pick(&[30, 60]),
            client_percent: 78,
            dice,
        }
    }

    pub(super) fn run(&mut self) -> Result<(), String> {
        for _ in 0..EVENT_COUNT {
            if self.dice.chance(self.network_percent) {
                self.move_messages();
            } else if self.dice.chance(self.client_percent) {
                for _ in 0..self.dice.pick(&[1, 1, 1, 1, 6]) {
                    self.serve_client();
                }
            } else {
                self.disturb_node();
            }
            self.cluster.check();
            self.cluster.verdict()?;
        }
        self.repair();
        self.cluster.converge();
        self.check_protection();
        self.cluster.verdict()
    }

    fn move_messages(&mut self) {
        self.cluster.wait(self.dice.pick(&[1, TICK_MS]));
        for link in 0..self.cluster.layout.links.len() {
            for _ in 0..self.dice.below(6) {
                let is_lost = self.dice.chance(2);
                let fate = if is_lost { Fate::Lost } else { Fate::Delivered };
                self.cluster.step(link, fate);
            }
            if self.dice.chance(3) {
                self.cluster.deliver_late(link);
            }
        }
    }

    fn serve_client(&mut self) {
        let cluster = &mut self.cluster;
        let key = self.dice.pick(&self.keys);
        let link = cluster.layout.ends_of(key);
        let mut nodes = [link.primary, link.replica];
        if self.dice.chance(self.failover_percent) {
            nodes.reverse();
        }
        let Some(node) = nodes.into_iter().find(|it| cluster.nodes[*it].is_running()) else {
            return;
        };
        match self.dice.below(100) {
            0..50 => drop(cluster.set(node, key)),
            50..52 => cluster.set_large(node, key),
            52..72 => cluster.delete(node, key),
            72..76 => cluster.expire(node, key),
            76..80 => drop(cluster.touch(node, key, LONG_TTL_S)),
            80..88 => drop(cluster.get(node, key)),
            88..96 => cluster.evict(node, key),
            _ => {
                let prefix = cluster.layout.keys[key][..self.dice.below(3)].to_vec();
                cluster.flush(node, &prefix);
            }
        }
    }

    fn disturb_node(&mut self) {
        let cluster = &mut self.cluster;
        let node = self.dice.below(cluster.nodes.len());
        let state = &cluster.nodes[node];
        if !state.is_up() {
            return self.start(node);
        }
        if state.is_stalled || !state.has_list || state.store.is_flush_table_full.take() {
            return cluster.resume(node);
        }
        match self.dice.below(14) {
            0 => cluster.stop(node, Exit::Crash),
            1 => cluster.stop(node, Exit::Cold),
            2 | 3 => cluster.stop(node, Exit::Saving(FileKind::Memory)),
            4 => cluster.stop(node, Exit::Saving(FileKind::Snapshot)),
            5 | 6 => cluster.save_snapshot(node),
            7 => cluster.stall(node),
            8 if self.dice.chance(25) => cluster.refuse(),
            8 => cluster.partition(node, (node + 1) % cluster.nodes.len()),
            9 if cluster.layout.is_pair => drop(cluster.promote(node)),
            10 if cluster.layout.is_pair => self.report_for_a_while(),
            9..=11 => cluster.heal(),
            12 => {
                cluster.begin(format_args!("node {node} has no room for flushes"));
                cluster.nodes[node].store.is_flush_table_full.set(true);
            }
            _ => {
                cluster.begin(format_args!("no message arrives for some time"));
                cluster.wait(self.dice.pick(&[400, REPLICA_AGE_MS + 400]));
            }
        }
    }

    /// No message arrives for as long as it takes a standby to decide, while a load balancer reports what it sees.
    fn report_for_a_while(&mut self) {
        let cluster = &mut self.cluster;
        cluster.begin(format_args!("only reports arrive for some time"));
        let drop_count = |cluster: &Cluster| {
            cluster.nodes[STANDBY]
                .engine
                .as_ref()
                .map(|it| it.counters().dropped_copies)
        };
        let before = drop_count(cluster);
        let mut report = Report {
            is_primary_up: true,
            is_standby_up: true,
        };
        for _ in 0..self.dice.pick(&[6, 28]) {
            report.is_primary_up = cluster.check_health(PRIMARY, Some(report));
            report.is_standby_up = cluster.check_health(STANDBY, Some(report));
            cluster.wait(400);
        }
        if drop_count(cluster) != before && !cluster.nodes[PRIMARY].is_ready() {
            cluster.fail(
                "the standby drops its replicas although the primary is not serving".to_owned(),
            );
        }
    }

    fn start(&mut self, node: usize) {
        let state = &self.cluster.nodes[node];
        let origin = if state.memory_file.is_some() && self.dice.chance(80) {
            Origin::MemoryFile
        } else if state.snapshot.is_some() && self.dice.chance(50) {
            Origin::Snapshot
        } else {
            Origin::Empty
        };
        if self.cluster.layout.is_pair {
            return self.cluster.start(node, origin);
        }
        let mut rules = state.rules.clone();
        if self.dice.chance(30) {
            rules = self.cluster.layout.all_rules();
            rules.retain(|_| self.dice.chance(70));
        }
        let has_list = self.dice.chance(80);
        self.cluster.start_with(node, origin, rules, has_list);
    }

    /// Ends all faults, and gives every node all rules.
    fn repair(&mut self) {
        let cluster = &mut self.cluster;
        let rules = cluster.layout.all_rules();
        cluster.heal();
        for node in 0..cluster.nodes.len() {
            cluster.nodes[node].store.is_flush_table_full.set(false);
            if cluster.nodes[node].is_up() {
                cluster.resume(node);
                if cluster.nodes[node].rules != rules {
                    cluster.stop(node, Exit::Saving(FileKind::Memory));
                }
            }
            if !cluster.nodes[node].is_up() {
                let origin = match cluster.nodes[node].memory_file {
                    Some(_) => Origin::MemoryFile,
                    None => Origin::Empty,
                };
                cluster.start_with(node, origin, rules.clone(), true);
            }
            cluster.check();
        }
    }

    /// Once the links are current, every item that clients read has an equal replica, unless a stray is in its way.
    fn check_protection(&mut self) {
        let cluster = &mut self.cluster;
        let layout = Rc::clone(&cluster.layout);
        for key in 0..layout.keys.len() {
            cluster.get(layout.ends_of(key).primary, key);
        }
        cluster.converge();
        for (key, name) in layout.keys.iter().enumerate() {
            let link = layout.ends_of(key);
            let original = cluster.nodes[link.primary].store.get(name);
            let is_protected = match (original, cluster.nodes[link.replica].store.get(name)) {
                (Some(original), None) => !original.is_replicable,
                (Some(original), Some(item)) => {
                    let is_stray = !item.stamp.is_replica && !layout.is_pair;
                    item.version == original.version || is_stray
                }
                (None, _) => true,
            };
            if !is_protected {
                cluster.fail(format!("key {key} has no equal replica"));
            }
        }
        for link in &layout.links {
            let state = cluster.state(link.primary, link.replica);
            if state != CopyState::Current || !cluster.nodes[link.primary].is_ready() {
                cluster.fail(format!("node {} is {state:?} or unready", link.primary));
            }
        }
    }
}
