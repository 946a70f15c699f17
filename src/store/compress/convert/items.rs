//! Stores compressed items, keeps their counters, and turns them back into uncompressed ones.

use larder_base::time::Now;

use crate::api::{HashedKey, Put, PutReply};
use crate::compress::census::CensusEntry;
use crate::compress::codec::lz4::Effort;
use crate::compress::state::{Compressed, SIZES};
use crate::item::compressed::{PREFIX_SIZE, number_of, size_of};
use crate::item::{self, ItemHeader, ItemSpec, Queue, State, ValueForm};
use crate::memory::arena::ItemHandle;
use crate::memory::ids::ChunkClassId;
use crate::memory::slab::Slabs;
use crate::ops::rewrite::Rewritten;
use crate::shard::{AllocError, FoundItem, LinkChange, Shard};
use crate::{Store, value_size};

impl Store {
    /// The variant of [`Self::put`] for when memory is short. It compresses a small value before it locks the shard.
    /// Nearly every such value would be compressed sooner or later, and would then be stored twice.
    #[inline(never)]
    pub(crate) fn put_with_effort(
        &self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        effort: Effort,
        now: Now,
    ) -> PutReply {
        self.with_compressed(put, value, effort, |compressed| {
            self.put_by(key, put, value, now, |shard| {
                shard.put_precompressed(key, put, value, compressed, now)
            })
        })
    }

    /// Calls `store` with the compressed value of a put, or with `None` if the value is to be stored as it is.
    #[inline(always)]
    pub(crate) fn with_compressed(
        &self,
        put: &Put,
        value: &[u8],
        effort: Effort,
        store: impl FnOnce(Option<&Compressed<'_>>) -> PutReply,
    ) -> PutReply {
        let is_eligible = SIZES.contains(&value.len())
            && value_size(value) <= self.compression.dictionary_size_max()
            && !put.mode.appends();
        if !is_eligible {
            return store(None);
        }
        self.compression
            .with_compressed(value, put.client_flags, effort, store)
    }
}

impl Shard {
    #[inline(never)]
    pub(crate) fn put_precompressed(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        compressed: Option<&Compressed<'_>>,
        now: Now,
    ) -> Result<PutReply, AllocError> {
        self.put_as(key, put, value, compressed, now)
    }

    /// Whether this shard stores the compressed value: its dictionary must still be installed, and the item must fit
    /// into one chunk that is smaller than those of `chunk_class`. `spec` describes the item in that class.
    #[inline]
    pub(crate) fn accepts_compressed(
        &self,
        spec: &ItemSpec,
        chunk_class: ChunkClassId,
        compressed: &Compressed<'_>,
    ) -> bool {
        let spec = ItemSpec {
            value_size: value_size(compressed.bytes),
            ..*spec
        };
        let classes = &self.common.classes;
        let before = classes.chunk_class(chunk_class);
        let is_smaller =
            |id| before.chunked || classes.chunk_class(id).chunk_size < before.chunk_size;
        self.compression.dictionaries.has(compressed.dictionary)
            && classes.chunk_class_for(&spec).is_some_and(is_smaller)
            && classes.stays_in_one_chunk(&spec)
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
        let handle = self.build(&spec, key.bytes, compressed.bytes, now)?;
        item::set_state(self.memory.item_header_mut(handle), State::COMPRESSED, true);
        // The new item may also replace one that is in its grace period.
        if old.is_some() || self.grace.covers(key.bytes) {
            self.link_over(handle, key.bytes, key.hash.0, now)?;
        } else {
            self.link_new(handle, key.hash.0, now)?;
        }
        Ok(handle)
    }

    /// Updates the counters when a compressed item is linked or unlinked.
    #[inline(never)]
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
    #[inline(always)]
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
    #[inline(never)]
    pub(crate) fn count_compressed_move(&mut self, handle: ItemHandle, to: Queue) {
        let entry = self.census_entry(handle);
        self.compression.census.change_queue(&entry, to);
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
