//! Turns the replicas of a standby into ordinary items, which are saved when the node stops.
//!
//! A promotion changes no value, so it is not replicated. The final file says that the copy is complete, and a primary
//! that returns with an older file discards that.
//!
//! A standby that stops while the load balancers report its primary down promotes its replicas itself. The primary may
//! return and serve while this node is away, so the next process keeps them only if it starts within [`KEEP_TIME`].
//! An operator's promotion has no such limit.

use std::time::Duration;

use super::{CONTACT_GAP, PairRole};
use crate::replication::Replication;
use crate::replication::items::{Items, ScanStep};
use crate::replication::link::primary::Contact;
use crate::replication::link::replica::PromotedCopy;
use crate::replication::routing::Role;
use crate::replication::status::count;
use crate::replication::topology::{Links, Peering};

/// Long enough for a package upgrade or a reboot.
const KEEP_TIME: Duration = Duration::from_secs(120);

/// Why replicas cannot be promoted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PromoteError {
    NotStandby,
    PrimaryIsUp,
    /// A restart would lose the items anyway.
    NoPersistence,
}

/// The progress of a promotion.
#[derive(Debug)]
pub struct Promotion<C> {
    cursor: C,
    count: u64,
}

impl<C> Promotion<C> {
    /// The number of replicas that have been promoted.
    pub const fn count(&self) -> u64 {
        self.count
    }
}

impl<C: Clone + Default + Eq> Replication<C> {
    /// Call [`Self::promote_step`] afterwards until it is done.
    pub fn begin_promotion(
        &self,
        is_persistent: bool,
        now: Duration,
    ) -> Result<Promotion<C>, PromoteError> {
        let standby = self
            .pair
            .as_ref()
            .filter(|it| it.member.role == PairRole::Standby);
        let pair = standby.ok_or(PromoteError::NotStandby)?;
        let topology = self.topology.read();
        let peering = topology.links.as_ref().map(|links| &links.peerings[0]);
        let peering = peering
            .filter(|it| !it.is_primary_up(now) && !pair.is_peer_reported_up(now))
            .ok_or(PromoteError::PrimaryIsUp)?;
        if !is_persistent {
            return Err(PromoteError::NoPersistence);
        }
        // If the primary returns after all, its resync marks the items again.
        peering.replica.lock().abandon_session();
        pair.reports.lock().keep_replicas();
        Ok(Promotion {
            cursor: C::default(),
            count: 0,
        })
    }

    /// Promotes the next few replicas.
    pub fn promote_step(
        &self,
        promotion: &mut Promotion<C>,
        items: &dyn Items<Cursor = C>,
    ) -> ScanStep {
        let (keys, step) = self.covered_keys(&mut promotion.cursor, items);
        for key in keys {
            let _stripe = self.stripes.lock_key(&key);
            if items.stamp(&key).is_some_and(|stamp| stamp.is_replica) {
                items.promote(&key);
                promotion.count += 1;
            }
        }
        if step == ScanStep::Done
            && let Some(links) = &self.topology.read().links
        {
            links.peerings[0].replica.lock().finish_promotion();
        }
        step
    }

    /// Whether this node is a standby that serves in place of its primary. Silence alone does not show that.
    pub fn is_standing_in(&self, now: Duration) -> bool {
        let (Some(pair), Some(links)) = (&self.pair, &self.topology.read().links) else {
            return false;
        };
        let peering = &links.peerings[0];
        let is_reported_down = pair.reports.lock().was_last_down();
        let is_connected = peering.primary.lock().contact == Contact::Connected;
        pair.member.role == PairRole::Standby
            && is_reported_down
            && !(is_connected && peering.replica.lock().was_heard_within(CONTACT_GAP, now))
            && peering.replica.lock().has_complete_copy()
    }

    /// Promotes the replicas of a standby that stands in for its primary. Must be called before the final state is
    /// saved, if the node has persistence.
    pub fn promote_for_restart(&self, items: &dyn Items<Cursor = C>) {
        if !self.is_standing_in(items.now()) {
            return;
        }
        let topology = self.topology.read();
        let Some(links) = &topology.links else {
            return;
        };
        let link = links.context(self, 0, Role::Replica, items).link;
        let mut cursor = C::default();
        let mut step = ScanStep::More;
        while step == ScanStep::More {
            let keys;
            (keys, step) = self.covered_keys(&mut cursor, items);
            for key in keys {
                let mut stripe = self.stripes.lock_key(&key);
                if items
                    .stamp(&key)
                    .is_some_and(|it| stripe.set(link).can_unmark(it))
                {
                    items.promote(&key);
                }
            }
        }
        links.peerings[0]
            .replica
            .lock()
            .keep_copy(self.clock.unix_ms(items));
    }

    /// Continues with what [`Self::promote_for_restart`] has kept, or drops it if the file is too old.
    pub(in crate::replication) fn resume_copy(
        &self,
        links: &Links<C>,
        copy: PromotedCopy,
        kept_at_ms: u64,
        items: &dyn Items<Cursor = C>,
    ) {
        let (Some(pair), Some(file)) = (&self.pair, self.file) else {
            return;
        };
        if Duration::from_millis(items.unix_ms().abs_diff(kept_at_ms)) > KEEP_TIME {
            for role in [Role::Primary, Role::Replica] {
                links
                    .context(self, 0, role, items)
                    .flush_unchanged(file.serial);
            }
            count(&self.counters.expired_copies, 1);
        } else if pair.member.role == PairRole::Standby {
            links.peerings[0].replica.lock().restore_copy(copy);
            // The primary may be serving again, without a link.
            pair.note_contact(true, items.now());
        }
    }
}

impl<C: Clone + Default + Eq> Peering<C> {
    /// Whether the primary is sending requests to this standby, or may be about to.
    fn is_primary_up(&self, now: Duration) -> bool {
        let contact = self.primary.lock().contact;
        matches!(contact, Contact::Unknown | Contact::Connected)
            || self.replica.lock().was_heard_within(CONTACT_GAP, now)
    }
}
