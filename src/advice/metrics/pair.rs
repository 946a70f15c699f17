//! The input of the `pair` check, parsed from `stats cluster`.
//!
//! The nodes are identified by their roles, not as this node and its peer, so that both give the same diagnosis.

use std::time::Duration;

use crate::cluster::replication::{AdminReach, CopyState, PairRole};
use crate::report::figures::{Report, ReportRow};

#[derive(Clone, Debug)]
pub(crate) struct PairMetrics {
    /// The role of the node that has reported these metrics.
    pub(crate) role: PairRole,
    /// The address of the other node.
    pub(crate) peer: String,
    /// `None` for a state that this release does not know.
    pub(crate) state: Option<CopyState>,
    pub(crate) lag: Duration,
    pub(crate) pending_changes: u64,
    pub(crate) error: Option<String>,
    /// HAProxy has just reported that the peer is up.
    pub(crate) is_peer_reported_up: bool,
    /// How long the nodes have been in uninterrupted contact.
    pub(crate) contact_s: Option<u64>,
    /// For how much of that time the primary has been ready.
    pub(crate) primary_ready_s: Option<u64>,
    /// How long the standby has held far fewer items than the primary, although replication is current.
    pub(crate) shortfall_s: Option<u64>,
    /// The reporting node keeps its own items across a restart.
    pub(crate) is_persistent: bool,
    /// A node's metrics are missing while it is unreachable.
    pub(crate) primary: Option<MemberMetrics>,
    pub(crate) standby: Option<MemberMetrics>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberMetrics {
    /// Seconds since the last client request for a key, if there has been one.
    pub(crate) idle_s: Option<u64>,
    /// Seconds since the last health check, or since startup.
    pub(crate) unchecked_s: u64,
    /// The same for health checks with a report. Release 0.6.0 does not know reports.
    pub(crate) unreported_s: Option<u64>,
    pub(crate) admin: AdminReach,
    /// 0 for release 0.6.0.
    pub(crate) item_count: u64,
    pub(crate) memory_limit: u64,
    pub(crate) item_size_max: u64,
    pub(crate) skipped: u64,
    pub(crate) lost_tombstones: u64,
}

impl PairMetrics {
    /// Returns `None` unless the server belongs to a pair.
    pub(super) fn read(report: &Report) -> Option<Self> {
        let role = report.get("pair_role")?;
        let state = report.word("pair_state");
        let members = report.rows("member");
        let member = |role: PairRole| {
            let row = members.iter().find(|row| row.id == role.name())?;
            MemberMetrics::read(row)
        };
        Some(Self {
            role: PairRole::ALL.into_iter().find(|it| it.name() == role)?,
            peer: report.word("pair_peer").to_owned(),
            state: CopyState::ALL.into_iter().find(|it| it.name() == state),
            lag: Duration::from_micros(report.number("pair_lag_us")),
            pending_changes: report.number("pair_waiting"),
            error: report.get("pair_error").map(str::to_owned),
            is_peer_reported_up: report.word("pair_peer_reported_up") == "yes",
            contact_s: report.word("pair_contact_s").parse().ok(),
            primary_ready_s: report.word("pair_primary_ready_s").parse().ok(),
            shortfall_s: report.word("pair_shortfall_s").parse().ok(),
            is_persistent: report
                .get("pair_persistence")
                .is_some_and(|it| it != "none"),
            primary: member(PairRole::Primary),
            standby: member(PairRole::Standby),
        })
    }

    /// Adds up a counter over the nodes that are reachable.
    pub(crate) fn total(&self, counter: fn(&MemberMetrics) -> u64) -> u64 {
        let members = self.primary.iter().chain(&self.standby);
        members.map(counter).fold(0, u64::saturating_add)
    }
}

impl MemberMetrics {
    fn read(row: &ReportRow<'_>) -> Option<Self> {
        let number = |name| row.get(name)?.parse::<u64>().ok();
        Some(Self {
            idle_s: number("idle_s"),
            unchecked_s: number("unchecked_s")?,
            unreported_s: number("unreported_s"),
            admin: match row.get("admin_reach")? {
                "none" => AdminReach::None,
                "loopback" => AdminReach::Loopback,
                _ => AdminReach::Network,
            },
            item_count: number("curr_items").unwrap_or(0),
            memory_limit: number("limit_maxbytes")?,
            item_size_max: number("item_size_max")?,
            skipped: number("skipped")?,
            lost_tombstones: number("lost_tombstones")?,
        })
    }
}
