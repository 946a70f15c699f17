//! Histories in which an operator promotes the replicas of a standby.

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
