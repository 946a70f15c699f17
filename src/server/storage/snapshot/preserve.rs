//! Preserves a snapshot that was not loaded completely, so that the next snapshot does not destroy its items.
//!
//! ```text
//!   FILE.not-loaded      the newest
//!   FILE.not-loaded.1    the first
//!   FILE.not-loaded.2    the largest of the others
//! ```
//!
//! Age alone does not decide which ones stay. Repeated starts with a wrong setting can each preserve a snapshot with
//! fewer items than the one before, and must not displace the complete one.
//!
//! The snapshot gets its new name before clients are served. With `--snapshot-interval`, it remains FILE until the next
//! one replaces it, so that a start after a crash can load it. The log says that it is kept only once it has that name.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::util::atomic_file::{self, with_suffix};

/// Why a later start may load more items from a snapshot than this one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cause {
    Unreadable,
    LimitTooLow,
    FlashDisabled,
}

impl Cause {
    /// `None` if no setting helps. Returning to a damaged snapshot would only discard the current items.
    fn fix(self) -> Option<&'static str> {
        match self {
            Self::Unreadable => None,
            Self::LimitTooLow => Some("raise the limit"),
            Self::FlashDisabled => Some("set ext_path"),
        }
    }
}

pub(super) struct PreservedSnapshots {
    current: PathBuf,
    newest: PathBuf,
    first: PathBuf,
    largest: PathBuf,
    /// Why FILE must be preserved. Empty if it need not be.
    causes: Mutex<Vec<Cause>>,
    /// Whether the newest one is from this start, and must outlast this process even if the disk is full.
    is_newest_needed: AtomicBool,
}

impl PreservedSnapshots {
    pub(super) fn beside(current: &Path) -> Self {
        Self {
            current: current.to_owned(),
            newest: with_suffix(current, ".not-loaded"),
            first: with_suffix(current, ".not-loaded.1"),
            largest: with_suffix(current, ".not-loaded.2"),
            causes: Mutex::default(),
            is_newest_needed: AtomicBool::new(false),
        }
    }

    /// Records why the snapshot that startup has found must be preserved, if it must.
    pub(super) fn add(&self, causes: Vec<Cause>) {
        *self.causes.lock() = causes;
    }

    /// Gives FILE its new name, if it must be preserved.
    pub(super) fn keep_now(&self) -> io::Result<()> {
        let causes = std::mem::take(&mut *self.causes.lock());
        if !causes.is_empty() {
            self.name_current()?;
            self.is_newest_needed.store(true, Ordering::Relaxed);
            self.announce("is kept", &causes);
        }
        Ok(())
    }

    /// Leaves FILE to [`Self::before_replacement`], and announces that if it must be preserved.
    pub(super) fn keep_later(&self) {
        let causes = self.causes.lock();
        if causes.is_empty() {
            return;
        }
        // An earlier snapshot must give up the name now. After a crash, the advice would otherwise restore that one.
        match self.vacate_newest() {
            Ok(()) => self.announce("will be renamed before it is replaced", &causes),
            Err(error) => log::warn!(
                "cannot keep the last snapshot yet; copy it before the next one replaces it  file={} error={error}",
                self.current.display()
            ),
        }
    }

    /// Must be called before FILE is replaced or removed.
    pub(super) fn before_replacement(&self) {
        let causes = std::mem::take(&mut *self.causes.lock());
        if causes.is_empty() {
            return;
        }
        match self.name_current() {
            Ok(()) => self.announce("is kept", &causes),
            Err(error) => {
                let file = self.current.display();
                log::warn!("cannot keep the last snapshot  file={file} error={error}");
            }
        }
    }

    /// Whether FILE is a snapshot that must outlast this process.
    pub(super) fn is_current_needed(&self) -> bool {
        !self.causes.lock().is_empty()
    }

    /// Removes one preserved snapshot to free disk space, the newest last. Fails if there is none.
    pub(super) fn remove_one(&self) -> io::Result<()> {
        let mut paths = vec![&self.largest, &self.first];
        if !self.is_newest_needed.load(Ordering::Relaxed) {
            paths.push(&self.newest);
        }
        let path = paths.into_iter().find(|path| file_size(path).is_some());
        let path = path.ok_or(ErrorKind::NotFound)?;
        atomic_file::remove(path)?;
        let file = path.display();
        log::warn!("disk full, removed the backup of an earlier snapshot  file={file}");
        Ok(())
    }

    /// The size of each preserved snapshot, in bytes.
    pub(super) fn sizes(&self) -> Vec<u64> {
        let paths = [&self.newest, &self.first, &self.largest];
        paths
            .into_iter()
            .filter_map(|path| file_size(path))
            .collect()
    }

    /// Gives FILE the name of the newest preserved snapshot.
    fn name_current(&self) -> io::Result<()> {
        // If the operator has already renamed FILE, the snapshot must keep that name.
        self.current.symlink_metadata()?;
        self.vacate_newest()?;
        // Prefer a hard link, so that FILE never disappears. Not all file systems support one.
        fs::hard_link(&self.current, &self.newest)
            .or_else(|_| fs::rename(&self.current, &self.newest))?;
        // Without the sync, a power failure could give the name back to an older snapshot.
        let _ = File::open(atomic_file::directory(&self.newest)).and_then(|it| it.sync_all());
        Ok(())
    }

    fn vacate_newest(&self) -> io::Result<()> {
        let Some(size) = file_size(&self.newest) else {
            return Ok(());
        };
        let target = match file_size(&self.first) {
            None => &self.first,
            Some(_) => &self.largest,
        };
        if let Some(target_size) = file_size(target) {
            let is_smaller = size < target_size;
            let smaller = if is_smaller { &self.newest } else { target };
            fs::remove_file(smaller)?;
            let file = smaller.display();
            log::warn!("too many preserved snapshots, removed an earlier one  file={file}");
            if is_smaller {
                return Ok(());
            }
        }
        fs::rename(&self.newest, target)?;
        log::warn!(
            "renamed an earlier preserved snapshot  from={} to={}",
            self.newest.display(),
            target.display()
        );
        Ok(())
    }

    fn announce(&self, state: &str, causes: &[Cause]) {
        let file = self.current.display();
        let kept_as = self.newest.display();
        let fixes: Option<Vec<&str>> = causes.iter().map(|cause| cause.fix()).collect();
        match fixes {
            None => log::warn!("the last snapshot {state}  file={file} kept_as={kept_as}"),
            // A memory file would be newer, so the renamed snapshot would be ignored, and then overwritten.
            Some(fixes) => log::warn!(
                "the last snapshot {state}; to return to it, which undoes all later changes, stop larderd, {}, rename \
                 kept_as to file, delete any memory file (-e), and only then start again; otherwise delete kept_as  \
                 file={file} kept_as={kept_as}",
                fixes.join(", ")
            ),
        }
    }
}

/// `None` if nothing has this name.
fn file_size(path: &Path) -> Option<u64> {
    path.symlink_metadata().ok().map(|file| file.len())
}
