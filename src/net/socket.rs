//! Binding a listener. One receive and one send on a non-blocking socket, and their results.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::AsFd;
use std::thread;
use std::time::{Duration, Instant};

use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags};

/// Longest wait for an address in use. A process that is stopped has its port for some milliseconds more, and a killed
/// one until its memory is freed: 20 ms per GiB.
const IN_USE_TIME_MAX: Duration = Duration::from_millis(500);

const IN_USE_INTERVAL: Duration = Duration::from_millis(5);

/// Binds a socket with `bind`. Repeats the call for a moment if the address is in use, because its process may be
/// ending.
pub(crate) fn bind_when_free<T>(bind: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let until = Instant::now() + IN_USE_TIME_MAX;
    loop {
        match bind() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < until => {
                thread::sleep(IN_USE_INTERVAL);
            }
            result => return result,
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Sent {
    All,
    /// The client does not take more at present.
    Part,
    Broken,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Received {
    /// At least one byte. `more` if another receive may return data at once.
    Bytes {
        count: usize,
        more: bool,
    },
    Nothing,
    /// TLS records without data. There may be more input.
    Progress,
    /// The client has shut down its side.
    End,
    Broken,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Sending {
    pub(crate) result: Sent,
    /// Bytes sent, or stored by TLS.
    pub(crate) count: usize,
    /// The client has taken something.
    pub(crate) moved: bool,
}

/// Receives once. Repeats the call after an interrupt.
pub(super) fn receive(socket: impl AsFd, room: &mut [u8]) -> Result<usize, Errno> {
    let received = retry_on_intr(|| rustix::net::recv(&socket, &mut *room, RecvFlags::empty()));
    received.map(|(_, count)| count)
}

/// [`receive`] into several buffers.
pub(super) fn receive_parts(
    socket: impl AsFd,
    parts: &mut [IoSliceMut<'_>],
) -> Result<usize, Errno> {
    retry_on_intr(|| rustix::io::readv(&socket, parts))
}

/// [`send`] from several buffers.
pub(super) fn send_parts(socket: impl AsFd, parts: &[IoSlice<'_>]) -> Result<usize, Errno> {
    let mut nothing = SendAncillaryBuffer::default();
    retry_on_intr(|| rustix::net::sendmsg(&socket, parts, &mut nothing, SendFlags::NOSIGNAL))
}

/// Sends once. Repeats the call after an interrupt.
pub(super) fn send(socket: impl AsFd, bytes: &[u8]) -> Result<usize, Errno> {
    retry_on_intr(|| rustix::net::send(&socket, bytes, SendFlags::NOSIGNAL))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn an_address_is_bound_once_its_process_has_ended() {
        for (cause, calls) in [(io::ErrorKind::AddrInUse, 3), (io::ErrorKind::NotFound, 1)] {
            let count = Cell::new(0);
            let bound = bind_when_free(|| {
                count.set(count.get() + 1);
                match count.get() {
                    3 => Ok(()),
                    _ => Err(cause.into()),
                }
            });
            assert_eq!((bound.is_ok(), count.get()), (calls == 3, calls));
        }
    }
}
