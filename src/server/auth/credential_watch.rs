//! Follows credential files that are loaded together, so that a replaced credential stops working without a reload.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use log::Level;

use crate::util::file_watch::{FileWatch, Settled};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The files have changed, and cannot be used. The reason has been logged.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Broken;

pub(crate) struct CredentialWatch {
    /// What the files hold, for the log.
    subject: &'static str,
    files: FileWatch,
    /// `None` before the first poll.
    next_poll: Option<Instant>,
    logged_error: Option<String>,
}

impl CredentialWatch {
    /// Must be called before the files are first read, or a change in between would be missed.
    pub(crate) fn new(subject: &'static str, paths: Vec<PathBuf>) -> Self {
        // A file that is still being written can be valid, without its last users or its intermediate certificates.
        let mut files = FileWatch::new(paths, Settled::SincePreviousPoll);
        files.read_now(drop);
        Self {
            subject,
            files,
            next_poll: None,
            logged_error: None,
        }
    }

    pub(crate) fn paths(&self) -> &[PathBuf] {
        self.files.paths()
    }

    /// Treats the files as changed.
    pub(crate) fn forget(&mut self) {
        self.files.forget();
    }

    /// Returns what `load` finds in changed files, once they have stayed the same for a whole interval. The caller must
    /// then use it. `load` must neither act nor log. Broken files are tried again, because their mode or the date may
    /// be all that is wrong.
    pub(crate) fn poll<T, E: Display>(
        &mut self,
        load: impl FnOnce() -> Result<T, E>,
    ) -> Option<Result<T, Broken>> {
        match self.next_poll {
            // A daemon that has given up root may no longer see the files, which is no change.
            None => self.files.accept_missing(),
            Some(next) if Instant::now() < next => return None,
            Some(_) => {}
        }
        let loaded = self.files.poll(|_| load());
        self.next_poll = Some(Instant::now() + POLL_INTERVAL);
        let subject = self.subject;
        Some(match loaded? {
            Ok(loaded) => {
                // Without `-v`, a failure would otherwise remain the last word in the log.
                let level = self
                    .logged_error
                    .take()
                    .map_or(Level::Info, |_| Level::Warn);
                log::log!(level, "changed {subject} loaded");
                Ok(loaded)
            }
            Err(error) => {
                self.files.forget();
                let error = error.to_string();
                if self.logged_error.as_ref() != Some(&error) {
                    log::error!(
                        "cannot load the changed {subject}, keeping the old state: {error}"
                    );
                    self.logged_error = Some(error);
                }
                Err(Broken)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn poll(watch: &mut CredentialWatch) -> Option<Result<String, Broken>> {
        watch.next_poll = watch.next_poll.map(|_| Instant::now());
        let path = watch.paths()[0].clone();
        watch.poll(|| fs::read_to_string(path))
    }

    #[test]
    fn a_file_that_is_being_written_is_not_used() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("chain");
        let mut watch = CredentialWatch::new("test", vec![path.clone()]);
        for text in ["leaf", "leaf, intermediate"] {
            fs::write(&path, text).unwrap();
            assert_eq!(poll(&mut watch), None);
        }
        assert_eq!(poll(&mut watch), Some(Ok("leaf, intermediate".to_owned())));
        assert_eq!(poll(&mut watch), None);
    }

    #[test]
    fn a_file_that_disappears_is_broken_unless_it_was_never_visible_to_a_poll() {
        for (early_polls, expected) in [(0, None), (1, Some(Err(Broken)))] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let mut watch = CredentialWatch::new("test", vec![file.path().to_owned()]);
            for _ in 0..early_polls {
                assert_eq!(poll(&mut watch), None);
            }
            drop(file);
            let polls = [(); 3].map(|()| poll(&mut watch));
            assert_eq!(polls, [None, expected.clone(), expected]);
        }
    }
}
