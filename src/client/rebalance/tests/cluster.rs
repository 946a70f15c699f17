//! Nodes, clients and time of the simulation.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::LazyLock;
use std::time::Duration;

use super::Certainty;
use super::coordinator::{Exit, SimulatedCoordinator};
use super::history::{ClientWrite, DELAY_MAX, KeyHistory, number};
use super::replication::{NodeLinks, is_replicated};
use crate::client::rebalance::nodes::change_feed::Effect;
use crate::cluster::Node;
use crate::cluster::own_keys::NODE_CHANGE_RECORD;
use crate::cluster::placement::{Client, Placement};
use crate::cluster::replication::{Safeguard, Stamp};

pub(super) const NODE_COUNT: usize = 4;

const CLIENT_COUNT: usize = 4;

/// The time within which every client picks up a new list.
pub(super) const REFRESH: Duration = Duration::from_millis(150);

/// Faults are injected only during this many initial attempts at each rebalance, so that it eventually finishes.
const FAULT_COUNT: usize = 4;

/// The step limit of a rebalance. A coordinator that exceeds it is considered stuck.
const STEP_COUNT_MAX: usize = 200_000;

pub(super) const KEYS: [&str; 8] = [
    "session:1",
    "session:2",
    "session:3",
    "lock:1",
    "lock:2",
    "count:1",
    "count:2",
    "cas:1",
];

/// The owner of each key, for every node list expressed as a bit mask.
static OWNERS: LazyLock<Vec<[usize; KEYS.len()]>> = LazyLock::new(|| {
    let owners = |bits| {
        let list = listed(bits);
        let placement = Placement::new(Client::Gomemcache, &nodes(&list), &[]);
        KEYS.map(|key| list[placement.owner(key.as_bytes()).unwrap()])
    };
    // No list is empty.
    (1..1 << NODE_COUNT).map(owners).collect()
});

/// The nodes whose bits are set.
fn listed(bits: usize) -> Vec<usize> {
    (0..NODE_COUNT)
        .filter(|node| bits >> node & 1 == 1)
        .collect()
}

/// A bug injected into the migration logic, which the simulation must detect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Defect {
    OneDirection,
    SharedLock,
    UnnoticedRestart,
    UncheckedDelete,
    /// A safeguard of replication is disabled.
    Without(Safeguard),
    /// The coordinator ignores the replicas of a failed node.
    NoStandIns,
}

/// The number of random bytes that one rebalance may consume. After that every draw returns zero, which injects no
/// fault.
const CHOICE_COUNT: usize = 1000;

/// The random bytes that determine every decision in a simulation run.
pub(super) struct Choices {
    bytes: Vec<u8>,
    at: usize,
    /// The index in `bytes` at which the current rebalance's share ends.
    end: usize,
}

impl Choices {
    pub(super) fn new(bytes: &[u8]) -> Self {
        Self {
            bytes: bytes.to_vec(),
            at: 0,
            end: CHOICE_COUNT,
        }
    }

    pub(super) fn byte(&mut self) -> u8 {
        if self.at >= self.end {
            return 0;
        }
        self.at += 1;
        self.bytes.get(self.at - 1).copied().unwrap_or(0)
    }

    pub(super) fn below(&mut self, count: usize) -> usize {
        usize::from(self.byte()) % count
    }

    fn have_ended(&self) -> bool {
        self.at >= self.bytes.len()
    }
}

#[derive(Clone, Debug)]
pub(super) struct SimulatedItem {
    pub(super) value: Vec<u8>,
    pub(super) cas: u64,
    pub(super) expires: Option<Duration>,
    pub(super) stamp: Stamp,
}

pub(super) struct LoggedChange {
    pub(super) at: Duration,
    pub(super) key: Vec<u8>,
    pub(super) effect: Effect,
    /// The number of the rebalance coordinator that made the change; `None` if a client made it.
    pub(super) coordinator: Option<usize>,
}

#[derive(Default)]
pub(super) struct SimulatedNode {
    pub(super) items: BTreeMap<Vec<u8>, SimulatedItem>,
    /// The serial number of the last write.
    pub(super) serial: u64,
    /// The last CAS value that each shard has assigned.
    counted: [u64; 2],
    pub(super) entries: BTreeMap<&'static [u8], Vec<u8>>,
    pub(super) log: Vec<LoggedChange>,
    /// The time of the node's latest start, which is in the future while the node is down.
    pub(super) starts: Duration,
}

impl SimulatedNode {
    /// When the node last started; `None` if it is down at `now`.
    pub(super) fn started(&self, now: Duration) -> Option<Duration> {
        (self.starts <= now).then_some(self.starts)
    }

    pub(super) fn get(&self, key: &[u8], now: Duration) -> Option<&SimulatedItem> {
        let item = self.items.get(key)?;
        item.expires
            .is_none_or(|expires| expires > now)
            .then_some(item)
    }

    /// Stores an item with the given CAS value, or with the next value of the shard's counter.
    pub(super) fn put(
        &mut self,
        key: &[u8],
        value: Vec<u8>,
        cas: Option<u64>,
        expires: Option<Duration>,
    ) -> u64 {
        let shard = usize::from(key.iter().fold(0, |sum: u8, byte| sum.wrapping_add(*byte)) % 2);
        self.counted[shard] += 1;
        let cas = cas.unwrap_or(self.counted[shard]);
        self.serial += 1;
        let item = SimulatedItem {
            stamp: Stamp {
                serial: self.serial,
                is_replica: false,
            },
            value,
            cas,
            expires,
        };
        self.items.insert(key.to_vec(), item);
        cas
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.items.remove(key);
    }

    /// Has the effect of a prefix flush that matches no items.
    pub(super) fn raise_counters(&mut self) {
        self.counted = [self.counted[0].max(self.counted[1]) + 1; 2];
    }
}

struct SimulatedClient {
    list: Vec<usize>,
    /// When this client will next fetch the node list, if the list has changed.
    refreshes: Option<Duration>,
    /// An item that this client has read and is about to update with `cas`, and the node that it came from.
    read: Option<(usize, SimulatedItem)>,
}

pub(super) struct SimulatedCluster {
    pub(super) choices: Choices,
    pub(super) defect: Option<Defect>,
    pub(super) now: Duration,
    pub(super) nodes: Vec<SimulatedNode>,
    /// The published list, and since when.
    pub(super) list: Vec<usize>,
    published: Duration,
    clients: Vec<SimulatedClient>,
    /// The earliest time at which some client will refresh its list.
    refreshes: Duration,
    /// By index of [`KEYS`].
    pub(super) histories: [KeyHistory; KEYS.len()],
    coordinators: Vec<SimulatedCoordinator>,
    /// Coordinators whose host has dropped off the network, so that the nodes do not see their connections close.
    vanished: Vec<usize>,
    coordinator_count: usize,
    /// What the first coordinator of the latest rebalance knew about the hashing scheme.
    certainty: Certainty,
    value_count: u64,
    trace: Option<String>,
    /// The replication state of each node; empty if replication is off.
    pub(super) links: Vec<NodeLinks>,
    /// The last time at which the nodes exchanged replication messages.
    pub(super) exchanged: Duration,
    /// A failed node, from which clients fail over to the next one.
    pub(super) lost: Option<usize>,
    /// The nodes that have restarted empty during the current rebalance.
    emptied: Vec<usize>,
}

pub(super) fn nodes(list: &[usize]) -> Vec<Node> {
    static ALL: LazyLock<[Node; NODE_COUNT]> = LazyLock::new(|| {
        std::array::from_fn(|number| format!("n{number}|10.0.0.{number}|11211").parse().unwrap())
    });
    list.iter().map(|number| ALL[*number].clone()).collect()
}

impl SimulatedCluster {
    pub(super) fn new(choices: Choices, defect: Option<Defect>, is_traced: bool) -> Self {
        let list = vec![0, 1];
        let client = || SimulatedClient {
            list: list.clone(),
            refreshes: None,
            read: None,
        };
        Self {
            choices,
            defect,
            now: Duration::from_secs(1000),
            nodes: (0..NODE_COUNT).map(|_| SimulatedNode::default()).collect(),
            clients: (0..CLIENT_COUNT).map(|_| client()).collect(),
            list,
            published: Duration::ZERO,
            refreshes: Duration::MAX,
            histories: Default::default(),
            coordinators: Vec::new(),
            vanished: Vec::new(),
            coordinator_count: 0,
            certainty: Certainty::Seen,
            value_count: 0,
            trace: is_traced.then(String::new),
            links: Vec::new(),
            exchanged: Duration::ZERO,
            lost: None,
            emptied: Vec::new(),
        }
    }

    pub(super) fn trace(self) -> String {
        self.trace.unwrap_or_default()
    }

    pub(super) fn trace_event(&mut self, event: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            let ms = (self.now - Duration::from_secs(1000)).as_secs_f64() * 1e3;
            let _ = writeln!(trace, "{ms:9.2} ms  {}", event());
        }
    }

    /// Changes the list several times. Returns how often it did.
    pub(super) fn run(&mut self, change_count: usize) -> Result<usize, String> {
        for _ in 0..40 {
            self.client_step()?;
        }
        for changes in 0..change_count {
            self.choices.end = self.choices.at + CHOICE_COUNT;
            self.run_with_failover()?;
            self.choices.end = self.choices.at + CHOICE_COUNT;
            let mut target = self.list.clone();
            while target == self.list {
                let bits = 1 + self.choices.below((1 << NODE_COUNT) - 1);
                target = listed(bits);
                if self.choices.have_ended() {
                    return Ok(changes);
                }
            }
            self.fail_removed_node(&target);
            self.rebalance(&target)?;
            self.replace_failed_node();
        }
        Ok(change_count)
    }

    fn rebalance(&mut self, target: &[usize]) -> Result<(), String> {
        let certainty = match self.choices.below(8) {
            // With replication, the real coordinator refuses to start unless it knows the hashing scheme.
            0 if self.links.is_empty() => Certainty::Unknown,
            // A quiet cluster tends to stay quiet, so that a rebalance finds the duplicates of the last one.
            2..6 if self.certainty == Certainty::Unknown => Certainty::Unknown,
            1 => Certainty::Named,
            _ => Certainty::Seen,
        };
        self.certainty = certainty;
        self.begin(target, certainty)?;
        let mut attempts = 0;
        let mut steps = 0;
        let mut is_done = false;
        loop {
            steps += 1;
            if steps > STEP_COUNT_MAX {
                return Err(format!("a change to {target:?} does not end"));
            }
            if self.coordinators.is_empty() {
                // The rebalance is done, and any suspended coordinator has exited after finding that it was too late.
                if is_done && self.list == target {
                    return self.check_all();
                }
                is_done = false;
                attempts += 1;
                if attempts > 2 * FAULT_COUNT {
                    return Err(format!("no coordinator can change the list to {target:?}"));
                }
                for _ in 0..self.choices.below(20) {
                    self.client_step()?;
                }
                self.begin(target, Certainty::Seen)?;
            }
            match self.choices.byte() {
                0..200 => {
                    is_done |= matches!(self.coordinator_step()?, Some(Exit::Finished))
                        && self.list == target;
                }
                254.. if attempts < FAULT_COUNT => self.fault(target)?,
                _ => self.client_step()?,
            }
        }
    }

    fn fault(&mut self, target: &[usize]) -> Result<(), String> {
        let kind = self.choices.below(16);
        if kind < 3 && !self.has_record(None) {
            return self.client_step();
        }
        match kind {
            0 => self.kill(),
            1 => self.suspend(target)?,
            2 => {
                let other = [target.to_vec(), self.list.clone(), vec![0, 2]];
                let mut other = other[self.choices.below(3)].clone();
                if self.lost.is_some_and(|lost| other.contains(&lost)) {
                    // The real coordinator refuses a list with a failed node.
                    other = target.to_vec();
                }
                self.begin(&other, Certainty::Seen)?;
            }
            3 => self.restart(),
            _ => self.client_step()?,
        }
        Ok(())
    }

    /// Whether a listed node other than `without` has the progress record, so that an interrupted rebalance could be
    /// resumed. Also true once all clients have the new list, when no record is needed. The simulation uses this to
    /// avoid a double fault, in which both the last record and the running coordinator are lost.
    fn has_record(&self, without: Option<usize>) -> bool {
        let mut nodes = self.list.iter().filter(|node| Some(**node) != without);
        let is_over = self.now > self.published + REFRESH + DELAY_MAX;
        is_over
            || nodes.any(|node| {
                self.nodes[*node]
                    .get(NODE_CHANGE_RECORD, self.now)
                    .is_some()
            })
    }

    /// Gives all clients the new list, and checks that every key reads as a value that is allowed.
    fn check_all(&mut self) -> Result<(), String> {
        for client in &mut self.clients {
            client.list.clone_from(&self.list);
            client.refreshes = None;
            client.read = None;
        }
        self.histories.iter_mut().for_each(KeyHistory::settle);
        self.emptied.clear();
        self.now += 2 * DELAY_MAX;
        for key in 0..KEYS.len() {
            while self.is_held_back(self.node_for(0, key), key) {
                self.pass(DELAY_MAX);
            }
            self.read(0, key)?;
        }
        Ok(())
    }

    fn begin(&mut self, target: &[usize], certainty: Certainty) -> Result<(), String> {
        self.coordinator_count += 1;
        let number = self.coordinator_count;
        let mut coordinator = loop {
            match SimulatedCoordinator::begin(self, number, target, certainty) {
                Some(coordinator) => break coordinator,
                // A node is down, so the coordinator cannot start yet. Clients keep running until the node is back.
                None => self.client_step()?,
            }
        };
        coordinator.is_alone = self.coordinators.is_empty();
        for other in &mut self.coordinators {
            other.is_alone = false;
        }
        self.trace_event(|| {
            format!(
                "coordinator {number} begins, {certainty:?}: {}",
                coordinator.about()
            )
        });
        self.coordinators.push(coordinator);
        Ok(())
    }

    /// Whether the nodes still see an open connection from this coordinator.
    pub(super) fn is_connected(&self, coordinator: usize) -> bool {
        let mut running = self.coordinators.iter();
        running.any(|it| it.number == coordinator) || self.vanished.contains(&coordinator)
    }

    /// Lets a coordinator take one step. Returns its outcome if it has exited.
    fn coordinator_step(&mut self) -> Result<Option<Exit>, String> {
        self.pass(Duration::from_micros(30));
        let now = self.now;
        let mut awake = Vec::new();
        let mut next = Duration::MAX;
        for (index, coordinator) in self.coordinators.iter().enumerate() {
            next = next.min(coordinator.wakes);
            if coordinator.wakes <= now {
                awake.push(index);
            }
        }
        let index = match awake[..] {
            [] => {
                // All coordinators are asleep, so skip ahead to the next wakeup.
                self.pass(next - now);
                return Ok(None);
            }
            [only] => only,
            _ => awake[self.choices.below(awake.len())],
        };
        let mut coordinator = self.coordinators.remove(index);
        coordinator.is_suspended = false;
        match coordinator.step(self) {
            None => {
                self.coordinators.insert(index, coordinator);
                Ok(None)
            }
            Some(Exit::Finished) => {
                let number = coordinator.number;
                self.trace_event(|| format!("coordinator {number} has finished"));
                Ok(Some(Exit::Finished))
            }
            Some(Exit::Failed(reason)) => {
                let number = coordinator.number;
                self.trace_event(|| format!("coordinator {number} ends: {reason}"));
                if coordinator.is_alone && reason.contains("is running") {
                    return Err(format!("coordinator {number} waits for no other: {reason}"));
                }
                self.mark_unsettled_if_not_forwarding();
                Ok(Some(Exit::Failed(reason)))
            }
        }
    }

    pub(super) fn pass(&mut self, time: Duration) {
        self.now += time;
        self.exchange_until_now();
        if self.now < self.refreshes {
            return;
        }
        self.refreshes = Duration::MAX;
        for index in 0..self.clients.len() {
            let client = &mut self.clients[index];
            if client.refreshes.is_some_and(|at| at <= self.now) {
                client.refreshes = None;
                client.list.clone_from(&self.list);
                client.read = None;
                self.trace_event(|| format!("client {index} has the new list"));
            } else if let Some(at) = client.refreshes {
                self.refreshes = self.refreshes.min(at);
            }
        }
    }

    /// Publishes a list, which clients read later.
    pub(super) fn publish(&mut self, list: &[usize]) {
        self.list = list.to_vec();
        self.published = self.now;
        for client in &mut self.clients {
            let part = u32::try_from(self.choices.below(16)).unwrap();
            client.refreshes = Some(self.now + REFRESH * part / 16);
        }
        if self.choices.below(32) == 31 {
            // One client switches too late, so the coordinator fails and nobody forwards writes until it is repeated.
            self.clients[0].refreshes = Some(self.now + REFRESH * 3 / 2);
            for history in &mut self.histories {
                history.is_unsettled = true;
            }
        }
        self.refreshes = self.now;
        self.trace_event(|| format!("the list is {list:?}"));
    }

    /// Some clients do not have the published list yet.
    pub(super) fn is_split(&self) -> bool {
        self.clients.iter().any(|client| client.list != self.list)
    }

    fn is_forwarding(&self) -> bool {
        let mut coordinators = self.coordinators.iter();
        coordinators.any(|coordinator| coordinator.is_syncing && !coordinator.is_suspended)
    }

    /// Called when a coordinator exits or is suspended, after which writes may no longer be forwarded between nodes.
    fn mark_unsettled_if_not_forwarding(&mut self) {
        if self.now < self.published + REFRESH + DELAY_MAX && !self.is_forwarding() {
            for history in &mut self.histories {
                history.is_unsettled = true;
            }
        }
    }

    /// A coordinator was suspended between a lock check and this deletion. Its successor takes the deletion for a
    /// client's, so the key can become a miss.
    pub(super) fn record_late_deletion(&mut self, key: &[u8]) {
        if let Some(index) = KEYS.iter().position(|name| name.as_bytes() == key) {
            self.histories[index].may_be_deleted_late = true;
        }
    }

    fn kill(&mut self) {
        if !self.coordinators.is_empty() {
            let index = self.choices.below(self.coordinators.len());
            let killed = self.coordinators.remove(index).number;
            let has_vanished = self.choices.below(4) == 3;
            self.vanished.extend(has_vanished.then_some(killed));
            self.trace_event(|| {
                format!("coordinator {killed} is killed, noticed: {}", !has_vanished)
            });
            self.mark_unsettled_if_not_forwarding();
        }
    }

    /// Suspends a random coordinator. Half of the time a second coordinator is started, which can take the lock once it
    /// expires after 10 seconds.
    fn suspend(&mut self, target: &[usize]) -> Result<(), String> {
        if !self.coordinators.is_empty() {
            let index = self.choices.below(self.coordinators.len());
            let time = match self.choices.below(4) {
                0 => Duration::from_secs(1),
                1 => Duration::from_secs(100),
                _ => Duration::from_millis(10_000 + 5 * u64::from(self.choices.byte())),
            };
            let coordinator = &mut self.coordinators[index];
            if coordinator.is_storing() {
                return Ok(());
            }
            coordinator.is_suspended = true;
            coordinator.wakes = self.now + time;
            let number = coordinator.number;
            self.trace_event(|| format!("coordinator {number} is suspended for {time:?}"));
            self.mark_unsettled_if_not_forwarding();
            if self.choices.below(2) == 0 {
                self.begin(target, Certainty::Seen)?;
            }
        }
        Ok(())
    }

    /// Restarts a node, with or without its items.
    fn restart(&mut self) {
        let node_index = self.choices.below(NODE_COUNT);
        let will_continue = self
            .coordinators
            .iter()
            .any(|it| it.survives_failure_of(node_index, self));
        if !will_continue && !self.has_record(None) {
            // The restart would end the last coordinator, and no record is left from which another could resume.
            return;
        }
        if self.lost == Some(node_index) {
            if self.list.contains(&node_index) {
                // A listed node that returns while replication is paused serves stale values, as without replication.
                return;
            }
            self.lost = None;
        }
        let may_lose = will_continue || self.has_record(Some(node_index));
        let is_empty = self.choices.below(2) == 0 && may_lose && self.may_lose_items(node_index);
        let down = Duration::from_millis(1 + self.choices.below(60) as u64);
        self.trace_event(|| format!("node {node_index} is down for {down:?}, empty: {is_empty}"));
        self.emptied.extend(is_empty.then_some(node_index));
        self.stop_node(node_index, down, is_empty, |_| true);
    }

    /// Stops a node. `is_lost` selects the keys that are allowed to miss if it restarts empty.
    pub(super) fn stop_node(
        &mut self,
        node_index: usize,
        down: Duration,
        is_empty: bool,
        is_lost: fn(usize) -> bool,
    ) {
        let only_replicas = self.stop_links(node_index, is_empty);
        let node = &mut self.nodes[node_index];
        node.starts = self.now + down;
        node.entries.clear();
        if is_empty {
            node.items.clear();
            node.counted = [0; 2];
        }
        let is_changing = self.now < self.published + REFRESH + DELAY_MAX;
        let now = self.now;
        for (key, history) in self.histories.iter_mut().enumerate() {
            if is_empty && is_lost(key) || only_replicas.contains(&key) {
                history.lose(node_index, now);
            }
            history.is_unsettled |= is_changing;
        }
    }

    /// The node on which a client looks for a key.
    pub(super) fn node_for(&self, client: usize, key: usize) -> usize {
        let list = self.clients[client].list.iter();
        let bits = list.fold(0, |bits, node| bits | 1 << node);
        let owner = OWNERS[bits - 1][key];
        let list = &self.clients[client].list;
        match self.lost == Some(owner) && is_replicated(key) {
            true => *list.iter().find(|next| **next > owner).unwrap_or(&list[0]),
            false => owner,
        }
    }

    fn serves(&mut self, node_index: usize, key: usize) -> bool {
        self.nodes[node_index].started(self.now).is_some() && !self.is_held_back(node_index, key)
    }

    pub(super) fn client_step(&mut self) -> Result<(), String> {
        self.pass(Duration::from_micros(300));
        let client = self.choices.below(CLIENT_COUNT);
        let key = self.choices.below(KEYS.len());
        let action = self.choices.below(4);
        if !self.serves(self.node_for(client, key), key) {
            return Ok(());
        }
        match (KEYS[key].split(':').next(), action) {
            (Some("session"), 0) | (Some("lock"), 0) => self.read(client, key).map(drop),
            (Some("session"), 1) => {
                let value = self.new_value();
                self.write(client, key, Some(value));
                Ok(())
            }
            (Some("session"), 2) => self.touch(client, key),
            (Some("session" | "lock"), 3) => {
                self.write(client, key, None);
                Ok(())
            }
            (Some("count"), _) => {
                let next = match self.read(client, key)? {
                    Some(item) => number(&item.value).unwrap_or(0) + 1,
                    // The application rebuilds the counter from its database.
                    None => self.histories[key].settled_number(Duration::MAX) + 1,
                };
                self.write(client, key, Some(next.to_string().into_bytes()));
                Ok(())
            }
            (Some("cas"), _) => self.compare_and_set(client, key),
            // `add`.
            _ => {
                if self.read(client, key)?.is_none() {
                    let value = self.new_value();
                    self.write(client, key, Some(value));
                }
                Ok(())
            }
        }
    }

    fn new_value(&mut self) -> Vec<u8> {
        self.value_count += 1;
        format!("v{}", self.value_count).into_bytes()
    }

    /// Reads an item, and checks that the client may see it.
    fn read(&mut self, client: usize, key: usize) -> Result<Option<SimulatedItem>, String> {
        let node_index = self.node_for(client, key);
        let item = self.nodes[node_index].get(KEYS[key].as_bytes(), self.now);
        let item = item.cloned();
        let found = item.as_ref().map(|item| &item.value[..]);
        let history = &self.histories[key];
        if history.is_unsettled {
            return Ok(item);
        }
        // When two counter values conflict, the larger one wins.
        let is_right = match found.and_then(number) {
            Some(found) => found >= history.settled_number(self.now),
            None => history.allows(found, self.now),
        };
        if !is_right {
            let found = found.map(String::from_utf8_lossy);
            let writes: Vec<_> = history.writes.iter().rev().take(3).collect();
            let key = KEYS[key];
            let words = format!(
                "client {client} reads {key} on node {node_index}: {found:?}, after {writes:?}"
            );
            self.trace_event(|| words.clone());
            return Err(words);
        }
        Ok(item)
    }

    fn write(&mut self, client: usize, key: usize, value: Option<Vec<u8>>) {
        let node_index = self.node_for(client, key);
        let bytes = KEYS[key].as_bytes();
        let now = self.now;
        let effect = match &value {
            Some(value) => {
                self.nodes[node_index].put(bytes, value.clone(), None, None);
                Effect::Stored
            }
            None => {
                self.nodes[node_index].remove(bytes);
                Effect::Deleted
            }
        };
        self.log(node_index, key, effect);
        self.trace_event(|| {
            let key = KEYS[key];
            let shown = value.as_deref().map(String::from_utf8_lossy);
            format!("client {client} writes {key} on node {node_index}: {shown:?}")
        });
        let is_unwatched = self.is_split() && !self.is_forwarding();
        // An emptied node has forgotten the rebalance, so it takes a client with the old list for one that fails over.
        let looks_like_failover = is_replicated(key)
            && self.emptied.contains(&node_index)
            && self.clients[client].list != self.list
            && self.has_replicas(node_index);
        let history = &mut self.histories[key];
        history.may_get_tombstone |= looks_like_failover;
        history.is_unsettled |= is_unwatched;
        history.add(ClientWrite {
            at: now,
            node_index,
            value,
            after_miss: history.may_miss,
            is_lost: false,
        });
    }

    fn touch(&mut self, client: usize, key: usize) -> Result<(), String> {
        if self.read(client, key)?.is_some() {
            let node_index = self.node_for(client, key);
            self.log(node_index, key, Effect::Touched);
        }
        Ok(())
    }

    fn log(&mut self, node_index: usize, key: usize, effect: Effect) {
        self.mark_dirty_for_replication(node_index, KEYS[key].as_bytes(), effect);
        self.nodes[node_index].log.push(LoggedChange {
            at: self.now,
            key: KEYS[key].as_bytes().to_vec(),
            effect,
            coordinator: None,
        });
    }

    /// Runs one half of a client's `gets` and `cas` sequence. The first call reads the item, and the next call replaces
    /// it if it is unchanged.
    fn compare_and_set(&mut self, client: usize, key: usize) -> Result<(), String> {
        match self.clients[client].read.take() {
            None => {
                let node_index = self.node_for(client, key);
                match self.read(client, key)? {
                    Some(item) => self.clients[client].read = Some((node_index, item)),
                    None => {
                        let value = self.new_value();
                        self.write(client, key, Some(value));
                    }
                }
            }
            Some((node_index, read)) => {
                let item = self.nodes[node_index].get(KEYS[key].as_bytes(), self.now);
                if item.is_some_and(|item| item.cas == read.cas) {
                    // The `cas` will succeed. Check first that the value being replaced is not stale.
                    self.read(client, key)?;
                    let value = self.new_value();
                    self.write(client, key, Some(value));
                }
            }
        }
        Ok(())
    }
}

/// Random runs rarely kill the coordinator while it updates the progress record on one node after another.
#[test]
fn a_write_to_a_node_that_restarted_empty_is_noticed_whenever_the_coordinator_is_killed() {
    for step_count in 0..100 {
        let mut cluster = SimulatedCluster::new(Choices::new(&[]), None, true);
        let key = (0..KEYS.len()).find(|key| cluster.node_for(0, *key) == 0);
        let key = key.unwrap();
        // After the restart, the node assigns lower CAS values than these.
        for _ in 0..100 {
            cluster.write(0, key, Some(b"old".to_vec()));
        }
        cluster.begin(&[3], Certainty::Seen).unwrap();
        while cluster.list != [3] {
            cluster.coordinator_step().unwrap();
        }
        cluster.clients[0].refreshes = Some(cluster.now + REFRESH);
        cluster.stop_node(0, DELAY_MAX, true, |_| true);
        while !cluster.serves(0, key) {
            cluster.coordinator_step().unwrap();
        }
        for _ in 0..step_count {
            cluster.coordinator_step().unwrap();
        }
        cluster.write(0, key, Some(b"new".to_vec()));
        cluster.kill();

        cluster.begin(&[3], Certainty::Seen).unwrap();
        while cluster.coordinator_step().unwrap().is_none() {}
        assert!(cluster.check_all().is_ok(), "{}", cluster.trace());
    }
}

#[test]
fn a_restart_of_the_new_node_before_the_list_is_published_loses_no_write() {
    for step_count in 0.. {
        let mut cluster = SimulatedCluster::new(Choices::new(&[]), None, true);
        cluster.write(0, 0, Some(b"old".to_vec()));
        cluster.begin(&[3], Certainty::Seen).unwrap();
        for _ in 0..step_count {
            cluster.coordinator_step().unwrap();
        }
        if cluster.list == [3] {
            break;
        }
        cluster.stop_node(3, Duration::ZERO, true, |_| false);
        cluster.write(0, 0, Some(b"new".to_vec()));
        while cluster.coordinator_step().unwrap().is_none() {}

        cluster.begin(&[3], Certainty::Seen).unwrap();
        while cluster.coordinator_step().unwrap().is_none() {}
        assert_eq!(cluster.list, [3]);
        assert!(cluster.check_all().is_ok(), "{}", cluster.trace());
    }
}

#[test]
fn a_key_that_a_client_deletes_is_not_restored_from_a_duplicate() {
    larder_test_support::long_running!();
    for step_count in 0..400 {
        let mut cluster = SimulatedCluster::new(Choices::new(&[]), None, true);
        for key in 0..KEYS.len() {
            cluster.write(0, key, Some(b"old".to_vec()));
        }
        cluster.rebalance(&[1, 2]).unwrap();
        assert_eq!(cluster.certainty, Certainty::Unknown);

        cluster.begin(&[1], Certainty::Unknown).unwrap();
        for step in 0.. {
            cluster.coordinator_step().unwrap();
            if cluster.list == [1] {
                break;
            }
            for (key, name) in KEYS.iter().enumerate() {
                if step == step_count {
                    cluster.write(0, key, None);
                }
                let node = &cluster.nodes[cluster.node_for(0, key)];
                let is_present = node.items.contains_key(name.as_bytes());
                assert_eq!(is_present, step < step_count, "{name}\n{}", cluster.trace());
            }
        }
    }
}

#[test]
fn stale_duplicates_do_not_replace_the_items_of_a_failed_node() {
    let mut cluster = SimulatedCluster::new(Choices::new(&[]), None, true);
    let key = KEYS.iter().position(|name| *name == "lock:1").unwrap();
    cluster.write(0, key, Some(b"old".to_vec()));
    cluster.rebalance(&[1, 2]).unwrap();
    assert!(cluster.nodes[1].items.contains_key(KEYS[key].as_bytes()));
    assert_eq!(cluster.node_for(0, key), 2);
    cluster.write(0, key, None);

    cluster.nodes[2].starts = Duration::MAX;
    cluster.lost = Some(2);
    cluster.begin(&[1], Certainty::Seen).unwrap();
    while cluster.coordinator_step().unwrap().is_none() {}
    assert_eq!(cluster.list, [1]);
    assert!(cluster.check_all().is_ok(), "{}", cluster.trace());
}

/// Random runs rarely depend on this, because a rebalance also deletes the replicas that a node lists.
#[test]
fn the_simulation_finds_replicas_that_survive_a_rebalance() {
    let delete_while_paused = |defect| {
        let mut cluster =
            SimulatedCluster::new(Choices::new(&[]), defect, false).with_replication();
        assert_eq!(cluster.node_for(0, 0), 0);
        cluster.write(0, 0, Some(b"old".to_vec()));
        cluster.pass(Duration::from_secs(3));
        cluster.begin(&[0, 1, 2], Certainty::Seen).unwrap();
        while cluster.has_replicas(0) || cluster.has_replicas(1) {
            cluster.coordinator_step().unwrap();
        }
        cluster.write(0, 0, None);
        cluster.pass(2 * DELAY_MAX);
        cluster.lost = Some(0);
        cluster.read(0, 0)
    };
    assert!(delete_while_paused(None).is_ok());
    assert!(delete_while_paused(Some(Defect::Without(Safeguard::Ending))).is_err());
}
