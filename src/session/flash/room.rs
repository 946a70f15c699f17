//! Bulk loads wait for the flash writer, so that values move to flash instead of being evicted.
//!
//! A load queues a request before each batch for which memory is short. The writer answers it once the batch fits, or
//! once waiting no longer helps. Ordinary sets do not take part.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use parking_lot::Mutex;

use crate::session::Context;
use crate::time::Now;

/// Longest wait of one batch, in seconds. It is below the default timeout of `larder load`.
const WAIT_MAX_S: u32 = 3;

/// Loads stop waiting while the writer has left a request unanswered for this many seconds.
const HUNG_AFTER_S: u32 = 10;

/// A batch waits until at most this many times its size has been written. Otherwise, clients whose sets use up all
/// freed memory would starve the load.
const WRITTEN_PER_BYTE: u64 = 16;

#[derive(Debug)]
pub(crate) struct RoomRequest {
    /// Size of the batch, in bytes.
    pub(crate) size: u64,
    began_s: u32,
    /// The tier's `bytes_written` when the request was made.
    written_before: u64,
    is_answered: AtomicBool,
    waker: Waker,
}

impl RoomRequest {
    /// Queues a request for a batch of `size` bytes. Returns `None` if the batch need not wait.
    pub(in crate::session) fn send(context: &Context<'_>, size: u64) -> Option<Arc<Self>> {
        let tier = context.shared.flash.as_ref()?;
        let store = &context.shared.store;
        // The client chooses the size, and must not be able to push all values out of memory.
        let size = size
            .min(2 * u64::from(store.item_size_max()))
            .min(store.memory_limit() / 4);
        if store.has_free_memory_after(size) {
            return None;
        }
        let now_s = context.now.uptime_s;
        let mut queue = tier.room_requests.0.lock();
        if queue
            .first()
            .is_some_and(|first| now_s.saturating_sub(first.began_s) > HUNG_AFTER_S)
        {
            return None;
        }
        let request = Arc::new(Self {
            size,
            began_s: now_s,
            written_before: tier.counts.bytes_written.load(Ordering::Relaxed),
            is_answered: AtomicBool::new(false),
            waker: context.waker(),
        });
        queue.push(Arc::clone(&request));
        tier.pages.wake_writer();
        Some(request)
    }

    pub(crate) fn is_waiting(&self, now: Now) -> bool {
        !self.is_answered.load(Ordering::Acquire)
            && now.uptime_s.saturating_sub(self.began_s) < WAIT_MAX_S
    }

    /// Whether the writer has done enough for this batch, even if memory is still short.
    pub(crate) fn is_outpaced(&self, bytes_written: u64) -> bool {
        // `stats reset` lowers the counter, which ends the wait.
        bytes_written.wrapping_sub(self.written_before) >= WRITTEN_PER_BYTE * self.size
    }
}

/// The unanswered requests, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RoomRequests(Mutex<Vec<Arc<RoomRequest>>>);

impl RoomRequests {
    pub(crate) fn first(&self) -> Option<Arc<RoomRequest>> {
        self.0.lock().first().cloned()
    }

    /// Lets the load of [`Self::first`] continue.
    pub(crate) fn answer_first(&self) {
        let request = self.0.lock().remove(0);
        request.is_answered.store(true, Ordering::Release);
        request.waker.wake_by_ref();
    }
}
