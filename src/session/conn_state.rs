//! Describes a connection for client listings and logs: peer, protocol, state, last command, and close reason.
//!
//! The state and the last command take one byte each in the connection table.

use std::sync::Arc;

use crate::auth::CertificateSubject;
use crate::config::BindingProtocol;
use crate::protocol::binary::{HEADER_SIZE, MAGIC_REQUEST, packet};
use crate::protocol::request::{CommandName, ConfigRequest, OtherCommand, Request, Undecoded};
use crate::protocol::text;
use crate::protocol::tokens::Tokens;
use crate::time::Now;
use crate::util::named_enum::named_enum;

/// The client end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Unique connection ID, never reused. Zero for datagrams.
    pub id: u64,
    /// File descriptor, logged as `cfd=`.
    pub fd: u64,
    /// `tcp`, `local` or `udp`, logged as `transport=`.
    pub transport: &'static str,
    /// Remote address, or `unix`.
    pub address: String,
    /// Remote port; zero for unix.
    pub port: u16,
    pub dialect: Dialect,
    /// The listener's name in the users file: `ADDRESS:PORT` or `unix`.
    pub listener: Arc<str>,
    /// The verified client certificate.
    pub certificate: Option<CertificateSubject>,
}

/// Protocol of a listener or connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Dialect {
    /// Decided by the first byte.
    Auto,
    /// Text and meta only.
    Text,
    /// Binary only.
    Binary,
}

impl Dialect {
    pub const fn name(self) -> &'static str {
        let protocol = match self {
            Self::Auto => BindingProtocol::Auto,
            Self::Text => BindingProtocol::Ascii,
            Self::Binary => BindingProtocol::Binary,
        };
        protocol.stat()
    }
}

named_enum! {
    /// Why a connection ended, as `reason=` of the `conn_close` log line.
    pub enum CloseReason {
        /// Protocol or network error.
        Error = "error",
        /// Closed by `client kill`.
        Killed = "killed",
        /// The client disconnected or sent `quit`.
        Normal = "normal",
        /// Idle for longer than `idle_timeout`.
        IdleTimeout = "idle_timeout",
        Shutdown = "shutdown",
    }
}

named_enum! {
    /// State of a socket, named as in `stats conns`.
    pub enum ConnState {
        /// Accepted, nothing received.
        New = "conn_new_cmd",
        Closing = "conn_closing",
        Listening = "conn_listening",
        /// Sending a reply.
        Mwrite = "conn_mwrite",
        /// Receiving a value.
        Nread = "conn_nread",
        ParseCommand = "conn_parse_cmd",
        /// Waiting for a request.
        Read = "conn_read",
        /// Skipping a value.
        Swallow = "conn_swallow",
        Watch = "conn_watch",
    }
}

/// Returns the first command in `input` and its first key. This decodes the request again, so keep it off the hot path.
pub fn first_command(dialect: Dialect, input: &[u8], now: Now) -> Option<(CommandName, &[u8])> {
    let binary = dialect == Dialect::Binary || input.first() == Some(&MAGIC_REQUEST);
    let request = match binary {
        true => packet::first(input, now, true),
        false => text::first(input, now),
    };
    if let Err(Undecoded::Partial(size)) = request
        && binary
        && input.len() >= HEADER_SIZE
    {
        // The header identifies the command, but the key has not arrived yet.
        let whole = [input, &vec![0; size - input.len()]].concat();
        return first_command(dialect, &whole, now).map(|(name, _)| (name, &b""[..]));
    }
    Some(match request.ok()? {
        Request::Key(request) => (request.name, request.key),
        Request::Other(request) => {
            let key = match request.command {
                OtherCommand::Keys(list) => Tokens::new(list.keys).next().unwrap_or_default(),
                OtherCommand::Config(
                    ConfigRequest::Get { key, .. }
                    | ConfigRequest::Set { key, .. }
                    | ConfigRequest::Delete { key },
                ) => key,
                _ => b"",
            };
            (request.name, key)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::testing::packet;
    use crate::store::testing::NOW;

    #[test]
    fn first_command_finds_the_first_command_and_key() {
        let packet = packet(1, &[0; 8], b"k", b"val");
        for (input, name, key) in [
            (&b"get a b\r\nset c 0 0 1\r\nx\r\n"[..], "get", &b"a"[..]),
            (b"gats 5 a\r\n", "gats", b"a"),
            (b"set c 0 0 6\r\nsecret\r\n", "set", b"c"),
            (b"cas c 0 0 6 7\r\nsecret\r\n", "cas", b"c"),
            (b"mg YQ== b v\r\n", "mg", b"YQ=="),
            (b"ms a 6\r\nsecret\r\n", "ms", b"a"),
            (b"decr n 1\r\n", "decr", b"n"),
            (b"config get cluster\r\n", "config", b"cluster"),
            (b"flush_all\r\n", "flush_all", b""),
            (b"stats\r\n", "stats", b""),
            (&packet, "set", b"k"),
            (&packet[..30], "set", b""),
        ] {
            let found = first_command(Dialect::Auto, input, NOW);
            assert_eq!(
                found.map(|(command, key)| (command.name(), key)),
                Some((name, key))
            );
        }
        for input in [&b""[..], b"get a", b"nonsense\r\n", &packet[..20]] {
            assert_eq!(first_command(Dialect::Auto, input, NOW), None);
        }
    }
}
