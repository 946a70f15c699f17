//! The part of `stats cluster` that describes a primary and its standby (`--pair`).
//!
//! The `pair_` fields are this node's view. The `member` list has a row for each node, with the status that the nodes
//! exchange, so that `larder doctor` can diagnose the pair from either of them.

use crate::cluster::Node;
use crate::cluster::replication::{Counters, PairRole, PairStatus};
use crate::config::Config;
use crate::diagnosis::metrics::pair::{MemberMetrics, MemberNode, PairMetrics};
use crate::session::Shared;
use crate::session::stats::replication::error_of;
use crate::store::ReplicaStats;

pub(crate) struct PairReport {
    pub(crate) status: PairStatus,
    /// Why the last request to the peer failed.
    pub(crate) error: Option<String>,
    pub(crate) replicas: ReplicaStats,
    pub(crate) counters: Counters,
    pub(crate) skipped: u64,
    persistence: &'static str,
    /// For how long the standby has held far fewer items than the primary.
    shortfall_s: Option<u32>,
}

impl PairReport {
    /// Returns `None` without `--pair`.
    pub(crate) fn take(shared: &Shared) -> Option<Self> {
        let status = shared.pair_status()?;
        let replication = shared.replication()?;
        let error = error_of(&replication.errors.lock(), status.member.peer());
        let now_s = shared.clock.now().uptime_s;
        let shortfall_s = shared.collector.lock().shortfall.duration_s(&status, now_s);
        Some(Self {
            shortfall_s,
            status,
            error,
            replicas: shared.store.replica_stats(),
            counters: replication.engine.counters(),
            skipped: replication.skipped_count(),
            persistence: persistence(shared.settings.at_startup()),
        })
    }

    pub(crate) fn table(&self) -> PairMetrics {
        let status = &self.status;
        let PairStatus { member, link, .. } = status;
        PairMetrics {
            nodes: [&member.primary, &member.standby].map(address).join(","),
            role: member.role,
            peer: address(member.peer()),
            state: Some(link.state),
            lag: link.behind,
            pending_changes: link.waiting_count as u64,
            is_overflowed: status.is_overflowed,
            serving: status.serving().map_or("none", PairRole::name).to_owned(),
            error: self.error.clone(),
            is_peer_reported_up: status.is_peer_reported_up,
            contact_s: status.contact_for.map(|time| time.as_secs()),
            primary_ready_s: status.primary_ready_for.map(|time| time.as_secs()),
            shortfall_s: self.shortfall_s.map(u64::from),
            persistence: self.persistence.to_owned(),
            replicas: self.replicas.count,
            replicas_evicted: self.replicas.evicted,
            sent: status.sent,
            received: status.received,
            overflows: self.counters.overflows,
            conflicts: self.counters.conflicts,
            resyncs: self.counters.resyncs,
            primary_node: self.node(&member.primary, PairRole::Primary),
            primary: self.member(PairRole::Primary),
            standby_node: self.node(&member.standby, PairRole::Standby),
            standby: self.member(PairRole::Standby),
        }
    }

    fn node(&self, node: &Node, role: PairRole) -> MemberNode {
        let link = (role != self.status.member.role).then_some(self.status.link);
        MemberNode {
            name: node.name().to_owned(),
            port: node.port(),
            state: link.map_or("self", |link| link.state.name()).to_owned(),
            lag: link.map(|link| link.behind),
            waiting: link.map(|link| link.waiting_count as u64),
        }
    }

    fn member(&self, role: PairRole) -> Option<MemberMetrics> {
        let status = self.status.status_of(role)?;
        Some(MemberMetrics {
            serving: self.status.serving() == Some(role),
            idle_s: status.idle_for.map(|time| time.as_secs()),
            unchecked_s: status.unchecked_for.as_secs(),
            unreported_s: status.unreported_for.map(|time| time.as_secs()),
            admin: status.admin,
            item_count: status.item_count,
            memory_limit: status.memory_limit,
            item_size_max: status.item_size_max.into(),
            skipped: status.skipped,
            lost_tombstones: status.lost_tombstones,
        })
    }
}

/// Names the option that keeps this node's items across a restart.
fn persistence(config: &Config) -> &'static str {
    if config.keep_memory {
        "keep-memory"
    } else if config.memory_file.is_some() {
        "memory-file"
    } else if config.snapshot_file.is_some() {
        "snapshot"
    } else {
        "none"
    }
}

fn address(node: &Node) -> String {
    format!("{}:{}", node.name(), node.port())
}
