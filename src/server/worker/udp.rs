//! UDP transport: off by default. Every worker serves every UDP socket, and receives and sends in batches.
//!
//! Each datagram begins with an eight-byte big-endian header: request id, sequence number, number of datagrams in the
//! message, and two zero bytes (memcached's `doc/protocol.txt`). A request must fit in one datagram; a reply may take
//! several. Anything else is dropped silently, because the source address may be spoofed and a reply could be used for
//! a reflection attack.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use crate::limits::{DATAGRAM_COUNT_MAX, DATAGRAM_SIZE_MAX, DATAGRAM_TURN_SIZE_MAX};
use crate::net::datagram::{ReceiveQueue, SEGMENT_COUNT_MAX, SendQueue, SocketInput};
use crate::session::{Context, Dialect, Peer, Session};
use crate::stats::failures::FailureKind;

const HEADER_SIZE: usize = 8;

/// One worker's state for one UDP socket.
pub(crate) struct UdpServer {
    pub(super) socket: Arc<UdpSocket>,
    pub(super) input: SocketInput,
    session: Session,
    requests: ReceiveQueue,
    replies: SendQueue,
    /// Buffer for [`frame`].
    framed: Vec<u8>,
}

impl UdpServer {
    pub(crate) fn new(socket: Arc<UdpSocket>, dialect: Dialect) -> Self {
        let session = Session::new(&Peer {
            id: 0,
            fd: u64::try_from(socket.as_raw_fd()).expect("an open descriptor is not negative"),
            transport: "udp",
            address: String::new(),
            port: 0,
            dialect,
            listener: Arc::from(""),
            certificate: None,
        });
        Self {
            input: SocketInput::Drained,
            session,
            requests: ReceiveQueue::default(),
            replies: SendQueue::new(&socket),
            framed: Vec::new(),
            socket,
        }
    }

    /// Whether [`Self::serve`] can make progress without a new event.
    pub(super) fn has_work(&self) -> bool {
        self.input == SocketInput::Possible || !self.requests.is_empty()
    }

    /// Answers waiting datagrams, until it reaches [`DATAGRAM_COUNT_MAX`] or [`DATAGRAM_TURN_SIZE_MAX`].
    pub(super) fn serve(&mut self, context: &Context<'_>) {
        let mut replied_size = 0;
        for _ in 0..DATAGRAM_COUNT_MAX {
            if !self.has_work() || replied_size >= DATAGRAM_TURN_SIZE_MAX {
                break;
            }
            if self.requests.is_empty() {
                self.input = self.requests.fill(&self.socket);
            }
            replied_size += self.answer_next(context);
        }
        let sent_size = self.replies.finish(&self.socket);
        context.counters.bytes_written.add(sent_size as u64);
    }

    /// Answers the datagrams that have already left the socket. Must be called at shutdown, because the next process
    /// inherits only those that are still in it.
    pub(super) fn finish(&mut self, context: &Context<'_>) {
        self.input = SocketInput::Drained;
        while self.has_work() {
            self.serve(context);
        }
    }

    /// Answers the next received datagram, if there is one. Returns the size of the reply, in bytes.
    fn answer_next(&mut self, context: &Context<'_>) -> usize {
        let Some((datagram, client)) = self.requests.pop() else {
            return 0;
        };
        context.counters.bytes_read.add(datagram.len() as u64);
        let Some((id, request)) = parse(datagram) else {
            self.session.count_failure(context, FailureKind::Datagram);
            return 0;
        };
        let mut size = 0;
        context.counters.sampler.set_client(None);
        self.session.datagram(context, request, &mut |message| {
            frame(id, message, &mut self.framed, |datagrams| {
                size += datagrams.len();
                self.replies.send(&self.socket, datagrams, client);
            });
        });
        size
    }
}

/// Returns request id and payload. `None` if the datagram is not a complete request.
fn parse(datagram: &[u8]) -> Option<(u16, &[u8])> {
    let (header, request) = datagram.split_first_chunk::<HEADER_SIZE>()?;
    let [id_high, id_low, _, _, total_high, total_low, _, _] = *header;
    let whole = u16::from_be_bytes([total_high, total_low]) == 1;
    (whole && !request.is_empty()).then_some((u16::from_be_bytes([id_high, id_low]), request))
}

/// Splits a message into datagrams, and passes them to `send` in runs of up to [`SEGMENT_COUNT_MAX`], which it builds
/// in `buffer`. A message that needs more than 65535 datagrams is not sent.
fn frame(id: u16, message: &[u8], buffer: &mut Vec<u8>, mut send: impl FnMut(&[u8])) {
    const PAYLOAD_SIZE: usize = DATAGRAM_SIZE_MAX - HEADER_SIZE;
    let Ok(total) = u16::try_from(message.len().div_ceil(PAYLOAD_SIZE)) else {
        return;
    };
    let mut numbers = 0..total;
    for run in message.chunks(SEGMENT_COUNT_MAX * PAYLOAD_SIZE) {
        buffer.clear();
        for (payload, number) in run.chunks(PAYLOAD_SIZE).zip(&mut numbers) {
            let header = [id, number, total, 0].map(u16::to_be_bytes);
            buffer.extend_from_slice(header.as_flattened());
            buffer.extend_from_slice(payload);
        }
        send(buffer);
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
        frame(7, &message, &mut Vec::new(), |run| {
            sent.extend(run.chunks(DATAGRAM_SIZE_MAX).map(<[u8]>::to_vec))
        });
        assert_eq!(sent.len(), 2);
        assert_eq!(sent[0][..8], [0, 7, 0, 0, 0, 2, 0, 0]);
        assert_eq!(sent[0].len(), 1400);
        assert_eq!(sent[1], [0, 7, 0, 1, 0, 2, 0, 0, b'x']);
    }

    #[test]
    fn a_message_of_too_many_datagrams_is_not_sent() {
        let message = vec![b'x'; 1392 * 65536];
        frame(7, &message, &mut Vec::new(), |_| panic!("sent"));
    }
}
