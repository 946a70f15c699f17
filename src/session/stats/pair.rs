//! The part of `stats cluster` that describes a primary and its standby (`--pair`).
//!
//! The `pair_` fields are this node's view. The `member` list has a row for each node, with the status that the nodes
//! exchange, so that `larder doctor` can diagnose the pair from either of them.

use std::time::Duration;

use crate::cluster::Node;
use crate::cluster::replication::{AdminReach, Counters, MemberStatus, PairRole, PairStatus};
use crate::config::Config;
use crate::session::Shared;
use crate::session::stats::replication::error_of;
use crate::session::stats::writer::{StatsWriter, yes_no};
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
        Some(Self {
            shortfall_s: shared.standby_shortfall.lock().update(&status, now_s),
            status,
            error,
            replicas: shared.store.replica_stats(),
            counters: replication.engine.counters(),
            skipped: replication.skipped_count(),
            persistence: persistence(&shared.start_config),
        })
    }

    pub(crate) fn write(&self, out: &mut StatsWriter<'_>) {
        let PairStatus { member, link, .. } = &self.status;
        let nodes = [&member.primary, &member.standby].map(address);
        out.add("pair", nodes.join(",").as_str());
        out.add("pair_role", member.role.name());
        out.add("pair_peer", address(member.peer()).as_str());
        out.add("pair_state", link.state.name());
        out.add("pair_lag_us", micros(link.behind));
        out.add("pair_waiting", link.waiting_count);
        let serving = self.status.serving();
        out.add("pair_serving", serving.map_or("none", PairRole::name));
        if let Some(error) = &self.error {
            out.add("pair_error", error.as_str());
        }
        out.add(
            "pair_peer_reported_up",
            yes_no(self.status.is_peer_reported_up),
        );
        if let Some(time) = self.status.contact_for {
            out.add("pair_contact_s", time.as_secs());
        }
        if let Some(time) = self.status.primary_ready_for {
            out.add("pair_primary_ready_s", time.as_secs());
        }
        if let Some(seconds) = self.shortfall_s {
            out.add("pair_shortfall_s", seconds);
        }
        out.add("pair_persistence", self.persistence);
        out.add("pair_replicas", self.replicas.count);
        out.add("pair_replicas_evicted", self.replicas.evicted);
        out.add("pair_sent", self.status.sent);
        out.add("pair_received", self.status.received);
        out.add("pair_overflows", self.counters.overflows);
        out.add("pair_conflicts", self.counters.conflicts);
        out.add("pair_resyncs", self.counters.resyncs);
        for role in PairRole::ALL {
            self.write_member(role, &mut out.row("member", role.name()));
        }
    }

    fn write_member(&self, role: PairRole, out: &mut StatsWriter<'_>) {
        let PairStatus { member, link, .. } = &self.status;
        let node = match role {
            PairRole::Primary => &member.primary,
            PairRole::Standby => &member.standby,
        };
        out.add("name", node.name());
        out.add("port", node.port());
        if role == member.role {
            out.add("state", "self");
        } else {
            out.add("state", link.state.name());
            out.add("lag_us", micros(link.behind));
            out.add("waiting", link.waiting_count);
        }
        if let Some(status) = self.status.status_of(role) {
            out.add("serving", yes_no(self.status.serving() == Some(role)));
            write_member_status(&status, out);
        }
    }
}

fn write_member_status(status: &MemberStatus, out: &mut StatsWriter<'_>) {
    if let Some(time) = status.idle_for {
        out.add("idle_s", time.as_secs());
    }
    out.add("unchecked_s", status.unchecked_for.as_secs());
    if let Some(time) = status.unreported_for {
        out.add("unreported_s", time.as_secs());
    }
    let reach = match status.admin {
        AdminReach::None => "none",
        AdminReach::Loopback => "loopback",
        AdminReach::Network => "network",
    };
    out.add("admin_reach", reach);
    if let Some(count) = status.item_count {
        out.add("curr_items", count);
    }
    out.add("limit_maxbytes", status.memory_limit);
    out.add("item_size_max", status.item_size_max);
    out.add("skipped", status.skipped);
    out.add("lost_tombstones", status.lost_tombstones);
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

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
