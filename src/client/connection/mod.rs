//! A blocking connection to a server: sends bytes, reads lines, data blocks and binary packets.
//!
//! Start reading at [`ClientConnection::open`], which connects and authenticates. Every wait is bounded by the timeout
//! in [`ConnectOptions`], and the input buffer grows only with the bytes that the server has actually sent.
//!
//! * `requests.rs`: the cache commands, in the text, meta and binary protocols.
//! * `authentication.rs`, `scram.rs`: authentication.
//! * `address.rs`, `stream.rs`, `tls.rs`: server addresses, sockets and TLS.
//! * `key_listing.rs`, `passive_read.rs`: list and read items without harming the server or its applications.
//! * `server_clock.rs`, `server_version.rs`: the server's current time, for absolute expiries, and its version.
//! * `local_servers.rs`: finds servers on this host, for the hint after a failed connection attempt.

pub(super) mod address;
pub(super) mod authentication;
pub(super) mod key_listing;
pub(super) mod local_servers;
pub(super) mod passive_read;
pub mod requests;
pub(crate) mod scram;
pub(super) mod server_clock;
pub(super) mod server_version;
pub mod stream;
#[cfg(test)]
mod tests;
pub mod tls;

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use zeroize::Zeroizing;

use super::error::{ConnectionLimit, TLS_ALERT, is_timeout};
use super::repl::interrupt::Interrupt;
use super::{ClientError, ClientResult};
use crate::protocol::binary::Opcode;
use crate::protocol::client::binary::{self, ClientRequest, Packet};
use crate::protocol::client::{self as wire, Malformed, Reply};
use address::Address;
use authentication::AuthOutcome;
use scram::Salted;
use stream::ClientStream;
use tls::ClientTls;

/// Bytes read at a time.
const READ_SIZE: usize = 64 << 10;

/// Read timeout while waiting for `watch` events, so that the caller regularly regains control.
const EVENT_INTERVAL: Duration = Duration::from_millis(100);

/// Longest part of an error reply that is shown, in bytes.
const ERROR_SIZE: usize = 200;

#[derive(Clone)]
pub struct Login {
    pub user: String,
    pub password: Zeroizing<Vec<u8>>,
    /// Result of the slow SCRAM hash, reused by the next connection.
    pub(super) salted: Arc<Mutex<Salted>>,
}

impl Login {
    pub fn new(user: String, password: Zeroizing<Vec<u8>>) -> Self {
        Self {
            user,
            password,
            salted: Arc::default(),
        }
    }
}

/// Sent by larderd and memcached to a client that exceeds the connection limit. memcached then closes the connection at
/// once; larderd keeps it open until the first request that is not an operator command.
const AT_LIMIT: &[u8] = b"ERROR Too many open connections";

/// Hint for a timeout before the first byte of any reply.
const NEEDS_BINARY: &str = "a memcached with -B binary needs --binary";

/// Error text for when credentials were given, but the server allows anonymous clients and has SASL disabled. Text
/// authentication does not work on a server that allows anonymous clients, so SASL is required.
const ANONYMOUS_NEEDS_SASL: &str =
    "SASL authentication (-S), needed where the users file has `user *`";

/// Error text for a command of the text protocol on such a server.
const ANONYMOUS_PORT: &str = "this command needs the text protocol, in which larder sends no password to a port that \
    admits anonymous clients; use another port, or run it without --user and LARDER_USER";

#[derive(Clone, Default)]
pub struct ConnectOptions {
    /// Timeout for connecting, and for each read and write.
    pub timeout: Duration,
    pub tls: Option<ClientTls>,
    /// Credentials, sent only if the server requires authentication.
    pub login: Option<Login>,
    /// Use the binary protocol.
    pub binary: bool,
    /// Allow sending the password unencrypted over a network.
    pub allow_cleartext: bool,
    /// Once set, aborts any wait for a reply.
    pub interrupt: Interrupt,
}

impl ConnectOptions {
    /// Returns options for the text protocol, without TLS or authentication.
    pub fn plain(timeout: Duration) -> Self {
        Self {
            timeout,
            ..Self::default()
        }
    }
}

/// A connection for one request at a time.
pub struct ClientConnection {
    pub(super) stream: ClientStream,
    /// The TLS configuration, which all connections of a command share.
    pub(super) tls: Option<ClientTls>,
    /// The password may be sent in clear text.
    pub(super) allows_cleartext: bool,
    /// The connection uses the binary protocol. The server picks the protocol from the first byte, so it cannot change
    /// later.
    pub(super) binary: bool,
    /// Why a binary connection cannot run a command of the text protocol.
    text_obstacle: &'static str,
    /// The server does not require authentication, so the password was not sent.
    pub(super) skipped_authentication: bool,
    /// The server has sent [`AT_LIMIT`].
    is_refused: bool,
    interrupt: Interrupt,
    /// Received bytes; those before `start` are consumed.
    input: Vec<u8>,
    start: usize,
}

impl ClientConnection {
    /// Connects to the first of the host's addresses that answers, and authenticates if required. Tries text
    /// authentication first, and falls back to SASL in the binary protocol.
    pub fn open(address: &Address, access: &ConnectOptions) -> ClientResult<Self> {
        let mut connection = Self::connect(address, access, access.binary)?;
        let Some(login) = &access.login else {
            return Ok(connection);
        };
        if access.binary {
            connection.skipped_authentication =
                connection.authenticate_sasl(login)? == AuthOutcome::Skipped;
            return Ok(connection);
        }
        let is_anonymous = match connection.authenticate_text(login) {
            Ok(AuthOutcome::Authenticated) => return Ok(connection),
            Ok(AuthOutcome::Skipped) if connection.has_users()? => true,
            Ok(AuthOutcome::Skipped) => {
                connection.skipped_authentication = true;
                return Ok(connection);
            }
            // A server that only speaks the binary protocol closes the connection on a text request.
            Err(ClientError::Broken(cause)) if is_disconnect(&cause) => false,
            Err(error) => return Err(error),
        };
        connection = Self::connect(address, access, true)?;
        if is_anonymous {
            connection.text_obstacle = ANONYMOUS_PORT;
        }
        connection.skipped_authentication =
            connection.authenticate_sasl(login)? == AuthOutcome::Skipped;
        match is_anonymous && connection.skipped_authentication {
            true => Err(ClientError::unsupported(ANONYMOUS_NEEDS_SASL)),
            false => Ok(connection),
        }
    }

    /// Whether the server closes a connection at a text request, and answers a binary one, as with SASL alone.
    pub(super) fn is_binary_only(address: &Address, access: &ConnectOptions) -> ClientResult<bool> {
        let mut connection = Self::connect(address, access, false)?;
        // Such a server waits silently for anything that is shorter than the header of a packet.
        let asked = connection.command(&[format!("{:<24}", "stats").as_bytes()]);
        match asked.and_then(|()| connection.line()) {
            Err(ClientError::Broken(cause)) if is_disconnect(&cause) => {
                let version = ClientRequest::new(Opcode::Version, b"", b"");
                Ok(Self::connect(address, access, true)?
                    .exchange(&version, |_| ())
                    .is_ok())
            }
            answer => answer.map(|_| false),
        }
    }

    fn connect(address: &Address, access: &ConnectOptions, binary: bool) -> ClientResult<Self> {
        let stream = ClientStream::open(address, access.timeout, access.tls.as_ref())?;
        Ok(Self {
            allows_cleartext: access.allow_cleartext || !stream.is_exposed(),
            stream,
            tls: access.tls.clone(),
            binary,
            text_obstacle: "this command needs the text protocol",
            skipped_authentication: false,
            is_refused: false,
            interrupt: access.interrupt.clone(),
            input: Vec::new(),
            start: 0,
        })
    }

    /// Subscribes to streams of `watch`, and returns the reply. [`Self::event`] reads the events.
    pub(super) fn watch(&mut self, streams: &str) -> ClientResult<Vec<u8>> {
        let reply = self.ask(&format!("watch {streams}"), b"")?;
        let limited = self.stream.socket.set_read_timeout(Some(EVENT_INTERVAL));
        limited.map_err(ClientError::Broken)?;
        Ok(reply)
    }

    /// Returns the next event, or `None` if none arrives within `EVENT_INTERVAL`.
    pub(super) fn event(&mut self) -> ClientResult<Option<Vec<u8>>> {
        match self.line() {
            Err(ClientError::Broken(cause)) if is_timeout(&cause) => Ok(None),
            line => line.map(Some),
        }
    }

    /// Fails if the server is at its connection limit and only accepts operator commands on this connection. The server
    /// announces that just before its first reply, so this must be called after a request.
    pub(super) fn expect_admitted(&self) -> ClientResult<()> {
        match self.is_refused {
            true => Err(at_limit_error()),
            false => Ok(()),
        }
    }

    pub(super) fn local_address(&self) -> Option<SocketAddr> {
        self.stream.socket.local_addr().ok()?.as_socket()
    }

    pub(super) fn peer_address(&self) -> Option<SocketAddr> {
        self.stream.socket.peer_addr().ok()?.as_socket()
    }

    pub fn send(&mut self, request: &[u8]) -> ClientResult<()> {
        let sent = self.stream.write_all(request);
        let Err(cause) = sent.and_then(|()| self.stream.flush()) else {
            return Ok(());
        };
        if self.input.is_empty() && is_disconnect(&cause) {
            // A server that rejects a connection sends the reason first.
            self.receive()?;
            if self.is_refused {
                self.receive()?;
            }
        }
        Err(ClientError::Broken(cause))
    }

    pub fn command(&mut self, words: &[&[u8]]) -> ClientResult<()> {
        let mut request = Vec::new();
        wire::command(&mut request, words);
        self.send_text(&request)
    }

    /// Sends `line` with its `KEY` placeholder replaced by `key` (see [`wire::push_request`]), and reads the first line
    /// of the reply.
    pub(super) fn ask(&mut self, line: &str, key: &[u8]) -> ClientResult<Vec<u8>> {
        let mut request = Vec::new();
        wire::push_request(&mut request, line, key);
        self.send_text(&request)?;
        self.line()
    }

    /// Fails if the connection cannot carry requests of the text protocol.
    pub(super) fn expect_text(&self) -> ClientResult<()> {
        if self.binary {
            return Err(ClientError::unsupported(self.text_obstacle));
        }
        Ok(())
    }

    fn send_text(&mut self, request: &[u8]) -> ClientResult<()> {
        self.expect_text()?;
        self.send(request)
    }

    /// Reads a line, without its terminator.
    pub fn line(&mut self) -> ClientResult<Vec<u8>> {
        self.read_reply(|bytes| Ok(wire::line(bytes)?.map(|(line, size)| (line.to_vec(), size))))
    }

    /// Reads a data block of `size` bytes and its line end.
    pub fn block(&mut self, size: usize) -> ClientResult<Vec<u8>> {
        self.read_reply(|bytes| {
            Ok(wire::block(bytes, size)?.map(|(data, size)| (data.to_vec(), size)))
        })
    }

    /// Reads the replies to a batch of quiet meta commands, until the reply to the closing `mn`.
    pub(super) fn each_reply(
        &mut self,
        mut see: impl FnMut(&mut Self, &[u8], Reply<'_>) -> ClientResult<()>,
    ) -> ClientResult<()> {
        loop {
            let line = self.line()?;
            match Reply::parse(&line) {
                Reply::Noop => return Ok(()),
                Reply::Refused(b"ERROR") => {
                    return Err(ClientError::unsupported("the server has no meta commands"));
                }
                reply => see(self, &line, reply)?,
            }
        }
    }

    /// Reads from the socket until `parse` returns a value and the number of bytes it consumed.
    fn read_reply<T>(
        &mut self,
        parse: impl Fn(&[u8]) -> Result<Option<(T, usize)>, Malformed>,
    ) -> ClientResult<T> {
        loop {
            let received = &self.input[self.start..];
            match parse(received) {
                Ok(Some((reply, size))) => {
                    self.start += size;
                    return Ok(reply);
                }
                Ok(None) => self.receive()?,
                Err(Malformed) => return Err(ClientError::unexpected(received)),
            }
        }
    }

    /// Sends a binary request and passes the reply to `take`.
    pub(super) fn exchange<T>(
        &mut self,
        request: &ClientRequest<'_>,
        take: impl Fn(Packet<'_>) -> T,
    ) -> ClientResult<T> {
        // The request may hold a password.
        let mut bytes = Zeroizing::new(Vec::with_capacity(
            request.value.map_or(0, <[u8]>::len) + 512,
        ));
        request.push(&mut bytes);
        self.send(&bytes)?;
        self.packet(take)
    }

    /// Reads a binary packet.
    pub(super) fn packet<T>(&mut self, take: impl Fn(Packet<'_>) -> T) -> ClientResult<T> {
        self.read_reply(|bytes| {
            Ok(binary::packet(bytes)?.map(|(packet, size)| (take(packet), size)))
        })
    }

    /// Performs one read. Consumed bytes are dropped first, so the buffer holds at most one reply plus one read.
    fn receive(&mut self) -> ClientResult<()> {
        let is_first = self.input.is_empty();
        self.input.drain(..self.start);
        self.start = 0;
        let is_plain = is_first && !self.stream.is_encrypted();
        let filled = self.input.len();
        // Unlike `resize`, this is fast without optimization too.
        self.input.extend_from_slice(&[0; READ_SIZE]);
        let result = loop {
            if self.interrupt.is_set() {
                self.input.truncate(filled);
                return Err(ClientError::Interrupted);
            }
            match self.stream.read(&mut self.input[filled..]) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result,
            }
        };
        self.input
            .truncate(filled + result.as_ref().copied().unwrap_or(0));
        match result {
            Ok(0) | Err(_) if self.is_refused => Err(at_limit_error()),
            Ok(0) => Err(ClientError::Broken(closed(
                "closed by the server",
                is_plain,
            ))),
            Ok(_) if is_plain && self.input.starts_with(TLS_ALERT) => {
                Err(ClientError::unexpected(&self.input))
            }
            Ok(_) => {
                if is_first && self.input.starts_with(AT_LIMIT) {
                    self.is_refused = true;
                    // Skip the "Too many open connections" line; the reply to our request follows it.
                    self.start =
                        wire::line(&self.input).map_or(0, |line| line.map_or(0, |(_, size)| size));
                }
                Ok(())
            }
            Err(error) if is_first && !self.binary && is_timeout(&error) => Err(
                // A binary-only server takes a text request for the start of a packet, and waits for the rest.
                ClientError::Broken(io::Error::new(error.kind(), NEEDS_BINARY)),
            ),
            Err(error) if is_disconnect(&error) => {
                Err(ClientError::Broken(closed(&error.to_string(), is_plain)))
            }
            Err(error) => Err(ClientError::Broken(error)),
        }
    }
}

fn at_limit_error() -> ClientError {
    ClientError::Broken(io::Error::other(ConnectionLimit))
}

/// Builds the error for a closed connection. `is_plain` means that the connection was unencrypted and never got a
/// reply. The error then suggests `--tls`, because a TLS port closes such connections.
fn closed(cause: &str, is_plain: bool) -> io::Error {
    let advice = if is_plain {
        "; if the port uses TLS, add --tls"
    } else {
        ""
    };
    io::Error::new(io::ErrorKind::UnexpectedEof, format!("{cause}{advice}"))
}

/// Returns true if the error means that the server closed the connection.
fn is_disconnect(cause: &io::Error) -> bool {
    matches!(
        cause.kind(),
        io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
    )
}

/// The error for a reply that is not a success.
pub(super) fn reply_error(line: &[u8]) -> ClientError {
    match Reply::parse(line) {
        Reply::Refused(b"ERROR") => ClientError::unsupported("the command is unknown there"),
        Reply::Refused(_) => ClientError::Refused(text(line)),
        Reply::NotFound => ClientError::NotFound,
        Reply::NotStored => ClientError::Refused(text(line)),
        _ => ClientError::unexpected(line),
    }
}

/// Fails unless the reply is a success. `missing` is the error message to use if the server does not know the command.
pub(super) fn expect_done(line: &[u8], missing: &str) -> ClientResult<()> {
    match Reply::parse(line) {
        Reply::Done => Ok(()),
        _ => Err(reply_error(line).if_unsupported(missing)),
    }
}

/// Converts an error reply to text, truncated to `ERROR_SIZE` bytes.
pub(super) fn error_text(line: &[u8]) -> String {
    text(&line[..line.len().min(ERROR_SIZE)])
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
