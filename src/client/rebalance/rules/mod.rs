//! The logic of key migration, as a state machine without I/O.
//!
//! * `phases/`: the phases of a rebalance. Start reading here.
//! * `sync.rs`: decides for each key what to migrate or delete, and resolves conflicts.
//! * `duplicates.rs`: finds the stale items after a rebalance for all hashing schemes.
//! * `channel.rs`: the requests that the state machine makes of the cluster.
//! * `lock/`: allows only one rebalance at a time.
//! * `routes.rs`: the nodes that own a key under the old and the new list.
//! * `cas_range.rs`: the CAS values that tell migrated items from client writes.
//! * `idle_times.rs`, `node_memory.rs`: estimate which items fit on a target node that is nearly full.

pub(super) mod cas_range;
pub(super) mod channel;
mod duplicates;
pub(super) mod idle_times;
pub(super) mod lock;
pub(super) mod node_memory;
pub(super) mod phases;
pub(super) mod routes;
pub(super) mod sync;
