//! The course of a history: an operator changes the list, and repeats or abandons a command that has failed.

use super::clients::Operation;
use super::world::{
    Fault, KEY_COUNT, LIMITS, NODE_COUNT, POLL_MAX, REPLICATED_PREFIX, TIME_MAX, World, ticks,
};
use crate::rebalance::limits::Safeguard;
use crate::rebalance::{Failure, Migration, Scheme};
use crate::replication::{CopyState, Items, Mark};
use crate::{Node, NodeList};

const ATTEMPT_COUNT_MAX: usize = 12;

pub(super) fn run_history(
    seed: u64,
    fault: Fault,
    omitted: Option<Safeguard>,
    is_traced: bool,
) -> Result<(), String> {
    let mut world = World::new(seed, fault, omitted, is_traced);
    world.trace(|| {
        format!(
            "{:?}, {:?}, replicates: {}",
            world.origin, world.scheme, world.replicates
        )
    });
    world.fill();
    let change_count = if world.one_in(4) { 2 } else { 1 };
    for change in 0..change_count {
        if world.failure.is_none() {
            world.change_list(change == 0);
        }
    }
    if world.failure.is_none() {
        world.check_result();
    }
    world.failure.map_or(Ok(()), Err)
}

impl World {
    fn fill(&mut self) {
        self.await_replication();
        (0..3).for_each(|_| self.add_client());
        // A client that fails over would read an orphaned key without any rebalance.
        let has_orphans = !self.scheme.can_fail_over() || self.fault != Fault::DeadNode;
        for key in 0..KEY_COUNT {
            let (owner, other) = (self.node_for(0, key).unwrap(), self.pick(NODE_COUNT));
            if has_orphans && other != owner && !self.is_replicated(key) {
                self.nodes[other].put(key, Some((7, None)), Mark::None);
            }
            if !self.one_in(4) {
                self.execute(0, owner, key, Operation::Set(1000 + key as u64, None));
            }
        }
        self.pass(ticks(3));
    }

    /// The newest list that a running node of the cluster serves.
    fn served_list(&self) -> NodeList {
        let lists = self.nodes.iter().map(|node| node.list.borrow().clone());
        lists.max_by_key(NodeList::version).unwrap()
    }

    /// Adds, removes or replaces nodes.
    fn choose_nodes(&mut self, list: &NodeList) -> Vec<Node> {
        loop {
            let mut nodes = list.nodes().to_vec();
            if let Some(dead) = self.dead {
                nodes.retain(|node| self.index_of(node) != dead);
            } else if self.one_in(2) {
                nodes.remove(self.pick(nodes.len()));
            }
            for index in 0..NODE_COUNT {
                let node = self.nodes[index].node.clone();
                if !list.nodes().contains(&node) && self.dead != Some(index) && self.one_in(2) {
                    nodes.push(node);
                }
            }
            nodes.sort();
            if !nodes.is_empty() && nodes != list.nodes() {
                return nodes;
            }
            if self.dead.is_some() && list.nodes().len() == NODE_COUNT - 1 && nodes == list.nodes()
            {
                return nodes;
            }
        }
    }

    fn change_list(&mut self, is_first: bool) {
        let list = self.served_list();
        self.await_replication();
        match self.fault {
            Fault::None | Fault::Eviction => {}
            Fault::LateClient => self.clients[0].polls_at = self.later(80, 160),
            Fault::DeadNode if is_first && list.nodes().len() > 1 => {
                let position = self.pick(list.nodes().len());
                let dead = self.index_of(&list.nodes()[position]);
                self.stop_node(dead, false, ticks(1 << 20));
                self.dead = Some(dead);
                self.pass(ticks(5));
            }
            Fault::DeadNode => {}
            _ => {
                let call_count_max = [40, 80, 160][self.pick(3)];
                self.countdown = Some(self.below(call_count_max));
                if self.fault == Fault::Kill && self.one_in(3) {
                    self.clients[0].polls_at = self.later(80, 200);
                }
            }
        }
        self.wanted = self.choose_nodes(&list);
        for attempt in 0..=ATTEMPT_COUNT_MAX {
            let result = self.run_command();
            if result.as_ref().is_some_and(Result::is_ok) || self.failure.is_some() {
                break;
            } else if !self.may_fail || attempt == ATTEMPT_COUNT_MAX {
                return self.fail(format!("the command has failed: {result:?}"));
            }
            // A list that arrives after the command has stopped takes the keys without their items.
            self.may_lose |=
                self.printed.is_some() || self.source.version() > self.served_list().version();
            // The operator also interrupts the repeat, while the list is on its way.
            if self.fault == Fault::Interrupt && attempt == 0 && self.printed.is_some() {
                self.countdown = Some(self.below(30));
            }
            if self.fault == Fault::KillAndRestart && attempt == 0 {
                self.restart_later();
            }
            let pause = if self.one_in(2) { 10 } else { 150 };
            let until = self.later(0, pause);
            self.pass(until - self.now);
            self.reconsider(&list);
        }
        self.countdown = None;
        self.await_nodes();
    }

    /// Restarts a node before or after the interrupted change has settled, and waits for it and for a printed list.
    fn restart_later(&mut self) {
        let stops_at = self.later(0, 150);
        let starts_at = stops_at + ticks(1 + self.below(30));
        let list_at = stops_at + ticks(self.below(60));
        if let Some((_, at)) = &mut self.printed {
            *at = list_at;
        }
        self.pass(stops_at - self.now);
        let (node, keeps_items) = (self.pick(NODE_COUNT), !self.one_in(3));
        self.stop_node(node, keeps_items, starts_at);
        self.pass(starts_at.max(list_at) - self.now);
    }

    /// May give up a change whose list no node serves.
    fn reconsider(&mut self, old: &NodeList) {
        if self.served_list().nodes() == old.nodes() && self.one_in(3) {
            self.trace(|| "the operator gives up".to_owned());
            self.wanted = old.nodes().to_vec();
        }
    }

    /// Runs a command while the first one is suspended.
    pub(super) fn run_other_operator(&mut self) {
        let list = self.served_list();
        if self.one_in(3) {
            self.wanted = list.nodes().to_vec();
        }
        self.run_command();
    }

    /// `join`, `leave` or `replace`, or `clean` if the operator wants the served list.
    fn run_command(&mut self) -> Option<Result<(), Failure>> {
        let (list, wanted) = (self.served_list(), self.wanted.clone());
        self.trace(|| format!("command: {list:?} to {wanted:?}"));
        let replicated = self.replicates.then(|| REPLICATED_PREFIX.into());
        let scheme = Scheme {
            client: self.scheme,
            unhashed: Vec::new(),
            replicated: replicated.into_iter().collect(),
        };
        let earlier = self.run_process(|it| it.resume(&list, &wanted))?;
        self.trace(|| format!("resumed: {:?}", earlier.as_ref().map(Option::is_some)));
        if let Err(failure) = earlier {
            return Some(Err(failure));
        }
        let old = self.served_list();
        if old.nodes() == wanted {
            return Some(Ok(()));
        }
        // The real command waits for replication too.
        self.await_replication();
        let migration = Migration {
            new: NodeList::new(old.version() + 1, wanted).unwrap(),
            old,
            scheme,
            rate: None,
            attempt: self.below(1 << 40),
        };
        let result = self.run_process(|it| it.migrate(migration).map(drop));
        self.trace(|| format!("migrated: {result:?}"));
        result
    }

    /// Waits until all nodes are back, and runs `clean` as doctor advises. Then no node may have shares.
    fn await_nodes(&mut self) {
        let is_back = |world: &Self, node| {
            world.dead == Some(node)
                || world.is_running(node) && world.now >= world.machines[node].parted_until
        };
        while !(0..NODE_COUNT).all(|node| is_back(self, node)) {
            self.tick();
        }
        let has_shares = |world: &Self| {
            let list = world.served_list();
            let mut listed = list
                .nodes()
                .iter()
                .map(|node| &world.nodes[world.index_of(node)]);
            listed.any(|node| node.shares.summary(node.now()).is_some())
        };
        if self.may_fail {
            // A list may still be on its way.
            self.pass(LIMITS.silence);
            for _ in 0..2 {
                if has_shares(self) {
                    self.wanted = self.served_list().into_nodes();
                    self.run_command();
                }
            }
        }
        if has_shares(self) {
            self.fail("a node still has shares".to_owned());
        }
        while self
            .clients
            .iter()
            .any(|it| it.list.nodes() != self.served_list().nodes())
            && self.failure.is_none()
        {
            self.pass(ticks(POLL_MAX / 4));
            if self.now > TIME_MAX {
                self.fail("the clients do not get the list".to_owned());
            }
        }
    }

    /// Waits until the running nodes of the list are in sync with each other.
    fn await_replication(&mut self) {
        let until = self.now + ticks(300);
        let is_current = |world: &Self| {
            let list = world.served_list();
            let running = || {
                list.nodes()
                    .iter()
                    .filter(|node| world.is_running(world.index_of(node)))
            };
            running().all(|node| {
                let own = &world.nodes[world.index_of(node)];
                let status = |peer| own.replication.as_ref()?.peer_status(peer, own.now());
                let mut peers = running().filter(|peer| *peer != node);
                peers.all(|peer| status(peer).is_some_and(|it| it.state == CopyState::Current))
            })
        };
        while self.replicates && !is_current(self) && self.now < until {
            self.tick();
        }
        if self.now >= until && !self.may_fail {
            self.fail("replication does not resume".to_owned());
        }
    }

    /// Reads all keys. With replication, it then does so again after a node has died.
    fn check_result(&mut self) {
        self.read_all();
        for (key, value) in std::mem::take(&mut self.doomed) {
            let node = self.node_for(0, key).unwrap();
            if self.nodes[node]
                .get(key)
                .is_some_and(|item| item.value == value)
            {
                self.fail(format!(
                    "key {key} has kept the value that a client wanted gone"
                ));
            }
        }
        let list = self.served_list();
        if self.replicates && self.scheme.can_fail_over() && list.nodes().len() > 1 {
            self.await_replication();
            self.pass(ticks(2));
            let position = self.pick(list.nodes().len());
            self.stop_node(
                self.index_of(&list.nodes()[position]),
                false,
                ticks(1 << 20),
            );
            self.read_all();
        }
    }

    fn read_all(&mut self) {
        for key in 0..KEY_COUNT {
            if let Some(node) = self.node_for(0, key) {
                self.execute(0, node, key, Operation::Get);
            }
        }
    }
}
