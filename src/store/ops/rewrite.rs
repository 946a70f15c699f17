//! Rewriting an item with its value in another form: compressed, uncompressed, or as a location on flash.
//!
//! The new chunk must be allocated before the old one is freed, and any allocation may move or evict any linked item,
//! including the one being rewritten. A handle, header or size that was read before an allocation is therefore
//! worthless after it. Code that changes an item has three ways to deal with that:
//!
//! * Read everything first, then allocate, then link the new item by its key ([`Shard::link_over`]).
//! * Pin the item during the allocation, as `append` does.
//! * Call [`Shard::replace_value`], which looks the item up again and reports its fate as a [`Rewritten`].
//!
//! The model test checks all callers with the allocator in `store/testing/hostile.rs`.

use larder_base::time::{Expiry, Now};

use crate::item;
use crate::item::{ItemHeader, State, ValueForm};
use crate::memory::arena::ItemHandle;
use crate::shard::{AllocError, FoundItem, Shard};

/// What happened to an item that was rewritten. Its old handle is invalid in both cases.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[must_use = "the old handle is invalid, and the item may be gone"]
pub(crate) enum Rewritten {
    /// The item has the new form, and is at this handle.
    Moved(ItemHandle),
    /// The allocation of the new chunk evicted the item itself.
    Evicted,
}

impl Shard {
    /// Replaces the value of an item by another form of the same value. The CAS, the expiry and the access time are
    /// kept. After an error, the item still has its old form, but it may have been moved or evicted.
    pub(crate) fn replace_value(
        &mut self,
        old: ItemHandle,
        key: &[u8],
        hash: u64,
        value: &[u8],
        form: ValueForm,
        now: Now,
    ) -> Result<Rewritten, AllocError> {
        let chunk = self.items.chunk(old);
        let mut spec = ItemHeader::read(chunk).spec(chunk);
        spec.value_size = crate::value_size(value);
        spec.with_expiry = spec.expiry != Expiry::NEVER || !self.evicts();
        if form == ValueForm::Compressed && !self.items.classes().stays_in_one_chunk(&spec) {
            return Err(AllocError::TooLarge);
        }
        if let ValueForm::OnFlash(_) = form
            && let Some(chunk_class) = self.items.classes().chunk_class_for(&spec)
        {
            self.reserve_chunk(chunk_class, self.items.chunk_class_of(old), now)?;
        }
        let handle = self.build(&spec, key, value, now)?;
        // The shard has been locked throughout, so an item with this key is the same one, wherever it is now.
        let Some(current) = self.items.find(key, hash) else {
            self.free_chunks(handle);
            return Ok(Rewritten::Evicted);
        };
        self.link_new_form(&current, handle, form, now);
        Ok(Rewritten::Moved(handle))
    }

    /// Links a detached item in place of `current`, whose value it has in another form.
    pub(crate) fn link_new_form(
        &mut self,
        current: &FoundItem,
        handle: ItemHandle,
        form: ValueForm,
        now: Now,
    ) {
        let chunk = self.items.header_mut(handle);
        item::copy_state(chunk, &current.header);
        item::set_state(
            chunk,
            State::ON_FLASH,
            matches!(form, ValueForm::OnFlash(_)),
        );
        item::set_state(chunk, State::COMPRESSED, form == ValueForm::Compressed);
        if let ValueForm::OnFlash(bucket) = form {
            self.record_eviction_event(current.handle, bucket, now);
        }
        self.replace(current, handle, now);
        self.totals.total_items -= 1;
    }

    /// Like [`Self::replace_value`], but the rewritten item goes to the head of the LRU queue that it was already in.
    pub(crate) fn change_form(
        &mut self,
        old: ItemHandle,
        key: &[u8],
        value: &[u8],
        form: ValueForm,
        now: Now,
    ) -> Result<Rewritten, AllocError> {
        let queue = self.items.header(old).queue();
        let rewritten =
            self.replace_value(old, key, self.items.common().hash(key), value, form, now)?;
        if let Rewritten::Moved(handle) = rewritten {
            self.change_queue(handle, queue);
        }
        Ok(rewritten)
    }
}
