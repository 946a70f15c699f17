//! Loads a changed users file, admin token, certificate, key or CA without a signal.
//!
//! Nothing sends one when a Kubernetes Secret changes, and a replaced credential must not stay valid. A broken file
//! leaves the previous one in force, and is reported like a failed reload until it is repaired.
//!
//! The etcd client and each replication link follow their own certificate.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::Builder;

use super::{ADMIN_TOKEN, CERTIFICATES, Reload, USERS};
use crate::admin::AdminAuth;
use crate::config::Config;
use crate::net::tls::{CertificateSettings, ServerTls};
use crate::server::{Broken, CredentialWatch, POLL_INTERVAL};
use crate::session::Shared;
use crate::start_error::StartError;

pub(in crate::daemon) struct FollowedFiles {
    users: CredentialWatch,
    admin_token: CredentialWatch,
    certificates: CredentialWatch,
}

fn watch_certificates(paths: Vec<PathBuf>) -> CredentialWatch {
    CredentialWatch::new("certificates", paths)
}

impl FollowedFiles {
    /// Must be called before startup reads the files.
    pub(in crate::daemon) fn new(config: &Config) -> Self {
        let users = config.users_file().map(PathBuf::from);
        let token = config.admin_token_file.clone();
        let certificates = CertificateSettings::of(config).map(|it| it.paths());
        Self {
            users: CredentialWatch::new("users file", users.into_iter().collect()),
            admin_token: CredentialWatch::new("admin token", token.into_iter().collect()),
            certificates: watch_certificates(certificates.unwrap_or_default()),
        }
    }

    /// A read can hang, so the thread is never joined, and shares no lock with the signal thread while it reads.
    pub(in crate::daemon) fn spawn(self, reload: &Reload) -> Result<(), StartError> {
        let shared = Arc::clone(&reload.shared);
        let tls = Arc::clone(&reload.tls);
        let admin = reload.admin.clone();
        let thread = Builder::new().name("larder-files".to_owned());
        let spawned = thread.spawn(move || self.run(&shared, &tls, admin.as_ref()));
        spawned.map(drop).map_err(StartError::system)
    }

    fn run(mut self, shared: &Shared, tls: &ServerTls, admin: Option<&AdminAuth>) {
        loop {
            report(shared, USERS, self.follow_users(shared));
            report(
                shared,
                ADMIN_TOKEN,
                admin.and_then(|it| self.follow_token(it)),
            );
            report(shared, CERTIFICATES, self.follow_certificates(shared, tls));
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn follow_users(&mut self, shared: &Shared) -> Option<Result<(), Broken>> {
        let read = || {
            let users = shared.authenticator.read().map_err(|it| it.to_string())?;
            let sign = users
                .as_ref()
                .and_then(|it| shared.authenticator.sign_of_truncation(it));
            match sign {
                Some(sign) => Err(format!(
                    "it may be incomplete: {sign}; if that is intended, reload larderd"
                )),
                None => Ok(users),
            }
        };
        let users = self.users.poll(read)?;
        Some(users.map(|users| {
            shared.authenticator.install(users);
            shared.allow_compression();
        }))
    }

    fn follow_token(&mut self, admin: &AdminAuth) -> Option<Result<(), Broken>> {
        let token = self.admin_token.poll(|| admin.read_token())?;
        Some(token.map(|token| admin.install_token(token)))
    }

    fn follow_certificates(
        &mut self,
        shared: &Shared,
        tls: &ServerTls,
    ) -> Option<Result<(), Broken>> {
        let current = tls.material()?;
        if !shared.settings.effective().tls.auto_reload {
            return None;
        }
        let paths = current.settings.paths();
        if paths != self.certificates.paths() {
            // A reload has named other files, which may have changed since.
            self.certificates = watch_certificates(paths);
            self.certificates.forget();
            return None;
        }
        let mut warnings = Vec::new();
        let replacement = self
            .certificates
            .poll(|| current.read_replacement(&mut warnings))?;
        Some(replacement.map(|replacement| {
            if let Some(new) = replacement {
                tls.replace(&current, new, shared.clock.now().uptime_s);
                for warning in warnings {
                    log::warn!("{warning}");
                }
            }
        }))
    }
}

fn report(shared: &Shared, part: &'static str, outcome: Option<Result<(), Broken>>) {
    let mut failed = shared.settings.failed_reload_parts.lock();
    match outcome {
        Some(Ok(())) => failed.retain(|it| *it != part),
        Some(Err(Broken)) if !failed.contains(&part) => failed.push(part),
        Some(Err(Broken)) | None => {}
    }
}
