//! Clusters of larderd processes, each on its own loopback address.

mod application;
mod backup;
mod etcd;
mod etcd_access;
mod etcd_rejoin;
mod file;
mod fleet;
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

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU8, Ordering};

/// An unused address in 127.0.0.0/8. The middle bytes depend on the process ID, so that test runs in
/// parallel do not conflict.
pub(crate) fn fresh_address() -> Ipv4Addr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let last = NEXT.fetch_add(1, Ordering::Relaxed);
    assert_ne!(last, 255, "no more loopback addresses");
    let pid = std::process::id();
    let part = |number: u32| u8::try_from(number).expect("a byte");
    Ipv4Addr::new(127, part(16 + pid % 200), part(pid / 200 % 250), last)
}
