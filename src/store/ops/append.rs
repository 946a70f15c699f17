//! Append and prepend.
//!
//! The two parts are joined in a buffer, and the result is stored uncompressed like any other value. An append to a
//! chunked value instead fills its last continuation chunk and adds new ones, so that only the added bytes are copied.
//!
//! A large compressed value stays compressed: the bytes are added to its stored form (see `item/compressed.rs`).

use larder_base::limits::COPY_SIZE_MAX;
use larder_base::time::Now;

use super::pins::ReadPosition;
use super::put::AppendedPart;
use super::upload_state::PutTail;
use crate::api::{HashedKey, Put, PutMode, PutReply, PutStatus};
use crate::item;
use crate::item::compressed::LAYOUT_SIZE;
use crate::item::{CONTINUATION_HEADER_SIZE, Flag, ItemHeader, ItemSpec, State};
use crate::memory::arena::ItemHandle;
use crate::memory::ids::ChunkClassId;
use crate::memory::slab::Slabs;
use crate::shard::{AllocError, FoundItem, LinkChange, Shard};

impl Shard {
    fn added_size(&self, added: AppendedPart<'_>) -> u32 {
        match added {
            AppendedPart::Bytes(bytes) => crate::value_size(bytes),
            AppendedPart::Uploaded(id) => {
                let chunk = self.memory.at(self.upload_head(id));
                ItemHeader::read(chunk).stored_size(chunk)
            }
        }
    }

    /// The new item keeps the old one's client flags and expiry.
    pub(crate) fn append(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        old: &FoundItem,
        added: AppendedPart<'_>,
        now: Now,
    ) -> Result<PutReply, AllocError> {
        let chunk = self.memory.at(old.handle);
        let mut spec = old.header.spec(chunk);
        let added_size = self.added_size(added);
        spec.value_size = old.header.plain_size(chunk).saturating_add(added_size);
        spec.assigned_cas = put.assign_cas.filter(|cas| *cas != 0);
        let reject = |status| PutReply::rejected(status, added_size, self.common.classes.max());
        if old.header.has(State::ON_FLASH) {
            // Before this request runs, `RequestContext::await_flash` moves the value from flash back into memory. If
            // the value is still on flash, there was no memory for it.
            return Ok(reject(PutStatus::NoMemory));
        }
        let Some(mut chunk_class) = self.common.classes.chunk_class_for(&spec) else {
            return Ok(reject(PutStatus::NotStored));
        };
        let class = self.common.classes.chunk_class(chunk_class).class;
        let stays_compressed = old.header.block_layout(chunk).is_some();
        if stays_compressed {
            spec.value_size = old.header.stored_size(chunk) + added_size;
            let smaller = self.common.classes.chunk_class_for(&spec);
            chunk_class = smaller.expect("the plain value is within the limit");
        }
        let can_grow = self.can_grow(put, old, chunk_class);
        // The result and its source exist at the same time. If they cannot, the request would evict everything in vain.
        let source_size = if can_grow {
            added_size
        } else {
            spec.value_size
        };
        if u64::from(spec.value_size) + u64::from(source_size) > self.common.memory_limit() {
            return Ok(reject(PutStatus::NoMemory));
        }
        if can_grow {
            self.while_pinned(old, |shard| shard.grow(old.handle, added, now))?;
            self.record_growth(old, &spec, now);
            return Ok(self.stored(old.handle, class));
        }
        let mut joined = Vec::with_capacity(spec.value_size as usize);
        self.join(old, put.mode, added, &mut joined);
        if self.fits_in_place(old, &spec, chunk_class, now) {
            self.overwrite(old, &spec, chunk_class, key.bytes, &joined, now);
            return Ok(self.stored(old.handle, class));
        }
        let build = |shard: &mut Self| shard.build(&spec, key.bytes, &joined, now);
        let handle = self.while_pinned(old, build)?;
        let header = self.memory.item_header_mut(handle);
        item::set_state(header, State::COMPRESSED, stays_compressed);
        self.link_over(handle, key.bytes, key.hash.0, now)?;
        Ok(self.stored(handle, class))
    }

    /// Fills the empty buffer `joined` with the bytes to store.
    fn join(&self, old: &FoundItem, mode: PutMode, added: AppendedPart<'_>, joined: &mut Vec<u8>) {
        let chunk = self.memory.at(old.handle);
        let layout = old.header.block_layout(chunk);
        let mut position = ReadPosition::at_start(old.handle, &old.header);
        if let Some(layout) = &layout {
            self.read_stored(&mut position, LAYOUT_SIZE, joined);
            match mode {
                PutMode::Append => layout.after_append(self.added_size(added)).write(joined),
                _ => layout.after_prepend(self.added_size(added)).write(joined),
            }
        }
        let rest_size = old.header.stored_size(chunk) as usize - joined.len();
        let mut push_old = |joined: &mut Vec<u8>| match layout {
            Some(_) => self.read_stored(&mut position, rest_size, joined),
            None => self.read_at(old.handle, joined),
        };
        if mode == PutMode::Append {
            push_old(joined);
        }
        match added {
            AppendedPart::Bytes(bytes) => joined.extend_from_slice(bytes),
            AppendedPart::Uploaded(id) => self.read_at(self.upload_head(id), joined),
        }
        if mode == PutMode::Prepend {
            push_old(joined);
        }
    }

    /// Runs a step that allocates memory, with the old item pinned so that the allocation cannot evict it.
    fn while_pinned<R>(&mut self, old: &FoundItem, step: impl FnOnce(&mut Self) -> R) -> R {
        let was_pinned = old.header.has(State::PINNED);
        item::set_state(self.memory.item_header_mut(old.handle), State::PINNED, true);
        let result = step(self);
        let header = self.memory.item_header_mut(old.handle);
        item::set_state(header, State::PINNED, was_pinned);
        result
    }

    /// Whether the added bytes can be written after the old value, without moving it.
    fn can_grow(&self, put: &Put, old: &FoundItem, chunk_class: ChunkClassId) -> bool {
        put.mode == PutMode::Append
            && old.header.is_chunked()
            && !old.header.has(State::PINNED)
            && Slabs::chunk_class_of(&self.memory, old.handle) == chunk_class
    }

    /// Writes the added bytes at the end of a chunked value. On an error, nothing has changed.
    fn grow(
        &mut self,
        head: ItemHandle,
        added: AppendedPart<'_>,
        now: Now,
    ) -> Result<(), AllocError> {
        let mut tail = self.tail_of(head);
        let last = tail.last;
        let grown = match added {
            AppendedPart::Bytes(bytes) => self.fill(head, &mut tail, bytes, now).1,
            AppendedPart::Uploaded(id) => self.fill_from(head, &mut tail, id, now),
        };
        if grown.is_err() {
            let added = item::continuation_next(self.memory.at(last));
            item::set_continuation_next(self.memory.at_mut(last), ItemHandle::NONE);
            self.free_continuations(added);
        }
        grown
    }

    /// Copies the bytes of an upload to the end of an item's value.
    fn fill_from(
        &mut self,
        head: ItemHandle,
        tail: &mut PutTail,
        upload: usize,
        now: Now,
    ) -> Result<(), AllocError> {
        let source = self.upload_head(upload);
        let header = ItemHeader::read(self.memory.at(source));
        let mut at = ReadPosition::at_start(source, &header);
        let mut left = header.stored_size(self.memory.at(source)) as usize;
        let mut bytes = Vec::new();
        while left > 0 {
            bytes.clear();
            self.read_stored(&mut at, left.min(COPY_SIZE_MAX), &mut bytes);
            left -= bytes.len();
            self.fill(head, tail, &bytes, now).1?;
        }
        Ok(())
    }

    fn tail_of(&self, head: ItemHandle) -> PutTail {
        let chunk = self.memory.at(head);
        let header = ItemHeader::read(chunk);
        let chunk_class = Slabs::chunk_class_of(&self.memory, head);
        let room = self.common.classes.continuation_room(chunk_class);
        let mut last = header.first_continuation(chunk);
        let mut filled = header.stored_size(chunk) as usize - header.inline_size();
        while filled > room {
            filled -= room;
            last = item::continuation_next(self.memory.at(last));
        }
        PutTail {
            last,
            offset: CONTINUATION_HEADER_SIZE + filled,
            left: room - filled,
        }
    }

    /// Updates the header and the stats after an append in place. Clients see the result as a newly stored item.
    fn record_growth(&mut self, old: &FoundItem, spec: &ItemSpec, now: Now) {
        self.restamp(old.handle);
        let chunk_class = Slabs::chunk_class_of(&self.memory, old.handle);
        let header = old.header;
        let chunk = self.memory.at(old.handle);
        let added_size = spec.value_size - header.stored_size(chunk);
        let layout = header.block_layout(chunk);
        self.stats[chunk_class].mem_requested += u64::from(added_size);
        self.totals.total_items += 1;
        if layout.is_some() {
            self.count_compressed(old.handle, LinkChange::Unlinked);
        }
        let chunk = self.memory.at_mut(old.handle);
        header.set_value_size(chunk, spec.value_size);
        header.set_fields(chunk, spec);
        item::set_access(chunk, now.uptime());
        item::set_flag(chunk, Flag::FETCHED, false);
        item::set_flag(chunk, Flag::ACTIVE, true);
        for state in [State::STALE, State::TOKEN_SENT] {
            item::set_state(chunk, state, false);
        }
        if let Some(layout) = layout {
            let value = &mut chunk[header.value_at()..];
            layout.after_append(added_size).write(value);
            self.count_compressed(old.handle, LinkChange::Linked);
        }
    }
}
