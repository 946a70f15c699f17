//! Collects the write counts of the stripes a few times a second. They keep replicas from aging while clients use them,
//! and show whether a rule names the client library that is really in use. The same pass fits the histories of
//! deletions into the memory budget.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Replication;
use super::items::Items;
use super::routing::{LinkId, Role};
use super::topology::{Links, Topology};
use crate::Node;

const INTERVAL: Duration = Duration::from_millis(100);

/// Clients are assumed to fail back to a node within this time after its return.
const FAILBACK_TIME: Duration = Duration::from_mins(5);

/// The counts of a rule are halved when they exceed this many writes, so that they follow a change of the clients.
const WINDOW: u64 = 4000;

/// A rule counts as wrong from this many misplaced writes on, if they are at least this share of all.
const MISPLACED_COUNT_MIN: u64 = 20;
const MISPLACED_PERCENT_MIN: u64 = 2;

/// Misplaced writes look like a failover if this share of them is for keys that this node replicates for one peer.
const FAILOVER_PERCENT_MIN: u64 = 95;

/// Misplaced writes are forgotten once there have been none for this long, among enough writes to expect this many.
const CORRECTED_TIME: Duration = Duration::from_secs(30);
const CORRECTED_COUNT_MIN: u64 = 10;

/// The writes of clients on this node, for one rule.
#[derive(Clone, Debug, Default)]
pub(super) struct RuleWrites {
    pub(super) total: u64,
    /// Recent writes while all nodes were up, and those of them whose primary is another node.
    judged: u64,
    misplaced: u64,
    /// The misplaced writes for which this node is the failover node, by their primary.
    by_primary: HashMap<Node, u64>,
    /// The time of the latest misplaced write, and the number of writes since.
    misplaced_at: Duration,
    correct_since: u64,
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

    /// The peer from which clients seem to fail over, although it is up. A wrong hashing scheme would bring keys of all
    /// peers, and also keys that have another failover node.
    pub(super) fn failover_from(&self) -> Option<&Node> {
        self.misplaced_percent()?;
        let (primary, count) = self.by_primary.iter().max_by_key(|(_, count)| **count)?;
        (count * 100 >= self.misplaced * FAILOVER_PERCENT_MIN).then_some(primary)
    }

    fn judge<'n>(
        &mut self,
        count: u64,
        misplaced: u64,
        by_primary: impl Iterator<Item = (&'n Node, u64)>,
        now: Duration,
    ) {
        self.correct_since += count;
        if misplaced > 0 {
            self.misplaced_at = now;
            self.correct_since = 0;
        }
        let expected = self.correct_since.min(WINDOW) * self.misplaced / self.judged.max(1);
        if expected >= CORRECTED_COUNT_MIN && now >= self.misplaced_at + CORRECTED_TIME {
            self.judged = 0;
            self.misplaced = 0;
            self.by_primary.clear();
        }
        self.judged += count;
        self.misplaced += misplaced;
        for (primary, count) in by_primary.filter(|(_, count)| *count > 0) {
            *self.by_primary.entry(primary.clone()).or_default() += count;
        }
        while self.judged > WINDOW {
            self.judged /= 2;
            self.misplaced /= 2;
            self.by_primary.retain(|_, count| {
                *count /= 2;
                *count > 0
            });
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
                let peerings = links.routing.peerings().enumerate();
                let by_primary =
                    peerings
                        .filter(|(_, (of, _))| *of == rule)
                        .map(|(peering, (_, peer))| {
                            let role = Role::Replica;
                            (
                                &topology.nodes[peer],
                                by_link[LinkId { peering, role }.index()],
                            )
                        });
                writes.judge(by_rule[rule], misplaced[rule], by_primary, now);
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
