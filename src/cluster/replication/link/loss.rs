//! The changes that a replica node can no longer deliver, because its dirty set or its queue of flushes was full.
//!
//! A scan makes up for an overflow only while each unrecorded change still has its item. Otherwise nobody knows which
//! of the primary's items are stale. The replica node reports that in its next handshake, and the primary discards all
//! items of the link and recovers them. It cannot spare its undelivered writes, which a lost deletion may have
//! followed.
//!
//! Until that handshake, the replica node is not drained, and takes no value for a key that it lacks. It ends a running
//! session only when its backlog has shrunk to one batch. With a full dirty set, the next deletion would be lost too,
//! and no recovery would ever finish.

use super::Context;
use crate::replication::dirty::{Findable, Overflow};

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Loss {
    #[default]
    None,
    Unreported,
    /// The handshake of the current session reports it. The primary's first batch shows that the report has arrived.
    Reported,
}

impl<C: Clone + Default + Eq> Context<'_, C> {
    /// The unrecorded changes of all stripes that only their items can deliver.
    pub(super) fn changes_at_risk(&self) -> Option<Overflow> {
        let mut all = None;
        self.for_each_set(|set| all = Overflow::merge(all, set.at_risk));
        all
    }

    /// Returns true, once, if one of them has lost its item.
    pub(super) fn take_loss(&self) -> bool {
        let is_lost = self
            .changes_at_risk()
            .is_some_and(|it| !self.is_findable(it));
        if is_lost {
            self.for_each_set(|set| set.at_risk = None);
        }
        is_lost
    }

    /// Must be called after a flush that may have removed such items, and that leaves the primary's values in place.
    pub(super) fn lose_changes_at_risk(&self) {
        self.for_each_set(|set| set.limit_risk(Findable::Never));
    }
}
