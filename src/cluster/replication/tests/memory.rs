//! The memory budget that all links share.

use std::rc::Rc;

use super::super::routing::{LinkId, Role};
use super::super::{Change, Limits, memory_bound};
use super::cluster::{Cluster, Exit, small_limits};
use super::layout::Layout;
use super::node::{Origin, SimulatedNode};

/// The real limits, for one stripe out of 64.
fn one_stripe(memory_limit: u64) -> Limits {
    let real = Limits::for_memory(memory_limit);
    Limits {
        stripe_count: 1,
        dirty_size: real.dirty_size / 64,
        link_dirty_size_min: real.link_dirty_size_min / 64,
        set_memory_min: real.set_memory_min / 64,
        floors_size: real.floors_size / 64,
        ..real
    }
}

fn linked(layout: Layout, limits: Limits) -> Cluster {
    let mut cluster = Cluster::new(Rc::new(layout), limits, None);
    cluster.converge();
    cluster
}

/// Deletes `count` keys of a link, and returns how many tombstones the link then has.
fn delete(
    node: &SimulatedNode,
    peering: usize,
    role: Role,
    key_size: usize,
    count: usize,
) -> usize {
    let link = LinkId { peering, role };
    let stripes = &node.engine().stripes;
    let routing = stripes.lock(0).routing.clone().unwrap();
    let key = |number: usize| {
        format!(
            "{}{number:0size$}",
            ["a", "b"][number % 2],
            size = key_size - 1
        )
    };
    let keys = (0..)
        .map(key)
        .filter(|key| routing.link_of(key.as_bytes()) == Some(link));
    for key in keys.take(count) {
        node.change(key.as_bytes(), Change::Deleted, |_| Some(Change::Deleted));
    }
    stripes.key_count(link)
}

fn history_memory(node: &SimulatedNode) -> usize {
    let topology = node.engine().topology.read();
    let peerings = topology.links.iter().flat_map(|links| &links.peerings);
    peerings.map(|it| it.replica.lock().history.memory()).sum()
}

fn memory(node: &SimulatedNode) -> usize {
    history_memory(node) + node.engine().stripes.lock(0).memory()
}

#[test]
fn an_absent_peer_has_room_for_as_many_tombstones_as_in_release_0_7_0() {
    for key_size in [8, 42, 250] {
        for (limit, capacity) in [(64 << 20, 256_usize << 10), (3200 << 20, 1 << 20)] {
            let limits = one_stripe(limit);
            let count = capacity.div_ceil(key_size + 56);
            let pair = linked(Layout::pair(1), limits);
            let sharded = linked(Layout::new(2, 1, 1), limits);
            for (node, role) in [(0, Role::Primary), (1, Role::Replica)] {
                assert_eq!(
                    delete(&pair.nodes[node], 0, role, key_size, count + 9),
                    count
                );
                assert_eq!(
                    delete(&sharded.nodes[0], 0, role, key_size, count + 9),
                    count
                );
                assert!(memory(&pair.nodes[node]) <= limits.shared_memory(0));
            }
            assert!(memory(&sharded.nodes[0]) <= limits.shared_memory(1));
        }
    }
}

#[test]
fn primaries_leave_the_reserve_of_each_rule_to_the_replica_node() {
    let cluster = linked(Layout::new(2, 2, 1), one_stripe(0));
    let fill = |role| [0, 1].map(|rule| delete(&cluster.nodes[0], rule, role, 250, 1000));
    assert!(fill(Role::Primary)[1] < 857);
    assert_eq!(fill(Role::Replica), [857, 857]);
}

#[test]
fn delivered_tombstones_make_room_for_new_ones() {
    let cluster = linked(Layout::pair(1), one_stripe(0));
    let node = &cluster.nodes[1];
    for round in 0..5 {
        assert_eq!(delete(node, 0, Role::Replica, 250, 1000), 857, "{round}");
        assert!(memory(node) <= cluster.limits.shared_memory(0) + 4096);
        let set = &mut node.engine().stripes.lock(0).sets[1];
        let keys: Vec<_> = set.iter().step_by(3).map(|(key, _)| key.to_vec()).collect();
        for key in keys {
            set.offer(&key);
            assert_eq!(set.confirm(&key), Some(Change::Deleted));
        }
    }
}

#[test]
fn the_histories_and_dirty_sets_of_all_peers_share_one_budget() {
    let limits = one_stripe(0);
    let mut cluster = linked(Layout::new(3, 1, 1), limits);
    for count in (50..=850).step_by(50) {
        for peer in &cluster.nodes[1..] {
            delete(peer, 0, Role::Primary, 250 - count / 50, 50);
        }
        cluster.converge();
        cluster.wait(200);
        assert!((1..=limits.role_memory(1)).contains(&history_memory(&cluster.nodes[0])));
    }
    for role in [Role::Primary, Role::Replica] {
        assert_eq!(delete(&cluster.nodes[0], 0, role, 250, 1000), 857);
    }
    // The budget is used up, but the links with the other peer still have their floor.
    for role in [Role::Replica, Role::Primary] {
        assert!((5..100).contains(&delete(&cluster.nodes[0], 1, role, 250, 1000)));
    }
    cluster.wait(200);
    assert!(memory(&cluster.nodes[0]) <= limits.shared_memory(1) + limits.floors_size);
}

#[test]
fn a_recovery_repeats_more_deletions_than_its_queue_holds() {
    let limits = Limits {
        link_dirty_size_min: 1 << 20,
        ..small_limits()
    };
    let count = 2 * limits.queue(1).count;
    let mut cluster = Cluster::linked(2, count, limits, None);
    for key in 0..count {
        cluster.set(0, key);
    }
    cluster.converge();
    cluster.save_snapshot(0);
    (0..count).for_each(|key| cluster.delete(0, key));
    cluster.converge();
    cluster.stop(0, Exit::Crash);
    cluster.start(0, Origin::Snapshot);
    cluster.converge();
    (0..count).for_each(|key| cluster.expect_on_both(key, None));
    cluster.verdict().unwrap();
}

#[test]
fn the_bound_has_the_documented_size() {
    let mib = |limit: usize, rule_count| memory_bound(limit << 20, rule_count).div_ceil(1 << 20);
    assert_eq!([0, 1, 2].map(|rules| mib(128, rules)), [19, 34, 49]);
    for limit in [64, 800, 1024, 4000] {
        assert!(mib(limit, 1) <= 32 + limit / 25);
    }
}
