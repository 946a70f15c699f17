//! Loads a renewed certificate before the current one expires, without a reload.
//!
//! The files are ignored until shortly before doctor would warn of the expiry, because operators stage them ahead of a
//! planned reload. From then on they are polled by path, which also follows a swapped symlink.
//!
//! One thread polls for the listeners, and the etcd client polls before its requests. Replication needs neither,
//! because it reads its files for every new connection.

use std::fmt::Display;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use log::Level;

use super::RunningServer;
use super::threads::spawn;
use crate::diagnosis::metrics::setup::CertificateValidity;
use crate::net::tls::ServerTls;
use crate::net::x509::Validity;
use crate::session::Shared;
use crate::start_error::StartError;
use crate::time::unix_us;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Polling begins this long before the expiry warning, so that a timely renewal never raises it.
const WARNING_LEAD_S: u64 = 60;

/// The inode, size and modification time of a file.
type Stamp = (u64, u64, SystemTime);

/// Decides when the files of one certificate replace the certificate in use.
pub(super) struct CertificateRenewal {
    /// The option that names the certificate, for the log.
    option: &'static str,
    paths: Vec<PathBuf>,
    /// The files as the previous poll saw them.
    stamps: Vec<Option<Stamp>>,
    next_poll: Instant,
    logged_error: Option<String>,
}

impl CertificateRenewal {
    /// `paths` are those of the certificate, the key and the CA.
    pub(super) fn new(option: &'static str, paths: [&Option<PathBuf>; 3]) -> Self {
        Self {
            option,
            paths: paths.into_iter().flatten().cloned().collect(),
            stamps: Vec::new(),
            next_poll: Instant::now(),
            logged_error: None,
        }
    }

    /// Returns what `load` has read, if it must replace the `current` certificate. `load` must not log.
    pub(super) fn poll<T, E: Display>(
        &mut self,
        current: Validity,
        load: impl FnOnce() -> Result<(T, Validity), E>,
    ) -> Option<T> {
        let now_unix_s = (unix_us() / 1_000_000).cast_signed();
        if !is_due(current, now_unix_s) {
            self.logged_error = None;
            return None;
        }
        if Instant::now() < self.next_poll {
            return None;
        }
        let loaded = load();
        self.next_poll = Instant::now() + POLL_INTERVAL;
        // The files must not have changed since the previous poll. A chain that is still being written can be valid
        // without its intermediate certificates, and would then be served for months.
        let stamps: Vec<_> = self.paths.iter().map(|path| stamp(path)).collect();
        if stamps != self.stamps {
            self.stamps = stamps;
            return None;
        }
        let option = self.option;
        match loaded {
            Ok((loaded, new)) if is_renewed(current, new, now_unix_s) => {
                // Without `-v`, a failure would otherwise remain the last word in the log.
                let level = self
                    .logged_error
                    .take()
                    .map_or(Level::Info, |_| Level::Warn);
                log::log!(level, "renewed certificate loaded  option={option}");
                Some(loaded)
            }
            Ok(_) => None,
            Err(error) => {
                let error = error.to_string();
                if self.logged_error.as_ref() != Some(&error) {
                    log::warn!("cannot load a renewed certificate, keeping the old one: {error}");
                    self.logged_error = Some(error);
                }
                None
            }
        }
    }
}

fn stamp(path: &Path) -> Option<Stamp> {
    let metadata = path.metadata().ok()?;
    Some((metadata.ino(), metadata.len(), metadata.modified().ok()?))
}

fn is_due(current: Validity, now_unix_s: i64) -> bool {
    let certificate = CertificateValidity {
        starts: Some(current.not_before_unix_s),
        ends: current.not_after_unix_s,
    };
    certificate.ends - now_unix_s <= (certificate.warning_s() + WARNING_LEAD_S).cast_signed()
}

fn is_renewed(current: Validity, new: Validity, now_unix_s: i64) -> bool {
    (new.not_before_unix_s..new.not_after_unix_s).contains(&now_unix_s)
        && new.not_after_unix_s > current.not_after_unix_s
}

/// Starts the thread that renews the certificate of the listeners, if any of them has TLS.
pub(super) fn start(
    shared: &Arc<Shared>,
    control: &RunningServer,
    stopped: Receiver<()>,
) -> Result<(), StartError> {
    let listeners = control.listener_tls();
    if listeners.is_empty() {
        return Ok(());
    }
    let tls = &shared.start_config.tls;
    let paths = [&tls.chain_cert, &tls.key, &tls.ca_cert];
    let mut renewal = CertificateRenewal::new("ssl-chain-cert", paths);
    // A read that hangs must not block shutdown, so the thread is never joined and does not keep the store alive.
    let shared = Arc::downgrade(shared);
    let run = move || {
        while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let mut warnings = Vec::new();
            let load = || {
                ServerTls::prepare_refresh(&listeners, &mut warnings).map(|refresh| {
                    let validity = refresh.validity();
                    (refresh, validity)
                })
            };
            if let Some(refresh) = renewal.poll(listeners[0].validity(), load)
                && let Some(shared) = shared.upgrade()
            {
                refresh.apply(shared.clock.now().uptime_s);
                for warning in warnings {
                    log::warn!("{warning}");
                }
                let failed = &shared.runtime_config.failed_reload_parts;
                failed.lock().retain(|part| *part != "certificates");
            }
        }
    };
    spawn("larder-certs".to_owned(), run).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: i64 = 86_400;

    const fn days(from: i64, to: i64) -> Validity {
        Validity {
            not_before_unix_s: from * DAY_S,
            not_after_unix_s: to * DAY_S,
        }
    }

    #[test]
    fn polling_begins_a_minute_before_the_warning_and_outlasts_the_expiry() {
        for (lifetime, warning_day) in [(10, 9), (90, 81), (365, 335)] {
            let current = days(0, lifetime);
            assert!(!is_due(current, warning_day * DAY_S - 61));
            assert!(is_due(current, warning_day * DAY_S - 60));
            assert!(is_due(current, 1000 * DAY_S));
        }
    }

    #[test]
    fn a_renewed_certificate_is_valid_now_and_lasts_longer() {
        for (new, today, expected) in [
            (days(60, 150), 85, true),
            (days(60, 150), 95, true),
            (days(60, 90), 85, false),
            (days(60, 89), 85, false),
            (days(86, 150), 85, false),
            (days(60, 94), 95, false),
        ] {
            let found = is_renewed(days(0, 90), new, today * DAY_S);
            assert_eq!(found, expected, "{new:?} on day {today}");
        }
    }

    #[test]
    fn a_file_that_is_being_written_is_not_used() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("chain");
        let mut renewal = CertificateRenewal::new("test", [&Some(path.clone()), &None, &None]);
        let mut poll = || {
            renewal.next_poll = Instant::now();
            let load = || std::fs::read_to_string(&path).map(|text| (text, days(0, 1_000_000)));
            renewal.poll(days(0, 1), load)
        };
        for text in ["leaf", "leaf, intermediate"] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(poll(), None);
        }
        assert_eq!(poll().as_deref(), Some("leaf, intermediate"));
    }
}
