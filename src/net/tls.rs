//! TLS: certificates, rustls configuration, and the encrypted stream of one connection.
//!
//! [`ServerTls`] holds one rustls configuration per client certificate mode. `ServerTls::refresh` replaces all of them
//! atomically; open connections keep their old one. `TlsStream` is the state of one connection. Handshakes run in
//! dedicated threads, see `server/accept/tls_handshake.rs`. The client side of TLS is in `outgoing.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, Der, PrivateKeyDer, TrustAnchor, UnixTime};
use rustls::server::{NoServerSessionStorage, ServerSessionMemoryCache, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    HandshakeKind, RootCertStore, ServerConfig, ServerConnection, SupportedProtocolVersion,
};
use zeroize::Zeroizing;

use super::socket::{Received, Sending, Sent, receive, send_parts};
use super::x509::{Certificate, Validity};
use crate::auth::CertificateSubject;
use crate::config::Config;
use crate::config::tls::{TlsConfig, TlsVersion, verify};
use crate::limits::{CERTIFICATE_FILE_SIZE_MAX, SECURED_OUTPUT_SIZE_MAX, TLS_SESSION_COUNT_MAX};
use crate::net::trusted_certificates::{Certificates, TrustedClients, explain, explain_skipped};
use crate::time::FIRST_UPTIME_S;
use crate::util::atomic_file;
use crate::util::text_file;

/// Maximum number of socket reads per receive, so that a client that sends only empty records cannot
/// monopolize a worker.
const READ_COUNT_MAX: usize = 32;

/// The first byte that every TLS client sends: the record type `handshake`.
pub(crate) const HANDSHAKE_RECORD: u8 = 22;

/// TLS 1.2 cipher suites, each with its OpenSSL name and its standard name.
const SUITES: [(&str, &str); 6] = [
    (
        "ECDHE-ECDSA-AES256-GCM-SHA384",
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    ),
    (
        "ECDHE-ECDSA-AES128-GCM-SHA256",
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    ),
    (
        "ECDHE-ECDSA-CHACHA20-POLY1305",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
    (
        "ECDHE-RSA-AES256-GCM-SHA384",
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    ),
    (
        "ECDHE-RSA-AES128-GCM-SHA256",
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    ),
    (
        "ECDHE-RSA-CHACHA20-POLY1305",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    ),
];

/// OpenSSL's names for groups of cipher suites, each with a substring that the names of its suites
/// contain. See ciphers(1).
const GROUPS: [(&str, &str); 20] = [
    ("ALL", ""),
    ("DEFAULT", ""),
    ("HIGH", ""),
    ("ECDH", ""),
    ("ECDHE", ""),
    ("EECDH", ""),
    ("kECDHE", ""),
    ("kEECDH", ""),
    ("AEAD", ""),
    ("TLSv1.2", ""),
    // Fedora and its derivatives use this name in their configuration files.
    ("PROFILE=SYSTEM", ""),
    ("AES", "-AES"),
    ("AESGCM", "-AES"),
    ("AES128", "-AES128"),
    ("AES256", "-AES256"),
    ("CHACHA20", "-CHACHA20"),
    ("FIPS", "-AES"),
    ("aRSA", "-RSA-"),
    ("aECDSA", "-ECDSA-"),
    ("ECDSA", "-ECDSA-"),
];

/// A configuration error, as text for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

/// The TLS configuration of the server. Can be refreshed at run time.
pub struct ServerTls {
    settings: TlsConfig,
    /// The client certificate modes (`ssl_verify_mode`) that the listeners use.
    modes: BTreeSet<u8>,
    material: ArcSwap<Material>,
    refreshed_s: AtomicU32,
    refresh_failures: AtomicU64,
}

/// The configurations built from one version of the certificate files.
struct Material {
    /// By client certificate mode.
    configs: BTreeMap<u8, Arc<ServerConfig>>,
    validity: Validity,
}

impl ServerTls {
    /// Reads certificate and key. `None` if TLS is off.
    pub(crate) fn load(config: &Config, now_s: u32) -> Result<Option<Self>, TlsError> {
        if !config.tls.enabled {
            return Ok(None);
        }
        let listens = config.tcp_listen().into_iter();
        let modes: Vec<u8> = listens
            .filter_map(|listen| config.tls_of(&listen))
            .collect();
        Self::of(config.tls.clone(), &modes, now_s).map(Some)
    }

    /// [`Self::for_admin`], or `None` without `--admin-tls`.
    pub(crate) fn load_for_admin(config: &Config) -> Result<Option<Self>, TlsError> {
        let tls = config.admin_tls.then(|| Self::for_admin(config));
        tls.transpose()
    }

    /// Reads certificate and key for the admin listener, which requests no client certificates.
    pub fn for_admin(config: &Config) -> Result<Self, TlsError> {
        let mut settings = config.tls.clone();
        settings.ca_cert = None;
        Self::of(settings, &[verify::NONE], FIRST_UPTIME_S)
    }

    /// Reads certificate and key for listeners with these client certificate modes.
    pub(crate) fn of(settings: TlsConfig, wanted: &[u8], now_s: u32) -> Result<Self, TlsError> {
        let modes = wanted.iter().copied().map(distinct_mode).collect();
        let material = Material::load(&settings, &modes)?;
        Ok(Self {
            settings,
            modes,
            material: ArcSwap::from_pointee(material),
            refreshed_s: AtomicU32::new(now_s),
            refresh_failures: AtomicU64::new(0),
        })
    }

    /// Reloads the files of all these configurations. If any of them fails, all keep their old certificates.
    pub(crate) fn refresh(all: &[&Self], now_s: u32) -> Result<(), TlsError> {
        let load = |one: &&Self| Material::load(&one.settings, &one.modes);
        let loaded: Result<Vec<Material>, TlsError> = all.iter().map(load).collect();
        match loaded {
            Ok(loaded) => {
                for (one, material) in all.iter().zip(loaded) {
                    one.material.store(Arc::new(material));
                    one.refreshed_s.store(now_s, Ordering::Relaxed);
                }
                log::info!("certificates refreshed");
                Ok(())
            }
            Err(error) => {
                for one in all {
                    one.refresh_failures.fetch_add(1, Ordering::Relaxed);
                }
                log::error!("certificates not refreshed, keeping the old ones: {error}");
                Err(error)
            }
        }
    }

    /// Starts TLS on a new connection of a listener with this client certificate mode.
    pub(crate) fn begin(&self, mode: u8, now_s: u32) -> Result<TlsStream, TlsError> {
        let material = self.material.load();
        let config = material.configs.get(&distinct_mode(mode));
        let config = config.ok_or_else(|| TlsError(format!("no listener has mode {mode}")))?;
        let mut connection =
            ServerConnection::new(Arc::clone(config)).map_err(|error| fail("TLS", error))?;
        connection.set_buffer_limit(Some(SECURED_OUTPUT_SIZE_MAX));
        Ok(TlsStream {
            connection,
            since_s: now_s,
            first: None,
            ended: None,
            failure: None,
        })
    }

    /// Time at which the certificates were last read, in seconds of uptime.
    pub(crate) fn refreshed_s(&self) -> u32 {
        self.refreshed_s.load(Ordering::Relaxed)
    }

    pub(crate) fn refresh_failures(&self) -> u64 {
        self.refresh_failures.load(Ordering::Relaxed)
    }

    pub(crate) fn validity(&self) -> Validity {
        self.material.load().validity
    }
}

/// Maps `verify::ONCE` to `verify::REQUIRE`, because these two client certificate modes share a rustls configuration.
fn distinct_mode(mode: u8) -> u8 {
    mode.min(verify::REQUIRE)
}

impl Material {
    fn load(settings: &TlsConfig, modes: &BTreeSet<u8>) -> Result<Self, TlsError> {
        let missing = || TlsError("TLS needs -o ssl_chain_cert".to_owned());
        let chain_path = settings.chain_cert.as_ref().ok_or_else(missing)?;
        let chain = certificates(chain_path, "-o ssl_chain_cert")?;
        let key_path = settings.key.as_ref().unwrap_or(chain_path);
        let key = private_key(key_path, settings.key.is_none())?;
        let authorities = match &settings.ca_cert {
            None => None,
            Some(path) => Some(authorities(path)?),
        };
        let provider = Arc::new(provider(settings)?);
        let files = || {
            let chain = chain_path.display();
            let key = key_path.display();
            format!("-o ssl_chain_cert={chain},ssl_key={key}")
        };
        let (certified, validity) =
            certify(chain, key, &provider).map_err(|error| fail(&files(), error))?;
        let resolver = Arc::new(SingleCertAndKey::from(certified));
        let mut configs = BTreeMap::new();
        for &mode in modes {
            let config = config(settings, &provider, mode, authorities.clone())?
                .with_cert_resolver(resolver.clone());
            configs.insert(mode, Arc::new(with_sessions(config, settings)));
        }
        let now_unix_s = i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX);
        if validity.not_after_unix_s < now_unix_s {
            log::warn!("the certificate has expired  file={}", chain_path.display());
        }
        Ok(Self { configs, validity })
    }
}

fn fail(what: &str, cause: impl fmt::Display) -> TlsError {
    TlsError(format!("{what}: {cause}"))
}

fn read(path: &Path, option: &str) -> Result<Zeroizing<Vec<u8>>, TlsError> {
    text_file::read(path, CERTIFICATE_FILE_SIZE_MAX).map_err(|error| {
        let what = format!("{option}={}", path.display());
        match error.kind() {
            io::ErrorKind::FileTooLarge => fail(&what, "the file is too large for certificates"),
            _ => fail(&what, error),
        }
    })
}

fn certificates(path: &Path, option: &str) -> Result<Certificates, TlsError> {
    let what = || format!("{option}={}", path.display());
    let bytes = read(path, option)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    let all = all.map_err(|error| fail(&what(), error))?;
    let skipped = explain_skipped(&bytes);
    if all.is_empty() {
        let cause = skipped.unwrap_or("the file has no certificate in PEM format");
        return Err(fail(&what(), cause));
    }
    if let Some(cause) = skipped {
        log::warn!("{}: some certificates are ignored: {cause}", what());
    }
    Ok(all)
}

fn private_key(path: &Path, implied: bool) -> Result<PrivateKeyDer<'static>, TlsError> {
    let bytes = read(path, "-o ssl_key")?;
    let key = PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| {
        // This matches both `BEGIN ENCRYPTED PRIVATE KEY` and `Proc-Type: 4,ENCRYPTED`.
        if memchr::memmem::find(&bytes, b"ENCRYPTED").is_some() {
            let path = path.display();
            TlsError(format!(
                "-o ssl_key={path}: the key is encrypted; use the output of: openssl pkey -in {path}"
            ))
        } else if implied {
            let path = path.display();
            TlsError(format!(
                "TLS needs a private key, but the certificate file {path} has none; set \
                 -o ssl_key=FILE"
            ))
        } else {
            fail(&format!("-o ssl_key={}", path.display()), error)
        }
    })?;
    // Detect the key format from the contents, because the PEM label may be wrong and OpenSSL tolerates that.
    let key = PrivateKeyDer::try_from(key.secret_der().to_vec()).unwrap_or(key);
    if atomic_file::is_world_readable(path) {
        let path = path.display();
        log::warn!(
            "all users of this host can read the private key (-o ssl_key), run chmod o=  file={path}"
        );
    }
    Ok(key)
}

type Authorities = (Arc<RootCertStore>, Certificates);

fn authorities(path: &Path) -> Result<Authorities, TlsError> {
    let certificates = certificates(path, "-o ssl_ca_cert")?;
    let mut roots = RootCertStore::empty();
    for certificate in &certificates {
        roots
            .add(certificate.clone())
            .map_err(|error| fail(&format!("-o ssl_ca_cert={}", path.display()), error))?;
    }
    Ok((Arc::new(roots), certificates))
}

/// The algorithms of `ring`, with the cipher suites that the settings allow.
fn provider(settings: &TlsConfig) -> Result<CryptoProvider, TlsError> {
    let mut provider = rustls::crypto::ring::default_provider();
    if let Some(list) = &settings.ciphers {
        let chosen = suites(list)?;
        provider.cipher_suites.retain(|suite| {
            let name = suite.suite();
            let name = name.as_str().unwrap_or_default();
            name.starts_with("TLS13_") || chosen.contains(&name)
        });
    }
    Ok(provider)
}

/// Converts an OpenSSL cipher list to the standard names of the suites.
fn suites(list: &str) -> Result<Vec<&'static str>, TlsError> {
    let option = format!("-o ssl_ciphers={list}");
    let mut chosen = Vec::new();
    let mut removed = Vec::new();
    let mut unknown = Vec::new();
    for word in list.split([':', ',', ' ']) {
        // `@STRENGTH` and `+NAME` only sort the list. rustls has a fixed order.
        let word = word.split('@').next().unwrap_or_default();
        if word.is_empty() || word.starts_with('+') {
            continue;
        }
        let found = suites_of(word.trim_start_matches(['!', '-']));
        match word.as_bytes()[0] {
            b'!' => removed.extend(found),
            b'-' => chosen.retain(|suite| !found.contains(suite)),
            _ if found.is_empty() => unknown.push(word),
            _ => chosen.extend(found),
        }
    }
    chosen.retain(|suite| !removed.contains(suite));
    if chosen.is_empty() {
        let known: Vec<&str> = SUITES.iter().map(|(openssl, _)| *openssl).collect();
        return Err(TlsError(format!(
            "{option}: no supported cipher suite is left; supported are {}",
            known.join(", ")
        )));
    }
    if !unknown.is_empty() {
        log::warn!(
            "{option}: ignored unsupported names: {}",
            unknown.join(", ")
        );
    }
    Ok(chosen)
}

/// Returns the standard names of the suites that match every part of a cipher list entry such as `ECDHE+AESGCM`.
fn suites_of(word: &str) -> Vec<&'static str> {
    let has = |(openssl, standard): &(&str, &str), part: &str| {
        let mut groups = GROUPS.iter().filter(|(group, _)| *group == part);
        part == *openssl || part == *standard || groups.any(|(_, text)| openssl.contains(text))
    };
    let suites = SUITES.iter();
    let suites = suites.filter(|suite| word.split('+').all(|part| has(suite, part)));
    suites.map(|(_, standard)| *standard).collect()
}

type NeedsCertificate = rustls::ConfigBuilder<ServerConfig, rustls::server::WantsServerCert>;

fn config(
    settings: &TlsConfig,
    provider: &Arc<CryptoProvider>,
    mode: u8,
    authorities: Option<Authorities>,
) -> Result<NeedsCertificate, TlsError> {
    let versions: &[&SupportedProtocolVersion] = match settings.min_version {
        TlsVersion::Tls12 => &[&rustls::version::TLS13, &rustls::version::TLS12],
        TlsVersion::Tls13 => &[&rustls::version::TLS13],
    };
    let builder = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(versions)
        .map_err(|error| fail("-o ssl_min_version", error))?;
    let (authorities, trusted) = match (mode, authorities) {
        (verify::NONE, _) | (verify::REQUEST, None) => return Ok(builder.with_no_client_auth()),
        (_, Some(authorities)) => authorities,
        // A client certificate is required but no CA is configured, so no client can connect. memcached does the same.
        (_, None) => (Arc::new(unknown_authority()), Vec::new()),
    };
    let verifier = WebPkiClientVerifier::builder_with_provider(authorities, Arc::clone(provider));
    let verifier = if mode == verify::REQUEST {
        verifier.allow_unauthenticated()
    } else {
        verifier
    };
    let authorities = verifier
        .build()
        .map_err(|error| fail("-o ssl_ca_cert", error))?;
    let verifier = TrustedClients {
        authorities,
        trusted,
    };
    Ok(builder.with_client_cert_verifier(Arc::new(verifier)))
}

/// A certificate authority without a key, against which no certificate can be verified.
fn unknown_authority() -> RootCertStore {
    RootCertStore::from_iter([TrustAnchor {
        subject: Der::from_slice(b""),
        subject_public_key_info: Der::from_slice(b""),
        name_constraints: None,
    }])
}

/// Each configuration has its own session cache: a session is never resumed with another client certificate mode or
/// after the authorities have changed.
fn with_sessions(mut config: ServerConfig, settings: &TlsConfig) -> ServerConfig {
    if settings.session_cache {
        config.session_storage = ServerSessionMemoryCache::new(TLS_SESSION_COUNT_MAX);
    } else {
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    config
}

/// Checks that certificate and key match. Also returns the validity of the certificate.
///
/// rustls has a function for this, but it rejects X.509 version 1 certificates, which `openssl x509 -req` produces and
/// clients accept.
fn certify(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<(CertifiedKey, Validity), String> {
    let key = provider.key_provider.load_private_key(key);
    let key = key.map_err(|_| {
        "the private key is not supported; use RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519"
    })?;
    let fields = Certificate::parse(&chain[0])
        .and_then(|first| Ok((first.public_key()?, first.validity()?)));
    let (public_key, validity) =
        fields.map_err(|_| "the first certificate cannot be read".to_owned())?;
    if key.public_key().is_some_and(|own| *own != *public_key) {
        return Err("the key does not belong to the first certificate".to_owned());
    }
    Ok((CertifiedKey::new(chain, key), validity))
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct TlsFailure {
    pub(crate) text: String,
    pub(crate) in_handshake: bool,
    /// The client did not speak TLS at all.
    pub(crate) plain: bool,
    /// The client sent no valid certificate although one is required.
    pub(crate) certificate: bool,
    pub(crate) is_expired: bool,
}

/// What processing the received TLS records has achieved.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Decrypted {
    HandshakeCompleted,
    /// Application data, an intermediate handshake message, or an error that is recorded in the stream.
    Other,
}

/// TLS state of one connection.
pub(crate) struct TlsStream {
    connection: ServerConnection,
    /// Start of the handshake, in seconds of uptime.
    since_s: u32,
    /// The first byte received.
    first: Option<u8>,
    /// Set when no more input can come: [`Received::End`] or [`Received::Broken`].
    ended: Option<Received>,
    pub(super) failure: Option<TlsFailure>,
}

impl TlsStream {
    /// Start of the handshake, in seconds of uptime. `None` once it is done.
    pub(crate) fn handshake_since_s(&self) -> Option<u32> {
        self.connection.is_handshaking().then_some(self.since_s)
    }

    /// Has unsent encrypted output.
    pub(crate) fn is_blocked(&self) -> bool {
        self.connection.wants_write()
    }

    /// False for a resumed session.
    pub(crate) fn is_new_session(&self) -> bool {
        self.connection.handshake_kind() != Some(HandshakeKind::Resumed)
    }

    /// Subject of the client's certificate, if it sent one. It has been verified.
    pub(crate) fn certificate(&self) -> Option<CertificateSubject> {
        let first = self.connection.peer_certificates()?.first()?;
        Certificate::parse(first).ok()?.subject().ok()
    }

    /// Receives and decrypts until `room` is full or the socket has no more input. If decrypted data may remain in
    /// rustls, the result has `more` set, because the poll does not report such data.
    pub(crate) fn receive(&mut self, socket: BorrowedFd<'_>, room: &mut [u8]) -> Received {
        let mut filled = 0;
        let mut drained = false;
        for _ in 0..READ_COUNT_MAX {
            filled += self.read_plaintext(&mut room[filled..]);
            if filled == room.len() {
                return bytes_or(filled, true, Received::Progress);
            }
            if let Some(ended) = self.ended {
                return bytes_or(filled, true, ended);
            }
            if drained && filled > 0 {
                return bytes_or(filled, false, Received::Nothing);
            }
            let mut pipe = Pipe::new(socket);
            match self.connection.read_tls(&mut pipe) {
                Ok(0) => self.ended = Some(Received::End),
                Ok(_) => drained = pipe.short,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return bytes_or(filled, false, Received::Nothing);
                }
                Err(_) => self.ended = Some(Received::Broken),
            }
            self.first = self.first.or(pipe.first);
            if self.ended.is_none() && self.decrypt(socket) == Decrypted::HandshakeCompleted {
                return Received::Progress;
            }
        }
        bytes_or(filled, true, Received::Progress)
    }

    fn read_plaintext(&mut self, room: &mut [u8]) -> usize {
        let mut filled = 0;
        while filled < room.len() {
            match self.connection.reader().read(&mut room[filled..]) {
                Ok(0) => {
                    self.ended.get_or_insert(Received::End);
                    break;
                }
                Ok(count) => filled += count,
                // Either there is no data yet, or the stream ended without `close_notify`. The second case is already
                // recorded in `ended`.
                Err(_) => break,
            }
        }
        filled
    }

    /// Processes received records and sends any TLS-level replies.
    fn decrypt(&mut self, socket: BorrowedFd<'_>) -> Decrypted {
        let in_handshake = self.connection.is_handshaking();
        if let Err(error) = self.connection.process_new_packets() {
            let plain = in_handshake && self.first != Some(HANDSHAKE_RECORD);
            self.failure = Some(TlsFailure {
                text: explain(&error),
                in_handshake,
                plain,
                is_expired: matches!(
                    error,
                    rustls::Error::InvalidCertificate(
                        rustls::CertificateError::Expired
                            | rustls::CertificateError::ExpiredContext { .. }
                    )
                ),
                certificate: matches!(
                    error,
                    rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented
                ),
            });
            // Sends the alert, if the client still reads.
            self.flush(socket, &mut false);
            self.ended = Some(Received::Broken);
            return Decrypted::Other;
        }
        if self.connection.wants_write() && self.flush(socket, &mut false) == Sent::Broken {
            self.ended = Some(Received::Broken);
        }
        if in_handshake && !self.connection.is_handshaking() {
            Decrypted::HandshakeCompleted
        } else {
            Decrypted::Other
        }
    }

    /// [`Self::receive`] into several buffers.
    pub(crate) fn receive_parts(
        &mut self,
        socket: BorrowedFd<'_>,
        parts: &mut [IoSliceMut<'_>],
    ) -> Received {
        let mut filled = 0;
        for part in parts.iter_mut().filter(|part| !part.is_empty()) {
            match self.receive(socket, part) {
                Received::Bytes { count, more } => {
                    filled += count;
                    if count < part.len() {
                        return bytes_or(filled, more, Received::Nothing);
                    }
                }
                // If earlier buffers were filled, report those bytes first. An error or the end of the stream is not
                // lost, because the next call reports it again.
                other => return bytes_or(filled, other != Received::Nothing, other),
            }
        }
        bytes_or(filled, true, Received::Nothing)
    }

    /// Encrypts and sends. Ciphertext that the socket does not accept is buffered, up to [`SECURED_OUTPUT_SIZE_MAX`].
    pub(crate) fn send(
        &mut self,
        socket: BorrowedFd<'_>,
        mut parts: &mut [IoSlice<'_>],
    ) -> Sending {
        let mut count = 0;
        let mut moved = false;
        // Removes empty parts at the front.
        IoSlice::advance_slices(&mut parts, 0);
        let result = loop {
            let result = self.flush(socket, &mut moved);
            if result != Sent::All || parts.is_empty() {
                break result;
            }
            match self.connection.writer().write_vectored(parts) {
                Ok(taken) if taken > 0 => {
                    count += taken;
                    IoSlice::advance_slices(&mut parts, taken);
                }
                // Impossible: after a flush the buffer has room.
                Ok(_) | Err(_) => break Sent::Broken,
            }
        };
        Sending {
            result,
            count,
            moved,
        }
    }

    /// Sends buffered ciphertext. Sets `moved` if the socket accepts any of it.
    fn flush(&mut self, socket: BorrowedFd<'_>, moved: &mut bool) -> Sent {
        while self.connection.wants_write() {
            match self.connection.write_tls(&mut Pipe::new(socket)) {
                Ok(_) => *moved = true,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Sent::Part,
                Err(_) => return Sent::Broken,
            }
        }
        Sent::All
    }

    /// Sends `close_notify`.
    pub(crate) fn finish(&mut self, socket: BorrowedFd<'_>) {
        if self.failure.is_none() && !self.connection.is_handshaking() && !self.is_blocked() {
            self.connection.send_close_notify();
            // If sending fails, the client just sees the connection close.
            self.flush(socket, &mut false);
        }
    }
}

/// Returns `Received::Bytes` if any bytes were decrypted, and `other` if `count` is 0.
fn bytes_or(count: usize, more: bool, other: Received) -> Received {
    match count {
        0 => other,
        _ => Received::Bytes { count, more },
    }
}

/// Adapts a socket to the `Read` and `Write` traits that rustls needs.
struct Pipe<'a> {
    socket: BorrowedFd<'a>,
    /// The last read has emptied the socket.
    short: bool,
    first: Option<u8>,
}

impl<'a> Pipe<'a> {
    const fn new(socket: BorrowedFd<'a>) -> Self {
        Self {
            socket,
            short: false,
            first: None,
        }
    }
}

impl Read for Pipe<'_> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let count = receive(self.socket, room)?;
        self.short = count < room.len();
        self.first = self.first.or(room[..count].first().copied());
        Ok(count)
    }
}

impl Write for Pipe<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(send_parts(self.socket, pieces)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results are those of `openssl ciphers -s -tls1_2`.
    #[test]
    fn cipher_lists_select_the_suites_that_they_select_in_openssl() {
        let short = |name: &str| {
            let parts = ["ECDSA", "RSA", "128", "256_GCM", "CHACHA20"];
            let parts = parts.map(|part| if name.contains(part) { &part[..1] } else { "" });
            parts.concat()
        };
        for (list, wanted) in [
            ("ECDHE+AESGCM", "E1 E2 R1 R2"),
            ("EECDH+AESGCM:EDH+AESGCM", "E1 E2 R1 R2"),
            ("kEECDH+aECDSA+AES256", "E2"),
            ("DEFAULT@SECLEVEL=1", "E1 E2 EC R1 R2 RC"),
            ("ALL:!ECDSA", "R1 R2 RC"),
            ("!aRSA:ALL", "E1 E2 EC"),
            ("ALL:-aRSA:aRSA+CHACHA20:@STRENGTH", "E1 E2 EC RC"),
            ("HIGH:!AES128:!SHA384:!MD5:+HIGH", "E2 EC R2 RC"),
            ("AES256+EECDH:AES256+EDH", "E2 R2"),
            ("ECDHE-RSA-AES128-GCM-SHA256", "R1"),
            ("RSA+AES:SHA256:MEDIUM", ""),
        ] {
            let found = suites(list).unwrap_or_default();
            let mut found: Vec<String> = found.into_iter().map(short).collect();
            found.sort();
            found.dedup();
            assert_eq!(found.join(" "), wanted, "{list}");
        }
    }
}
