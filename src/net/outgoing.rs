//! Outgoing connection of the daemon, with or without TLS. Its operations block, and share one deadline.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, ClientConnection, Stream};

use super::chain::Chain;
use super::lookup::resolve;
use crate::net::trusted_certificates::{Certificates, ClientIdentity, client_config, explain};

/// See [`tls_config`].
pub(crate) type OutgoingTls = Arc<ClientConfig>;

#[derive(Clone, Copy)]
pub(crate) struct TlsTarget<'a> {
    pub(crate) config: &'a OutgoingTls,
    /// The name that the server's certificate must match.
    pub(crate) name: &'a str,
}

pub(crate) struct OutgoingStream {
    socket: TimedSocket,
    /// `None` without TLS.
    session: Option<ClientConnection>,
}

impl OutgoingStream {
    pub(crate) fn connect(
        host: &str,
        port: u16,
        tls: Option<TlsTarget<'_>>,
        until: Instant,
    ) -> io::Result<Self> {
        Self::connect_to(&resolve(host, port, until)?, tls, until)
    }

    /// Like [`Self::connect`], for a host that has been resolved.
    pub(crate) fn connect_to(
        addresses: &[SocketAddr],
        tls: Option<TlsTarget<'_>>,
        until: Instant,
    ) -> io::Result<Self> {
        let socket = connect_any(addresses, until)?;
        socket.set_nodelay(true)?;
        let session = tls.map(|tls| {
            let name = ServerName::try_from(tls.name.to_owned()).map_err(io::Error::other)?;
            ClientConnection::new(Arc::clone(tls.config), name).map_err(io::Error::other)
        });
        Ok(Self {
            socket: TimedSocket { socket, until },
            session: session.transpose()?,
        })
    }

    pub(crate) fn peer_address(&self) -> io::Result<SocketAddr> {
        self.socket.socket.peer_addr()
    }

    pub(crate) const fn set_deadline(&mut self, until: Instant) {
        self.socket.until = until;
    }

    /// Returns false if the server has closed the connection or has sent unsolicited data.
    pub(crate) fn is_idle(&self) -> bool {
        let socket = &self.socket.socket;
        let has_none = |error: io::Error| error.kind() == ErrorKind::WouldBlock;
        socket.set_nonblocking(true).is_ok()
            && socket.peek(&mut [0]).is_err_and(has_none)
            && socket.set_nonblocking(false).is_ok()
    }

    /// Whether the TLS handshake is incomplete. Always false without TLS.
    pub(crate) fn is_handshaking(&self) -> bool {
        let session = self.session.as_ref();
        session.is_some_and(|session| session.is_handshaking())
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.session {
            None => self.socket.write_all(bytes),
            Some(session) => {
                let mut stream = Stream::new(session, &mut self.socket);
                stream.write_all(bytes).and_then(|()| stream.flush())
            }
        }
    }
}

impl Read for OutgoingStream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match &mut self.session {
            None => self.socket.read(into),
            Some(session) => Stream::new(session, &mut self.socket).read(into),
        }
    }
}

/// Parses the certificates in a PEM text. The result is empty if there are none.
pub(crate) fn certificates(pem: &[u8]) -> Certificates {
    CertificateDer::pem_slice_iter(pem).flatten().collect()
}

/// Builds a client TLS configuration that trusts `authorities`. The private key of `own` is in PEM format. An error
/// describes a problem with that key.
pub(crate) fn tls_config(
    authorities: Certificates,
    own: Option<ClientIdentity<&[u8]>>,
) -> Result<OutgoingTls, String> {
    let read = |ClientIdentity { chain, key }| {
        let key = PrivateKeyDer::from_pem_slice(key);
        let key = key.map_err(|_| "no private key in PEM format without a passphrase")?;
        Ok::<_, &str>(ClientIdentity { chain, key })
    };
    client_config(authorities, own.map(read).transpose()?, Arc::default())
        .map_err(|error| format!("it does not match the certificate: {error}"))
}

/// The client certificate, if there is one.
pub(crate) fn own_chain(tls: &OutgoingTls, now_unix_s: i64) -> Option<Chain> {
    let own = tls.client_auth_cert_resolver.resolve(&[], &[])?;
    Chain::new(own.cert.clone(), now_unix_s)
}

/// Whether the error means that the server has closed the connection. A server checks the client certificate after the
/// client has finished the handshake, so this may be a rejection. Depending on timing, that shows up as a TLS alert or
/// as a plain disconnect.
pub(crate) fn is_closed_by_peer(error: &io::Error) -> bool {
    let tls_error = error.get_ref().and_then(|cause| cause.downcast_ref());
    match tls_error {
        Some(error) => matches!(error, rustls::Error::AlertReceived(_)),
        None => matches!(
            error.kind(),
            ErrorKind::BrokenPipe | ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof
        ),
    }
}

/// Why this side has ended a TLS connection.
#[derive(Debug)]
pub(crate) enum TlsProblem {
    /// The server's reply is not TLS.
    Plaintext,
    UntrustedCertificate,
    Other(String),
}

impl TlsProblem {
    /// Returns `None` if the error does not come from TLS.
    pub(crate) fn of(error: &io::Error) -> Option<Self> {
        Some(match error.get_ref()?.downcast_ref()? {
            rustls::Error::InvalidMessage(_) => Self::Plaintext,
            rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => Self::UntrustedCertificate,
            other => Self::Other(explain(other)),
        })
    }
}

/// Connects to the first address that answers. Each gets an equal share of the remaining time, so that a dead address
/// cannot use up the time of the others.
fn connect_any(addresses: &[SocketAddr], until: Instant) -> io::Result<TcpStream> {
    let mut error = io::Error::new(ErrorKind::NotFound, "the host has no address");
    for (left, address) in (1..=addresses.len()).rev().zip(addresses) {
        let part = remaining(until)? / u32::try_from(left).unwrap_or(u32::MAX);
        match TcpStream::connect_timeout(address, part.max(Duration::from_millis(1))) {
            Ok(socket) => return Ok(socket),
            Err(cause) => error = cause,
        }
    }
    Err(error)
}

fn remaining(until: Instant) -> io::Result<Duration> {
    let left = until.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return Err(io::Error::new(ErrorKind::TimedOut, "no answer in time"));
    }
    Ok(left)
}

/// A blocking socket whose operations all share one deadline.
struct TimedSocket {
    socket: TcpStream,
    until: Instant,
}

impl Read for TimedSocket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.socket.set_read_timeout(Some(remaining(self.until)?))?;
        self.socket.read(into).map_err(in_time)
    }
}

impl Write for TimedSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket
            .set_write_timeout(Some(remaining(self.until)?))?;
        self.socket.write(bytes).map_err(in_time)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Converts a socket timeout, which the system reports as `WouldBlock`, into `TimedOut`.
fn in_time(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::WouldBlock => io::Error::new(ErrorKind::TimedOut, "no answer in time"),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn an_address_that_does_not_answer_leaves_time_for_the_next_one() {
        // A listener that never accepts soon has a full queue, and then ignores new clients.
        let silent =
            socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        silent
            .bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())
            .unwrap();
        silent.listen(0).unwrap();
        let dead = silent.local_addr().unwrap().as_socket().unwrap();
        let short = Duration::from_millis(200);
        let mut queue = Vec::new();
        while let Ok(client) = TcpStream::connect_timeout(&dead, short) {
            queue.push(client);
        }
        let good = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let good = good.local_addr().map(|address| (address, good)).unwrap();
        let found = connect_any(&[dead, good.0], Instant::now() + Duration::from_secs(3));
        assert_eq!(found.unwrap().peer_addr().unwrap(), good.0);
    }
}
