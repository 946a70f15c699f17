//! Filtered flushes: prefix flushes that invalidate only the items that a filter selects. See `mod.rs` for the design.
//!
//! The set is copy-on-write, so each shard can read its own clone without a lock. It is split into partitions by the
//! hash of the prefix, and a flush copies only one of them.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use ahash::RandomState;

use crate::replicas::ItemStamp;

const PARTITION_COUNT: usize = 64;

/// Soft limit on the flushes in the set.
const FLUSH_COUNT_MAX: usize = 1 << 14;

/// Soft limit on the flushes without a group. It is lower because they can pile up under a single prefix, where a read
/// has to run the filter of each one.
const UNGROUPED_COUNT_MAX: usize = 256;

/// Selects the items to flush, by key and stamp. It runs under a shard lock, and must always give the same answer for
/// the same arguments.
pub(crate) type KeyFilter = Arc<dyn Fn(&[u8], ItemStamp) -> bool + Send + Sync>;

#[derive(Clone)]
pub(super) struct FilteredFlush {
    /// Applies to items up to this write sequence number.
    pub(super) sequence: u64,
    /// A flush replaces the one with the same prefix and group.
    pub(super) group: Option<u64>,
    pub(super) filter: KeyFilter,
}

impl fmt::Debug for FilteredFlush {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FilteredFlush")
            .field("sequence", &self.sequence)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}

/// The flushes of each prefix.
type Partition = HashMap<Arc<[u8]>, Arc<[FilteredFlush]>, RandomState>;

#[derive(Clone, Debug, Default)]
pub(super) struct FilteredSet {
    hasher: RandomState,
    /// Empty until the first flush is added.
    partitions: Vec<Arc<Partition>>,
    /// The distinct lengths of the prefixes, in ascending order.
    sizes: Vec<usize>,
    count: usize,
    ungrouped_count: usize,
}

impl FilteredSet {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn has_room(&self) -> bool {
        self.count < FLUSH_COUNT_MAX && self.ungrouped_count < UNGROUPED_COUNT_MAX
    }

    pub(super) fn is_half_full(&self) -> bool {
        2 * self.count >= FLUSH_COUNT_MAX || 2 * self.ungrouped_count >= UNGROUPED_COUNT_MAX
    }

    #[expect(clippy::cast_possible_truncation, reason = "the low bits are wanted")]
    fn partition_of(&self, prefix: &[u8]) -> usize {
        self.hasher.hash_one(prefix) as usize % PARTITION_COUNT
    }

    pub(super) fn add(&mut self, prefix: &[u8], flush: FilteredFlush) {
        self.partitions.resize_with(PARTITION_COUNT, Arc::default);
        if let Err(position) = self.sizes.binary_search(&prefix.len()) {
            self.sizes.insert(position, prefix.len());
        }
        let number = self.partition_of(prefix);
        let partition = Arc::make_mut(&mut self.partitions[number]);
        let stored = partition.entry(prefix.into()).or_default();
        let mut flushes = stored.to_vec();
        if flush.group.is_some() {
            flushes.retain(|earlier| earlier.group != flush.group);
        } else {
            self.ungrouped_count += 1;
        }
        flushes.push(flush);
        self.count += flushes.len() - stored.len();
        *stored = flushes.into();
    }

    /// Whether a flush in the set covers this item.
    pub(super) fn has_flushed(&self, key: &[u8], stamp: ItemStamp) -> bool {
        let prefixes = self.sizes.iter().map_while(|size| key.get(..*size));
        prefixes
            .filter_map(|prefix| self.partitions[self.partition_of(prefix)].get(prefix))
            .flat_map(|flushes| flushes.iter())
            .any(|flush| stamp.serial <= flush.sequence && (flush.filter)(key, stamp))
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], &FilteredFlush)> {
        let entries = self
            .partitions
            .iter()
            .flat_map(|partition| partition.iter());
        entries.flat_map(|(prefix, flushes)| flushes.iter().map(move |flush| (&**prefix, flush)))
    }

    /// Returns the set without the flushes up to this write sequence number, or `None` if it has no such flush.
    pub(super) fn without_up_to(&self, sequence: u64) -> Option<Self> {
        if self.iter().all(|(_, flush)| flush.sequence > sequence) {
            return None;
        }
        let mut rest = Self::default();
        for (prefix, flush) in self.iter() {
            if flush.sequence > sequence {
                rest.add(prefix, flush.clone());
            }
        }
        Some(rest)
    }
}
