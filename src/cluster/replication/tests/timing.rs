//! Histories in which time matters: latency, simultaneous writes, expiry, and the age of files.

use std::assert_matches;

use super::super::{CopyState, FileKind, Items, Limits, Reply, SaveKind};
use super::cluster::{Cluster, Exit, TICK_MS, small_limits};
use super::node::Origin;

/// Two linked nodes with the limits of the daemon.
fn daemons(keys_per_link: usize) -> Cluster {
    Cluster::linked(2, keys_per_link, Limits::for_memory(0), None)
}

#[test]
fn a_link_with_slow_round_trips_becomes_current_and_delivers_in_time() {
    const ROUND_TRIP_MS: u64 = 300;
    let mut cluster = daemons(5);
    let first = cluster.set(0, 0);
    cluster.stop(1, Exit::Crash);
    cluster.network.latency_ms = ROUND_TRIP_MS / 2;
    cluster.start(1, Origin::Empty);
    cluster.run(12 * ROUND_TRIP_MS);
    cluster.expect_on_both(0, Some(first));
    assert!(cluster.nodes[1].is_ready());
    // The writes fall on different moments of an exchange.
    for _ in 0..5 {
        assert_eq!(
            [cluster.state(0, 1), cluster.state(1, 0)],
            [CopyState::Current; 2]
        );
        let values = [cluster.set(0, 1), cluster.set(1, 2)];
        cluster.run(98 + 2 * ROUND_TRIP_MS);
        cluster.expect_on_both(1, Some(values[0]));
        cluster.expect_on_both(2, Some(values[1]));
    }
    cluster.verdict().unwrap();
}

#[test]
fn of_two_simultaneous_writes_one_survives_on_both_nodes() {
    let mut cluster = daemons(5);
    let mut conflict_count = 0;
    for order in [[0, 1], [1, 0]] {
        for offset_ms in 0..2 * TICK_MS {
            cluster.run(60 + offset_ms);
            let values = order.map(|node| {
                let value = Some(cluster.set(node, 0));
                cluster.run(offset_ms / 4);
                value
            });
            cluster.run(40);
            let survivor = cluster.value(0, 0);
            assert!(values.contains(&survivor), "{order:?}, {offset_ms} ms");
            cluster.expect_on_both(0, survivor);
            conflict_count += usize::from(survivor == values[0]);
        }
    }
    assert!(conflict_count > 0, "some of the writes have crossed");
    cluster.verdict().unwrap();
}

#[test]
fn a_deletion_wins_over_a_simultaneous_write() {
    for (writer, deleter) in [(0, 1), (1, 0)] {
        let mut cluster = daemons(5);
        cluster.set(writer, 0);
        cluster.delete(deleter, 0);
        cluster.converge();
        cluster.expect_on_both(0, None);
        cluster.verdict().unwrap();
    }
}

#[test]
fn writes_on_both_sides_of_a_partition_become_a_miss() {
    let mut cluster = daemons(5);
    cluster.partition(0, 1);
    cluster.set(0, 0);
    cluster.run(200);
    cluster.set(1, 0);
    cluster.heal();
    cluster.converge();
    cluster.expect_on_both(0, None);
    cluster.verdict().unwrap();
}

#[test]
fn a_touch_changes_the_expiry_on_both_nodes() {
    for toucher in [0, 1] {
        let mut cluster = Cluster::small_pair(None);
        cluster.set(0, 0);
        cluster.converge();
        cluster.touch(toucher, 0, 60);
        cluster.converge();
        for node in &cluster.nodes {
            assert_eq!(node.store.ttl_s(&cluster.layout.keys[0]), Some(Some(60)));
        }
    }
}

#[test]
fn a_touch_neither_conflicts_with_a_write_nor_deletes() {
    let mut cluster = Cluster::small_pair(None);
    cluster.set(0, 0);
    let unchanged = cluster.set(0, 1);
    cluster.converge();
    cluster.touch(1, 0, 60);
    let newer = cluster.set(0, 0);
    cluster.touch(1, 1, 60);
    cluster.evict(1, 1);
    cluster.converge();
    cluster.expect_on_both(0, Some(newer));
    cluster.expect(0, 1, Some(unchanged));
    // A touch on the primary restores the replica.
    cluster.touch(0, 1, 60);
    cluster.converge();
    cluster.expect_on_both(1, Some(unchanged));
    cluster.verdict().unwrap();
}

#[test]
fn requests_wait_for_the_recovery_of_their_own_keys_only() {
    let mut cluster = Cluster::small_pair(None);
    cluster.stop(0, Exit::Cold);
    cluster.start(0, Origin::Empty);
    let waits = |cluster: &Cluster| {
        let keys = &cluster.layout.keys;
        [&keys[0][..], &keys[5], b"other"].map(|key| cluster.nodes[0].engine().must_wait(key))
    };
    assert_eq!(waits(&cluster), [true, false, false]);
    cluster.converge();
    assert_eq!(waits(&cluster), [false; 3]);
}

#[test]
fn a_deletion_since_the_snapshot_holds_after_a_resync() {
    let mut cluster = Cluster::small_pair(None);
    cluster.set(0, 0);
    cluster.converge();
    cluster.save_snapshot(0);
    cluster.delete(0, 0);
    cluster.converge();
    // The overflow causes a resync.
    for key in 1..4 {
        cluster.set(0, key);
    }
    cluster.converge();
    cluster.stop(0, Exit::Crash);
    cluster.start(0, Origin::Snapshot);
    cluster.converge();
    cluster.expect_on_both(0, None);
    cluster.verdict().unwrap();
}

#[test]
fn a_deletion_before_the_snapshot_spares_a_value_that_the_replica_node_never_saw() {
    let mut cluster = Cluster::small_pair(None);
    cluster.delete(0, 0);
    cluster.converge();
    cluster.set(0, 1);
    cluster.set(0, 2);
    let unrecorded = cluster.set(0, 0);
    cluster.save_snapshot(0);
    cluster.evict(0, 0);
    cluster.converge();
    cluster.stop(0, Exit::Crash);
    cluster.start(0, Origin::Snapshot);
    cluster.converge();
    cluster.expect_on_both(0, Some(unrecorded));
    cluster.verdict().unwrap();
}

#[test]
fn a_snapshot_taken_during_a_refill_is_older_than_later_changes() {
    let mut cluster = Cluster::linked(2, 40, small_limits(), None);
    for key in 0..40 {
        cluster.set(0, key);
    }
    cluster.converge();
    cluster.flush(1, b"");
    cluster.round();
    cluster.round();
    cluster.save_snapshot(0);
    cluster.delete(0, 0);
    cluster.round();
    assert!(!cluster.is_current(0), "the refill is still running");
    cluster.stop(0, Exit::Crash);
    cluster.start(0, Origin::Snapshot);
    cluster.converge();
    cluster.expect_on_both(0, None);
    cluster.verdict().unwrap();
}

#[test]
fn a_flush_whose_acknowledgement_is_lost_is_not_applied_again() {
    let mut cluster = Cluster::small_pair(None);
    cluster.flush(0, b"");
    cluster.flush(1, b"");
    let newer = cluster.set(0, 0);
    cluster.exchange(0);
    cluster.partition(0, 1);
    cluster.run(1000);
    cluster.heal();
    cluster.converge();
    cluster.expect_on_both(0, Some(newer));
    cluster.verdict().unwrap();
}

#[test]
fn items_that_were_written_during_a_failover_count_as_recovered() {
    let mut cluster = Cluster::small_pair(None);
    cluster.set(0, 0);
    cluster.stop(0, Exit::Cold);
    cluster.set(1, 1);
    cluster.start(0, Origin::Empty);
    cluster.converge();
    cluster.set(1, 2);
    cluster.converge();
    assert_eq!(cluster.nodes[0].engine().recovered_count(), 2);
}

#[test]
fn a_warm_restart_keeps_the_changes_of_a_failover() {
    let mut cluster = Cluster::small_pair(None);
    cluster.set(0, 0);
    cluster.stop(0, Exit::Saving(FileKind::Memory));
    cluster.delete(1, 0);
    let written = cluster.set(1, 1);
    cluster.stop(1, Exit::Saving(FileKind::Memory));
    cluster.start(0, Origin::MemoryFile);
    cluster.start(1, Origin::MemoryFile);
    cluster.converge();
    cluster.expect_on_both(0, None);
    cluster.expect_on_both(1, Some(written));
    cluster.verdict().unwrap();
}

#[test]
fn a_node_waits_for_a_peer_whose_restart_it_has_not_noticed_yet() {
    for downtime_ms in [0, 5000] {
        let mut cluster = daemons(5);
        let value = cluster.set(0, 0);
        cluster.converge();
        cluster.stop(0, Exit::Cold);
        cluster.run(downtime_ms);
        cluster.start(0, Origin::Empty);
        cluster.stop(1, Exit::Cold);
        cluster.expect(0, 0, Some(value));
        cluster.verdict().unwrap();
    }
}

#[test]
fn a_new_node_is_not_ready_while_a_running_peer_refuses_it() {
    for (refuses, ready_after_ms) in [(false, 1000), (true, 90_000)] {
        let mut cluster = Cluster::linked(2, 5, Limits::for_memory(0), None);
        cluster.stop(0, Exit::Cold);
        if refuses {
            cluster.refuse();
        } else {
            cluster.stop(1, Exit::Crash);
        }
        cluster.start(0, Origin::Empty);
        cluster.run(ready_after_ms - 600);
        assert!(!cluster.nodes[0].is_ready());
        cluster.run(700);
        assert!(cluster.nodes[0].is_ready());
    }
}

#[test]
fn a_snapshot_does_not_win_over_the_changes_that_follow_a_step_back_of_the_clock() {
    let mut cluster = Cluster::small_pair(None);
    cluster.set(0, 0);
    cluster.set(0, 1);
    cluster.converge();
    cluster.nodes[0].save(FileKind::Snapshot, SaveKind::Periodic, None);
    cluster.nodes[0].store.clock_step_ms.set(30_000);
    let value = cluster.set(0, 0);
    cluster.delete(0, 1);
    cluster.converge();
    cluster.exit(0, Exit::Crash);
    cluster.start(0, Origin::Snapshot);
    cluster.converge();
    cluster.expect_on_both(0, Some(value));
    cluster.expect_on_both(1, None);
    cluster.verdict().unwrap();
}

#[test]
fn a_replica_node_that_has_forgotten_a_batch_ends_the_session() {
    let mut cluster = Cluster::small_pair(None);
    let node = &cluster.nodes[0];
    let link = node.outgoing(0, 1, &cluster.layout).unwrap();
    let mut request = node.engine().request(&link, &node.store).unwrap();
    let turn = request.turn.as_mut().unwrap();
    turn.number += 1;
    turn.acknowledged += 1;
    assert_matches!(cluster.answer(0, &request), Reply::UnknownSession);
}
