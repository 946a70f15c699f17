//! Collects the write counts of the stripes a few times a second. They keep replicas from aging while clients use them,
//! and show whether a rule names the client library that is really in use. The same pass fits the histories of
//! deletions into the memory budget.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Replication;
use super::items::Items;
use super::routing::{LinkId, Role};
use super::topology::{Links, Topology};

const INTERVAL: Duration = Duration::from_millis(100);

/// Clients are assumed to fail back to a node within this time after its return.
const FAILBACK_TIME: Duration = Duration::from_secs(300);

/// The counts of a rule are halved when they exceed this many writes, so that they follow a change of the clients.
const WINDOW: u64 = 4000;

/// A rule counts as wrong from this many misplaced writes on, if they are at least this share of all.
const MISPLACED_COUNT_MIN: u64 = 20;
const MISPLACED_PERCENT_MIN: u64 = 2;

/// The writes of clients on this node, for one rule.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RuleWrites {
    pub(super) total: u64,
    /// Recent writes while all nodes were up, and those of them whose primary is another node.
    judged: u64,
    misplaced: u64,
    /// Until this time, a failover explains writes of other nodes' keys.
    excused_until: Duration,
}

impl RuleWrites {
    /// The share of writes that arrive although this node is not their primary, if that is more than chance.
    pub(super) fn misplaced_percent(&self) -> Option<u8> {
        let percent = self.misplaced * 100 / self.judged.max(1);
        let is_wrong = self.misplaced >= MISPLACED_COUNT_MIN && percent >= MISPLACED_PERCENT_MIN;
        u8::try_from(percent).ok().filter(|_| is_wrong)
    }

    fn judge(&mut self, count: u64, misplaced: u64) {
        self.judged += count;
        self.misplaced += misplaced;
        while self.judged > WINDOW {
            self.judged /= 2;
            self.misplaced /= 2;
        }
    }
}

#[derive(Debug)]
pub(super) struct Survey {
    due_at: Duration,
    pub(super) rules: Vec<RuleWrites>,
}

impl Survey {
    pub(super) fn new(rule_count: usize) -> Self {
        Self {
            due_at: Duration::ZERO,
            rules: vec![RuleWrites::default(); rule_count],
        }
    }
}

impl<C: Clone + Default + Eq> Replication<C> {
    pub(super) fn survey(&self, topology: &Topology<C>, items: &dyn Items<Cursor = C>) {
        let now = items.now();
        let mut survey = self.survey.lock();
        if now < survey.due_at {
            return;
        }
        survey.due_at = now + INTERVAL;
        let peering_count = topology
            .links
            .as_ref()
            .map_or(0, |links| links.peerings.len());
        let mut by_rule = vec![0; survey.rules.len()];
        let mut by_link = vec![0; 2 * peering_count];
        let mut dirty_memory = 0;
        for mut stripe in self.stripes.each() {
            dirty_memory += stripe.memory();
            for (sum, count) in by_rule.iter_mut().zip(&mut stripe.write_counts) {
                *sum += std::mem::take(count);
            }
            for (sum, set) in by_link.iter_mut().zip(&mut stripe.sets) {
                *sum += std::mem::take(&mut set.write_count);
            }
        }
        let mut misplaced = by_rule.clone();
        for (writes, count) in survey.rules.iter_mut().zip(&by_rule) {
            writes.total += count;
        }
        let Some(links) = &topology.links else {
            return;
        };
        self.shrink_histories(links, dirty_memory);
        for (peering, (rule, _)) in links.routing.peerings().enumerate() {
            let count = |role| by_link[LinkId { peering, role }.index()];
            misplaced[rule] = misplaced[rule].saturating_sub(count(Role::Primary));
            let is_failover =
                self.maintain_replica(links, peering, count(Role::Replica) > 0, items);
            if is_failover || topology.pause.is_some() && by_rule[rule] > 0 {
                survey.rules[rule].excused_until = now + FAILBACK_TIME;
            }
        }
        for (rule, writes) in survey.rules.iter_mut().enumerate() {
            // The counts of the first survey may be from the time without links.
            if now >= writes.excused_until && now > links.began + INTERVAL {
                writes.judge(by_rule[rule], misplaced[rule]);
            }
        }
    }

    /// Divides the memory that the dirty sets leave among the histories that are in use.
    fn shrink_histories(&self, links: &Links<C>, dirty_memory: usize) {
        let left = self
            .limits
            .shared_memory(self.rules().len())
            .saturating_sub(dirty_memory);
        let replicas = || links.peerings.iter().map(|peering| peering.replica.lock());
        let used_count = replicas().filter(|it| it.history.memory() > 0).count();
        let share = left.min(self.limits.role_memory(1)) / used_count.max(1);
        for mut replica in replicas() {
            replica.history.shrink_to(share);
        }
    }

    /// Returns true if clients may have a reason to use this node in place of the peer.
    fn maintain_replica(
        &self,
        links: &Links<C>,
        number: usize,
        was_written: bool,
        items: &dyn Items<Cursor = C>,
    ) -> bool {
        let peering = &links.peerings[number];
        let cx = links.context(self, number, Role::Replica, items);
        let is_live = peering.has_live_primary(&self.limits, cx.now);
        // A peer that started after this node can have finished its initial sync before this node first reaches it.
        let was_reached = peering.primary.lock().answered_at.is_some();
        let mut replica = peering.replica.lock();
        if peering.was_read.swap(false, Ordering::Relaxed) || was_written {
            replica.note_use(cx.now);
        }
        replica.maintain(&cx);
        let overdue = replica.take_overdue_flushes(cx.now);
        if !overdue.is_empty() {
            // The flushes of a standby concern the keys of the opposite link.
            let role = if cx.has_keys() {
                Role::Replica
            } else {
                Role::Primary
            };
            links
                .context(self, number, role, items)
                .flush_for_peer(overdue);
            // If the peer has replaced a flush meanwhile, a resync brings the items back.
            replica.abandon_session();
        }
        !is_live && (was_written || replica.is_full && was_reached)
    }
}
