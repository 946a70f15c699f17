//! TLS: trusted CAs, client certificate, and encrypted connections.
//!
//! The only file of the client that uses rustls. Certificates are always verified, with the CAs of the system or of one
//! file.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, ClientConnection};
use socket2::Socket;

use crate::client::error::is_timeout;
use crate::client::{ClientError, ClientResult};
use crate::cluster::Node;
use crate::limits::CERTIFICATE_FILE_SIZE_MAX;
use crate::net::trusted_certificates::{
    Certificates, ClientIdentity, HostNames, client_config, explain, explain_skipped,
};
use crate::util::text_file;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClientTlsSettings {
    /// CA certificates instead of the system's, in PEM.
    pub authorities: Option<PathBuf>,
    /// Client certificate with its chain, in PEM.
    pub certificate: Option<PathBuf>,
    /// Private key, in PEM; `None` if it is in the file of the certificate.
    pub key: Option<PathBuf>,
    /// Name in the server's certificate, if it differs from the address.
    pub server_name: Option<String>,
}

/// TLS configuration; cheap to clone.
#[derive(Clone)]
pub struct ClientTls {
    config: Arc<ClientConfig>,
    server_name: Option<ServerName<'static>>,
    /// Shared with the certificate verifier in `config`.
    host_names: Arc<HostNames>,
}

impl ClientTls {
    pub fn new(settings: &ClientTlsSettings) -> ClientResult<Self> {
        let trusted = match &settings.authorities {
            Some(path) => certificates(path)?,
            None => system_authorities()?,
        };
        let own = match &settings.certificate {
            None if settings.key.is_some() => {
                return Err(ClientError::usage("--tls-key needs --tls-cert"));
            }
            None => None,
            Some(path) => {
                let key_path = settings.key.as_ref().unwrap_or(path);
                let key = text_file::read(key_path, CERTIFICATE_FILE_SIZE_MAX)
                    .map_err(ClientError::file(key_path))?;
                let key = PrivateKeyDer::from_pem_slice(&key).map_err(|error| {
                    ClientError::file(key_path)(format!("no private key: {error}"))
                })?;
                Some(ClientIdentity {
                    chain: certificates(path)?,
                    key,
                })
            }
        };
        let host_names = Arc::default();
        let config = client_config(trusted, own, Arc::clone(&host_names));
        let config = config.map_err(|error| match &settings.certificate {
            Some(path) => ClientError::file(path)(error),
            None => ClientError::local(error),
        })?;
        let server_name = settings.server_name.as_deref().map(name).transpose()?;
        Ok(Self {
            config,
            server_name,
            host_names,
        })
    }

    /// Accepts certificates for the listed names of these nodes, which are reached by their IP addresses. Has no effect
    /// if the user has chosen the name to verify.
    pub(in crate::client) fn accept_names_of(&self, nodes: &[Node]) {
        if self.server_name.is_some() {
            return;
        }
        for node in nodes {
            if let Some(ip) = node.ip() {
                self.host_names.add(ip, node.name());
            }
        }
    }

    /// Performs the handshake on a blocking socket.
    pub(in crate::client) fn begin(
        &self,
        host: &str,
        socket: &mut Socket,
    ) -> io::Result<ClientTlsStream> {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => name(host).map_err(io::Error::other)?,
        };
        let mut connection = ClientConnection::new(Arc::clone(&self.config), name)
            .map_err(|error| io::Error::other(format!("TLS: {error}")))?;
        while connection.is_handshaking() {
            connection.complete_io(socket).map_err(handshake_error)?;
        }
        Ok(ClientTlsStream(connection))
    }
}

fn handshake_error(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return io::Error::other("TLS: the server closed the connection; is TLS enabled there?");
    }
    if is_timeout(&error) {
        return io::Error::new(
            io::ErrorKind::TimedOut,
            "TLS: the server did not answer the handshake in time; it may hang, or lack TLS",
        );
    }
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    match cause {
        Some(rustls::Error::InvalidMessage(_)) => {
            io::Error::other("the server does not use TLS on this port; omit --tls")
        }
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => io::Error::other(
            "TLS: the server's certificate is not from a trusted CA; name its CA with --tls-ca FILE",
        ),
        Some(cause) => io::Error::other(format!("TLS: {}", explain(cause))),
        None => io::Error::new(error.kind(), format!("TLS: {error}")),
    }
}

fn name(text: &str) -> ClientResult<ServerName<'static>> {
    ServerName::try_from(text.to_owned())
        .map_err(|_| ClientError::usage(format!("{text:?} is not a valid server name for TLS")))
}

fn certificates(path: &Path) -> ClientResult<Certificates> {
    let bytes =
        text_file::read(path, CERTIFICATE_FILE_SIZE_MAX).map_err(ClientError::file(path))?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    let all = all.map_err(ClientError::file(path))?;
    if all.is_empty() {
        return Err(ClientError::file(path)(
            explain_skipped(&bytes).unwrap_or("the file contains no PEM certificate"),
        ));
    }
    Ok(all)
}

/// Loads the system's CA certificates, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
fn system_authorities() -> ClientResult<Certificates> {
    let found = rustls_native_certs::load_native_certs();
    match found.errors.first() {
        _ if !found.certs.is_empty() => Ok(found.certs),
        Some(error) => Err(ClientError::usage(format!("CA certificates: {error}"))),
        None => Err(ClientError::usage(
            "no CA certificates on this system: install the package ca-certificates, or use --tls-ca",
        )),
    }
}

/// TLS state of a socket, blocking or not.
pub(in crate::client) struct ClientTlsStream(ClientConnection);

impl ClientTlsStream {
    /// Reads decrypted bytes; 0 means end of stream. Keeps reading even if pending output would block, because the
    /// server may not accept more requests until its replies have been read.
    pub(crate) fn read(&mut self, socket: &mut Socket, into: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.reader().read(into) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                other => return other,
            }
            match self.flush(socket) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
            self.0.read_tls(socket)?;
            self.0
                .process_new_packets()
                .map_err(|error| io::Error::other(format!("TLS: {error}")))?;
        }
    }

    /// Encrypts bytes and sends what the socket accepts; returns how many bytes were encrypted. Earlier bytes are sent
    /// first.
    pub(crate) fn write(&mut self, socket: &mut Socket, bytes: &[u8]) -> io::Result<usize> {
        self.flush(socket)?;
        let taken = self.0.writer().write(bytes)?;
        // The bytes are buffered and count as written. If the flush fails, the next call reports the error.
        let _ = self.flush(socket);
        Ok(taken)
    }

    /// Writes the buffered TLS records to the socket.
    pub(crate) fn flush(&mut self, socket: &mut Socket) -> io::Result<()> {
        while self.0.wants_write() {
            if self.0.write_tls(socket)? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}
