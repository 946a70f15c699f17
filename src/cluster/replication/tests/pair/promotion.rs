//! Histories in which an operator promotes the replicas of a standby, or a stopping standby does.

use super::super::super::{FileKind, Items, PromoteError};
use super::super::cluster::Exit;
use super::super::node::Origin;
use super::balancer::Reporting;
use super::deployment::{Command, Deployment};
use super::safeguards::filled_pair;
use super::{PRIMARY, STANDBY};

/// Waits until the standby accepts the command. Returns the number of promoted replicas.
fn promote_when_possible(pair: &mut Deployment) -> u64 {
    pair.run_until("the primary is unreachable", |pair| {
        let standby = &pair.cluster.nodes[STANDBY];
        let promotion = standby.engine().begin_promotion(true, standby.store.now());
        promotion.is_ok()
    });
    pair.cluster.promote(STANDBY).unwrap()
}

#[test]
fn only_a_standby_without_its_primary_promotes() {
    let mut pair = filled_pair(3, None);
    assert_eq!(pair.cluster.promote(PRIMARY), Err(PromoteError::NotStandby));
    assert_eq!(
        pair.cluster.promote(STANDBY),
        Err(PromoteError::PrimaryIsUp)
    );
    pair.crash(PRIMARY);
    assert_eq!(promote_when_possible(&mut pair), 3);
    assert_eq!(pair.cluster.promote(STANDBY), Ok(0));
}

#[test]
fn promoted_items_survive_a_restart_and_reach_a_new_primary() {
    for restart in [
        None,
        Some((FileKind::Memory, Origin::MemoryFile)),
        Some((FileKind::Snapshot, Origin::Snapshot)),
    ] {
        let mut pair = filled_pair(6, None);
        pair.crash(PRIMARY);
        promote_when_possible(&mut pair);
        pair.send(Command::Set(0));
        pair.send(Command::Delete(1));
        if let Some((kind, origin)) = restart {
            pair.stop(STANDBY, Exit::Saving(kind));
            pair.start(STANDBY, origin);
        }
        pair.start(PRIMARY, Origin::Empty);
        pair.run(300);
        for key in pair.keys() {
            let value = pair.cluster.value(STANDBY, key);
            assert_eq!(value.is_some(), key != 1, "{restart:?}, key {key}");
            pair.cluster.expect(PRIMARY, key, value);
        }
        assert_eq!(pair.cluster.verdict(), Ok(()), "{restart:?}");
    }
}

#[test]
fn a_promotion_in_the_middle_of_a_resync_costs_no_item() {
    let mut pair = filled_pair(20, None);
    pair.stop(PRIMARY, Exit::Saving(FileKind::Memory));
    pair.start(PRIMARY, Origin::MemoryFile);
    pair.run(60);
    assert!(!pair.cluster.is_current(PRIMARY), "the resync is running");
    pair.cut_off(PRIMARY);
    promote_when_possible(&mut pair);
    pair.heal();
    pair.settle();
    assert_eq!(pair.cluster.verdict(), Ok(()));
}

#[test]
fn a_promotion_during_a_link_failure_deletes_nothing_on_the_primary() {
    let mut pair = filled_pair(3, None);
    pair.break_link(false);
    pair.run(5000);
    assert_eq!(
        pair.cluster.promote(STANDBY),
        Err(PromoteError::PrimaryIsUp)
    );
    // Without reports, the standby cannot know better.
    pair.reporting = Reporting::None;
    promote_when_possible(&mut pair);
    pair.stop(STANDBY, Exit::Saving(FileKind::Memory));
    pair.launch(STANDBY, Origin::MemoryFile);
    pair.fill();
    pair.heal();
    pair.settle();
    assert_eq!(pair.cluster.verdict(), Ok(()));
}

#[test]
fn a_promoted_copy_replaces_an_older_snapshot_of_the_primary() {
    let mut pair = filled_pair(3, None);
    pair.cluster.save_snapshot(PRIMARY);
    pair.send(Command::Delete(0));
    pair.run(200);
    pair.crash(PRIMARY);
    promote_when_possible(&mut pair);
    pair.stop(STANDBY, Exit::Saving(FileKind::Snapshot));
    pair.start(STANDBY, Origin::Snapshot);
    pair.start(PRIMARY, Origin::Snapshot);
    pair.settle();
    assert_eq!(pair.cluster.verdict(), Ok(()));
}

/// Crashes the primary, lets clients change two of the three keys, and stops the standby.
fn stop_serving_standby() -> Deployment {
    let mut pair = filled_pair(3, None);
    pair.cluster.save_snapshot(PRIMARY);
    pair.crash(PRIMARY);
    pair.await_failover();
    pair.send(Command::Set(0));
    pair.send(Command::Delete(1));
    pair.run(400);
    pair.needs_service = false;
    pair.stop(STANDBY, Exit::Saving(FileKind::Snapshot));
    pair
}

#[test]
fn a_serving_standby_keeps_its_items_through_restarts_of_up_to_two_minutes() {
    for (away_ms, is_kept) in [(119_000, true), (121_000, false)] {
        let mut pair = stop_serving_standby();
        pair.start(STANDBY, Origin::Snapshot);
        pair.run(1000);
        pair.stop(STANDBY, Exit::Saving(FileKind::Memory));
        pair.run(away_ms);
        pair.start(STANDBY, Origin::MemoryFile);
        let found = [0, 1, 2].map(|key| pair.cluster.value(STANDBY, key).is_some());
        assert_eq!(found, [true, false, is_kept]);
        pair.start(PRIMARY, Origin::Snapshot);
        pair.settle();
        pair.run(200);
        pair.cluster.expect_on_both(1, None);
        assert_eq!(pair.cluster.verdict(), Ok(()));
    }
}

#[test]
fn kept_items_yield_to_a_primary_that_has_served_meanwhile() {
    for is_link_broken in [false, true] {
        let mut pair = stop_serving_standby();
        pair.start(PRIMARY, Origin::Empty);
        pair.run(4000);
        pair.send(Command::Delete(2));
        if is_link_broken {
            pair.break_link(false);
        }
        pair.launch(STANDBY, Origin::Snapshot);
        pair.run(11_000);
        pair.cluster.expect_on_both(2, None);
        assert_eq!(pair.cluster.verdict(), Ok(()));
    }
}

#[test]
fn a_standby_that_is_merely_cut_off_keeps_nothing() {
    let mut pair = filled_pair(3, None);
    pair.cut_off(STANDBY);
    pair.run(5000);
    pair.stop(STANDBY, Exit::Saving(FileKind::Snapshot));
    pair.start(STANDBY, Origin::Snapshot);
    assert_eq!(pair.cluster.value(STANDBY, 0), None);
}
