//! Histories in which a replica node loses a change: it has no room for it, or crashes.

use std::rc::Rc;

use super::super::policy::ModeRule;
use super::super::{FileKind, Limits, Safeguard};
use super::chaos::Chaos;
use super::cluster::{Cluster, Exit, small_limits};
use super::layout::Layout;
use super::node::{Omission, Origin};

const MEMORY_FILE: Exit = Exit::Saving(FileKind::Memory);

/// Node 0 is the primary of the keys 0 to 4, and has been cut off. Node 1 has filled its dirty set with the first two.
fn full_sets(omitted: Option<Omission>) -> [Cluster; 2] {
    let limits = Limits {
        tombstone_factor: 1,
        flush_count: 1,
        ..small_limits()
    };
    [Layout::pair(5), Layout::new(2, 1, 5)].map(|layout| {
        let mut cluster = Cluster::new(Rc::new(layout), limits, omitted);
        for key in 0..cluster.layout.keys.len() {
            cluster.converge();
            cluster.set(cluster.layout.ends_of(key).primary, key);
        }
        cluster.converge();
        cluster.partition(0, 1);
        cluster.wait(400);
        cluster.set(1, 0);
        cluster.set(1, 1);
        cluster
    })
}

#[test]
fn a_lost_change_makes_the_primary_recover_the_keys_of_that_link() {
    let losses: [fn(&mut Cluster); 4] = [
        |cluster| cluster.delete(1, 2),
        |cluster| {
            cluster.set(1, 2);
            cluster.evict(1, 2);
        },
        |cluster| {
            cluster.set_expiring(1, 2, Some(3));
            cluster.wait(4000);
        },
        |cluster| {
            cluster.flush(1, b"a9");
            cluster.flush(1, b"a2");
        },
    ];
    for (number, lose) in losses.into_iter().enumerate() {
        for mut cluster in full_sets(None) {
            lose(&mut cluster);
            let keys = 0..cluster.layout.keys.len();
            let values: Vec<_> = keys.map(|key| cluster.value(1, key)).collect();
            cluster.heal();
            cluster.converge();
            for (key, value) in values.into_iter().enumerate() {
                cluster.expect_on_both(key, value);
            }
            assert_eq!(cluster.verdict(), Ok(()), "loss {number}");
            assert_eq!(cluster.network.discard_count, 1, "loss {number}");
        }
    }
}

#[test]
fn a_lost_deletion_wins_over_an_undelivered_write_even_after_a_restart() {
    for omitted in [None, Some(Safeguard::ReportsLoss.into())] {
        for mut cluster in full_sets(omitted) {
            cluster.set(0, 2);
            cluster.delete(1, 2);
            cluster.stop(1, MEMORY_FILE);
            cluster.start(1, Origin::MemoryFile);
            cluster.heal();
            cluster.converge();
            cluster.expect_on_both(2, None);
            assert_eq!(cluster.verdict().is_ok(), omitted.is_none());
        }
    }
}

#[test]
fn a_recovery_does_not_undo_a_flush_that_the_primary_could_not_queue() {
    let snapshot = (Exit::Saving(FileKind::Snapshot), Origin::Snapshot);
    for restart in [
        None,
        Some((MEMORY_FILE, Origin::MemoryFile)),
        Some(snapshot),
    ] {
        for mut cluster in full_sets(None) {
            cluster.flush(0, b"a9");
            cluster.flush(0, b"a3");
            cluster.delete(1, 2);
            if let Some((exit, origin)) = restart {
                cluster.stop(0, exit);
                cluster.start(0, origin);
            }
            cluster.heal();
            cluster.converge();
            cluster.expect_on_both(3, None);
            assert_eq!(cluster.verdict(), Ok(()));
            assert_ne!(cluster.network.discard_count, 0);
        }
    }
}

#[test]
fn an_outdated_file_that_lacks_changes_does_not_cost_the_items_of_the_peer() {
    let omissions: [fn(&mut Cluster); 2] = [
        |cluster| [b"a8", b"a9"].iter().for_each(|it| cluster.flush(0, *it)),
        |cluster| (0..3).for_each(|key| _ = cluster.set(0, key)),
    ];
    for omit in omissions {
        for mut cluster in full_sets(None) {
            cluster.heal();
            cluster.converge();
            cluster.partition(0, 1);
            omit(&mut cluster);
            cluster.stop(0, MEMORY_FILE);
            let file = cluster.nodes[0].memory_file.take();
            cluster.heal();
            cluster.start(0, Origin::Empty);
            cluster.converge();
            let values = [2, 3, 4].map(|key| (key, cluster.set(0, key)));
            cluster.converge();
            cluster.stop(0, Exit::Cold);
            cluster.nodes[0].memory_file = file;
            cluster.start(0, Origin::MemoryFile);
            cluster.converge();
            for (key, value) in values {
                assert_eq!([0, 1].map(|it| cluster.value(it, key)), [Some(value); 2]);
            }
        }
    }
}

#[test]
fn the_undelivered_writes_of_an_outdated_file_replace_nothing_newer() {
    for mut cluster in full_sets(None) {
        cluster.heal();
        cluster.converge();
        cluster.partition(0, 1);
        (0..2).for_each(|key| _ = cluster.set(0, key));
        cluster.stop(0, MEMORY_FILE);
        let file = cluster.nodes[0].memory_file.take();
        cluster.heal();
        cluster.start(0, Origin::Empty);
        cluster.converge();
        cluster.set(0, 0);
        cluster.delete(0, 1);
        cluster.converge();
        cluster.stop(0, Exit::Cold);
        cluster.nodes[0].memory_file = file;
        cluster.start(0, Origin::MemoryFile);
        cluster.converge();
        for key in 0..2 {
            assert_eq!([0, 1].map(|it| cluster.value(it, key)), [None; 2]);
        }
    }
}

#[test]
fn a_file_keeps_its_items_after_a_start_without_it() {
    for (kind, origin) in [
        (FileKind::Snapshot, Origin::Snapshot),
        (FileKind::Memory, Origin::MemoryFile),
    ] {
        let [_, mut cluster] = full_sets(None);
        cluster.heal();
        cluster.converge();
        let value = cluster.set(0, 2);
        cluster.stop(0, Exit::Saving(kind));
        let file = cluster.nodes[0].memory_file.take();
        cluster.stop(1, Exit::Cold);
        cluster.start(1, Origin::Empty);
        cluster.start(0, Origin::Empty);
        cluster.converge();
        assert_eq!(cluster.value(0, 2), None);
        cluster.stop(0, Exit::Cold);
        cluster.nodes[0].memory_file = file;
        cluster.start(0, origin);
        cluster.converge();
        assert_eq!([0, 1].map(|it| cluster.value(it, 2)), [Some(value); 2]);
    }
}

#[test]
fn a_change_that_is_not_recorded_after_loading_an_outdated_file_is_not_undone() {
    for flushes in [false, true] {
        for mut cluster in full_sets(None) {
            cluster.heal();
            cluster.converge();
            cluster.partition(0, 1);
            (0..3).for_each(|key| _ = cluster.set(0, key));
            [b"a8", b"a9"].iter().for_each(|it| cluster.flush(0, *it));
            cluster.stop(0, MEMORY_FILE);
            let file = cluster.nodes[0].memory_file.take();
            cluster.heal();
            cluster.start(0, Origin::Empty);
            cluster.converge();
            cluster.stop(0, Exit::Cold);
            cluster.nodes[0].memory_file = file;
            cluster.partition(0, 1);
            cluster.start(0, Origin::MemoryFile);
            if flushes {
                cluster.flush(0, b"a3");
            } else {
                cluster.delete(0, 3);
            }
            cluster.heal();
            cluster.converge();
            assert_eq!([0, 1].map(|it| cluster.value(it, 3)), [None; 2]);
        }
    }
}

/// In this history, the standby reports a loss between the primary's overflow and the resync that settles a conflict.
#[test]
fn a_recovery_does_not_bring_back_the_loser_of_an_unrecorded_conflict() {
    assert_eq!(Chaos::of_pair(1_799_240_576).run(), Ok(()));
}

#[test]
fn an_overflow_that_a_scan_makes_up_for_discards_nothing() {
    for mut cluster in full_sets(None) {
        let value = cluster.set_expiring(1, 2, Some(3600));
        cluster.stop(1, MEMORY_FILE);
        cluster.start(1, Origin::MemoryFile);
        cluster.heal();
        cluster.converge();
        cluster.expect_on_both(2, Some(value));
        assert_eq!(cluster.verdict(), Ok(()));
        assert_eq!(cluster.network.discard_count, 0);
    }
}

#[test]
fn a_crash_leaves_no_write_of_an_earlier_failover() {
    for omitted in [None, Some(ModeRule::DropsFailoverWrites.into())] {
        let mut cluster = Cluster::small_pair(omitted);
        cluster.set(1, 0);
        cluster.set(1, 1);
        cluster.converge();
        cluster.save_snapshot(1);
        cluster.delete(0, 0);
        let value = cluster.set(0, 1);
        cluster.converge();
        cluster.stop(1, Exit::Crash);
        cluster.start(1, Origin::Snapshot);
        cluster.converge();
        cluster.expect_on_both(0, None);
        cluster.expect_on_both(1, Some(value));
        assert_eq!(cluster.verdict().is_ok(), omitted.is_none());
    }
}
