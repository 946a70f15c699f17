//! Notices that peers no longer trust the certificate in use, because their CA has been replaced.
//!
//! Replication reads its CA file for every new connection, and the peers are assumed to have the same file. A restarted
//! primary that distrusts its standby would start empty.

use std::path::Path;

use crate::limits::CERTIFICATE_FILE_SIZE_MAX;
use crate::net::chain::Chain;
use crate::net::outgoing::certificates;
use crate::net::trusted_certificates::{Certificates, verifies};
use crate::util::file_watch::Stamp;
use crate::util::text_file;

#[derive(Default)]
pub(super) struct PeerTrust {
    /// The certificate and the CA file of the last update.
    chain: Option<Chain>,
    ca_stamp: Option<Stamp>,
    authorities: Certificates,
    /// A CA that has never verified the certificate is being staged, or belongs to peers with other certificates.
    has_verified: bool,
    is_lost: bool,
}

impl PeerTrust {
    pub(super) fn update(&mut self, current: &Chain, ca_file: Option<&Path>) {
        let ca_stamp = ca_file.and_then(Stamp::of);
        if self.chain.as_ref() != Some(current) {
            self.chain = Some(current.clone());
            self.has_verified = false;
        } else if self.ca_stamp == ca_stamp {
            return;
        }
        self.ca_stamp = ca_stamp;
        let pem = ca_file.and_then(|path| text_file::read(path, CERTIFICATE_FILE_SIZE_MAX).ok());
        self.authorities = pem.map(|pem| certificates(&pem)).unwrap_or_default();
        let is_verified = self.verifies(current);
        self.has_verified |= is_verified;
        self.is_lost = self.has_verified && !is_verified;
    }

    /// Whether the CA file has verified the certificate in use, and no longer does.
    pub(super) const fn is_lost(&self) -> bool {
        self.is_lost
    }

    pub(super) fn verifies(&self, chain: &Chain) -> bool {
        verifies(self.authorities.clone(), chain.certificates())
    }
}
