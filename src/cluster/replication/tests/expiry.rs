//! Histories in which items expire while the nodes are apart.

use super::super::{FileKind, Safeguard};
use super::cluster::{Cluster, Exit};
use super::network::Fate;
use super::node::Origin;
use super::safeguards::assert_needs;

/// Stores key 0 on both nodes.
fn replicate(cluster: &mut Cluster, ttl_s: Option<u32>) -> u64 {
    let value = cluster.set_expiring(0, 0, ttl_s);
    cluster.converge();
    value
}

/// Lets three seconds pass before the nodes reconnect.
fn heal_later(cluster: &mut Cluster) {
    cluster.wait(3000);
    cluster.heal();
    cluster.converge();
}

#[test]
fn a_session_that_was_touched_during_a_failover_outlives_its_old_expiry() {
    assert_needs(Safeguard::TouchRestores, |cluster| {
        let value = replicate(cluster, Some(2));
        cluster.stop(0, Exit::Saving(FileKind::Memory));
        cluster.touch(1, 0, 60);
        cluster.wait(3000);
        cluster.start(0, Origin::MemoryFile);
        cluster.converge();
        cluster.expect_on_both(0, Some(value));
    });
}

#[test]
fn a_session_that_a_touch_has_ended_does_not_return() {
    for node in [0, 1] {
        assert_needs(Safeguard::TouchExpires, |cluster| {
            replicate(cluster, None);
            cluster.partition(0, 1);
            cluster.touch(node, 0, 1);
            heal_later(cluster);
            cluster.expect_on_both(0, None);
        });
    }
}

#[test]
fn a_touch_yields_to_a_write_or_a_deletion_on_the_other_node() {
    for (toucher, ttl_s, deletes) in [(0, 1, false), (1, 1, false), (0, 60, true), (1, 60, true)] {
        let mut cluster = Cluster::small_pair(None);
        replicate(&mut cluster, None);
        cluster.partition(0, 1);
        cluster.touch(toucher, 0, ttl_s);
        let value = if deletes {
            cluster.delete(1 - toucher, 0);
            None
        } else {
            Some(cluster.set(1 - toucher, 0))
        };
        heal_later(&mut cluster);
        cluster.expect_on_both(0, value);
        cluster.verdict().unwrap();
    }
}

#[test]
fn the_last_touch_before_a_failover_does_not_end_a_session_that_is_still_in_use() {
    assert_needs(Safeguard::TouchPrevails, |cluster| {
        let value = replicate(cluster, Some(2));
        cluster.partition(0, 1);
        cluster.touch(0, 0, 2);
        cluster.touch(1, 0, 60);
        heal_later(cluster);
        cluster.expect_on_both(0, Some(value));
    });
}

#[test]
fn a_resync_does_not_undo_a_touch() {
    assert_needs(Safeguard::TouchPrevails, |cluster| {
        let value = replicate(cluster, Some(2));
        cluster.stop(0, Exit::Saving(FileKind::Memory));
        cluster.start(0, Origin::MemoryFile);
        while !cluster.network.is_filling(0) {
            assert!(cluster.now < 1000, "the resync sends the item");
            cluster.exchange(1);
            cluster.step(0, Fate::Delivered);
        }
        cluster.touch(1, 0, 60);
        cluster.converge();
        heal_later(cluster);
        cluster.expect_on_both(0, Some(value));
    });
}

#[test]
fn an_old_value_does_not_outlive_a_short_one_for_which_the_dirty_set_had_no_room() {
    for is_touch in [false, true] {
        assert_needs(Safeguard::Shortened, |cluster| {
            replicate(cluster, None);
            cluster.partition(0, 1);
            cluster.set(1, 1);
            cluster.set(1, 2);
            if is_touch {
                cluster.touch(1, 0, 1);
            } else {
                cluster.set_expiring(1, 0, Some(1));
            }
            heal_later(cluster);
            cluster.expect_on_both(0, None);
            if cluster.network.discard_count > 0 {
                cluster.fail("the primary has discarded its items".to_owned());
            }
        });
    }
}

#[test]
fn a_touch_yields_to_a_write_for_which_the_dirty_set_had_no_room() {
    for writer in [0, 1] {
        let mut cluster = Cluster::small_pair(None);
        replicate(&mut cluster, None);
        cluster.partition(0, 1);
        cluster.touch(1 - writer, 0, 1);
        cluster.set(writer, 1);
        cluster.set(writer, 2);
        let value = cluster.set(writer, 0);
        heal_later(&mut cluster);
        cluster.expect(writer, 0, Some(value));
        cluster.verdict().unwrap();
    }
}

#[test]
fn an_unrecorded_write_still_conflicts_after_a_touch_has_ended_its_life() {
    let mut cluster = Cluster::small_pair(None);
    cluster.partition(0, 1);
    cluster.set(0, 0);
    for key in [1, 2, 0] {
        cluster.set(1, key);
    }
    cluster.touch(1, 0, 1);
    heal_later(&mut cluster);
    cluster.expect_on_both(0, None);
}
