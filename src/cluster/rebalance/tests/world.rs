//! The nodes, their lists and the clock. Each tick lets everything take one step.

use std::time::Duration;

use larder_test_support::random::SeededRandom;

use super::clients::SimulatedClient;
use super::command::{Connections, Process};
use super::node::SimulatedNode;
use super::oracle::Oracle;
use crate::placement::Client;
use crate::rebalance::limits::Safeguard;
use crate::rebalance::{Limits, ListOrigin};
use crate::replication::{Failure, Pace, ScanStep};
use crate::{Node, NodeList};

pub(super) const NODE_COUNT: usize = 4;
pub(super) const KEY_COUNT: usize = 16;

/// The first letter is the kind of value: a session, a page, a number that is overwritten, a counter or a lock. The
/// last one is the position.
pub(super) const KEYS: [&[u8]; KEY_COUNT] = [
    b"s:a", b"p:b", b"c:c", b"l:d", b"s:e", b"n:f", b"c:g", b"p:h", b"s:i", b"p:j", b"c:k", b"l:l",
    b"s:m", b"n:n", b"s:o", b"p:p",
];

pub(super) const REPLICATED_PREFIX: &str = "s:";

pub(super) fn key_index(key: &[u8]) -> usize {
    usize::from(key[2] - b'a')
}

const TICK_MS: u64 = 50;

pub(super) const fn ticks(count: u64) -> Duration {
    Duration::from_millis(count * TICK_MS)
}

/// The times keep their real order, but not their ratios, so that races are frequent.
pub(super) const LIMITS: Limits = Limits {
    lag: ticks(12),
    hold: ticks(24),
    silence: ticks(36),
    takeover: ticks(50),
    dwell: ticks(1),
    busy_poll: ticks(1),
    idle_poll: ticks(2),
    heartbeat: ticks(2),
    check: ticks(5),
    round_trip: ticks(1),
    log_size: 4000,
    round_size: 400,
    batch_size: 200,
    batch_count: 4,
    omitted: None,
};

pub(super) const REFRESH: Duration = ticks(60);

/// No history takes this long.
pub(super) const TIME_MAX: Duration = ticks(5000);

/// The longest time in which a file or DNS reaches all nodes, and in which clients read the list.
const SKEW_MAX: u64 = 15;
pub(super) const POLL_MAX: u64 = 40;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Fault {
    None,
    /// A client keeps the old list for longer than `--refresh`.
    LateClient,
    Eviction,
    /// The command gets SIGINT.
    Interrupt,
    Kill,
    /// The command stops for longer than requests wait, but keeps its links.
    Stall,
    /// The command stops for long enough that another may run meanwhile.
    Suspension,
    /// The command cannot reach a node, but clients can.
    Partition,
    Freeze,
    Restart,
    /// The command is killed. Some time later a node restarts, and a printed list may arrive around that time.
    KillAndRestart,
    /// A node dies for good, and the operator removes it.
    DeadNode,
}

impl Fault {
    pub(super) const ALL: &[Self] = &[
        Self::None,
        Self::None,
        Self::LateClient,
        Self::Eviction,
        Self::Interrupt,
        Self::Kill,
        Self::Kill,
        Self::Stall,
        Self::Suspension,
        Self::Partition,
        Self::Freeze,
        Self::Restart,
        Self::KillAndRestart,
        Self::DeadNode,
    ];
}

/// The state of a node's host.
#[derive(Clone, Copy, Default)]
pub(super) struct Machine {
    pub(super) starts_at: Option<Duration>,
    pub(super) frozen_until: Duration,
    pub(super) parted_until: Duration,
    pub(super) start_count: u64,
    /// When the node reads the latest list of its source.
    list_due: Duration,
}

pub(super) struct World {
    pub(super) now: Duration,
    random: SeededRandom,
    pub(super) fault: Fault,
    pub(super) limits: Limits,
    is_traced: bool,
    pub(super) origin: ListOrigin,
    pub(super) scheme: Client,
    pub(super) replicates: bool,
    pub(super) nodes: Vec<SimulatedNode>,
    pub(super) machines: [Machine; NODE_COUNT],
    /// The list in etcd, the file or DNS.
    pub(super) source: NodeList,
    /// The nodes that the operator is willing to put there, and a printed list with the time at which that happens.
    pub(super) wanted: Vec<Node>,
    pub(super) printed: Option<(NodeList, Duration)>,
    pub(super) clients: Vec<SimulatedClient>,
    pub(super) oracle: Oracle,
    pub(super) processes: Vec<Process>,
    pub(super) connections: Connections,
    /// The number of calls by commands after which the fault strikes.
    pub(super) countdown: Option<u64>,
    /// What the fault has excused so far.
    pub(super) may_fail: bool,
    pub(super) may_lose: bool,
    pub(super) dead: Option<usize>,
    /// The values that a client has tried to overwrite during a stall.
    pub(super) doomed: Vec<(usize, u64)>,
    pub(super) failure: Option<String>,
}

impl World {
    pub(super) fn new(
        seed: u64,
        fault: Fault,
        omitted: Option<Safeguard>,
        is_traced: bool,
    ) -> Self {
        let mut random = SeededRandom::from_seed(seed);
        let limits = Limits { omitted, ..LIMITS };
        let origin = [ListOrigin::ByHand, ListOrigin::Etcd, ListOrigin::Declared][random.below(3)];
        let scheme = [
            Client::Gomemcache,
            Client::PythonMemcached,
            Client::Pymemcache,
        ][random.below(3)];
        let subnet = random.below(250);
        let node = |index| {
            format!("n{index}|10.0.{subnet}.{index}|11211")
                .parse()
                .unwrap()
        };
        let all: Vec<Node> = (0..NODE_COUNT).map(node).collect();
        let mut listed = all.clone();
        for _ in 0..=random.below(NODE_COUNT - 1) {
            listed.remove(random.below(listed.len()));
        }
        let source = NodeList::new(5, listed).unwrap();
        let mut start = |node: Node| {
            let is_listed_by_hand = origin == ListOrigin::ByHand;
            let list = match is_listed_by_hand && !source.nodes().contains(&node) {
                true => NodeList::of_one(node.clone()),
                false => source.clone(),
            };
            let offset = Duration::from_millis(random.below(5_000_000) as u64);
            let mut node = SimulatedNode::new(node, list, offset, limits);
            node.is_listed_by_hand = is_listed_by_hand;
            node
        };
        let mut world = Self {
            now: Duration::ZERO,
            nodes: all.into_iter().map(&mut start).collect(),
            replicates: random.below(4) == 0,
            random,
            fault,
            limits,
            is_traced,
            origin,
            scheme,
            machines: Default::default(),
            wanted: source.nodes().to_vec(),
            source,
            printed: None,
            clients: Vec::new(),
            oracle: Oracle::default(),
            processes: Vec::new(),
            connections: Connections::default(),
            countdown: None,
            may_fail: false,
            may_lose: fault == Fault::Eviction,
            dead: None,
            doomed: Vec::new(),
            failure: None,
        };
        (0..NODE_COUNT).for_each(|node| world.start_node(node));
        world
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.pick(bound.try_into().unwrap()) as u64
    }

    pub(super) fn pick(&mut self, count: usize) -> usize {
        self.random.below(count)
    }

    pub(super) fn one_in(&mut self, count: usize) -> bool {
        self.pick(count) == 0
    }

    /// A time that is between these numbers of ticks from now.
    pub(super) fn later(&mut self, min: u64, max: u64) -> Duration {
        self.now + ticks(min + self.below(1 + max - min))
    }

    pub(super) fn trace(&self, event: impl FnOnce() -> String) {
        if self.is_traced {
            println!(
                "{:5} {}",
                self.now.as_millis() / u128::from(TICK_MS),
                event()
            );
        }
    }

    pub(super) fn fail(&mut self, failure: String) {
        self.trace(|| format!("FAILURE: {failure}"));
        self.failure.get_or_insert(failure);
    }

    pub(super) fn index_of(&self, node: &Node) -> usize {
        usize::from(node.name().as_bytes()[1] - b'0')
    }

    pub(super) fn is_running(&self, node: usize) -> bool {
        self.machines[node].starts_at.is_none() && self.now >= self.machines[node].frozen_until
    }

    /// Gives a list to etcd, the file or DNS.
    pub(super) fn store_list(&mut self, list: &NodeList) -> bool {
        if list.version() <= self.source.version() {
            return false;
        }
        self.trace(|| format!("the source has {list:?}"));
        self.source = list.clone();
        let skew_max = if self.origin == ListOrigin::Etcd {
            3
        } else {
            SKEW_MAX
        };
        for node in 0..NODE_COUNT {
            self.machines[node].list_due = self.later(0, skew_max);
        }
        true
    }

    pub(super) fn stop_node(&mut self, node: usize, keeps_items: bool, until: Duration) {
        self.trace(|| format!("node {node} stops, keeps items: {keeps_items}"));
        self.nodes[node].stop(keeps_items, self.limits);
        self.machines[node].starts_at = Some(until);
        self.machines[node].start_count += 1;
    }

    fn start_node(&mut self, node: usize) {
        self.trace(|| format!("node {node} starts"));
        self.machines[node].starts_at = None;
        let seed = self.below(1 << 30) << 24;
        self.nodes[node].start(self.replicates.then_some(self.scheme), seed);
    }

    pub(super) fn pass(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.tick();
        }
    }

    pub(super) fn tick(&mut self) {
        self.now += ticks(1);
        // The operator publishes a printed list a little later, even if the command has died meanwhile.
        if let Some((list, _)) = self.printed.take_if(|(_, at)| self.now >= *at)
            && list.nodes() == self.wanted
        {
            self.store_list(&list);
        }
        for node in 0..NODE_COUNT {
            self.nodes[node].time = self.now;
            if self.machines[node]
                .starts_at
                .is_some_and(|at| self.now >= at)
            {
                self.start_node(node);
            }
            if self.is_running(node) {
                self.step_node(node);
            }
        }
        self.step_connections();
        self.step_clients();
        self.step_connections();
        if self.replicates {
            self.replicate();
        }
    }

    fn step_node(&mut self, index: usize) {
        let (saves, evicts) = (
            // A disk that is slow for longer would be a fault.
            self.one_in(2) || self.now.as_millis().is_multiple_of(500),
            self.fault == Fault::Eviction && self.one_in(20),
        );
        if evicts {
            let key = self.pick(KEY_COUNT);
            self.nodes[index].items.get_mut()[key] = None;
        }
        let node = &mut self.nodes[index];
        let is_behind = node.list.get_mut().version() < self.source.version();
        if is_behind
            && self.origin != ListOrigin::ByHand
            && self.now >= self.machines[index].list_due
        {
            node.list.replace(self.source.clone());
        }
        if node.is_gated.get() {
            node.shares.tick(node);
        }
        if saves && (node.is_gated.get() || node.state_file.is_some()) {
            node.shares.save(|saved| {
                node.state_file = saved.cloned();
                true
            });
        }
    }

    /// Lets replication catch up, so that a crash loses no write.
    fn replicate(&mut self) {
        let running = || {
            (0..NODE_COUNT)
                .filter(|node| self.is_running(*node))
                .map(|node| &self.nodes[node])
        };
        for node in running() {
            let replication = node.replication.as_ref().unwrap();
            while replication.maintain(node.list.borrow().nodes(), node) == ScanStep::More {}
        }
        for node in running() {
            let replication = node.replication.as_ref().unwrap();
            for link in replication.outgoing_links() {
                let peer = running().find(|peer| peer.node == link.peer);
                for _ in 0..10 {
                    let Some(request) = replication.request(&link, node) else {
                        break;
                    };
                    let reply = peer.map(|peer| {
                        peer.replication
                            .as_ref()
                            .unwrap()
                            .answer(request.clone(), peer)
                    });
                    if replication.take_reply(&link, &request, reply.ok_or(Failure::Silence), node)
                        != Pace::AtOnce
                    {
                        break;
                    }
                }
            }
        }
    }
}
