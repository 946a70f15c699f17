//! Batched I/O on a non-blocking UDP socket: one system call receives or sends several datagrams.

use std::collections::VecDeque;
use std::io::{IoSlice, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::os::fd::AsRawFd;

use arrayvec::ArrayVec;
use nix::sys::socket::sockopt::UdpGsoSegment;
use nix::sys::socket::{
    ControlMessage, MsgFlags, MultiHeaders, SockaddrStorage, getsockopt, recvmmsg, sendmsg,
};
use rustix::io::Errno;
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, SocketAddrAny, sendmmsg};

use crate::limits::DATAGRAM_SIZE_MAX;

/// Maximum number of datagrams that one system call receives.
const RECEIVE_COUNT_MAX: usize = 8;

/// Buffer for one received datagram, in bytes. UDP has no larger datagrams, so none is truncated.
const RECEIVE_SIZE_MAX: usize = 64 << 10;

/// Maximum number of datagrams that are queued for one system call.
const SEND_COUNT_MAX: usize = 16;

/// Maximum number of datagrams in one call of [`SendQueue::send`]. The kernel segments at most one IPv4 payload.
pub(crate) const SEGMENT_COUNT_MAX: usize = 65_507 / DATAGRAM_SIZE_MAX;

/// Whether a socket may have more datagrams to receive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SocketInput {
    Possible,
    Drained,
}

/// Datagrams that have been received and not yet processed.
#[derive(Default)]
pub(crate) struct ReceiveQueue {
    /// Allocated at the first receive. Only the pages that datagrams reach become resident.
    buffer: Vec<u8>,
    /// The position of each datagram in `buffer`, and its sender.
    datagrams: VecDeque<(Range<usize>, SocketAddr)>,
}

impl ReceiveQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.datagrams.is_empty()
    }

    /// Returns the oldest datagram and its sender.
    pub(crate) fn pop(&mut self) -> Option<(&[u8], SocketAddr)> {
        let (range, sender) = self.datagrams.pop_front()?;
        Some((&self.buffer[range], sender))
    }

    /// Receives one batch. The queue must be empty.
    pub(crate) fn fill(&mut self, socket: &UdpSocket) -> SocketInput {
        debug_assert!(self.is_empty());
        if self.buffer.is_empty() {
            self.buffer = vec![0; RECEIVE_COUNT_MAX * RECEIVE_SIZE_MAX];
        }
        let mut rooms = self.buffer.chunks_mut(RECEIVE_SIZE_MAX);
        let mut rooms: [_; RECEIVE_COUNT_MAX] =
            std::array::from_fn(|_| [IoSliceMut::new(rooms.next().unwrap_or_default())]);
        // The headers contain raw pointers, so a queue that kept them could not be sent to its thread.
        let mut headers = MultiHeaders::<SockaddrStorage>::preallocate(RECEIVE_COUNT_MAX, None);
        let flags = MsgFlags::MSG_DONTWAIT;
        let received = match recvmmsg(socket.as_raw_fd(), &mut headers, &mut rooms, flags, None) {
            Ok(received) => received,
            Err(nix::Error::EAGAIN) => return SocketInput::Drained,
            // An ICMP error caused by an earlier reply.
            Err(_) => return SocketInput::Possible,
        };
        let mut count = 0;
        for datagram in received {
            let start = count * RECEIVE_SIZE_MAX;
            count += 1;
            if let Some(sender) = datagram.address.as_ref().and_then(ip_address) {
                self.datagrams
                    .push_back((start..start + datagram.bytes, sender));
            }
        }
        if count == RECEIVE_COUNT_MAX {
            SocketInput::Possible
        } else {
            SocketInput::Drained
        }
    }
}

fn ip_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    match (address.as_sockaddr_in(), address.as_sockaddr_in6()) {
        (Some(&v4), _) => Some(v4.into()),
        (None, v6) => v6.map(|&v6| v6.into()),
    }
}

/// Datagrams that wait to be sent together. Those that the socket does not accept are dropped, as a network may do.
pub(crate) struct SendQueue {
    buffer: Vec<u8>,
    /// The position of each datagram in `buffer`, and its recipient.
    datagrams: Vec<(Range<usize>, SocketAddrAny)>,
    /// The kernel supports `UDP_SEGMENT`. Before Linux 4.18, it would ignore the option and send one large datagram.
    can_segment: bool,
    /// Bytes that the socket has accepted since the last [`Self::finish`].
    sent_size: usize,
}

impl SendQueue {
    pub(crate) fn new(socket: &UdpSocket) -> Self {
        Self {
            buffer: Vec::new(),
            datagrams: Vec::new(),
            can_segment: getsockopt(socket, UdpGsoSegment).is_ok(),
            sent_size: 0,
        }
    }

    /// Sends or queues up to [`SEGMENT_COUNT_MAX`] datagrams, which follow each other in `datagrams`. Each but the last
    /// has [`DATAGRAM_SIZE_MAX`] bytes.
    pub(crate) fn send(&mut self, socket: &UdpSocket, datagrams: &[u8], to: SocketAddr) {
        if self.can_segment && datagrams.len() > DATAGRAM_SIZE_MAX {
            // Earlier replies go first.
            self.flush(socket);
            match send_segmented(socket, datagrams, to) {
                Ok(size) => {
                    self.sent_size += size;
                    return;
                }
                Err(nix::Error::EAGAIN) => return,
                // Segmentation fails on some routes: with a small MTU, with IPsec, or without checksum offload.
                Err(_) => {}
            }
        }
        for datagram in datagrams.chunks(DATAGRAM_SIZE_MAX) {
            if self.datagrams.len() == SEND_COUNT_MAX {
                self.flush(socket);
            }
            let start = self.buffer.len();
            self.buffer.extend_from_slice(datagram);
            self.datagrams.push((start..self.buffer.len(), to.into()));
        }
    }

    /// Sends all queued datagrams. Returns the number of bytes sent since the last call.
    pub(crate) fn finish(&mut self, socket: &UdpSocket) -> usize {
        self.flush(socket);
        std::mem::take(&mut self.sent_size)
    }

    fn flush(&mut self, socket: &UdpSocket) {
        if !self.datagrams.is_empty() {
            self.sent_size += self.send_queued(socket);
            self.datagrams.clear();
            self.buffer.clear();
        }
    }

    /// Returns the number of bytes sent.
    fn send_queued(&self, socket: &UdpSocket) -> usize {
        let mut parts = ArrayVec::<_, SEND_COUNT_MAX>::new();
        for (range, to) in &self.datagrams {
            let payload = [IoSlice::new(&self.buffer[range.clone()])];
            parts.push((to, payload, SendAncillaryBuffer::default()));
        }
        let mut messages: ArrayVec<_, SEND_COUNT_MAX> = parts
            .iter_mut()
            .map(|(to, payload, control)| MMsgHdr::new_with_addr(to, payload, control))
            .collect();
        let mut next = 0;
        while next < messages.len() {
            match sendmmsg(socket, &mut messages[next..], SendFlags::empty()) {
                Ok(count) => next += count.max(1),
                Err(Errno::AGAIN) => break,
                // One recipient is unreachable or invalid, which must not affect the others.
                Err(_) => next += 1,
            }
        }
        messages.iter().map(MMsgHdr::bytes_sent).sum()
    }
}

/// Sends several datagrams through the network stack as one packet, which is split at the end (`UDP_SEGMENT`).
fn send_segmented(socket: &UdpSocket, datagrams: &[u8], to: SocketAddr) -> nix::Result<usize> {
    let segment_size = u16::try_from(DATAGRAM_SIZE_MAX).expect("a datagram is smaller than 64 KiB");
    sendmsg(
        socket.as_raw_fd(),
        &[IoSlice::new(datagrams)],
        &[ControlMessage::UdpGsoSegments(&segment_size)],
        MsgFlags::empty(),
        Some(&SockaddrStorage::from(to)),
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn socket() -> (UdpSocket, SocketAddr) {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket
            .set_read_timeout(Some(Duration::from_mins(1)))
            .unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    fn receive(socket: &UdpSocket) -> Vec<u8> {
        let mut buffer = [0; 2 * DATAGRAM_SIZE_MAX];
        let size = socket.recv(&mut buffer).unwrap();
        buffer[..size].to_vec()
    }

    #[test]
    fn datagrams_arrive_in_order_with_and_without_segmentation() {
        let (server, _) = socket();
        let (client, to) = socket();
        let size = SEGMENT_COUNT_MAX * DATAGRAM_SIZE_MAX - 1;
        let long: Vec<u8> = (0..251).cycle().take(size).collect();
        let supported = SendQueue::new(&server).can_segment;
        for can_segment in [supported, false] {
            let mut queue = SendQueue::new(&server);
            queue.can_segment = can_segment;
            let messages = [b"first", &long[..], b"last"];
            for message in messages {
                queue.send(&server, message, to);
            }
            assert_eq!(queue.finish(&server), size + 9);
            for datagram in messages
                .iter()
                .flat_map(|all| all.chunks(DATAGRAM_SIZE_MAX))
            {
                assert_eq!(receive(&client), datagram);
            }
        }
    }

    #[test]
    fn datagrams_are_sent_separately_if_segmentation_fails() {
        let (server, _) = socket();
        let (client, to) = socket();
        // The kernel refuses to segment this many datagrams, as it would on an unsuitable route.
        let long = vec![7; (SEGMENT_COUNT_MAX + 1) * DATAGRAM_SIZE_MAX];
        let mut queue = SendQueue::new(&server);
        queue.send(&server, &long, to);
        assert_eq!(queue.finish(&server), long.len());
        for datagram in long.chunks(DATAGRAM_SIZE_MAX) {
            assert_eq!(receive(&client), datagram);
        }
    }

    #[test]
    fn an_invalid_recipient_does_not_affect_the_others() {
        let (server, _) = socket();
        let (client, to) = socket();
        let mut queue = SendQueue::new(&server);
        queue.send(&server, b"a", to);
        queue.send(&server, b"lost", SocketAddr::new(to.ip(), 0));
        queue.send(&server, b"b", to);
        assert_eq!(queue.finish(&server), 2);
        assert_eq!([receive(&client), receive(&client)], [b"a", b"b"]);
    }

    #[test]
    fn datagrams_of_any_size_are_received_with_their_senders() {
        let (server, to) = socket();
        let mut queue = ReceiveQueue::default();
        assert_eq!(queue.fill(&server), SocketInput::Drained);
        let mut sent = Vec::new();
        for size in (0..=RECEIVE_COUNT_MAX).chain([65_507]) {
            let (client, from) = socket();
            let datagram = vec![size.to_le_bytes()[0]; size];
            client.send_to(&datagram, to).unwrap();
            sent.push((datagram, from));
        }
        for (datagram, from) in sent {
            if queue.is_empty() {
                // Waits until a datagram has arrived.
                server.peek(&mut []).unwrap();
                queue.fill(&server);
            }
            assert_eq!(queue.pop(), Some((&datagram[..], from)));
        }
    }
}
