//! TLS certificate verification. A certificate is accepted if a trusted CA has signed it, or if it is itself listed in
//! the CA file.
//!
//! OpenSSL, curl and Go accept both cases. rustls accepts only the first, but the self-signed certificates that
//! `openssl req -x509` creates need the second.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};

use super::crypto;

pub(crate) type Certificates = Vec<CertificateDer<'static>>;

/// The host names of servers that are reached by IP address. The certificate of such a server may be valid for either.
#[derive(Debug, Default)]
pub(crate) struct HostNames(Mutex<HashMap<IpAddr, Vec<ServerName<'static>>>>);

impl HostNames {
    /// Adds a name for this address. Ignores text that is not a DNS name.
    #[cfg(any(feature = "client", test))]
    pub(crate) fn add(&self, ip: IpAddr, name: &str) {
        if let Ok(name @ ServerName::DnsName(_)) = ServerName::try_from(name.to_owned()) {
            let mut all = self.0.lock();
            let names = all.entry(ip).or_default();
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }

    /// Checks that the certificate is valid for `server` or for one of its names. The error is about the last name.
    fn verify(
        &self,
        certificate: &ParsedCertificate<'_>,
        server: &ServerName<'_>,
    ) -> Result<(), Error> {
        let mut result = verify_server_name(certificate, server);
        if let ServerName::IpAddress(ip) = server {
            let all = self.0.lock();
            for name in all.get(&IpAddr::from(*ip)).into_iter().flatten() {
                result = result.or_else(|_| verify_server_name(certificate, name));
            }
        }
        result
    }
}

/// A client's certificate chain and its private key.
pub(crate) struct ClientIdentity<Key> {
    pub(crate) chain: Certificates,
    pub(crate) key: Key,
}

/// Builds a TLS client configuration that trusts `trusted`.
pub(crate) fn client_config(
    trusted: Certificates,
    own: Option<ClientIdentity<PrivateKeyDer<'static>>>,
    host_names: Arc<HostNames>,
) -> Result<Arc<ClientConfig>, Error> {
    let provider = Arc::new(crypto::provider());
    let verifier = TrustedServers::new(trusted, host_names);
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    Ok(Arc::new(match own {
        Some(own) => builder.with_client_auth_cert(own.chain, own.key)?,
        None => builder.with_no_client_auth(),
    }))
}

/// Overrides an unknown-issuer error if the certificate itself is listed in `trusted`.
fn accept_trusted(
    result: Result<(), Error>,
    trusted: &Certificates,
    certificate: &CertificateDer<'_>,
) -> Result<(), Error> {
    // rustls checks the validity period before the issuer, so an issuer error implies an unexpired certificate.
    let is_unknown = match &result {
        Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => true,
        Err(error) if webpki_cause(error) == Some(&webpki::Error::CaUsedAsEndEntity) => {
            // rustls rejects a certificate with CA:TRUE here, but `openssl req -x509` sets that flag. Treat this as an
            // unknown issuer if the certificate is listed or self-signed. For any other, keep the error.
            trusted.contains(certificate) || is_self_issued(certificate)
        }
        _ => false,
    };
    if !is_unknown {
        result
    } else if trusted.contains(certificate) {
        Ok(())
    } else {
        Err(CertificateError::UnknownIssuer.into())
    }
}

fn is_self_issued(certificate: &CertificateDer<'_>) -> bool {
    let parsed = webpki::EndEntityCert::try_from(certificate);
    parsed.is_ok_and(|parsed| parsed.issuer() == parsed.subject())
}

/// The cause of an error for which rustls has no variant of its own.
fn webpki_cause(error: &Error) -> Option<&webpki::Error> {
    match error {
        Error::InvalidCertificate(CertificateError::Other(cause)) => cause.0.downcast_ref(),
        _ => None,
    }
}

/// Describes a TLS error. For certificates that OpenSSL accepts and rustls rejects, the text gives the cause and the
/// fix.
pub(crate) fn explain(error: &Error) -> String {
    let explanation = match (error, webpki_cause(error)) {
        (
            Error::InvalidCertificate(
                CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            ),
            _,
        ) => {
            "the certificate or its chain is signed with an unsupported algorithm, such as SHA-1 or Ed448; \
             reissue it with SHA-256, SHA-384 or SHA-512, from a CA with RSA, ECDSA or Ed25519"
        }
        (_, Some(webpki::Error::CaUsedAsEndEntity)) => {
            "the certificate is a CA certificate (basicConstraints CA:TRUE); reissue it with CA:FALSE, or add \
             the certificate itself to the CA file"
        }
        (_, Some(webpki::Error::UnsupportedCertVersion)) => {
            "the certificate is not X.509 version 3; reissue it with an extension, such as extendedKeyUsage"
        }
        (
            Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                expected,
                presented,
            }),
            _,
        ) => {
            return explain_wrong_name(expected, presented);
        }
        _ => return error.to_string(),
    };
    explanation.to_owned()
}

/// `presented` has the certificate's names in webpki's debug format, such as `DnsName("cache.lan")`.
fn explain_wrong_name(expected: &ServerName<'_>, presented: &[String]) -> String {
    let expected = expected.to_str();
    let names = presented.iter().filter_map(|name| {
        let value = name
            .strip_prefix("DnsName(")
            .or_else(|| name.strip_prefix("IpAddress("))?;
        Some(
            value
                .trim_matches(['"', ')'])
                .replace(char::is_control, "?"),
        )
    });
    match names.collect::<Vec<_>>().join(", ").as_str() {
        "" => format!(
            "the certificate is not valid for {expected}: it has no host name or address in subjectAltName"
        ),
        names => format!("the certificate is not valid for {expected}, only for {names}"),
    }
}

/// Returns an explanation if a PEM file has certificates in OpenSSL's `TRUSTED CERTIFICATE` format. They are skipped
/// rather than unwrapped, because their trust settings can forbid using them for TLS.
pub(crate) fn explain_skipped(pem: &[u8]) -> Option<&'static str> {
    memchr::memmem::find(pem, b"-----BEGIN TRUSTED CERTIFICATE-----").map(|_| {
        "OpenSSL's TRUSTED CERTIFICATE format is not supported; convert each such certificate with \
         `openssl x509 -in FILE`"
    })
}

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| crypto::provider().signature_verification_algorithms);

/// Implements the methods that the server and client certificate verifiers have in common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signature, &ALGORITHMS)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &ALGORITHMS)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            ALGORITHMS.supported_schemes()
        }
    };
}

#[derive(Debug)]
struct TrustedServers {
    authorities: RootCertStore,
    trusted: Certificates,
    host_names: Arc<HostNames>,
}

impl TrustedServers {
    fn new(trusted: Certificates, host_names: Arc<HostNames>) -> Self {
        let mut authorities = RootCertStore::empty();
        // Skip unparsable certificates: the CA bundle of some systems has one that rustls rejects.
        authorities.add_parsable_certificates(trusted.iter().cloned());
        Self {
            authorities,
            trusted,
            host_names,
        }
    }

    fn verify_issuer(
        &self,
        certificate: &CertificateDer<'_>,
        parsed: &ParsedCertificate<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let signed = verify_server_cert_signed_by_trust_anchor(
            parsed,
            &self.authorities,
            intermediates,
            now,
            ALGORITHMS.all,
        );
        accept_trusted(signed, &self.trusted, certificate)
    }
}

impl ServerCertVerifier for TrustedServers {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate).map_err(|error| match error {
            // An X.509 version 1 certificate, which `openssl x509 -req` creates without extensions, has no subject
            // alternative names. Report it as a name mismatch.
            Error::InvalidCertificate(CertificateError::Other(cause))
                if cause.0.downcast_ref() == Some(&webpki::Error::UnsupportedCertVersion) =>
            {
                let expected = name.to_owned();
                let presented = Vec::new();
                CertificateError::NotValidForNameContext {
                    expected,
                    presented,
                }
                .into()
            }
            error => error,
        })?;
        self.verify_issuer(certificate, &parsed, intermediates, now)?;
        self.host_names.verify(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Verifies certificates of clients.
#[derive(Debug)]
pub(crate) struct TrustedClients {
    pub(crate) authorities: Arc<dyn ClientCertVerifier>,
    pub(crate) trusted: Certificates,
}

impl ClientCertVerifier for TrustedClients {
    fn client_auth_mandatory(&self) -> bool {
        self.authorities.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.authorities.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let authorities = &self.authorities;
        let signed = authorities.verify_client_cert(certificate, intermediates, now);
        accept_trusted(signed.map(drop), &self.trusted, certificate)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};

    use super::*;

    fn certificate(is_ca: IsCa) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["cache.lan".to_owned()]).unwrap();
        params.is_ca = is_ca;
        params.not_before = date_time_ymd(2026, 1, 1);
        params.not_after = date_time_ymd(2027, 1, 1);
        let key = KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().der().clone()
    }

    #[test]
    fn a_trusted_certificate_needs_the_right_name_and_time() {
        let [year, week] = [365, 7].map(|days| Duration::from_secs(days * 24 * 60 * 60));
        let valid = Duration::from_secs(1_767_225_600) + week;
        for is_ca in [
            IsCa::Ca(BasicConstraints::Unconstrained),
            IsCa::ExplicitNoCa,
            IsCa::NoCa,
        ] {
            let [one, other] = [is_ca, is_ca].map(certificate);
            let verifier = TrustedServers {
                authorities: RootCertStore::empty(),
                trusted: vec![one.clone()],
                host_names: Arc::default(),
            };
            verifier.host_names.add([10, 0, 0, 1].into(), "cache.lan");
            verifier.host_names.add([10, 0, 0, 2].into(), "other.lan");
            for (certificate, name, now, error) in [
                (&one, "cache.lan", valid, None),
                (&one, "10.0.0.1", valid, None),
                (&one, "10.0.0.2", valid, Some("NotValidForName")),
                (&one, "10.0.0.3", valid, Some("NotValidForName")),
                (&other, "10.0.0.1", valid, Some("UnknownIssuer")),
                (&one, "other.lan", valid, Some("NotValidForName")),
                (&one, "cache.lan", valid + year, Some("Expired")),
                (&one, "cache.lan", valid - 2 * week, Some("NotValidYet")),
                (&other, "cache.lan", valid, Some("UnknownIssuer")),
            ] {
                let name = ServerName::try_from(name).unwrap();
                let now = UnixTime::since_unix_epoch(now);
                let got = verifier.verify_server_cert(certificate, &[], &name, &[], now);
                let got = got.err().map(|error| format!("{error:?}"));
                let is_expected = match (&got, error) {
                    (Some(got), Some(error)) => got.contains(error),
                    (got, error) => got.is_none() && error.is_none(),
                };
                assert!(is_expected, "{got:?} instead of {error:?}");
            }
        }
    }
}
