//! The unfinished uploads of a shard, and the accounting of their memory. `upload.rs` fills them.
//!
//! **Invariant:** `bytes` is the sum of what [`Uploads::reserve`] has charged to the uploads that still have their
//! item.

use slab::Slab;

use crate::store::api::{KeyHash, Put};
use crate::store::memory::arena::ItemHandle;
use crate::store::uptime::Uptime;

/// A large value that is still being received. Its key is stored in the partly written item, `head`.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct UploadState {
    /// None if the upload was dropped.
    pub(in crate::store) head: ItemHandle,
    /// When the last byte arrived. [`Uptime::MAX`] if the upload must not be dropped.
    pub(in crate::store) progress_at: Uptime,
    pub(in crate::store) tail: PutTail,
    /// Bytes not received yet.
    pub(in crate::store) missing: u32,
    pub(in crate::store) hash: KeyHash,
    pub(in crate::store) put: Put,
}

/// Position of the next byte in a growing value.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct PutTail {
    pub(in crate::store) last: ItemHandle,
    pub(in crate::store) offset: usize,
    /// Free bytes in the chunk.
    pub(in crate::store) left: usize,
}

#[derive(Debug)]
struct CountedUpload {
    state: UploadState,
    /// Bytes that have been received, or are reserved for the next read.
    counted: u32,
}

#[derive(Debug, Default)]
pub(in crate::store) struct Uploads {
    all: Slab<CountedUpload>,
    bytes: u64,
}

impl Uploads {
    pub(in crate::store) fn add(&mut self, state: UploadState) -> usize {
        self.all.insert(CountedUpload { state, counted: 0 })
    }

    pub(in crate::store) fn get(&self, id: usize) -> UploadState {
        self.all[id].state
    }

    pub(in crate::store) fn get_mut(&mut self, id: usize) -> &mut UploadState {
        &mut self.all[id].state
    }

    pub(in crate::store) fn remove(&mut self, id: usize) -> UploadState {
        let upload = self.all.remove(id);
        self.bytes -= u64::from(upload.counted);
        upload.state
    }

    /// Drops an upload, and returns its partly filled item for the caller to free. The client gets an error when it
    /// next sends data.
    pub(in crate::store) fn take_item(&mut self, id: usize) -> ItemHandle {
        let upload = &mut self.all[id];
        self.bytes -= u64::from(std::mem::take(&mut upload.counted));
        std::mem::replace(&mut upload.state.head, ItemHandle::NONE)
    }

    /// Raises the memory accounted to an upload to a total of `size` bytes. Returns false if all uploads together would
    /// exceed `limit`. The limit does not apply if this is the only upload.
    pub(in crate::store) fn reserve(&mut self, id: usize, size: u32, limit: u64) -> bool {
        let is_alone = self.all.len() == 1;
        let counted = &mut self.all[id].counted;
        let more = size.saturating_sub(*counted);
        let has_room = self.bytes + u64::from(more) <= limit || is_alone;
        if has_room {
            self.bytes += u64::from(more);
            *counted += more;
        }
        has_room
    }

    pub(in crate::store) fn iter(&self) -> impl Iterator<Item = (usize, &UploadState)> {
        self.all.iter().map(|(id, upload)| (id, &upload.state))
    }
}
