//! How a request waits: for a password hash, a value on flash, memory, a node list that its source must accept, or a
//! value that another client computes.
//!
//! The request stays in the input, or its command in the state of the session, and
//! [`Session::drive`](super::Session::drive) returns [`Next::Wait`](super::Next::Wait). Whatever it waits for keeps the
//! [`Context::waker`](super::Context::waker) of its connection. After a wake-up the session is driven again and decides
//! once more, so a wake-up too many does no harm.

use crate::time::Now;

/// When to drive a session again that was not woken.
// Aligned, so that each move of a `Next` copies two words and not its fields.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(align(8))]
pub struct WaitLimit {
    /// At this second of uptime.
    pub until_s: u32,
    /// When the client sends more: threads can share a connection.
    pub reads: bool,
}

impl WaitLimit {
    /// The wake-up always comes.
    pub const NO_LIMIT: Self = Self::until(u32::MAX);

    /// For the value that another client computes.
    pub const FOR_VALUE: Self = Self {
        until_s: u32::MAX,
        reads: true,
    };

    pub const fn until(until_s: u32) -> Self {
        Self {
            until_s,
            reads: false,
        }
    }

    /// For what may need another look without a wake-up.
    pub const fn a_second(now: Now) -> Self {
        Self::until(now.uptime_s + 1)
    }
}
