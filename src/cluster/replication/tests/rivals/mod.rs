//! Two hosts claim the place of one node, while their peers' DNS answers, the network and the processes change.
//!
//! Clients write on the peers, which never fail. So these must always have the latest values, and a rival that has been
//! able to reach them for a while must refuse its clients, hold them, or have no other value. If the name leads to a
//! dead or fenced host, however, a peer cannot send its changes to the rival that it accepts. That is a partition.
//!
//! In a second kind of history, clients also write on the rivals. A write may then be lost with its process, but the
//! process that is left in the end must have no value older than its own writes and those that the peers have seen.

mod stalls;
mod world;

use super::super::{Change, Items, Obstacle, Refusal, Reply};
use super::layout::Layout;
use super::store::Version;
use super::{Dice, seeds};
use world::{TICK_MS, World};

/// The time in which a process learns what has happened while it was cut off.
const NOTICE_MS: u64 = 1500;

/// A pair, or a cluster in which the rivals have one peer or two.
fn any_world(dice: &mut Dice) -> World {
    let layout = match dice.below(3) {
        0 => Layout::pair(4),
        1 => Layout::new(2, 1, 2),
        _ => Layout::new(3, 1, 1),
    };
    let mut world = World::new(layout, dice.below(2));
    if let Some(second) = world.peers.get_mut(1) {
        second.dns_delay_ms = dice.pick(&[0, 500, 3000]);
    }
    // Behind NAT, each rival looks like a restart of the other.
    if dice.chance(20) {
        world.sources[1] = world.sources[0];
    }
    world
}

fn check(world: &World) -> Result<(), &'static str> {
    if world.values_of_peers() != world.latest {
        return Err("a peer has lost a change");
    }
    for (number, rival) in world.rivals.iter().enumerate() {
        for (key, value) in world.values(&rival.node).into_iter().enumerate() {
            let is_stale = value.is_some() && value != world.latest[key];
            if is_stale
                && rival.is_reachable()
                && !world.is_partitioned(number, key)
                && !rival.node.engine().must_wait(&world.layout.keys[key])
            {
                return Err("a rival serves a stale value");
            }
        }
    }
    Ok(())
}

fn run_history(seed: u64) -> Result<(), &'static str> {
    let dice = &mut Dice::new(seed);
    let mut world = any_world(dice);
    for _ in 0..12 {
        for _ in 0..=dice.below(3) {
            let rival = dice.below(2);
            match dice.below(7) {
                0 => world.kill(rival),
                1 => world.start(rival),
                2 | 3 => world.rivals[rival].is_cut_off ^= true,
                4 => world.named = rival,
                _ => world.write(dice.pick(&world.keys), dice.chance(70)),
            }
            world.run(dice.pick(&[0, 100, 1200, 4000]));
        }
        world.run(NOTICE_MS);
        // A cached answer can end a partition later than the event.
        while world.now < world.resolved_at + NOTICE_MS {
            world.tick();
        }
        check(&world)?;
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
    check(&world)?;
    if !world.serves_all(world.named) {
        return Err("the only process, which has the name, does not serve its items");
    }
    Ok(())
}

#[test]
fn histories_of_two_processes_with_one_name_have_no_stale_value_and_no_endless_fencing() {
    for seed in seeds(40) {
        assert_eq!(run_history(seed), Ok(()), "LARDER_SEED={seed}");
    }
}

/// A client's write, which may not have reached the peer.
struct Write {
    version: Option<Version>,
    /// The rival, and the start of its process. `None` for the peer.
    process: Option<(usize, u64)>,
}

fn run_history_with_writes_on_rivals(seed: u64) -> Result<(), &'static str> {
    let dice = &mut Dice::new(seed);
    let mut world = any_world(dice);
    let safe = |version| {
        vec![Write {
            version,
            process: None,
        }]
    };
    let mut writes: Vec<_> = world.latest.iter().copied().map(safe).collect();
    let mut accepted = vec![(0, world.rivals[0].node.started_at)];
    for _ in 0..24 {
        let rival = dice.below(2);
        match dice.below(12) {
            0 => world.kill(rival),
            1 if world.rivals[rival].node.is_up() => world.stop(rival),
            1 | 2 => world.start(rival),
            3 | 4 => world.rivals[rival].is_cut_off ^= true,
            5 => world.named = rival,
            _ => {
                // Clients follow the name, and reach a rival whose link is cut.
                let (key, named) = (dice.pick(&world.keys), world.named);
                let node = &world.rivals[named].node;
                let process = (named, node.started_at);
                // One that has never replicated with the peer is a split brain.
                let uses_rival = node.is_ready()
                    && !node.engine().must_wait(&world.layout.keys[key])
                    && accepted.contains(&process)
                    && dice.chance(80);
                world.write_on(uses_rival.then_some(named), key, dice.chance(70));
                if !uses_rival {
                    writes[key].clear();
                }
                writes[key].push(Write {
                    version: world.latest[key],
                    process: uses_rival.then_some(process),
                });
            }
        }
        let duration_ms = if dice.chance(3) {
            95_000
        } else {
            dice.pick(&[100, 300, 1200, 4000])
        };
        for _ in 0..duration_ms / TICK_MS {
            world.tick();
            for (number, rival) in world.rivals.iter().enumerate() {
                let process = (number, rival.node.started_at);
                if world.is_replicating(number)
                    && rival.node.is_ready()
                    && !accepted.contains(&process)
                {
                    accepted.push(process);
                }
            }
            for (writes, seen) in writes.iter_mut().zip(world.values_of_peers()) {
                let is_seen = |it: &Write| seen.is_some() && it.version == seen;
                writes.drain(..writes.iter().position(is_seen).unwrap_or(0));
            }
        }
    }

    // The other process may keep running, and the name alone must decide.
    let named = world.named;
    if dice.chance(50) {
        world.kill(1 - named);
    }
    if !world.rivals[named].node.is_up() {
        world.start(named);
    }
    for rival in &mut world.rivals {
        rival.is_cut_off = false;
    }
    world.run(NOTICE_MS);
    world.seconds_until(|it| it.rivals[named].node.is_ready() && it.is_accepted(named));
    world.run(4000);
    let node = &world.rivals[named].node;
    if !node.is_ready() || !world.is_accepted(named) {
        return Err("the process that has the name stays out");
    }
    for (writes, value) in writes.iter().zip(world.values(node)) {
        let is_own = |it: &Write| it.process == Some((named, node.started_at));
        let allowed = &writes[writes.iter().rposition(is_own).unwrap_or(0)..];
        if value.is_some() && !allowed.iter().any(|it| it.version == value) {
            return Err("the process that has the name serves a stale value");
        }
    }
    Ok(())
}

#[test]
fn histories_with_writes_on_the_rivals_have_no_stale_value_and_leave_no_node_out() {
    for seed in seeds(40) {
        let result = run_history_with_writes_on_rivals(seed);
        assert_eq!(result, Ok(()), "LARDER_SEED={seed}");
    }
}

#[test]
fn a_process_without_the_name_recovers_at_once_after_a_clean_stop_and_late_after_a_crash() {
    for (is_clean, expected_s) in [(true, 0..3), (false, 90..93)] {
        World::each(|mut world| {
            // A standby has no items of its own.
            if world.layout.is_pair && world.place == 1 {
                return;
            }
            if is_clean {
                world.stop(0);
            } else {
                world.kill(0);
            }
            world.start(1);
            let seconds = world.seconds_until(|world| world.serves_own(1));
            assert!(seconds.is_some_and(|it| expected_s.contains(&it)));
        });
    }
}

#[test]
fn the_replacement_of_a_crashed_node_waits_only_once_for_a_name_that_never_follows() {
    World::each(|mut world| {
        world.kill(0);
        world.start(1);
        let seconds = world.seconds_until(|world| world.rivals[1].node.is_ready());
        assert!(
            seconds.is_some_and(|it| (90..96).contains(&it)),
            "{seconds:?}"
        );
    });
}

#[test]
fn a_crashed_node_recovers_at_once_at_its_address_although_its_peers_cannot_connect_to_it() {
    World::each(|mut world| {
        world.rivals[0].is_firewalled = true;
        world.run(5000);
        world.kill(0);
        world.start(0);
        let seconds = world.seconds_until(|world| world.is_accepted(0) && world.serves_own(0));
        assert!(seconds.is_some_and(|it| it < 3), "{seconds:?}");
    });
}

#[test]
fn a_node_that_a_copy_has_displaced_turns_its_undelivered_writes_into_misses() {
    for is_copy_stopped in [false, true] {
        World::each(|mut world| {
            world.rivals[0].is_cut_off = true;
            world.run(2000);
            world.start(1);
            world.run(95_000);
            let [stored, deleted] = [world.keys[0], world.keys[2]];
            world.write_on(Some(0), stored, true);
            world.write_on(Some(0), deleted, false);
            world.latest[stored] = None;
            if is_copy_stopped {
                world.kill(1);
            }
            world.rivals[0].is_cut_off = false;
            world.run(50_000);
            assert!(world.serves_all(0));
            assert_eq!(world.values_of_peers(), world.latest);
        });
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
            world.write(world.keys[0], false);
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
            for key in world.own_keys() {
                let name = &world.layout.keys[key];
                assert!(node.engine().must_wait(name) || node.store.get(name).is_some());
            }
            assert!(!node.is_ready() || world.values(node) == world.latest);
            assert!(world.now < 120_000);
            world.tick();
        }
    });
}

#[test]
fn a_fenced_node_returns_only_with_the_name_and_at_once_if_its_successor_is_silent() {
    World::each(|mut world| {
        world.start(1);
        world.named = 1;
        world.run(3000);
        world.write(world.keys[0], false);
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

/// Cuts off the first rival for `change`, replaces it, and writes all keys on the successor. Then the name goes back.
fn go_back_to_a_fenced_node(world: &mut World, change: impl Fn(&World)) {
    world.rivals[0].is_cut_off = true;
    world.run(2000);
    change(world);
    world.start(1);
    world.named = 1;
    world.run(3000);
    for key in world.keys.clone() {
        world.write_on(Some(1), key, true);
    }
    world.rivals[0].is_cut_off = false;
    world.run(3000);
    assert_eq!(world.rivals[0].refusal(), Some(Refusal::Fenced));
    world.kill(1);
    world.named = 0;
}

#[test]
fn a_node_that_returns_from_a_fence_takes_no_other_keys_with_its_flush_or_overflow() {
    for has_flushed in [false, true] {
        World::each(|mut world| {
            go_back_to_a_fenced_node(&mut world, |world| {
                let node = &world.rivals[0].node;
                if has_flushed {
                    node.engine().flush(b"", &node.store, || ((), true));
                } else {
                    for mut stripe in node.engine().stripes.each() {
                        stripe.sets.iter_mut().for_each(|set| set.overflow_at(0));
                    }
                }
            });
            world.run(8000);
            assert!(world.serves_all(0));
            assert_eq!(world.values_of_peers(), world.latest);
        });
    }
}

#[test]
fn a_node_that_was_fenced_with_a_full_dirty_set_has_room_for_writes_when_it_returns() {
    let mark_dirty = |world: &World, number: u64| {
        let key = format!("{number:0200}");
        let node = &world.rivals[0].node;
        node.change(key.as_bytes(), Change::Stored, |_| Some(Change::Stored));
    };
    let mut world = World::new(Layout::pair(4), 0);
    go_back_to_a_fenced_node(&mut world, |world| {
        (0..20_000).for_each(|number| mark_dirty(world, number));
    });
    for tick in 0..8000 / TICK_MS {
        world.run(TICK_MS);
        if world.rivals[0].refusal().is_none() {
            mark_dirty(&world, 20_000 + tick);
        }
        let engine = world.rivals[0].node.engine();
        for stripe in engine.stripes.each() {
            assert!(stripe.sets.iter().all(|set| set.inferred_above().is_none()));
        }
    }
    assert!(world.serves_all(0));
    assert_eq!(world.values_of_peers(), world.latest);
}

#[test]
fn either_peer_ends_a_fence() {
    for stopped in 0..2 {
        let mut world = World::new(Layout::new(3, 1, 1), 0);
        world.start(1);
        world.named = 1;
        world.run(3000);
        assert_eq!(world.rivals[0].refusal(), Some(Refusal::Fenced));
        world.peers[stopped].node.engine = None;
        world.kill(1);
        world.named = 0;
        world.run(8000);
        assert_eq!(world.rivals[0].refusal(), None);
    }
}

#[test]
fn a_denied_process_stops_without_a_handover() {
    World::each(|mut world| {
        world.start(1);
        world.run(3000);
        assert_eq!(world.rivals[1].refusal(), Some(Refusal::Denied));
        world.rivals[1].node.engine().begin_shutdown();
        world.run(300);
        let node = &world.rivals[1].node;
        assert!(node.engine().may_stop(node.store.now()) && node.engine().is_delivered());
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
