//! Polls the files of a certificate for a replacement, and logs the outcome.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use log::Level;

use crate::util::file_watch::{FileWatch, Settled};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// What readable files contain.
pub(in crate::server) enum Found<T> {
    /// They need not be read again until they change.
    InUse,
    /// They must not be used now, but perhaps later.
    Unfit,
    Replacement(T),
}

pub(in crate::server) struct CertificateWatch {
    /// The option that names the certificate, for the log.
    option: &'static str,
    files: FileWatch,
    next_poll: Instant,
    logged_error: Option<String>,
}

impl CertificateWatch {
    /// `paths` are those of the certificate, the key and the CA.
    pub(in crate::server) fn new(option: &'static str, paths: [&Option<PathBuf>; 3]) -> Self {
        let paths = paths.into_iter().flatten().cloned().collect();
        Self {
            option,
            // A chain that is still being written can be valid without its intermediate certificates, and would then be
            // served for months.
            files: FileWatch::new(paths, Settled::SincePreviousPoll),
            next_poll: Instant::now(),
            logged_error: None,
        }
    }

    /// Must be called instead of [`Self::poll`] while no replacement is wanted.
    pub(in crate::server) fn pause(&mut self) {
        self.files.forget();
        self.logged_error = None;
    }

    /// Returns the replacement that `load` has found, once the files are complete. `load` must not log.
    pub(in crate::server) fn poll<T, E: Display>(
        &mut self,
        load: impl FnOnce() -> Result<Found<T>, E>,
    ) -> Option<T> {
        if Instant::now() < self.next_poll {
            return None;
        }
        let loaded = self.files.poll(|_| {
            let loaded = load();
            self.next_poll = Instant::now() + POLL_INTERVAL;
            loaded
        })?;
        if !matches!(loaded, Ok(Found::InUse)) {
            self.files.forget();
        }
        match loaded {
            Ok(Found::Replacement(loaded)) => {
                // Without `-v`, a failure would otherwise remain the last word in the log.
                let level = self
                    .logged_error
                    .take()
                    .map_or(Level::Info, |_| Level::Warn);
                log::log!(level, "renewed certificate loaded  option={}", self.option);
                return Some(loaded);
            }
            Ok(Found::InUse) => self.logged_error = None,
            Ok(Found::Unfit) => {}
            Err(error) => {
                let error = error.to_string();
                if self.logged_error.as_ref() != Some(&error) {
                    log::warn!("cannot load a renewed certificate, keeping the old one: {error}");
                    self.logged_error = Some(error);
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_being_written_is_not_used() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("chain");
        let mut watch = CertificateWatch::new("test", [&Some(path.clone()), &None, &None]);
        let mut poll = || {
            watch.next_poll = Instant::now();
            watch.poll(|| std::fs::read_to_string(&path).map(Found::Replacement))
        };
        for text in ["leaf", "leaf, intermediate"] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(poll(), None);
        }
        assert_eq!(poll().as_deref(), Some("leaf, intermediate"));
    }
}
