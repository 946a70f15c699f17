//! When the maintenance of a pair may run less often.

use std::time::Duration;

use super::super::super::{Items, MemberStatus};
use super::deployment::Deployment;
use super::safeguards::filled_pair;
use super::{PRIMARY, STANDBY};

/// The slack of a node whose last client request was `idle_ms` ago.
fn slack(pair: &Deployment, node: usize, idle_ms: u64) -> Duration {
    let node = &pair.cluster.nodes[node];
    node.engine().set_member_status(MemberStatus {
        idle_for: Some(Duration::from_millis(idle_ms)),
        ..MemberStatus::default()
    });
    node.engine().maintenance_slack(node.store.now())
}

#[test]
fn maintenance_waits_only_in_sync_and_without_clients() {
    for node in [PRIMARY, STANDBY] {
        let mut pair = filled_pair(3, None);
        pair.run(200);
        assert!(slack(&pair, node, 2000) > Duration::ZERO);
        assert!(slack(&pair, node, 2000) <= pair.cluster.limits.simultaneous);
        assert_eq!(slack(&pair, node, 500), Duration::ZERO);
        pair.break_link(false);
        pair.run(50);
        assert_eq!(slack(&pair, node, 2000), Duration::ZERO);
    }
}
