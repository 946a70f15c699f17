//! Chains: chooses the chunks for values that do not lie in a single one.
//!
//! A chain starts with a *small* chunk, which holds the header and the key. Most of a large value follows in *bulk*
//! chunks, and the rest in small ones again. In the usual page sizes, a bulk chunk is a whole page:
//!
//! ```text
//!   | small | --> |      bulk      | --> |      bulk      | --> | small | --> | small |
//! ```
//!
//! A system call costs less for a few large pieces than for many small ones. Evicting a large value also frees whole
//! pages, which any class can use at once, without relocating anything. The small chunks keep the waste low: their size
//! is fitted to the largest value of the slab class, at which memcached wastes least.
//!
//! Chunks that all slab classes share would also avoid relocation, but would need an eviction order of their own, and
//! would leave `slabs reassign` and `stats slabs` without a meaning.

use super::arena::PAGE_HEADER_SIZE;
use crate::item::CONTINUATION_HEADER_SIZE;

/// Bytes that the first chunk of a chain needs beyond an item without optional fields.
const CHAIN_FIELDS_SIZE: usize = 20;

/// A page has at most this many chunks of a chain, so the page mover need not search fuller pages for them.
pub(crate) const CHAIN_CHUNKS_PER_PAGE_MAX: usize = 256;

/// Small chunks have about this size unless a smaller one saves memory, or the bulk chunks are very large.
const SMALL_SIZE: usize = 2048;

/// Holds the longest header and key, and the start of the value.
const SMALL_SIZE_MIN: usize = 512;

/// An upload reserves a chunk before its bytes arrive, so chunks must not be as large as the largest pages.
const BULK_SIZE_MAX: usize = 64 << 10;

/// Slab classes below this size have only small chunks.
const BULK_CLASS_MIN: usize = 8 << 10;

const MEMCACHED_PAGE_SIZE: usize = 1 << 20;

/// An item may take this much more memory than in memcached before it is split into more chunks.
const TOLERANCE: f64 = 1.015;

/// The sizes of a page, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct PageShape {
    pub(super) size: usize,
    /// The alignment of chunks.
    pub(super) grain: usize,
}

impl PageShape {
    pub(super) const fn room(self) -> usize {
        self.size - PAGE_HEADER_SIZE
    }

    /// The largest size with which a page holds `count` chunks.
    pub(super) const fn chunk_size(self, count: usize) -> usize {
        (self.room() / count) & !(self.grain - 1)
    }

    /// The part of a page that one chunk takes, including its share of the waste.
    pub(super) fn memory_of(self, chunk_size: usize) -> f64 {
        self.size as f64 / (self.room() / chunk_size) as f64
    }
}

/// The chunk sizes of the chains of one slab class, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Chain {
    pub(super) small: usize,
    pub(super) bulk: Option<Bulk>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Bulk {
    pub(super) size: usize,
    /// A value that lacks at least this many bytes gets a bulk chunk, because small ones would take no less memory.
    used_from: usize,
}

/// The memory that the largest item of a slab class may take. `wire_size` is its size in memcached.
pub(super) fn allowance(wire_size: usize) -> f64 {
    let per_page = (MEMCACHED_PAGE_SIZE / wire_size).max(1);
    MEMCACHED_PAGE_SIZE as f64 / per_page as f64 * TOLERANCE
}

impl Chain {
    /// The chain with the fewest chunks in which an item of `size` bytes stays within `allowance`, or else the one in
    /// which it takes the least memory.
    pub(super) fn fitted(size: usize, allowance: f64, page: PageShape) -> Self {
        // The smallest item of a default slab class has four fifths of the size of the largest, and fills a bulk chunk.
        let bulk_size = (1 << (size * 4 / 5).max(1).ilog2()).min(BULK_SIZE_MAX.min(page.size));
        let bulk_count = (size >= BULK_CLASS_MIN).then_some(page.size / bulk_size);
        let most = page.size / SMALL_SIZE_MIN.max(2 * page.grain);
        let most = most.min(CHAIN_CHUNKS_PER_PAGE_MAX);
        let least = (page.size / SMALL_SIZE.max(bulk_size / 8)).min(most);
        let memory = |chain: &Self| chain.memory_of(size, page).max(allowance);
        (least..=most)
            .map(|count| Self::new(count, bulk_count, page))
            .min_by(|a, b| memory(a).total_cmp(&memory(b)))
            .expect("the range is not empty")
    }

    /// The arguments are numbers of chunks per page.
    fn new(small_count: usize, bulk_count: Option<usize>, page: PageShape) -> Self {
        let small = page.chunk_size(small_count);
        let bulk = |count: usize| Bulk {
            size: page.chunk_size(count),
            used_from: (small_count.div_ceil(count) - 1) * (small - CONTINUATION_HEADER_SIZE) + 1,
        };
        let bulk_count = bulk_count.filter(|count| *count < small_count);
        Self {
            small,
            bulk: bulk_count.map(bulk),
        }
    }

    /// The number of bulk chunks for a value that lacks `missing` bytes.
    pub(super) fn bulk_count(&self, missing: usize) -> usize {
        self.bulk.map_or(0, |bulk| {
            let room = bulk.size - CONTINUATION_HEADER_SIZE;
            (missing + 1).saturating_sub(bulk.used_from).div_ceil(room)
        })
    }

    /// The number of bulk chunks and of small chunks for `rest` bytes after the first chunk.
    pub(super) fn counts(&self, rest: usize) -> (usize, usize) {
        let bulk_count = self.bulk_count(rest);
        let room = |size: usize| size - CONTINUATION_HEADER_SIZE;
        let in_bulk = self.bulk.map_or(0, |bulk| bulk_count * room(bulk.size));
        let small_count = rest.saturating_sub(in_bulk).div_ceil(room(self.small));
        (bulk_count, small_count)
    }

    /// The memory for an item that would have `size` bytes in a single chunk without optional fields.
    pub(super) fn memory_of(&self, size: usize, page: PageShape) -> f64 {
        let rest = (size + CHAIN_FIELDS_SIZE).saturating_sub(self.small);
        let (bulk_count, small_count) = self.counts(rest);
        let bulk = self.bulk.map_or(0.0, |bulk| page.memory_of(bulk.size));
        bulk_count as f64 * bulk + (1 + small_count) as f64 * page.memory_of(self.small)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: PageShape = PageShape {
        size: 16 << 10,
        grain: 4,
    };

    #[test]
    fn a_smaller_value_never_takes_more_memory() {
        for largest in [2870, 8850, 17_320, 33_870, 129_340] {
            let chain = Chain::fitted(largest, 0.0, PAGE);
            let sizes = largest / 2..=largest;
            let memory = sizes.map(|size| chain.memory_of(size, PAGE));
            assert!(memory.is_sorted_by(|a, b| *a <= b + 0.01), "{chain:?}");
        }
    }

    #[test]
    fn a_large_value_lies_in_whole_pages_and_a_few_small_chunks() {
        let chain = Chain::fitted(252_660, allowance(252_696), PAGE);
        assert_eq!(chain.bulk.map(|bulk| bulk.size), Some(PAGE.room()));
        for rest in 200_000..250_000 {
            let (bulk_count, small_count) = chain.counts(rest);
            assert!(bulk_count >= 12 && small_count < 8, "{rest}");
        }
    }
}
