//! The password and the TLS configuration with which this node connects to its peers.

use zeroize::Zeroizing;

use crate::config::Config;
use crate::config::cluster::ClientCredentials;
use crate::net::outgoing::OutgoingTls;
use crate::server::auth::credentials::CredentialFiles;
use crate::start_error::StartError;

#[derive(Clone)]
pub(crate) struct ReplicationCredentials {
    pub(super) settings: ClientCredentials,
    /// `NAME PASSWORD`.
    pub(super) login: Option<Zeroizing<String>>,
    pub(super) tls: Option<OutgoingTls>,
}

impl ReplicationCredentials {
    /// Must first be called before privileges are dropped.
    pub(crate) fn load(config: &Config) -> Result<Self, StartError> {
        let settings = &config.cluster.copies_credentials;
        credential_files(settings).check_modes("other nodes");
        Self::read(settings)
    }

    /// Reads the files that `settings` names. Keeps the current credentials on error, because the files may be
    /// unreadable once privileges are dropped.
    pub(super) fn reload(&mut self, settings: &ClientCredentials) {
        if let Ok(credentials) = Self::read(settings) {
            *self = credentials;
        }
    }

    pub(super) const fn has_certificate(&self) -> bool {
        self.settings.cert_file.is_some()
    }

    pub(super) fn read(settings: &ClientCredentials) -> Result<Self, StartError> {
        let files = credential_files(settings);
        let user = settings.user.as_ref();
        let password = files.password()?;
        Ok(Self {
            settings: settings.clone(),
            login: user.map(|user| Zeroizing::new([user, " ", &password].concat())),
            tls: match settings.ca_file {
                Some(_) => Some(files.tls()?),
                None => None,
            },
        })
    }
}

const fn credential_files(settings: &ClientCredentials) -> CredentialFiles<'_> {
    CredentialFiles {
        settings,
        option: "--replication",
    }
}
