//! Polls files for changes, and does not return what a program is still writing.
//!
//! A file is followed by its path, which also notices a rename or a swapped symlink.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Minimum age of a file for [`Settled::ByAge`]. Any later write then gets a different modification time in whole
/// seconds.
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
    /// The ctime in seconds and nanoseconds, which no program can set. `cp -p` and `tar -x` from a source with fixed
    /// times can replace a password and keep all the other fields.
    changed: (i64, i64),
}

impl Stamp {
    /// Returns `None` if the file is missing.
    fn of(path: &Path) -> Option<Self> {
        let metadata = path.metadata().ok()?;
        Some(Self {
            inode: metadata.ino(),
            size: metadata.len(),
            modified: metadata.modified().ok()?,
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

/// How to tell that a program that writes the files in several steps has finished.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Settled {
    /// The last modification is at least one second old.
    ByAge,
    /// The files have not changed since the previous poll.
    SincePreviousPoll,
}

#[derive(Clone, Debug)]
pub struct FileWatch {
    paths: Vec<PathBuf>,
    settled: Settled,
    /// The files as they were when they were last read.
    stamps: Vec<Option<Stamp>>,
    /// Whether the caller has the contents that belong to `stamps`.
    is_delivered: bool,
}

impl FileWatch {
    pub fn new(paths: Vec<PathBuf>, settled: Settled) -> Self {
        Self {
            paths,
            settled,
            stamps: Vec::new(),
            is_delivered: false,
        }
    }

    /// Calls `read` with the time of the last modification, whether the files have settled or not.
    pub fn read_now<T>(&mut self, read: impl FnOnce(SystemTime) -> T) -> T {
        self.stamps = self.current_stamps();
        self.is_delivered = true;
        read(last_modified(&self.stamps))
    }

    /// Sleeps until the files are old enough for [`Settled::ByAge`], but only for a few seconds.
    pub fn wait_for_age(&self) {
        for _ in 0..WAIT_COUNT_MAX {
            thread::sleep(remaining_wait(&self.current_stamps()));
        }
    }

    /// Calls `read` with the time of the last modification if the files have changed, and returns its result if they
    /// have settled. Otherwise a later poll reads them again, so `read` must not act on what it finds.
    pub fn poll<T>(&mut self, read: impl FnOnce(SystemTime) -> T) -> Option<T> {
        let stamps = self.current_stamps();
        if self.is_delivered && stamps == self.stamps {
            return None;
        }
        let expected = match self.settled {
            Settled::ByAge if !remaining_wait(&stamps).is_zero() => return None,
            Settled::ByAge => &stamps,
            Settled::SincePreviousPoll => &self.stamps,
        };
        let contents = read(last_modified(&stamps));
        // Compare after reading, because the files may have changed meanwhile.
        let after = self.current_stamps();
        self.is_delivered = after == *expected;
        self.stamps = after;
        self.is_delivered.then_some(contents)
    }

    /// Makes the next poll read the files even if they have not changed.
    pub fn forget(&mut self) {
        self.is_delivered = false;
    }

    /// Stops treating it as a change that a file is missing now.
    pub fn accept_missing(&mut self) {
        let current = self.current_stamps();
        for (stamp, current) in self.stamps.iter_mut().zip(current) {
            *stamp = current.and(*stamp);
        }
    }

    pub fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    fn current_stamps(&self) -> Vec<Option<Stamp>> {
        self.paths.iter().map(|path| Stamp::of(path)).collect()
    }
}

fn last_modified(stamps: &[Option<Stamp>]) -> SystemTime {
    let times = stamps.iter().flatten().map(|stamp| stamp.modified);
    times.max().unwrap_or(UNIX_EPOCH)
}

/// Time until the files reach [`FILE_AGE_MIN`]. A modification time in the future must come from another host's clock,
/// so there is no wait in that case.
fn remaining_wait(stamps: &[Option<Stamp>]) -> Duration {
    let age = last_modified(stamps).elapsed();
    age.map_or(Duration::ZERO, |age| FILE_AGE_MIN.saturating_sub(age))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    fn write_old(path: &Path, text: &str) {
        fs::write(path, text).unwrap();
        let file = File::open(path).unwrap();
        file.set_modified(SystemTime::now() - FILE_AGE_MIN).unwrap();
    }

    #[test]
    fn a_change_is_delivered_once_unless_it_is_forgotten() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("nodes");
        let mut watch = FileWatch::new(vec![path.clone()], Settled::ByAge);
        let read = |_| fs::read_to_string(&path).ok();
        assert_eq!(watch.poll(read), Some(None));
        assert_eq!(watch.poll(read), None);
        write_old(&path, "a");
        assert_eq!(watch.poll(read), Some(Some("a".to_owned())));
        assert_eq!(watch.poll(read), None);
        watch.forget();
        assert_eq!(watch.poll(read), Some(Some("a".to_owned())));
    }

    #[test]
    fn new_contents_are_noticed_with_the_same_inode_size_and_modification_time() {
        for settled in [Settled::ByAge, Settled::SincePreviousPoll] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let deploy = |text| {
                fs::write(&file, text).unwrap();
                file.as_file().set_modified(UNIX_EPOCH).unwrap();
                let metadata = file.as_file().metadata().unwrap();
                (metadata.ctime(), metadata.ctime_nsec())
            };
            let first = deploy("old");
            let mut watch = FileWatch::new(vec![file.path().to_owned()], settled);
            watch.read_now(drop);
            // The clock of a file system advances in steps.
            while deploy("new") == first {
                thread::sleep(Duration::from_millis(1));
            }
            let mut poll = || watch.poll(|_| fs::read_to_string(&file).unwrap());
            assert_eq!(poll().or_else(&mut poll).as_deref(), Some("new"));
            assert_eq!(poll(), None);
        }
    }

    #[test]
    fn a_file_that_changes_while_it_is_read_is_read_again() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("nodes");
        let mut watch = FileWatch::new(vec![path.clone()], Settled::ByAge);
        write_old(&path, "a");
        assert_eq!(watch.poll(|_| write_old(&path, "a, b")), None);
        let text = watch.poll(|_| fs::read_to_string(&path).unwrap());
        assert_eq!(text.as_deref(), Some("a, b"));
    }
}
