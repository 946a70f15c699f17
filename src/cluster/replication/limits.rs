//! The limits and timeouts of replication.

use std::time::Duration;

use super::message::ENTRY_COUNT_MAX;
#[cfg(test)]
use super::policy::Safeguard;

/// The limits of replication. They are not constants because the simulation uses smaller values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The number of locks over which client writes are spread. Saved state depends on it.
    pub(crate) stripe_count: usize,
    /// Bytes that all dirty sets together may use for writes.
    pub(crate) dirty_size: usize,
    /// Bytes that the dirty set of a link may use for writes in any case, and its history of tombstones too.
    pub(crate) link_dirty_size_min: usize,
    /// Tombstones may fill a dirty set to this multiple of its size, because no scan can find a deleted key.
    pub(crate) tombstone_factor: usize,
    /// Entries per batch. There can be one more, because a touched key may take two.
    pub(crate) batch_count: usize,
    /// Undelivered flushes per link.
    pub(crate) flush_count: usize,
    /// Conflicting writes count as simultaneous if both nodes were in sync this recently. The primary's write wins.
    pub(crate) simultaneous: Duration,
    /// The load balancer of a pair needs at least this long to fail over.
    pub(crate) failover_min: Duration,
    /// If maintenance has not run for this long, the process has stalled.
    pub(crate) stall: Duration,
    /// How long a node takes no changes from its peers after a stall or a reconnection, so that queued client requests
    /// run first.
    pub(crate) settling: Duration,
    /// A primary that has sent nothing for this long counts as unreachable.
    pub(crate) silence: Duration,
    /// Replicas are dropped after this long without contact, reads and writes.
    pub(crate) replica_age: Duration,
    /// How long a scan waits for those of other links, with which it then shares the work.
    pub(crate) scan_delay: Duration,
    /// The shortest time between two refills of prefixes that were flushed on the replica node.
    pub(crate) refill_interval: Duration,
    /// How long replication stays paused after a rebalance was last seen. A flush can delete the lock item of a running
    /// rebalance, which takes up to 10 seconds to store it again.
    pub(crate) pause: Duration,
    /// A safeguard that the simulation leaves out.
    #[cfg(test)]
    pub(crate) omitted: Option<Safeguard>,
}

impl Limits {
    /// The limits for a node with this memory limit, in bytes.
    pub(crate) fn for_memory(memory_limit: u64) -> Self {
        Self {
            stripe_count: 64,
            dirty_size: usize::try_from(memory_limit / 100).unwrap_or(usize::MAX),
            link_dirty_size_min: 4 << 20,
            tombstone_factor: 4,
            batch_count: ENTRY_COUNT_MAX - 1,
            flush_count: 4096,
            simultaneous: Duration::from_millis(50),
            failover_min: Duration::from_millis(200),
            stall: Duration::from_millis(250),
            settling: Duration::from_millis(100),
            silence: Duration::from_secs(3),
            replica_age: Duration::from_secs(600),
            scan_delay: Duration::from_millis(20),
            refill_interval: Duration::from_secs(10),
            pause: Duration::from_secs(12),
            #[cfg(test)]
            omitted: None,
        }
    }

    /// Bytes that one of `link_count` dirty sets may use for writes.
    pub(super) fn link_dirty_size(&self, link_count: usize) -> usize {
        (self.dirty_size / link_count.max(1)).max(self.link_dirty_size_min)
    }
}
