//! A share on one of its nodes: which requests it admits, and how its state changes.
//!
//! | State | Reads | Writes | Next state |
//! |---|---|---|---|
//! | `Writer` | run | run, and their keys are logged | `Passing` when the relay asks for the turn |
//! | `Passing` | run | wait | `Reader` once the log has been sent |
//! | `Reader` | run while the copy is recent, or wait | wait | `Writer` with the turn |
//! | `Alone` | run | run | `Closed` when the list takes the keys away |
//! | `Closed` | miss | fail | `Alone` once the list has given this node the keys for long enough |
//!
//! The first three have a link. If it is lost, the share closes and drops its items, except that a source with the turn
//! goes on alone while it knows of no new list.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::limits::{Limits, Safeguard};
use super::quota::{ClientId, Quota};

/// Memory that a logged key takes besides its bytes.
const ENTRY_SIZE: usize = 48;

/// What a request does to its key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Access {
    Read,
    /// The result depends on the old item, which may survive.
    Update,
    /// The request replaces or deletes the value.
    Overwrite,
}

/// A client's request for a key.
#[derive(Clone, Copy, Debug)]
pub struct KeyAccess<'k> {
    pub key: &'k [u8],
    pub access: Access,
    pub client: ClientId,
}

#[derive(Debug)]
pub enum Admission {
    /// A write must keep its permit until it has been logged.
    Serve(Option<Permit>),
    /// Ask again after a wake-up.
    Hold,
    Refuse,
}

/// Keeps the turn on this node while a write runs.
#[derive(Clone, Debug, Default)]
pub struct Permit(Arc<()>);

impl PartialEq for Permit {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum State {
    /// The turn stays until `owed_until`, unless a write has used it. Otherwise requests on a busy worker could wait
    /// for one turn after another.
    Writer {
        owed_until: Duration,
    },
    Passing,
    Reader {
        current_until: Duration,
    },
    Alone,
    Closed {
        since: Duration,
    },
}

impl State {
    pub(super) const FIRST_WRITER: Self = Self::Writer {
        owed_until: Duration::ZERO,
    };

    pub(super) const FIRST_READER: Self = Self::Reader {
        current_until: Duration::ZERO,
    };

    pub(super) const fn is_linked(self) -> bool {
        !matches!(self, Self::Alone | Self::Closed { .. })
    }

    pub(super) const fn is_closed(self) -> bool {
        matches!(self, Self::Closed { .. })
    }

    pub(super) const fn has_turn(self) -> bool {
        matches!(self, Self::Writer { .. } | Self::Passing)
    }
}

/// Changed keys and flushed prefixes. The flushes come first, because a key stands for its current item.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub(super) flushes: BTreeSet<Box<[u8]>>,
    pub(super) keys: BTreeSet<Box<[u8]>>,
    size: usize,
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.flushes.is_empty() && self.keys.is_empty()
    }

    fn add_key(&mut self, key: &[u8]) {
        if !self.keys.contains(key) {
            self.keys.insert(key.into());
            self.size += ENTRY_SIZE + key.len();
        }
    }

    /// Beyond `size_max`, a flush of all keys stands in for everything.
    pub(super) fn add_flush(&mut self, mut prefix: &[u8], size_max: usize) {
        if prefix.is_empty() || self.size > size_max {
            *self = Self::default();
            prefix = &[];
        }
        if self.flushes.insert(prefix.into()) {
            self.size += ENTRY_SIZE + prefix.len();
        }
    }
}

#[derive(Debug)]
pub(super) struct Share {
    pub(super) state: State,
    permit: Permit,
    /// What the other node lacks.
    pub(super) log: Changes,
    /// What must be deleted on both nodes as soon as this one has the turn.
    pub(super) deferred: Changes,
    /// The size at which each of the two is full.
    size_max: usize,
    waiting: Option<Waiting>,
    pub(super) quota: Quota,
}

/// The requests that a share has been unable to serve.
#[derive(Debug)]
struct Waiting {
    since: Duration,
    has_write: bool,
    wakers: Vec<Waker>,
}

impl Share {
    /// The limits of a node are divided among `share_count` shares.
    pub(super) fn new(state: State, limits: &Limits, share_count: usize) -> Self {
        Self {
            state,
            permit: Permit::default(),
            log: Changes::default(),
            deferred: Changes::default(),
            size_max: limits.log_size / share_count,
            waiting: None,
            quota: Quota::new(limits.round_size / share_count),
        }
    }

    /// `is_silent` says that the link has timed out, which a node that was frozen has yet to notice. A request without
    /// a waker cannot wait.
    pub(super) fn admit(
        &mut self,
        request: KeyAccess<'_>,
        now: Duration,
        is_silent: bool,
        limits: &Limits,
        waker: &dyn Fn() -> Option<Waker>,
    ) -> Admission {
        let KeyAccess {
            key,
            access,
            client,
        } = request;
        let is_read = access == Access::Read;
        let may_run = match self.state {
            State::Alone => true,
            State::Closed { .. } if is_read => true,
            State::Closed { .. } => return Admission::Refuse,
            _ if is_silent => false,
            State::Writer { .. } => is_read || self.log.size < self.size_max,
            State::Passing => is_read,
            State::Reader { current_until } => {
                is_read && (now < current_until || limits.test_omits(Safeguard::ReadLease))
            }
        };
        if may_run {
            if !is_read && let State::Writer { owed_until } = &mut self.state {
                if self.quota.hold(client, waker) {
                    return Admission::Hold;
                }
                *owed_until = Duration::ZERO;
            }
            return Admission::Serve((!is_read).then(|| self.permit.clone()));
        }
        // Without room to remember its deletion, an overwrite waits for as long as the link lasts.
        let has_room =
            !matches!(self.state, State::Writer { .. }) && self.deferred.size < self.size_max;
        let is_overdue = self.is_overdue(now, limits) && (has_room || access != Access::Overwrite);
        let waiting = self.wait(now);
        waiting.has_write |= !is_read;
        if !is_overdue && let Some(waker) = waker() {
            waiting.wakers.push(waker);
            return Admission::Hold;
        }
        if access == Access::Overwrite && !limits.test_omits(Safeguard::RefusalDeletes) {
            self.defer_deletion(key);
        }
        Admission::Refuse
    }

    fn wait(&mut self, now: Duration) -> &mut Waiting {
        self.waiting.get_or_insert_with(|| Waiting {
            since: now,
            has_write: false,
            wakers: Vec::new(),
        })
    }

    fn defer_deletion(&mut self, key: &[u8]) {
        if self.deferred.size < self.size_max {
            self.deferred.add_key(key);
        } else {
            self.deferred.add_flush(&[], self.size_max);
        }
    }

    /// Records a write that has taken place. Returns false if its item must be deleted, because the share has closed
    /// meanwhile.
    pub(super) fn note_write(&mut self, key: &[u8], client: ClientId, value_size: usize) -> bool {
        match self.state {
            State::Writer { .. } | State::Passing => {
                let before = self.log.size;
                self.log.add_key(key);
                (self.quota).charge(client, self.log.size - before + value_size);
            }
            // The request had passed the gate before the share existed.
            State::Reader { .. } => self.defer_deletion(key),
            State::Alone => {}
            State::Closed { .. } => return false,
        }
        true
    }

    pub(super) fn note_flush(&mut self, prefix: &[u8]) {
        match self.state {
            State::Writer { .. } => self.log.add_flush(prefix, 2 * self.size_max),
            State::Passing | State::Reader { .. } => self.deferred.add_flush(prefix, self.size_max),
            State::Alone | State::Closed { .. } => {}
        }
    }

    /// Waits until a flush has had the turn.
    pub(super) fn await_flush(
        &mut self,
        now: Duration,
        limits: &Limits,
        waker: &dyn Fn() -> Option<Waker>,
    ) -> Admission {
        if self.deferred.flushes.is_empty() {
            return Admission::Serve(None);
        }
        match waker() {
            Some(waker) if !self.is_overdue(now, limits) => {
                self.wait(now).wakers.push(waker);
                Admission::Hold
            }
            _ => Admission::Refuse,
        }
    }

    pub(super) fn is_overdue(&self, now: Duration, limits: &Limits) -> bool {
        let waiting = self.waiting.as_ref();
        waiting.is_some_and(|it| now >= it.since + limits.hold)
    }

    pub(super) fn wants_turn(&self) -> bool {
        matches!(self.state, State::Reader { .. })
            && (self.waiting.is_some() || !self.deferred.is_empty())
    }

    /// Whether the turn can leave once the log has been sent.
    pub(super) fn is_quiescent(&self, limits: &Limits) -> bool {
        self.state == State::Passing
            && (Arc::strong_count(&self.permit.0) == 1
                || limits.test_omits(Safeguard::AwaitsWrites))
    }

    pub(super) fn begin_passing(&mut self, now: Duration) {
        if matches!(self.state, State::Writer { owed_until } if now >= owed_until) {
            self.state = State::Passing;
        }
    }

    pub(super) fn take_log(&mut self, now: Duration) -> Changes {
        self.quota.renew(now);
        if matches!(self.state, State::Writer { .. }) {
            self.end_wait();
        }
        std::mem::take(&mut self.log)
    }

    /// The deferred changes must have been applied.
    pub(super) fn receive_turn(&mut self, now: Duration, limits: &Limits) {
        let is_owed = self.waiting.as_ref().is_some_and(|it| it.has_write);
        let owed_until = match is_owed {
            true => now + limits.heartbeat,
            false => Duration::ZERO,
        };
        self.state = State::Writer { owed_until };
        self.end_wait();
    }

    pub(super) fn extend_lease(&mut self, current_until: Duration, now: Duration) {
        self.state = State::Reader { current_until };
        let has_write = self.waiting.as_ref().is_some_and(|it| it.has_write);
        if now >= current_until {
            // The copy is still too old.
        } else if has_write || !self.deferred.is_empty() {
            self.wake();
        } else {
            self.end_wait();
        }
    }

    /// Enters a state without a link.
    pub(super) fn unlink(&mut self, state: State) {
        self.state = state;
        self.log = Changes::default();
        self.deferred = Changes::default();
        self.quota.release();
        self.end_wait();
    }

    /// Lets the waiting requests ask again.
    pub(super) fn wake(&mut self) {
        let wakers = self.waiting.iter_mut().flat_map(|it| it.wakers.drain(..));
        wakers.for_each(Waker::wake);
    }

    fn end_wait(&mut self) {
        self.wake();
        self.waiting = None;
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.quota.release();
        self.wake();
    }
}
