//! Two hosts claim the place of one node, while their common peer's DNS answers, the network and the processes change.
//!
//! Clients write on the peer, which never fails. So it must always have the latest values, and a rival that has been
//! able to reach it for a while must refuse its clients, hold them, or have no other value. If the name leads to a dead
//! or fenced host, however, the peer cannot send its changes to the rival that it accepts. That is a partition.

use super::super::{
    Change, Failure, Items, Limits, Mark, Obstacle, Refusal, Reply, Request, ScanStep,
};
use super::layout::Layout;
use super::network::transmit;
use super::node::{Origin, SimulatedNode};
use super::store::Version;
use super::{Dice, seeds};

const TICK_MS: u64 = 50;

/// The time in which a process learns what has happened while it was cut off.
const NOTICE_MS: u64 = 1500;

#[derive(Default)]
struct Rival {
    node: SimulatedNode,
    is_cut_off: bool,
    was_fenced: bool,
    /// The peer has answered its last request without naming an obstacle.
    is_accepted: bool,
}

impl Rival {
    const fn is_reachable(&self) -> bool {
        self.node.is_up() && !self.is_cut_off
    }

    fn refusal(&self) -> Option<Refusal> {
        self.node.engine().refusal()
    }

    fn answer(&self, request: &Request) -> Option<Reply> {
        let node = &self.node;
        self.is_reachable()
            .then(|| transmit(&node.engine().answer(transmit(request), &node.store)))
    }
}

struct World {
    layout: Layout,
    /// The position in the node list that the rivals claim.
    place: usize,
    peer: SimulatedNode,
    rivals: [Rival; 2],
    /// The rival that the peer's last lookup has returned, and the one that its link is connected to.
    named: usize,
    connected: Option<usize>,
    latest: Vec<Option<Version>>,
    fence_count: usize,
    now: u64,
}

impl World {
    /// The peer and the first rival are in sync, and all keys have values.
    fn new(layout: Layout, place: usize) -> Self {
        let mut world = Self {
            latest: vec![None; layout.keys.len()],
            layout,
            place,
            peer: SimulatedNode::default(),
            rivals: Default::default(),
            named: 0,
            connected: None,
            fence_count: 0,
            now: 0,
        };
        start(&mut world.peer, 1 - place, &world.layout);
        world.start(0);
        world.run(2000);
        (0..world.latest.len()).for_each(|key| world.write(key, true));
        world.run(500);
        world
    }

    fn each(run: impl Fn(Self)) {
        for place in 0..2 {
            run(Self::new(Layout::pair(4), place));
            run(Self::new(Layout::new(2, 1, 2), place));
        }
    }

    fn start(&mut self, rival: usize) {
        self.tick();
        self.connected.take_if(|connected| *connected == rival);
        let node = &mut self.rivals[rival].node;
        node.store.now_ms.set(self.now);
        start(node, self.place, &self.layout);
    }

    fn kill(&mut self, rival: usize) {
        self.rivals[rival].node.engine = None;
    }

    fn write(&mut self, key: usize, exists: bool) {
        let (name, time) = (&self.layout.keys[key], self.now);
        let version = exists.then_some(Version { key, time });
        let change = if exists {
            Change::Stored
        } else {
            Change::Deleted
        };
        self.peer.change(name, change, |store| {
            match version {
                Some(version) => store.put(name, version, None, Mark::None),
                None => store.delete(name),
            }
            Some(change)
        });
        self.latest[key] = version;
    }

    fn run(&mut self, duration_ms: u64) {
        (0..duration_ms / TICK_MS).for_each(|_| self.tick());
    }

    fn tick(&mut self) {
        self.now += TICK_MS;
        let rivals = self.rivals.iter().map(|rival| &rival.node);
        for node in rivals.chain([&self.peer]).filter(|node| node.is_up()) {
            node.store.now_ms.set(self.now);
            while node.engine().maintain(&self.layout.nodes, &node.store) == ScanStep::More {}
        }
        for rival in self.rivals.iter_mut().filter(|rival| rival.node.is_up()) {
            let peer = &self.peer;
            exchange(&rival.node, 1 - self.place, &self.layout, |request| {
                let answer = || transmit(&peer.engine().answer(transmit(request), &peer.store));
                let reply = (!rival.is_cut_off).then(answer);
                rival.is_accepted = !matches!(reply, None | Some(Reply::Waiting(_)));
                reply
            });
            let is_fenced = rival.refusal() == Some(Refusal::Fenced);
            self.fence_count += usize::from(is_fenced && !rival.was_fenced);
            rival.was_fenced = is_fenced;
        }
        // As in the daemon, the link leaves a working connection only for a peer that has answered.
        exchange(&self.peer, self.place, &self.layout, |request| {
            let connected = self.connected.unwrap_or(self.named);
            let reply = self.rivals[connected].answer(request);
            let is_working = |reply: Option<&Reply>| reply.is_some_and(Reply::is_from_peer);
            let probe = || self.rivals[self.named].answer(&request.to_handshake());
            let stays = connected == self.named || !is_working(probe().as_ref());
            self.connected = (stays && is_working(reply.as_ref())).then_some(connected);
            reply
        });
    }

    fn values(&self, node: &SimulatedNode) -> Vec<Option<Version>> {
        let value = |key: &Vec<u8>| Some(node.store.get(key)?.version);
        self.layout.keys.iter().map(value).collect()
    }

    fn serves_all(&self, rival: usize) -> bool {
        let node = &self.rivals[rival].node;
        node.is_ready() && !node.engine().is_holding_requests() && self.values(node) == self.latest
    }

    fn check(&self) -> Result<(), &'static str> {
        if self.values(&self.peer) != self.latest {
            return Err("the peer has lost a change");
        }
        let named = &self.rivals[self.named];
        let leads_nowhere = self.connected.is_none()
            && (!named.is_reachable() || named.refusal() == Some(Refusal::Fenced));
        for rival in &self.rivals {
            if !rival.is_reachable() || (leads_nowhere && rival.is_accepted) {
                continue;
            }
            for (key, value) in self.values(&rival.node).into_iter().enumerate() {
                let is_served = !rival.node.engine().must_wait(&self.layout.keys[key]);
                if is_served && value.is_some() && value != self.latest[key] {
                    return Err("a rival serves a stale value");
                }
            }
        }
        Ok(())
    }
}

fn start(node: &mut SimulatedNode, place: usize, layout: &Layout) {
    node.rules = layout.all_rules();
    node.has_list = true;
    node.start(Origin::Empty, place, layout, Limits::for_memory(0));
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

fn run_history(seed: u64) -> Result<(), &'static str> {
    let dice = &mut Dice::new(seed);
    let layout = match dice.chance(50) {
        true => Layout::pair(4),
        false => Layout::new(2, 1, 2),
    };
    let mut world = World::new(layout, dice.below(2));
    for _ in 0..12 {
        for _ in 0..=dice.below(3) {
            let rival = dice.below(2);
            match dice.below(7) {
                0 => world.kill(rival),
                1 => world.start(rival),
                2 | 3 => world.rivals[rival].is_cut_off ^= true,
                4 => world.named = rival,
                _ => world.write(dice.below(world.latest.len()), dice.chance(70)),
            }
            world.run(dice.pick(&[0, 100, 1200, 4000]));
        }
        world.run(NOTICE_MS);
        world.check()?;
    }

    // A takeover that is under way may still fence each of them, but DNS answers that go back and forth do not.
    for rival in &mut world.rivals {
        rival.is_cut_off = false;
    }
    world.run(NOTICE_MS);
    world.fence_count = 0;
    for _ in 0..10 {
        world.named = 1 - world.named;
        world.run(dice.pick(&[100, 1200, 4000]));
    }
    if world.fence_count > 2 {
        return Err("the rivals fence each other in turn");
    }

    world.kill(1 - world.named);
    if !world.rivals[world.named].node.is_up() {
        world.start(world.named);
    }
    world.run(8000);
    world.check()?;
    match world.serves_all(world.named) {
        true => Ok(()),
        false => Err("the only process, which has the name, does not serve its items"),
    }
}

#[test]
fn histories_of_two_processes_with_one_name_have_no_stale_value_and_no_endless_fencing() {
    for seed in seeds(40) {
        assert_eq!(run_history(seed), Ok(()), "LARDER_SEED={seed}");
    }
}

#[test]
fn a_copy_that_never_had_the_name_does_not_disable_the_real_node() {
    for is_copy_stopped in [false, true] {
        World::each(|mut world| {
            world.rivals[0].is_cut_off = true;
            world.run(2000);
            world.start(1);
            world.run(2000);
            world.write(0, false);
            world.run(500);
            if is_copy_stopped {
                world.kill(1);
            }
            world.rivals[0].is_cut_off = false;
            world.run(3000);
            assert!(world.serves_all(0));
        });
    }
}

#[test]
fn a_replacement_refuses_clients_for_as_long_as_it_is_denied_and_then_recovers() {
    World::each(|mut world| {
        world.start(1);
        world.run(3000);
        world.kill(0);
        world.run(100_000);
        assert_eq!(world.rivals[1].refusal(), Some(Refusal::Denied));
        assert!(!world.rivals[1].node.is_ready());
        world.named = 1;
        while !world.serves_all(1) {
            let node = &world.rivals[1].node;
            for key in world.layout.keys_of(world.place) {
                let name = &world.layout.keys[key];
                assert!(node.engine().must_wait(name) || node.store.get(name).is_some());
            }
            assert!(world.now < 120_000);
            world.tick();
        }
    });
}

#[test]
fn a_fenced_node_returns_only_with_the_name_and_once_its_successor_is_silent() {
    World::each(|mut world| {
        world.start(1);
        world.named = 1;
        world.run(3000);
        world.write(0, false);
        world.named = 0;
        world.run(20_000);
        assert_eq!(world.rivals[0].refusal(), Some(Refusal::Fenced));
        assert!(world.serves_all(1));

        world.named = 1;
        world.kill(1);
        world.run(20_000);
        assert_eq!(world.rivals[0].refusal(), Some(Refusal::Fenced));
        world.named = 0;
        world.run(3000);
        assert!(world.serves_all(0));
    });
}

#[test]
fn a_late_reply_does_not_fence_a_process_that_has_started_over() {
    let mut world = World::new(Layout::pair(4), 0);
    let node = &world.rivals[0].node;
    let link = node.outgoing(0, 1, &world.layout).unwrap();
    let request = node.engine().request(&link, &node.store).unwrap();
    world.start(1);
    world.named = 1;
    world.run(3000);
    world.kill(1);
    world.named = 0;
    world.run(8000);

    let node = &world.rivals[0].node;
    let reply = Ok(Reply::Waiting(Obstacle::Superseded));
    node.engine()
        .take_reply(&link, &request, reply, &node.store);
    assert!(world.serves_all(0));
}
