//! The server side of TLS: `certificates.rs` loads the configuration, and `stream.rs` encrypts one connection.
//!
//! Handshakes run in dedicated threads, see `server/accept/tls_handshake.rs`. The client side is in `net/outgoing.rs`.

mod certificates;
mod record_cursor;
mod stream;

pub use certificates::{ServerTls, TlsError};
pub(crate) use stream::{HANDSHAKE_RECORD, TlsFailure, TlsFault, TlsStream};
