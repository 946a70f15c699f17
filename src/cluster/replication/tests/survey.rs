//! Histories that decide whether writes of another node's keys show a wrong rule, or a failover.

use std::rc::Rc;

use super::super::FileKind;
use super::cluster::{Cluster, Exit, small_limits};
use super::layout::Layout;
use super::node::Origin;

/// Writes a key of node 0 on node 1 for a while. Returns what node 1 makes of that.
fn misplaced_percent_after_writes(cluster: &mut Cluster) -> Option<u8> {
    for _ in 0..50 {
        cluster.set(1, 0);
        cluster.run(10);
    }
    cluster.nodes[1].engine().rule_status()[0].misplaced_percent
}

/// The later node can finish its initial sync while the earlier one is still waiting to retry its first request.
#[test]
fn a_peer_that_starts_later_does_not_excuse_a_wrong_rule() {
    let mut cluster = Cluster::new(Rc::new(Layout::new(2, 1, 1)), small_limits(), None);
    cluster.stop(0, Exit::Crash);
    cluster.round();
    cluster.start(0, Origin::Empty);
    for _ in 0..200 {
        cluster.exchange(0);
    }
    cluster.converge();
    assert_eq!(misplaced_percent_after_writes(&mut cluster), Some(100));
}

#[test]
fn clients_have_five_minutes_to_fail_back_after_a_short_outage() {
    let mut cluster = Cluster::small_pair(None);
    cluster.stop(0, Exit::Saving(FileKind::Memory));
    cluster.run(150);
    cluster.start(0, Origin::MemoryFile);
    cluster.run(500);
    assert_eq!(misplaced_percent_after_writes(&mut cluster), None);
    for _ in 0..3000 {
        cluster.wait(100);
        cluster.round();
    }
    assert_eq!(misplaced_percent_after_writes(&mut cluster), Some(100));
}

#[test]
fn only_the_keys_of_a_single_peer_show_a_failover_and_correct_writes_end_the_report() {
    let layout = Rc::new(Layout::new(3, 1, 1));
    let key_of = |primary, replica| {
        let mut links = layout.links.iter();
        links
            .position(|link| (link.primary, link.replica) == (primary, replica))
            .unwrap()
    };
    let mut cluster = Cluster::new(Rc::clone(&layout), small_limits(), None);
    cluster.converge();
    let mut write = |keys: &[usize], rounds| {
        for _ in 0..rounds {
            for key in keys {
                cluster.set(1, *key);
            }
            cluster.wait(100);
            cluster.round();
        }
        let status = cluster.nodes[1].engine().rule_status().remove(0);
        (status.misplaced_percent.is_some(), status.failover_from)
    };
    let own = key_of(1, 0);
    assert_eq!(
        write(&[own, key_of(0, 1)], 50),
        (true, Some(layout.nodes[0].clone()))
    );
    assert!(write(&[], 600).0, "silence does not show a repair");
    assert_eq!(write(&[own], 50), (false, None));
    assert_eq!(write(&[own, key_of(0, 1), key_of(0, 2)], 50), (true, None));
}
