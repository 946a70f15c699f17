//! The limits and timeouts of replication.
//!
//! # Memory
//!
//! All links share one budget, which holds the full dirty sets for one absent peer even if all keys have the maximum
//! size. That is one set for a pair. With `--copies`, it is one for each rule as the replica node, and one as the
//! primary. Keys of 40 bytes need two thirds of that. The histories of delivered deletions use what the dirty sets
//! leave.

use std::time::Duration;

use super::dirty::Budget;
use super::message::ENTRY_COUNT_MAX;
#[cfg(test)]
use super::policy::{ModeRule, Safeguard};

/// Bytes that all links together queue of each kind of key: scanned, read, and wanted by the peer.
const QUEUES_SIZE: usize = 768 << 10;

/// A queue has room for the keys of at least this many batches, if they are short.
const QUEUED_BATCHES_MIN: usize = 16;

/// A batch is closed once its keys and values reach this many bytes.
const BATCH_SIZE: usize = 256 << 10;

/// With more peerings than this, batches get smaller.
const FULL_BATCHES_MAX: usize = 2;

/// Queues and batches do not shrink below this many bytes, however many links there are.
const SHARE_MIN: usize = 32 << 10;

/// Bytes for the three kinds of queue, and for the batches in flight. Each of those exists as entries, as a message and
/// in the buffer of a connection.
const BUFFERS_SIZE: usize =
    (3 * QUEUES_SIZE + 3 * FULL_BATCHES_MAX * BATCH_SIZE).next_multiple_of(1 << 20);

/// The bytes that replication may use outside the memory limit. `rule_count` is the number of rules of `--copies`, and
/// zero for a pair.
pub fn memory_bound(memory_limit: usize, rule_count: usize) -> usize {
    let limits = Limits::for_memory(memory_limit as u64);
    let floors = if rule_count == 0 {
        0
    } else {
        limits.floors_size
    };
    limits
        .shared_memory(rule_count)
        .saturating_add(floors + BUFFERS_SIZE)
}

/// The most memory that a dirty set of this capacity takes. An entry with the longest key counts 306 bytes and takes
/// 265. The rest is for garbage and partly used pages.
const fn packed_size(capacity: usize) -> usize {
    capacity / 32 * 29
}

/// The bytes at which a batch is closed.
pub(super) fn batch_size(peering_count: usize) -> usize {
    (FULL_BATCHES_MAX * BATCH_SIZE / peering_count).clamp(SHARE_MIN, BATCH_SIZE)
}

/// The keys and bytes at which a queue of one link is full.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueLimit {
    pub(super) count: usize,
    pub(super) size: usize,
}

/// The limits of replication. They are not constants because the simulation uses smaller values.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The number of locks over which client writes are spread. Saved state depends on it.
    pub stripe_count: usize,
    /// Bytes that all dirty sets together may use for writes.
    pub dirty_size: usize,
    /// Bytes that the dirty set of a link may use for writes in any case, and its history of tombstones too.
    pub link_dirty_size_min: usize,
    /// Tombstones may fill a dirty set to this multiple of its size, because no scan can find a deleted key.
    pub tombstone_factor: usize,
    /// The memory that a full dirty set of the minimum size takes, in bytes.
    pub set_memory_min: usize,
    /// Bytes that the dirty sets of `--copies` may take beyond their budget. See `Budget::floor`.
    pub floors_size: usize,
    /// Entries per batch. There can be one more, because a touched key may take two.
    pub batch_count: usize,
    /// Batches that a scan has in flight.
    pub window_count: usize,
    /// Undelivered flushes per link.
    pub flush_count: usize,
    /// Conflicting writes count as simultaneous if both nodes were in sync this recently. The primary's write wins.
    pub simultaneous: Duration,
    /// The load balancer of a pair needs at least this long to fail over.
    pub failover_min: Duration,
    /// If maintenance has not run for this long, the process has stalled.
    pub stall: Duration,
    /// How long a node takes no changes from its peers after a stall or a reconnection, so that queued client requests
    /// run first.
    pub settling: Duration,
    /// A primary that has sent nothing for this long counts as unreachable.
    pub silence: Duration,
    /// Replicas are dropped after this long without contact, reads and writes.
    pub replica_age: Duration,
    /// How long a scan waits for those of other links, with which it then shares the work.
    pub scan_delay: Duration,
    /// The shortest time between two refills of prefixes that were flushed on the replica node.
    pub refill_interval: Duration,
    /// How long replication stays paused after a rebalance was last seen.
    pub pause: Duration,
    /// How long a standby that has started without a copy refuses clients. It is `None` without persistence, because
    /// the primary then has nothing to come back with.
    pub reboot_wait: Option<Duration>,
    /// The node writes snapshots at an interval, so it may have loaded one that is older than its last process.
    pub has_snapshot_interval: bool,
    /// A safeguard that the simulation leaves out.
    #[cfg(test)]
    pub(super) omitted: Option<Safeguard>,
    /// Likewise a rule of the mode.
    #[cfg(test)]
    pub(super) omitted_mode_rule: Option<ModeRule>,
}

impl Limits {
    /// The limits for a node with this memory limit, in bytes.
    pub fn for_memory(memory_limit: u64) -> Self {
        let link_dirty_size_min = 4 << 20;
        let tombstone_factor = 4;
        Self {
            stripe_count: 64,
            dirty_size: usize::try_from(memory_limit / 100).unwrap_or(usize::MAX),
            link_dirty_size_min,
            tombstone_factor,
            set_memory_min: packed_size(link_dirty_size_min * tombstone_factor),
            floors_size: 1 << 20,
            batch_count: ENTRY_COUNT_MAX - 1,
            window_count: 16,
            flush_count: 4096,
            simultaneous: Duration::from_millis(50),
            failover_min: Duration::from_millis(200),
            stall: Duration::from_millis(250),
            settling: Duration::from_millis(100),
            silence: Duration::from_secs(3),
            replica_age: Duration::from_mins(10),
            scan_delay: Duration::from_millis(20),
            refill_interval: Duration::from_secs(10),
            pause: Duration::from_millis(500),
            reboot_wait: None,
            has_snapshot_interval: false,
            #[cfg(test)]
            omitted: None,
            #[cfg(test)]
            omitted_mode_rule: None,
        }
    }

    /// Bytes that one of `link_count` dirty sets may use for writes.
    pub(super) fn link_dirty_size(&self, link_count: usize) -> usize {
        (self.dirty_size / link_count.max(1)).max(self.link_dirty_size_min)
    }

    /// The memory that `set_count` full dirty sets take if this node has the same role in all of them.
    pub(super) fn role_memory(&self, set_count: usize) -> usize {
        let capacity = (self.dirty_size / 2).saturating_mul(self.tombstone_factor);
        packed_size(capacity).max(self.set_memory_min.saturating_mul(set_count))
    }

    /// The memory that all dirty sets and histories share. A pair has no rules, and only one set with keys.
    pub(super) fn shared_memory(&self, rule_count: usize) -> usize {
        match rule_count {
            0 => self.role_memory(1),
            _ => self
                .role_memory(1)
                .saturating_add(self.role_memory(rule_count)),
        }
    }

    pub(super) fn stripe_budget(&self, rule_count: usize, link_count: usize) -> Budget {
        Budget {
            total: self.shared_memory(rule_count) / self.stripe_count,
            primaries: self.role_memory(1) / self.stripe_count,
            floor: self.floors_size / link_count.max(1) / self.stripe_count,
        }
    }

    pub(super) fn queue(&self, peering_count: usize) -> QueueLimit {
        QueueLimit {
            // A scan finds the keys of the next window while one is in flight.
            count: QUEUED_BATCHES_MIN.max(2 * self.window_count) * self.batch_count,
            size: (QUEUES_SIZE / peering_count).max(SHARE_MIN),
        }
    }
}
