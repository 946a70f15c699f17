//! UDP transport: off by default, one request and its reply at a time.
//!
//! Each datagram begins with an eight-byte big-endian header: request id, sequence number, number of datagrams in the
//! message, and two zero bytes (memcached's `doc/protocol.txt`). A request must fit in one datagram; a reply may take
//! several. Anything else is dropped silently, because the source address may be spoofed and a reply could be used for
//! a reflection attack.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;

use crate::limits::{DATAGRAM_COUNT_MAX, DATAGRAM_SIZE_MAX, DATAGRAM_TURN_SIZE_MAX};
use crate::server::accept::listener::Listener;
use crate::session::{Context, Peer, Session};

const HEADER_SIZE: usize = 8;

pub(in crate::server) struct UdpServer {
    socket: UdpSocket,
    session: Session,
    /// The socket may have datagrams to read.
    pub(in crate::server) ready: bool,
}

impl UdpServer {
    pub(in crate::server) fn new(listener: Listener) -> Self {
        let socket = UdpSocket::from(listener.socket);
        let session = Session::new(&Peer {
            id: 0,
            fd: u64::try_from(socket.as_raw_fd()).expect("an open descriptor is not negative"),
            transport: "udp",
            address: String::new(),
            port: 0,
            dialect: listener.info.dialect,
            listener: Arc::from(""),
            certificate: None,
        });
        Self {
            socket,
            session,
            ready: false,
        }
    }

    pub(in crate::server) fn descriptor(&self) -> i32 {
        self.socket.as_raw_fd()
    }

    /// Answers waiting datagrams, up to [`DATAGRAM_COUNT_MAX`].
    pub(in crate::server) fn serve(&mut self, context: &Context<'_>, scratch: &mut [u8]) {
        if !self.ready {
            return;
        }
        let mut sent_size = 0;
        for _ in 0..DATAGRAM_COUNT_MAX {
            if sent_size >= DATAGRAM_TURN_SIZE_MAX {
                return;
            }
            let (size, from) = match self.socket.recv_from(scratch) {
                Ok(received) => received,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.ready = false;
                    return;
                }
                // An ICMP error caused by an earlier reply.
                Err(_) => continue,
            };
            context.counters.bytes_read.add(size as u64);
            if let Some((id, request)) = parse(&scratch[..size]) {
                sent_size += self.answer(context, id, request, from);
            }
        }
    }

    /// Answers a request. Returns how many bytes were sent.
    fn answer(&mut self, context: &Context<'_>, id: u16, request: &[u8], to: SocketAddr) -> usize {
        let Self {
            socket, session, ..
        } = self;
        let mut congested = false;
        let mut sent_size = 0;
        session.datagram(context, request, &mut |message| {
            frame(id, message, |datagram| {
                if !congested {
                    match socket.send_to(datagram, to) {
                        Ok(size) => sent_size += size,
                        // Drop the rest of the reply. The client retries, as it would after packet loss.
                        Err(_) => congested = true,
                    }
                }
            });
        });
        context.counters.bytes_written.add(sent_size as u64);
        sent_size
    }
}

/// Returns request id and payload. `None` if the datagram is not a complete request.
fn parse(datagram: &[u8]) -> Option<(u16, &[u8])> {
    let (header, request) = datagram.split_first_chunk::<HEADER_SIZE>()?;
    let [id_high, id_low, _, _, total_high, total_low, _, _] = *header;
    let whole = u16::from_be_bytes([total_high, total_low]) == 1;
    (whole && !request.is_empty()).then_some((u16::from_be_bytes([id_high, id_low]), request))
}

/// Splits a message into datagrams. A message that needs more than 65535 of them is not sent.
fn frame(id: u16, message: &[u8], mut send: impl FnMut(&[u8])) {
    const PAYLOAD_SIZE: usize = DATAGRAM_SIZE_MAX - HEADER_SIZE;
    let Ok(total) = u16::try_from(message.len().div_ceil(PAYLOAD_SIZE)) else {
        return;
    };
    let mut datagram = [0; DATAGRAM_SIZE_MAX];
    for (number, payload) in (0..total).zip(message.chunks(PAYLOAD_SIZE)) {
        datagram[0..2].copy_from_slice(&id.to_be_bytes());
        datagram[2..4].copy_from_slice(&number.to_be_bytes());
        datagram[4..6].copy_from_slice(&total.to_be_bytes());
        let end = HEADER_SIZE + payload.len();
        datagram[HEADER_SIZE..end].copy_from_slice(payload);
        send(&datagram[..end]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_one_datagram_with_a_payload() {
        assert_eq!(
            parse(b"\x00\xa1\0\0\0\x01\0\0get a"),
            Some((161, &b"get a"[..]))
        );
        assert_eq!(parse(b"\x00\xa1\0\0\0\x02\0\0get a"), None);
        assert_eq!(parse(b"\x00\xa1\0\0\0\x01\0\0"), None);
        assert_eq!(parse(b"\x00\xa1\0\0"), None);
    }

    #[test]
    fn a_message_is_split_after_1392_bytes_and_numbered() {
        let message = vec![b'x'; 1392 + 1];
        let mut sent = Vec::new();
        frame(7, &message, |datagram| sent.push(datagram.to_vec()));
        assert_eq!(sent.len(), 2);
        assert_eq!(sent[0][..8], [0, 7, 0, 0, 0, 2, 0, 0]);
        assert_eq!(sent[0].len(), 1400);
        assert_eq!(sent[1], [0, 7, 0, 1, 0, 2, 0, 0, b'x']);
    }

    #[test]
    fn a_message_of_too_many_datagrams_is_not_sent() {
        let message = vec![b'x'; 1392 * 65536];
        frame(7, &message, |_| panic!("sent"));
    }
}
