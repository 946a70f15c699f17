//! When a node that is shutting down may close its listeners, and when it may exit.
//!
//! The node keeps serving until [`Replication::may_stop`], and then keeps its links until
//! [`Replication::is_delivered`]. Neither waits for a peer that cannot be reached.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Replication;
use super::link::primary::Contact;
use super::policy::{ModeRule, Safeguard};
use super::routing::{LinkId, Role};
use super::topology::Peering;

impl<C: Clone + Default + Eq> Replication<C> {
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    pub fn begin_shutdown(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        let topology = self.topology.read();
        for peering in topology.links.iter().flat_map(|links| &links.peerings) {
            peering.primary.lock().begin_shutdown();
            peering.replica.lock().outbox.begin_shutdown();
        }
    }

    /// Whether the reachable peers have everything that this node had at [`Self::begin_shutdown`].
    pub fn may_stop(&self, now: Duration) -> bool {
        let waits_for_resyncs = !self.policy.test_omits(Safeguard::ReadyAndStop);
        let has_clients = self
            .pair
            .as_ref()
            .is_some_and(|pair| pair.awaits_load_balancer(now));
        if has_clients && self.policy.has(ModeRule::PairLingers) {
            return false;
        }
        self.all_peerings(|number, peering| {
            let link = |role| LinkId {
                peering: number,
                role,
            };
            let primary = peering.primary.lock();
            // This peer takes nothing from this process.
            if primary.is_denied() {
                return true;
            }
            if waits_for_resyncs && !primary.has_checked_contact() {
                return false;
            }
            // The primary of a pair reconnects on its own schedule, and only its requests fetch the standby's changes.
            if self.policy.has(ModeRule::PairReconnects)
                && primary.has_reconnected_within(self.limits.silence, now)
            {
                return false;
            }
            let is_answering = primary.contact == Contact::Connected;
            let is_primary_done = if waits_for_resyncs {
                primary.may_stop(&self.stripes, link(Role::Primary))
            } else {
                self.stripes.key_count(link(Role::Primary)) == 0
            };
            drop(primary);
            let replica = peering.replica.lock();
            let is_asking = replica.was_heard_within(self.limits.silence, now);
            let is_replica_done = replica.may_stop(&self.stripes, link(Role::Replica));
            (is_primary_done || !is_answering) && (is_replica_done || !is_asking)
        })
    }

    /// Whether the reachable peers have all changes of the keys whose primary is this node, or all those of a standby.
    pub fn is_delivered(&self) -> bool {
        self.all_peerings(|number, peering| {
            let link = |role| LinkId {
                peering: number,
                role,
            };
            let primary = peering.primary.lock();
            if primary.contact != Contact::Connected {
                return true;
            }
            if !self.policy.has(ModeRule::PairDelivers) {
                return primary.outbox.is_empty(&self.stripes, link(Role::Primary));
            }
            drop(primary);
            let replica = peering.replica.lock();
            !replica.has_loss() && replica.outbox.is_empty(&self.stripes, link(Role::Replica))
        })
    }

    /// Whether a condition holds for all peerings that are running.
    fn all_peerings(&self, test: impl Fn(usize, &Peering<C>) -> bool) -> bool {
        let topology = self.topology.read();
        let links = topology.running_links().into_iter();
        let mut peerings = links.flat_map(|links| links.peerings.iter().enumerate());
        self.fence.is_up() || peerings.all(|(number, peering)| test(number, peering))
    }
}
