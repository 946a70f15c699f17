//! The server's certificates, and the rustls configurations that are built from them.
//!
//! [`Material`] is what one version of the files yields. [`ServerTls`](super::ServerTls) holds the one in use.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, Der, PrivateKeyDer, TrustAnchor};
use rustls::server::{NoServerSessionStorage, ServerSessionMemoryCache, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{RootCertStore, ServerConfig, ServerConnection, SupportedProtocolVersion};
use zeroize::Zeroizing;

use crate::config::Config;
use crate::config::tls::{TlsVersion, verify};
use crate::limits::{CERTIFICATE_FILE_SIZE_MAX, TLS_SESSION_COUNT_MAX};
use crate::net::chain::{Chain, now_unix_s};
use crate::net::crypto;
use crate::net::trusted_certificates::{Certificates, TrustedClients, explain_skipped};
use crate::net::x509::Certificate;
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
pub struct TlsError(pub(super) String);

/// The settings from which [`Material`] is built.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct CertificateSettings {
    chain_cert: Option<PathBuf>,
    key: Option<PathBuf>,
    ca_cert: Option<PathBuf>,
    min_version: TlsVersion,
    ciphers: Option<String>,
    session_cache: bool,
}

impl CertificateSettings {
    /// `None` if no listener needs a certificate.
    pub(crate) fn of(config: &Config) -> Option<Self> {
        let tls = &config.tls;
        (tls.is_enabled() || config.admin_tls).then(|| Self {
            chain_cert: tls.chain_cert.clone(),
            key: tls.key.clone(),
            // The admin listener requests no client certificates.
            ca_cert: tls.ca_cert.clone().filter(|_| tls.is_enabled()),
            min_version: tls.min_version,
            ciphers: tls.ciphers.clone(),
            session_cache: tls.session_cache,
        })
    }

    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        let paths = [&self.chain_cert, &self.key, &self.ca_cert];
        paths.into_iter().flatten().cloned().collect()
    }
}

/// The configurations built from one version of the certificate files.
pub(crate) struct Material {
    pub(crate) settings: CertificateSettings,
    /// Indexed by client certificate mode.
    configs: Vec<Arc<ServerConfig>>,
    /// The key follows from the chain.
    pub(super) chain: Chain,
    authorities: Option<Certificates>,
}

impl Material {
    /// Reads the files that these settings need, if any.
    pub(crate) fn of(config: &Config) -> Result<Option<Self>, TlsError> {
        CertificateSettings::of(config)
            .as_ref()
            .map(Self::load)
            .transpose()
    }

    /// Logs the warnings even if it fails, because they may explain the error.
    pub(crate) fn load(settings: &CertificateSettings) -> Result<Self, TlsError> {
        let mut warnings = Vec::new();
        let result = Self::read(settings, &mut warnings);
        for warning in warnings {
            log::warn!("{warning}");
        }
        result
    }

    /// Starts a connection with this client certificate mode.
    pub(super) fn accept(&self, mode: u8) -> Result<ServerConnection, TlsError> {
        // `verify::ONCE` shares the configuration of `verify::REQUIRE`.
        let config = &self.configs[usize::from(mode.min(verify::REQUIRE))];
        ServerConnection::new(Arc::clone(config)).map_err(|error| fail("TLS", error))
    }

    /// Reads the files again, for a change that no operator has announced. Returns `None` if they hold the same
    /// certificates. Refuses a chain that clients would reject.
    pub(crate) fn read_replacement(
        &self,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Self>, TlsError> {
        let new = Self::read(&self.settings, warnings)?;
        if new.chain == self.chain {
            return Ok((new.authorities != self.authorities).then_some(new));
        }
        new.chain
            .check_replaces(&self.chain, now_unix_s())
            .map_err(|cause| fail("-o ssl_chain_cert", cause))?;
        Ok(Some(new))
    }

    fn read(settings: &CertificateSettings, warnings: &mut Vec<String>) -> Result<Self, TlsError> {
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
        let now_unix_s = now_unix_s();
        let (certified, chain) =
            certify(chain, key, &provider, now_unix_s).map_err(|error| fail(&files(), error))?;
        let resolver = Arc::new(SingleCertAndKey::from(certified));
        let mut configs = Vec::new();
        for mode in verify::NONE..=verify::REQUIRE {
            let config = config(settings, &provider, mode, authorities.clone())?
                .with_cert_resolver(resolver.clone());
            configs.push(Arc::new(with_sessions(config, settings)));
        }
        let file = chain_path.display();
        if chain.validity().not_after_unix_s < now_unix_s {
            warnings.push(format!("the certificate has expired  file={file}"));
        } else if chain.has_expired_intermediate() {
            warnings.push(format!(
                "an intermediate certificate has expired; replace it, or remove it if clients do not need it  file={file}"
            ));
        }
        Ok(Self {
            settings: settings.clone(),
            configs,
            chain,
            authorities: authorities.map(|(_, certificates)| certificates),
        })
    }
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

/// The default algorithms, with the cipher suites that the settings allow.
fn provider(
    settings: &CertificateSettings,
    warnings: &mut Vec<String>,
) -> Result<CryptoProvider, TlsError> {
    let mut provider = crypto::provider();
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
    settings: &CertificateSettings,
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
fn with_sessions(mut config: ServerConfig, settings: &CertificateSettings) -> ServerConfig {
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
        "the private key is not supported; use RSA with 2048 to 8192 bits, ECDSA with P-256, P-384 or P-521, or Ed25519"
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
