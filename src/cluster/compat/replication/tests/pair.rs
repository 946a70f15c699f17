//! Simulates two nodes with their network, clients and faults. Times are in milliseconds.
//!
//! For each key and node, the simulation tracks the newest change that the node is required to know: one that a client
//! made on that node, or one that the other node has known for [`LAG`] while the two were in contact. A value that is
//! more than [`LAG`] older than that change is stale. Misses are always allowed.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::LazyLock;
use std::time::Duration;

use larder_base::util::random::Random;

use super::super::{
    Copies, CopyLimits, CopyReply, CopyRequest, CopySafeguard, CopyState, NodeItems,
};
use super::node::{LastKey, MapItems, SavedNode, item_of, small_copies};
use crate::Node;
use crate::placement::{Client, Placement};

pub(super) const KEYS: [&str; 6] = ["s:a", "s:b", "s:c", "s:d", "s:e", "s:f"];

/// The guaranteed maximum replication lag.
pub(super) const LAG: u64 = 100;

/// How long the nodes must be in contact after a fault before `LAG` is guaranteed again.
pub(super) const RECOVERY: u64 = 700;

/// The request timeout of clients and nodes.
const TIMEOUT: u64 = 300;

pub(super) const AGING: u64 = 1500;

/// The time at which the nodes first start.
const BEGIN: u64 = 1000;

/// How long a node takes to process the backlog after a stall.
const WAKE_TIME: u64 = 40;

static NODES: LazyLock<[Node; 2]> =
    LazyLock::new(|| ["a|10.0.0.1|1", "b|10.0.0.2|1"].map(|node| node.parse().unwrap()));

/// The same nodes with different addresses.
pub(super) static MOVED_NODES: LazyLock<[Node; 2]> =
    LazyLock::new(|| ["a|10.0.1.1|1", "b|10.0.1.2|1"].map(|node| node.parse().unwrap()));

pub(super) fn owner_of(key: &str) -> usize {
    let placement = Placement::new(Client::Gomemcache, &*NODES, &[]);
    placement.owner(key.as_bytes()).unwrap()
}

#[derive(Clone, Debug)]
pub(super) enum PairEvent {
    /// Maintenance of a node.
    Tick,
    /// The node sends its next request, unless it waits for a reply.
    Send,
    /// This event and the next two carry the id of their connection.
    Request(u64, Box<CopyRequest>),
    Reply(u64, CopyReply),
    GiveUp(u64),
    /// A client write: the key, the time at which it was sent, and whether it is a set rather than a delete.
    Write(usize, u64, bool),
    Wake,
    Start,
}

#[derive(Default)]
pub(super) struct PairNode {
    pub(super) items: MapItems,
    /// `None` while it is down.
    copies: Option<Copies<LastKey>>,
    is_open: bool,
    started: u64,
    /// When the last stall ended.
    woke: u64,
    /// The events that have queued up during the current stall.
    frozen: Option<Vec<PairEvent>>,
    /// The request that waits for its reply, and its connection.
    asking: Option<(u64, CopyRequest)>,
    /// The state that the next startup loads.
    disk: SavedNode,
    /// For each key, a list of `(since, change)`: from the time `since` on, this node must know about the write that
    /// was made at the time `change`.
    known: [Vec<(u64, u64)>; KEYS.len()],
}

impl PairNode {
    fn known_at(&self, key: usize, time: u64) -> u64 {
        let mut known = self.known[key].iter().rev();
        known.find(|(since, _)| *since <= time).map_or(0, |it| it.1)
    }

    fn learn(&mut self, key: usize, now: u64, change: u64) {
        if change > self.known_at(key, now) {
            self.known[key].push((now, change));
        }
    }

    /// Records that this node must know about a client write from now on. Writes just after a stall are exempt, because
    /// even a node without replication may then overwrite them by running an older, queued request.
    fn learn_of_client(&mut self, key: usize, now: u64) {
        if now >= self.woke + WAKE_TIME {
            self.learn(key, now, now);
        }
    }

    pub(super) fn write_snapshot(&mut self) {
        self.disk.values = self.items.values.borrow().clone();
        self.disk.links.clear();
    }

    fn is_well(&self) -> bool {
        self.copies.is_some() && self.frozen.is_none()
    }
}

pub(super) struct NodePair {
    pub(super) random: Random,
    limits: CopyLimits,
    pub(super) now: u64,
    pub(super) list: &'static [Node; 2],
    pub(super) nodes: [PairNode; 2],
    /// Pending events and their target nodes, ordered by time and then by insertion.
    events: BTreeMap<(u64, u64), (usize, PairEvent)>,
    counter: u64,
    /// The network is partitioned until this time.
    pub(super) cut_until: u64,
    /// For each node, the last time at which it or the network was unhealthy.
    disturbed: [u64; 2],
    /// For each client and node, the time until which the client considers the node down.
    given_up: [[u64; 2]; 4],
    pub(super) hit_count: u64,
    pub(super) story: Option<String>,
}

impl NodePair {
    /// Two nodes whose clients have not changed anything yet.
    pub(super) fn new(seed: u64, omitted: Option<CopySafeguard>) -> Self {
        let mut random = Random::new(seed);
        let limits = CopyLimits {
            note_count: [1, 2, 100, 100][usize::try_from(random.below(4)).unwrap()],
            silence_max: Duration::from_millis(AGING),
            omitted,
            ..CopyLimits::default()
        };
        let mut pair = Self {
            random,
            limits,
            now: BEGIN,
            list: &NODES,
            nodes: Default::default(),
            events: BTreeMap::new(),
            counter: 0,
            cut_until: 0,
            disturbed: [BEGIN; 2],
            given_up: Default::default(),
            hit_count: 0,
            story: None,
        };
        for node in 0..2 {
            pair.after(0, node, PairEvent::Start);
            pair.after(1, node, PairEvent::Tick);
        }
        pair.pass(20);
        pair
    }

    /// Writes enough additional keys to prove the rule, each on the node that `place` returns.
    pub(super) fn change_many_keys(&mut self, value: Option<&[u8]>, place: impl Fn(&str) -> usize) {
        for number in 0..60 {
            let key = format!("s:{number}");
            self.change(place(&key), key.as_bytes(), value);
        }
    }

    fn narrate(&mut self, node: usize, event: impl FnOnce() -> String) {
        if let Some(story) = &mut self.story {
            let _ = writeln!(story, "{:5} ms  node {node}  {}", self.now, event());
        }
    }

    pub(super) fn below(&mut self, count: usize) -> usize {
        usize::try_from(self.random.below(count as u64)).unwrap()
    }

    fn after(&mut self, delay: u64, node: usize, event: PairEvent) {
        self.counter += 1;
        self.events
            .insert((self.now + delay, self.counter), (node, event));
    }

    /// Sends a message. As with TCP, a partition delays it but does not lose it.
    fn transmit(&mut self, node: usize, event: PairEvent) {
        let delay = [0, 0, 1, self.random.below(8)][self.below(4)];
        self.after(delay, node, event);
    }

    pub(super) fn pass(&mut self, time: u64) {
        let end = self.now + time;
        while let Some(entry) = self.events.first_entry().filter(|it| it.key().0 <= end) {
            let ((now, _), (node, event)) = entry.remove_entry();
            self.set_time(now);
            self.handle(node, event);
        }
        self.set_time(end);
    }

    fn set_time(&mut self, now: u64) {
        self.now = now;
        for (node, disturbed) in self.nodes.iter().zip(&mut self.disturbed) {
            node.items.now.set(Duration::from_millis(now));
            if now < self.cut_until || !node.is_well() || !node.is_open {
                *disturbed = now;
            }
        }
    }

    fn handle(&mut self, at: usize, event: PairEvent) {
        let (node, other) = (&mut self.nodes[at], 1 - at);
        let is_message = matches!(event, PairEvent::Request(..) | PairEvent::Reply(..));
        if is_message && self.now < self.cut_until {
            let delay = self.cut_until - self.now + self.random.below(400);
            return self.after(delay, at, event);
        }
        match (&event, &mut node.frozen) {
            (PairEvent::Tick, _) => return self.tick(at),
            (PairEvent::Start, _) => return self.start(at),
            (PairEvent::Wake, _) => return self.wake(at),
            (_, Some(waiting)) => return waiting.push(event),
            _ => {}
        }
        let (Some(copies), items) = (&node.copies, &node.items) else {
            return;
        };
        match event {
            PairEvent::Send if node.asking.is_none() => {
                let request = copies.request(0, &copies.other_nodes()[0], items).unwrap();
                let connection = self.counter;
                node.asking = Some((connection, request.clone()));
                self.transmit(other, PairEvent::Request(connection, Box::new(request)));
                self.after(TIMEOUT, at, PairEvent::GiveUp(connection));
            }
            // The request waits in the listen backlog.
            PairEvent::Request(..) if !node.is_open => self.after(20, at, event),
            PairEvent::Request(connection, request) => {
                let asked = self
                    .story
                    .as_ref()
                    .map(|_| super::shown(&request.batch, request.position));
                let reply = copies.answer(*request, items);
                self.narrate(at, || {
                    format!("answers {}: {}", asked.unwrap(), super::shown_reply(&reply))
                });
                self.transmit(other, PairEvent::Reply(connection, reply));
            }
            PairEvent::Reply(connection, _) | PairEvent::GiveUp(connection) => {
                let Some((_, request)) = node.asking.take_if(|(own, _)| *own == connection) else {
                    return;
                };
                let reply = match event {
                    PairEvent::Reply(_, reply) => Some(reply),
                    _ => None,
                };
                let is_urgent = copies.take_reply(&request, reply, items);
                self.after(if is_urgent { 0 } else { 10 }, at, PairEvent::Send);
            }
            PairEvent::Write(key, sent, is_value) => self.write(at, key, sent, is_value),
            _ => {}
        }
    }

    fn tick(&mut self, at: usize) {
        self.after(5, at, PairEvent::Tick);
        // After both nodes have restarted, replication waits for enough writes to confirm the client library again. The
        // simulated clients use too few keys for that, so treat this state as an ongoing fault.
        let is_unproven = |node: &PairNode| {
            let status = node
                .copies
                .as_ref()
                .and_then(|it| it.status(&self.list[1 - at], Duration::ZERO));
            status.is_some_and(|status| status.state == CopyState::Unproven)
        };
        if self.nodes.iter().all(|node| node.started > BEGIN) && is_unproven(&self.nodes[at]) {
            self.disturbed = [self.now; 2];
        }
        let is_other_well = self.disturbed[1 - at] < self.nodes[at].started;
        let node = &mut self.nodes[at];
        let Some(copies) = node.copies.as_ref().filter(|_| node.frozen.is_none()) else {
            return;
        };
        copies.maintain(self.list, &node.items);
        let opens = !node.is_open && copies.is_filled();
        let is_together = self.disturbed.iter().all(|time| time + RECOVERY < self.now);
        if opens {
            node.is_open = true;
            self.narrate(at, || "serves clients".to_owned());
        }
        for (key, name) in KEYS.iter().enumerate() {
            // A node must know its peer's changes once the two are in contact. A restarted primary must know them as
            // soon as it serves clients.
            if is_together || opens && is_other_well && owner_of(name) == at {
                let known = self.nodes[1 - at].known_at(key, self.now - LAG);
                self.nodes[at].learn(key, self.now, known);
            }
        }
    }

    fn start(&mut self, at: usize) {
        let copies = small_copies(
            &self.list[at],
            &["s:"],
            self.limits,
            self.random.below(1 << 60),
        );
        let node = &mut self.nodes[at];
        *node.items.values.borrow_mut() = node.disk.values.clone();
        copies.start(self.list, node.disk.links.clone(), &node.items);
        (node.copies, node.started) = (Some(copies), self.now);
        // At the start of the simulation, both nodes serve clients immediately.
        node.is_open = self.now == BEGIN;
        self.after(0, at, PairEvent::Send);
        self.narrate(at, || "starts".to_owned());
    }

    /// Ends a stall. Each thread resumes at its own time, so the queued events run in random order.
    fn wake(&mut self, at: usize) {
        self.narrate(at, || "continues".to_owned());
        self.nodes[at].woke = self.now;
        for event in self.nodes[at].frozen.take().unwrap_or_default() {
            let delay = self.random.below(WAKE_TIME);
            self.after(delay, at, event);
        }
    }

    fn change(&mut self, at: usize, key: &[u8], value: Option<&[u8]>) {
        let PairNode { items, copies, .. } = &self.nodes[at];
        let write = || (items.write(key, value.map(item_of).as_ref()), true);
        copies.as_ref().unwrap().change(key, items, write);
    }

    /// Applies a client write. The value is the time at which the client sent it.
    pub(super) fn write(&mut self, at: usize, key: usize, sent: u64, is_value: bool) {
        if self.nodes[at].is_open {
            let value = is_value.then(|| sent.to_string().into_bytes());
            self.change(at, KEYS[key].as_bytes(), value.as_deref());
            self.narrate(at, || {
                format!(
                    "a client changes {} at {sent}, value: {is_value}",
                    KEYS[key]
                )
            });
            if sent == self.now {
                self.nodes[at].learn_of_client(key, sent);
            }
        }
    }

    pub(super) fn value(&self, at: usize, key: usize) -> Option<u64> {
        let item = self.nodes[at].items.read(KEYS[key].as_bytes())?;
        Some(String::from_utf8(item.value).unwrap().parse().unwrap())
    }

    /// A random client sends a request to the first node that it does not consider down.
    pub(super) fn client_step(&mut self) -> Result<(), String> {
        let (client, key, action) = (self.below(4), self.below(KEYS.len()), self.below(8));
        let owner = owner_of(KEYS[key]);
        for at in [owner, 1 - owner] {
            let node = &mut self.nodes[at];
            if self.given_up[client][at] > self.now {
                continue;
            }
            if node.is_well() && node.is_open {
                if action >= 5 {
                    self.write(at, key, self.now, action != 7);
                    return Ok(());
                }
                return self.read(at, key);
            }
            let is_frozen = node.frozen.is_some();
            self.given_up[client][at] = self.now + 50 + self.random.below(900);
            if is_frozen {
                // The node is stalled. Queue the write only if the stall outlasts the client's timeout. A shorter stall
                // just delays the request, which is equivalent to sending it later.
                let wake = |(_, (node, event)): &(_, &(usize, PairEvent))| {
                    *node == at && matches!(event, PairEvent::Wake)
                };
                let wakes = self.events.iter().find(wake).unwrap().0.0;
                if action >= 5 && wakes > self.now + TIMEOUT {
                    self.handle(at, PairEvent::Write(key, self.now, action != 7));
                }
                break;
            }
        }
        Ok(())
    }

    fn read(&mut self, at: usize, key: usize) -> Result<(), String> {
        let known = self.nodes[at].known_at(key, self.now);
        let value = self.value(at, key);
        self.hit_count += u64::from(value.is_some());
        match value.filter(|value| value + LAG < known) {
            Some(value) => Err(format!(
                "{} ms: node {at} has {} of {value}, and must know a change of {known}",
                self.now, KEYS[key]
            )),
            None => Ok(()),
        }
    }

    /// Stops a node for `time`. After a clean shutdown it restarts with its items and links, and after a crash with
    /// whatever it saved earlier.
    pub(super) fn stop(&mut self, at: usize, time: u64, is_clean: bool) {
        self.narrate(at, || format!("stops, clean: {is_clean}"));
        let node = &mut self.nodes[at];
        let copies = node.copies.take().unwrap();
        if is_clean {
            node.disk.values = node.items.values.borrow().clone();
            node.disk.links = copies.saved();
        } else {
            node.known = Default::default();
        }
        (node.is_open, node.asking) = (false, None);
        // Its connections are closed.
        self.events
            .retain(|_, (node, event)| *node != at || matches!(event, PairEvent::Tick));
        self.after(time, at, PairEvent::Start);
    }

    pub(super) fn fault(&mut self) {
        let (at, key) = (self.below(2), self.below(KEYS.len()));
        let time = [5 + self.random.below(100), 100 + self.random.below(1200)][self.below(2)];
        let kind = self.below(12);
        let node = &mut self.nodes[at];
        if !node.is_well() || !node.is_open {
            return;
        }
        match kind {
            0 => {
                node.disk = SavedNode::default();
                self.stop(at, time, false);
            }
            1 => self.stop(at, time, false),
            2 => self.stop(at, time, true),
            3 => {
                node.write_snapshot();
                self.narrate(at, || "writes a snapshot".to_owned());
            }
            4 | 5 => {
                node.frozen = Some(Vec::new());
                self.after(time, at, PairEvent::Wake);
                self.narrate(at, || "hangs".to_owned());
            }
            6 | 7 => {
                self.cut_until = self.cut_until.max(self.now + time);
                self.narrate(at, || format!("does not reach the other one for {time} ms"));
            }
            8 => {
                node.items.write(KEYS[key].as_bytes(), None);
                self.narrate(at, || format!("evicts {}", KEYS[key]));
            }
            9 => {
                node.items.values.borrow_mut().clear();
                node.copies.as_ref().unwrap().flush(b"", || ((), true));
                for key in (0..KEYS.len()).filter(|key| owner_of(KEYS[*key]) == at) {
                    node.learn_of_client(key, self.now);
                }
                self.narrate(at, || "is flushed".to_owned());
            }
            _ => self.given_up[key % 4][at] = self.now + time,
        }
    }

    /// Checks that, once traffic and faults stop, both nodes converge on the same values and become idle.
    pub(super) fn check_end(&mut self) -> Result<(), String> {
        self.pass(1300 + 2 * TIMEOUT + RECOVERY);
        for (key, name) in KEYS.iter().enumerate() {
            self.read(0, key).and(self.read(1, key))?;
            if let (Some(one), Some(other)) = (self.value(0, key), self.value(1, key))
                && one != other
            {
                return Err(format!("{name} ends with {one} and {other}"));
            }
        }
        let is_idle = |node: &PairNode| {
            node.copies
                .as_ref()
                .is_some_and(|it| it.is_confirmed(node.items.now()) && it.is_filled())
        };
        match self.nodes.iter().all(is_idle) {
            true => Ok(()),
            false => Err("the exchange does not end".to_owned()),
        }
    }
}
