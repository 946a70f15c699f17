//! Decompresses values that have become popular.
//!
//! Each read of a compressed value decompresses it, which takes many times as long as a copy. A
//! shard therefore counts these reads in a small hash table that it clears at least once a second. An item that reaches
//! [`POPULAR_READS`] is stored uncompressed by the next maintenance step, and marked so that it stays
//! uncompressed (see `skip.rs`).
//!
//! The cost is that fewer popular items fit in memory.

use ahash::RandomState;
use larder_base::time::Now;

use crate::compress::state::ShardCompression;
use crate::item::{ItemHeader, State};
use crate::memory::arena::ItemHandle;
use crate::memory::ids::ChunkClassId;
use crate::shard::Shard;

/// Reads within one counting period that make a value popular. They cost several times as much as decompressing the
/// item now and compressing it again later.
const POPULAR_READS: u8 = 24;

/// The cost of a read is in its bytes, so it counts once for each of this many.
const READ_SIZE: u32 = 32 << 10;

/// Even the largest value needs this many reads, or a single pass over the cache would decompress it.
const LARGE_POPULAR_READS: u8 = 4;

const COUNTER_BITS: u32 = 12;

/// Clients do not choose the handles, so the seeds need not be secret.
const HASHER: RandomState = RandomState::with_seeds(1, 2, 3, 4);

/// A counting period also ends after this many reads. Items share counters, so in a longer period, reads that are
/// spread evenly over many items would add up to [`POPULAR_READS`].
const PERIOD_READS: u32 = 4 << COUNTER_BITS;

/// Maximum number of items that wait to be decompressed. Further ones are found again in a later period.
const WAITING_MAX: usize = 256;

/// Items that are decompressed per lock acquisition.
const STEP_ITEMS: usize = 16;

/// The recent reads of a shard's compressed values.
#[derive(Debug, Default)]
pub(crate) struct CompressedReads {
    /// Indexed by a hash of the item's handle. Empty until the first read of a period.
    counters: Vec<u8>,
    period_reads: u32,
    /// The handles may be stale, because their items can move or be freed.
    popular: Vec<(ItemHandle, ChunkClassId)>,
}

impl CompressedReads {
    fn count(&mut self, handle: ItemHandle, size: u32, chunk_class: impl FnOnce() -> ChunkClassId) {
        if self.period_reads >= PERIOD_READS {
            self.end_period();
        }
        let reads = u8::try_from(size.div_ceil(READ_SIZE)).unwrap_or(u8::MAX);
        let reads = reads.min(POPULAR_READS / LARGE_POPULAR_READS);
        self.period_reads += u32::from(reads);
        self.counters.resize(1 << COUNTER_BITS, 0);
        let index = HASHER.hash_one(handle) >> (u64::BITS - COUNTER_BITS);
        let counter = &mut self.counters[usize::try_from(index).expect("12 bits")];
        *counter += reads;
        if *counter >= POPULAR_READS {
            *counter = 0;
            let item = (handle, chunk_class());
            if self.popular.len() < WAITING_MAX && !self.popular.contains(&item) {
                self.popular.push(item);
            }
        }
    }

    pub(crate) fn end_period(&mut self) {
        self.counters.clear();
        self.period_reads = 0;
    }
}

impl Shard {
    /// Counts a client's read of a compressed value.
    #[inline(never)]
    pub(crate) fn count_compressed_read(&mut self, handle: ItemHandle) {
        let chunk = self.items.chunk(handle);
        let size = ItemHeader::read(chunk).plain_size(chunk);
        let chunk_class = || self.items.chunk_class_of(handle);
        self.compression.reads.count(handle, size, chunk_class);
    }

    /// Decompresses some of the items that have become popular. Stops at a large one and returns its key, because the
    /// caller must decompress that without the lock.
    #[must_use]
    pub(crate) fn decompress_popular_items(&mut self, now: Now) -> Option<Vec<u8>> {
        for _ in 0..STEP_ITEMS {
            let Some((handle, chunk_class)) = self.compression.reads.popular.pop() else {
                break;
            };
            if !self.items.is_linked_item(handle, chunk_class) {
                continue;
            }
            let chunk = self.items.chunk(handle);
            let header = ItemHeader::read(chunk);
            if header.has(State::COMPRESSED) {
                let key = header.key(chunk).to_vec();
                let is_large = header.block_layout(chunk).is_some();
                self.skip_compression_of(header.sequence);
                if is_large {
                    return Some(key);
                }
                self.decompress_item(&key, now);
            }
        }
        None
    }
}

impl ShardCompression {
    pub(crate) fn has_popular_items(&self) -> bool {
        !self.reads.popular.is_empty()
    }
}
