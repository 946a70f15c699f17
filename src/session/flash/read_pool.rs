//! Bounds the memory of the values that have been read from flash, for the whole server. There are two pools:
//!
//! * Every read first tries the *read-ahead pool*. A client can hold that memory for as long as it leaves its replies
//!   unread, so nothing ever waits for this pool. It grows with the memory that the cache leaves free.
//! * Otherwise, a read is *urgent* if its connection can send the value at once. Its reader thread waits for the
//!   *urgent pool*. That wait is short, because a session drops an urgent read before it waits for its client.
//!
//! All other reads are postponed. An urgent read of a small value in the page cache needs no pool, because a worker has
//! only one at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_channel::{Receiver, Sender};

#[derive(Debug)]
pub(in crate::session) struct ReadPool {
    /// In bytes.
    used: AtomicU64,
    /// Wakes the thread that waits in [`Self::reserve`].
    released: (Sender<()>, Receiver<()>),
}

/// Memory of a pool, which is released on drop.
#[derive(Debug)]
pub(in crate::session) struct ReadPermit {
    pool: Arc<ReadPool>,
    size: u64,
}

impl ReadPool {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            used: AtomicU64::new(0),
            released: crossbeam_channel::bounded(1),
        })
    }

    /// Reserves `size` bytes if they fit into `limit`. An empty pool admits a value of any size.
    pub(super) fn try_reserve(self: &Arc<Self>, size: u64, limit: u64) -> Option<ReadPermit> {
        let add = |used| (used == 0 || used + size <= limit).then_some(used + size);
        self.used
            .try_update(Ordering::SeqCst, Ordering::SeqCst, add)
            .ok()?;
        Some(ReadPermit {
            pool: Arc::clone(self),
            size,
        })
    }

    /// Blocks until the bytes fit. Only one thread may wait at a time.
    pub(super) fn reserve(self: &Arc<Self>, size: u64, limit: u64) -> ReadPermit {
        loop {
            if let Some(permit) = self.try_reserve(size, limit) {
                return permit;
            }
            self.released.1.recv().expect("the pool has the sender");
        }
    }
}

impl Drop for ReadPermit {
    fn drop(&mut self) {
        self.pool.used.fetch_sub(self.size, Ordering::SeqCst);
        // If the channel is full, a wake-up is already pending.
        let _ = self.pool.released.0.try_send(());
    }
}
