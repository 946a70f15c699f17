//! A primary and a standby behind load balancers, with the timeouts of the daemon.
//!
//! * `deployment.rs` runs the nodes, their links, the load balancers and the clients. Start reading there.
//! * `balancer.rs` models HAProxy with the packaged configuration.
//! * `ledger.rs` decides which values a client may read.
//! * `outages.rs` generates histories with one fault or restart at a time.
//! * `safeguards.rs`, `apart.rs` and `files.rs` show that each rule for pairs is necessary, and `promotion.rs` covers
//!   `promote`.
//! * `newcomer.rs` forms pairs from servers that have items.
//! * `idle.rs` checks when maintenance may run less often.
//!
//! `chaos.rs` of the parent module also runs pairs, with overlapping faults and without a load balancer.

mod apart;
mod balancer;
mod deployment;
mod files;
mod idle;
mod ledger;
mod newcomer;
mod outages;
mod promotion;
mod safeguards;

pub(super) use outages::Outages;

pub(super) const PRIMARY: usize = 0;
pub(super) const STANDBY: usize = 1;
