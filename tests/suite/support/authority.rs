//! A certificate authority for one test, with the files that it signed.
//!
//! A running larderd loads a changed certificate by itself. So each name can be signed only once, and a test that
//! means to replace the files of a name renews it.
#![allow(
    clippy::unwrap_used,
    reason = "a test that cannot be set up has failed"
)]

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use super::replace_file;
use super::third_party::in_path;

const LONG_VALIDITY: Duration = Duration::from_secs(1_000_000_000);

const LOOPBACK: [&str; 2] = ["localhost", "127.0.0.1"];

pub(crate) struct Authority {
    folder: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
    root: CertificateDer<'static>,
}

impl Authority {
    /// Creates `ca.pem`, `server.pem` and `server.key`.
    pub(crate) fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // Python 3.13 requires it, and the identifier of the authority below.
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
            .distinguished_name
            .push(DnType::CommonName, "authority");
        let root = params.self_signed(&key).unwrap();
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("ca.pem"), root.pem()).unwrap();
        let authority = Self {
            folder,
            root: root.der().clone(),
            issuer: Issuer::new(params, key),
        };
        authority.sign("server");
        authority
    }

    /// Creates `NAME.pem` and `NAME.key`, which must not exist yet.
    #[track_caller]
    pub(crate) fn sign(&self, name: &str) {
        self.sign_for(name, LONG_VALIDITY);
    }

    /// [`Self::sign`] with an expiry.
    #[track_caller]
    pub(crate) fn sign_for(&self, name: &str, duration: Duration) {
        self.assert_unsigned(name);
        self.issue(name, &LOOPBACK, duration);
    }

    /// [`Self::sign`] for other host names or addresses than those of loopback.
    #[track_caller]
    pub(crate) fn sign_for_hosts(&self, name: &str, hosts: &[&str]) {
        self.assert_unsigned(name);
        self.issue(name, hosts, LONG_VALIDITY);
    }

    /// Replaces `NAME.pem` and `NAME.key`, also for all servers that already use them.
    pub(crate) fn renew(&self, name: &str) {
        self.renew_for(name, LONG_VALIDITY);
    }

    /// [`Self::renew`] with an expiry.
    pub(crate) fn renew_for(&self, name: &str, duration: Duration) {
        self.issue(name, &LOOPBACK, duration);
    }

    /// [`Self::renew`] for other host names or addresses than those of loopback.
    pub(crate) fn renew_for_hosts(&self, name: &str, hosts: &[&str]) {
        self.issue(name, hosts, LONG_VALIDITY);
    }

    #[track_caller]
    fn assert_unsigned(&self, name: &str) {
        let is_signed = self.path(name, "pem").exists();
        assert!(
            !is_signed,
            "`{name}` exists: choose another name, or renew it"
        );
    }

    fn issue(&self, name: &str, hosts: &[&str], duration: Duration) {
        let key = KeyPair::generate().unwrap();
        let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.use_authority_key_identifier_extension = true;
        params.not_after = (SystemTime::now() + duration).into();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        replace_file(self.path(name, "pem"), certificate.pem());
        replace_file(self.path(name, "key"), key.serialize_pem());
    }

    /// Writes `NAME.pem` and `NAME.key` with the default of OpenSSL: a certificate that signed itself. Adds it to
    /// `ca.pem`.
    pub(crate) fn trust_self_signed(&self, name: &str) {
        let mut command = Command::new(in_path("openssl"));
        command.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes"]);
        command.args(["-subj", &format!("/CN={name}")]);
        command.args(["-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1"]);
        command.arg("-keyout").arg(self.path(name, "key"));
        command.arg("-out").arg(self.path(name, "pem"));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let mut all = OpenOptions::new()
            .append(true)
            .open(self.path("ca", "pem"))
            .unwrap();
        all.write_all(&fs::read(self.path(name, "pem")).unwrap())
            .unwrap();
    }

    pub(crate) fn path(&self, name: &str, ending: &str) -> PathBuf {
        self.folder.path().join(format!("{name}.{ending}"))
    }

    /// Value of `-o` with the files of the server.
    pub(crate) fn words(&self) -> String {
        self.words_of("server")
    }

    /// [`Self::words`] with the files of another name.
    pub(crate) fn words_of(&self, name: &str) -> String {
        format!(
            "ssl_chain_cert={},ssl_key={},ssl_ca_cert={}",
            self.path(name, "pem").display(),
            self.path(name, "key").display(),
            self.path("ca", "pem").display()
        )
    }

    /// A client that trusts this authority. `name` selects a client certificate.
    pub(crate) fn client(&self, name: Option<&str>) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.root.clone()).unwrap();
        let provider = Arc::new(larder::net::crypto::provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        Arc::new(match name {
            None => builder.with_no_client_auth(),
            Some(name) => {
                let chain = CertificateDer::from_pem_file(self.path(name, "pem")).unwrap();
                let key = PrivateKeyDer::from_pem_file(self.path(name, "key")).unwrap();
                builder.with_client_auth_cert(vec![chain], key).unwrap()
            }
        })
    }
}
