//! The cryptography of all TLS connections.

use rustls::crypto::CryptoProvider;

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but files and passwords need it anyway"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
