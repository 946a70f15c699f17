//! How a request is suspended and resumed. A request may have to wait for a password hash, a read from flash, free
//! memory, a service such as etcd to accept a new node list, a value that another client is computing, or the recovery
//! of a replicated key.
//!
//! The request is left in the input buffer, or its command is kept in the session state, and
//! [`Session::drive`](super::Session::drive) returns [`Next::Wait`](super::Next::Wait). The component being waited for
//! holds the connection's [`Context::waker`](super::Context::waker). After a wake-up the session is driven again and
//! rechecks its condition, so spurious wake-ups are harmless.

use crate::time::Now;

/// When to drive a waiting session again even without a wake-up.
// Aligned so that moving a `Next` copies two words instead of each field separately.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(align(8))]
pub struct WaitLimit {
    /// Deadline, in seconds of uptime.
    pub until_s: u32,
    /// Also resume when more input arrives. A get may be waiting for a `set` that arrives on the same connection,
    /// because application threads can share one.
    pub reads: bool,
}

impl WaitLimit {
    /// No deadline, for waits whose wake-up is guaranteed.
    pub const NO_LIMIT: Self = Self::until(u32::MAX);

    /// Waits for a value that another client is computing.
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

    /// Resumes at the next second, for conditions that can change without a wake-up.
    pub const fn a_second(now: Now) -> Self {
        Self::until(now.uptime_s + 1)
    }
}
