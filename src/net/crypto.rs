//! The cryptography of all TLS connections.

use rustls::crypto::CryptoProvider;

pub fn provider() -> CryptoProvider {
    rustls::crypto::aws_lc_rs::default_provider()
}
