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
//! Startup preserves the snapshot with a hard link. It thus remains FILE too, and a start after a crash can load it. If
//! the link fails, the snapshot is renamed when the next one replaces it. Only then does the log promise it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::util::atomic_file;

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

/// The state of the snapshot that startup has found.
#[derive(Clone, Debug, Default)]
enum State {
    #[default]
    Unneeded,
    /// It could not be linked, so FILE is its only name.
    Pending(Vec<Cause>),
    Preserved,
}

pub(super) struct PreservedSnapshots {
    current: PathBuf,
    newest: PathBuf,
    first: PathBuf,
    largest: PathBuf,
    state: Mutex<State>,
}

impl PreservedSnapshots {
    pub(super) fn beside(current: &Path) -> Self {
        let with_suffix = |suffix: &str| {
            let mut name = current.file_name().unwrap_or_default().to_owned();
            name.push(suffix);
            current.with_file_name(name)
        };
        Self {
            current: current.to_owned(),
            newest: with_suffix(".not-loaded"),
            first: with_suffix(".not-loaded.1"),
            largest: with_suffix(".not-loaded.2"),
            state: Mutex::default(),
        }
    }

    /// Preserves the snapshot that startup has found.
    pub(super) fn add(&self, causes: Vec<Cause>) {
        let state = match self.name_current(|from, to| fs::hard_link(from, to)) {
            Ok(()) => {
                self.announce(&causes);
                State::Preserved
            }
            Err(error) => {
                log::warn!(
                    "cannot keep the last snapshot yet; copy it before the next one replaces it  file={} error={error}",
                    self.current.display()
                );
                State::Pending(causes)
            }
        };
        *self.state.lock() = state;
    }

    /// Removes the link that a crashed process has made to a snapshot which has now been loaded after all.
    pub(super) fn release_current(&self) {
        if self.is_current_linked() && atomic_file::remove(&self.newest).is_ok() {
            let file = self.newest.display();
            log::info!("the preserved snapshot is loaded, removed its second name  file={file}");
        }
    }

    /// Must be called before FILE is replaced or removed.
    pub(super) fn before_replacement(&self) {
        let State::Pending(causes) = self.state.lock().clone() else {
            return;
        };
        // Prefer a hard link, so that the snapshot never disappears. Not all file systems support one.
        let link_or_rename =
            |from: &Path, to: &Path| fs::hard_link(from, to).or_else(|_| fs::rename(from, to));
        let state = match self.name_current(link_or_rename) {
            Ok(()) => {
                self.announce(&causes);
                State::Preserved
            }
            Err(error) => {
                let file = self.current.display();
                log::warn!("cannot keep the last snapshot  file={file} error={error}");
                State::Unneeded
            }
        };
        *self.state.lock() = state;
    }

    /// Whether FILE is a snapshot that must outlast this process.
    pub(super) fn is_current_needed(&self) -> bool {
        match *self.state.lock() {
            State::Unneeded => false,
            State::Pending(_) => true,
            // A later snapshot may have replaced FILE, or the operator may have deleted the link.
            State::Preserved => self.is_current_linked(),
        }
    }

    /// Removes one preserved snapshot to free disk space, the newest last. Fails if there is none but FILE itself.
    pub(super) fn remove_one(&self) -> io::Result<()> {
        let mut paths = vec![&self.largest, &self.first];
        if !(self.is_current_needed() && self.is_current_linked()) {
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
            .filter(|size| *size > 0)
            .collect()
    }

    pub(super) fn is_current_linked(&self) -> bool {
        let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
        identity(&self.current).is_some_and(|current| identity(&self.newest) == Some(current))
    }

    /// Gives FILE the name of the newest preserved snapshot, by calling `name` with both paths.
    fn name_current(&self, name: impl Fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
        // In a crash loop, each start finds the same snapshot, which must not displace the others.
        if self.is_current_linked() {
            return Ok(());
        }
        self.vacate_newest()?;
        name(&self.current, &self.newest)?;
        // Without the sync, a power failure could give the name back to an older snapshot.
        let _ = File::open(atomic_file::directory(&self.newest)).and_then(|it| it.sync_all());
        Ok(())
    }

    fn vacate_newest(&self) -> io::Result<()> {
        let Some(size) = file_size(&self.newest) else {
            return Ok(());
        };
        // A failed shutdown may have emptied it.
        if size == 0 {
            return fs::remove_file(&self.newest);
        }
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

    fn announce(&self, causes: &[Cause]) {
        let file = self.current.display();
        let kept_as = self.newest.display();
        let fixes: Option<Vec<&str>> = causes.iter().map(|cause| cause.fix()).collect();
        match fixes {
            None => log::warn!("the last snapshot is kept  file={file} kept_as={kept_as}"),
            // A memory file would be newer, so the renamed snapshot would be ignored, and then overwritten.
            Some(fixes) => log::warn!(
                "the last snapshot is kept; to return to it, which undoes all later changes, stop larderd, {}, rename \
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
