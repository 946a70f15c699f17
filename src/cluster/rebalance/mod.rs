//! Rebalancing: migrates keys while the node list changes, so that each key has one writer at any moment.
//!
//! A *share* is the set of keys that move from one node, its *source*, to another, its *target*. Both compute it from
//! the [`Plan`]. While clients use both lists, the two nodes take *turns*: one accepts writes, and the other answers
//! reads from a copy that it knows to be recent. The `larder cluster` command, the *coordinator*, has one connection to
//! each node, its *link*, over which it carries items and turns. It decides nothing about items, and a lost link is
//! never resumed.
//!
//! ```text
//!   source  <== link ==>  relay.rs  <== link ==>  target
//!                            ^
//!                      coordinator/: opens the shares, publishes the list, ends the shares
//! ```
//!
//! * `plan.rs`: the two lists, and the share of each key.
//! * `share.rs`: the states of a share on one node. Start reading there.
//! * `quota.rs`: slows down clients that write faster than a link can forward.
//! * `node/`: all shares of a node, and its answers to the coordinator.
//! * `relay.rs`: what each link carries next, and when turns pass.
//! * `coordinator/`: the steps of a command, also after an earlier one was interrupted.
//! * `message.rs`: what the coordinator and the nodes say to each other.
//! * `limits.rs`: times and sizes, and the safeguards that only tests switch off.
//!
//! Nothing here does I/O. `tests` runs all of it in a simulation, against one plain cache.
//!
//! **Invariant:** at most one node of a share acknowledges writes, and each of its items has the latest acknowledged
//! value. The other node answers reads only while its own clock proves that it is less than [`Limits::lag`] behind. A
//! node that gains keys without receiving the turn starts without their items.

mod coordinator;
mod limits;
mod message;
mod node;
mod plan;
mod quota;
mod relay;
mod share;
#[cfg(test)]
mod tests;

pub use coordinator::{
    Cluster, Coordinator, Earlier, Event, Failure, ListOrigin, Migration, Outcome, Unreachable,
};
pub use limits::Limits;
pub use message::{Counts, PROTOCOL_VERSION, Refusal, Reply, Request, SavedChange, Status};
pub use node::{Carrier, Export, Host, LinkId, Shares, Summary};
pub use plan::{NodeIndex, Plan, Routes, Scheme, ShareId};
pub use quota::ClientId;
pub use relay::{Next, Relay};
pub use share::{Access, Admission, KeyAccess, Permit};
