//! A temporary certificate for the rows with TLS.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;

use larder::client::connection::tls::{ClientTls, ClientTlsSettings};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tempfile::TempDir;

/// A server certificate for 127.0.0.1 and its authority. The files are removed on drop.
pub(crate) struct Certificate(TempDir);

impl Certificate {
    pub(crate) fn new() -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        for (name, pem) in generate().map_err(io::Error::other)? {
            let path = directory.path().join(name);
            fs::write(&path, pem)?;
            // larderd warns about a private key that other users can read.
            fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        }
        Ok(Self(directory))
    }

    /// The value of `-o`, for both servers.
    pub(crate) fn server_option(&self) -> String {
        let directory = self.0.path().display();
        format!("ssl_chain_cert={directory}/server.pem,ssl_key={directory}/server.key")
    }

    pub(crate) fn client(&self) -> io::Result<ClientTls> {
        let settings = ClientTlsSettings {
            authorities: Some(self.0.path().join("ca.pem")),
            ..ClientTlsSettings::default()
        };
        ClientTls::new(&settings).map_err(io::Error::other)
    }
}

/// Returns file names and their contents.
fn generate() -> Result<[(&'static str, String); 3], rcgen::Error> {
    let authority_key = KeyPair::generate()?;
    let mut authority = CertificateParams::new(Vec::new())?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority
        .distinguished_name
        .push(DnType::CommonName, "authority");
    let root = authority.self_signed(&authority_key)?;
    let key = KeyPair::generate()?;
    let server = CertificateParams::new(vec!["127.0.0.1".to_owned()])?
        .signed_by(&key, &Issuer::new(authority, authority_key))?;
    Ok([
        ("ca.pem", root.pem()),
        ("server.pem", server.pem()),
        ("server.key", key.serialize_pem()),
    ])
}
