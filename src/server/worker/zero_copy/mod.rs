//! Sends large values without copying them into the socket (`--zero-copy`).
//!
//! The kernel then reads the store's memory until the client has acknowledged the bytes, also for a retransmission, and
//! also after the socket is closed. Reusing that memory too early would send one client the value of another.
//!
//! **Invariant:** bytes that the kernel may still read belong to a *flight*, which only the kernel's report releases.
//! Every other end of a flight, such as the exit of its worker, keeps them for good.
//!
//! A reply goes that way only if it fits into the window that its client has offered. A flight therefore lasts one
//! round trip unless packets are lost, and the replies to a slow or stalled reader are copied.
//!
//! * This file: which clients are sent values that way.
//! * `flights.rs`: the flights of one socket.
//! * `draining.rs`: keeps the socket of a closed connection open until its last report.
//! * `net/zero_copy.rs` has the system calls, and `store/ops/holds.rs` decides which values may be held.

pub(super) mod draining;
pub(super) mod flights;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::config::Config;
use crate::net::stream::Stream;

/// Below this many bytes of values, a copy is faster than pinning their pages and reading the report.
pub(super) const VALUES_SIZE_MIN: usize = 64 << 10;

/// A flight keeps a copy of the rest of its reply, which may have at most this many bytes.
pub(super) const TEXT_SIZE_MAX: usize = 4 << 10;

/// At a shutdown, a connection that could pass to the next process waits this long for its reports.
pub(super) const SHUTDOWN_WAIT: Duration = Duration::from_millis(250);

/// For this many seconds, a worker remembers the hosts for which the kernel has copied. A packet capture, for example,
/// causes that only while it runs.
const COPIED_MEMORY_S: u32 = 60;

/// With this many such hosts, a worker assumes that the kernel copies for all.
const COPIED_HOSTS_MAX: usize = 1024;

/// What one worker knows about the use of sending without a copy. Where the kernel copies anyway, trying is slower.
pub(crate) struct ZeroCopyPolicy {
    mode: Mode,
    copied_hosts: HashSet<IpAddr>,
    cleared_s: u32,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Mode {
    Off,
    On,
    /// For tests, whose devices all make the kernel report a copy.
    IgnoringCopies,
    /// For tests that need long flights. It ignores the window too.
    Always,
}

impl ZeroCopyPolicy {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            mode: match (config.zero_copy, config.debug_zero_copy) {
                (false, _) => Mode::Off,
                (true, 0) => Mode::On,
                (true, 1) => Mode::IgnoringCopies,
                (true, _) => Mode::Always,
            },
            copied_hosts: HashSet::new(),
            cleared_s: 0,
        }
    }

    pub(super) fn allows(&mut self, host: IpAddr, now_s: u32) -> bool {
        if self.mode != Mode::On {
            return self.mode != Mode::Off;
        }
        if now_s.saturating_sub(self.cleared_s) >= COPIED_MEMORY_S {
            self.copied_hosts.clear();
            self.cleared_s = now_s;
        }
        !host.to_canonical().is_loopback()
            && self.copied_hosts.len() < COPIED_HOSTS_MAX
            && !self.copied_hosts.contains(&host)
    }

    pub(super) fn fits_window(&self, stream: &Stream, size: usize) -> bool {
        self.mode == Mode::Always || size <= stream.window_room()
    }

    /// Records that the kernel has copied a send to this host. Returns false if such reports are ignored.
    fn note_copy(&mut self, host: IpAddr) -> bool {
        if self.copied_hosts.len() < COPIED_HOSTS_MAX {
            self.copied_hosts.insert(host);
        }
        self.mode == Mode::On
    }
}
