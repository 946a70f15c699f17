//! The lock that keeps a second process away from a file that holds items, and tells it whether waiting is worthwhile.
//!
//! | | The lock is on | A process that is stopping |
//! |---|---|---|
//! | SMB | `FILE.lock`, which is never renamed or removed | extends that file to one byte |
//! | Elsewhere | FILE, under any of its names | converts its lock to a shared one |
//!
//! The locks of SMB are mandatory. An exclusive one keeps others from reading the file, and a shared one keeps even its
//! holder from writing. They cannot be converted either: the exclusive lock stays beneath the shared one.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::libc;

use super::file_system::is_smb;
use crate::util::atomic_file::{self, directory, with_suffix};

const SUFFIX: &str = ".lock";

#[derive(Debug)]
pub(super) enum ItemLock {
    /// Each file that [`Self::open`] returns carries the lock.
    OnFile,
    Separate(File),
}

/// The process that has locked a file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum LockHolder {
    Running,
    Stopping,
}

impl ItemLock {
    /// Fails if another process has the separate lock.
    pub(super) fn new(path: &Path) -> io::Result<Self> {
        if has_separate_lock(path) {
            Self::separate(path)
        } else {
            Ok(Self::OnFile)
        }
    }

    pub(super) fn separate(path: &Path) -> io::Result<Self> {
        let options = atomic_file::create_options(0o600, libc::O_NOFOLLOW);
        let file = atomic_file::open_locked(&with_suffix(path, SUFFIX), &options)?;
        file.set_len(0)?;
        Ok(Self::Separate(file))
    }

    pub(super) fn is_separate(&self) -> bool {
        matches!(self, Self::Separate(_))
    }

    /// Opens the file that holds the items. Fails if another process uses it.
    pub(super) fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<File> {
        match self {
            Self::OnFile => atomic_file::open_locked(path, options),
            Self::Separate(_) => atomic_file::open_regular(path, options),
        }
    }

    /// Makes a successor wait instead of failing. After an error, it does not wait.
    pub(super) fn mark_stopping(&self, items: Option<&File>) {
        match (self, items) {
            (Self::Separate(file), _) => drop(file.set_len(1)),
            // A link can lead to an SMB share, where the items could then no longer be written.
            (Self::OnFile, Some(file)) if !rustix::fs::fstatfs(file).is_ok_and(is_smb) => {
                let _ = file.try_lock_shared();
            }
            (Self::OnFile, _) => {}
        }
    }

    /// Releases the lock explicitly, because a hung thread or a child process that is starting may keep the file open.
    pub(super) fn release(&self, items: Option<&File>) {
        match (self, items) {
            (Self::Separate(file), _) | (Self::OnFile, Some(file)) => unlock(file),
            (Self::OnFile, None) => {}
        }
    }
}

fn has_separate_lock(path: &Path) -> bool {
    rustix::fs::statfs(directory(path)).is_ok_and(is_smb)
}

fn unlock(file: &File) {
    let _ = file.unlock();
}

/// Tells who uses the file at this path, by briefly taking its lock. Errors are left to the code that opens it for use.
pub(super) fn lock_holder(path: &Path) -> Option<LockHolder> {
    if has_separate_lock(path) {
        return holder_of_separate(path);
    }
    // A new snapshot takes over the lock from the file that it replaces, so look again if that has just happened.
    for _ in 0..2 {
        let file = open_to_probe(path)?;
        let holder = holder_on_file(&file);
        if holder.is_some() || atomic_file::is_named(&file, path).ok()? {
            return holder;
        }
    }
    None
}

fn holder_on_file(file: &File) -> Option<LockHolder> {
    let holder = if file.try_lock_shared().is_err() {
        Some(LockHolder::Running)
    } else {
        let is_shared = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        is_shared.then_some(LockHolder::Stopping)
    };
    unlock(file);
    holder
}

fn holder_of_separate(path: &Path) -> Option<LockHolder> {
    let file = open_to_probe(&with_suffix(path, SUFFIX))?;
    if file.try_lock_shared().is_ok() {
        unlock(&file);
        return None;
    }
    Some(match file.metadata().ok()?.len() {
        0 => LockHolder::Running,
        _ => LockHolder::Stopping,
    })
}

fn open_to_probe(path: &Path) -> Option<File> {
    if !path.is_file() {
        return None;
    }
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_NONBLOCK);
    // On NFS, an exclusive lock needs write access.
    let writable = options.clone().write(true).open(path);
    writable.or_else(|_| options.open(path)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_lock_excludes_others_and_tells_whether_its_holder_is_stopping() {
        type Kind = (
            fn(&Path) -> io::Result<ItemLock>,
            fn(&Path) -> Option<LockHolder>,
        );
        let kinds: [Kind; 2] = [
            (ItemLock::new, lock_holder),
            (ItemLock::separate, holder_of_separate),
        ];
        for (new_lock, holder) in kinds {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("items");
            let open = || {
                let lock = new_lock(&path)?;
                let file = lock.open(&path, &atomic_file::create_options(0o600, 0))?;
                io::Result::Ok((lock, file))
            };
            // The second round finds what the first has left.
            for _ in 0..2 {
                assert_eq!(holder(&path), None);
                let (lock, file) = open().unwrap();
                assert_eq!(open().unwrap_err().kind(), io::ErrorKind::ResourceBusy);
                assert_eq!(holder(&path), Some(LockHolder::Running));
                lock.mark_stopping(Some(&file));
                assert_eq!(open().unwrap_err().kind(), io::ErrorKind::ResourceBusy);
                assert_eq!(holder(&path), Some(LockHolder::Stopping));
                assert_eq!(
                    holder_on_file(&File::open(&path).unwrap()).is_none(),
                    lock.is_separate()
                );
                lock.release(Some(&file));
                assert_eq!(holder(&path), None);
            }
        }
    }
}
