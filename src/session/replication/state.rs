//! Replication (`--copies`) state that all threads share. The operations on it are in `mod.rs`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;

use crate::cluster::Node;
use crate::compat::replication::Copies;
use crate::session::write::prefix_filter::PrefixFilter;
use crate::store::DumpCursor;

/// The Unix time at which each delayed flush is due, by prefix. The store limits the number of delayed flushes.
pub(in crate::session) type DueFlushes = HashMap<Vec<u8>, i64>;

/// Cursor of a key scan, and whether the scan has finished.
pub(in crate::session) type WalkPosition = (DumpCursor, bool);

#[derive(Debug)]
pub struct NodeCopies {
    pub links: Copies<WalkPosition>,
    /// Rules out most keys that no rule covers, so that their writes take none of the locks in `links`.
    pub(in crate::session) filter: PrefixFilter,
    /// For each node whose last request failed, the reason.
    pub errors: Mutex<Vec<(Node, String)>>,
    /// Number of values that were not replicated because they were too large or on flash.
    pub(in crate::session) skipped: AtomicU64,
    pub(in crate::session) due_flushes: Mutex<DueFlushes>,
    /// Each large message that is being received holds a clone of this `Arc`, so its reference count tracks how many
    /// there are.
    pub(in crate::session) uploads: Arc<()>,
}
