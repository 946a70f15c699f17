//! Describes a connection for client listings and logs: peer, protocol, state, last command, and close reason.
//!
//! The state and the last command take one byte each in the connection table.

use std::sync::Arc;

use crate::auth::CertificateSubject;
use crate::config::BindingProtocol;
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
