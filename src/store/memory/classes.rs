//! Chunk classes: memcached's slab classes, which clients see, and the finer classes of chunk sizes.
//!
//! Clients see an item in the slab class that memcached would choose for its *logical size*, the size that memcached
//! would count. Dashboards and `slabs reassign` use these classes. Chunk sizes are finer where that saves memory: each
//! slab class is divided into one or more [`ChunkClass`]es. A chunk class belongs to exactly one slab class, so the
//! counters of chunk classes add up to those of slab classes.
//!
//! An item that is too large for one chunk, or whose chunk would waste too much of a page, is a chain (`chains.rs`).
//! Chains use the last one or two chunk classes of their slab class.
//!
//! The item size limit (`-I`) only grows at run time. Lowering it could leave stored items with no chunk size large
//! enough to hold them when they are moved or rewritten. Raising the limit is safe, because no slab class depends on
//! it.

use std::sync::atomic::{AtomicU32, Ordering};

use larder_base::limits::SLAB_CLASS_COUNT_MAX;
use serde::{Deserialize, Serialize};

use super::arena::PAGE_HEADER_SIZE;
use super::chains::{Chain, PageShape, allowance};
use super::ids::{ByChunkClass, ChunkClassId, ChunkClassIds};
use crate::config::StoreConfig;
use crate::item;
use crate::item::{CONTINUATION_HEADER_SIZE, HEADER_SIZE, ItemSpec, LOGICAL_CAS, LOGICAL_OVERHEAD};

/// A shard with fewer pages cannot afford a partly filled one for each of the usual chunk sizes.
pub(crate) const FEW_PAGES: u64 = 128;

/// memcached aligns class sizes to this.
const WIRE_ALIGN: u32 = 8;

/// Bytes that optional fields (expiry and assigned cas) may add to an item beyond its logical size.
const OPTIONAL_SIZE_MAX: usize = 12;

/// Approximate size of the largest chunk, unless pages are large. The smallest page holds two such chunks.
const USUAL_CHUNK_MAX: usize = 8 << 10;

/// In large pages, the largest chunk size is chosen so that a page holds at least this many chunks.
const CHUNKS_PER_PAGE_MIN: usize = 8;

/// Upper limit of a chunk size, because an item header has only 16 bits for the number of value bytes in its chunk.
/// Chunks are then enlarged to fill their page, which can take them beyond this size, but not to twice as much.
const CHUNK_SIZE_MAX: usize = 1 << 15;

/// Minimum size of the chunks that large values are split into, in the layouts of earlier versions.
const CONTINUATION_SIZE_MIN: usize = 2048;

/// Values in slab classes below this size are never split to save memory. A page holds so many that it would not.
const CHAIN_CLASS_MIN: usize = 1024;

/// The size of the last slab class, unless it was lowered. Its chains are made for large values in either case.
const MEMCACHED_CHUNK_MAX: usize = 512 << 10;

/// The parameters that determine the chunk sizes. A warm restart reuses those of the memory file, so new parameters
/// take effect only when the store starts empty.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct ChunkSizes {
    /// Ratio between neighbouring sizes.
    pub(crate) growth: f64,
    pub(crate) continuations: ContinuationSize,
}

/// Size of the chunks that large values are split into.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum ContinuationSize {
    /// An eighth of the largest value of the slab class. Used by memory files of versions 0.2.0 to 0.8.0.
    Eighth,
    /// A sixteenth of the largest value of the slab class, but small enough that a page holds eight chunks. Used only
    /// by memory files of version 0.1.0.
    Sixteenth,
    /// See `chains.rs`.
    Fitted,
}

impl ChunkSizes {
    /// Chooses finer chunk sizes for shards with more pages.
    pub(crate) fn for_pages(pages_per_shard: u64) -> Self {
        let growth = match pages_per_shard {
            0..FEW_PAGES => 4.0,
            FEW_PAGES..256 => 1.12,
            // A growth of 1.03 wastes less memory per item, but fewer items fit overall, because each rare size ties up
            // a page in every shard.
            _ => 1.06,
        };
        Self {
            growth,
            continuations: ContinuationSize::Fitted,
        }
    }

    /// The chunks for chains in a slab class. `chunk_max` is the size of the largest single chunk.
    fn chain(self, sizes: &ItemSizes, allowance: f64, chunk_max: usize, page: PageShape) -> Chain {
        let (size, size_max) = match self.continuations {
            ContinuationSize::Fitted => return Chain::fitted(sizes.usual, allowance, page),
            ContinuationSize::Eighth => (sizes.largest / 8, page.room() / 2),
            ContinuationSize::Sixteenth => (sizes.largest / 16, chunk_max),
        };
        let size = size
            .clamp(CONTINUATION_SIZE_MIN.min(chunk_max), size_max)
            .min(CHUNK_SIZE_MAX);
        Chain {
            small: page.chunk_size(page.room() / size),
            bulk: None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkClass {
    pub(crate) class: u8,
    pub(crate) chunk_size: usize,
    /// The chunks are parts of chains.
    pub(crate) chunked: bool,
    /// The class in whose queues the items are. Only a class of bulk chunks has none itself.
    pub(crate) queued_in: ChunkClassId,
}

/// The chunk classes of one slab class.
#[derive(Clone, Copy, Debug, Default)]
struct Range {
    first: ChunkClassId,
    end: ChunkClassId,
    /// Items up to this many bytes use the first chunk class.
    smallest: usize,
    /// Start and length of this slab class's entries in [`Classes::fitting`], which cover the items above `smallest`.
    fitting_at: usize,
    fitting_count: usize,
    /// The class of the items that fit no entry, and of their small chunks. That of their bulk chunks follows it.
    chained: ChunkClassId,
}

/// How the slab class stores the items that have no single chunk.
#[derive(Clone, Copy, Debug, Default)]
struct Chains {
    chain: Chain,
    /// Some items of the class are larger than any chunk.
    exceeds_chunks: bool,
}

#[derive(Debug)]
pub(crate) struct Classes {
    /// Largest logical size of each slab class; index 0 is unused.
    wire_sizes: Vec<u32>,
    chunk_classes: ByChunkClass<ChunkClass>,
    /// By slab class; index 0 is unused.
    ranges: Vec<Range>,
    chains: Vec<Chains>,
    /// Lookup table from item size to chunk class. Each slab class has a section, with one entry per step of the chunk
    /// alignment.
    fitting: Vec<ChunkClassId>,
    /// The slab class of each logical size up to 8 KiB, in steps of 8 bytes.
    small: Vec<u8>,
    grain_shift: u32,
    cas: bool,
    /// The size limit (`-I`). It only grows, so every stored item keeps a chunk class. No table depends on it.
    item_size_max: AtomicU32,
}

/// memcached's class table for these settings, index 0 unused.
fn wire_sizes(config: &StoreConfig) -> Vec<u32> {
    let mut sizes = vec![0];
    let align = |size: u32| size.next_multiple_of(WIRE_ALIGN);
    if config.slab_sizes.is_empty() {
        let mut size = LOGICAL_OVERHEAD - 3 + config.chunk_size_min;
        let last = f64::from(config.slab_chunk_max) / config.growth_factor;
        while sizes.len() < SLAB_CLASS_COUNT_MAX - 1 && f64::from(size) < last {
            size = align(size);
            sizes.push(size);
            size = grown(size, config.growth_factor);
        }
    } else {
        sizes.extend(
            config
                .slab_sizes
                .iter()
                .take(SLAB_CLASS_COUNT_MAX - 2)
                .map(|size| align(*size)),
        );
    }
    sizes.push(config.slab_chunk_max);
    sizes
}

/// Bytes by which an item without optional fields is smaller in larder than in memcached.
const fn saved(cas: bool) -> usize {
    let cas_size = if cas { LOGICAL_CAS as usize } else { 0 };
    LOGICAL_OVERHEAD as usize + cas_size - HEADER_SIZE
}

/// The next slab class size, rounded down to whole bytes as in memcached.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "sizes are positive and far below 2^32"
)]
fn grown(size: u32, factor: f64) -> u32 {
    (f64::from(size) * factor) as u32
}

impl Classes {
    pub(crate) fn new(
        config: &StoreConfig,
        page_size: usize,
        grain: usize,
        chosen: ChunkSizes,
    ) -> Self {
        debug_assert!(grain.is_power_of_two(), "sizes are rounded by masks");
        let wire_sizes = wire_sizes(config);
        let page = PageShape {
            size: page_size,
            grain,
        };
        let per_page = (page_size / USUAL_CHUNK_MAX).min(CHUNKS_PER_PAGE_MIN);
        let chunk_max = (page.room() / per_page).min(CHUNK_SIZE_MAX) & !(grain - 1);
        let saved = saved(config.cas);
        let mut chunk_classes = Vec::new();
        let mut fitting = Vec::new();
        let mut ranges = vec![Range::default()];
        let mut chains = vec![Chains::default()];
        let id_of = |index: usize| ChunkClassId::new(u16::try_from(index).unwrap_or(u16::MAX));
        for class in 1..wire_sizes.len() {
            let wire_size = wire_sizes[class] as usize;
            let smallest = (wire_sizes[class - 1] as usize + 1).saturating_sub(saved);
            let sizes = ItemSizes {
                smallest: smallest.max(HEADER_SIZE + 4),
                usual: wire_size - saved,
                largest: wire_size - saved + OPTIONAL_SIZE_MAX,
            };
            let is_fitted = chosen.continuations == ContinuationSize::Fitted;
            // The last slab class also holds all larger items.
            let is_last = class == wire_sizes.len() - 1;
            let chain = match is_last && is_fitted {
                true => Chain::fitted(MEMCACHED_CHUNK_MAX, f64::INFINITY, page),
                false => chosen.chain(&sizes, allowance(wire_size), chunk_max, page),
            };
            let mut singles = match sizes.largest <= chunk_max {
                true => sizes.chunk_sizes(page, chosen.growth),
                false => Vec::new(),
            };
            if is_fitted && wire_size >= CHAIN_CLASS_MIN {
                let memory_max = allowance(wire_size).max(chain.memory_of(sizes.usual, page));
                singles.retain(|size| page.memory_of(*size) <= memory_max);
            }
            let first = id_of(chunk_classes.len());
            let fitting_at = fitting.len();
            let class = u8::try_from(class).expect("there are fewer than 64 slab classes");
            let mut before = singles.first().copied().unwrap_or(0);
            for &chunk_size in &singles {
                let id = id_of(chunk_classes.len());
                fitting.extend((before..chunk_size).step_by(grain).map(|_| id));
                before = chunk_size;
                chunk_classes.push(ChunkClass {
                    class,
                    chunk_size,
                    chunked: false,
                    queued_in: id,
                });
            }
            let chained = id_of(chunk_classes.len());
            if before < sizes.largest || is_last {
                let chunk_sizes = [Some(chain.small), chain.bulk.map(|bulk| bulk.size)];
                let parts = chunk_sizes.into_iter().flatten();
                chunk_classes.extend(parts.map(|chunk_size| ChunkClass {
                    class,
                    chunk_size,
                    chunked: true,
                    queued_in: chained,
                }));
            }
            ranges.push(Range {
                first,
                end: id_of(chunk_classes.len()),
                smallest: singles.first().copied().unwrap_or(0),
                fitting_at,
                fitting_count: fitting.len() - fitting_at,
                chained,
            });
            chains.push(Chains {
                chain,
                exceeds_chunks: sizes.largest > chunk_max || is_last,
            });
        }
        let mut classes = Self {
            small: Vec::new(),
            cas: config.cas,
            item_size_max: AtomicU32::new(config.item_size_max),
            wire_sizes,
            chunk_classes: chunk_classes.into_iter().collect(),
            ranges,
            chains,
            fitting,
            grain_shift: grain.trailing_zeros(),
        };
        classes.small = (0..=1024).map(|step| classes.search(step * 8)).collect();
        classes
    }

    fn search(&self, logical_size: u32) -> u8 {
        let above = self.wire_sizes[1..].partition_point(|size| *size < logical_size);
        u8::try_from(above + 1).unwrap_or(u8::MAX).min(self.max())
    }

    pub(crate) fn max(&self) -> u8 {
        u8::try_from(self.wire_sizes.len() - 1).unwrap_or(u8::MAX)
    }

    pub(crate) fn wire_size(&self, class: u8) -> u32 {
        self.wire_sizes
            .get(usize::from(class))
            .copied()
            .unwrap_or(0)
    }

    /// The slab class of a logical size that is within the limit.
    #[inline]
    pub(crate) fn class_of(&self, logical_size: u64) -> u8 {
        let step = usize::try_from(logical_size.div_ceil(8)).unwrap_or(usize::MAX);
        match self.small.get(step) {
            Some(class) => *class,
            None => self.search(u32::try_from(logical_size).unwrap_or(u32::MAX)),
        }
    }

    #[inline]
    pub(crate) fn class_of_item(&self, key_size: usize, value_size: u32, client_flags: u32) -> u8 {
        self.class_of(item::logical_size(
            key_size,
            value_size,
            client_flags,
            self.cas,
        ))
    }

    pub(crate) fn has_cas(&self) -> bool {
        self.cas
    }

    pub(crate) fn saved(&self) -> u64 {
        saved(self.cas) as u64
    }

    #[inline(always)]
    pub(crate) fn item_size_max(&self) -> u32 {
        self.item_size_max.load(Ordering::Relaxed)
    }

    pub(crate) fn raise_item_size_max(&self, size: u32) {
        self.item_size_max.fetch_max(size, Ordering::Relaxed);
    }

    /// `None` if the item is too large for this store.
    #[inline(always)]
    pub(crate) fn chunk_class_for(&self, spec: &ItemSpec) -> Option<ChunkClassId> {
        let logical_size = spec.logical_size(self.cas);
        if logical_size > u64::from(self.item_size_max()) {
            return None;
        }
        let range = &self.ranges[usize::from(self.class_of(logical_size))];
        let above = spec.physical_size().saturating_sub(range.smallest);
        if above == 0 {
            return Some(range.first);
        }
        let step = (above - 1) >> self.grain_shift;
        if step < range.fitting_count {
            return Some(self.fitting[range.fitting_at + step]);
        }
        Some(range.chained)
    }

    /// Whether an item fits in one chunk, even if a later request adds optional fields. Small compressed items
    /// require this.
    pub(crate) fn stays_in_one_chunk(&self, spec: &ItemSpec) -> bool {
        let widest = ItemSpec {
            with_expiry: true,
            assigned_cas: Some(u64::MAX),
            ..*spec
        };
        self.chunk_class_for(&widest)
            .is_some_and(|id| widest.physical_size() <= self.chunk_class(id).chunk_size)
    }

    /// CRC-32 of everything that determines where an item lies in its page. It is saved with a memory file.
    pub(crate) fn fingerprint(&self) -> u32 {
        let mut numbers = vec![PAGE_HEADER_SIZE, usize::from(self.cas)];
        numbers.extend(self.wire_sizes.iter().map(|size| *size as usize));
        for chunk_class in self.chunk_classes.iter() {
            let ChunkClass {
                class,
                chunk_size,
                chunked,
                ..
            } = *chunk_class;
            numbers.extend([usize::from(class), chunk_size, usize::from(chunked)]);
        }
        let mut checksum = crc32fast::Hasher::new();
        for number in numbers {
            checksum.update(&(number as u64).to_le_bytes());
        }
        checksum.finalize()
    }

    pub(crate) fn wire_sizes(&self) -> &[u32] {
        &self.wire_sizes
    }

    /// The size of the largest items of a chunk class, in bytes.
    pub(crate) fn item_size(&self, chunk_class: &ChunkClass) -> f64 {
        if chunk_class.chunked {
            f64::from(self.wire_size(chunk_class.class))
        } else {
            chunk_class.chunk_size as f64
        }
    }

    pub(crate) fn chunk_classes(&self) -> &ByChunkClass<ChunkClass> {
        &self.chunk_classes
    }

    #[inline]
    pub(crate) fn chunk_class(&self, id: ChunkClassId) -> &ChunkClass {
        &self.chunk_classes[id]
    }

    /// The chunk classes of a slab class.
    pub(crate) fn chunk_classes_of(&self, class: u8) -> ChunkClassIds {
        self.ranges
            .get(usize::from(class))
            .map_or_else(ChunkClassIds::default, |range| ChunkClassIds {
                start: range.first,
                end: range.end,
            })
    }

    /// Whether a slab class has items that are larger than any chunk.
    pub(crate) fn exceeds_chunks(&self, class: u8) -> bool {
        self.chains[usize::from(class)].exceeds_chunks
    }

    fn chain_of(&self, head: ChunkClassId) -> &Chain {
        &self.chains[usize::from(self.chunk_classes[head].class)].chain
    }

    /// The class of the next continuation chunks of a value that lacks `missing` bytes, and how many of them it needs.
    /// `head` is the class of its first chunk.
    pub(crate) fn next_chunks(&self, head: ChunkClassId, missing: usize) -> (ChunkClassId, usize) {
        match self.chain_of(head).bulk_count(missing) {
            0 => (head, missing.div_ceil(self.continuation_room(head))),
            count => (head.next(), count),
        }
    }

    /// The classes that the continuation chunks of an item in the class `head` can have.
    pub(crate) fn continuation_classes(&self, head: ChunkClassId) -> ChunkClassIds {
        ChunkClassIds {
            start: head,
            end: self.ranges[usize::from(self.chunk_classes[head].class)].end,
        }
    }

    /// Total size of the continuation chunks for `rest` bytes. A value that has grown by appends has more small chunks
    /// and fewer bulk chunks, so for such a value this is only close.
    pub(crate) fn continuations_size(&self, head: ChunkClassId, rest: usize) -> usize {
        let chain = self.chain_of(head);
        let (bulk_count, small_count) = chain.counts(rest);
        small_count * chain.small + chain.bulk.map_or(0, |bulk| bulk_count * bulk.size)
    }

    /// Bytes of value in one continuation chunk.
    pub(crate) fn continuation_room(&self, chunk_class: ChunkClassId) -> usize {
        self.chunk_classes[chunk_class].chunk_size - CONTINUATION_HEADER_SIZE
    }
}

/// Sizes of the items of a slab class in memory, in bytes.
struct ItemSizes {
    smallest: usize,
    /// The largest item without optional fields. This size is common, because clients size values to fill a slab class.
    usual: usize,
    /// Size of the largest item when it has all optional fields.
    largest: usize,
}

impl ItemSizes {
    /// Chooses the chunk sizes for these items. Neighbouring sizes differ by a factor of at most `growth`. If such a
    /// step is too small to change the number of chunks per page, it is widened until that number changes by one. Each
    /// size is then rounded up to fill the page, so that no space is wasted at its end.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_precision_loss,
        clippy::cast_sign_loss,
        reason = "sizes of a few kilobytes"
    )]
    fn chunk_sizes(&self, page: PageShape, growth: f64) -> Vec<usize> {
        let (room, grain) = (page.room(), page.grain);
        let usual = self.usual.next_multiple_of(grain);
        let mut last = page.chunk_size(room / self.largest.next_multiple_of(grain));
        let mut sizes = vec![last];
        while last >= self.smallest {
            let mut finer = ((last as f64 / growth) as usize).next_multiple_of(grain);
            if last > usual {
                finer = finer.max(usual);
            }
            // A size with as many chunks per page as the previous one would save nothing, and only spread the items
            // over more pages.
            let count = (room / finer).max(room / last + 1);
            last = page.chunk_size(count);
            sizes.push(last);
        }
        // The loop ended on a size that is too small for any item of this class, so drop it.
        sizes.pop();
        sizes.reverse();
        sizes
    }
}

#[cfg(test)]
mod tests {
    use larder_base::time::Expiry;

    use super::super::geometry::Geometry;
    use super::*;
    use crate::testing;

    fn classes(growth: f64) -> Classes {
        let chosen = ChunkSizes {
            growth,
            continuations: ContinuationSize::Eighth,
        };
        Classes::new(&testing::config(64), 1 << 16, 4, chosen)
    }

    fn spec(key_size: usize, value_size: u32) -> ItemSpec {
        ItemSpec {
            key_size,
            value_size,
            client_flags: 0,
            expiry: Expiry::NEVER,
            with_expiry: false,
            assigned_cas: None,
            binary_key: false,
        }
    }

    #[test]
    fn the_default_table_is_memcacheds() {
        let sizes = wire_sizes(&testing::config(64));
        assert_eq!(sizes.len() - 1, 39);
        assert_eq!(sizes[1..6], [96, 120, 152, 192, 240]);
        assert_eq!(sizes[25], 21_696);
        assert_eq!(sizes[31], 82_792);
        assert_eq!(sizes[38..], [394_840, 524_288]);
    }

    #[test]
    fn class_ids_follow_the_logical_size() {
        let classes = classes(1.06);
        assert_eq!(classes.class_of(96), 1);
        assert_eq!(classes.class_of(97), 2);
        assert_eq!(classes.class_of(8192), 21);
        assert_eq!(classes.class_of(82_792), 31);
        assert_eq!(classes.class_of(82_793), 32);
        assert_eq!(classes.class_of(1 << 20), 39);
    }

    #[test]
    fn every_item_fits_its_chunk_class_and_no_smaller_one() {
        for growth in [1.02, 1.06, 1.25, 4.0] {
            let classes = classes(growth);
            for value_size in (0..20_000).step_by(7).chain([500_000, 1_048_000]) {
                for (expiry, assigned_cas) in [(0, None), (9, None), (9, Some(1))] {
                    let expiry = Expiry::at(expiry);
                    let spec = ItemSpec {
                        expiry,
                        with_expiry: expiry != Expiry::NEVER,
                        assigned_cas,
                        ..spec(20, value_size)
                    };
                    let chunk_class = classes.chunk_class_for(&spec).expect("within the limit");
                    let found = classes.chunk_class(chunk_class);
                    assert_eq!(found.class, classes.class_of_item(20, value_size, 0));
                    assert!(found.chunked || found.chunk_size >= spec.physical_size());
                    let smaller = ChunkClassIds {
                        end: chunk_class,
                        ..classes.chunk_classes_of(found.class)
                    };
                    let holds =
                        |chunk_class: ChunkClassId| classes.chunk_class(chunk_class).chunk_size;
                    assert!(
                        smaller
                            .into_iter()
                            .all(|chunk_class| holds(chunk_class) < spec.physical_size())
                    );
                }
            }
        }
    }

    #[test]
    fn chunks_fill_their_pages_and_larger_ones_are_fewer_per_page() {
        for growth in [1.03, 1.12, 4.0] {
            let classes = classes(growth);
            let room = (1 << 16) - PAGE_HEADER_SIZE;
            for class in 1..=classes.max() {
                let mut counts = Vec::new();
                for chunk_class in classes.chunk_classes_of(class) {
                    let size = classes.chunk_class(chunk_class).chunk_size;
                    counts.push(room / size);
                    assert!(room / (size + 4) < room / size, "{size} could be larger");
                }
                let last = classes.chunk_classes_of(class).end.previous();
                let chunked = classes.chunk_class(last).chunked;
                counts.truncate(counts.len() - usize::from(chunked));
                assert!(
                    counts.is_sorted_by(|fine, coarse| fine > coarse),
                    "{counts:?}"
                );
            }
        }
    }

    #[test]
    fn each_memory_limit_has_usable_chunks() {
        let config = testing::config(64);
        for limit_shift in 21..=46 {
            let geometry = Geometry::new(1 << limit_shift, 1);
            let page_size = 1 << geometry.page_shift;
            let grain = 1 << geometry.grain_shift;
            let classes = Classes::new(&config, page_size, grain, ChunkSizes::for_pages(512));
            for chunk_class in classes.chunk_classes.iter() {
                let size = chunk_class.chunk_size;
                assert!(
                    (grain..page_size).contains(&size),
                    "2^{limit_shift}: {size}"
                );
            }
        }
    }

    #[test]
    fn the_size_limit_counts_what_memcached_counts() {
        let classes = classes(1.25);
        let spec = |value_size| spec(3, value_size);
        assert!(classes.chunk_class_for(&spec((1 << 20) - 62)).is_some());
        assert!(classes.chunk_class_for(&spec((1 << 20) - 61)).is_none());
    }

    #[test]
    fn the_last_class_takes_what_is_larger_than_any_chunk() {
        for slab_chunk_max in [1 << 10, 4 << 10, 16 << 10, 512 << 10] {
            let config = StoreConfig {
                slab_chunk_max,
                ..testing::config(64)
            };
            let classes = Classes::new(&config, 1 << 16, 4, ChunkSizes::for_pages(1024));
            for value_size in [100, 1000, 3000, 5000, 11_000, 100_000, 1_000_000] {
                let spec = spec(20, value_size);
                let chunk_class = classes.chunk_class_for(&spec).expect("within the limit");
                let found = classes.chunk_class(chunk_class);
                assert!(found.chunked || found.chunk_size >= spec.physical_size());
            }
        }
    }

    /// If this fails, memory files of earlier versions no longer open.
    #[test]
    fn the_fingerprint_depends_on_numbers_only() {
        assert_eq!(classes(1.06).fingerprint(), 2_124_064_445);
        assert_eq!(classes(4.0).fingerprint(), 1_822_747_720);
    }

    #[test]
    fn a_finer_growth_wastes_less() {
        let waste = |growth| {
            let classes = classes(growth);
            (0..2000).fold(0, |waste, value_size| {
                let spec = spec(20, value_size);
                let chunk_class = classes.chunk_class_for(&spec).expect("within the limit");
                waste + classes.chunk_class(chunk_class).chunk_size - spec.physical_size()
            })
        };
        assert!(waste(1.06) < waste(1.25) / 2);
    }
}
