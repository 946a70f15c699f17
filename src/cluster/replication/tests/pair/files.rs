//! Histories in which a node of a pair returns with a file.

use std::time::Duration;

use super::super::super::policy::ModeRule;
use super::super::super::{DelayedFlush, FileKind, PEER_WAIT_MAX, Safeguard};
use super::super::cluster::Exit;
use super::super::node::{Omission, Origin};
use super::deployment::{Command, Deployment};
use super::safeguards::{assert_needs, filled_pair};
use super::{PRIMARY, STANDBY};

const FILES: [(Exit, Origin); 2] = [
    (Exit::Saving(FileKind::Memory), Origin::MemoryFile),
    (Exit::Saving(FileKind::Snapshot), Origin::Snapshot),
];

const SNAPSHOT: Exit = Exit::Saving(FileKind::Snapshot);

fn discard_count(pair: &Deployment) -> u64 {
    pair.cluster.nodes[PRIMARY]
        .engine()
        .counters()
        .discarded_files
}

#[test]
fn an_old_snapshot_restores_nothing_that_the_standby_lacks() {
    assert_needs(ModeRule::PairDropsFile, 3, |pair| {
        pair.cluster.save_snapshot(PRIMARY);
        pair.send(Command::Flush(b"a1"));
        pair.send(Command::Delete(2));
        pair.run(200);
        pair.crash(PRIMARY);
        pair.await_failover();
        pair.start(PRIMARY, Origin::Snapshot);
        pair.settle();
    });
}

#[test]
fn an_old_snapshot_stays_old_if_it_is_saved_again() {
    assert_needs(ModeRule::PairSessions, 3, |pair| {
        pair.cluster.save_snapshot(PRIMARY);
        pair.send(Command::Delete(0));
        pair.run(200);
        pair.crash(PRIMARY);
        pair.break_link(false);
        pair.launch(PRIMARY, Origin::Snapshot);
        pair.run(3000);
        pair.stop(PRIMARY, SNAPSHOT);
        pair.heal();
        pair.start(PRIMARY, Origin::Snapshot);
        pair.settle();
    });
}

/// The sessions decide, or with the files of release 0.6.0 the clock. Each must suffice.
#[test]
fn an_old_snapshot_stays_old_if_the_clock_is_set_back() {
    for omitted in [None, Some(Omission::Mode(ModeRule::PairSessions))] {
        let mut pair = filled_pair(3, omitted);
        pair.cluster.save_snapshot(PRIMARY);
        pair.cluster.nodes[PRIMARY].store.clock_step_ms.set(600_000);
        pair.send(Command::Delete(0));
        pair.run(200);
        pair.crash(PRIMARY);
        pair.await_failover();
        pair.start(PRIMARY, Origin::Snapshot);
        pair.settle();
        pair.cluster.verdict().unwrap();
    }
}

/// Only the file has a value that is too large to replicate.
#[test]
fn a_clean_restart_keeps_the_file_at_any_step_of_a_handshake() {
    for (exit, origin) in FILES {
        for duration_ms in [0, 20, 40, 60, 200] {
            let mut pair = filled_pair(3, None);
            pair.needs_service = false;
            pair.cluster.set_large(PRIMARY, 0);
            let large = pair.cluster.value(PRIMARY, 0);
            pair.stop(PRIMARY, exit);
            pair.launch(PRIMARY, origin);
            pair.run(duration_ms);
            pair.cluster.exit(PRIMARY, exit);
            pair.cluster.deliver_late(PRIMARY);
            pair.start(PRIMARY, origin);
            assert_eq!(discard_count(&pair), 0, "{origin:?}, {duration_ms} ms");
            assert_eq!(pair.cluster.value(PRIMARY, 0), large);
        }
    }
}

#[test]
fn the_final_snapshot_of_the_last_release_is_kept() {
    let mut pair = filled_pair(3, None);
    pair.stop(PRIMARY, SNAPSHOT);
    pair.cluster.nodes[PRIMARY].downgrade_snapshot();
    pair.start(PRIMARY, Origin::Snapshot);
    assert_eq!(discard_count(&pair), 0);
    pair.settle();
    pair.cluster.verdict().unwrap();
}

#[test]
fn a_snapshot_of_the_last_release_is_outdated_once_the_primary_has_received_later_changes() {
    assert_needs(ModeRule::PairOutdates, 20, |pair| {
        pair.stop(PRIMARY, SNAPSHOT);
        pair.cluster.nodes[PRIMARY].downgrade_snapshot();
        pair.await_failover();
        pair.send(Command::Set(0));
        pair.run(200);
        pair.start(PRIMARY, Origin::Snapshot);
        // The primary has acknowledged the write, and is still in the middle of its resync.
        pair.run(40);
        pair.crash(PRIMARY);
        pair.run(200);
        pair.start(PRIMARY, Origin::Snapshot);
        pair.run(400);
    });
}

/// Stops the primary and then the standby, which takes these requests in between, and starts both again.
fn shut_down_both(pair: &mut Deployment, (exit, origin): (Exit, Origin), commands: &[Command]) {
    pair.stop(PRIMARY, exit);
    pair.await_failover();
    commands.iter().for_each(|command| pair.send(*command));
    pair.needs_service = false;
    pair.stop(STANDBY, exit);
    pair.run(5000);
    pair.launch(STANDBY, origin);
    pair.start(PRIMARY, origin);
    pair.settle();
    pair.needs_service = true;
    pair.run(200);
}

#[test]
fn both_nodes_come_back_with_everything_after_a_clean_shutdown() {
    assert_needs(ModeRule::PairSavesChanges, 3, |pair| {
        shut_down_both(pair, FILES[1], &[Command::Delete(0), Command::Set(1)]);
    });
    for file in FILES {
        assert_needs(ModeRule::PairSavesNoCopy, 3, |pair| {
            pair.send(Command::Touch(0, 4));
            shut_down_both(pair, file, &[Command::Touch(0, 60), Command::Touch(1, 1)]);
        });
    }
}

#[test]
fn a_touched_item_that_the_standby_has_evicted_does_not_outlive_its_touch_on_the_primary() {
    let mut pair = filled_pair(3, None);
    let untouched = pair.cluster.value(PRIMARY, 1);
    pair.stop(PRIMARY, SNAPSHOT);
    pair.needs_service = false;
    pair.send_to(STANDBY, Command::Touch(0, 4));
    for key in [0, 1] {
        pair.cluster.evict(STANDBY, key);
    }
    pair.stop(STANDBY, SNAPSHOT);
    pair.launch(STANDBY, Origin::Snapshot);
    pair.start(PRIMARY, Origin::Snapshot);
    pair.run(7000);
    pair.settle();
    pair.cluster.expect_on_both(0, None);
    pair.cluster.expect_on_both(1, untouched);
    pair.cluster.verdict().unwrap();
}

#[test]
fn the_changes_in_a_snapshot_apply_only_once() {
    let mut pair = filled_pair(3, None);
    shut_down_both(&mut pair, FILES[1], &[Command::Set(0)]);
    pair.send(Command::Set(0));
    pair.run(200);
    pair.crash(STANDBY);
    pair.start(STANDBY, Origin::Snapshot);
    pair.settle();
    pair.cluster.verdict().unwrap();
}

#[test]
fn a_flush_is_replicated_after_each_start_from_the_same_snapshot() {
    let mut pair = filled_pair(3, None);
    pair.stop(PRIMARY, SNAPSHOT);
    for prefix in [b"a0", b"a1"] {
        pair.start(PRIMARY, Origin::Snapshot);
        pair.settle();
        pair.send(Command::Flush(prefix));
        pair.run(200);
        pair.crash(PRIMARY);
        pair.await_failover();
    }
    pair.cluster.verdict().unwrap();
}

#[test]
fn a_standby_does_not_save_the_writes_that_it_has_delivered() {
    assert_needs(ModeRule::PairSavesNoCopy, 3, |pair| {
        pair.cut_off(PRIMARY);
        pair.await_failover();
        pair.send(Command::Set(0));
        pair.heal();
        pair.settle();
        pair.stop(STANDBY, SNAPSHOT);
        pair.send(Command::Delete(0));
        pair.ledger.expect_misses();
        pair.stop(PRIMARY, Exit::Cold);
        pair.start(STANDBY, Origin::Snapshot);
        pair.run(1000);
    });
}

#[test]
fn a_restarted_primary_inherits_a_delayed_flush_unless_a_client_has_replaced_it() {
    for is_replaced in [false, true] {
        let mut pair = filled_pair(3, None);
        let flush = DelayedFlush {
            prefix: b"a1".to_vec(),
            delay: Duration::from_mins(1),
        };
        pair.cluster.nodes[PRIMARY]
            .store
            .delayed_flushes
            .replace(vec![flush]);
        pair.run(200);
        pair.crash(PRIMARY);
        pair.await_failover();
        if is_replaced {
            pair.send(Command::Flush(b"a1"));
        }
        pair.start(PRIMARY, Origin::Empty);
        let primary = &pair.cluster.nodes[PRIMARY];
        let link = primary.outgoing(0, STANDBY, &pair.cluster.layout).unwrap();
        let inherited = primary.engine().take_inherited_flushes(&link);
        assert_eq!(inherited.len(), usize::from(!is_replaced));
    }
}

/// Stops both nodes, and starts only the standby again.
fn reboot_standby_first(pair: &mut Deployment) {
    pair.cluster.limits.reboot_wait = Some(PEER_WAIT_MAX);
    pair.needs_service = false;
    pair.stop(STANDBY, SNAPSHOT);
    pair.stop(PRIMARY, SNAPSHOT);
    pair.launch(STANDBY, Origin::Snapshot);
}

#[test]
fn a_miss_on_a_standby_that_has_booted_first_deletes_no_saved_item() {
    for delay_ms in [7000, 89_700] {
        assert_needs(ModeRule::PairHolds, 20, |pair| {
            reboot_standby_first(pair);
            pair.run(delay_ms);
            pair.send(Command::Replace(0));
            pair.exchange_ms = 100;
            pair.launch(PRIMARY, Origin::Snapshot);
            for key in pair.keys().rev() {
                pair.run(100);
                pair.send(Command::Replace(key));
            }
            pair.exchange_ms = 0;
            pair.settle();
            if pair
                .keys()
                .any(|key| pair.cluster.value(PRIMARY, key).is_none())
            {
                pair.cluster.fail("a saved item is lost".to_owned());
            }
        });
    }
}

#[test]
fn a_standby_refuses_clients_for_90_seconds_and_only_after_its_start() {
    let state = |pair: &Deployment| {
        let engine = pair.cluster.nodes[STANDBY].engine();
        [engine.is_holding_requests(), engine.refusal().is_some()]
    };
    let mut pair = filled_pair(3, None);
    reboot_standby_first(&mut pair);
    pair.run(89_000);
    assert_eq!(state(&pair), [true; 2]);
    pair.run(1100);
    assert_eq!(state(&pair), [false; 2]);

    let mut pair = filled_pair(3, None);
    reboot_standby_first(&mut pair);
    pair.start(PRIMARY, Origin::Snapshot);
    pair.settle();
    pair.run(1000);
    pair.break_link(false);
    pair.run(15_000);
    assert_eq!(pair.cluster.value(STANDBY, 0), None);
    assert_eq!(state(&pair), [false; 2]);
}

#[test]
fn a_replaced_primary_that_returns_undoes_nothing_even_with_its_file() {
    assert_needs(Safeguard::Succession, 3, |pair| {
        let node = &mut pair.cluster.nodes[PRIMARY];
        let engine = node.engine.take();
        let store = std::mem::take(&mut node.store);
        pair.crash(PRIMARY);
        pair.await_failover();
        pair.start(PRIMARY, Origin::Empty);
        pair.settle();
        pair.send(Command::Delete(0));
        pair.send(Command::Set(1));
        pair.run(200);
        pair.crash(PRIMARY);
        pair.await_failover();

        let node = &mut pair.cluster.nodes[PRIMARY];
        node.engine = engine;
        node.store = store;
        pair.run(5000);
        pair.stop(PRIMARY, SNAPSHOT);
        pair.start(PRIMARY, Origin::Snapshot);
        pair.settle();
        pair.cluster.expect_on_both(0, None);
    });
}

#[test]
fn a_standby_that_was_down_while_its_primary_served_has_no_stale_value() {
    let mut pair = filled_pair(3, None);
    pair.stop(PRIMARY, SNAPSHOT);
    pair.await_failover();
    pair.needs_service = false;
    pair.stop(STANDBY, SNAPSHOT);
    pair.start(PRIMARY, Origin::Snapshot);
    pair.send_to(PRIMARY, Command::Delete(0));
    pair.stop(PRIMARY, SNAPSHOT);
    pair.launch(STANDBY, Origin::Snapshot);
    pair.run(1000);
    assert_eq!(pair.cluster.value(STANDBY, 0), None);
}
