//! Slows down the clients that write to a share faster than its link can forward.
//!
//! Readers and turns wait for a whole round, so rounds must stay short. Once a round has its bytes, each client gets one
//! more write, and then waits for the next round. A bulk writer therefore cannot starve the others. The quota is also
//! renewed by the clock, so it never makes a request fail.

use std::collections::BTreeSet;
use std::task::Waker;
use std::time::Duration;

/// Tells the open connections of a node apart.
pub type ClientId = u64;

#[derive(Debug, Default)]
pub(super) struct Quota {
    size_max: usize,
    size: usize,
    /// The last round has used much of its quota, so the next one should not wait for a poll.
    pub(super) was_busy: bool,
    renewed_at: Duration,
    /// The clients that have written beyond `size_max`.
    spent: BTreeSet<ClientId>,
    wakers: Vec<Waker>,
}

impl Quota {
    pub(super) fn new(size_max: usize) -> Self {
        Self {
            size_max,
            ..Self::default()
        }
    }

    pub(super) fn charge(&mut self, client: ClientId, size: usize) {
        self.size = self.size.saturating_add(size);
        if size > 0 && self.size > self.size_max {
            self.spent.insert(client);
        }
    }

    /// Whether the client must wait. One without a waker never does.
    pub(super) fn hold(&mut self, client: ClientId, waker: &dyn Fn() -> Option<Waker>) -> bool {
        let waker = self.spent.contains(&client).then(waker).flatten();
        waker.map(|waker| self.wakers.push(waker)).is_some()
    }

    pub(super) fn renew(&mut self, now: Duration) {
        self.was_busy = 4 * std::mem::take(&mut self.size) > self.size_max;
        self.renewed_at = now;
        self.release();
    }

    pub(super) fn renew_after(&mut self, time: Duration, now: Duration) {
        if now >= self.renewed_at + time {
            self.renew(now);
        }
    }

    pub(super) fn release(&mut self) {
        self.spent.clear();
        self.wakers.drain(..).for_each(Waker::wake);
    }
}
