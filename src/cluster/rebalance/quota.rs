//! Slows down the clients that write to a share faster than its link can forward.
//!
//! Readers and turns wait for a whole round, so rounds must stay short. Once a round has its bytes, clients wait for
//! the next one. A client whose last write was small gets one more, so that bulk writers cannot starve it. While the
//! link is stalled, the clock renews the quota.

use std::collections::BTreeSet;
use std::task::Waker;
use std::time::Duration;

/// Tells the open connections of a node apart.
pub type ClientId = u64;

/// A write is small if this many fit in a round.
const SMALL_WRITE_COUNT: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Quota {
    size_max: usize,
    size: usize,
    /// The last round has used much of its quota, so the next one should not wait for a poll.
    pub(super) was_busy: bool,
    /// The last renewal, or the last progress of the link.
    pub(super) advanced_at: Duration,
    /// The clients whose last write was small.
    light: BTreeSet<ClientId>,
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
        // A part of an upload costs nothing, and says nothing about its client.
        if size == 0 {
            return;
        }
        self.size = self.size.saturating_add(size);
        if self.size > self.size_max {
            self.spent.insert(client);
        }
        if size > self.size_max / SMALL_WRITE_COUNT {
            self.light.remove(&client);
        } else {
            self.light.insert(client);
        }
    }

    /// Whether the client must wait. One without a waker never does.
    pub(super) fn hold(&mut self, client: ClientId, waker: &dyn Fn() -> Option<Waker>) -> bool {
        let must_wait = self.size > self.size_max
            && (self.spent.contains(&client) || !self.light.contains(&client));
        let waker = must_wait.then(waker).flatten();
        waker.map(|waker| self.wakers.push(waker)).is_some()
    }

    pub(super) fn renew(&mut self, now: Duration) {
        self.was_busy = 4 * std::mem::take(&mut self.size) > self.size_max;
        self.advanced_at = now;
        self.release();
    }

    pub(super) fn renew_after(&mut self, time: Duration, now: Duration) {
        if now >= self.advanced_at + time {
            self.renew(now);
        }
    }

    pub(super) fn release(&mut self) {
        self.spent.clear();
        self.wakers.drain(..).for_each(Waker::wake);
    }
}
