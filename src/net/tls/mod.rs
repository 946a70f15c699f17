//! The server side of TLS: `certificates.rs` reads the files, `server.rs` holds what is in use, and `stream.rs`
//! encrypts one connection.
//!
//! Handshakes run in dedicated threads, see `server/accept/tls_handshake.rs`. The client side is in `net/outgoing.rs`.

mod certificates;
mod record_cursor;
mod server;
mod stream;

pub use certificates::TlsError;
pub(crate) use certificates::{CertificateSettings, Material};
pub use server::ServerTls;
pub(crate) use stream::{HANDSHAKE_RECORD, TlsFailure, TlsFault, TlsStream};
