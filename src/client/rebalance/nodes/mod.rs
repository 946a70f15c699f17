//! The cluster side of rebalancing: the connections to the nodes.
//!
//! * `driver.rs`: executes the requests of the state machine, and handles node failures. Start reading here.
//! * `cache_node.rs`: batched reads and writes on one node.
//! * `change_feed.rs`: collects client writes from all nodes with `watch changes`.
//! * `change_buffer.rs`: keeps those writes until they are migrated.
//! * `replication.rs`: waits until replication can be paused safely.

pub(super) mod cache_node;
mod change_buffer;
pub(crate) mod change_feed;
pub(super) mod driver;
pub(crate) mod replication;
