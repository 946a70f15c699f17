//! Stores compressed items, keeps their counters, and turns them back into uncompressed ones.

use crate::store::api::{HashedKey, Put, PutReply};
use crate::store::compress::census::CensusEntry;
use crate::store::compress::codec::lz4::Effort;
use crate::store::compress::state::{COMPRESSOR, Compressed, SIZES};
use crate::store::item::compressed::{PREFIX_SIZE, number_of, size_of};
use crate::store::item::{self, ItemHeader, ItemSpec, Queue, State, ValueForm};
use crate::store::memory::arena::ItemHandle;
use crate::store::memory::slab::Slabs;
use crate::store::ops::rewrite::Rewritten;
use crate::store::shard::{AllocError, Evict, FoundItem, LinkChange, Shard};
use crate::store::{Store, value_size};
use crate::time::Now;

/// Largest value that is compressed during a set. Compressing a larger one would add too much latency.
const PUT_SIZE_MAX: usize = 1 << 10;

impl Store {
    /// Whether the value of this put is eligible for compression with a dictionary.
    #[inline]
    pub(in crate::store) fn may_compress(&self, put: &Put, value: &[u8]) -> bool {
        SIZES.contains(&value.len())
            && value_size(value) <= self.compression.dictionary_size_max()
            && !put.mode.appends()
    }

    /// Whether the value of this put may be compressed during the put, if memory is short.
    #[inline]
    pub(in crate::store) fn may_shrink(&self, put: &Put, value: &[u8]) -> bool {
        value.len() <= PUT_SIZE_MAX && self.may_compress(put, value)
    }

    /// The variant of [`Self::put`] used while memory is short. If no chunk is free for the value, it is compressed
    /// right away: otherwise it would evict a recent item that background compression has not reached yet.
    #[inline(never)]
    pub(in crate::store) fn put_under_memory_pressure(
        &self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        now: Now,
    ) -> PutReply {
        let may_shrink = self.may_shrink(put, value);
        self.put_by(key, put, value, now, |shard| {
            if may_shrink {
                shard.put_or_compress(key, put, value, now)
            } else {
                shard.put(key, put, value, now)
            }
        })
    }
}

impl Shard {
    /// Like [`Self::put`], but compresses the value if it would otherwise evict an item. That happens under the lock,
    /// so that a set takes the lock only once. The thread's budget limits it to a fraction of a microsecond per set.
    pub(crate) fn put_or_compress(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        now: Now,
    ) -> Result<PutReply, AllocError> {
        COMPRESSOR.with_borrow_mut(|compressor| {
            compressor.refill_budget();
            if self.compression.current.is_none() || !compressor.has_budget() {
                return self.put(key, put, value, now);
            }
            if let Ok(reply) = self.put_without_evicting(key, put, value, now) {
                return Ok(reply);
            }
            // Borrow the dictionary for the duration of the put. A clone would write to a counter that all workers
            // share.
            let current = self.compression.current.take();
            let compressed = current.as_ref().and_then(|dictionary| {
                compressor.compress(value, put.client_flags, dictionary, Effort::Fast)
            });
            let result = self.put_precompressed(key, put, value, compressed.as_ref(), now);
            self.compression.current = current;
            result
        })
    }

    #[inline(never)]
    fn put_without_evicting(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        now: Now,
    ) -> Result<PutReply, AllocError> {
        self.put_as(key, put, value, None, Evict::No, now)
    }

    #[inline(never)]
    pub(crate) fn put_precompressed(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        compressed: Option<&Compressed<'_>>,
        now: Now,
    ) -> Result<PutReply, AllocError> {
        self.put_as(key, put, value, compressed, Evict::Old, now)
    }

    /// Whether this shard can store the compressed value: its dictionary must still be installed, and the item must fit
    /// into one chunk. `spec` describes the item without compression.
    pub(crate) fn accepts_compressed(&self, spec: &ItemSpec, compressed: &Compressed<'_>) -> bool {
        let spec = ItemSpec {
            value_size: value_size(compressed.bytes),
            ..*spec
        };
        self.compression.dictionaries.has(compressed.dictionary)
            && self.common.classes.stays_in_one_chunk(&spec)
    }

    /// Stores a compressed value. `spec` describes the item without compression.
    pub(crate) fn store_compressed(
        &mut self,
        spec: &ItemSpec,
        key: &HashedKey<'_>,
        compressed: &Compressed<'_>,
        old: Option<&FoundItem>,
        now: Now,
    ) -> Result<ItemHandle, AllocError> {
        let spec = ItemSpec {
            value_size: value_size(compressed.bytes),
            ..*spec
        };
        if let Some(old) = old
            && let Some(chunk_class) = self.common.classes.chunk_class_for(&spec)
            && old.header.is_replaceable_by_compressed()
            && self.has_class_and_queue_for(old, &spec, chunk_class, now)
        {
            let saves_before = self.compression.saved_bytes();
            if old.header.has(State::COMPRESSED) {
                self.count_compressed(old.handle, LinkChange::Unlinked);
            }
            self.overwrite(old, &spec, chunk_class, key.bytes, compressed.bytes, now);
            item::set_state(
                self.memory.item_header_mut(old.handle),
                State::COMPRESSED,
                true,
            );
            self.count_compressed(old.handle, LinkChange::Linked);
            // `overwrite` has counted the compressed sizes, but clients must see the uncompressed ones.
            let stats = &mut self.stats[chunk_class];
            stats.mem_requested =
                stats.mem_requested + self.compression.saved_bytes() - saves_before;
            return Ok(old.handle);
        }
        let handle = self.build(&spec, key.bytes, compressed.bytes, Evict::Old, now)?;
        item::set_state(self.memory.item_header_mut(handle), State::COMPRESSED, true);
        self.link_over(handle, key.bytes, key.hash.0, now)?;
        Ok(handle)
    }

    /// Updates the counters when a compressed item is linked or unlinked.
    #[cold]
    pub(crate) fn count_compressed(&mut self, handle: ItemHandle, change: LinkChange) {
        let entry = self.census_entry(handle);
        if change == LinkChange::Linked {
            self.compression.census.add(&entry);
        } else {
            self.compression.census.remove(&entry);
        }
        let chunk = self.memory.at(handle);
        let header = ItemHeader::read(chunk);
        let compression = &mut self.compression;
        let Some(layout) = header.block_layout(chunk) else {
            return compression
                .dictionaries
                .count(header.inline_value(chunk), change);
        };
        let saves = u64::from(layout.plain_size - header.stored_size(chunk));
        if change == LinkChange::Linked {
            compression.large_items += 1;
            compression.large_saves += saves;
        } else {
            compression.large_items -= 1;
            compression.large_saves -= saves;
        }
    }

    /// Describes a compressed item for the per-class stats of compression.
    #[inline(never)]
    pub(crate) fn census_entry(&self, handle: ItemHandle) -> CensusEntry {
        let chunk = self.memory.at(handle);
        let header = ItemHeader::read(chunk);
        let classes = &self.common.classes;
        let host = classes.chunk_class(Slabs::chunk_class_of(&self.memory, handle));
        let logical_size = self.logical_size(&header, chunk);
        CensusEntry {
            class: classes.class_of(logical_size),
            host: host.class,
            queue: header.queue(),
            logical_size,
            chunks: self.chunk_count(handle, &header) as u64,
            chunk_size: host.chunk_size as u64,
        }
    }

    /// Updates the counters when a compressed item is about to move to the queue `to`.
    #[inline]
    pub(crate) fn count_compressed_move(&mut self, handle: ItemHandle, to: Queue) {
        let entry = self.census_entry(handle);
        self.compression.census.remove(&entry);
        self.compression
            .census
            .add(&CensusEntry { queue: to, ..entry });
    }

    /// Stores a small compressed value uncompressed, if there is memory for it.
    pub(crate) fn decompress_item(&mut self, key: &[u8], now: Now) {
        let hash = self.common.hash(key);
        // The item may have been evicted to make room for one that was decompressed before it.
        let Some(old) = self.find(key, hash) else {
            return;
        };
        if self.is_dead(&old.header, self.memory.at(old.handle), now) {
            return self.free_expired(hash, old);
        }
        let mut value = Vec::new();
        self.read_value(old.handle, &old.header, &mut value);
        match self.change_form(old.handle, key, &value, ValueForm::Plain, now) {
            Ok(Rewritten::Moved(_) | Rewritten::Evicted) => {}
            // The item stays compressed, and keeps its dictionary in use. A later attempt may find memory.
            Err(_) => {}
        }
    }

    /// Whether a restored compressed item has a valid prefix, and any dictionary that it needs is installed.
    pub(crate) fn can_decompress(&self, handle: ItemHandle, header: &ItemHeader) -> bool {
        let chunk = self.memory.at(handle);
        if let Some(layout) = header.block_layout(chunk) {
            return layout.is_valid(header.stored_size(chunk));
        }
        let compressed = header.inline_value(chunk);
        compressed.len() > PREFIX_SIZE
            && size_of(compressed) as usize > compressed.len()
            && self.compression.dictionaries.slots[number_of(compressed)].is_some()
    }
}
