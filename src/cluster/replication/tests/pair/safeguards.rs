//! For each rule that is specific to pairs, a history that ends in a violation without it.

use super::super::super::policy::ModeRule;
use super::super::super::{CopyState, Safeguard};
use super::super::Dice;
use super::super::cluster::Exit;
use super::super::node::{Omission, Origin};
use super::balancer::Balancer;
use super::deployment::{Command, Deployment};
use super::outages::pair_limits;
use super::{PRIMARY, STANDBY};

/// A current pair without traffic, in which every key has a value.
pub(super) fn filled_pair(key_count: usize, omitted: Option<Omission>) -> Deployment {
    let mut pair = Deployment::new(key_count, pair_limits(30), Dice::new(0), omitted);
    pair.fill();
    pair.settle();
    // No write is recent enough to be in doubt.
    pair.run(200);
    pair
}

/// The history must pass with all rules and safeguards, and fail without the given one.
#[track_caller]
pub(super) fn assert_needs(
    rule: impl Into<Omission>,
    key_count: usize,
    history: impl Fn(&mut Deployment),
) {
    let run = |omitted| {
        let mut pair = filled_pair(key_count, omitted);
        history(&mut pair);
        pair.cluster.verdict()
    };
    assert_eq!(run(None), Ok(()));
    assert_ne!(run(Some(rule.into())), Ok(()));
}

#[test]
fn a_resync_removes_what_the_standby_has_kept_from_an_earlier_failover() {
    assert_needs(ModeRule::PairMirrors, 3, |pair| {
        pair.hang(PRIMARY);
        pair.await_failover();
        pair.fill();
        pair.resume(PRIMARY);
        pair.settle();
        pair.cluster.save_snapshot(STANDBY);
        pair.send(Command::Delete(0));
        pair.run(200);
        pair.crash(STANDBY);
        pair.start(STANDBY, Origin::Snapshot);
        pair.settle();
    });
}

#[test]
fn a_flush_reaches_a_primary_that_is_ready_but_has_no_clients_yet() {
    assert_needs(ModeRule::PairFlush, 3, |pair| {
        pair.crash(PRIMARY);
        pair.await_failover();
        pair.start(PRIMARY, Origin::Empty);
        pair.run(200);
        pair.send(Command::Flush(b""));
        pair.settle();
        pair.run(20);
    });
}

#[test]
fn a_flush_during_a_hang_covers_the_undelivered_and_the_queued_writes_of_the_primary() {
    assert_needs(ModeRule::PairFlush, 3, |pair| {
        pair.send(Command::Set(0));
        pair.hang(PRIMARY);
        pair.send(Command::Set(1));
        pair.await_failover();
        pair.send(Command::Flush(b""));
        pair.resume(PRIMARY);
        pair.settle();
        for key in pair.keys() {
            pair.cluster.expect_on_both(key, None);
        }
    });
}

#[test]
fn a_queued_request_does_not_overwrite_a_write_for_which_the_dirty_set_had_no_room() {
    const KEY_COUNT: usize = 40;
    assert_needs(Safeguard::InfersConflicts, KEY_COUNT, |pair| {
        pair.hang(PRIMARY);
        pair.send(Command::Set(KEY_COUNT - 1));
        pair.await_failover();
        pair.fill();
        pair.resume(PRIMARY);
        pair.run(1500);
    });
}

#[test]
fn the_writes_of_a_failover_replace_the_undelivered_and_the_queued_ones_of_the_primary() {
    // These are more keys than fit into a batch, so each node receives some of the other's changes first.
    const KEY_COUNT: usize = 12;
    for hangs in [true, false] {
        assert_needs(ModeRule::PairOrders, KEY_COUNT, |pair| {
            pair.keys().for_each(|key| pair.send(Command::Set(key)));
            if hangs {
                pair.hang(PRIMARY);
                pair.send(Command::Set(0));
            } else {
                pair.cut_off(PRIMARY);
            }
            pair.run(1500);
            let keys = KEY_COUNT / 2..KEY_COUNT;
            let keys: Vec<_> = keys.chain([0]).collect();
            keys.iter().for_each(|key| pair.send(Command::Set(*key)));
            let values: Vec<_> =
                (keys.iter().map(|key| pair.cluster.value(STANDBY, *key))).collect();
            if hangs {
                pair.resume(PRIMARY);
            } else {
                pair.heal();
            }
            pair.settle();
            for (key, value) in keys.into_iter().zip(values) {
                pair.cluster.expect_on_both(key, value);
            }
        });
    }
}

#[test]
fn a_key_that_clients_write_on_both_sides_of_a_partition_becomes_a_miss() {
    let mut pair = filled_pair(2, None);
    pair.cut_off(PRIMARY);
    pair.await_failover();
    for (key, nodes) in [[PRIMARY, STANDBY], [STANDBY, PRIMARY]]
        .into_iter()
        .enumerate()
    {
        for node in nodes {
            pair.cluster.set(node, key);
        }
    }
    pair.cluster.heal();
    pair.cluster.converge();
    (0..2).for_each(|key| pair.cluster.expect_on_both(key, None));
    assert_eq!(pair.cluster.verdict(), Ok(()));
}

#[test]
fn replicas_do_not_age() {
    assert_needs(ModeRule::PairKeeps, 3, |pair| {
        pair.crash(PRIMARY);
        pair.run(3500);
    });
}

#[test]
fn clients_stay_on_the_standby_until_its_backlog_has_arrived() {
    assert_needs(ModeRule::PairFailback, 24, |pair| {
        pair.cut_off(PRIMARY);
        pair.await_failover();
        pair.fill();
        pair.exchange_ms = 700;
        pair.heal();
        pair.run(5000);
        pair.exchange_ms = 0;
        pair.settle();
    });
}

#[test]
fn a_new_standby_holds_requests_until_it_has_all_items() {
    assert_needs(ModeRule::PairHolds, 20, |pair| {
        pair.crash(STANDBY);
        pair.exchange_ms = 100;
        pair.launch(STANDBY, Origin::Empty);
        pair.balancers[0].fail_over();
        pair.run(1500);
    });
}

#[test]
fn the_standby_does_not_stop_before_the_load_balancer_has_failed_back() {
    assert_needs(ModeRule::PairLingers, 20, |pair| {
        pair.stop(PRIMARY, Exit::Cold);
        pair.await_failover();
        pair.exchange_ms = 100;
        pair.start(PRIMARY, Origin::Empty);
        pair.stop(STANDBY, Exit::Cold);
    });
}

#[test]
fn the_standby_does_not_stop_while_the_primary_is_about_to_reconnect() {
    assert_needs(ModeRule::PairReconnects, 3, |pair| {
        pair.cut_off(PRIMARY);
        pair.run(3000);
        pair.fill();
        pair.heal();
        pair.lose_request(PRIMARY);
        pair.run_until("the standby reaches the primary", |pair| {
            pair.cluster.state(STANDBY, PRIMARY) != CopyState::Apart
        });
        pair.stop(STANDBY, Exit::Cold);
    });
}

#[test]
fn a_standby_that_still_has_clients_delivers_their_last_writes() {
    assert_needs(ModeRule::PairDelivers, 3, |pair| {
        pair.cluster.nodes[STANDBY].engine().begin_shutdown();
        let value = pair.cluster.set(STANDBY, 0);
        while !pair.cluster.nodes[STANDBY].engine().is_delivered() {
            pair.cluster.round();
        }
        pair.cluster.expect(PRIMARY, 0, Some(value));
    });
}

#[test]
fn a_primary_that_has_started_alone_stays_ready_when_the_standby_joins() {
    assert_needs(ModeRule::PairStaysReady, 3, |pair| {
        pair.send(Command::Flush(b""));
        pair.crash(STANDBY);
        pair.crash(PRIMARY);
        pair.needs_service = false;
        pair.start(PRIMARY, Origin::Empty);
        pair.needs_ready_primary = true;
        pair.start(STANDBY, Origin::Empty);
        pair.settle();
    });
}

/// The store has room for few filters, and frees them only after it has scanned all items.
#[test]
fn prefix_flushes_need_no_filter_on_either_node() {
    let mut pair = filled_pair(3, None);
    let filter_counts = |pair: &Deployment| {
        [PRIMARY, STANDBY].map(|node| pair.cluster.nodes[node].store.filter_count.get())
    };
    let before = filter_counts(&pair);
    pair.send_to(PRIMARY, Command::Flush(b"a0"));
    pair.send_to(PRIMARY, Command::Flush(b"a1"));
    pair.send_to(STANDBY, Command::Flush(b"a2"));
    pair.run(200);
    pair.keys()
        .for_each(|key| pair.cluster.expect_on_both(key, None));
    assert_eq!(pair.cluster.verdict(), Ok(()));
    assert_eq!(filter_counts(&pair), before);
}

#[test]
fn the_standby_disconnects_its_clients_once_after_the_last_load_balancer_has_failed_back() {
    let mut pair = filled_pair(3, None);
    pair.balancers.push(Balancer::new(pair.cluster.now + 100));
    let disconnects_after = |pair: &mut Deployment, duration_ms| {
        pair.run(duration_ms);
        pair.cluster.nodes[STANDBY].engine().take_failback()
    };
    assert!(!disconnects_after(&mut pair, 2000));
    for balancer in 0..2 {
        pair.balancers[balancer].fail_over();
        assert!(!disconnects_after(&mut pair, 2500));
    }
    assert!(disconnects_after(&mut pair, 2500));
    assert!(!disconnects_after(&mut pair, 2500));
}
