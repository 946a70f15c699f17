//! Clusters of larderd processes. `support/cluster.rs` runs them.

mod application;
mod backup;
mod etcd;
mod etcd_access;
mod etcd_rejoin;
mod file;
mod hashing;
mod host_names;
mod known_scheme;
mod one_writer;
pub(crate) mod pair;
mod rebalance;
mod rebalance_failures;
mod rebalance_items;
mod rebalance_leftovers;
mod rebalance_outcome;
mod rebalance_safety;
pub(crate) mod replication;
mod sampling;
