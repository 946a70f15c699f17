//! A process of `larder cluster`, and its connections.
//!
//! The coordinator blocks in its calls, so each call lets the world run until it can return.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use super::world::{Fault, LIMITS, NODE_COUNT, REFRESH, TIME_MAX, World, ticks};
use crate::rebalance::{
    Cluster, Coordinator, Event, Failure, LinkId, ListOrigin, Next, NodeIndex, Relay, Reply,
    Request, Routes, Unreachable,
};
use crate::{Node, NodeList};

/// How long a command waits for a reply.
const TIMEOUT: Duration = ticks(20);

#[derive(Default)]
pub(super) struct Process {
    relay: Option<Relay>,
    /// The connection of each link.
    links: Vec<(NodeIndex, usize)>,
    is_interrupted: bool,
    has_printed: bool,
    has_seen_list: bool,
    suspended_until: Duration,
}

enum Traffic {
    Idle,
    Request(Request),
    Reply(Reply),
    Broken,
}

struct Connection {
    node: usize,
    start_count: u64,
    traffic: Traffic,
    sent_at: Duration,
    /// The command has closed it. A request that is on its way still arrives.
    is_closed: bool,
}

#[derive(Default)]
pub(super) struct Connections {
    all: Vec<Connection>,
    /// Those that the node has not yet seen closed.
    open: Vec<usize>,
}

fn link_id(connection: usize) -> LinkId {
    1 + connection as u64
}

impl World {
    fn connect(&mut self, node: usize) -> usize {
        let Connections { all, open } = &mut self.connections;
        open.push(all.len());
        all.push(Connection {
            node,
            start_count: self.machines[node].start_count,
            traffic: Traffic::Idle,
            sent_at: self.now,
            is_closed: false,
        });
        all.len() - 1
    }

    fn send_on(&mut self, connection: usize, request: Request) {
        let connection = &mut self.connections.all[connection];
        (connection.traffic, connection.sent_at) = (Traffic::Request(request), self.now);
    }

    /// Lets a node handle what has arrived on a connection. Returns whether it is still open.
    fn deliver(&mut self, number: usize) -> bool {
        let index = self.connections.all[number].node;
        let machine = self.machines[index];
        let is_reachable = self.is_running(index) && self.now >= machine.parted_until;
        let (connection, node) = (&mut self.connections.all[number], &self.nodes[index]);
        if machine.starts_at.is_some() || machine.start_count != connection.start_count {
            connection.traffic = Traffic::Broken;
            return false;
        } else if !is_reachable {
            return true;
        }
        connection.traffic = match std::mem::replace(&mut connection.traffic, Traffic::Idle) {
            Traffic::Request(request) => Traffic::Reply(node.answer(link_id(number), request)),
            other => other,
        };
        if connection.is_closed {
            node.shares.disconnect(link_id(number), node);
        }
        !connection.is_closed
    }

    fn poll_reply(&mut self, connection: usize) -> Option<Result<Reply, Unreachable>> {
        let connection = &mut self.connections.all[connection];
        let cause = match std::mem::replace(&mut connection.traffic, Traffic::Idle) {
            Traffic::Reply(reply) => return Some(Ok(reply)),
            Traffic::Broken => "connection refused",
            traffic => {
                connection.traffic = traffic;
                if self.now <= connection.sent_at + TIMEOUT {
                    return None;
                }
                "timeout"
            }
        };
        connection.is_closed = true;
        Some(Err(Unreachable(cause.to_owned())))
    }

    pub(super) fn step_connections(&mut self) {
        let mut open = std::mem::take(&mut self.connections.open);
        open.retain(|number| self.one_in(8) || self.deliver(*number));
        self.connections.open = open;
        for process in 0..self.processes.len() {
            if self.now >= self.processes[process].suspended_until
                && let Some(mut relay) = self.processes[process].relay.take()
            {
                for link in 0..self.processes[process].links.len() {
                    self.step_link(&mut relay, self.processes[process].links[link]);
                }
                self.processes[process].relay = Some(relay);
            }
        }
    }

    fn step_link(&mut self, relay: &mut Relay, (index, connection): (NodeIndex, usize)) {
        if self.connections.all[connection].is_closed || self.one_in(8) {
            return;
        }
        if !matches!(self.connections.all[connection].traffic, Traffic::Idle) {
            match self.poll_reply(connection) {
                None => return,
                Some(Ok(Reply::Exchanged(reply))) => _ = relay.take_reply(index, reply, self.now),
                Some(other) => {
                    self.trace(|| format!("link {index} is lost: {other:?}"));
                    self.connections.all[connection].is_closed = true;
                    return relay.lose(index, String::new());
                }
            }
        }
        if let Next::Send(exchange) = relay.next(index, self.now) {
            self.send_on(connection, Request::Exchange(exchange));
        }
    }

    /// Runs a command to its end. Returns `None` if it was killed.
    pub(super) fn run_process<R>(
        &mut self,
        run: impl FnOnce(&mut Coordinator<'_, Command<'_>>) -> Result<R, Failure>,
    ) -> Option<Result<R, Failure>> {
        let (origin, limits, process) = (self.origin, self.limits, self.processes.len());
        self.processes.push(Process::default());
        let mut command = Command {
            world: self,
            process,
        };
        let run = || run(&mut Coordinator::new(&mut command, origin, REFRESH, limits));
        let result = match catch_unwind(AssertUnwindSafe(run)) {
            Err(cause) if !cause.is::<Fault>() => resume_unwind(cause),
            result => result.ok(),
        };
        // The host of a killed command may vanish without closing its connections.
        for (_, connection) in self.processes.pop().unwrap().links {
            self.connections.all[connection].is_closed |= !self.one_in(10);
        }
        result
    }
}

pub(super) struct Command<'w> {
    world: &'w mut World,
    process: usize,
}

impl Command<'_> {
    fn process(&mut self) -> &mut Process {
        &mut self.world.processes[self.process]
    }

    /// Lets the fault strike if it is due.
    fn step(&mut self) {
        let world = &mut *self.world;
        if world.now > TIME_MAX {
            world.fail("the command hangs".to_owned());
        }
        if world.failure.is_some() {
            resume_unwind(Box::new(Fault::Kill));
        }
        world.countdown = match world.countdown {
            Some(0) => None,
            countdown => return world.countdown = countdown.map(|count| count - 1),
        };
        let (node, fault) = (world.pick(NODE_COUNT), world.fault);
        world.trace(|| format!("{fault:?} strikes, node {node}"));
        world.may_fail = true;
        world.may_lose |= fault != Fault::Interrupt;
        // A node that is removed as dead and then returns has stale values, so it must not look dead.
        if matches!(fault, Fault::Partition | Fault::Freeze | Fault::Restart) {
            let reachable = vec![world.nodes[node].node.clone()];
            world
                .nodes
                .iter_mut()
                .for_each(|it| it.reachable.clone_from(&reachable));
        }
        match fault {
            Fault::Interrupt => {
                // A list that arrives after the keys have been handed back takes them without their items.
                let is_served = world.processes[self.process].has_seen_list;
                world.may_lose |= world.processes[self.process].has_printed && !is_served;
                self.process().is_interrupted = true;
            }
            Fault::Kill | Fault::KillAndRestart => resume_unwind(Box::new(Fault::Kill)),
            Fault::Stall => self.suspend(ticks(27)),
            Fault::Suspension => {
                let time = ticks(world.below(150));
                self.suspend(time);
            }
            Fault::Partition => world.machines[node].parted_until = world.later(5, 150),
            // A longer freeze would keep the list from a node for longer than `--refresh`.
            Fault::Freeze => world.machines[node].frozen_until = world.later(5, 45),
            Fault::Restart => {
                let (keeps_items, until) = (world.one_in(2), world.later(1, 120));
                world.stop_node(node, keeps_items, until);
            }
            Fault::None | Fault::LateClient | Fault::Eviction | Fault::DeadNode => unreachable!(),
        }
    }

    fn suspend(&mut self, time: Duration) {
        self.process().suspended_until = Duration::MAX;
        self.world.pass(time);
        if self.world.fault == Fault::Suspension && self.world.one_in(2) {
            self.world.run_other_operator();
        }
        self.world.trace(|| "the command continues".to_owned());
        self.process().suspended_until = Duration::ZERO;
    }

    fn call(&mut self, connection: usize, request: &Request) -> Result<Reply, Unreachable> {
        self.world.send_on(connection, request.clone());
        if !self.world.one_in(3) {
            self.world.deliver(connection);
        }
        let reply = loop {
            if let Some(reply) = self.world.poll_reply(connection) {
                break reply;
            }
            self.world.tick();
        };
        if !matches!(request, Request::Status) {
            let node = self.world.connections.all[connection].node;
            self.world
                .trace(|| format!("node {node}: {}", describe(request, &reply)));
        }
        self.step();
        reply
    }
}

fn describe(request: &Request, reply: &Result<Reply, Unreachable>) -> String {
    let request = match request {
        Request::End { ending, .. } => format!("End {ending:?}"),
        other => format!("{other:?}")
            .chars()
            .take_while(char::is_ascii_alphabetic)
            .collect(),
    };
    match reply {
        Ok(Reply::Status(status)) => {
            let change = status
                .change
                .as_ref()
                .map(|it| (it.listed, it.is_published, &it.closed));
            format!("{request}: {change:?}")
        }
        other => format!("{request}: {other:?}"),
    }
}

impl Cluster for Command<'_> {
    fn now(&self) -> Duration {
        self.world.now
    }

    fn sleep(&mut self, time: Duration) {
        self.world.pass(time);
        self.step();
    }

    fn is_interrupted(&self) -> bool {
        self.world.processes[self.process].is_interrupted
    }

    fn ask(&mut self, node: &Node, request: &Request) -> Result<Reply, Unreachable> {
        let connection = self.world.connect(self.world.index_of(node));
        let reply = self.call(connection, request);
        self.world.connections.all[connection].is_closed = true;
        reply
    }

    fn ask_on_link(
        &mut self,
        index: NodeIndex,
        node: &Node,
        request: &Request,
    ) -> Result<Reply, Unreachable> {
        let known = self
            .process()
            .links
            .iter()
            .find(|link| link.0 == index)
            .map(|link| link.1);
        let connection = known.unwrap_or_else(|| {
            let connection = self.world.connect(self.world.index_of(node));
            self.process().links.push((index, connection));
            connection
        });
        self.call(connection, request)
    }

    fn start_relay(&mut self, relay: Relay) {
        self.process().relay = Some(relay);
    }

    fn with_relay<R>(&mut self, visit: impl FnOnce(&mut Relay) -> R) -> R {
        visit(self.process().relay.as_mut().unwrap())
    }

    fn close_links(&mut self) {
        self.process().relay = None;
        for (_, connection) in std::mem::take(&mut self.process().links) {
            self.world.connections.all[connection].is_closed = true;
        }
    }

    fn store_list(&mut self, list: &NodeList) -> Result<(), Unreachable> {
        assert_eq!(self.world.origin, ListOrigin::Etcd);
        let is_stored = self.world.store_list(list);
        self.step();
        is_stored
            .then_some(())
            .ok_or_else(|| Unreachable("stale".to_owned()))
    }

    /// No client is silent.
    fn find_late_clients(
        &mut self,
        routes: &Routes,
    ) -> Result<Vec<(NodeIndex, Vec<u8>)>, Unreachable> {
        self.sleep(LIMITS.check);
        let late = self
            .world
            .clients
            .iter()
            .filter(|it| it.list.version() < routes.plan.new.version());
        Ok(late.map(|_| (0, Vec::new())).collect())
    }

    fn report(&mut self, event: Event<'_>) {
        match event {
            Event::Declare(list) if list.nodes() != self.world.wanted => {
                self.process().is_interrupted = true
            }
            Event::Declare(list) => {
                self.process().has_printed = true;
                self.world.may_lose |= self.is_interrupted();
                self.world.printed = Some((list.clone(), self.world.later(0, 20)));
            }
            Event::AwaitingList(_) | Event::AwaitingClients => self.process().has_seen_list = true,
            Event::Finishing(_) | Event::Abandoning(_) | Event::Published => {
                self.world
                    .trace(|| format!("{event:?}").chars().take(10).collect());
            }
            _ => {}
        }
    }
}
