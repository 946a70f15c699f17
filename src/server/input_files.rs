//! The files that startup reads and parses, so that a reload can check those that have changed.

use std::path::{Path, PathBuf};

use super::{ListUpdater, Server, StartError, StorageSecret, open_authenticator};
use crate::config::Config;
use crate::net::tls::Material;

/// Files that are loaded together.
#[derive(Clone, Copy)]
pub(crate) enum InputFiles {
    Users,
    Certificates,
    StorageKey,
    NodeSource,
}

impl InputFiles {
    pub(crate) const ALL: [Self; 4] = [
        Self::Users,
        Self::Certificates,
        Self::StorageKey,
        Self::NodeSource,
    ];

    pub(crate) fn paths(self, config: &Config) -> Vec<&Path> {
        let Config { tls, cluster, .. } = config;
        let etcd = &cluster.etcd.credentials;
        let paths = match self {
            Self::Users => return config.users_file().into_iter().collect(),
            Self::Certificates if tls.is_enabled() => vec![&tls.chain_cert, &tls.key, &tls.ca_cert],
            Self::Certificates if config.admin_tls => vec![&tls.chain_cert, &tls.key],
            Self::Certificates => Vec::new(),
            Self::StorageKey => vec![&config.storage_key_file],
            Self::NodeSource => vec![
                &cluster.file,
                &cluster.dns_names,
                &etcd.password_file,
                &etcd.ca_file,
                &etcd.cert_file,
                &etcd.key_file,
            ],
        };
        paths.into_iter().flatten().map(PathBuf::as_path).collect()
    }
}

impl Server {
    /// Loads these files as startup would, and discards the result.
    pub(crate) fn check_input(files: InputFiles, config: &Config) -> Result<(), StartError> {
        match files {
            InputFiles::Users => open_authenticator(config).map(drop),
            InputFiles::Certificates => Material::of(config).map(drop).map_err(StartError::new),
            InputFiles::StorageKey => StorageSecret::load(config).map(drop),
            InputFiles::NodeSource => ListUpdater::open(config).map(drop),
        }
    }
}
