//! The encrypted stream of one connection.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::BorrowedFd;

use rustls::{HandshakeKind, ServerConnection};

use super::record_cursor::RecordCursor;
use crate::auth::CertificateSubject;
use crate::limits::SECURED_OUTPUT_SIZE_MAX;
use crate::net::socket::{Received, Sending, Sent, receive, send_parts};
use crate::net::trusted_certificates::explain;
use crate::net::x509::{Certificate, Validity};

/// Maximum number of socket reads per receive, so that a client that sends only empty records cannot
/// monopolize a worker.
const READ_COUNT_MAX: usize = 32;

/// The first byte that every TLS client sends: the record type `handshake`.
pub(crate) const HANDSHAKE_RECORD: u8 = 22;

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct TlsFailure {
    pub(crate) text: String,
    pub(crate) in_handshake: bool,
    pub(crate) fault: Option<TlsFault>,
}

/// The mistakes of a client that have their own advice.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum TlsFault {
    /// The client did not speak TLS at all.
    Plaintext,
    NoCertificate,
    ExpiredCertificate,
    UnknownIssuer,
    OtherInvalidCertificate,
    /// The client has rejected the certificate of the server.
    DistrustedServer,
    Incompatible,
}

impl TlsFault {
    const fn of(error: &rustls::Error) -> Option<Self> {
        use rustls::AlertDescription::{
            BadCertificate, CertificateExpired, CertificateUnknown, UnknownCA,
        };
        use rustls::CertificateError::{Expired, ExpiredContext, UnknownIssuer};
        use rustls::Error::{
            AlertReceived, InvalidCertificate, NoCertificatesPresented, PeerIncompatible,
        };
        Some(match error {
            NoCertificatesPresented => Self::NoCertificate,
            InvalidCertificate(Expired | ExpiredContext { .. }) => Self::ExpiredCertificate,
            InvalidCertificate(UnknownIssuer) => Self::UnknownIssuer,
            InvalidCertificate(_) => Self::OtherInvalidCertificate,
            AlertReceived(BadCertificate | CertificateExpired | CertificateUnknown | UnknownCA) => {
                Self::DistrustedServer
            }
            PeerIncompatible(_) => Self::Incompatible,
            _ => return None,
        })
    }
}

/// What processing the received TLS records has achieved.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Decrypted {
    HandshakeCompleted,
    /// Application data, an intermediate handshake message, or an error that is recorded in the stream.
    Other,
}

/// TLS state of one connection.
pub(crate) struct TlsStream {
    connection: ServerConnection,
    /// Start of the handshake, in seconds of uptime.
    since_s: u32,
    /// Input that was read before the connection was known to use TLS.
    early_input: VecDeque<u8>,
    /// The first byte received.
    first: Option<u8>,
    records: RecordCursor,
    /// Set when no more input can come: [`Received::End`] or [`Received::Broken`].
    ended: Option<Received>,
    pub(in crate::net) failure: Option<TlsFailure>,
}

impl TlsStream {
    pub(super) fn new(mut connection: ServerConnection, received: Vec<u8>, now_s: u32) -> Self {
        connection.set_buffer_limit(Some(SECURED_OUTPUT_SIZE_MAX));
        Self {
            connection,
            since_s: now_s,
            early_input: received.into(),
            first: None,
            records: RecordCursor::default(),
            ended: None,
            failure: None,
        }
    }

    /// Start of the handshake, in seconds of uptime. `None` once it is done.
    pub(crate) fn handshake_since_s(&self) -> Option<u32> {
        self.connection.is_handshaking().then_some(self.since_s)
    }

    /// Has unsent encrypted output.
    pub(crate) fn is_blocked(&self) -> bool {
        self.connection.wants_write()
    }

    /// Has received only part of a record, which yields no plaintext yet.
    pub(crate) const fn is_within_record(&self) -> bool {
        self.records.is_within_record()
    }

    /// False for a resumed session.
    pub(crate) fn is_new_session(&self) -> bool {
        self.connection.handshake_kind() != Some(HandshakeKind::Resumed)
    }

    pub(crate) fn has_certificate(&self) -> bool {
        self.connection.peer_certificates().is_some()
    }

    /// Subject and validity of the client's certificate, if it sent one. It has been verified.
    pub(crate) fn certificate(&self) -> Option<(CertificateSubject, Validity)> {
        let first = self.connection.peer_certificates()?.first()?;
        let certificate = Certificate::parse(first).ok()?;
        Some((certificate.subject().ok()?, certificate.validity().ok()?))
    }

    /// Receives and decrypts until `room` is full or the socket has no more input. If decrypted data may remain in
    /// rustls, the result has `more` set, because the poll does not report such data.
    pub(crate) fn receive(&mut self, socket: BorrowedFd<'_>, room: &mut [u8]) -> Received {
        let mut filled = 0;
        let mut drained = false;
        for _ in 0..READ_COUNT_MAX {
            filled += self.read_plaintext(&mut room[filled..]);
            if filled == room.len() {
                return bytes_or(filled, true, Received::Progress);
            }
            if let Some(ended) = self.ended {
                return bytes_or(filled, true, ended);
            }
            if drained && filled > 0 {
                return bytes_or(filled, false, Received::Nothing);
            }
            let mut pipe = Pipe::new(socket);
            pipe.records = self.records;
            pipe.early_input = Some(&mut self.early_input).filter(|input| !input.is_empty());
            match self.connection.read_tls(&mut pipe) {
                Ok(0) => self.ended = Some(Received::End),
                Ok(_) => drained = pipe.short,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return bytes_or(filled, false, Received::Nothing);
                }
                Err(_) => self.ended = Some(Received::Broken),
            }
            self.first = self.first.or(pipe.first);
            self.records = pipe.records;
            if self.ended.is_none() && self.decrypt(socket) == Decrypted::HandshakeCompleted {
                return Received::Progress;
            }
        }
        bytes_or(filled, true, Received::Progress)
    }

    fn read_plaintext(&mut self, room: &mut [u8]) -> usize {
        let mut filled = 0;
        while filled < room.len() {
            match self.connection.reader().read(&mut room[filled..]) {
                Ok(0) => {
                    self.ended.get_or_insert(Received::End);
                    break;
                }
                Ok(count) => filled += count,
                // Either there is no data yet, or the stream ended without `close_notify`. The second case is already
                // recorded in `ended`.
                Err(_) => break,
            }
        }
        filled
    }

    /// Processes received records and sends any TLS-level replies.
    fn decrypt(&mut self, socket: BorrowedFd<'_>) -> Decrypted {
        let in_handshake = self.connection.is_handshaking();
        if let Err(error) = self.connection.process_new_packets() {
            let fault = if in_handshake && self.first != Some(HANDSHAKE_RECORD) {
                Some(TlsFault::Plaintext)
            } else {
                TlsFault::of(&error)
            };
            self.failure = Some(TlsFailure {
                text: explain(&error),
                in_handshake,
                fault,
            });
            // Sends the alert, if the client still reads.
            self.flush(socket, &mut false);
            self.ended = Some(Received::Broken);
            return Decrypted::Other;
        }
        if self.connection.wants_write() && self.flush(socket, &mut false) == Sent::Broken {
            self.ended = Some(Received::Broken);
        }
        if in_handshake && !self.connection.is_handshaking() {
            Decrypted::HandshakeCompleted
        } else {
            Decrypted::Other
        }
    }

    /// [`Self::receive`] into several buffers.
    pub(crate) fn receive_parts(
        &mut self,
        socket: BorrowedFd<'_>,
        parts: &mut [IoSliceMut<'_>],
    ) -> Received {
        let mut filled = 0;
        for part in parts.iter_mut().filter(|part| !part.is_empty()) {
            match self.receive(socket, part) {
                Received::Bytes { count, more } => {
                    filled += count;
                    if count < part.len() {
                        return bytes_or(filled, more, Received::Nothing);
                    }
                }
                // If earlier buffers were filled, report those bytes first. An error or the end of the stream is not
                // lost, because the next call reports it again.
                other => return bytes_or(filled, other != Received::Nothing, other),
            }
        }
        bytes_or(filled, true, Received::Nothing)
    }

    /// Encrypts and sends. Ciphertext that the socket does not accept is buffered, up to [`SECURED_OUTPUT_SIZE_MAX`].
    pub(crate) fn send(
        &mut self,
        socket: BorrowedFd<'_>,
        mut parts: &mut [IoSlice<'_>],
    ) -> Sending {
        let mut count = 0;
        let mut moved = false;
        // Removes empty parts at the front.
        IoSlice::advance_slices(&mut parts, 0);
        let result = loop {
            let result = self.flush(socket, &mut moved);
            if result != Sent::All || parts.is_empty() {
                break result;
            }
            match self.connection.writer().write_vectored(parts) {
                Ok(taken) if taken > 0 => {
                    count += taken;
                    IoSlice::advance_slices(&mut parts, taken);
                }
                // Impossible: after a flush the buffer has room.
                Ok(_) | Err(_) => break Sent::Broken,
            }
        };
        Sending {
            result,
            count,
            moved,
        }
    }

    /// Sends buffered ciphertext. Sets `moved` if the socket accepts any of it.
    fn flush(&mut self, socket: BorrowedFd<'_>, moved: &mut bool) -> Sent {
        while self.connection.wants_write() {
            match self.connection.write_tls(&mut Pipe::new(socket)) {
                Ok(_) => *moved = true,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Sent::Part,
                Err(_) => return Sent::Broken,
            }
        }
        Sent::All
    }

    /// Sends `close_notify`.
    pub(crate) fn finish(&mut self, socket: BorrowedFd<'_>) {
        if self.failure.is_none() && !self.connection.is_handshaking() && !self.is_blocked() {
            self.connection.send_close_notify();
            // If sending fails, the client just sees the connection close.
            self.flush(socket, &mut false);
        }
    }
}

/// Returns `Received::Bytes` if any bytes were decrypted, and `other` if `count` is 0.
fn bytes_or(count: usize, more: bool, other: Received) -> Received {
    match count {
        0 => other,
        _ => Received::Bytes { count, more },
    }
}

/// Adapts a socket to the `Read` and `Write` traits that rustls needs.
struct Pipe<'a> {
    socket: BorrowedFd<'a>,
    /// Is read instead of the socket.
    early_input: Option<&'a mut VecDeque<u8>>,
    /// The last read has emptied the socket.
    short: bool,
    first: Option<u8>,
    records: RecordCursor,
}

impl<'a> Pipe<'a> {
    fn new(socket: BorrowedFd<'a>) -> Self {
        Self {
            socket,
            early_input: None,
            short: false,
            first: None,
            records: RecordCursor::default(),
        }
    }
}

impl Read for Pipe<'_> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let count = if let Some(input) = &mut self.early_input {
            let count = input.read(room)?;
            input.shrink_to_fit();
            count
        } else {
            let count = receive(self.socket, room)?;
            self.short = count < room.len();
            count
        };
        self.records.advance(&room[..count]);
        self.first = self.first.or(room[..count].first().copied());
        Ok(count)
    }
}

impl Write for Pipe<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(send_parts(self.socket, pieces)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
