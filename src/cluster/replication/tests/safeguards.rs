//! Tests the simulation itself: leaving out any safeguard must lead to a violation.
//!
//! The generated histories detect most omissions within a few seeds. The others have a hand-written history here, which
//! also shows what the safeguard is for.

use std::time::Duration;

use super::super::message::{ChangeEvidence, Content, Entry};
use super::super::policy::ModeRule;
use super::super::{FileKind, Limits, Safeguard};
use super::chaos::Chaos;
use super::cluster::{Cluster, Exit, small_limits};
use super::network::Fate;
use super::node::{Omission, Origin};
use super::routine::Routine;

/// The seeds in which to search for a violation. Most omissions show within the first few. Those that have exposed the
/// rare ones come first, which only saves time.
fn seeds() -> impl Iterator<Item = u64> {
    [378, 478].into_iter().chain(0..2000)
}

/// The history must pass with all safeguards, and fail without the given one.
#[track_caller]
pub(super) fn assert_needs(safeguard: Safeguard, history: impl Fn(&mut Cluster)) {
    assert_needs_with(small_limits(), safeguard, history);
}

#[track_caller]
pub(super) fn assert_needs_with(
    limits: Limits,
    safeguard: Safeguard,
    history: impl Fn(&mut Cluster),
) {
    let run = |omitted| {
        let mut cluster = Cluster::linked(2, 5, limits, omitted);
        history(&mut cluster);
        cluster.check();
        cluster.verdict()
    };
    assert_eq!(run(None), Ok(()));
    assert_ne!(run(Some(Omission::Engine(safeguard))), Ok(()));
}

#[test]
fn overlapping_faults_expose_omitted_safeguards() {
    for omitted in [
        Omission::DropAtStop,
        Omission::SnapshotWithoutReplicas,
        Omission::Engine(Safeguard::TombstoneOnMiss),
        Omission::Engine(Safeguard::SweepMarkedOnly),
        Omission::Engine(Safeguard::NeverMarkWrites),
        Omission::Engine(Safeguard::FillSpares),
        Omission::Engine(Safeguard::NoRuleDrops),
        Omission::Engine(Safeguard::TrackWithoutList),
        Omission::Engine(Safeguard::Strays),
        Omission::Engine(Safeguard::Scan),
        Omission::Engine(Safeguard::FlushTravels),
        Omission::Engine(Safeguard::FlushLocal),
        Omission::Engine(Safeguard::Conflict),
    ] {
        let fails = |seed| Chaos::new(seed, Some(omitted)).run().is_err();
        assert!(seeds().any(fails), "{omitted:?}");
    }
}

#[test]
fn routine_operations_expose_omitted_safeguards() {
    for omitted in [
        Omission::Engine(Safeguard::RecoverFirst),
        Omission::Engine(Safeguard::NoListWaits),
        Omission::Mode(ModeRule::History),
        Omission::Engine(Safeguard::Refresh),
        Omission::Engine(Safeguard::ReadyAndStop),
    ] {
        let fails = |seed| Routine::new(seed, Some(omitted)).run().is_err();
        assert!(seeds().any(fails), "{omitted:?}");
    }
}

#[test]
fn a_resync_sweeps_the_replicas_whose_tombstones_did_not_fit() {
    let limits = Limits {
        tombstone_factor: 1,
        ..small_limits()
    };
    assert_needs_with(limits, Safeguard::Sweep, |cluster| {
        cluster.set(0, 2);
        cluster.converge();
        (0..3).for_each(|key| cluster.delete(0, key));
        cluster.converge();
    });
}

#[test]
fn replicas_do_not_replace_the_items_of_a_newer_file() {
    assert_needs(Safeguard::FileAge, |cluster| {
        cluster.set(0, 0);
        cluster.converge();
        cluster.set(0, 0);
        cluster.save_snapshot(0);
        cluster.stop(0, Exit::Crash);
        cluster.start(0, Origin::Snapshot);
        cluster.converge();
    });
}

#[test]
fn an_overflowed_primary_does_not_take_back_a_key_that_it_has_overwritten() {
    assert_needs(Safeguard::Vouch, |cluster| {
        cluster.set(1, 2);
        for key in 0..3 {
            cluster.set(0, key);
        }
        cluster.converge();
    });
}

#[test]
fn a_change_that_a_scan_has_inferred_yields_to_a_recorded_one() {
    assert_needs(Safeguard::WeakInferred, |cluster| {
        for key in 0..3 {
            cluster.set(1, key);
        }
        let is_inferred =
            |entry: &Entry| matches!(entry.content, Content::Change(ChangeEvidence::Inferred, _));
        while !cluster.network.replied_entries(0).iter().any(is_inferred) {
            assert!(cluster.now < 1000, "the scan finds the third write");
            cluster.wait(1);
            cluster.step(0, Fate::Delivered);
        }
        let newer = cluster.set(0, 2);
        cluster.converge();
        cluster.expect_on_both(2, Some(newer));
    });
}

#[test]
fn a_flush_during_a_failover_spares_what_the_primary_has_written_since() {
    assert_needs(Safeguard::FlushSpares, |cluster| {
        cluster.set(0, 0);
        cluster.stop(0, Exit::Saving(FileKind::Memory));
        cluster.flush(1, b"");
        cluster.start(0, Origin::MemoryFile);
        let newer = cluster.set(0, 1);
        cluster.converge();
        cluster.expect_on_both(0, None);
        cluster.expect_on_both(1, Some(newer));
    });
}

#[test]
fn a_flush_on_the_primary_covers_the_undelivered_writes_of_the_replica_node() {
    assert_needs(Safeguard::FlushWins, |cluster| {
        cluster.set(1, 0);
        cluster.flush(0, b"");
        cluster.converge();
    });
}

#[test]
fn a_late_or_duplicated_request_is_ignored() {
    // The request is lost either before or after the replica node has applied it.
    for step_count in [1, 2] {
        assert_needs(Safeguard::Order, |cluster| {
            cluster.set(0, 0);
            for _ in 0..step_count {
                cluster.step(0, Fate::Delivered);
            }
            cluster.step(0, Fate::Lost);
            cluster.delete(0, 0);
            cluster.converge();
            cluster.deliver_late(0);
        });
    }
}

#[test]
fn a_request_that_was_queued_during_a_stall_does_not_overwrite_a_newer_value() {
    for (stalled, other) in [(0, 1), (1, 0)] {
        assert_needs_with(Limits::for_memory(0), Safeguard::Settling, |cluster| {
            cluster.stall(stalled);
            cluster.run(2000);
            // The client has timed out, and has written a newer value to the other node.
            cluster.set(other, 0);
            cluster.resume(stalled);
            for _ in 0..50 {
                cluster.exchange(0);
            }
            cluster.set(stalled, 0);
            cluster.converge();
            cluster.expect_on_both(0, None);
        });
    }
}

#[test]
fn replicas_age_once_their_primary_is_away_and_no_client_uses_them() {
    let limits = Limits {
        replica_age: Duration::from_secs(5),
        ..small_limits()
    };
    assert_needs_with(limits, Safeguard::Aging, |cluster| {
        let replicated = cluster.set(0, 0);
        cluster.converge();
        cluster.partition(0, 1);
        cluster.wait(4000);
        let written = cluster.set(1, 1);
        cluster.wait(4000);
        cluster.get(1, 0);
        cluster.wait(4000);
        cluster.expect(1, 0, Some(replicated));
        cluster.wait(2000);
        cluster.expect(1, 0, None);
        cluster.expect(1, 1, Some(written));
        cluster.heal();
        cluster.converge();
        cluster.expect_on_both(0, Some(replicated));
        cluster.expect_on_both(1, Some(written));
    });
}

#[test]
fn no_replica_goes_stale_during_a_rebalance() {
    assert_needs(Safeguard::Ending, |cluster| {
        cluster.set(0, 0);
        cluster.converge();
        for node in &cluster.nodes {
            node.store.is_rebalancing.set(true);
        }
        cluster.round();
        cluster.delete(0, 0);
        cluster.round();
        cluster.expect_on_both(0, None);
    });
}
