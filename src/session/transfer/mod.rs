//! What replication and rebalancing share to move items between nodes.
//!
//! * `message.rs`: receives the data block of a `replicate` or `move` command.
//! * `values.rs`: reads an item for another node, and stores one that comes from there.
//! * `fills.rs`: keeps items that arrive in bulk as dense as they were.

pub(super) mod fills;
pub(super) mod message;
pub(super) mod values;

use super::{RareState, Session};

impl Session {
    /// Whether the client is a bulk load or the coordinator of a rebalance.
    pub(crate) fn is_transfer(&self) -> bool {
        let is_transfer = |rare: &RareState| rare.bulk_load.is_some() || rare.link.is_some();
        self.rare.as_deref().is_some_and(is_transfer)
    }
}
