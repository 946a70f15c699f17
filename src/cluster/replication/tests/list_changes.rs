//! Histories with rebalances, and with node lists that differ or change.

use super::super::{CopyState, FileKind, Items};
use super::cluster::{Cluster, Exit, small_limits};
use super::node::Origin;
use crate::Node;

/// Gives a node a list in which its peer has another name. The keys keep their positions in it.
fn rename_peer(cluster: &mut Cluster, node: usize) {
    let mut list = cluster.layout.nodes.clone();
    list[1 - node] = Node::new("other", None, 11211).unwrap();
    cluster.nodes[node].other_list = Some(list);
}

fn set_rebalancing(cluster: &Cluster, is_rebalancing: bool) {
    for node in &cluster.nodes {
        node.store.is_rebalancing.set(is_rebalancing);
    }
}

fn is_listed(cluster: &Cluster, node: usize, key: usize) -> bool {
    let node = &cluster.nodes[node];
    node.engine().is_listed(&cluster.layout.keys[key])
}

#[test]
fn a_rebalance_keeps_and_lists_the_replicas_of_a_recovering_primary() {
    let mut cluster = Cluster::linked(2, 20, small_limits(), None);
    let values: Vec<_> = (0..20).map(|key| cluster.set(0, key)).collect();
    cluster.converge();
    assert!(!is_listed(&cluster, 1, 0));
    cluster.stop(0, Exit::Crash);
    cluster.start(0, Origin::Empty);
    for _ in 0..5 {
        cluster.round();
    }
    assert!(!cluster.nodes[0].engine().is_complete());
    set_rebalancing(&cluster, true);
    cluster.run(1000);
    assert_eq!(cluster.state(1, 0), CopyState::Paused);
    for (key, value) in values.iter().enumerate() {
        cluster.expect(1, key, Some(*value));
        assert!(is_listed(&cluster, 1, key));
    }
    cluster.delete(0, 19);
    set_rebalancing(&cluster, false);
    cluster.converge();
    for (key, value) in values.into_iter().enumerate() {
        cluster.expect_on_both(key, (key != 19).then_some(value));
    }
    cluster.verdict().unwrap();
}

#[test]
fn a_rebalance_that_reaches_the_replica_node_late_still_drops_its_replicas() {
    let mut cluster = Cluster::small_pair(None);
    cluster.set(0, 0);
    cluster.converge();
    cluster.nodes[0].store.is_rebalancing.set(true);
    cluster.run(1000);
    cluster.delete(0, 0);
    set_rebalancing(&cluster, true);
    cluster.round();
    cluster.expect(1, 0, None);
    cluster.verdict().unwrap();
}

#[test]
fn a_primary_that_starts_with_a_wrong_list_still_recovers() {
    for origin in [Origin::Empty, Origin::Snapshot] {
        let mut cluster = Cluster::small_pair(None);
        cluster.set(0, 0);
        cluster.save_snapshot(0);
        let values = [0, 1, 2].map(|key| cluster.set(0, key));
        cluster.converge();
        cluster.stop(0, Exit::Crash);
        rename_peer(&mut cluster, 0);
        cluster.start(0, origin);
        cluster.run(500);
        // The recovery must not undo these.
        cluster.delete(0, 1);
        let prefix = cluster.layout.keys[2].clone();
        cluster.flush(0, &prefix);
        cluster.nodes[0].other_list = None;
        cluster.converge();
        cluster.expect_on_both(0, Some(values[0]));
        cluster.expect_on_both(1, None);
        cluster.expect_on_both(2, None);
        cluster.verdict().unwrap();
    }
}

#[test]
fn an_unfinished_recovery_survives_a_restart_with_another_list() {
    let mut cluster = Cluster::small_pair(None);
    let value = cluster.set(0, 0);
    cluster.stop(0, Exit::Cold);
    rename_peer(&mut cluster, 0);
    cluster.start(0, Origin::Empty);
    cluster.stop(0, Exit::Saving(FileKind::Memory));
    cluster.nodes[0].other_list = None;
    cluster.start(0, Origin::MemoryFile);
    cluster.converge();
    cluster.expect_on_both(0, Some(value));
    cluster.verdict().unwrap();
}

#[test]
fn replicas_are_promoted_only_if_the_removed_primary_is_down() {
    for is_down in [false, true] {
        let mut cluster = Cluster::small_pair(None);
        let value = cluster.set(0, 0);
        cluster.converge();
        let list = vec![cluster.layout.nodes[1].clone()];
        cluster.nodes[0].other_list = Some(list.clone());
        cluster.run(500);
        if is_down {
            cluster.stop(0, Exit::Crash);
        } else {
            cluster.delete(0, 0);
        }
        cluster.run(500);
        cluster.nodes[1].other_list = Some(list);
        cluster.run(100);
        cluster.expect(1, 0, is_down.then_some(value));
        let stamp = cluster.nodes[1].store.stamp(&cluster.layout.keys[0]);
        assert!(stamp.is_none_or(|stamp| !stamp.is_replica));
        cluster.verdict().unwrap();
    }
}

#[test]
fn replicas_that_were_kept_over_a_list_change_age() {
    let mut cluster = Cluster::small_pair(None);
    let value = cluster.set(0, 0);
    cluster.converge();
    cluster.stop(0, Exit::Crash);
    cluster.run(500);
    rename_peer(&mut cluster, 1);
    cluster.wait(500);
    cluster.expect(1, 0, Some(value));
    cluster.wait(600_000);
    cluster.expect(1, 0, None);
    cluster.verdict().unwrap();
}

#[test]
fn a_primary_that_was_down_during_a_rebalance_gets_the_changes_of_its_failover() {
    let files = [
        (FileKind::Snapshot, Origin::Snapshot),
        (FileKind::Memory, Origin::MemoryFile),
    ];
    for (kind, origin) in files {
        for returns_during_pause in [false, true] {
            let mut cluster = Cluster::linked(2, 4, small_limits(), None);
            let values = [0, 1, 2, 3].map(|key| cluster.set(0, key));
            cluster.converge();
            cluster.stop(0, Exit::Saving(kind));
            cluster.run(500);
            cluster.nodes[1].store.is_rebalancing.set(true);
            // Maintenance has yet to notice the rebalance.
            cluster.delete(1, 0);
            cluster.run(500);
            let written = cluster.set(1, 1);
            let prefix = cluster.layout.keys[2].clone();
            cluster.flush(1, &prefix);
            if returns_during_pause {
                cluster.start(0, origin);
                cluster.run(500);
                assert!(cluster.nodes[0].engine().is_recovering());
            }
            cluster.nodes[1].store.is_rebalancing.set(false);
            if !returns_during_pause {
                cluster.run(15_000);
                cluster.start(0, origin);
            }
            cluster.converge();
            assert!(!cluster.nodes[0].engine().is_recovering());
            let expected = [None, Some(written), None, Some(values[3])];
            for (key, value) in expected.into_iter().enumerate() {
                cluster.expect_on_both(key, value);
            }
            cluster.verdict().unwrap();
        }
    }
}

#[test]
fn a_failover_during_a_pause_is_recorded_until_the_list_changes() {
    for has_list_changed in [false, true] {
        let mut cluster = Cluster::small_pair(None);
        cluster.set(0, 0);
        cluster.converge();
        set_rebalancing(&cluster, true);
        if has_list_changed {
            rename_peer(&mut cluster, 1);
        }
        cluster.run(500);
        cluster.stop(0, Exit::Saving(FileKind::Snapshot));
        cluster.delete(1, 0);
        let is_dirty = cluster.nodes[1].is_dirty(&cluster.layout.keys[0]);
        assert_eq!(is_dirty, !has_list_changed);
        if !has_list_changed {
            set_rebalancing(&cluster, false);
            cluster.start(0, Origin::Snapshot);
            cluster.converge();
            cluster.expect_on_both(0, None);
            cluster.verdict().unwrap();
        }
    }
}

#[test]
fn a_node_that_starts_during_a_rebalance_records_failovers_only_with_the_old_list() {
    for has_old_list in [false, true] {
        let mut cluster = Cluster::small_pair(None);
        cluster.converge();
        set_rebalancing(&cluster, true);
        cluster.run(500);
        cluster.stop(1, Exit::Saving(FileKind::Memory));
        cluster.start(1, Origin::MemoryFile);
        if has_old_list {
            let list = cluster.layout.nodes.clone();
            cluster.nodes[1].store.rebalanced_list.replace(list);
        }
        set_rebalancing(&cluster, true);
        cluster.run(500);
        cluster.set(1, 0);
        let is_dirty = cluster.nodes[1].is_dirty(&cluster.layout.keys[0]);
        assert_eq!(is_dirty, has_old_list);
    }
}
