//! Puts an item of a snapshot into its shard, with the recency, queue, flags and CAS that it had.

use larder_base::time::{Expiry, Now};
use larder_base::uptime::Uptime;

use super::super::format::{ItemFlags, SnapshotHeader};
use crate::api::{HashedKey, Put, PutMode, PutStatus};
use crate::compress::state::Compressed;
use crate::item::{self, Flag, Queue, State, compressed};
use crate::memory::arena::ItemHandle;
use crate::shard::{AllocError, Shard};
use crate::value_size;

/// An item of a snapshot that has neither expired nor been flushed.
#[derive(Clone, Copy, Debug)]
pub(super) struct LiveItem<'b> {
    pub(super) head: SnapshotHeader,
    pub(super) key: HashedKey<'b>,
    pub(super) expiry: Expiry,
    /// At the start of the load.
    pub(super) idle_s: u32,
}

/// A value in the form in which it is to be stored. A compressed one has been checked.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value<'b> {
    Plain(&'b [u8]),
    Small(Compressed<'b>),
    Large(&'b [u8]),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Outcome<'b> {
    Done(PutStatus),
    /// The shard lacks the dictionary, or has slab classes in which it saves nothing.
    MustBePlain(Compressed<'b>),
}

impl LiveItem<'_> {
    #[inline(always)]
    pub(super) fn put(&self) -> Put {
        Put {
            mode: PutMode::Add,
            client_flags: self.head.client_flags,
            expiry: self.expiry,
            assign_cas: Some(self.head.assigned_cas).filter(|cas| *cas != 0),
            ..Put::SET
        }
    }
}

impl<'b> Value<'b> {
    fn bytes(&self) -> &'b [u8] {
        match *self {
            Self::Plain(bytes) | Self::Large(bytes) | Self::Small(Compressed { bytes, .. }) => {
                bytes
            }
        }
    }

    pub(super) fn plain_size(&self) -> u32 {
        match self {
            Self::Plain(bytes) => value_size(bytes),
            Self::Small(_) | Self::Large(_) => compressed::size_of(self.bytes()),
        }
    }
}

impl Shard {
    /// On an error, nothing has changed. `started_at` is the start of the load.
    #[inline(always)]
    pub(super) fn restore_item<'b>(
        &mut self,
        item: &LiveItem<'_>,
        value: &Value<'b>,
        started_at: Uptime,
        now: Now,
    ) -> Result<Outcome<'b>, AllocError> {
        if !self.try_vacate(&item.key, now) {
            return Ok(Outcome::Done(PutStatus::NotStored));
        }
        let mut spec = self.put_spec(&item.key, &item.put(), value.plain_size());
        if let Value::Small(compressed) = value {
            let plain_class = self.items.classes().chunk_class_for(&spec);
            if !plain_class.is_some_and(|id| self.accepts_compressed(&spec, id, compressed)) {
                return Ok(Outcome::MustBePlain(*compressed));
            }
        }
        spec.value_size = value_size(value.bytes());
        let handle = self.build(&spec, item.key.bytes, value.bytes(), now)?;
        let is_compressed = !matches!(value, Value::Plain(_));
        self.link_restored(handle, item, is_compressed, started_at, now)?;
        Ok(Outcome::Done(PutStatus::Stored))
    }

    /// Like [`Self::restore_item`], for a complete upload. That has ended, unless the result is an error.
    pub(super) fn restore_upload(
        &mut self,
        item: &LiveItem<'_>,
        id: usize,
        is_compressed: bool,
        started_at: Uptime,
        now: Now,
    ) -> Result<PutStatus, AllocError> {
        if !self.transfers.try_hold_upload(id) {
            return Err(AllocError::UploadDropped);
        }
        if !self.try_vacate(&item.key, now) {
            self.abort_upload(id);
            return Ok(PutStatus::NotStored);
        }
        if !self.items.index().has_room_in_bucket(item.key.hash.0) {
            self.reserve_index(now)?;
        }
        let handle = self.take_upload(id);
        let linked = self.link_restored(handle, item, is_compressed, started_at, now);
        Ok(linked.map_or(PutStatus::NoMemory, |()| PutStatus::Stored))
    }

    /// Frees a dead item with this key. Returns false if there is a live one.
    #[inline(always)]
    fn try_vacate(&mut self, key: &HashedKey<'_>, now: Now) -> bool {
        let Some(old) = self.items.find(key.bytes, key.hash.0) else {
            return true;
        };
        let is_dead = self.is_dead(&old.header, self.items.chunk(old.handle), now);
        if is_dead {
            self.free_expired(key.hash.0, old);
        }
        is_dead
    }

    /// Links a detached item. Frees it if there is no memory for the index.
    #[inline(always)]
    fn link_restored(
        &mut self,
        handle: ItemHandle,
        item: &LiveItem<'_>,
        is_compressed: bool,
        started_at: Uptime,
        now: Now,
    ) -> Result<(), AllocError> {
        let SnapshotHeader {
            flags, sequence, ..
        } = item.head;
        let keeps_sequence = self.can_restore_sequence(sequence);
        self.items.set_idle(handle, item.idle_s, started_at);
        let chunk = self.items.header_mut(handle);
        if keeps_sequence {
            item::set_sequence(chunk, low_half(sequence));
        }
        item::set_flag(chunk, Flag::FETCHED, flags.has(ItemFlags::FETCHED));
        item::set_flag(chunk, Flag::ACTIVE, flags.has(ItemFlags::ACTIVE));
        item::set_state(chunk, State::STALE, flags.has(ItemFlags::STALE));
        item::set_state(chunk, State::TOKEN_SENT, flags.has(ItemFlags::TOKEN_SENT));
        item::set_state(chunk, State::ON_FLASH, flags.has(ItemFlags::ON_FLASH));
        item::set_state(chunk, State::COMPRESSED, is_compressed);
        self.insert_or_free(item.key.hash.0, handle, now)?;
        let saved_queue = Queue::ALL[usize::from(flags.queue())];
        // If the current settings put the item in a queue other than HOT, it stays there.
        self.link_in(handle, now, |entry_queue| {
            match (entry_queue, saved_queue) {
                (Queue::Hot, Queue::Warm | Queue::Cold) => saved_queue,
                _ => entry_queue,
            }
        });
        Ok(())
    }

    /// Whether a restored item can keep this write sequence number from the snapshot.
    pub(in crate::snapshot) fn can_restore_sequence(&self, sequence: u64) -> bool {
        // A write sequence number up to the last full flush would make the item look flushed.
        self.items.sequence_of(low_half(sequence)) == sequence
            && sequence > self.flushes.flushed_sequence()
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the low half is wanted")]
const fn low_half(sequence: u64) -> u32 {
    sequence as u32
}
