//! A pair with its load balancers and clients. Time advances in ticks, and every read is checked against the ledger.

use std::rc::Rc;
use std::time::Duration;

use super::super::super::{CopyState, Items, Limits, MemberStatus, Pace};
use super::super::Dice;
use super::super::cluster::{Cluster, Exit, LONG_TTL_S};
use super::super::layout::Layout;
use super::super::network::Fate;
use super::super::node::{Omission, Origin};
use super::balancer::{Balancer, Health, Reporting};
use super::ledger::{Ledger, Touch};
use super::{PRIMARY, STANDBY};

const TICK_MS: u64 = 20;

/// A request to a peer that hangs or is cut off fails after this time.
const REQUEST_TIMEOUT_MS: u64 = 1000;

/// The pause after a failed request, and between heartbeats.
const IDLE_MS: u64 = 100;

/// Whatever a history waits for must happen within this time.
const PATIENCE_MS: u64 = 30_000;

/// Clients must never go without a node for longer than this.
const DOWNTIME_MAX_MS: u64 = 2000;

/// What a client asks for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    Get(usize),
    Set(usize),
    Delete(usize),
    /// A write that takes place only if the node has the item, and otherwise counts as a deletion.
    Replace(usize),
    Touch(usize, u32),
    Flush(&'static [u8]),
}

/// When the thread of a link acts next.
#[derive(Clone, Copy, Debug, Default)]
struct LinkTimer {
    due_at: u64,
    /// The current request will fail at that time.
    is_timing_out: bool,
}

pub(super) struct Deployment {
    pub(super) cluster: Cluster,
    pub(super) dice: Dice,
    pub(super) ledger: Ledger,
    pub(super) balancers: Vec<Balancer>,
    pub(super) reporting: Reporting,
    /// The chance that a client sends a random request in a tick.
    pub(super) traffic_percent: u64,
    /// The shortest pause between two exchanges, which limits the throughput of a link.
    pub(super) exchange_ms: u64,
    /// It is a violation if the primary is not ready.
    pub(super) needs_ready_primary: bool,
    /// It is a violation if clients have no server for a while, or read what the ledger does not allow.
    pub(super) needs_service: bool,
    /// Indexed by link, which is also the index of the node that sends its requests.
    timers: [LinkTimer; 2],
    /// The node that the load balancers cannot reach.
    cut_off: Option<usize>,
    /// When a client last sent a request to the standby.
    standby_used_at: Option<u64>,
    /// The node that has closed its listeners, and is about to exit.
    draining: Option<usize>,
    /// The requests in the socket buffers of a hung primary, each with the time at which it was sent.
    queued: Vec<(Command, u64)>,
    /// When all load balancers last had a node that answers.
    served_at: u64,
}

impl Deployment {
    /// A pair that is current, with one load balancer and no traffic.
    pub(super) fn new(
        key_count: usize,
        limits: Limits,
        dice: Dice,
        omitted: Option<Omission>,
    ) -> Self {
        let mut cluster = Cluster::new(Rc::new(Layout::pair(key_count)), limits, omitted);
        cluster.converge();
        Self {
            ledger: Ledger::new(key_count),
            balancers: vec![Balancer::new(cluster.now)],
            reporting: Reporting::Both,
            needs_service: true,
            traffic_percent: 0,
            exchange_ms: 0,
            needs_ready_primary: false,
            timers: Default::default(),
            cut_off: None,
            standby_used_at: None,
            draining: None,
            queued: Vec::new(),
            served_at: cluster.now,
            cluster,
            dice,
        }
    }

    pub(super) fn keys(&self) -> std::ops::Range<usize> {
        0..self.cluster.layout.keys.len()
    }

    pub(super) fn run(&mut self, duration_ms: u64) {
        let end = self.cluster.now + duration_ms;
        while self.cluster.now < end {
            self.tick();
        }
    }

    pub(super) fn run_until(&mut self, event: &str, has_happened: impl Fn(&Self) -> bool) {
        let deadline = self.cluster.now + PATIENCE_MS;
        while !has_happened(self) && self.cluster.verdict().is_ok() {
            if self.cluster.now > deadline {
                self.cluster.fail(format!("timeout before {event}"));
            }
            self.tick();
        }
    }

    /// Waits until the pair is current and all clients are back on the primary. The nodes must then be equal.
    pub(super) fn settle(&mut self) {
        self.run_until("the pair is current", Self::is_current);
        self.ledger.reconcile(self.cluster.now);
        self.run_until("the failback", |this| {
            this.balancers.iter().all(Balancer::is_settled) && this.is_current()
        });
        for key in self.keys() {
            let [value, replica] = [PRIMARY, STANDBY].map(|node| self.cluster.value(node, key));
            if value.is_some() == replica.is_some() || !self.ledger.may_be_on_one_node(key) {
                self.cluster.expect(STANDBY, key, value);
            }
        }
    }

    fn is_current(&self) -> bool {
        self.timers.iter().all(|timer| !timer.is_timing_out)
            && self.cluster.is_current(PRIMARY)
            && !self.cluster.nodes[PRIMARY].is_failing()
            && self.cluster.state(PRIMARY, STANDBY) == CopyState::Current
            && self.cluster.state(STANDBY, PRIMARY) == CopyState::Current
    }

    pub(super) fn await_failover(&mut self) {
        self.run_until("the failover", |this| {
            this.balancers.iter().all(|it| it.target() == STANDBY)
        });
    }

    /// One exchange fits into a tick, and a client request can fall between any two of its steps.
    fn tick(&mut self) {
        self.publish_traffic();
        self.cluster.wait(TICK_MS);
        self.poll_balancers();
        let has_request = self.dice.chance(self.traffic_percent);
        let request_step = self.dice.below(3);
        let discard_count = self.cluster.network.discard_count;
        for step in 0..3 {
            if has_request && step == request_step {
                self.send_random_command();
            }
            self.advance_link(PRIMARY);
            self.advance_link(STANDBY);
        }
        if self.cluster.network.discard_count > discard_count {
            self.ledger.expect_misses();
        }
        if self.needs_service {
            self.check_service();
        } else {
            self.served_at = self.cluster.now;
        }
    }

    fn publish_traffic(&self) {
        for (number, node) in self.cluster.nodes.iter().enumerate() {
            let Some(engine) = &node.engine else {
                continue;
            };
            let used_at = self.standby_used_at.filter(|_| number == STANDBY);
            engine.set_member_status(MemberStatus {
                idle_for: used_at.map(|time| Duration::from_millis(self.cluster.now - time)),
                item_count: Some(node.store.items.borrow().len() as u64),
                ..MemberStatus::default()
            });
        }
    }

    fn poll_balancers(&mut self) {
        if self.needs_ready_primary && !self.cluster.nodes[PRIMARY].is_ready() {
            self.cluster.fail("the primary is not ready".to_owned());
        }
        for (number, balancer) in self.balancers.iter_mut().enumerate() {
            let target = balancer.target();
            for node in [PRIMARY, STANDBY] {
                let cluster = &self.cluster;
                balancer.poll(node, cluster.now, |report| {
                    let is_blocked = node == STANDBY && self.reporting != Reporting::Both;
                    if is_blocked || self.cut_off == Some(node) || cluster.nodes[node].is_stalled {
                        return Health::TimedOut;
                    }
                    let report = (self.reporting != Reporting::None).then_some(report);
                    if cluster.check_health(node, report) && self.draining != Some(node) {
                        Health::Ready
                    } else {
                        Health::Refused
                    }
                });
            }
            if balancer.target() != target {
                self.cluster
                    .log(format_args!("balancer {number} leaves node {target}"));
            }
        }
    }

    fn advance_link(&mut self, link: usize) {
        let cluster = &mut self.cluster;
        let timer = &mut self.timers[link];
        if cluster.now < timer.due_at || !cluster.nodes[link].is_running() {
            return;
        }
        if std::mem::take(&mut timer.is_timing_out) {
            while cluster.step(link, Fate::Lost).is_none() {}
            timer.due_at = cluster.now + IDLE_MS;
        } else if cluster.nodes[1 - link].is_stalled || !cluster.network.partitions.is_empty() {
            self.lose_request(link);
        } else if let Some(pace) = cluster.step(link, Fate::Delivered) {
            let pause_ms = if pace == Pace::Idle { IDLE_MS } else { 0 };
            timer.due_at = cluster.now + pause_ms.max(self.exchange_ms);
        }
    }

    /// Lets the current or the next request of a link time out.
    pub(super) const fn lose_request(&mut self, link: usize) {
        self.timers[link] = LinkTimer {
            due_at: self.cluster.now + REQUEST_TIMEOUT_MS,
            is_timing_out: true,
        };
    }

    /// Whether a node answers the requests of clients at once.
    fn is_answering(&self, node: usize) -> bool {
        let state = &self.cluster.nodes[node];
        state.is_running()
            && self.draining != Some(node)
            && self.cut_off != Some(node)
            && !state.engine().must_wait(&self.cluster.layout.keys[0])
    }

    /// Checks what the clients of each load balancer would read now.
    fn check_service(&mut self) {
        let now = self.cluster.now;
        let mut is_served = true;
        for node in [PRIMARY, STANDBY] {
            if self.balancers.iter().all(|it| it.target() != node) {
                continue;
            }
            if !self.is_answering(node) {
                is_served = false;
                continue;
            }
            for key in self.keys() {
                let value = self.cluster.value(node, key);
                if !self.ledger.allows(key, node, value, now) {
                    self.cluster
                        .fail(format!("clients read key {key} = {value:?} on node {node}"));
                }
            }
        }
        if is_served {
            self.served_at = now;
        } else if now > self.served_at + DOWNTIME_MAX_MS {
            self.cluster.fail("clients have no server".to_owned());
        }
    }

    fn send_random_command(&mut self) {
        let key = self.dice.below(self.keys().len());
        let command = match self.dice.below(200) {
            0..100 => Command::Set(key),
            100..115 => Command::Replace(key),
            115..140 => Command::Delete(key),
            140..175 => Command::Touch(key, self.dice.pick(&[1, 4, LONG_TTL_S])),
            175..190 => Command::Get(key),
            190..196 => {
                let node = self.dice.pick(&[PRIMARY, STANDBY]);
                return self.evict(node, key);
            }
            _ => Command::Flush(self.dice.pick(&[&b""[..], b"a1", b"a2", b"a3"])),
        };
        let balancer = self.dice.below(self.balancers.len());
        self.send_to(self.balancers[balancer].target(), command);
    }

    fn evict(&mut self, node: usize, key: usize) {
        if self.cluster.nodes[node].is_running() {
            self.cluster.evict(node, key);
            self.ledger.evict(key);
        }
    }

    pub(super) fn send(&mut self, command: Command) {
        self.send_to(self.balancers[0].target(), command);
    }

    /// A request that no node answers at once is given up, but a hung primary still executes it later.
    pub(super) fn send_to(&mut self, node: usize, command: Command) {
        if self.is_answering(node) {
            if node == STANDBY {
                self.standby_used_at = Some(self.cluster.now);
            }
            for (key, value) in self.execute(node, command) {
                self.ledger.record(key, node, value, self.cluster.now);
            }
            self.note_overflow();
        } else if node == PRIMARY && self.cluster.nodes[node].is_stalled && self.may_queue(command)
        {
            self.queued.push((command, self.cluster.now));
        }
    }

    fn note_overflow(&mut self) {
        for key in self.keys() {
            let primary = &self.cluster.nodes[PRIMARY];
            if primary.is_running() && primary.has_overflowed(&self.cluster.layout.keys[key]) {
                self.ledger.record_overflow(key, self.cluster.now);
            }
        }
    }

    /// The ledger has no late touches. Nor does anything follow a late flush, which removes the only trace of the
    /// standby's unrecorded writes, so that an overflow hides their conflicts.
    fn may_queue(&self, command: Command) -> bool {
        let has_flush = matches!(self.queued[..], [(Command::Flush(_), _)]);
        self.queued.len() < 2 && !has_flush && !matches!(command, Command::Touch(..))
    }

    /// Returns the keys that have changed, with their values.
    fn execute(&mut self, node: usize, command: Command) -> Vec<(usize, Option<u64>)> {
        let cluster = &mut self.cluster;
        match command {
            Command::Get(key) => {
                cluster.get(node, key);
                Vec::new()
            }
            Command::Touch(key, ttl_s) => {
                if let Some(value) = cluster.touch(node, key, ttl_s) {
                    let expires_at = cluster.nodes[node].store.expiry(Some(ttl_s)).unwrap();
                    let is_recorded = cluster.nodes[node].is_dirty(&cluster.layout.keys[key]);
                    let touch = Touch {
                        time: cluster.now,
                        node,
                        expires_at,
                        is_in_doubt: !is_recorded,
                    };
                    self.ledger.record_touch(key, value, touch);
                }
                Vec::new()
            }
            Command::Replace(key) if cluster.value(node, key).is_none() => {
                self.execute(node, Command::Delete(key))
            }
            Command::Set(key) | Command::Replace(key) => vec![(key, Some(cluster.set(node, key)))],
            Command::Delete(key) => {
                cluster.delete(node, key);
                vec![(key, None)]
            }
            Command::Flush(prefix) => {
                cluster.flush(node, prefix);
                let keys = cluster.layout.keys_with(prefix);
                keys.map(|key| (key, None)).collect()
            }
        }
    }

    /// Writes every key, at a rate that the link keeps up with.
    pub(super) fn fill(&mut self) {
        for key in self.keys() {
            self.send(Command::Set(key));
            self.tick();
        }
    }

    fn note_failure(&mut self, node: usize) {
        if node == PRIMARY {
            self.ledger.interrupt(self.cluster.now);
        }
    }

    pub(super) fn crash(&mut self, node: usize) {
        self.note_failure(node);
        self.cluster.exit(node, Exit::Crash);
    }

    /// A graceful shutdown, in the steps of the daemon.
    pub(super) fn stop(&mut self, node: usize, exit: Exit) {
        self.cluster
            .begin(format_args!("node {node} begins to shut down"));
        self.cluster.nodes[node].engine().begin_shutdown();
        self.run_until("the node may stop", |this| {
            let stopping = &this.cluster.nodes[node];
            stopping.engine().may_stop(stopping.store.now())
        });
        let has_clients = self.balancers.iter().any(|it| it.target() == STANDBY);
        if node == STANDBY && has_clients && self.cluster.nodes[PRIMARY].is_up() {
            self.cluster.fail("the standby stops too early".to_owned());
        }
        self.draining = Some(node);
        let deadline = self.cluster.now + 1000;
        self.run_until("the last delivery", |this| {
            this.cluster.nodes[node].engine().is_delivered() || this.cluster.now > deadline
        });
        self.draining = None;
        self.cluster.exit(node, exit);
    }

    /// Returns when the node is ready, as a service manager does.
    pub(super) fn start(&mut self, node: usize, origin: Origin) {
        self.launch(node, origin);
        self.await_ready(node);
    }

    pub(super) fn await_ready(&mut self, node: usize) {
        self.run_until("the node is ready", |this| {
            this.cluster.nodes[node].is_ready()
        });
    }

    /// Starts a node without waiting for it.
    pub(super) fn launch(&mut self, node: usize, origin: Origin) {
        self.timers[node] = LinkTimer::default();
        self.cluster.start(node, origin);
    }

    pub(super) fn hang(&mut self, node: usize) {
        self.note_failure(node);
        self.cluster.stall(node);
    }

    pub(super) fn resume(&mut self, node: usize) {
        if node == PRIMARY {
            self.ledger.resume(self.cluster.now);
        }
        self.cluster.resume(node);
        self.cluster.deliver_late(1 - node);
        for (command, sent_at) in std::mem::take(&mut self.queued) {
            for (key, value) in self.execute(node, command) {
                self.ledger.record_late(key, value, sent_at);
            }
        }
    }

    /// Separates a node from its peer and from the load balancers.
    pub(super) fn cut_off(&mut self, node: usize) {
        self.note_failure(node);
        self.cut_off = Some(node);
        self.cluster.partition(PRIMARY, STANDBY);
    }

    /// Separates the nodes from each other only.
    pub(super) fn break_link(&mut self, refuses: bool) {
        if refuses {
            self.cluster.refuse();
        } else {
            self.cluster.partition(PRIMARY, STANDBY);
        }
    }

    pub(super) fn heal(&mut self) {
        if self.cut_off.take() == Some(PRIMARY) {
            self.ledger.resume(self.cluster.now);
        }
        self.cluster.heal();
    }
}
