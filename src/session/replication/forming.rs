//! Refuses the writes that a cluster would lose while its nodes start one after another, as pods do.
//!
//! A client that reaches neither the primary of a key nor its failover node turns to a third node. No link covers the
//! key there, so the item would be lost once the primary appears. The reply is an error and not a delay, because a
//! timeout would make the client avoid this node too.
//!
//! Only `--cluster-dns-names` tells a node that does not exist yet from one that is down: it has never had an address.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::cluster::Node;
use crate::protocol::request::{KeyRequest, Operation};
use crate::session::Shared;

/// Seconds that clients need to find the last node, despite the cache of DNS and their own retry delay.
const CLIENT_DELAY_S: u64 = 90;

/// After this many seconds of uptime, the missing nodes count as failed.
const FORMING_MAX_S: u64 = 600;

#[derive(Default)]
pub(super) struct Forming {
    /// Seconds of uptime.
    until_s: AtomicU64,
    refused_count: AtomicU64,
}

impl Forming {
    fn extend(&self, uptime_s: u64) {
        let until_s = FORMING_MAX_S.min(uptime_s + CLIENT_DELAY_S);
        self.until_s.store(until_s, Ordering::Relaxed);
    }

    fn is_active(&self, uptime_s: u64) -> bool {
        uptime_s < self.until_s.load(Ordering::Relaxed)
    }
}

impl Shared {
    /// Must be called with the served node list, at startup and whenever the engine has been given that list.
    pub(super) fn follow_forming(&self, nodes: &[Node]) {
        if self.settings.at_startup().cluster.dns_names.is_none() {
            return;
        }
        let is_missing =
            |node: &Node| node.ip().is_none() && !node.is_same_node(self.endpoint.node());
        if nodes.iter().any(is_missing) {
            self.replication
                .forming
                .extend(self.clock.uptime().as_secs());
        }
    }

    pub(super) fn is_forming(&self) -> bool {
        self.replication
            .forming
            .is_active(self.clock.uptime().as_secs())
    }

    pub(crate) fn count_premature(&self) {
        self.replication
            .forming
            .refused_count
            .fetch_add(1, Ordering::Relaxed);
    }

    /// The number of writes that have been refused, for as long as more may follow.
    pub(crate) fn premature_count(&self) -> Option<u64> {
        let count = self
            .replication
            .forming
            .refused_count
            .load(Ordering::Relaxed);
        self.is_forming().then_some(count)
    }

    /// Whether a request would store a replicated item where its client will not look once the cluster has formed.
    #[cold]
    pub(crate) fn is_premature(&self, request: &KeyRequest<'_>) -> bool {
        if !matches!(request.operation, Operation::Put(_)) || !self.is_forming() {
            return false;
        }
        let key = request.decoded_key();
        self.replication()
            .is_some_and(|it| it.engine.covers(&key) && it.engine.has_no_link_for(&key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_outlast_the_last_missing_node_but_are_bounded() {
        let forming = Forming::default();
        assert!(!forming.is_active(0));
        forming.extend(30);
        assert!(forming.is_active(119) && !forming.is_active(120));
        forming.extend(599);
        assert!(forming.is_active(599) && !forming.is_active(600));
    }
}
