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
