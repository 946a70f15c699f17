//! The large values that a shard is sending or receiving, and the accounting of the memory of uploads. `pins.rs` and
//! `upload.rs` do the transfers.
//!
//! **Invariant:** the [`UploadBudget`] holds the sum of `Uploads::charged` of all shards.

use std::sync::atomic::{AtomicU64, Ordering};

use ahash::AHashMap;
use larder_base::uptime::Uptime;
use slab::Slab;

use super::pins::PinState;
use crate::api::{KeyHash, Put};
use crate::memory::arena::ItemHandle;

/// A large value that is still being received. Its key is stored in the partly written item, `head`.
#[derive(Clone, Copy, Debug)]
pub(super) struct UploadState {
    /// None if the upload was dropped.
    pub(super) head: ItemHandle,
    /// When the last byte arrived. [`Uptime::MAX`] if the upload must not be dropped.
    pub(super) progress_at: Uptime,
    pub(super) tail: PutTail,
    /// Bytes not received yet.
    pub(super) missing: u32,
    pub(super) hash: KeyHash,
    pub(super) put: Put,
}

/// Position of the next byte in a growing value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PutTail {
    pub(super) last: ItemHandle,
    pub(super) offset: usize,
    /// Free bytes in the chunk.
    pub(super) left: usize,
}

/// The item that an upload is meant to become.
#[derive(Clone, Debug)]
pub(super) struct UploadTarget {
    pub(super) key: Box<[u8]>,
    pub(super) value_size: u32,
}

#[derive(Debug)]
struct CountedUpload {
    state: UploadState,
    /// Bytes that have been received, or are reserved for the next read.
    counted: u32,
    /// Set once the upload has been dropped, which frees the item that holds its key.
    dropped_target: Option<UploadTarget>,
    /// A caller holds mutable references to the upload's memory, without the lock.
    is_lent: bool,
}

impl CountedUpload {
    /// An `Upload` of another store can have the same id, so the borrow of the `Upload` does not protect the memory.
    fn assert_not_lent(&self) {
        assert!(!self.is_lent, "the upload is being received");
    }
}

/// The bytes that the uploads of all shards hold beyond their allowances. It has a cache line of its own, because
/// workers write to it.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct UploadBudget(AtomicU64);

impl UploadBudget {
    fn try_charge(&self, size: u64, limit: u64) -> bool {
        let add = |held: u64| Some(held + size).filter(|held| *held <= limit);
        size == 0
            || self
                .0
                .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
                .is_ok()
    }

    fn refund(&self, size: u64) {
        if size > 0 {
            self.0.fetch_sub(size, Ordering::Relaxed);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Uploads {
    all: Slab<CountedUpload>,
    /// The sum of what is counted for them, and the part of it that is charged to the budget.
    counted: u64,
    charged: u64,
}

impl Uploads {
    pub(super) fn add(&mut self, state: UploadState) -> usize {
        self.all.insert(CountedUpload {
            state,
            counted: 0,
            dropped_target: None,
            is_lent: false,
        })
    }

    pub(super) fn get(&self, id: usize) -> UploadState {
        self.all[id].assert_not_lent();
        self.all[id].state
    }

    pub(super) fn get_mut(&mut self, id: usize) -> &mut UploadState {
        self.all[id].assert_not_lent();
        &mut self.all[id].state
    }

    pub(super) fn set_lent(&mut self, id: usize, is_lent: bool) {
        self.all[id].is_lent = is_lent;
    }

    pub(super) fn remove(&mut self, id: usize, budget: &UploadBudget) -> UploadState {
        self.all[id].assert_not_lent();
        let upload = self.all.remove(id);
        self.uncount(upload.counted, budget);
        shrink_after_burst(&mut self.all);
        upload.state
    }

    /// Drops an upload, and returns its partly filled item for the caller to free. The client gets an error when it
    /// next sends data.
    pub(super) fn take_item(
        &mut self,
        id: usize,
        target: UploadTarget,
        budget: &UploadBudget,
    ) -> ItemHandle {
        let upload = &mut self.all[id];
        upload.dropped_target = Some(target);
        let counted = std::mem::take(&mut upload.counted);
        let head = std::mem::replace(&mut upload.state.head, ItemHandle::NONE);
        self.uncount(counted, budget);
        head
    }

    fn uncount(&mut self, size: u32, budget: &UploadBudget) {
        let refund = self.charged.min(size.into());
        self.counted -= u64::from(size);
        self.charged -= refund;
        budget.refund(refund);
    }

    /// `None` unless the upload has been dropped.
    pub(super) fn dropped_target(&self, id: usize) -> Option<&UploadTarget> {
        self.all[id].dropped_target.as_ref()
    }

    /// Raises the memory accounted to an upload to a total of `size` bytes. Returns false if all uploads together would
    /// exceed `limit`. The first `allowance` bytes of a shard are not visible to the others.
    pub(super) fn try_reserve(
        &mut self,
        id: usize,
        size: u32,
        budget: &UploadBudget,
        limit: u64,
        allowance: u64,
    ) -> bool {
        let counted = &mut self.all[id].counted;
        let more = size.saturating_sub(*counted);
        let charge = (self.counted + u64::from(more)).saturating_sub(allowance + self.charged);
        let has_room = budget.try_charge(charge, limit.saturating_sub(allowance));
        if has_room {
            *counted += more;
            self.counted += u64::from(more);
            self.charged += charge;
        }
        has_room
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, &UploadState)> {
        self.all.iter().map(|(id, upload)| (id, &upload.state))
    }
}

/// Frees a table that has become empty after a burst. Its iterator would otherwise keep visiting every vacant entry.
pub(super) fn shrink_after_burst<T>(table: &mut Slab<T>) {
    const KEPT_CAPACITY_MAX: usize = 256;
    if table.capacity() > KEPT_CAPACITY_MAX && table.is_empty() {
        *table = Slab::new();
    }
}

/// The large values that a shard is sending or receiving.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    pub(super) pins: Slab<PinState>,
    /// For each value with several pins, the number beyond the first. Most values have one, and need no entry.
    pub(super) further_pins: AHashMap<ItemHandle, u32>,
    /// The stored bytes of the pinned values. A value counts once for each pin.
    pub(super) pinned_size: u64,
    /// The part of `pinned_size` that comes from further pins.
    pub(super) further_size: u64,
    /// The part of `pinned_size` that belongs to holds.
    pub(super) held_size: u64,
    pub(super) uploads: Uploads,
}

impl Transfers {
    /// The number of values that are being sent. A value counts once for each recipient.
    pub(crate) fn pin_count(&self) -> usize {
        self.pins.len()
    }

    /// The first chunk of each value that is being sent or received.
    pub(crate) fn heads(&self) -> impl Iterator<Item = ItemHandle> {
        let sent = self.pins.iter().map(|(_, pin)| pin.head());
        let uploaded = self.uploads.iter().map(|(_, upload)| upload.head);
        sent.chain(uploaded)
    }

    pub(crate) fn upload_head(&self, id: usize) -> ItemHandle {
        self.uploads.get(id).head
    }

    /// Protects an upload from being dropped as idle while the store is working on it. Returns false if it has already
    /// been dropped.
    pub(crate) fn try_hold_upload(&mut self, id: usize) -> bool {
        let state = self.uploads.get_mut(id);
        state.progress_at = Uptime::MAX;
        !state.head.is_none()
    }
}
