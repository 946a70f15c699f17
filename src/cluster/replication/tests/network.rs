//! The links of a simulated cluster. Messages are encoded and decoded on their way, and can be lost or arrive late.

use std::collections::VecDeque;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::super::message::{Batch, Content, Entry};
use super::super::{Failure, OutgoingLink, Pace, Reply, Request};
use super::cluster::{Cluster, TICK_MS};
use super::layout::{Layout, Link};
use super::oracle::{Limitation, Scope};
use super::store::Version;

/// How far the current exchange of a link has got.
#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Requested(Request),
    Answered(Request, Reply),
}

/// What becomes of a message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Fate {
    Delivered,
    /// The primary's request times out.
    Lost,
}

#[derive(Debug, Default)]
struct Wire {
    stage: Stage,
    /// The leading exchanges of the window, whose replies are on their way.
    window: VecDeque<(Request, Reply)>,
    /// When [`Cluster::run`] takes the next step.
    due_at: u64,
    /// A request on which the primary has given up, and that may still arrive.
    abandoned: Option<Request>,
    /// When the replica node last answered with a batch.
    answered_at: u64,
    /// The replica node has every reason to believe that the primary serves clients.
    is_trusted: bool,
    /// The last exchange succeeded, and carried nothing.
    is_quiet: bool,
}

#[derive(Debug)]
pub(super) struct Network {
    wires: Vec<Wire>,
    /// Pairs of nodes that cannot reach each other.
    pub(super) partitions: Vec<[usize; 2]>,
    /// The nodes answer each other with errors, as after a wrong password or certificate.
    pub(super) is_refusing: bool,
    /// A server without replication answers in place of a node that is down.
    pub(super) has_stranger: bool,
    /// The time that a message takes in [`Cluster::run`].
    pub(super) latency_ms: u64,
    /// How often a primary has discarded the items of a link, because the replica node had lost changes.
    pub(super) discard_count: usize,
}

impl Network {
    pub(super) fn new(layout: &Layout) -> Self {
        Self {
            wires: layout.links.iter().map(|_| Wire::default()).collect(),
            partitions: Vec::new(),
            is_refusing: false,
            has_stranger: false,
            latency_ms: 1,
            discard_count: 0,
        }
    }

    /// The request that is on its way.
    pub(super) fn request(&self, link: usize) -> Option<&Request> {
        match &self.wires[link].stage {
            Stage::Requested(request) => Some(request),
            Stage::Idle | Stage::Answered(..) => None,
        }
    }

    /// Whether the request that is on its way carries an item of a resync.
    pub(super) fn is_filling(&self, link: usize) -> bool {
        let turn = self.request(link).and_then(|request| request.turn.as_ref());
        let mut entries = turn.iter().flat_map(|turn| &turn.batch.entries);
        entries.any(|entry| matches!(entry.content, Content::Fill(_)))
    }

    /// The entries of the reply that is on its way.
    pub(super) fn replied_entries(&self, link: usize) -> &[Entry] {
        match &self.wires[link].stage {
            Stage::Answered(_, Reply::Batch { batch, .. }) => &batch.entries,
            _ => &[],
        }
    }
}

pub(super) fn transmit<T: Serialize + DeserializeOwned>(message: &T) -> T {
    let mut encoded = Vec::with_capacity(128);
    postcard::to_extend(message, &mut encoded).unwrap();
    postcard::from_bytes(&encoded).unwrap()
}

fn is_empty(batch: &Batch) -> bool {
    !batch.has_payload() && batch.hints.is_empty()
}

impl Cluster {
    pub(super) fn partition(&mut self, one: usize, other: usize) {
        self.begin(format_args!("partition between nodes {one} and {other}"));
        self.network.partitions.extend([[one, other], [other, one]]);
    }

    pub(super) fn refuse(&mut self) {
        self.begin(format_args!("the nodes refuse each other"));
        self.network.is_refusing = true;
    }

    pub(super) fn heal(&mut self) {
        self.begin(format_args!("all partitions heal"));
        self.network.partitions.clear();
        self.network.is_refusing = false;
    }

    fn is_connected(&self, link: usize) -> bool {
        let link = self.layout.links[link];
        let ends = [link.primary, link.replica];
        ends.iter().all(|node| self.nodes[*node].is_running())
            && !self.network.partitions.contains(&ends)
            && !self.network.is_refusing
    }

    fn outgoing(&self, link: usize) -> Option<OutgoingLink> {
        let link = self.layout.links[link];
        let primary = &self.nodes[link.primary];
        let outgoing = primary.outgoing(link.rule, link.replica, &self.layout);
        outgoing.filter(|_| primary.is_running())
    }

    /// Whether both ends of a link have all of each other's changes.
    pub(super) fn is_current(&self, link: usize) -> bool {
        let ends = self.layout.links[link];
        let replica = &self.nodes[ends.replica];
        let is_idle = |link| self.nodes[ends.primary].is_idle_primary(&link);
        self.is_connected(link)
            && self.outgoing(link).is_some_and(is_idle)
            && (replica.outgoing(ends.rule, ends.primary, &self.layout))
                .is_some_and(|link| replica.is_idle_replica(&link))
    }

    /// Builds a request, or delivers the message that is on its way. Returns the pace if that ends the exchange.
    pub(super) fn step(&mut self, link: usize, fate: Fate) -> Option<Pace> {
        let Some(outgoing) = self.outgoing(link) else {
            return Some(Pace::Idle);
        };
        let arrives = fate == Fate::Delivered && self.is_connected(link);
        self.network.wires[link].stage = match std::mem::take(&mut self.network.wires[link].stage) {
            Stage::Idle => {
                let primary = &self.nodes[self.layout.links[link].primary];
                let Some(request) = primary.engine().request(&outgoing, &primary.store) else {
                    return Some(Pace::Idle);
                };
                self.log_request(link, &request);
                Stage::Requested(request)
            }
            Stage::Requested(request) if self.network.has_stranger => {
                return Some(self.finish(link, &outgoing, &request, Some(Reply::NoSuchRule)));
            }
            Stage::Requested(request) if arrives => {
                let reply = self.answer(link, &request);
                if request.leads() {
                    self.network.wires[link].window.push_back((request, reply));
                    Stage::Idle
                } else {
                    Stage::Answered(request, reply)
                }
            }
            Stage::Answered(request, reply) if arrives => {
                let Some((leading, earlier)) = self.network.wires[link].window.pop_front() else {
                    return Some(self.finish(link, &outgoing, &request, Some(reply)));
                };
                let primary = &self.nodes[self.layout.links[link].primary];
                (primary.engine()).take_reply(&outgoing, &leading, Ok(earlier), &primary.store);
                Stage::Answered(request, reply)
            }
            Stage::Requested(request) | Stage::Answered(request, _) => {
                let pace = self.finish(link, &outgoing, &request, None);
                self.network.wires[link].abandoned = Some(request);
                return Some(pace);
            }
        };
        None
    }

    /// The leading request that is on its way has no effect on the primary, and perhaps none on the replica node.
    pub(super) fn skip_leading_message(&mut self, link: usize, is_answered: bool) {
        let Stage::Requested(request) = std::mem::take(&mut self.network.wires[link].stage) else {
            panic!("no request is on its way");
        };
        if is_answered {
            self.answer(link, &request);
            return;
        }
        // Its reply must not reveal the gap, or the primary would make up for the replica node.
        let reply = Reply::Batch {
            batch: Batch::default(),
            past_flushes: Vec::new(),
            idle_times: None,
            forms: None,
        };
        self.network.wires[link].window.push_back((request, reply));
    }

    /// Hands a request to the replica node.
    pub(super) fn answer(&mut self, link: usize, request: &Request) -> Reply {
        let replica = &self.nodes[self.layout.links[link].replica];
        let reply = transmit(&replica.engine().answer(transmit(request), &replica.store));
        self.log_reply(link, &reply);
        if let (Some(invalidation), Reply::Invalidated) = (request.invalidation(), &reply) {
            let node = &mut self.nodes[self.layout.links[link].replica];
            // The sender's changes conflict with all earlier writes on this node.
            node.baseline.retain(|key, _| {
                let name = &self.layout.keys[*key];
                let is_named = invalidation.keys.contains(name) || invalidation.has_prefix_of(name);
                !is_named || node.store.get(name).is_some()
            });
        }
        let is_applied = matches!(reply, Reply::Batch { .. });
        let wire = &mut self.network.wires[link];
        if is_applied {
            wire.answered_at = self.now;
        }
        wire.is_trusted = true;
        if !is_applied || !request.is_ready {
            self.distrust(link);
        }
        reply
    }

    /// Delivers the last request that has timed out, perhaps for the second time. Nobody waits for the reply.
    pub(super) fn deliver_late(&mut self, link: usize) {
        if self.nodes[self.layout.links[link].replica].is_running()
            && let Some(request) = self.network.wires[link].abandoned.take()
        {
            self.begin(format_args!("link {link}: a late request arrives"));
            self.log_request(link, &request);
            self.answer(link, &request);
            self.distrust(link);
        }
    }

    fn finish(
        &mut self,
        link: usize,
        outgoing: &OutgoingLink,
        request: &Request,
        reply: Option<Reply>,
    ) -> Pace {
        let ends = self.layout.links[link];
        self.network.wires[link].window.clear();
        let is_lost = reply.is_none();
        self.log(format_args!("  link {link}: ends, timed out: {is_lost}"));
        let is_applied = matches!(reply, Some(Reply::Batch { .. }));
        self.network.wires[link].is_quiet = match (&request.turn, &reply) {
            (Some(turn), Some(Reply::Batch { batch, .. })) => {
                is_empty(&turn.batch) && is_empty(batch)
            }
            _ => false,
        };
        let is_refused = self.network.is_refusing && self.nodes[ends.replica].is_running();
        let failure = if is_refused {
            Failure::Refusal
        } else {
            Failure::Silence
        };
        let lacks_rule = matches!(reply, Some(Reply::NoSuchRule));
        let primary = &self.nodes[ends.primary];
        let discard_count = || primary.engine().counters().discards_after_loss;
        let before = discard_count();
        let pace =
            (primary.engine()).take_reply(outgoing, request, reply.ok_or(failure), &primary.store);
        if discard_count() > before {
            self.log(format_args!(
                "  link {link}: the primary discards its items"
            ));
            self.network.discard_count += 1;
            for key in self.layout.keys_of(link) {
                self.nodes[ends.primary].baseline.remove(&key);
            }
        }
        if lacks_rule {
            // This node has learned that the primary of the opposite link does not replicate.
            let is_opposite = |other: &Link| {
                other.rule == ends.rule
                    && [other.primary, other.replica] == [ends.replica, ends.primary]
            };
            let opposite = self.layout.links.iter().position(is_opposite).unwrap();
            self.lose_changes(ends.primary, opposite, Limitation::MissingRule);
            if !self.nodes[ends.replica].rules.contains(&ends.rule) {
                self.record_delivery(opposite);
            }
        } else if is_applied && self.is_current(link) {
            self.record_delivery(link);
        }
        pace
    }

    fn record_delivery(&mut self, link: usize) {
        for key in self.layout.keys_of(link) {
            self.oracle.deliver(key, self.now);
        }
    }

    /// Which nodes a flush on the replica node of this link is meant for.
    pub(super) fn flush_scope(&self, link: usize) -> Scope {
        let primary = &self.nodes[self.layout.links[link].primary];
        if self.layout.is_pair || !primary.is_up() || !primary.engine().is_serving() {
            Scope::BothNodes
        } else if self.network.wires[link].is_trusted {
            Scope::OwnNode
        } else {
            Scope::InDoubt
        }
    }

    fn distrust(&mut self, link: usize) {
        self.network.wires[link].is_trusted = false;
        for key in self.layout.keys_of(link) {
            self.oracle.doubt_flushes(key);
        }
    }

    pub(super) fn notice_silence(&mut self) {
        for link in 0..self.layout.links.len() {
            let wire = &self.network.wires[link];
            let silence_ms = u128::from(self.now - wire.answered_at);
            if wire.is_trusted && silence_ms >= self.limits.silence.as_millis() {
                self.distrust(link);
            }
        }
    }

    /// Closes the connection of a link, because the process at one end exits.
    pub(super) fn disconnect(&mut self, link: usize, node: usize) {
        self.distrust(link);
        let wire = &mut self.network.wires[link];
        wire.is_quiet = false;
        if node == self.layout.links[link].primary {
            wire.window.clear();
            if let Stage::Requested(request) = std::mem::take(&mut wire.stage) {
                wire.abandoned = Some(request);
            }
            for key in self.layout.keys_of(link) {
                self.oracle.extend_flushes(key, wire.answered_at);
            }
        }
    }

    /// Finishes the current exchange of a link, or runs a new one.
    pub(super) fn exchange(&mut self, link: usize) {
        self.wait(1);
        while self.step(link, Fate::Delivered).is_none() {}
        self.check();
    }

    /// Runs the maintenance of every node, and an exchange on every link.
    pub(super) fn round(&mut self) {
        self.wait(TICK_MS);
        for link in 0..self.layout.links.len() {
            while self.step(link, Fate::Delivered).is_none() {}
        }
        self.check();
    }

    /// Runs rounds until all links are current.
    pub(super) fn converge(&mut self) {
        for _ in 0..200 {
            self.round();
            let is_done = |link: usize| self.network.wires[link].is_quiet && self.is_current(link);
            if (0..self.layout.links.len()).all(is_done) {
                return;
            }
        }
        self.fail("the links never become current".to_owned());
    }

    /// Lets time pass, with messages that take time and with the daemon's pauses between exchanges.
    pub(super) fn run(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms {
            self.wait(1);
            for link in 0..self.layout.links.len() {
                if self.network.wires[link].due_at <= self.now {
                    let delay_ms = match self.step(link, Fate::Delivered) {
                        None => self.network.latency_ms,
                        Some(Pace::AtOnce) => 0,
                        Some(Pace::Streaming) => TICK_MS,
                        Some(Pace::Idle) => 100,
                    };
                    self.network.wires[link].due_at = self.now + delay_ms;
                }
            }
        }
        self.check();
    }

    fn log_request(&mut self, link: usize, request: &Request) {
        if self.trace.is_some() {
            let shown = request
                .turn
                .as_ref()
                .map_or("handshake".to_owned(), |turn| {
                    let phase = format!("{:?}", turn.phase);
                    let phase = phase.split('(').next().unwrap();
                    format!("{phase} {}", describe(&turn.batch, &self.layout))
                });
            self.log(format_args!("  link {link}: request {shown}"));
        }
    }

    fn log_reply(&mut self, link: usize, reply: &Reply) {
        if self.trace.is_some() {
            let shown = match reply {
                Reply::Batch {
                    batch,
                    past_flushes,
                    ..
                } if past_flushes.is_empty() => describe(batch, &self.layout),
                Reply::Batch {
                    batch,
                    past_flushes,
                    ..
                } => format!("{} {past_flushes:?}", describe(batch, &self.layout)),
                other => format!("{other:?}"),
            };
            self.log(format_args!("  link {link}: reply {shown}"));
        }
    }
}

fn describe(batch: &Batch, layout: &Layout) -> String {
    let number = |name: &[u8]| layout.keys.iter().position(|key| key == name).unwrap();
    let time = |data: &[u8]| postcard::from_bytes::<Version>(data).unwrap().time;
    let mut words = Vec::new();
    for flush in &batch.flushes {
        let kind = if flush.applies_to_peer { "" } else { "local " };
        words.push(format!("{kind}flush \"{}\"", flush.prefix.escape_ascii()));
    }
    for entry in &batch.entries {
        let content = match &entry.content {
            Content::Change(source, Some(value)) => format!("{source:?} {}", time(&value.data)),
            Content::Change(source, None) => format!("{source:?}"),
            Content::Fill(value) => format!("Fill {}", time(&value.data)),
            other => format!("{other:?}"),
        };
        words.push(format!("{}: {content}", number(&entry.key)));
    }
    let hints = batch.hints.iter();
    words.extend(hints.map(|key| format!("hint {}", number(key))));
    words.extend(batch.is_drained.then(|| "drained".to_owned()));
    format!("[{}]", words.join(", "))
}
