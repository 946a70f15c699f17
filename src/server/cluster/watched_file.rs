//! A file maintained by the operator, which is reloaded when it changes.
//!
//! **Invariant:** a file is read no sooner than one second after it was modified, by which time a program that writes
//! it in several steps has finished.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::cluster::nodes_file::{LISTING_SIZE_MAX, ListingError};
use crate::start_error::StartError;
use crate::util::file_watch::{FileWatch, Settled};
use crate::util::text_file;

#[derive(Clone, Debug)]
pub(super) struct WatchedFile {
    /// The option that names the file.
    option: &'static str,
    path: PathBuf,
    watch: FileWatch,
}

impl WatchedFile {
    pub(super) fn new(option: &'static str, path: PathBuf) -> Self {
        Self {
            option,
            watch: FileWatch::new(vec![path.clone()], Settled::ByAge),
            path,
        }
    }

    /// Reads the file at startup, first waiting until it is old enough. `parse` gets the text and the
    /// modification time.
    pub(super) fn read_first<T>(
        &mut self,
        parse: impl FnOnce(&str, u64) -> Result<T, ListingError>,
    ) -> Result<T, StartError> {
        self.watch.wait_for_age();
        self.watch
            .read_now(|modified| read(self.option, &self.path, modified, parse))
    }

    /// Reads the file if it has changed.
    pub(super) fn read_changed<T>(
        &mut self,
        parse: impl FnOnce(&str, u64) -> Result<T, ListingError>,
    ) -> Option<Result<T, StartError>> {
        self.watch
            .poll(|modified| read(self.option, &self.path, modified, parse))
    }

    /// Validates the file as it is now. Its age does not matter, because the contents are discarded.
    pub(super) fn validate<T>(
        mut self,
        parse: impl FnOnce(&str, u64) -> Result<T, ListingError>,
    ) -> Result<(), StartError> {
        self.watch
            .read_now(|modified| read(self.option, &self.path, modified, parse).map(drop))
    }

    /// Makes the next check read the file even if it has not changed.
    pub(super) fn forget(&mut self) {
        self.watch.forget();
    }
}

fn read<T>(
    option: &str,
    path: &Path,
    modified: SystemTime,
    parse: impl FnOnce(&str, u64) -> Result<T, ListingError>,
) -> Result<T, StartError> {
    let wrong = |cause: &dyn fmt::Display| StartError::file(option, path, cause);
    let bytes = text_file::read(path, LISTING_SIZE_MAX).map_err(|e| wrong(&e))?;
    // Entries are ASCII, so `parse` refuses a replaced byte unless it is in a comment.
    let text = String::from_utf8_lossy(&bytes);
    let modified = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
    parse(&text, modified.as_secs()).map_err(|e| wrong(&e))
}
