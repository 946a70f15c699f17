//! What replication and rebalancing share to move items between nodes.
//!
//! * `message.rs`: receives the data block of a `replicate` or `move` command.
//! * `values.rs`: reads an item for another node, and stores one that comes from there.
//! * `fills.rs`: keeps items that arrive in bulk as dense as they were.

pub(super) mod fills;
pub(super) mod message;
pub(super) mod values;
