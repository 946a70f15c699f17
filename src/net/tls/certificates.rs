//! The server's certificates, and the rustls configurations that are built from them.
//!
//! [`ServerTls`] holds one configuration per client certificate mode. `ServerTls::refresh` replaces all of them
//! atomically; open connections keep their old one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, Der, PrivateKeyDer, TrustAnchor, UnixTime};
use rustls::server::{NoServerSessionStorage, ServerSessionMemoryCache, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{RootCertStore, ServerConfig, ServerConnection, SupportedProtocolVersion};
use zeroize::Zeroizing;

use super::TlsStream;
use crate::config::Config;
use crate::config::tls::{TlsConfig, TlsVersion, verify};
use crate::limits::{CERTIFICATE_FILE_SIZE_MAX, TLS_SESSION_COUNT_MAX};
use crate::net::chain::Chain;
use crate::net::trusted_certificates::{Certificates, TrustedClients, explain_skipped};
use crate::net::x509::{Certificate, Validity};
use crate::time::FIRST_UPTIME_S;
use crate::util::atomic_file;
use crate::util::text_file;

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
    contents: Arc<CertificateFiles>,
}

/// What the certificate files contained. The key follows from the chain.
#[derive(Debug, PartialEq)]
pub(crate) struct CertificateFiles {
    pub(crate) chain: Chain,
    authorities: Option<Certificates>,
}

/// Certificates that have been read, but are not in use yet.
pub(crate) struct PendingRefresh<'a> {
    all: &'a [Arc<ServerTls>],
    loaded: Vec<Material>,
}

impl PendingRefresh<'_> {
    /// See [`ServerTls::contents`].
    pub(crate) fn contents(&self) -> &CertificateFiles {
        &self.loaded[0].contents
    }

    pub(crate) fn apply(self, now_s: u32) {
        for (one, material) in self.all.iter().zip(self.loaded) {
            one.material.store(Arc::new(material));
            one.refreshed_s.store(now_s, Ordering::Relaxed);
        }
    }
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
        let material = log_warnings(|warnings| Material::load(&settings, &modes, warnings))?;
        Ok(Self {
            settings,
            modes,
            material: ArcSwap::from_pointee(material),
            refreshed_s: AtomicU32::new(now_s),
            refresh_failures: AtomicU64::new(0),
        })
    }

    /// Reloads the files of all these configurations. If any of them fails, all keep their old certificates.
    pub(crate) fn refresh(all: &[Arc<Self>], now_s: u32) -> Result<(), TlsError> {
        match log_warnings(|warnings| Self::prepare_refresh(all, warnings)) {
            Ok(refresh) => {
                refresh.apply(now_s);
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

    /// Reads the files of one or more configurations, without changing, counting or logging anything.
    pub(crate) fn prepare_refresh<'a>(
        all: &'a [Arc<Self>],
        warnings: &mut Vec<String>,
    ) -> Result<PendingRefresh<'a>, TlsError> {
        let load = |one: &Arc<Self>| Material::load(&one.settings, &one.modes, warnings);
        let loaded = all.iter().map(load).collect::<Result<_, _>>()?;
        Ok(PendingRefresh { all, loaded })
    }

    /// Starts TLS on a new connection of a listener with this client certificate mode.
    pub(crate) fn begin(&self, mode: u8, now_s: u32) -> Result<TlsStream, TlsError> {
        let material = self.material.load();
        let config = material.configs.get(&distinct_mode(mode));
        let config = config.ok_or_else(|| TlsError(format!("no listener has mode {mode}")))?;
        let connection =
            ServerConnection::new(Arc::clone(config)).map_err(|error| fail("TLS", error))?;
        Ok(TlsStream::new(connection, now_s))
    }

    /// Time at which the certificates were last read, in seconds of uptime.
    pub(crate) fn refreshed_s(&self) -> u32 {
        self.refreshed_s.load(Ordering::Relaxed)
    }

    pub(crate) fn refresh_failures(&self) -> u64 {
        self.refresh_failures.load(Ordering::Relaxed)
    }

    pub(crate) fn validity(&self) -> Validity {
        self.material.load().contents.chain.validity()
    }

    pub(crate) fn contents(&self) -> Arc<CertificateFiles> {
        Arc::clone(&self.material.load().contents)
    }
}

/// Maps `verify::ONCE` to `verify::REQUIRE`, because these two client certificate modes share a rustls configuration.
fn distinct_mode(mode: u8) -> u8 {
    mode.min(verify::REQUIRE)
}

impl Material {
    fn load(
        settings: &TlsConfig,
        modes: &BTreeSet<u8>,
        warnings: &mut Vec<String>,
    ) -> Result<Self, TlsError> {
        let missing = || TlsError("TLS needs -o ssl_chain_cert".to_owned());
        let chain_path = settings.chain_cert.as_ref().ok_or_else(missing)?;
        let chain = certificates(chain_path, "-o ssl_chain_cert", warnings)?;
        let key_path = settings.key.as_ref().unwrap_or(chain_path);
        let key = private_key(key_path, settings.key.is_none(), warnings)?;
        let authorities = match &settings.ca_cert {
            None => None,
            Some(path) => Some(authorities(path, warnings)?),
        };
        let provider = Arc::new(provider(settings, warnings)?);
        let files = || {
            let chain = chain_path.display();
            let key = key_path.display();
            format!("-o ssl_chain_cert={chain},ssl_key={key}")
        };
        let now_unix_s = i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX);
        let (certified, chain) =
            certify(chain, key, &provider, now_unix_s).map_err(|error| fail(&files(), error))?;
        let resolver = Arc::new(SingleCertAndKey::from(certified));
        let mut configs = BTreeMap::new();
        for &mode in modes {
            let config = config(settings, &provider, mode, authorities.clone())?
                .with_cert_resolver(resolver.clone());
            configs.insert(mode, Arc::new(with_sessions(config, settings)));
        }
        let file = chain_path.display();
        if chain.validity().not_after_unix_s < now_unix_s {
            warnings.push(format!("the certificate has expired  file={file}"));
        } else if chain.has_expired_intermediate() {
            warnings.push(format!(
                "an intermediate certificate has expired; replace it, or remove it if clients do not need it  file={file}"
            ));
        }
        let authorities = authorities.map(|(_, certificates)| certificates);
        let contents = Arc::new(CertificateFiles { chain, authorities });
        Ok(Self { configs, contents })
    }
}

/// Logs the warnings of `load` even if it fails, because they may explain the error.
fn log_warnings<T>(load: impl FnOnce(&mut Vec<String>) -> T) -> T {
    let mut warnings = Vec::new();
    let result = load(&mut warnings);
    for warning in warnings {
        log::warn!("{warning}");
    }
    result
}

fn fail_pem(what: &str, error: &pem::Error) -> TlsError {
    match error {
        // The library prints these as lists of bytes.
        pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. } => {
            fail(what, "the file is incomplete or damaged")
        }
        _ => fail(what, error),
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

fn certificates(
    path: &Path,
    option: &str,
    warnings: &mut Vec<String>,
) -> Result<Certificates, TlsError> {
    let what = || format!("{option}={}", path.display());
    let bytes = read(path, option)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    let all = all.map_err(|error| fail_pem(&what(), &error))?;
    let skipped = explain_skipped(&bytes);
    if all.is_empty() {
        let cause = skipped.unwrap_or("the file has no certificate in PEM format");
        return Err(fail(&what(), cause));
    }
    if let Some(cause) = skipped {
        warnings.push(format!(
            "{}: some certificates are ignored: {cause}",
            what()
        ));
    }
    Ok(all)
}

fn private_key(
    path: &Path,
    implied: bool,
    warnings: &mut Vec<String>,
) -> Result<PrivateKeyDer<'static>, TlsError> {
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
            fail_pem(&format!("-o ssl_key={}", path.display()), &error)
        }
    })?;
    // Detect the key format from the contents, because the PEM label may be wrong and OpenSSL tolerates that.
    let key = PrivateKeyDer::try_from(key.secret_der().to_vec()).unwrap_or(key);
    if atomic_file::is_world_readable(path) {
        let path = path.display();
        warnings.push(format!(
            "all users of this host can read the private key (-o ssl_key), run chmod o=  file={path}"
        ));
    }
    Ok(key)
}

type Authorities = (Arc<RootCertStore>, Certificates);

fn authorities(path: &Path, warnings: &mut Vec<String>) -> Result<Authorities, TlsError> {
    let certificates = certificates(path, "-o ssl_ca_cert", warnings)?;
    let mut roots = RootCertStore::empty();
    for certificate in &certificates {
        roots
            .add(certificate.clone())
            .map_err(|error| fail(&format!("-o ssl_ca_cert={}", path.display()), error))?;
    }
    Ok((Arc::new(roots), certificates))
}

/// The algorithms of `ring`, with the cipher suites that the settings allow.
fn provider(settings: &TlsConfig, warnings: &mut Vec<String>) -> Result<CryptoProvider, TlsError> {
    let mut provider = rustls::crypto::ring::default_provider();
    if let Some(list) = &settings.ciphers {
        let chosen = suites(list, warnings)?;
        provider.cipher_suites.retain(|suite| {
            let name = suite.suite();
            let name = name.as_str().unwrap_or_default();
            name.starts_with("TLS13_") || chosen.contains(&name)
        });
    }
    Ok(provider)
}

/// Converts an OpenSSL cipher list to the standard names of the suites.
fn suites(list: &str, warnings: &mut Vec<String>) -> Result<Vec<&'static str>, TlsError> {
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
        warnings.push(format!(
            "{option}: ignored unsupported names: {}",
            unknown.join(", ")
        ));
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

/// Checks that certificate and key match. Also returns the chain.
///
/// rustls has a function for this, but it rejects X.509 version 1 certificates, which `openssl x509 -req` produces and
/// clients accept.
fn certify(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
    now_unix_s: i64,
) -> Result<(CertifiedKey, Chain), String> {
    let key = provider.key_provider.load_private_key(key);
    let key = key.map_err(|_| {
        "the private key is not supported; use RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519"
    })?;
    let public_key = Certificate::parse(&chain[0]).and_then(|first| first.public_key());
    let fields = public_key.ok().zip(Chain::new(chain.clone(), now_unix_s));
    let (public_key, parsed) = fields.ok_or("the first certificate cannot be read")?;
    if key.public_key().is_some_and(|own| *own != *public_key) {
        return Err("the key does not belong to the first certificate".to_owned());
    }
    Ok((CertifiedKey::new(chain, key), parsed))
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
            let found = suites(list, &mut Vec::new()).unwrap_or_default();
            let mut found: Vec<String> = found.into_iter().map(short).collect();
            found.sort();
            found.dedup();
            assert_eq!(found.join(" "), wanted, "{list}");
        }
    }
}
