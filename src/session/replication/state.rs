//! Replication (`--copies`, `--pair`) state that all threads share.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;

use super::forming::Forming;
use super::pair::PairSlot;
use crate::cluster::Node;
use crate::cluster::replication::Replication;
use crate::session::transfer::fills::Fills;
use crate::session::write::prefix_filter::PrefixFilter;
use crate::store::ScanCursor;

/// The Unix time at which each delayed flush is due, by prefix. The store limits the number of delayed flushes.
pub(crate) type DueFlushes = HashMap<Vec<u8>, i64>;

/// The part of the state that exists with and without replication.
#[derive(Default)]
pub struct ReplicationSlot {
    /// Rules out most keys that no rule covers, so that their writes never reach the engine. It is empty until
    /// replication starts.
    pub(in crate::session) filter: PrefixFilter,
    pub(super) node: OnceLock<NodeReplication>,
    pub(super) pair: PairSlot,
    pub(super) forming: Forming,
    /// Counts the large messages that are being received, see `transfer/message.rs`.
    pub(super) uploads: Arc<()>,
}

/// A request that waits for the recovery of its key.
pub(super) struct HeldRequest {
    pub(super) key: Box<[u8]>,
    pub(super) waker: Waker,
}

/// The engine, and what the session needs to drive it.
pub(crate) struct NodeReplication {
    pub(crate) engine: Replication<ScanCursor>,
    /// For each peer whose last request failed, the reason.
    pub(crate) errors: Mutex<Vec<(Node, String)>>,
    pub(super) skipped: AtomicU64,
    pub(super) due_flushes: Mutex<DueFlushes>,
    /// Indexed by worker and by position in that worker's connection table, which bounds the size. The entry of a
    /// closed connection causes at most a spurious wake-up.
    pub(super) held: Mutex<HashMap<(usize, usize), HeldRequest>>,
    pub(super) fills: Fills,
    /// The store holds the state for periodic snapshots.
    pub(super) has_periodic_state: AtomicBool,
    /// The snapshot on disk has changes that must not be sent again after a crash.
    pub(super) needs_snapshot: AtomicBool,
    /// The memory limit when maintenance last looked.
    pub(super) memory_limit: AtomicU64,
    /// When maintenance last did the work that does not belong to a scan.
    pub(super) last_chores: Mutex<Duration>,
}

impl NodeReplication {
    pub(super) fn new(
        engine: Replication<ScanCursor>,
        due_flushes: DueFlushes,
        needs_snapshot: bool,
    ) -> Self {
        Self {
            engine,
            errors: Mutex::default(),
            skipped: AtomicU64::new(0),
            due_flushes: Mutex::new(due_flushes),
            held: Mutex::default(),
            fills: Fills::default(),
            has_periodic_state: AtomicBool::new(false),
            needs_snapshot: AtomicBool::new(needs_snapshot),
            memory_limit: AtomicU64::new(u64::MAX),
            last_chores: Mutex::default(),
        }
    }

    /// The number of values that were not replicated because they were too large or on flash.
    pub(crate) fn skipped_count(&self) -> u64 {
        self.skipped.load(Ordering::Relaxed)
    }
}
