//! Protects a server that was named as the standby of a new pair by mistake, and would lose its items in the first
//! resync.
//!
//! A *newcomer* has never applied a batch in a pair, in this process or in those whose files it has inherited. A
//! standby that is a newcomer and has loaded items refuses a primary that is one too, has fewer items, and does not
//! recover. It refuses clients too, because its items become stale while the primary serves. The refusal is saved with
//! the items, so it lasts until the node starts without them, or as the primary.

use std::sync::atomic::Ordering;

use super::{PairRole, PairState};
use crate::replication::Replication;
use crate::replication::message::{Phase, Request};

impl PairState {
    pub(in crate::replication) fn is_newcomer(&self) -> bool {
        self.is_newcomer.load(Ordering::Relaxed)
    }

    /// Must be called when the node has applied a batch of the link that carries the keys.
    pub(in crate::replication) fn join(&self) {
        self.is_newcomer.store(false, Ordering::Relaxed);
    }
}

impl<C: Clone + Default + Eq> Replication<C> {
    /// Whether this node is a standby that refuses its primary, in order to keep its own items.
    pub(in crate::replication) fn is_refusing_primary(&self) -> bool {
        let is_refusing = |pair: &PairState| pair.is_refusing.load(Ordering::Relaxed);
        self.pair.as_ref().is_some_and(is_refusing)
    }

    /// Begins to refuse if this request would cost a newcomer its items.
    pub(in crate::replication) fn check_new_primary(&self, request: &Request) {
        let (Some(pair), Some(turn), Some(tail)) = (&self.pair, &request.turn, &request.tail)
        else {
            return;
        };
        if pair.is_newcomer()
            && pair.member.role == PairRole::Standby
            && self.file.is_some()
            && tail.is_newcomer == Some(true)
            && turn.phase != Phase::Recovery
            && tail.item_count < pair.own_status().item_count
        {
            pair.is_refusing.store(true, Ordering::Relaxed);
        }
    }
}
