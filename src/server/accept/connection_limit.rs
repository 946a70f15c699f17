//! Connection limit (`-c`): counts open connections, rejected clients and pauses of the acceptor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use std::time::Instant;

use parking_lot::Mutex;

use crate::server::worker::mailbox::Mailbox;

/// How long and how often the acceptor waits for a worker to use or drop its reservation, which takes one system call.
const RESERVATION_WAIT: Duration = Duration::from_micros(100);
const RESERVATION_WAITS_MAX: usize = 200;

/// A thread calls [`Self::reserve`] before it accepts a connection, and [`Self::release`] after it has closed one.
pub(crate) struct ConnectionLimit {
    limit: AtomicU32,
    pub(crate) acceptor: Arc<Mailbox>,
    open: AtomicUsize,
    /// Open connections plus reservations. It is separate from `open` because a reservation may find no connection, and
    /// must then neither appear in `stats` nor cause another client to be rejected.
    taken: AtomicUsize,
    /// Open connections that have ended, and whose worker is about to close them.
    closing: AtomicUsize,
    /// The acceptor is paused until a connection closes.
    waiting: AtomicBool,
    rejected: AtomicU64,
    descriptor_shortages: AtomicU64,
    pauses: AtomicU64,
    paused_us: AtomicU64,
    paused_since: Mutex<Option<Instant>>,
    /// Rate-limits warnings about misconfigured clients, which could otherwise flood the log.
    pub(crate) client_warnings: LogLimit,
}

/// A slot under the connection limit, for a connection that is about to be accepted. Dropping it frees the slot.
pub(crate) struct Reservation<'a>(&'a ConnectionLimit);

impl Reservation<'_> {
    /// Counts the connection as open. The slot stays taken until [`ConnectionLimit::release`].
    pub(crate) fn admit(self) {
        self.0.open.fetch_add(1, Ordering::SeqCst);
        std::mem::forget(self);
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.taken.fetch_sub(1, Ordering::SeqCst);
    }
}

/// How often and for how long the acceptor has stopped accepting since startup.
pub(crate) struct PauseStats {
    pub(crate) count: u64,
    /// Includes the current pause.
    pub(crate) total_us: u64,
    pub(crate) is_paused: bool,
}

/// Allows one log line a minute.
#[derive(Default)]
pub(crate) struct LogLimit {
    /// Time at which the last line was logged, in seconds of uptime. 0 if none has been logged yet.
    last_s: AtomicU32,
}

impl LogLimit {
    /// Calls `log`, unless the previous line was logged less than a minute ago.
    pub(crate) fn run(&self, now_s: u32, log: impl FnOnce()) {
        let last_s = self.last_s.load(Ordering::Relaxed);
        if last_s == 0 || now_s.saturating_sub(last_s) >= 60 {
            self.last_s.store(now_s.max(1), Ordering::Relaxed);
            log();
        }
    }
}

impl ConnectionLimit {
    pub(crate) fn new(limit: u32, acceptor: Arc<Mailbox>) -> Self {
        Self {
            limit: AtomicU32::new(limit),
            acceptor,
            open: AtomicUsize::new(0),
            taken: AtomicUsize::new(0),
            closing: AtomicUsize::new(0),
            waiting: AtomicBool::new(false),
            rejected: AtomicU64::new(0),
            descriptor_shortages: AtomicU64::new(0),
            pauses: AtomicU64::new(0),
            paused_us: AtomicU64::new(0),
            paused_since: Mutex::new(None),
            client_warnings: LogLimit::default(),
        }
    }

    /// Whether another connection fits under the limit. Another thread may have reserved the free slot, or may have yet
    /// to close its connection.
    pub(crate) fn has_room(&self) -> bool {
        let closing = self.closing.load(Ordering::SeqCst);
        self.open.load(Ordering::SeqCst).saturating_sub(closing) < self.limit() as usize
    }

    /// Makes a new client wait for the slot of a connection that has ended, instead of being rejected.
    pub(crate) fn begin_deferred_close(&self) {
        self.closing.fetch_add(1, Ordering::SeqCst);
    }

    /// Must be called after that connection's [`Self::release`].
    pub(crate) fn end_deferred_close(&self) {
        self.closing.fetch_sub(1, Ordering::SeqCst);
    }

    pub(crate) fn limit(&self) -> u32 {
        self.limit.load(Ordering::SeqCst)
    }

    /// Counts a client that was rejected, or an `accept` that was postponed, for lack of file descriptors.
    pub(super) fn count_descriptor_shortage(&self) {
        self.descriptor_shortages.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn descriptor_shortages(&self) -> u64 {
        self.descriptor_shortages.load(Ordering::Relaxed)
    }

    /// Changes the limit. Lowering it does not disconnect existing clients.
    pub(crate) fn set(&self, limit: u32) {
        self.limit.store(limit, Ordering::SeqCst);
        self.acceptor.wake();
    }

    /// Reserves a slot for a connection. `None` if all slots are in use or reserved.
    pub(crate) fn reserve(&self) -> Option<Reservation<'_>> {
        let limit = self.limit() as usize;
        let take = |taken| (taken < limit).then_some(taken + 1);
        let taken = self
            .taken
            .try_update(Ordering::SeqCst, Ordering::SeqCst, take);
        taken.ok().map(|_| Reservation(self))
    }

    /// Like [`Self::reserve`], for a client that is already accepted and would otherwise be rejected. If a free slot is
    /// only reserved, waits briefly for the outcome: a worker may have reserved it for this very client.
    pub(crate) fn reserve_for_accepted(&self) -> Option<Reservation<'_>> {
        for _ in 0..RESERVATION_WAITS_MAX {
            if let Some(slot) = self.reserve() {
                return Some(slot);
            }
            if !self.has_room() {
                break;
            }
            std::thread::sleep(RESERVATION_WAIT);
        }
        None
    }

    /// Counts a closed connection, and wakes the acceptor if it is waiting for a free slot. Does nothing for a
    /// connection that was accepted above the limit (`above_limit`), because such a connection was never counted.
    pub(crate) fn release(&self, above_limit: bool) {
        if above_limit {
            return;
        }
        self.open.fetch_sub(1, Ordering::SeqCst);
        self.taken.fetch_sub(1, Ordering::SeqCst);
        if self.waiting.swap(false, Ordering::SeqCst) {
            self.acceptor.wake();
        }
    }

    pub(crate) fn reject(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the acceptor has stopped accepting.
    pub(crate) fn pause(&self) {
        let mut since = self.paused_since.lock();
        if since.is_none() {
            *since = Some(Instant::now());
            self.pauses.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Like [`Self::pause`], and makes the next [`Self::release`] wake the acceptor. The caller must then check
    /// [`Self::has_room`] again, because a connection that closed just before this call has not woken the acceptor.
    pub(crate) fn pause_until_release(&self) {
        self.pause();
        self.waiting.store(true, Ordering::SeqCst);
    }

    pub(crate) fn resume(&self) {
        if let Some(since) = self.paused_since.lock().take() {
            self.paused_us.fetch_add(us_since(since), Ordering::Relaxed);
        }
    }

    pub(crate) fn open(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    pub(crate) fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    pub(crate) fn pauses(&self) -> PauseStats {
        let since = self.paused_since.lock();
        let paused_us = self.paused_us.load(Ordering::Relaxed);
        PauseStats {
            count: self.pauses.load(Ordering::Relaxed),
            total_us: paused_us + since.map_or(0, us_since),
            is_paused: since.is_some(),
        }
    }
}

fn us_since(begin: Instant) -> u64 {
    u64::try_from(begin.elapsed().as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_takes_a_slot_but_is_not_an_open_connection() {
        let (acceptor, _inbox) = Mailbox::new("acceptor".to_owned()).unwrap();
        let limit = ConnectionLimit::new(1, acceptor);
        let unused = limit.reserve().unwrap();
        assert!(limit.reserve().is_none());
        assert_eq!((limit.open(), limit.has_room()), (0, true));
        drop(unused);
        limit.reserve().unwrap().admit();
        assert!(limit.reserve().is_none());
        assert_eq!((limit.open(), limit.has_room()), (1, false));
        limit.release(false);
        assert!(limit.reserve().is_some());
    }
}
