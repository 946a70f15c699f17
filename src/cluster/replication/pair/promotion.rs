//! Turns the replicas of a standby into ordinary items, which are saved when the node stops.
//!
//! A promotion changes no value, so it is not replicated. The final file says that the copy is complete, and a primary
//! that returns with an older file discards that.

use std::time::Duration;

use super::{CONTACT_GAP, PairRole};
use crate::replication::Replication;
use crate::replication::items::{Items, ScanStep};
use crate::replication::link::primary::Contact;
use crate::replication::topology::Peering;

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
        for key in keys.iter() {
            let _stripe = self.stripes.lock_key(key);
            if items.stamp(key).is_some_and(|stamp| stamp.is_replica) {
                items.promote(key);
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
}

impl<C: Clone + Default + Eq> Peering<C> {
    /// Whether the primary is sending requests to this standby, or may be about to.
    fn is_primary_up(&self, now: Duration) -> bool {
        let contact = self.primary.lock().contact;
        matches!(contact, Contact::Unknown | Contact::Connected)
            || self.replica.lock().was_heard_within(CONTACT_GAP, now)
    }
}
