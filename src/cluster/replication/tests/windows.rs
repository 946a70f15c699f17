//! Scans that have several batches in flight, and values that travel compressed.

use std::rc::Rc;

use super::super::message::Position;
use super::super::{Form, Limits, Reply, Safeguard};
use super::cluster::{Cluster, Exit, small_limits};
use super::layout::Layout;
use super::network::{Fate, transmit};
use super::node::{Omission, Origin};
use super::store::StoredItem;

const KEY_COUNT: usize = 40;

/// The nodes that send all items in a resync and in a recovery.
const PRIMARY: usize = 0;
const REPLICA: usize = 1;

fn limits(window_count: usize) -> Limits {
    Limits {
        window_count,
        link_dirty_size_min: 1 << 20,
        ..small_limits()
    }
}

/// Node `source` has all items, and the other one has just started without any.
fn before_transfer(source: usize, window_count: usize, omitted: Option<Safeguard>) -> Cluster {
    let omitted = omitted.map(Omission::Engine);
    let mut cluster = Cluster::linked(2, KEY_COUNT, limits(window_count), omitted);
    for key in 0..KEY_COUNT {
        cluster.set(PRIMARY, key);
    }
    cluster.converge();
    cluster.stop(1 - source, Exit::Crash);
    cluster.start(1 - source, Origin::Empty);
    cluster
}

fn item_count(cluster: &Cluster, node: usize) -> usize {
    cluster.nodes[node].store.items.borrow().len()
}

/// Steps until a request is on its way that begins a window.
fn begin_window(cluster: &mut Cluster) {
    let begins = |it: Position| it.leads && !it.follows;
    while !(cluster.network.request(0)).is_some_and(|it| it.position().is_some_and(begins)) {
        assert!(cluster.now < 10_000, "a window begins");
        if cluster.step(0, Fate::Delivered).is_some() {
            // The peer accepts a new process once the opposite link has reached it.
            cluster.exchange(1);
            cluster.wait(10);
        }
    }
}

#[test]
fn a_resync_and_a_recovery_need_fewer_round_trips_and_keep_values_compressed() {
    for source in [PRIMARY, REPLICA] {
        let [alone, together] = [1, 8].map(|window_count| {
            let mut cluster = before_transfer(source, window_count, None);
            let mut exchange_count = 0;
            while item_count(&cluster, 1 - source) < KEY_COUNT {
                let before = item_count(&cluster, 1 - source);
                cluster.round();
                exchange_count += usize::from(item_count(&cluster, 1 - source) > before);
                assert!(cluster.now < 10_000, "the items arrive");
            }
            let compressed_count = cluster.nodes[1 - source].store.compressed_count.get();
            assert!(compressed_count > KEY_COUNT / 4, "{compressed_count}");
            cluster.converge();
            assert_eq!(cluster.verdict(), Ok(()));
            exchange_count
        });
        assert_eq!(alone, KEY_COUNT / 2);
        assert!(together <= alone / 3, "{together} from node {source}");
    }
}

/// The target has no use for one message of a window, as if it had arrived just after a stall.
fn items_after_gap(source: usize, omitted: Option<Safeguard>) -> usize {
    let mut cluster = before_transfer(source, 8, omitted);
    begin_window(&mut cluster);
    cluster.skip_leading_message(0, source == REPLICA);
    // The oracle would panic at a value that has lost its dictionary.
    for _ in 0..100 {
        while cluster.step(0, Fate::Delivered).is_none() {}
        cluster.wait(10);
    }
    let [sent, received] =
        [source, 1 - source].map(|node| cluster.nodes[node].store.items.borrow());
    let has_arrived = |(key, item): &(&Vec<u8>, &StoredItem)| {
        received
            .get(*key)
            .is_some_and(|it| it.version == item.version)
    };
    sent.iter().filter(has_arrived).count()
}

#[test]
fn a_window_with_a_gap_is_sent_again() {
    for (source, safeguard) in [
        (PRIMARY, Safeguard::WindowRequests),
        (REPLICA, Safeguard::WindowReplies),
    ] {
        assert_eq!(items_after_gap(source, None), KEY_COUNT);
        assert!(items_after_gap(source, Some(safeguard)) < KEY_COUNT);
    }
}

/// A node with fewer rules has fewer links, and so more dictionaries on each.
#[test]
fn a_node_that_restarts_with_another_rule_recovers_its_compressed_items() {
    let layout = Rc::new(Layout::new(2, 2, KEY_COUNT));
    let mut cluster = Cluster::new(layout, limits(8), None);
    let restart = |cluster: &mut Cluster, node, rules: &[usize]| {
        cluster.stop(node, Exit::Crash);
        cluster.start_with(node, Origin::Empty, rules.to_vec(), true);
        for _ in 0..200 {
            cluster.round();
        }
    };
    restart(&mut cluster, REPLICA, &[0]);
    restart(&mut cluster, PRIMARY, &[0]);
    for key in 0..KEY_COUNT {
        cluster.set(PRIMARY, key);
    }
    cluster.run(1000);
    restart(&mut cluster, PRIMARY, &[0, 1]);
    assert_eq!(item_count(&cluster, PRIMARY), KEY_COUNT);
    assert!(cluster.nodes[PRIMARY].store.dictionaries.borrow().len() > 8);
    assert_eq!(cluster.verdict(), Ok(()));
}

#[test]
fn a_peer_that_takes_no_bulk_gets_plain_values_one_batch_at_a_time() {
    let mut cluster = before_transfer(PRIMARY, 8, None);
    let mut value_count = 0;
    while item_count(&cluster, REPLICA) < KEY_COUNT {
        assert!(cluster.now < 10_000, "the items arrive");
        cluster.wait(10);
        let [primary, replica] = &cluster.nodes[..] else {
            unreachable!("there are two nodes");
        };
        let link = primary.outgoing(0, REPLICA, &cluster.layout).unwrap();
        let request = primary.engine().request(&link, &primary.store).unwrap();
        for value in request.turn.iter().flat_map(|turn| turn.batch.values()) {
            assert!(request.position().is_none());
            assert_eq!(value.form, Form::Plain);
            value_count += 1;
        }
        let mut reply = replica.engine().answer(transmit(&request), &replica.store);
        if let Reply::Hello {
            tail: Some(tail), ..
        } = &mut reply
        {
            tail.takes_bulk = None;
        }
        (primary.engine()).take_reply(&link, &request, Ok(reply), &primary.store);
    }
    assert_eq!(value_count, KEY_COUNT);
}
