//! The system calls of `MSG_ZEROCOPY`, with which the network card reads a reply from our memory.
//!
//! The kernel numbers the successful sends of a socket from zero. It reports each number on the socket's error queue,
//! once it no longer needs those bytes.

use std::io::IoSlice;
use std::os::fd::{AsFd, AsRawFd};

use nix::sys::socket::sockopt::{GetBool, SetBool};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, getsockopt, recvmsg, setsockopt};
use nix::{cmsg_space, getsockopt_impl, libc, setsockopt_impl};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags};

// From the kernel's `errqueue.h`.
const ORIGIN_ZERO_COPY: u8 = 5;
const CODE_COPIED: u8 = 1;

#[derive(Clone, Copy)]
struct ZeroCopy;

getsockopt_impl!(ZeroCopy, libc::SOL_SOCKET, libc::SO_ZEROCOPY, bool, GetBool);
setsockopt_impl!(ZeroCopy, libc::SOL_SOCKET, libc::SO_ZEROCOPY, bool, SetBool);

/// The kernel's word that it has finished with some sends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendReport {
    pub(crate) first: u32,
    pub(crate) last: u32,
    /// It has copied the bytes after all, as it does for a receiver on this host.
    pub(crate) was_copied: bool,
}

impl SendReport {
    pub(crate) const fn covers(self, number: u32) -> bool {
        number.wrapping_sub(self.first) <= self.last.wrapping_sub(self.first)
    }
}

/// Returns true if the socket will report its sends, beginning with number zero. That rules out a socket on which an
/// earlier process has done the same, and a sandbox that ignores the option.
pub(crate) fn try_enable(socket: &impl AsFd) -> bool {
    getsockopt(socket, ZeroCopy) == Ok(false)
        && setsockopt(socket, ZeroCopy, &true).is_ok()
        && getsockopt(socket, ZeroCopy) == Ok(true)
}

/// After a success, the parts must stay unchanged until a report covers this send. An error uses no number.
pub(super) fn send(socket: impl AsFd, parts: &[IoSlice<'_>]) -> Result<usize, Errno> {
    let flag = SendFlags::from_bits_retain(libc::MSG_ZEROCOPY.cast_unsigned());
    let mut nothing = SendAncillaryBuffer::default();
    rustix::net::sendmsg(socket, parts, &mut nothing, SendFlags::NOSIGNAL | flag)
}

/// Takes the next report from the error queue.
pub(crate) fn next_report(socket: &impl AsFd) -> Option<SendReport> {
    let mut control = cmsg_space!(libc::sock_extended_err, libc::sockaddr_in6);
    let descriptor = socket.as_fd().as_raw_fd();
    loop {
        let flags = MsgFlags::MSG_ERRQUEUE;
        let message = recvmsg::<()>(descriptor, &mut [], Some(&mut control), flags).ok()?;
        if let Some(
            ControlMessageOwned::Ipv4RecvErr(error, _) | ControlMessageOwned::Ipv6RecvErr(error, _),
        ) = message.cmsgs().ok()?.next()
            && error.ee_origin == ORIGIN_ZERO_COPY
        {
            return Some(SendReport {
                first: error.ee_info,
                last: error.ee_data,
                was_copied: error.ee_code & CODE_COPIED != 0,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_covers_its_range_also_where_the_numbers_wrap() {
        let covered = |first, last| {
            let report = SendReport {
                first,
                last,
                was_copied: false,
            };
            [u32::MAX - 1, u32::MAX, 0, 1, 2].map(|number| report.covers(number))
        };
        assert_eq!(covered(1, 1), [false, false, false, true, false]);
        assert_eq!(covered(u32::MAX, 1), [false, true, true, true, false]);
    }
}
