//! Connections share the memory that the cache leaves free in its container:
//!
//! * half for the kernel's socket buffers,
//! * a quarter for the queues of clients that send a whole batch before they read, and
//! * a quarter for values that have been read from flash.
//!
//! A host counts as having [`AMPLE`] memory, and so does every container that has more.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::limits::{BUSY_CONNECTIONS, SOCKET_BUFFER_SIZE_MIN};

/// With this much spare memory, the kernel sizes the socket buffers.
const AMPLE: u64 = 1 << 30;

/// Even the tightest container queues what one socket buffer would hold on a host.
const QUEUES_SIZE_MIN: u64 = 8 << 20;

/// The alignment keeps `queued` away from what unblocked connections read.
#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct SpareMemory {
    /// In bytes, at most [`AMPLE`].
    size: AtomicU64,
    /// The bytes in the queues of all connections.
    queued: AtomicUsize,
}

impl SpareMemory {
    /// `size` is `None` on a host.
    pub(crate) fn new(size: Option<u64>) -> Self {
        Self {
            size: AtomicU64::new(capped(size)),
            queued: AtomicUsize::new(0),
        }
    }

    pub(in crate::session) fn resize(&self, size: Option<u64>) {
        self.size.store(capped(size), Ordering::Relaxed);
    }

    fn size(&self) -> u64 {
        self.size.load(Ordering::Relaxed)
    }

    /// The memory for each direction of a client's socket, in bytes. `None` leaves it to the kernel.
    pub(crate) fn socket_buffer_size(&self) -> Option<u32> {
        let size = self.size();
        let share = (size / 2 / BUSY_CONNECTIONS).max(SOCKET_BUFFER_SIZE_MIN);
        (size < AMPLE).then(|| u32::try_from(share).expect("the size is capped"))
    }

    pub(in crate::session) fn flash_read_ahead_size(&self) -> u64 {
        self.size() / 4
    }

    /// The bytes that the queues of all connections may hold together. Each worker can exceed it by one step.
    pub(crate) fn queues_size_max(&self) -> u64 {
        (self.size() / 4).max(QUEUES_SIZE_MIN)
    }

    pub(crate) fn queues_have_room(&self) -> bool {
        (self.queued.load(Ordering::Relaxed) as u64) < self.queues_size_max()
    }

    pub(crate) fn count_queued(&self, size: usize) {
        self.queued.fetch_add(size, Ordering::Relaxed);
    }

    pub(crate) fn count_dequeued(&self, size: usize) {
        self.queued.fetch_sub(size, Ordering::Relaxed);
    }
}

fn capped(size: Option<u64>) -> u64 {
    size.unwrap_or(AMPLE).min(AMPLE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(size: Option<u64>) -> (Option<u32>, u64, u64) {
        let spare = SpareMemory::new(size);
        (
            spare.socket_buffer_size(),
            spare.queues_size_max(),
            spare.flash_read_ahead_size(),
        )
    }

    #[test]
    fn a_container_with_ample_memory_is_like_a_host() {
        assert_eq!(shares(None), (None, 256 << 20, 256 << 20));
        assert_eq!(shares(Some(AMPLE)), shares(None));
        assert_eq!(shares(Some(100 * AMPLE)), shares(None));
    }

    #[test]
    fn a_tighter_container_has_smaller_shares_down_to_a_minimum() {
        assert_eq!(
            shares(Some(400 << 20)),
            (Some(1 << 20), 100 << 20, 100 << 20)
        );
        assert_eq!(shares(Some(0)), (Some(80 << 10), 8 << 20, 0));
    }
}
