//! The `larder_pair_*` metrics, which only the members of a pair (`--pair`) have.

use std::time::Duration;

use super::prometheus_text::{Page, series, series_of_each};
use crate::cluster::replication::{CopyState, PairRole, PairStatus};
use crate::session::stats::pair::PairReport;
use crate::session::stats::writer::StatValue;

/// The states that the link of a pair can have. The others belong to `--copies`.
const STATES: [CopyState; 4] = [
    CopyState::Current,
    CopyState::Filling,
    CopyState::OtherSettings,
    CopyState::Apart,
];

pub(super) fn write(page: &mut Page, report: &PairReport) {
    link(page, &report.status);
    routing(page, &report.status);
    let counters = &report.counters;
    series! { page;
        Gauge "larder_pair_replicas" "Replicas that this node holds for its peer." = report.replicas.count;
        Counter "larder_pair_replicas_evicted_total" "Replicas evicted to free memory." = report.replicas.evicted;
        Counter "larder_pair_skipped_total" "Values that could not be replicated." = report.skipped;
        Counter "larder_pair_lost_tombstones_total" "Deletions and flushes that the standby had no room to record, so that the primary discards its items and recovers them." = counters.lost_tombstones;
        Counter "larder_pair_overflows_total" "Times that the dirty set (the list of undelivered changes) overflowed, which costs a scan of the items." = counters.overflows;
        Counter "larder_pair_conflicts_total" "Items deleted because clients changed their key on both nodes." = counters.conflicts;
        Counter "larder_pair_resyncs_total" "Resyncs, in which the primary sends all items to the standby." = counters.resyncs;
    }
}

fn link(page: &mut Page, status: &PairStatus) {
    series_of_each! { page; "role" = role.name(), for role in PairRole::ALL;
        Gauge "larder_pair_role" "1 for the role of this node in its pair." = u8::from(role == status.member.role);
    }
    series_of_each! { page; "state" = state.name(), for state in STATES;
        Gauge "larder_pair_state" "1 for the label that matches the state of replication with the peer. current: in sync; filling: syncing or lagging; other-settings: the nodes disagree about --pair; apart: the peer is unreachable or refuses this node." = u8::from(state == status.link.state);
    }
    let own = status.own;
    let peer = status.peer.unwrap_or(own);
    series! { page;
        Gauge "larder_pair_lag_seconds" "Replication lag: the time since both nodes last had all of each other's changes." = seconds(status.link.behind);
        Gauge "larder_pair_waiting_changes" "Changed keys that the peer has not yet acknowledged." = status.link.waiting_count;
        Gauge "larder_pair_limit_differs" "1 if the peer has a different memory limit (-m) or item size limit (-I)." {
            limit = "memory" => u8::from(peer.memory_limit != own.memory_limit),
            limit = "item_size" => u8::from(peer.item_size_max != own.item_size_max),
        };
        Counter "larder_pair_sent_total" "Keys that the peer has acknowledged, including resyncs." = status.sent;
        Counter "larder_pair_received_total" "Keys received from the peer, including resyncs." = status.received;
    }
}

/// Writes the metrics that show where HAProxy sends clients, and whether it could fail over.
fn routing(page: &mut Page, status: &PairStatus) {
    series_of_each! { page; "role" = role.name(), for role in PairRole::ALL;
        Gauge "larder_pair_serving" "1 for the node that had the latest client request, as far as this node knows." = u8::from(status.serving() == Some(role));
    }
    series! { page;
        Gauge "larder_pair_health_check_age_seconds" "Time since the last request for /readyz on this node, or since startup. Kubernetes probes do not count." = seconds(status.own.unchecked_for);
        Gauge "larder_pair_primary_ready_seconds" "How long the primary has been ready and in contact with the standby; otherwise 0." = seconds(status.primary_ready_for.unwrap_or_default());
    }
    if let Some(unreported_for) = status.own.unreported_for {
        series! { page; Gauge "larder_pair_report_age_seconds" "Time since the last health check on this node that said which nodes HAProxy considers up, or since startup." = seconds(unreported_for); }
    }
    if let Some(idle_for) = status.own.idle_for {
        series! { page; Gauge "larder_pair_idle_seconds" "Time since the last client request for a key on this node. Absent until the first such request." = seconds(idle_for); }
    }
}

fn seconds(time: Duration) -> StatValue<'static> {
    StatValue::Micros(u64::try_from(time.as_micros()).unwrap_or(u64::MAX))
}
