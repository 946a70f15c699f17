//! Log messages about a pair (`--pair`): settings that differ, a lost primary, and which node the clients use.
//! The warnings about items that were discarded after an outage also apply to `--copies`.

use std::time::Duration;

use log::Level;

use crate::cluster::replication::{CopyState, Counters, MemberStatus, PairRole, PairStatus};
use crate::config::value::show_bytes;
use crate::session::Shared;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A standby whose primary has been unreachable for this long warns against a restart. A restart takes less time.
const PRIMARY_LOST_AFTER: Duration = Duration::from_mins(1);

/// A node counts as serving for this long after a client request. It exceeds [`CHECK_INTERVAL`], so that no request is
/// overlooked.
const ACTIVE_FOR: Duration = Duration::from_millis(1500);

/// The settings that should be equal on both nodes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Sizes {
    memory_limit: u64,
    item_size_max: u32,
}

impl Sizes {
    /// Returns `None` for the empty status that a node sends just after its startup.
    fn of(status: MemberStatus) -> Option<Self> {
        (status.memory_limit > 0).then_some(Self {
            memory_limit: status.memory_limit,
            item_size_max: status.item_size_max,
        })
    }
}

/// Remembers what has been logged, so that each condition is logged once.
#[derive(Default)]
pub(super) struct PairLog {
    next_check: Duration,
    /// Those of this node and of the peer, when they were last compared.
    sizes: Option<(Sizes, Sizes)>,
    was_refused: bool,
    primary_lost_at: Option<Duration>,
    has_warned_of_restart: bool,
    serving: Option<PairRole>,
    counters: Counters,
}

impl PairLog {
    /// Logs what has changed. May be called at any rate. Without `--pair`, only discarded items are logged.
    pub(super) fn update(&mut self, shared: &Shared) {
        let now = shared.clock.uptime();
        if now < self.next_check {
            return;
        }
        self.next_check = now + CHECK_INTERVAL;
        if let Some(replication) = shared.replication() {
            let counters = replication.engine.counters();
            if counters.discards_after_loss > self.counters.discards_after_loss {
                log::warn!(
                    "replication: discarding items and recovering them from their replicas, because the failover node \
                     could not record all changes of an outage"
                );
            }
            if counters.discards_after_change > self.counters.discards_after_change {
                log::warn!(
                    "replication: discarding items, because clients have flushed them or changed many of them in a \
                     failover that its node can no longer deliver"
                );
            }
            for warning in self.check_drops(counters) {
                log::warn!("pair: {warning}");
            }
        }
        let Some(status) = shared.pair_status() else {
            return;
        };
        let replica_count = shared.store.replica_stats().count;
        for (level, message) in self.observe(&status, replica_count, now) {
            log::log!(level, "pair: {message}");
        }
    }

    fn observe(
        &mut self,
        status: &PairStatus,
        replica_count: u64,
        now: Duration,
    ) -> Vec<(Level, String)> {
        let mut warnings = self.compare_sizes(status);
        warnings.extend(self.check_refusal(status));
        warnings.extend(self.check_primary(status, replica_count, now));
        let warnings = warnings.into_iter().map(|text| (Level::Warn, text));
        let moved = self.follow_clients(status).map(|text| (Level::Info, text));
        warnings.chain(moved).collect()
    }

    /// Reports the items that this node has dropped because they were stale.
    fn check_drops(&mut self, counters: Counters) -> Vec<&'static str> {
        let before = std::mem::replace(&mut self.counters, counters);
        let mut warnings = Vec::new();
        if counters.discarded_files > before.discarded_files {
            warnings.push(
                "discarding the loaded items, because the standby has newer ones; to restore a snapshot, stop the \
                 standby before you start the primary",
            );
        }
        if counters.dropped_copies > before.dropped_copies {
            warnings.push(
                "dropping the replicas, because the primary has been serving for ten seconds without replicating; \
                 there is no failover until the link is repaired",
            );
        }
        warnings
    }

    fn compare_sizes(&mut self, status: &PairStatus) -> Vec<String> {
        let mut warnings = Vec::new();
        let Some((own, peer)) = Sizes::of(status.own).zip(status.peer.and_then(Sizes::of)) else {
            return warnings;
        };
        if self.sizes.replace((own, peer)) == Some((own, peer)) {
            return warnings;
        }
        if own.memory_limit != peer.memory_limit {
            warnings.push(format!(
                "the nodes have different memory limits (-m), so the smaller one may lack items after a failover  \
                 memory_mb={} peer_memory_mb={}",
                own.memory_limit >> 20,
                peer.memory_limit >> 20
            ));
        }
        if own.item_size_max != peer.item_size_max {
            warnings.push(format!(
                "the nodes have different item size limits (-I), so only one of them accepts the largest values  \
                 item_size={} peer_item_size={}",
                show_bytes(own.item_size_max.into()),
                show_bytes(peer.item_size_max.into())
            ));
        }
        warnings
    }

    fn check_refusal(&mut self, status: &PairStatus) -> Option<String> {
        let is_refused = status.link.state == CopyState::OtherSettings;
        let was_refused = std::mem::replace(&mut self.was_refused, is_refused);
        (is_refused && !was_refused).then(|| {
            format!(
                "the other node refuses to replicate; both need the same --pair, including the ports, and must take \
                 different roles. A new standby also refuses if it has more items than the primary  \
                 role={} peer={}",
                status.member.role.name(),
                status.member.peer().address()
            )
        })
    }

    fn check_primary(
        &mut self,
        status: &PairStatus,
        replica_count: u64,
        now: Duration,
    ) -> Option<String> {
        if !has_lost_primary(status) || status.is_peer_reported_up {
            self.primary_lost_at = None;
            self.has_warned_of_restart = false;
            return None;
        }
        let lost_at = *self.primary_lost_at.get_or_insert(now);
        if self.has_warned_of_restart || replica_count == 0 || now < lost_at + PRIMARY_LOST_AFTER {
            return None;
        }
        self.has_warned_of_restart = true;
        Some(format!(
            "the primary has been unreachable for a minute, and a restart of this node would drop its replicas; if the \
             primary is gone for good, run `larder dump` here first, or with persistence `larder cluster promote`  \
             replicas={replica_count}"
        ))
    }

    /// Reports nothing while both nodes get requests, so that a probe of the idle node cannot flood the log.
    fn follow_clients(&mut self, status: &PairStatus) -> Option<String> {
        let is_active = |role| {
            let idle_for = status.status_of(role).and_then(|node| node.idle_for);
            idle_for.is_some_and(|time| time < ACTIVE_FOR)
        };
        let serving = match (is_active(PairRole::Primary), is_active(PairRole::Standby)) {
            (true, false) => PairRole::Primary,
            (false, true) => PairRole::Standby,
            _ => return None,
        };
        let before = self.serving.replace(serving).unwrap_or(PairRole::Primary);
        (serving != before).then(|| format!("clients have moved to the {}", serving.name()))
    }
}

/// Warns if this node is a standby that is about to drop replicas for which no primary has the originals.
pub(super) fn warn_of_dropped_replicas(shared: &Shared) {
    if !shared.pair_status().as_ref().is_some_and(has_lost_primary) {
        return;
    }
    let replica_count = shared.store.replica_stats().count;
    if replica_count > 0 {
        log::warn!(
            "pair: dropping the replicas of an unreachable primary; to keep them, run `larder dump` before a restart, \
             or with persistence `larder cluster promote`  replicas={replica_count}"
        );
    }
}

fn has_lost_primary(status: &PairStatus) -> bool {
    // The status of the peer outlives it by a few seconds, whereas a failed heartbeat shows at once.
    status.member.role == PairRole::Standby
        && (status.peer.is_none() || status.link.state == CopyState::Apart)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::replication::{AdminReach, CopyStatus, PairMember};

    const NODE: MemberStatus = MemberStatus {
        memory_limit: 64 << 20,
        item_size_max: 1 << 20,
        admin: AdminReach::Network,
        idle_for: None,
        unchecked_for: Duration::ZERO,
        skipped: 0,
        lost_tombstones: 0,
        unreported_for: None,
        item_count: None,
    };

    fn healthy_standby() -> PairStatus {
        PairStatus {
            member: PairMember {
                primary: "a||1".parse().unwrap(),
                standby: "b||1".parse().unwrap(),
                role: PairRole::Standby,
            },
            link: CopyStatus {
                state: CopyState::Current,
                behind: Duration::ZERO,
                waiting_count: 0,
            },
            own: NODE,
            peer: Some(NODE),
            is_overflowed: false,
            is_peer_reported_up: false,
            contact_for: None,
            primary_ready_for: None,
            sent: 0,
            received: 0,
        }
    }

    /// The messages of a node with seven replicas, one per line.
    fn logged(log: &mut PairLog, status: &PairStatus, now_s: u64) -> String {
        let messages = log.observe(status, 7, Duration::from_secs(now_s));
        messages.into_iter().map(|(_, text)| text + "\n").collect()
    }

    #[test]
    fn different_sizes_are_logged_once_even_if_the_peer_reconnects() {
        let mut log = PairLog::default();
        let mut status = healthy_standby();
        status.peer = Some(MemberStatus::default());
        assert_eq!(logged(&mut log, &status, 0), "");
        let smaller = MemberStatus {
            memory_limit: 32 << 20,
            item_size_max: 512 << 10,
            ..NODE
        };
        status.peer = Some(smaller);
        let text = logged(&mut log, &status, 1);
        assert!(text.contains("memory_mb=64 peer_memory_mb=32"), "{text}");
        assert!(text.contains("item_size=1m peer_item_size=512k"), "{text}");
        for peer in [Some(smaller), None, Some(smaller), Some(NODE)] {
            status.peer = peer;
            assert_eq!(logged(&mut log, &status, 2), "");
        }
    }

    #[test]
    fn each_drop_of_stale_items_is_logged_once() {
        let mut log = PairLog::default();
        let mut counters = Counters::default();
        assert_eq!(log.check_drops(counters), [""; 0]);
        counters.discarded_files = 1;
        assert!(
            log.check_drops(counters)
                .concat()
                .starts_with("discarding the loaded items")
        );
        counters.dropped_copies = 1;
        assert!(
            log.check_drops(counters)
                .concat()
                .starts_with("dropping the replicas")
        );
        assert_eq!(log.check_drops(counters), [""; 0]);
    }

    #[test]
    fn a_refusal_is_logged_once() {
        let mut log = PairLog::default();
        let mut status = healthy_standby();
        status.link.state = CopyState::OtherSettings;
        assert!(logged(&mut log, &status, 0).contains("the same --pair"));
        assert_eq!(logged(&mut log, &status, 1), "");
    }

    #[test]
    fn a_standby_suggests_a_promotion_once_per_long_outage() {
        let mut log = PairLog::default();
        let mut alone = healthy_standby();
        alone.peer = None;
        for start_s in [0, 1000] {
            assert_eq!(logged(&mut log, &alone, start_s), "");
            assert_eq!(logged(&mut log, &alone, start_s + 59), "");
            let text = logged(&mut log, &alone, start_s + 60);
            assert!(text.contains("`larder cluster promote`") && text.contains("replicas=7"));
            assert_eq!(logged(&mut log, &alone, start_s + 200), "");
            assert_eq!(logged(&mut log, &healthy_standby(), start_s + 201), "");
        }
        alone.member.role = PairRole::Primary;
        for now_s in [2000, 3000] {
            assert_eq!(logged(&mut log, &alone, now_s), "");
        }
    }

    #[test]
    fn clients_have_moved_once_only_the_other_node_gets_requests() {
        let mut log = PairLog::default();
        for (primary_idle_s, standby_idle_s, expected) in [
            (0, 9, ""),
            (1, 0, ""),
            (2, 0, "clients have moved to the standby\n"),
            (3, 0, ""),
            (5, 9, ""),
            (0, 9, "clients have moved to the primary\n"),
        ] {
            let idle_for = |seconds| MemberStatus {
                idle_for: Some(Duration::from_secs(seconds)),
                ..NODE
            };
            let mut status = healthy_standby();
            status.peer = Some(idle_for(primary_idle_s));
            status.own = idle_for(standby_idle_s);
            assert_eq!(logged(&mut log, &status, 0), expected);
        }
    }
}
