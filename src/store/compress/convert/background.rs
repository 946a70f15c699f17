//! Background compression of cold items while free memory is short.
//!
//! Sets do not compress large values, or any value while memory is plentiful. A background thread therefore walks the
//! queues that the policy calls cold, starting at the tail, and rewrites the plain items with a compressed value:
//!
//! ```text
//!   tail: next to be evicted                                  head: new in the queue
//!   | these do not shrink, or were hit again | to be compressed |
//!                                           ^ Queues::visit_next
//! ```
//!
//! Start reading at [`Store::compress_share`].

use std::sync::atomic::Ordering;

use larder_base::time::Now;

use super::backoff::ValueKind;
use super::large::{Attempt, is_eligible};
use super::small::CopiedItem;
use crate::Store;
use crate::compress::codec::lz4::Effort;
use crate::compress::state::{COMPRESSOR, CompressionState, Compressor, SIZES};
use crate::item::{ChunkKind, Flag, ItemHeader, State};
use crate::maintenance::share::ShardShare;
use crate::memory::arena::ItemHandle;
use crate::memory::ids::ChunkClassId;
use crate::progress::Progress;
use crate::shard::{Items, Shard};
use crate::slot::{Job, ShardSlot};

/// Maximum number of items compressed in one batch, with the shard unlocked. Each takes some tens of microseconds.
const ITEMS_MAX: usize = 32;

/// A batch also ends once it has this many bytes of large values.
const LARGE_SIZE_MAX: u32 = 64 << 10;

/// Maximum number of items examined per lock acquisition.
const VISITED_MAX: usize = 256;

/// Number of batches that one step may compress. Each batch comes from the next shard in turn.
const BATCHES_MAX: usize = 16;

/// The items that were collected under one lock.
#[derive(Debug, Default)]
struct Batch {
    small: Vec<CopiedItem>,
    /// The keys of large values, and the total size of those values.
    large: Vec<(Vec<u8>, ValueKind)>,
    large_size: u32,
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.small.is_empty() && self.large.is_empty()
    }

    fn is_full(&self) -> bool {
        self.small.len() == ITEMS_MAX || self.large_size >= LARGE_SIZE_MAX
    }
}

impl Store {
    /// Decides whether free memory is short, which turns compression on. Must be called several times a second,
    /// because a store can fill up that quickly.
    pub(crate) fn update_memory_pressure(&self) {
        let pages = self.common.pool.state();
        // Hysteresis: start below 25% free memory and stop at 33%.
        let was_short = self.compression.is_memory_short();
        let wanted = pages.limit / if was_short { 3 } else { 4 };
        let is_short = self.compresses() && pages.limit.saturating_sub(pages.lent) < wanted;
        // Every set reads this flag, so do not take its cache line from the workers without need.
        if is_short != was_short {
            let flag = &self.compression.is_memory_short;
            flag.store(is_short, Ordering::Relaxed);
        }
    }

    /// Whether values are being compressed for lack of memory.
    pub fn is_short_of_memory(&self) -> bool {
        self.compression.is_memory_short()
    }

    /// Compresses some cold items of these shards, if free memory is short.
    pub(crate) fn compress_share(&self, share: &mut ShardShare, pause: fn(), now: Now) -> Progress {
        if !self.compression.is_memory_short() {
            return Progress::Done;
        }
        self.compress_step(share, pause, now)
    }

    /// Runs one step of background compression, regardless of how much memory is free.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn force_compress_step(&self, now: Now) -> Progress {
        self.compress_step(&mut self.all_shards.lock(), || (), now)
    }

    /// Compresses up to [`BATCHES_MAX`] batches. The work is done after a round in which no shard had a full one.
    fn compress_step(&self, share: &mut ShardShare, pause: fn(), now: Now) -> Progress {
        let _step = self.compression.steps.read();
        let shard_count = share.shards.len();
        let mut finished = 0;
        let mut batches = 0;
        while finished < shard_count {
            if batches == BATCHES_MAX {
                return Progress::More;
            }
            let slot = &self.slots[share.compressing];
            share.compressing = share.after(share.compressing);
            finished += 1;
            if !slot.is_marked(Job::Compression) {
                continue;
            }
            let Some(progress) = self.compress_batch(slot, now) else {
                continue;
            };
            pause();
            batches += 1;
            if progress.has_more() {
                slot.mark(Job::Compression);
                finished = 0;
            }
        }
        Progress::Done
    }

    /// Compresses the next cold items of a shard. Returns `None` if it had nothing to do.
    fn compress_batch(&self, slot: &ShardSlot, now: Now) -> Option<Progress> {
        let (batch, progress) = COMPRESSOR.with_borrow_mut(|compressor| {
            slot.lock_for(Job::Compression, now)
                .next_batch(&self.compression, compressor)
        });
        if batch.is_empty() {
            return progress.has_more().then_some(progress);
        }
        for item in &batch.small {
            self.compress_small(item, Effort::Fast, now);
        }
        for (key, kind) in batch.large {
            let attempt = self.compress_large(&self.key(&key), now);
            COMPRESSOR.with_borrow_mut(|compressor| match attempt {
                Attempt::Shrunk => compressor.large_backoff.record_success(kind),
                Attempt::Incompressible => compressor.large_backoff.record_failure(kind),
                Attempt::Skipped => {}
            });
        }
        Some(progress)
    }
}

impl Shard {
    /// Collects the next candidates for compression. The work is done if all cold items have been visited.
    fn next_batch(
        &mut self,
        state: &CompressionState,
        compressor: &mut Compressor,
    ) -> (Batch, Progress) {
        let size_max = state.size_max();
        let mut batch = Batch::default();
        let mut visited = 0;
        let classes = self.items.classes();
        let has_dictionary = state.current.load().is_some();
        let first = if has_dictionary {
            ChunkClassId::FIRST
        } else {
            let smallest_large = classes.class_of(*SIZES.end() as u64);
            classes.chunk_classes_of(smallest_large).start
        };
        for _ in self.items.chunk_class_ids().filter(|id| *id >= first) {
            let chunk_class = self.compression.next_cold_class.max(first);
            self.compression.next_cold_class = self
                .items
                .classes()
                .chunk_classes()
                .next_wrapping(chunk_class);
            if self.items.pages_of(chunk_class).used == 0 {
                continue;
            }
            loop {
                if visited == VISITED_MAX || batch.is_full() {
                    return (batch, Progress::More);
                }
                let Some(handle) = self.visit_next_cold(chunk_class) else {
                    break;
                };
                visited += 1;
                let chunk = self.items.chunk(handle);
                let header = ItemHeader::read(chunk);
                if header.is(Flag::ACTIVE) || self.compression.is_skipped(&header) {
                    continue;
                }
                let size = header.stored_size(chunk);
                if is_eligible(&header, chunk, size_max) {
                    let kind = ValueKind::of(&header, chunk);
                    if compressor.large_backoff.admit(kind) {
                        batch.large.push((header.key(chunk).to_vec(), kind));
                        batch.large_size += header.plain_size(chunk);
                    }
                } else if has_dictionary
                    && header.is_convertible()
                    && !header.has(State::COMPRESSED)
                    && SIZES.contains(&(size as usize))
                    && size <= size_max
                    && !compressor.try_skip(header.inline_value(chunk), header.client_flags(chunk))
                {
                    batch.small.push(self.copy_item(handle, &header));
                }
            }
        }
        (batch, Progress::Done)
    }

    /// The next item of a chunk class that has become cold.
    fn visit_next_cold(&mut self, chunk_class: ChunkClassId) -> Option<ItemHandle> {
        let mut cold_queues = self.policy.cold_queues().iter();
        cold_queues.find_map(|queue| self.items.visit_next(chunk_class, *queue))
    }
}

impl Items {
    /// Whether `handle` is an item of this chunk class. Accepts a stale handle whose chunk or page has been reused.
    pub(crate) fn is_linked_item(&self, handle: ItemHandle, chunk_class: ChunkClassId) -> bool {
        !handle.is_none()
            && self.is_chunk(handle, chunk_class)
            && self.kind_of(handle) == ChunkKind::Linked
    }
}
