//! A simulated cluster: its clock, its clients, and the processes of its nodes. `network.rs` has the links.
//!
//! Times are in milliseconds. Every operation takes one, so that no two have the same time.

use std::fmt::{self, Write};
use std::rc::Rc;
use std::time::Duration;

use super::super::dirty::ENTRY_OVERHEAD;
use super::super::{
    Change, CopyState, FileKind, Items, Limits, Mark, PromoteError, Report, SaveKind, ScanStep,
};
use super::layout::Layout;
use super::network::Network;
use super::node::{Omission, Origin, SimulatedNode};
use super::oracle::{Limitation, Oracle, Scope};
use super::store::Version;

/// The interval at which a node runs its maintenance.
pub(super) const TICK_MS: u64 = 10;

/// A time to live that outlasts every history.
pub(super) const LONG_TTL_S: u32 = 86_400;

/// Limits that a few keys and a few hundred milliseconds reach. A dirty set has room for two writes.
pub(super) fn small_limits() -> Limits {
    Limits {
        stripe_count: 1,
        dirty_size: 0,
        link_dirty_size_min: 2 * ENTRY_OVERHEAD,
        tombstone_factor: 100,
        batch_count: 2,
        window_count: 1,
        simultaneous: Duration::ZERO,
        // These histories have no load balancer, so clients can change nodes at any time.
        failover_min: Duration::ZERO,
        settling: Duration::from_millis(20),
        silence: Duration::from_millis(300),
        scan_delay: Duration::ZERO,
        refill_interval: Duration::from_millis(50),
        pause: Duration::from_millis(300),
        ..Limits::for_memory(0)
    }
}

/// How a process ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Exit {
    Crash,
    /// A graceful shutdown that saves nothing.
    Cold,
    Saving(FileKind),
}

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) layout: Rc<Layout>,
    pub(super) nodes: Vec<SimulatedNode>,
    pub(super) network: Network,
    pub(super) oracle: Oracle,
    pub(super) limits: Limits,
    omitted: Option<Omission>,
    pub(super) now: u64,
    maintained_at: u64,
    /// The first violation of an invariant.
    violation: Option<String>,
    /// A description of all events, if one is wanted.
    pub(super) trace: Option<String>,
}

impl Cluster {
    /// Starts all nodes, empty and with all rules.
    pub(super) fn new(layout: Rc<Layout>, mut limits: Limits, omitted: Option<Omission>) -> Self {
        match omitted {
            Some(Omission::Engine(safeguard)) => limits.omitted = Some(safeguard),
            Some(Omission::Mode(rule)) => limits.omitted_mode_rule = Some(rule),
            Some(Omission::DropAtStop | Omission::SnapshotWithoutReplicas) | None => {}
        }
        limits.has_snapshot_interval = true;
        let simultaneous_ms = u64::try_from(2 * limits.simultaneous.as_millis()).unwrap();
        let nodes = layout.nodes.iter().map(|_| SimulatedNode::default());
        let mut cluster = Self {
            nodes: nodes.collect(),
            network: Network::new(&layout),
            oracle: Oracle::new(&layout, simultaneous_ms),
            layout,
            limits,
            omitted,
            now: 0,
            maintained_at: 0,
            violation: None,
            trace: None,
        };
        for node in 0..cluster.nodes.len() {
            cluster.start_with(node, Origin::Empty, cluster.layout.all_rules(), true);
        }
        cluster
    }

    /// Nodes with one rule, whose links are current.
    pub(super) fn linked(
        node_count: usize,
        keys_per_link: usize,
        limits: Limits,
        omitted: Option<Omission>,
    ) -> Self {
        let layout = Rc::new(Layout::new(node_count, 1, keys_per_link));
        let mut cluster = Self::new(layout, limits, omitted);
        cluster.converge();
        cluster
    }

    /// Two linked nodes with small limits. Node 0 is the primary of the keys 0 to 4.
    pub(super) fn small_pair(omitted: Option<Omission>) -> Self {
        Self::linked(2, 5, small_limits(), omitted)
    }

    pub(super) fn log(&mut self, event: fmt::Arguments<'_>) {
        if let Some(trace) = &mut self.trace {
            writeln!(trace, "{:6} {event}", self.now).unwrap();
        }
    }

    pub(super) fn fail(&mut self, violation: String) {
        if self.violation.is_none() {
            self.log(format_args!("VIOLATION: {violation}"));
            self.violation = Some(violation);
        }
    }

    pub(super) fn check(&mut self) {
        if let Err(violation) = self.oracle.check(&self.nodes, &self.layout) {
            self.fail(violation);
        }
    }

    /// Counts it as a violation if a node has another value for a key.
    pub(super) fn expect(&mut self, node: usize, key: usize, expected: Option<u64>) {
        let value = self.value(node, key);
        if value != expected {
            self.fail(format!(
                "node {node} has key {key} = {value:?} instead of {expected:?}"
            ));
        }
    }

    pub(super) fn expect_on_both(&mut self, key: usize, expected: Option<u64>) {
        let link = self.layout.ends_of(key);
        self.expect(link.primary, key, expected);
        self.expect(link.replica, key, expected);
    }

    /// The first violation so far.
    pub(super) fn verdict(&self) -> Result<(), String> {
        self.violation.clone().map_or(Ok(()), Err)
    }

    /// What a node reports about its links with a peer.
    pub(super) fn state(&self, node: usize, peer: usize) -> CopyState {
        let node = &self.nodes[node];
        let status = node
            .engine()
            .peer_status(&self.layout.nodes[peer], node.store.now());
        status.expect("the node has this peer").state
    }

    /// Lets time pass without any message.
    pub(super) fn wait(&mut self, duration_ms: u64) {
        let end = self.now + duration_ms;
        while self.now < end {
            // The steps are too short for the nodes to take them for a stall.
            self.now = end.min(self.now + 200);
            for node in &self.nodes {
                node.store.now_ms.set(self.now);
            }
            if self.now >= self.maintained_at + TICK_MS {
                self.maintained_at = self.now;
                self.notice_silence();
                (0..self.nodes.len()).for_each(|node| self.maintain(node));
            }
        }
    }

    /// Delivers the report of a health check. Returns whether the check succeeds.
    pub(super) fn check_health(&self, node: usize, report: Option<Report>) -> bool {
        let node = &self.nodes[node];
        let take = |report| node.engine().take_report(report, node.store.now());
        node.is_running() && report.is_none_or(take) && node.is_ready()
    }

    fn maintain(&self, node: usize) {
        let node = &self.nodes[node];
        let list = &node.other_list.as_ref().unwrap_or(&self.layout.nodes)[..];
        if node.is_running() {
            let list = if node.has_list { list } else { &[] };
            node.engine().maintain(list, &node.store);
        }
    }

    /// Gives an event a millisecond of its own.
    pub(super) fn begin(&mut self, event: fmt::Arguments<'_>) {
        self.wait(1);
        self.log(event);
    }

    /// The time of the write whose value a node has for a key.
    pub(super) fn value(&self, node: usize, key: usize) -> Option<u64> {
        let item = self.nodes[node].store.get(&self.layout.keys[key]);
        item.map(|item| item.version.time)
    }

    pub(super) fn get(&mut self, node: usize, key: usize) -> Option<u64> {
        self.begin(format_args!("get {key} on node {node}"));
        let value = self.value(node, key)?;
        self.nodes[node].store.refresh(&self.layout.keys[key]);
        self.nodes[node]
            .engine()
            .report_read(&self.layout.keys[key]);
        Some(value)
    }

    /// Returns the value.
    pub(super) fn set(&mut self, node: usize, key: usize) -> u64 {
        self.set_expiring(node, key, None)
    }

    /// The oracle knows nothing of expiry, so the history must check a value with a time to live itself.
    pub(super) fn set_expiring(&mut self, node: usize, key: usize, ttl_s: Option<u32>) -> u64 {
        self.begin(format_args!("set {key} on node {node}"));
        let time = self.now;
        let name = &self.layout.keys[key];
        self.nodes[node].change(name, Change::Stored, |store| {
            store.put(name, Version { key, time }, ttl_s, Mark::None);
            Some(Change::Stored)
        });
        match ttl_s {
            None => self.nodes[node].baseline.insert(key, time),
            Some(_) => self.nodes[node].baseline.remove(&key),
        };
        self.record_change(node, key);
        time
    }

    /// Stores a value that is too large to replicate.
    pub(super) fn set_large(&mut self, node: usize, key: usize) {
        self.set(node, key);
        self.log(format_args!("the value is large"));
        let store = &self.nodes[node].store;
        store.update(&self.layout.keys[key], |item| item.is_replicable = false);
    }

    pub(super) fn delete(&mut self, node: usize, key: usize) {
        self.begin(format_args!("delete {key} on node {node}"));
        self.remove(node, key, Change::Deleted);
    }

    /// A touch with an expiry in the past.
    pub(super) fn expire(&mut self, node: usize, key: usize) {
        self.begin(format_args!("expire {key} on node {node}"));
        self.remove(node, key, Change::Touched);
    }

    /// `on_hit` is what the store reports if it finds the item.
    fn remove(&mut self, node: usize, key: usize, on_hit: Change) {
        let name = &self.layout.keys[key];
        self.nodes[node].change(name, Change::Deleted, |store| {
            let was_found = store.get(name).is_some();
            store.delete(name);
            was_found.then_some(on_hit)
        });
        self.nodes[node].baseline.remove(&key);
        self.record_change(node, key);
    }

    fn record_change(&mut self, node: usize, key: usize) {
        self.oracle.record(key, node, self.now, Scope::Key);
        let link = self.layout.ends_of(key);
        let reason = if node != link.replica {
            return;
        } else if !self.nodes[node].rules.contains(&link.rule) {
            Limitation::MissingRule
        } else if !self.nodes[node].has_list
            && self.nodes[node].has_overflowed(&self.layout.keys[key])
        {
            Limitation::OverflowWithoutList
        } else {
            return;
        };
        self.oracle.excuse_before(key, self.now, None, reason);
    }

    /// Returns the value that the touch has found.
    pub(super) fn touch(&mut self, node: usize, key: usize, ttl_s: u32) -> Option<u64> {
        self.begin(format_args!("touch {key} for {ttl_s} s on node {node}"));
        let value = self.value(node, key);
        let name = &self.layout.keys[key];
        self.nodes[node].change(name, Change::Touched, |store| {
            store.touch(name, Some(ttl_s)).then_some(Change::Touched)
        });
        if ttl_s < LONG_TTL_S {
            for node in &mut self.nodes {
                node.baseline.remove(&key);
            }
        }
        value
    }

    pub(super) fn flush(&mut self, node: usize, prefix: &[u8]) {
        let shown = prefix.escape_ascii();
        self.begin(format_args!("flush \"{shown}\" on node {node}"));
        let store = &self.nodes[node].store;
        self.nodes[node].engine().flush(prefix, store, || {
            store.flush(prefix);
            ((), true)
        });
        let layout = Rc::clone(&self.layout);
        for key in layout.keys_with(prefix) {
            self.nodes[node].baseline.remove(&key);
            let link = layout.ends_of(key);
            if node == link.primary {
                self.oracle.record(key, node, self.now, Scope::BothNodes);
            } else if node == link.replica {
                let scope = self.flush_scope(layout.link_of(key));
                self.oracle.record(key, node, self.now, scope);
                if !self.nodes[node].rules.contains(&link.rule) {
                    self.oracle
                        .excuse_before(key, self.now, None, Limitation::MissingRule);
                }
            }
        }
    }

    pub(super) fn evict(&mut self, node: usize, key: usize) {
        self.begin(format_args!("evict {key} on node {node}"));
        self.nodes[node].store.evict(&self.layout.keys[key]);
        self.nodes[node].baseline.remove(&key);
    }

    pub(super) fn save_snapshot(&mut self, node: usize) {
        self.begin(format_args!("node {node} saves a snapshot"));
        self.nodes[node].save(FileKind::Snapshot, SaveKind::Periodic, self.omitted);
    }

    /// Returns the number of promoted replicas.
    pub(super) fn promote(&mut self, node: usize) -> Result<u64, PromoteError> {
        self.begin(format_args!("promote on node {node}"));
        let engine = self.nodes[node].engine();
        let store = &self.nodes[node].store;
        let mut promotion = engine.begin_promotion(true, store.now())?;
        while engine.promote_step(&mut promotion, store) == ScanStep::More {}
        self.excuse_items_of_standby(node);
        for key in 0..self.layout.keys.len() {
            if self.nodes[node].has_overflowed(&self.layout.keys[key]) {
                self.oracle.record(key, node, self.now, Scope::Promotion);
            }
        }
        Ok(promotion.count())
    }

    fn excuse_items_of_standby(&mut self, node: usize) {
        for item in self.nodes[node].store.items.borrow().values() {
            let Version { key, time } = item.version;
            self.oracle.excuse(key, time, Limitation::KeptByStandby);
        }
    }

    pub(super) fn stall(&mut self, node: usize) {
        self.begin(format_args!("node {node} stalls"));
        self.nodes[node].is_stalled = true;
    }

    /// Ends a stall, and gives the node its list if it has none.
    pub(super) fn resume(&mut self, node: usize) {
        self.begin(format_args!("node {node} runs, and has the list"));
        self.nodes[node].is_stalled = false;
        if !std::mem::replace(&mut self.nodes[node].has_list, true) {
            self.nodes[node].disown_failover_writes(node, &self.layout);
            self.maintain(node);
        }
    }

    pub(super) fn stop(&mut self, node: usize, exit: Exit) {
        if exit != Exit::Crash {
            self.begin_shutdown(node);
        }
        self.exit(node, exit);
    }

    /// Keeps the node serving until its engine lets it stop, or a timeout expires.
    fn begin_shutdown(&mut self, node: usize) {
        self.begin(format_args!("node {node} begins to shut down"));
        self.nodes[node].engine().begin_shutdown();
        for _ in 0..100 {
            let stopping = &self.nodes[node];
            let now = stopping.store.now();
            if stopping.engine().may_stop(now) && stopping.engine().is_delivered() {
                break;
            }
            self.round();
        }
    }

    pub(super) fn exit(&mut self, node: usize, exit: Exit) {
        self.begin(format_args!("node {node} exits: {exit:?}"));
        if let Exit::Saving(kind) = exit {
            self.nodes[node].save(kind, SaveKind::Final, self.omitted);
        }
        let layout = Rc::clone(&self.layout);
        for link in layout.links_at(node) {
            let has_rule = self.nodes[node].rules.contains(&layout.links[link].rule);
            if exit != Exit::Saving(FileKind::Memory) || !has_rule {
                self.lose_changes(node, link, Limitation::LostChange);
            }
            self.disconnect(link, node);
        }
        self.nodes[node].engine = None;
        self.nodes[node].is_stalled = false;
    }

    /// Starts a node with its previous rules and with the node list.
    pub(super) fn start(&mut self, node: usize, origin: Origin) {
        self.start_with(node, origin, self.nodes[node].rules.clone(), true);
    }

    pub(super) fn start_with(
        &mut self,
        node: usize,
        origin: Origin,
        rules: Vec<usize>,
        has_list: bool,
    ) {
        self.begin(format_args!(
            "node {node} starts: {origin:?}, rules {rules:?}, has the list: {has_list}"
        ));
        let layout = Rc::clone(&self.layout);
        for link in layout.links_at(node) {
            let is_restored =
                origin == Origin::MemoryFile && rules.contains(&layout.links[link].rule);
            if self.nodes[node].memory_file.is_some() && !is_restored {
                self.lose_changes(node, link, Limitation::LostChange);
            }
        }
        if origin == Origin::Empty {
            for key in 0..layout.keys.len() {
                if node == layout.ends_of(key).primary {
                    self.oracle.abandon_undelivered(key, node);
                }
            }
        }
        let starting = &mut self.nodes[node];
        starting.rules = rules;
        starting.has_list = has_list;
        starting.start(origin, node, &layout, self.limits);
        self.maintain(node);
        if self.nodes[node].has_single_use_snapshot() {
            self.save_snapshot(node);
        }
        if layout.is_pair && node == layout.links[0].replica {
            self.excuse_items_of_standby(node);
        } else if origin == Origin::Snapshot {
            for item in self.nodes[node].store.items.borrow().values() {
                let Version { key, time } = item.version;
                if node == layout.ends_of(key).primary && self.oracle.is_superseded(key, time) {
                    self.oracle.excuse(key, time, Limitation::Snapshot);
                }
            }
        }
    }

    /// Excuses the values that a node's undelivered changes have superseded. A replica node that was not running at the
    /// time of a change has no such excuse for its replicas, because they must not survive a restart.
    pub(super) fn lose_changes(&mut self, node: usize, link: usize, reason: Limitation) {
        let replica = self.layout.links[link].replica;
        let replica_node = &self.nodes[replica];
        for key in self.layout.keys_of(link) {
            for time in self.oracle.undelivered_on(key, node) {
                let was_running =
                    node == replica || replica_node.is_up() && replica_node.started_at < time;
                let writer = (!was_running).then_some(replica);
                self.oracle.excuse_before(key, time, writer, reason);
            }
        }
    }
}
