//! The node's place in a pair (`--pair`), and the observations that it shares with its peer.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::state::NodeReplication;
use crate::cluster::replication::{
    AdminReach, MemberStatus, PairMember, PairStatus, PromoteError, Promotion, Report, ScanStep,
};
use crate::config::admin::AdminListen;
use crate::session::Shared;
use crate::stats::Counters;
use crate::store::ScanCursor;

/// Counting the items locks every shard, so it is done only this often.
const ITEM_COUNT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct PairSlot {
    member: OnceLock<PairMember>,
    /// The uptime at the last health check, in milliseconds.
    checked_at_ms: AtomicU64,
    /// The same for the last one with a report.
    reported_at_ms: AtomicU64,
    traffic: Mutex<Traffic>,
    /// The number of items, and when it was taken.
    item_count: Mutex<Option<(u64, Duration)>>,
}

/// Detects client requests by sampling the counters of the workers, so that requests cost nothing extra.
#[derive(Default)]
struct Traffic {
    request_count: u64,
    seen_at: Option<Duration>,
}

/// The number of client requests for keys. Messages of the peer and commands such as `stats` do not count.
fn key_request_count(counters: &Counters) -> u64 {
    let counts = [
        &counters.cmd_get,
        &counters.cmd_set,
        &counters.cmd_touch,
        &counters.delete_hits,
        &counters.delete_misses,
        &counters.incr_hits,
        &counters.incr_misses,
        &counters.decr_hits,
        &counters.decr_misses,
    ];
    counts.iter().map(|count| count.get()).sum()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Shared {
    /// Makes this node a member of a pair. Must be called before [`Self::start_replication`].
    pub(crate) fn join_pair(&self, member: PairMember) {
        self.replication.pair.member.get_or_init(|| member);
    }

    pub(crate) fn pair(&self) -> Option<&PairMember> {
        self.replication.pair.member.get()
    }

    /// Records that a load balancer has asked whether this node is ready. Returns false if a check with this report
    /// must fail in any case.
    pub(crate) fn note_health_check(&self, report: Option<Report>) -> bool {
        let slot = &self.replication.pair;
        let now = self.clock.uptime();
        slot.checked_at_ms.store(millis(now), Ordering::Relaxed);
        let Some(report) = report else {
            return true;
        };
        slot.reported_at_ms.store(millis(now), Ordering::Relaxed);
        self.replication()
            .is_none_or(|it| it.engine.take_report(report, now))
    }

    /// Returns `None` unless this node belongs to a pair, and replication has started.
    pub(crate) fn pair_status(&self) -> Option<PairStatus> {
        self.replication()?.engine.pair_status(self.clock.uptime())
    }

    pub(super) fn is_persistent(&self) -> bool {
        let config = self.settings.at_startup();
        config.keep_memory || config.memory_file.is_some() || config.snapshot_file.is_some()
    }

    /// Begins to turn the replicas of a standby into ordinary items. Call [`Self::promote_step`] until it is done.
    pub(crate) fn begin_promotion(&self) -> Result<Promotion<ScanCursor>, PromoteError> {
        let replication = self.replication().ok_or(PromoteError::NotStandby)?;
        replication
            .engine
            .begin_promotion(self.is_persistent(), self.clock.uptime())
    }

    pub(crate) fn promote_step(&self, promotion: &mut Promotion<ScanCursor>) -> ScanStep {
        let step = |it: &NodeReplication| it.engine.promote_step(promotion, self);
        self.replication().map_or(ScanStep::Done, step)
    }

    /// Gives the engine the current status of this node. The first call starts the wait for a health check.
    pub(super) fn publish_member_status(&self, replication: &NodeReplication) {
        if self.pair().is_none() {
            return;
        }
        let slot = &self.replication.pair;
        let now = self.clock.uptime();
        let age = |at_ms: &AtomicU64| {
            let _ = at_ms.compare_exchange(0, millis(now), Ordering::Relaxed, Ordering::Relaxed);
            now.saturating_sub(Duration::from_millis(at_ms.load(Ordering::Relaxed)))
        };
        let mut item_count = slot.item_count.lock();
        item_count.take_if(|(_, counted_at)| now >= *counted_at + ITEM_COUNT_INTERVAL);
        let (item_count, _) = *item_count.get_or_insert_with(|| (self.store.item_count(), now));
        let workers = self.registry.workers().iter();
        let request_count = workers.map(|counters| key_request_count(counters)).sum();
        let mut traffic = slot.traffic.lock();
        // `stats reset` lowers the count.
        if request_count > std::mem::replace(&mut traffic.request_count, request_count) {
            traffic.seen_at = Some(now);
        }
        let admin = match &self.settings.at_startup().admin {
            AdminListen::Off => AdminReach::None,
            admin if admin.is_local() => AdminReach::Loopback,
            _ => AdminReach::Network,
        };
        replication.engine.set_member_status(MemberStatus {
            memory_limit: self.store.memory_limit(),
            item_size_max: self.store.item_size_max(),
            admin,
            idle_for: traffic.seen_at.map(|time| now.saturating_sub(time)),
            unchecked_for: age(&slot.checked_at_ms),
            unreported_for: Some(age(&slot.reported_at_ms)),
            item_count: Some(item_count),
            skipped: replication.skipped_count(),
            lost_tombstones: replication.engine.counters().lost_tombstones,
        });
    }
}
