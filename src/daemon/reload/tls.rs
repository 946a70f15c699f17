//! Reloads the TLS settings and the certificates.
//!
//! The settings are applied together or not at all. They also wait for a restart beside a change of the listeners or of
//! authentication, because they were written for those: a file that replaces client certificates with passwords would
//! otherwise open the cache to everybody.

use super::{Failed, Reload, fail};
use crate::config::Config;
use crate::config::flags::{self, Reloading, Setting};
use crate::net::tls::{CertificateSettings, Material};

pub(super) fn is_tls_setting(setting: &Setting) -> bool {
    setting.reload == Reloading::WithTls
}

/// The name of a changed setting for which the TLS settings must wait, if there is one.
pub(super) fn awaited_setting(configured: &Config, new: &Config) -> Option<&'static str> {
    let awaited = flags::differing(configured, new).find(|it| it.controls_access);
    awaited.map(|it| it.name)
}

pub(super) struct TlsResults {
    pub(super) settings: Result<(), Failed>,
    /// The result of reading the files that are in use afterwards.
    pub(super) certificates: Result<(), Failed>,
}

impl Reload {
    /// `new` is `None` if the file is invalid. The certificates in use are read again whatever else fails.
    pub(super) fn reload_tls(&self, new: Option<&Config>) -> TlsResults {
        let before = self.tls.material();
        let settings = new
            .map_or(Ok(()), |new| self.apply_tls(new))
            .map_err(|cause| {
                fail(format!(
                    "TLS settings not reloaded, keeping the old ones: {cause}"
                ))
            });
        let are_kept = before
            .zip(self.tls.material())
            .is_some_and(|(a, b)| a.settings == b.settings);
        TlsResults {
            settings,
            certificates: if are_kept {
                self.refresh_certificates()
            } else {
                Ok(())
            },
        }
    }

    fn apply_tls(&self, new: &Config) -> Result<(), String> {
        let configured = self.shared.settings.configured();
        if !flags::differing(&configured, new).any(is_tls_setting) {
            return Ok(());
        }
        if let Some(name) = awaited_setting(&configured, new) {
            return Err(format!(
                "they take effect with the restart that `{name}` needs"
            ));
        }
        // The files may be readable only by root, which must not prevent a change of the mode.
        if CertificateSettings::of(new) == CertificateSettings::of(&configured) {
            self.configure_tls(new);
            return Ok(());
        }
        self.replace_certificates(new)
    }

    fn refresh_certificates(&self) -> Result<(), Failed> {
        // `refresh` logs its own result.
        let now_s = self.shared.clock.now().uptime_s;
        self.tls.refresh(now_s).map_err(|_| Failed)
    }

    fn replace_certificates(&self, new: &Config) -> Result<(), String> {
        let material = Material::of(new).map_err(|error| error.to_string())?;
        let now_s = self.shared.clock.now().uptime_s;
        // The certificates must be there for as long as the mode admits TLS.
        if new.tls.is_enabled() {
            self.tls.install(material, now_s);
            self.configure_tls(new);
        } else {
            self.configure_tls(new);
            self.tls.install(material, now_s);
        }
        Ok(())
    }

    fn configure_tls(&self, new: &Config) {
        self.configure(|configured| {
            for setting in flags::all().filter(|it| is_tls_setting(it)) {
                setting.copy_value(new, configured);
            }
        });
    }
}
