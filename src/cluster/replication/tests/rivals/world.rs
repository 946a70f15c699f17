//! Two rivals and their peers, which exchange one request on each link in every tick.

use std::net::IpAddr;

use super::super::super::{
    Change, Failure, Items, Limits, Mark, Refusal, Reply, Request, ScanStep,
};
use super::super::layout::Layout;
use super::super::network::transmit;
use super::super::node::{Origin, SimulatedNode};
use super::super::store::Version;

pub(super) const TICK_MS: u64 = 50;

#[derive(Default)]
pub(super) struct Rival {
    pub(super) node: SimulatedNode,
    pub(super) is_cut_off: bool,
    /// A firewall lets only its own connections pass.
    pub(super) is_firewalled: bool,
    was_fenced: bool,
}

impl Rival {
    pub(super) const fn is_reachable(&self) -> bool {
        self.node.is_up() && !self.is_cut_off
    }

    pub(super) fn refusal(&self) -> Option<Refusal> {
        self.node.engine().refusal()
    }

    fn answer(&self, request: &Request) -> Option<Reply> {
        (self.is_reachable() && !self.is_firewalled).then(|| answer(&self.node, request, None))?
    }
}

#[derive(Default)]
pub(super) struct Peer {
    pub(super) node: SimulatedNode,
    place: usize,
    /// How long its resolver keeps an answer.
    pub(super) dns_delay_ms: u64,
    looked_up_at: u64,
    /// The rival that its last lookup has returned, and the one that its link is connected to.
    named: usize,
    connected: Option<usize>,
    /// It has answered the last request of each rival without naming an obstacle.
    accepts: [bool; 2],
    /// It has applied a batch from that request. A handshake alone gives a process no claim to its place.
    has_applied: [bool; 2],
}

pub(super) struct World {
    pub(super) layout: Layout,
    /// The position in the node list that the rivals claim.
    pub(super) place: usize,
    /// The keys of the links that end at that place. Clients use no others.
    pub(super) keys: Vec<usize>,
    pub(super) peers: Vec<Peer>,
    pub(super) rivals: [Rival; 2],
    /// Where the peers see each rival connect from.
    pub(super) sources: [IpAddr; 2],
    /// The rival that the name server names.
    pub(super) named: usize,
    /// When a peer's resolver last gave a new answer.
    pub(super) resolved_at: u64,
    pub(super) latest: Vec<Option<Version>>,
    pub(super) fence_count: usize,
    pub(super) now: u64,
}

impl World {
    /// The peers and the first rival are in sync, and all keys have values.
    pub(super) fn new(layout: Layout, place: usize) -> Self {
        let new_peer = |place| {
            let mut peer = Peer {
                place,
                ..Peer::default()
            };
            start(&mut peer.node, place, &layout);
            peer
        };
        let other_places = (0..layout.nodes.len()).filter(|other| *other != place);
        let keys = (0..layout.keys.len()).filter(|key| layout.ends_of(*key).has_end(place));
        let mut world = Self {
            latest: vec![None; layout.keys.len()],
            keys: keys.collect(),
            peers: other_places.map(new_peer).collect(),
            layout,
            place,
            rivals: Default::default(),
            sources: [1, 2].map(|host| [10, 0, 0, host].into()),
            named: 0,
            resolved_at: 0,
            fence_count: 0,
            now: 0,
        };
        world.start(0);
        world.run(2000);
        for key in world.keys.clone() {
            world.write(key, true);
        }
        world.run(500);
        world
    }

    pub(super) fn each(run: impl Fn(Self)) {
        for place in 0..2 {
            run(Self::new(Layout::pair(4), place));
            run(Self::new(Layout::new(2, 1, 2), place));
            run(Self::new(Layout::new(3, 1, 1), place));
        }
    }

    pub(super) fn start(&mut self, rival: usize) {
        self.tick();
        for peer in &mut self.peers {
            peer.connected.take_if(|connected| *connected == rival);
        }
        let node = &mut self.rivals[rival].node;
        node.store.now_ms.set(self.now);
        start(node, self.place, &self.layout);
    }

    pub(super) fn kill(&mut self, rival: usize) {
        self.rivals[rival].node.engine = None;
    }

    /// Stops a rival as SIGTERM does.
    pub(super) fn stop(&mut self, rival: usize) {
        self.rivals[rival].node.engine().begin_shutdown();
        self.run(300);
        self.kill(rival);
    }

    /// Writes on the peer that shares the key with the rivals.
    pub(super) fn write(&mut self, key: usize, exists: bool) {
        self.write_on(None, key, exists);
    }

    /// `None` stands for the peer.
    pub(super) fn write_on(&mut self, rival: Option<usize>, key: usize, exists: bool) {
        let node = rival.map_or(&self.peer_of(key).node, |rival| &self.rivals[rival].node);
        let (name, time) = (&self.layout.keys[key], self.now);
        let version = exists.then_some(Version { key, time });
        let change = if exists {
            Change::Stored
        } else {
            Change::Deleted
        };
        node.change(name, change, |store| {
            match version {
                Some(version) => store.put(name, version, None, Mark::None),
                None => store.delete(name),
            }
            Some(change)
        });
        self.latest[key] = version;
    }

    pub(super) fn run(&mut self, duration_ms: u64) {
        (0..duration_ms / TICK_MS).for_each(|_| self.tick());
    }

    /// Runs until the condition holds, and returns the seconds that this has taken. Gives up after five minutes.
    pub(super) fn seconds_until(&mut self, test: impl Fn(&Self) -> bool) -> Option<u64> {
        let began = self.now;
        while !test(self) {
            self.tick();
            if self.now > began + 300_000 {
                return None;
            }
        }
        Some((self.now - began) / 1000)
    }

    pub(super) fn tick(&mut self) {
        self.now += TICK_MS;
        let rivals = self.rivals.iter().map(|rival| &rival.node);
        let peers = self.peers.iter().map(|peer| &peer.node);
        for node in rivals.chain(peers).filter(|node| node.is_up()) {
            node.store.now_ms.set(self.now);
            while node.engine().maintain(&self.layout.nodes, &node.store) == ScanStep::More {}
        }
        self.send_from_rivals();
        self.send_to_rivals();
        for from in self.peers.iter().filter(|peer| peer.node.is_up()) {
            for to in self.peers.iter().filter(|to| to.place != from.place) {
                let send = |request: &Request| answer(&to.node, request, None);
                exchange(&from.node, to.place, &self.layout, send);
            }
        }
    }

    fn send_from_rivals(&mut self) {
        let rivals = self.rivals.iter_mut().enumerate();
        for (number, rival) in rivals.filter(|(_, rival)| rival.node.is_up()) {
            let source = Some(self.sources[number]);
            for peer in &mut self.peers {
                exchange(&rival.node, peer.place, &self.layout, |request| {
                    let reply = (!rival.is_cut_off).then(|| answer(&peer.node, request, source));
                    let reply = reply.flatten();
                    peer.accepts[number] = !matches!(reply, None | Some(Reply::Waiting(_)));
                    peer.has_applied[number] = matches!(reply, Some(Reply::Batch { .. }));
                    reply
                });
            }
            let is_fenced = rival.refusal() == Some(Refusal::Fenced);
            self.fence_count += usize::from(is_fenced && !rival.was_fenced);
            rival.was_fenced = is_fenced;
        }
    }

    /// As in the daemon, a link leaves a working connection only for a process that has answered.
    fn send_to_rivals(&mut self) {
        for peer in self.peers.iter_mut().filter(|peer| peer.node.is_up()) {
            if self.now >= peer.looked_up_at + peer.dns_delay_ms {
                if peer.named != self.named {
                    self.resolved_at = self.now;
                }
                (peer.named, peer.looked_up_at) = (self.named, self.now);
            }
            exchange(&peer.node, self.place, &self.layout, |request| {
                let connected = peer.connected.unwrap_or(peer.named);
                let reply = self.rivals[connected].answer(request);
                let is_working = |reply: Option<&Reply>| reply.is_some_and(Reply::is_from_peer);
                let probe = || self.rivals[peer.named].answer(&request.to_handshake());
                let stays = connected == peer.named || !is_working(probe().as_ref());
                peer.connected = (stays && is_working(reply.as_ref())).then_some(connected);
                reply
            });
        }
    }

    fn peer_of(&self, key: usize) -> &Peer {
        let ends = self.layout.ends_of(key);
        let peer = self.peers.iter().find(|peer| ends.has_end(peer.place));
        peer.unwrap()
    }

    /// The keys whose primary is the rivals' place.
    pub(super) fn own_keys(&self) -> impl Iterator<Item = usize> {
        let is_own = |key: &usize| self.layout.ends_of(*key).primary == self.place;
        self.keys.iter().copied().filter(is_own)
    }

    pub(super) fn values(&self, node: &SimulatedNode) -> Vec<Option<Version>> {
        let value = |key: &Vec<u8>| Some(node.store.get(key)?.version);
        self.layout.keys.iter().map(value).collect()
    }

    pub(super) fn values_of_peers(&self) -> Vec<Option<Version>> {
        let value =
            |(key, name): (usize, &Vec<u8>)| Some(self.peer_of(key).node.store.get(name)?.version);
        self.layout.keys.iter().enumerate().map(value).collect()
    }

    pub(super) fn is_accepted(&self, rival: usize) -> bool {
        self.peers.iter().all(|peer| peer.accepts[rival])
    }

    pub(super) fn is_replicating(&self, rival: usize) -> bool {
        self.peers.iter().all(|peer| peer.has_applied[rival])
    }

    /// Whether the key's peer accepts the rival, but cannot send to it because the name leads nowhere.
    pub(super) fn is_partitioned(&self, rival: usize, key: usize) -> bool {
        let peer = self.peer_of(key);
        let named = &self.rivals[peer.named];
        let is_dead = !named.is_reachable() || named.refusal() == Some(Refusal::Fenced);
        peer.accepts[rival] && peer.connected.is_none() && is_dead
    }

    /// Whether a rival answers for its own keys, with their latest values.
    pub(super) fn serves_own(&self, rival: usize) -> bool {
        let node = &self.rivals[rival].node;
        let values = self.values(node);
        self.own_keys().all(|key| {
            !node.engine().must_wait(&self.layout.keys[key]) && values[key] == self.latest[key]
        })
    }

    pub(super) fn serves_all(&self, rival: usize) -> bool {
        let node = &self.rivals[rival].node;
        node.is_ready() && !node.engine().is_holding_requests() && self.values(node) == self.latest
    }
}

fn start(node: &mut SimulatedNode, place: usize, layout: &Layout) {
    node.rules = layout.all_rules();
    node.has_list = true;
    let limits = Limits {
        stripe_count: 1,
        ..Limits::for_memory(0)
    };
    node.start(Origin::Empty, place, layout, limits);
}

fn answer(node: &SimulatedNode, request: &Request, source: Option<IpAddr>) -> Option<Reply> {
    let request = Request {
        source,
        ..transmit(request)
    };
    let answer = || transmit(&node.engine().answer(request, &node.store));
    node.is_up().then(answer)
}

fn exchange(
    node: &SimulatedNode,
    peer: usize,
    layout: &Layout,
    send: impl FnOnce(&Request) -> Option<Reply>,
) {
    let link = node.outgoing(0, peer, layout).unwrap();
    if let Some(request) = node.engine().request(&link, &node.store) {
        let reply = send(&request).ok_or(Failure::Silence);
        node.engine()
            .take_reply(&link, &request, reply, &node.store);
    }
}
