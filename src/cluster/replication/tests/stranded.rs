//! Histories in which the node list or a rule changes during a failover.

use std::rc::Rc;

use super::super::{FileKind, Limits, Safeguard, SaveKind};
use super::cluster::{Cluster, Exit, LONG_TTL_S, small_limits};
use super::layout::Layout;
use super::node::{Omission, Origin};
use crate::Node;

/// Node 0 is the primary of the keys 0 to 4, and node 1 their replica node.
fn three_nodes(limits: Limits, omitted: Option<Omission>) -> (Cluster, [u64; 5]) {
    let mut cluster = Cluster::linked(3, 5, limits, omitted);
    let values = [0, 1, 2, 3, 4].map(|key| cluster.set(0, key));
    cluster.converge();
    (cluster, values)
}

/// Replaces the third node in the lists of the first two. The keys keep their nodes, but all links are new.
fn change_list(cluster: &mut Cluster) {
    let mut list = cluster.layout.nodes.clone();
    list[2] = Node::new("other", None, 11211).unwrap();
    for node in &mut cluster.nodes[..2] {
        node.other_list = Some(list.clone());
    }
}

fn roomy_limits() -> Limits {
    Limits {
        link_dirty_size_min: 1 << 20,
        ..small_limits()
    }
}

/// Deletes the first key on its replica node, overwrites the second, flushes the third and touches the fourth.
fn fail_over(cluster: &mut Cluster) {
    cluster.run(500);
    cluster.delete(1, 0);
    cluster.set(1, 1);
    let prefix = cluster.layout.keys[2].clone();
    cluster.flush(1, &prefix);
    cluster.touch(1, 3, LONG_TTL_S);
}

/// Writes the first four keys on their replica node, which has room for two with [`small_limits`].
fn overflow_failover_node(cluster: &mut Cluster) {
    cluster.run(500);
    for key in 0..4 {
        cluster.set(1, key);
    }
    assert!(cluster.nodes[1].has_overflowed(&cluster.layout.keys[3]));
}

fn values_on(cluster: &Cluster, node: usize) -> [Option<u64>; 5] {
    [0, 1, 2, 3, 4].map(|key| cluster.value(node, key))
}

/// The history must leave node 0 with only the keys that [`fail_over`] has spared, and must need the safeguard.
#[track_caller]
fn assert_drops_only_changed_keys(history: impl Fn(&mut Cluster)) {
    let (mut cluster, values) = three_nodes(roomy_limits(), None);
    history(&mut cluster);
    let expected = [None, None, None, Some(values[3]), Some(values[4])];
    assert_eq!(values_on(&cluster, 0), expected);

    let (mut cluster, values) = three_nodes(roomy_limits(), Some(Safeguard::Strands.into()));
    history(&mut cluster);
    assert_eq!(values_on(&cluster, 0), values.map(Some));
}

#[test]
fn a_primary_that_was_down_during_a_list_change_drops_the_keys_of_its_failover_before_it_serves() {
    for (kind, origin) in [
        (FileKind::Snapshot, Origin::Snapshot),
        (FileKind::Memory, Origin::MemoryFile),
    ] {
        assert_drops_only_changed_keys(|cluster| {
            cluster.stop(0, Exit::Saving(kind));
            fail_over(cluster);
            change_list(cluster);
            cluster.run(500);
            cluster.start(0, origin);
            while cluster.nodes[0].engine().must_wait(&cluster.layout.keys[0]) {
                assert!(cluster.now < cluster.nodes[0].started_at + 600);
                cluster.run(1);
            }
        });
    }
}

#[test]
fn a_primary_that_has_stalled_during_a_list_change_drops_the_keys_of_its_failover() {
    for is_paused in [false, true] {
        assert_drops_only_changed_keys(|cluster| {
            cluster.stall(0);
            fail_over(cluster);
            change_list(cluster);
            for node in &cluster.nodes {
                node.store.is_rebalancing.set(is_paused);
            }
            cluster.run(500);
            cluster.resume(0);
            cluster.run(200);
        });
    }
}

#[test]
fn a_clean_restart_of_the_failover_node_leaves_no_stale_value() {
    let snapshot = (FileKind::Snapshot, Origin::Snapshot);
    let memory = (FileKind::Memory, Origin::MemoryFile);
    // The list changes never, before the restart, or during it.
    for ((kind, origin), change) in [(snapshot, 0), (snapshot, 1), (memory, 1), (memory, 2)] {
        assert_drops_only_changed_keys(|cluster| {
            cluster.stop(0, Exit::Saving(kind));
            fail_over(cluster);
            if change == 1 {
                change_list(cluster);
                cluster.run(500);
            }
            cluster.stop(1, Exit::Saving(kind));
            if change == 2 {
                change_list(cluster);
            }
            cluster.start(1, origin);
            cluster.run(500);
            cluster.start(0, origin);
            cluster.run(300);
        });
    }
}

#[test]
fn a_failover_node_that_returns_late_or_twice_spares_what_the_primary_has_stored_since() {
    let (mut cluster, values) = three_nodes(roomy_limits(), None);
    let stop = Exit::Saving(FileKind::Snapshot);
    cluster.stop(0, stop);
    fail_over(&mut cluster);
    cluster.stop(1, stop);
    let backup = cluster.nodes[1].snapshot.clone();
    cluster.start(0, Origin::Snapshot);
    cluster.run(1000);
    let [one, two] = [1, 2].map(|key| cluster.set(0, key));
    cluster.start(1, Origin::Snapshot);
    cluster.run(1000);
    let expected = [None, Some(one), Some(two), Some(values[3]), Some(values[4])];
    assert_eq!(values_on(&cluster, 0), expected);

    cluster.stop(0, stop);
    cluster.start(0, Origin::Snapshot);
    cluster.run(1000);
    cluster.stop(1, stop);
    cluster.nodes[1].snapshot = backup;
    cluster.start(1, Origin::Snapshot);
    cluster.run(1000);
    assert_eq!(values_on(&cluster, 0), expected);
}

#[test]
fn a_flood_leaves_no_stale_value_if_some_clients_had_failed_over_before_the_outage() {
    let (mut cluster, _) = three_nodes(small_limits(), None);
    for _ in 0..50 {
        cluster.set(1, 0);
        cluster.run(10);
    }
    cluster.stop(0, Exit::Saving(FileKind::Snapshot));
    overflow_failover_node(&mut cluster);
    change_list(&mut cluster);
    cluster.start(0, Origin::Snapshot);
    cluster.run(1000);
    assert_eq!(values_on(&cluster, 0), [None; 5]);
}

#[test]
fn a_final_state_has_each_key_of_a_failover_once() {
    let (mut cluster, _) = three_nodes(roomy_limits(), None);
    cluster.stop(0, Exit::Crash);
    cluster.run(500);
    cluster.delete(1, 0);
    let node = &cluster.nodes[1];
    let state = node.engine().save(SaveKind::Final, &node.store);
    assert_eq!(state.dirty_key_count(), 1);
}

#[test]
fn a_primary_that_returns_without_the_rule_drops_the_keys_of_its_failover() {
    let mut cluster = Cluster::new(Rc::new(Layout::new(2, 2, 5)), small_limits(), None);
    cluster.converge();
    let values = [0, 1, 2].map(|key| cluster.set(0, key));
    cluster.converge();
    cluster.stop(0, Exit::Saving(FileKind::Snapshot));
    cluster.delete(1, 0);
    cluster.start_with(0, Origin::Snapshot, vec![1], true);
    cluster.run(300);
    // This client has yet to try the primary again.
    cluster.set(1, 1);
    cluster.run(300);
    let expected = [None, None, Some(values[2]), None, None];
    assert_eq!(values_on(&cluster, 0), expected);
    cluster.verdict().unwrap();
}

#[test]
fn a_primary_drops_all_keys_of_the_rule_if_the_failover_node_cannot_name_them() {
    let (mut cluster, _) = three_nodes(small_limits(), None);
    cluster.stall(0);
    overflow_failover_node(&mut cluster);
    change_list(&mut cluster);
    cluster.run(500);
    cluster.resume(0);
    cluster.run(500);
    assert_eq!(values_on(&cluster, 0), [None; 5]);
    // Its replica would be stale after the next write that this node loses.
    assert_eq!(cluster.value(1, 4), None);
}

#[test]
fn a_primary_that_starts_empty_recovers_its_keys_after_an_overflow_of_the_failover_node() {
    let (mut cluster, values) = three_nodes(small_limits(), None);
    cluster.stop(0, Exit::Crash);
    overflow_failover_node(&mut cluster);
    change_list(&mut cluster);
    cluster.run(500);
    cluster.start(0, Origin::Empty);
    cluster.run(1000);
    assert_eq!(cluster.value(0, 4), Some(values[4]));
}

#[test]
fn a_list_change_without_an_outage_drops_no_key_that_clients_have_left_alone() {
    let (mut cluster, values) = three_nodes(small_limits(), None);
    change_list(&mut cluster);
    let list = cluster.nodes[1].other_list.take();
    overflow_failover_node(&mut cluster);
    cluster.nodes[1].other_list = list;
    cluster.run(500);
    assert_eq!(cluster.value(0, 4), Some(values[4]));
}

#[test]
fn a_node_ignores_the_changes_of_a_sender_that_is_not_on_its_list() {
    let (mut cluster, values) = three_nodes(roomy_limits(), None);
    cluster.stall(0);
    fail_over(&mut cluster);
    change_list(&mut cluster);
    let list = cluster.nodes[0].other_list.as_mut().unwrap();
    list[1] = Node::new("stranger", None, 11211).unwrap();
    cluster.resume(0);
    cluster.wait(100);
    cluster.run(500);
    assert_eq!(values_on(&cluster, 0), values.map(Some));

    change_list(&mut cluster);
    cluster.run(500);
    assert_eq!(values_on(&cluster, 0)[..3], [None; 3]);
}
