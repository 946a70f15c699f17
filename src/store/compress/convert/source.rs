//! Finds an item again after its value was converted without the shard lock.
//!
//! **Invariant:** an expired or flushed item is never converted, because that would move it. The expiry scan frees such
//! items page by page. In a page that the scan has already passed, the item would stay, and could become visible again.

use larder_base::time::Now;

use crate::api::HashedKey;
use crate::item::State;
use crate::shard::{FoundItem, Shard};

/// The write of a key whose value is being converted.
#[derive(Clone, Copy, Debug)]
pub(super) struct SourceItem<'k> {
    pub(super) key: &'k HashedKey<'k>,
    pub(super) sequence: u32,
}

impl Shard {
    /// Finds a live item whose value is in memory.
    pub(super) fn find_convertible(&self, key: &HashedKey<'_>, now: Now) -> Option<FoundItem> {
        self.items.find(key.bytes, key.hash.0).filter(|found| {
            !found.header.has(State::ON_FLASH)
                && !self.is_dead(&found.header, self.items.chunk(found.handle), now)
        })
    }

    pub(super) fn find_source(&self, source: SourceItem<'_>, now: Now) -> Option<FoundItem> {
        self.find_convertible(source.key, now)
            .filter(|found| found.header.sequence == source.sequence)
    }
}
