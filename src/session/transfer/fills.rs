//! Items that arrive from another node in bulk, faster than the maintenance thread compresses.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::store::{BulkLoad, Compress, LoadSource};

/// Background compression keeps up with plain fills while they are at most this fraction of the dense ones.
const PLAIN_FILL_SHARE: u64 = 8;

#[derive(Debug)]
pub(in crate::session) struct Fills {
    pub(in crate::session) load: BulkLoad,
    /// Bytes of plain fills that have been stored since [`Self::announce`].
    plain_size: AtomicU64,
    /// The same for those that are as dense as on the peer, and so need no further work.
    dense_size: AtomicU64,
    has_logged_invalid_value: AtomicBool,
}

impl Default for Fills {
    fn default() -> Self {
        Self {
            load: BulkLoad::new(LoadSource::Transfer),
            plain_size: AtomicU64::new(0),
            dense_size: AtomicU64::new(0),
            has_logged_invalid_value: AtomicBool::new(false),
        }
    }
}

impl Fills {
    pub(super) fn count_dense(&self, size: usize) {
        self.dense_size.fetch_add(size as u64, Ordering::Relaxed);
    }

    /// Returns how the value must be stored.
    pub(super) fn count_plain(&self, size: usize) -> Compress {
        self.plain_size.fetch_add(size as u64, Ordering::Relaxed);
        match self.load.is_compressing() {
            true => Compress::Now,
            false => Compress::Later,
        }
    }

    pub(super) fn report_invalid_value(&self) {
        if !self.has_logged_invalid_value.swap(true, Ordering::Relaxed) {
            log::error!(
                "a peer has sent a damaged value, so its key was deleted; `invalid_peer_values` in `stats larder` \
                 counts further ones"
            );
        }
    }

    /// Announces the next batch to the bulk load, assuming that it is as large as the last one. Returns false if next
    /// to no plain fills have arrived.
    ///
    /// Room is made between batches because locks are held while a batch is stored.
    pub(in crate::session) fn announce(&self) -> bool {
        let size = self.plain_size.swap(0, Ordering::Relaxed);
        let dense_size = self.dense_size.swap(0, Ordering::Relaxed);
        let is_load = size > dense_size / PLAIN_FILL_SHARE;
        if is_load {
            self.load.announce(size + dense_size);
        }
        is_load
    }
}
