//! Estimates how much memory items take on a node, and how much a node has left.
//!
//! A listing reports the size that memcached would count. The same item takes less memory in larderd, and much less if
//! it is compressed, so the estimates scale listed sizes by what the items of their node really take.

/// Fragmentation in chunks and pages wastes at most the memory limit divided by this number.
const FRAGMENTATION_DIVISOR: u64 = 8;

/// Incoming items may exceed a node's free memory by this factor and still be migrated. Without the tolerance, a small
/// estimation error would drop the coldest items when a node is replaced by one of the same size.
const TOLERANCE: f64 = 1.03;

/// The memory stats of a node, in bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeMemory {
    pub(crate) limit: u64,
    /// Pages in use, including those of the index.
    pub(crate) allocated: u64,
    pub(crate) index: u64,
    pub(crate) compression_saves: u64,
    /// How many items would fit if all values were compressed, as a percentage of the number that fit now. Zero if
    /// unknown.
    pub(crate) compressible_percent: u64,
    /// The node compresses incoming items during a bulk load, and compresses its existing items to make room.
    pub(crate) compresses_loads: bool,
    /// The total size of the node's items, as its item listing reports them.
    pub(crate) listed: u64,
}

impl NodeMemory {
    /// Bytes that are free, or that the node can free without evicting.
    pub(crate) fn free(&self) -> u64 {
        let in_pages =
            (self.limit - self.limit / FRAGMENTATION_DIVISOR).saturating_sub(self.used());
        let free = in_pages.max(self.limit.saturating_sub(self.allocated));
        match self.compresses_loads {
            true => free + self.used() - self.compressed(),
            false => free,
        }
    }

    /// The factor that converts an item's size in the listing to the memory that evicting it frees on this node.
    pub(crate) fn own_weight(&self) -> f64 {
        self.per_listed_byte(match self.compresses_loads {
            true => self.compressed(),
            false => self.used(),
        })
    }

    /// The factor that converts an item's size in this node's listing to the memory that it will take on `target`.
    pub(crate) fn weight_on(&self, target: &Self) -> f64 {
        let size = match target.compresses_loads {
            true => self.compressed(),
            false => self.used() + self.compression_saves,
        };
        self.per_listed_byte(size) / TOLERANCE
    }

    /// The memory used by items, as the lower of two estimates that can both be too high: the allocated slab pages,
    /// which include the space of deleted items, and the sizes in the item listing, which overstate small items.
    fn used(&self) -> u64 {
        let by_pages = self.allocated.saturating_sub(self.index);
        by_pages.min(self.listed.saturating_sub(self.compression_saves))
    }

    /// Memory of the items once all of them are compressed.
    fn compressed(&self) -> u64 {
        self.used().saturating_mul(100) / self.compressible_percent.max(100)
    }

    fn per_listed_byte(&self, size: u64) -> f64 {
        size as f64 / self.listed.max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty(compresses_loads: bool) -> NodeMemory {
        NodeMemory {
            limit: 1000,
            allocated: 10,
            index: 10,
            compresses_loads,
            ..NodeMemory::default()
        }
    }

    fn fits(source: &NodeMemory, target: &NodeMemory) -> bool {
        source.listed as f64 * source.weight_on(target) <= target.free() as f64
    }

    #[test]
    fn a_full_compressed_node_fits_an_equal_one_only_if_that_compresses() {
        let full = NodeMemory {
            allocated: 1000,
            listed: 3000,
            compression_saves: 1800,
            ..empty(true)
        };
        assert_eq!(full.free(), 0);
        assert!(fits(&full, &empty(true)));
        assert!(!fits(&full, &empty(false)));
    }

    #[test]
    fn small_items_fit_an_equal_node_although_their_listed_sizes_exceed_it() {
        let full = NodeMemory {
            allocated: 1000,
            listed: 1600,
            ..empty(false)
        };
        assert!(fits(&full, &empty(false)));
    }

    #[test]
    fn values_that_are_not_compressed_yet_count_with_their_compressed_size() {
        let node = |compresses_loads| NodeMemory {
            allocated: 700,
            listed: 700,
            compressible_percent: 250,
            ..empty(compresses_loads)
        };
        assert!(fits(&node(true), &node(true)));
        assert!(!fits(&node(true), &node(false)));
    }
}
