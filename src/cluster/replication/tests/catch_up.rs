//! Overflows of a primary's dirty set, which has room for two writes unless a test says otherwise.

use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::super::dirty::ENTRY_OVERHEAD;
use super::super::{CopyState, Items, Limits, Pace, Safeguard, SyncTimeout};
use super::chaos::Chaos;
use super::cluster::{Cluster, Exit, LONG_TTL_S, TICK_MS, small_limits};
use super::layout::Layout;
use super::network::Fate;
use super::node::{Omission, Origin};
use super::safeguards::{assert_needs, assert_needs_with};

/// Limits without a reserve for any change.
fn tight_limits() -> Limits {
    Limits {
        tombstone_factor: 1,
        ..small_limits()
    }
}

fn resync_count(cluster: &Cluster) -> u64 {
    cluster.nodes[0].engine().counters().resyncs
}

fn sent_count(cluster: &Cluster) -> u64 {
    cluster.nodes[0].engine().counters.rules[0]
        .sent
        .load(Ordering::Relaxed)
}

fn received_count(cluster: &Cluster) -> u64 {
    cluster.nodes[1].engine().counters.rules[0]
        .received
        .load(Ordering::Relaxed)
}

/// Replicates key 2, and then fills the dirty set with other keys.
fn fill_dirty_set(cluster: &mut Cluster) {
    cluster.set(0, 2);
    cluster.converge();
    cluster.set(0, 0);
    cluster.set(0, 1);
}

/// A dirty set with room for 20 writes, and a primary with 200 keys.
fn roomy_cluster() -> Cluster {
    let limits = Limits {
        link_dirty_size_min: 20 * ENTRY_OVERHEAD,
        batch_count: 8,
        ..small_limits()
    };
    Cluster::linked(2, 200, limits, None)
}

#[test]
fn a_burst_sends_each_of_its_keys_once_and_no_others() {
    let mut cluster = roomy_cluster();
    let mut values: Vec<_> = (0..100).map(|key| cluster.set(0, key)).collect();
    cluster.converge();
    let (resyncs, sent) = (resync_count(&cluster), sent_count(&cluster));
    values.extend((100..200).map(|key| cluster.set(0, key)));
    // These would leave nothing for the scan to find, so they use the reserves.
    cluster.touch(0, 0, LONG_TTL_S);
    values[1] = cluster.set_expiring(0, 1, Some(30));
    cluster.delete(0, 2);
    cluster.round();
    assert_eq!(cluster.state(0, 1), CopyState::Filling);
    cluster.converge();
    assert_eq!(resync_count(&cluster), resyncs);
    // The scan cannot tell that the short-lived write was recorded.
    assert_eq!(sent_count(&cluster) - sent, 104);
    for (key, value) in values.into_iter().enumerate() {
        cluster.expect_on_both(key, (key != 2).then_some(value));
    }
    cluster.verdict().unwrap();
}

#[test]
fn an_import_leaves_room_for_the_updates_of_existing_keys() {
    let mut cluster = roomy_cluster();
    for key in 0..10 {
        cluster.set(0, key);
    }
    cluster.converge();
    let mut imported = 10..200;
    for key in imported.by_ref().take(40) {
        cluster.set(0, key);
    }
    for session in 0..10 {
        while cluster.step(0, Fate::Delivered).is_none() {}
        for key in imported.by_ref().take(15) {
            cluster.set(0, key);
        }
        cluster.set(0, session);
        assert!(cluster.nodes[0].is_dirty(&cluster.layout.keys[session]));
    }
}

#[test]
fn an_unrecorded_deletion_takes_a_resync() {
    assert_needs_with(tight_limits(), Safeguard::CatchUpNeedsItems, |cluster| {
        fill_dirty_set(cluster);
        cluster.delete(0, 2);
        cluster.converge();
    });
}

#[test]
fn an_unrecorded_touch_takes_a_resync() {
    assert_needs_with(tight_limits(), Safeguard::CatchUpNeedsItems, |cluster| {
        fill_dirty_set(cluster);
        cluster.touch(0, 2, 5);
        cluster.converge();
        cluster.run(6000);
        cluster.expect_on_both(2, None);
    });
}

#[test]
fn an_unrecorded_item_that_expires_before_the_scan_takes_a_resync() {
    for ttl_s in [1, 70] {
        assert_needs_with(tight_limits(), Safeguard::CatchUpNeedsItems, |cluster| {
            fill_dirty_set(cluster);
            cluster.set_expiring(0, 2, Some(ttl_s));
            cluster.wait(u64::from(ttl_s + 1) * 1000);
            cluster.converge();
            cluster.expect_on_both(2, None);
        });
    }
}

#[test]
fn an_unrecorded_item_that_is_evicted_before_it_is_read_takes_a_resync() {
    // The eviction comes before the catch-up, or while it runs.
    for step_count in [0, 1] {
        assert_needs(Safeguard::CatchUpNeedsNoEviction, |cluster| {
            fill_dirty_set(cluster);
            cluster.set(0, 2);
            for _ in 0..step_count {
                cluster.step(0, Fate::Delivered);
            }
            cluster.evict(0, 2);
            cluster.converge();
        });
    }
}

#[test]
fn the_eviction_of_an_older_item_takes_no_resync() {
    let mut cluster = Cluster::small_pair(None);
    fill_dirty_set(&mut cluster);
    let resyncs = resync_count(&cluster);
    let value = cluster.set(0, 3);
    cluster.evict(0, 2);
    cluster.converge();
    cluster.expect_on_both(3, Some(value));
    assert_eq!(
        (resync_count(&cluster), cluster.verdict()),
        (resyncs, Ok(()))
    );
}

/// The peer's change arrives as a deletion, so no newer item is left for the catch-up to replace it with.
#[test]
fn a_change_from_the_peer_takes_a_resync() {
    let run = |omitted| {
        let layout = Rc::new(Layout::pair(8));
        let mut cluster = Cluster::new(layout, small_limits(), omitted);
        cluster.converge();
        cluster.set_large(1, 2);
        for key in 0..3 {
            cluster.set(0, key);
        }
        cluster.converge();
        cluster.nodes[1].store.stamp(&cluster.layout.keys[2])
    };
    assert_eq!(run(None), None);
    let omitted = Omission::Engine(Safeguard::CatchUpNeedsQuietPeer);
    assert_ne!(run(Some(omitted)), None);
}

#[test]
fn generated_overflows_expose_a_catch_up_that_misses_changes() {
    for safeguard in [
        Safeguard::CatchUpNeedsItems,
        Safeguard::CatchUpNeedsNoEviction,
    ] {
        let omitted = Some(Omission::Engine(safeguard));
        let fails = |seed| Chaos::with_overload(seed, omitted).run().is_err();
        assert!((0..2000).any(fails), "{safeguard:?}");
    }
}

#[test]
fn a_key_that_is_rewritten_all_the_time_is_sent_during_a_lasting_overload() {
    let mut cluster = roomy_cluster();
    for key in 0..200 {
        cluster.set(0, key);
    }
    cluster.converge();
    let replicated = cluster.value(1, 199);
    // The other writes fill the dirty set again before each one of the last key.
    for _ in 0..300 {
        for key in (0..40).chain([199]) {
            cluster.set(0, key);
        }
        cluster.round();
    }
    assert!(cluster.value(1, 199) > replicated);
}

/// Stalls a pair until `count` replicas have expired, although touches have extended their items. An import overflows
/// the dirty set meanwhile. Returns the values of those items. The queue for the standby's requests holds 32 keys.
fn expire_touched_replicas(count: usize) -> (Cluster, Vec<u64>) {
    let limits = Limits {
        link_dirty_size_min: count * ENTRY_OVERHEAD,
        ..small_limits()
    };
    let mut cluster = Cluster::new(Rc::new(Layout::pair(count + 2)), limits, None);
    cluster.converge();
    let values = Vec::from_iter((0..count).map(|key| cluster.set_expiring(0, key, Some(5))));
    cluster.converge();
    for key in 0..count {
        assert!(cluster.touch(0, key, LONG_TTL_S).is_some());
    }
    cluster.set(0, count);
    cluster.set(0, count + 1);
    cluster.wait(6000);
    (cluster, values)
}

fn expect_replicas(cluster: &Cluster, values: &[u64]) {
    for (key, value) in values.iter().enumerate() {
        assert_eq!(cluster.value(1, key), Some(*value), "key {key}");
    }
}

#[test]
fn touches_of_expired_replicas_take_a_resync_only_if_their_requests_do_not_fit() {
    for (count, expected) in [(20, 0), (50, 1)] {
        let (mut cluster, values) = expire_touched_replicas(count);
        let resyncs = resync_count(&cluster);
        cluster.converge();
        cluster.run(1000);
        expect_replicas(&cluster, &values);
        assert_eq!(resync_count(&cluster) - resyncs, expected);
    }
}

#[test]
fn a_primary_stops_only_after_it_has_answered_the_requests_of_a_catch_up() {
    let (mut cluster, values) = expire_touched_replicas(20);
    cluster.stop(0, Exit::Cold);
    expect_replicas(&cluster, &values);
}

/// Sends one batch of the primary, and returns the pace for the next one.
fn send_batch(cluster: &mut Cluster) -> Pace {
    cluster.wait(TICK_MS);
    loop {
        if let Some(pace) = cluster.step(0, Fate::Delivered) {
            return pace;
        }
    }
}

fn missing_count(cluster: &Cluster, values: &[u64]) -> usize {
    let is_missing = |key: &usize| cluster.value(1, *key).is_none();
    (0..values.len()).filter(is_missing).count()
}

#[test]
fn both_nodes_are_current_only_after_the_requests_of_a_catch_up_are_answered() {
    let states = |cluster: &Cluster| [cluster.state(0, 1), cluster.state(1, 0)];
    for count in 1..=20 {
        let (mut cluster, values) = expire_touched_replicas(count);
        for _ in 0..100 {
            send_batch(&mut cluster);
            cluster.step(1, Fate::Delivered);
            if states(&cluster).contains(&CopyState::Current) {
                expect_replicas(&cluster, &values);
            }
        }
        assert_eq!(states(&cluster), [CopyState::Current; 2]);
    }
}

#[test]
fn the_requests_of_a_catch_up_are_answered_without_a_pause_and_count_as_progress() {
    let (mut cluster, values) = expire_touched_replicas(20);
    let progress = |cluster: &Cluster| cluster.nodes[0].engine().sync_progress();
    for _ in 0..100 {
        let (missing_before, progress_before) =
            (missing_count(&cluster, &values), progress(&cluster));
        let pace = send_batch(&mut cluster);
        let missing = missing_count(&cluster, &values);
        if missing < missing_before {
            assert!(progress(&cluster) > progress_before);
            assert_eq!(pace == Pace::AtOnce, missing > 0);
        }
    }
    expect_replicas(&cluster, &values);
}

#[test]
fn a_resync_replaces_the_requests_that_are_queued() {
    let (mut cluster, values) = expire_touched_replicas(34);
    let before = received_count(&cluster);
    cluster.converge();
    cluster.run(1000);
    expect_replicas(&cluster, &values);
    // The touches, the two imported keys, and the resync of all 36 items.
    assert_eq!(received_count(&cluster) - before, 34 + 2 + 36);
}

#[test]
fn a_lost_batch_loses_no_requested_item() {
    for delivered_count in 0..80 {
        let (mut cluster, values) = expire_touched_replicas(20);
        for _ in 0..delivered_count {
            cluster.step(0, Fate::Delivered);
            cluster.wait(10);
        }
        cluster.step(0, Fate::Lost);
        cluster.converge();
        cluster.run(1000);
        expect_replicas(&cluster, &values);
    }
}

#[test]
fn a_stopping_node_waits_while_its_peer_acknowledges_a_backlog() {
    // The backlog fits into the dirty set, or just overflows it.
    for (node, capacity) in [(0, 200), (0, 95), (1, 200)] {
        let limits = Limits {
            link_dirty_size_min: capacity * ENTRY_OVERHEAD,
            batch_count: 4,
            ..small_limits()
        };
        let mut cluster = Cluster::linked(2, 100, limits, None);
        let values = Vec::from_iter((0..100).map(|key| cluster.set(node, key)));
        cluster.nodes[node].engine().begin_shutdown();
        let mut timeout = SyncTimeout::new(Duration::from_millis(6 * TICK_MS));
        let begun = cluster.nodes[node].store.now();
        loop {
            let engine = cluster.nodes[node].engine();
            let now = cluster.nodes[node].store.now();
            if engine.may_stop(now)
                || timeout.poll_expired(now.saturating_sub(begun), engine.sync_progress())
            {
                break;
            }
            cluster.round();
        }
        for (key, value) in values.into_iter().enumerate() {
            cluster.expect_on_both(key, Some(value));
        }
        assert_eq!(
            cluster.verdict(),
            Ok(()),
            "node {node}, capacity {capacity}"
        );
    }
}

#[test]
fn the_items_of_a_catch_up_are_stored_as_a_bulk_load() {
    let mut cluster = Cluster::small_pair(None);
    for key in 0..5 {
        cluster.set(0, key);
    }
    cluster.converge();
    assert_eq!(cluster.nodes[1].store.fill_count.get(), 3);
}

/// Stalls the standby of a pair with 60 items, while clients read the first `read_count` and write `write_count` new
/// ones. Returns the values that were read. The queues for reads and for requests hold 32 keys each.
fn read_during_stall(read_count: usize, write_count: usize) -> (Cluster, Vec<u64>) {
    let mut cluster = Cluster::new(Rc::new(Layout::pair(70)), small_limits(), None);
    cluster.converge();
    for key in 0..60 {
        cluster.set(0, key);
    }
    cluster.converge();
    cluster.stall(1);
    cluster.run(3000);
    let values = Vec::from_iter((0..read_count).map(|key| cluster.get(0, key).unwrap()));
    for key in 60..60 + write_count {
        cluster.set(0, key);
    }
    cluster.resume(1);
    (cluster, values)
}

#[test]
fn the_reads_of_a_stall_reach_the_replicas_without_resending_their_items() {
    for (read_count, write_count) in [(20, 0), (20, 10), (50, 10)] {
        let (mut cluster, _) = read_during_stall(read_count, write_count);
        let received = received_count(&cluster);
        cluster.converge();
        let reads = cluster.nodes[1].store.read_at.borrow();
        for (key, name) in cluster.layout.keys.iter().enumerate() {
            assert_eq!(
                reads.contains_key(name),
                key < read_count,
                "key {key} of {read_count}"
            );
        }
        assert_eq!(received_count(&cluster) - received, write_count as u64);
    }
}

/// The keys that [`read_during_stall`] writes at most.
const NEW_KEYS: Range<usize> = 60..70;

fn has_new_keys(cluster: &Cluster) -> bool {
    NEW_KEYS
        .into_iter()
        .all(|key| cluster.value(1, key) == cluster.value(0, key))
}

fn overflow_again(cluster: &mut Cluster) {
    for key in NEW_KEYS {
        cluster.set(0, key);
    }
}

/// The number of keys whose reads have reached the standby.
fn reported_count(cluster: &Cluster) -> usize {
    cluster.nodes[1].store.read_at.borrow().len()
}

/// Runs a pair until a condition holds. Neither node may be current before that.
#[track_caller]
fn fill_until(cluster: &mut Cluster, is_done: impl Fn(&Cluster) -> bool) {
    for _ in 0..500 {
        cluster.round();
        if is_done(cluster) {
            return;
        }
        assert_ne!(cluster.state(0, 1), CopyState::Current);
        assert_ne!(cluster.state(1, 0), CopyState::Current);
    }
    panic!("the condition never holds");
}

/// A pair after each number of rounds that does not complete its catch-up of 10 writes and 60 reads.
fn each_round_of_a_catch_up() -> impl Iterator<Item = (usize, Cluster)> {
    (0..).map_while(|round_count| {
        let (mut cluster, _) = read_during_stall(60, 10);
        (0..round_count).for_each(|_| cluster.round());
        (cluster.state(0, 1) != CopyState::Current).then_some((round_count, cluster))
    })
}

/// The number of reported reads for which the queue had no room, so that only a scan can have found them.
fn scanned_count(cluster: &Cluster) -> usize {
    let reads = cluster.nodes[1].store.read_at.borrow();
    let keys = cluster.layout.keys[32..].iter();
    keys.filter(|key| reads.contains_key(*key)).count()
}

/// A pair whose catch-up has sent all writes, and has reported 40 of 60 reads.
fn scanning_for_reads() -> Cluster {
    let (mut cluster, _) = read_during_stall(60, 10);
    fill_until(&mut cluster, |it| reported_count(it) >= 40);
    assert!(has_new_keys(&cluster));
    cluster
}

#[test]
fn a_catch_up_sends_missed_writes_before_missed_reads() {
    let (mut cluster, _) = read_during_stall(60, 10);
    let resyncs = resync_count(&cluster);
    fill_until(&mut cluster, has_new_keys);
    assert_eq!(scanned_count(&cluster), 0);
    await_current(&mut cluster);
    assert_eq!(reported_count(&cluster), 60);
    assert_eq!(resync_count(&cluster), resyncs);
}

#[test]
fn an_overflow_at_any_point_of_a_catch_up_goes_ahead_of_its_reads_and_loses_none() {
    for (round_count, mut cluster) in each_round_of_a_catch_up() {
        let resyncs = resync_count(&cluster);
        let before = scanned_count(&cluster);
        overflow_again(&mut cluster);
        fill_until(&mut cluster, has_new_keys);
        assert_eq!(scanned_count(&cluster), before, "round {round_count}");
        await_current(&mut cluster);
        assert_eq!(reported_count(&cluster), 60, "round {round_count}");
        assert_eq!(resync_count(&cluster), resyncs);
    }
}

#[test]
fn the_reads_of_a_second_stall_arrive_although_the_scan_has_passed_their_keys() {
    let mut cluster = scanning_for_reads();
    cluster.stall(1);
    cluster.run(3000);
    cluster.nodes[1].store.read_at.take();
    // The first keys are read last, when the queue is full.
    for key in (0..60).rev() {
        cluster.get(0, key);
    }
    overflow_again(&mut cluster);
    cluster.resume(1);
    await_current(&mut cluster);
    assert_eq!(reported_count(&cluster), 60);
}

#[test]
fn frequent_bursts_do_not_keep_a_catch_up_from_ending() {
    let mut cluster = scanning_for_reads();
    for _ in 0..30 {
        // Each burst overflows both the queue of reads and the dirty set.
        for key in 0..40 {
            cluster.get(0, key);
        }
        overflow_again(&mut cluster);
        fill_until(&mut cluster, has_new_keys);
        for _ in 0..25 {
            cluster.round();
            if cluster.state(0, 1) == CopyState::Current {
                return assert_eq!(reported_count(&cluster), 60);
            }
        }
    }
    panic!("the pair never becomes current");
}

#[test]
fn a_lost_message_at_any_point_of_a_catch_up_loses_no_write_and_no_read() {
    for step_count in 0..200 {
        let (mut cluster, _) = read_during_stall(60, 10);
        let resyncs = resync_count(&cluster);
        for _ in 0..step_count {
            cluster.wait(4);
            cluster.step(0, Fate::Delivered);
        }
        cluster.step(0, Fate::Lost);
        cluster.converge();
        assert!(has_new_keys(&cluster));
        assert_eq!(reported_count(&cluster), 60, "step {step_count}");
        assert_eq!(
            (resync_count(&cluster), cluster.verdict()),
            (resyncs, Ok(()))
        );
    }
}

#[test]
fn a_standby_that_restarts_at_any_point_of_a_catch_up_gets_all_items() {
    for (_, mut cluster) in each_round_of_a_catch_up() {
        let values = Vec::from_iter((0..70).map(|key| cluster.value(0, key).unwrap()));
        cluster.stop(1, Exit::Crash);
        cluster.start(1, Origin::Empty);
        cluster.converge();
        expect_replicas(&cluster, &values);
        assert_eq!(cluster.verdict(), Ok(()));
    }
}

#[test]
fn a_primary_stops_only_after_both_scans_of_a_catch_up() {
    // A node does not wait for a peer that it has yet to reach again.
    for (round_count, mut cluster) in each_round_of_a_catch_up().skip(1) {
        cluster.stop(0, Exit::Cold);
        assert!(has_new_keys(&cluster));
        assert_eq!(reported_count(&cluster), 60, "round {round_count}");
    }
}

#[test]
fn the_peer_learns_that_it_has_all_changes_while_reads_are_left() {
    let mut cluster = scanning_for_reads();
    cluster.step(0, Fate::Delivered);
    let turn = cluster.network.request(0).unwrap().turn.as_ref().unwrap();
    assert!(turn.batch.has_all_changes && !turn.batch.is_drained);
}

#[test]
fn a_primary_that_crashes_during_the_scan_for_reads_loses_no_write() {
    let mut cluster = scanning_for_reads();
    let values = Vec::from_iter((0..70).map(|key| cluster.value(0, key)));
    cluster.stop(0, Exit::Crash);
    cluster.start(0, Origin::Empty);
    cluster.converge();
    for (key, value) in values.into_iter().enumerate() {
        cluster.expect_on_both(key, value);
    }
    assert_eq!(cluster.verdict(), Ok(()));
}

#[test]
fn a_write_on_the_standby_during_the_scan_for_reads_reaches_the_primary_without_a_resync() {
    let mut cluster = scanning_for_reads();
    let resyncs = resync_count(&cluster);
    let value = cluster.set(1, 60);
    cluster.converge();
    cluster.expect_on_both(60, Some(value));
    assert_eq!(
        (resync_count(&cluster), cluster.verdict()),
        (resyncs, Ok(()))
    );
}

/// Runs until either node of a pair reports that it is current.
fn await_current(cluster: &mut Cluster) {
    for _ in 0..500 {
        cluster.round();
        if [cluster.state(0, 1), cluster.state(1, 0)].contains(&CopyState::Current) {
            return;
        }
    }
    panic!("the pair never becomes current");
}

#[test]
fn a_catch_up_restores_the_replicas_that_were_evicted_before_their_reads_arrived() {
    for (evicted, expected) in [(35..50, 0), (0..50, 1)] {
        let (mut cluster, values) = read_during_stall(50, 10);
        let resyncs = resync_count(&cluster);
        evicted.for_each(|key| cluster.evict(1, key));
        await_current(&mut cluster);
        expect_replicas(&cluster, &values);
        assert_eq!(resync_count(&cluster) - resyncs, expected);
    }
}

#[test]
fn touched_replicas_that_expired_in_a_stall_without_an_overflow_return_before_the_pair_is_current()
{
    for (count, expected) in [(20, 0), (50, 1)] {
        let limits = Limits {
            link_dirty_size_min: 2 * count * ENTRY_OVERHEAD,
            ..small_limits()
        };
        let mut cluster = Cluster::new(Rc::new(Layout::pair(count)), limits, None);
        cluster.converge();
        let values = Vec::from_iter((0..count).map(|key| cluster.set_expiring(0, key, Some(5))));
        cluster.converge();
        let resyncs = resync_count(&cluster);
        cluster.stall(1);
        for key in 0..count {
            assert!(cluster.touch(0, key, LONG_TTL_S).is_some());
        }
        cluster.run(6000);
        cluster.resume(1);
        await_current(&mut cluster);
        expect_replicas(&cluster, &values);
        assert_eq!(resync_count(&cluster) - resyncs, expected);
    }
}
