//! Pins a value for its conversion, until a write needs its memory.
//!
//! A pinned value cannot pass its memory on, so in a full store that may not evict, its replacement would fail. A
//! conversion is optional work, and gives way: the write revokes its pin.

use larder_base::time::Now;

use crate::Store;
use crate::api::{HashedKey, Pin};
use crate::compress::convert::source::SourceItem;
use crate::item::ItemHeader;
use crate::item::compressed::BLOCK_SIZE;
use crate::memory::arena::ItemHandle;
use crate::shard::Shard;

/// A pin that can be revoked. Its id may then be reused, so it counts only while the shard still has its ticket.
#[derive(Debug)]
pub(super) struct SourcePin {
    pin: Pin,
    ticket: u64,
}

/// A write has taken the pin of a conversion.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Revoked;

#[derive(Debug)]
struct Holder {
    ticket: u64,
    pin_id: usize,
    head: ItemHandle,
}

/// The pins of a shard that conversions hold. A thread has at most one.
#[derive(Debug, Default)]
pub(crate) struct SourcePins {
    holders: Vec<Holder>,
    last_ticket: u64,
}

impl SourcePin {
    pub(super) const fn remaining(&self) -> u32 {
        self.pin.remaining
    }
}

impl Store {
    pub(super) fn pin_source<'k>(
        &self,
        key: &'k HashedKey<'k>,
        now: Now,
        is_wanted: impl FnOnce(&ItemHeader, &[u8]) -> bool,
    ) -> Option<(SourceItem<'k>, SourcePin)> {
        let mut shard = self.slot(key.hash).lock(now);
        let found = shard.find_convertible(key, now)?;
        if !is_wanted(&found.header, shard.items.chunk(found.handle)) {
            return None;
        }
        let pin = shard.pin_at(found.handle);
        let pins = &mut shard.compression.source_pins;
        pins.last_ticket += 1;
        let ticket = pins.last_ticket;
        pins.holders.push(Holder {
            ticket,
            pin_id: pin.id as usize,
            head: found.handle,
        });
        let sequence = found.header.sequence;
        Some((SourceItem { key, sequence }, SourcePin { pin, ticket }))
    }

    pub(super) fn plain_blocks(
        &self,
        source: &mut SourcePin,
    ) -> impl Iterator<Item = Result<Vec<u8>, Revoked>> {
        std::iter::from_fn(move || (source.remaining() > 0).then(|| self.plain_block(source)))
    }

    fn plain_block(&self, source: &mut SourcePin) -> Result<Vec<u8>, Revoked> {
        let mut block = Vec::new();
        while block.len() < BLOCK_SIZE && source.remaining() > 0 {
            let mut shard = self.lock_shard_of(&source.pin);
            let holders = &shard.compression.source_pins.holders;
            if !holders.iter().any(|it| it.ticket == source.ticket) {
                return Err(Revoked);
            }
            let copied = shard.read_pinned(&mut source.pin, BLOCK_SIZE - block.len(), &mut block);
            drop(shard);
            if let Some(copied) = copied {
                copied.decompress(&mut block);
            }
        }
        Ok(block)
    }

    pub(super) fn unpin_source(&self, source: SourcePin) {
        self.lock_shard_of(&source.pin)
            .release_source_pins(|holder| holder.ticket == source.ticket);
    }
}

impl Shard {
    /// Frees the item with this key from the pins of conversions, so that a write can reuse its memory.
    pub(crate) fn revoke_source_pins(&mut self, key: &HashedKey<'_>) {
        if let Some(found) = self.items.find(key.bytes, key.hash.0) {
            self.release_source_pins(|holder| holder.head == found.handle);
        }
    }

    pub(crate) fn revoke_all_source_pins(&mut self) {
        self.release_source_pins(|_| true);
    }

    fn release_source_pins(&mut self, is_selected: impl Fn(&Holder) -> bool) {
        while let Some(index) = self
            .compression
            .source_pins
            .holders
            .iter()
            .position(&is_selected)
        {
            let holder = self.compression.source_pins.holders.swap_remove(index);
            self.unpin(holder.pin_id);
        }
    }
}
