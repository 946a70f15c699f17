//! A file maintained by the operator, which is reloaded when it changes.
//!
//! **Invariant:** a file is read no sooner than one second after it was modified, by which time a program that writes
//! it in several steps has finished.

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::cluster::nodes_file::{LISTING_SIZE_MAX, ListingError};
use crate::start_error::StartError;
use crate::util::text_file;

/// Minimum age of a file before it is read. Any later write then gets a different modification time in whole seconds.
const FILE_AGE_MIN: Duration = Duration::from_secs(1);

/// Maximum number of times that startup waits for a file to reach [`FILE_AGE_MIN`]. Without this limit, a file that
/// changes constantly would block startup.
const WAIT_COUNT_MAX: usize = 3;

/// The file metadata that is compared to detect a change.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Stamp {
    inode: u64,
    size: u64,
    modified: SystemTime,
}

impl Stamp {
    /// Time until the file is old enough to be read. A modification time in the future must come from another host's
    /// clock, so there is no wait in that case.
    fn remaining_wait(&self, now: SystemTime) -> Duration {
        let age = now.duration_since(self.modified);
        age.map_or(Duration::ZERO, |age| FILE_AGE_MIN.saturating_sub(age))
    }

    fn modified_unix_s(&self) -> u64 {
        let since = self.modified.duration_since(UNIX_EPOCH);
        since.map_or(0, |since| since.as_secs())
    }
}

#[derive(Clone, Debug)]
pub(super) struct WatchedFile {
    /// The option that names the file.
    option: &'static str,
    path: PathBuf,
    /// Inode, size and modification time of the file when it was last read. `None` forces a reload.
    read: Option<Stamp>,
}

impl WatchedFile {
    pub(super) fn new(option: &'static str, path: PathBuf) -> Self {
        Self {
            option,
            path,
            read: None,
        }
    }

    /// Reads the file at startup, first waiting until it is old enough. `parse` gets the text and the
    /// modification time.
    pub(super) fn read_first<T>(
        &mut self,
        parse: impl FnOnce(&str, u64) -> Result<T, ListingError>,
    ) -> Result<T, StartError> {
        for _ in 0..WAIT_COUNT_MAX {
            thread::sleep(self.stamp().remaining_wait(SystemTime::now()));
        }
        let stamp = self.stamp();
        self.read = Some(stamp);
        self.parse(stamp, parse)
    }

    /// Reads the file if it has changed.
    pub(super) fn read_changed<T>(
        &mut self,
        parse: impl FnOnce(&str, u64) -> Result<T, ListingError>,
    ) -> Option<Result<T, StartError>> {
        let stamp = self.stamp();
        if self.read == Some(stamp) || !stamp.remaining_wait(SystemTime::now()).is_zero() {
            return None;
        }
        let read = self.parse(stamp, parse);
        if self.stamp() != stamp {
            // The file changed while it was being read, so try again at a later check.
            return None;
        }
        self.read = Some(stamp);
        Some(read)
    }

    /// Validates the file as it is now. Its age does not matter, because the contents are discarded.
    pub(super) fn validate<T>(
        &self,
        parse: impl FnOnce(&str, u64) -> Result<T, ListingError>,
    ) -> Result<(), StartError> {
        self.parse(self.stamp(), parse).map(drop)
    }

    /// Makes the next check read the file even if it has not changed.
    pub(super) fn forget(&mut self) {
        self.read = None;
    }

    /// Reads the file's inode, size and modification time. All are zero if the file is missing.
    fn stamp(&self) -> Stamp {
        let file = std::fs::metadata(&self.path).ok();
        let modified = file.as_ref().and_then(|file| file.modified().ok());
        Stamp {
            inode: file.as_ref().map_or(0, MetadataExt::ino),
            size: file.as_ref().map_or(0, MetadataExt::size),
            modified: modified.unwrap_or(UNIX_EPOCH),
        }
    }

    fn parse<T>(
        &self,
        stamp: Stamp,
        parse: impl FnOnce(&str, u64) -> Result<T, ListingError>,
    ) -> Result<T, StartError> {
        let wrong = |cause: &dyn fmt::Display| StartError::file(self.option, &self.path, cause);
        let bytes = text_file::read(&self.path, LISTING_SIZE_MAX).map_err(|e| wrong(&e))?;
        let text = String::from_utf8_lossy(&bytes);
        parse(&text, stamp.modified_unix_s()).map_err(|e| wrong(&e))
    }
}
