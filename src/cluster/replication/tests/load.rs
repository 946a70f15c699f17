//! Histories with more work than a link can do at once: bursts, resyncs, large values and many flushes.

use std::rc::Rc;

use super::super::dirty::ENTRY_OVERHEAD;
use super::super::{FileKind, Limits};
use super::cluster::{Cluster, Exit, small_limits};
use super::layout::Layout;
use super::network::Fate;
use super::node::Origin;

#[test]
fn a_burst_that_overflows_loses_no_item() {
    let limits = Limits {
        stripe_count: 4,
        link_dirty_size_min: 20 * ENTRY_OVERHEAD,
        batch_count: 16,
        ..small_limits()
    };
    for writer in [0, 1] {
        let mut cluster = Cluster::linked(2, 200, limits, None);
        let mut values: Vec<_> = (0..200).map(|key| cluster.set(0, key)).collect();
        cluster.converge();
        let overflows = cluster.nodes[writer].engine().counters().overflows;
        for (key, value) in values.iter_mut().enumerate().take(100) {
            *value = cluster.set(writer, key);
        }
        assert!(cluster.nodes[writer].engine().counters().overflows > overflows);
        // The unchanged items keep their replicas throughout.
        for _ in 0..30 {
            cluster.round();
            (100..200).for_each(|key| cluster.expect_on_both(key, Some(values[key])));
        }
        (0..100).for_each(|key| cluster.expect_on_both(key, Some(values[key])));
        cluster.verdict().unwrap();
    }
}

#[test]
fn a_stripe_with_several_groups_of_keys_is_sent_in_full_batches() {
    for batch_count in [15, 16, 17, 32, 50] {
        let limits = Limits {
            link_dirty_size_min: 1 << 20,
            batch_count,
            ..small_limits()
        };
        let mut cluster = Cluster::linked(2, 96, limits, None);
        // The second round wraps around from where the first has ended.
        for key_count in [40_usize, 96] {
            let values: Vec<_> = (0..key_count).map(|key| cluster.set(0, key)).collect();
            for _ in 0..key_count.div_ceil(batch_count) {
                while cluster.step(0, Fate::Delivered).is_none() {}
            }
            (0..key_count).for_each(|key| cluster.expect_on_both(key, Some(values[key])));
        }
        cluster.verdict().unwrap();
    }
}

#[test]
fn an_overflow_on_both_nodes_does_not_bring_back_a_deleted_value() {
    let limits = Limits {
        tombstone_factor: 1,
        ..small_limits()
    };
    let mut cluster = Cluster::linked(2, 20, limits, None);
    cluster.set(0, 0);
    cluster.set(0, 1);
    cluster.set(0, 2);
    // The replica node's writes come too late for the failback, and take longer to send than the resync.
    cluster.step(0, Fate::Delivered);
    cluster.step(0, Fate::Delivered);
    for key in 3..20 {
        cluster.set(1, key);
    }
    cluster.delete(0, 19);
    cluster.converge();
    cluster.expect(0, 19, None);
    cluster.verdict().unwrap();
}

#[test]
fn one_scan_serves_all_links_to_a_returning_node() {
    let limits = Limits::for_memory(0);
    let mut cluster = Cluster::new(Rc::new(Layout::new(2, 2, 10)), limits, None);
    for key in 0..cluster.layout.keys.len() {
        cluster.set(cluster.layout.ends_of(key).primary, key);
    }
    cluster.converge();
    cluster.stop(1, Exit::Crash);
    cluster.start(1, Origin::Empty);
    cluster.nodes[0].store.scan_count.set(0);
    cluster.run(500);
    assert_eq!(cluster.nodes[1].store.items.borrow().len(), 40);
    // Node 0 has sent two recoveries and two resyncs.
    assert_eq!(cluster.nodes[0].store.scan_count.get(), 1);
    cluster.verdict().unwrap();
}

#[test]
fn a_resync_of_large_values_leaves_room_for_changes() {
    let mut cluster = Cluster::linked(2, 120, Limits::for_memory(0), None);
    for key in 0..120 {
        cluster.set(0, key);
    }
    cluster.converge();
    cluster.stop(1, Exit::Crash);
    cluster.start(1, Origin::Empty);
    cluster.nodes[0].store.padding.set(100 << 10);
    while cluster.nodes[0].engine().counters().resyncs < 2 {
        cluster.round();
    }
    // The scan finds all keys meanwhile.
    cluster.wait(100);
    (0..20).for_each(|_| cluster.wait(10));
    let changed = cluster.set(0, 9);
    cluster.exchange(0);
    cluster.expect(1, 9, Some(changed));
    assert!(!cluster.is_current(0), "the resync is still running");
    cluster.verdict().unwrap();
}

/// Flushes the first `count` keys on a node, each with a prefix of its own.
fn flush_keys(cluster: &mut Cluster, node: usize, count: usize) {
    let layout = Rc::clone(&cluster.layout);
    for key in &layout.keys[..count] {
        cluster.flush(node, key);
    }
}

#[test]
fn a_backlog_of_flushes_holds_back_only_the_keys_that_it_covers() {
    let mut cluster = Cluster::linked(2, 10, small_limits(), None);
    flush_keys(&mut cluster, 0, 9);
    let covered = cluster.set(0, 8);
    let other = cluster.set(0, 9);
    cluster.exchange(0);
    cluster.expect(1, 8, None);
    cluster.expect(1, 9, Some(other));
    cluster.converge();
    cluster.expect_on_both(8, Some(covered));
    cluster.verdict().unwrap();
}

#[test]
fn the_flushes_of_a_batch_share_a_filter_in_the_store() {
    let mut cluster = Cluster::linked(2, 100, Limits::for_memory(0), None);
    let values: Vec<_> = (0..100).map(|key| cluster.set(0, key)).collect();
    cluster.stop(0, Exit::Saving(FileKind::Memory));
    flush_keys(&mut cluster, 1, 90);
    cluster.start(0, Origin::MemoryFile);
    cluster.converge();
    for (key, value) in values.into_iter().enumerate() {
        cluster.expect_on_both(key, (key >= 90).then_some(value));
    }
    // Each link has two batches of flushes, and one of the links ends its resync with a sweep.
    assert_eq!(cluster.nodes[0].store.filter_count.get(), 5);
    cluster.verdict().unwrap();
}

#[test]
fn a_replica_node_without_room_for_flushes_does_not_take_its_primary_for_dead() {
    let mut cluster = Cluster::small_pair(None);
    let value = cluster.set(0, 1);
    cluster.converge();
    cluster.nodes[1].store.is_flush_table_full.set(true);
    flush_keys(&mut cluster, 0, 1);
    cluster.flush(1, b"");
    cluster.run(1000);
    cluster.nodes[1].store.is_flush_table_full.set(false);
    cluster.converge();
    cluster.expect_on_both(1, Some(value));
    cluster.verdict().unwrap();
}

#[test]
fn a_resync_makes_up_for_flushes_that_do_not_fit_into_the_queue() {
    let limits = Limits {
        flush_count: 2,
        ..small_limits()
    };
    let mut cluster = Cluster::linked(2, 5, limits, None);
    let values = [0, 1, 2, 3, 4].map(|key| cluster.set(0, key));
    cluster.converge();
    flush_keys(&mut cluster, 0, 4);
    cluster.converge();
    (0..4).for_each(|key| cluster.expect_on_both(key, None));
    cluster.expect_on_both(4, Some(values[4]));
    cluster.verdict().unwrap();
}

#[test]
fn a_resync_counts_as_progress_on_both_nodes_but_client_writes_do_not() {
    let mut cluster = Cluster::linked(2, 20, Limits::for_memory(0), None);
    let progress =
        |cluster: &Cluster| [0, 1].map(|node| cluster.nodes[node].engine().sync_progress());
    let before = progress(&cluster);
    for key in 0..20 {
        cluster.set(0, key);
    }
    cluster.converge();
    assert_eq!(progress(&cluster), before);
    cluster.stop(0, Exit::Crash);
    cluster.start(0, Origin::Empty);
    cluster.converge();
    // The primary has recovered its items, and has sent them back.
    let [primary, replica] = progress(&cluster);
    assert!(primary >= 40 && replica >= before[1] + 20);
}
