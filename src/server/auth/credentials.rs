//! Reads the files with which the daemon authenticates to etcd or to other nodes: password, certificates and key.

use std::path::Path;

use zeroize::Zeroizing;

use crate::config::cluster::ClientCredentials;
use crate::net::outgoing::{self, OutgoingTls};
use crate::net::trusted_certificates::{Certificates, ClientIdentity, explain_skipped};
use crate::start_error::StartError;
use crate::util::{atomic_file, text_file};

/// Maximum size of a credential file, in bytes.
const FILE_SIZE_MAX: u64 = 1 << 20;

pub(crate) struct CredentialFiles<'c> {
    pub(crate) settings: &'c ClientCredentials,
    /// Common prefix of the option names, such as `--cluster-etcd`, for error messages.
    pub(crate) option: &'static str,
}

impl CredentialFiles<'_> {
    /// Reads the password. It is empty if no password file is configured.
    pub(crate) fn password(&self) -> Result<Zeroizing<String>, StartError> {
        let Some(path) = &self.settings.password_file else {
            return Ok(Zeroizing::default());
        };
        let option = &format!("{}-password-file", self.option);
        let password = text_file::read_secret(path, FILE_SIZE_MAX)
            .map_err(|error| StartError::file(option, path, error))?;
        let text = str::from_utf8(&password)
            .map_err(|_| StartError::file(option, path, text_file::NOT_UTF_8))?;
        Ok(Zeroizing::new(text.to_owned()))
    }

    pub(crate) fn tls(&self) -> Result<OutgoingTls, StartError> {
        let authorities = match &self.settings.ca_file {
            Some(path) => self.certificates("ca", path)?,
            None => Vec::new(),
        };
        let (Some(path), Some(key_path)) = (&self.settings.cert_file, &self.settings.key_file)
        else {
            return outgoing::tls_config(authorities, None).map_err(StartError::new);
        };
        let chain = self.certificates("cert", path)?;
        let option = &format!("{}-key", self.option);
        let key = text_file::read(key_path, FILE_SIZE_MAX);
        let key = key.map_err(|error| StartError::file(option, key_path, error))?;
        outgoing::tls_config(authorities, Some(ClientIdentity { chain, key: &key }))
            .map_err(|error| StartError::file(option, key_path, error))
    }

    fn certificates(&self, ending: &str, path: &Path) -> Result<Certificates, StartError> {
        let option = &format!("{}-{ending}", self.option);
        let pem = text_file::read(path, FILE_SIZE_MAX)
            .map_err(|error| StartError::file(option, path, error))?;
        let certificates = outgoing::certificates(&pem);
        if certificates.is_empty() {
            let cause = explain_skipped(&pem).unwrap_or("no certificate in PEM format");
            return Err(StartError::file(option, path, cause));
        }
        Ok(certificates)
    }

    /// Warns if the password file or the private key is world-readable.
    pub(crate) fn check_modes(&self, service: &str) {
        let ClientCredentials {
            password_file,
            key_file,
            ..
        } = self.settings;
        for (secret, path) in [
            ("password of", password_file),
            ("private key for", key_file),
        ] {
            if let Some(path) = path
                .as_ref()
                .filter(|path| atomic_file::is_world_readable(path))
            {
                let path = path.display();
                log::warn!(
                    "cluster: all users of this host can read the {secret} {service}, run chmod o=  file={path}"
                );
            }
        }
    }
}
