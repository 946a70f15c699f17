//! Checks the settings against the memory file, without changing that file.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::file_system::is_in_memory;
use super::lock::lock_holder;
use super::warm_restart::{OTHER_HASH, read_layout, read_saved, refuses_other_hash};
use crate::config::Config;
use crate::server::Server;
use crate::start_error::StartError;
use crate::store::{StoreConfig, StoreMeta};
use crate::util::atomic_file::directory;

/// How `/proc` shows the memory file of `--keep-memory`.
const KEPT_MEMORY: &str = "/memfd:larder (deleted)";

impl Server {
    /// Returns why the next start would empty the memory file, or fails if that start would refuse it. Kept memory is
    /// found only in a running process that has read `config_file`, and that this user may inspect.
    pub(crate) fn check_kept_items(
        config: &Config,
        config_file: Option<&Path>,
    ) -> Result<Option<String>, StartError> {
        let mut store = config.store.clone();
        if let Some(lowered) = config.lowered_limit(store.memory_limit) {
            store.memory_limit = lowered.limit;
        }
        let found = match (&config.memory_file, config_file) {
            (Some(path), _) => named_layout(path, &store),
            (None, Some(config_file)) if config.keep_memory => Ok(kept_layout(config_file)),
            (None, _) => Ok(None),
        };
        let layout = match found {
            Ok(Some(layout)) => layout,
            Ok(None) => return Ok(None),
            Err(cause) => return Ok(Some(cause)),
        };
        // A running process has emptied its snapshot, and writes it again when it stops.
        let will_have_snapshot = || {
            config
                .snapshot_file
                .as_deref()
                .and_then(lock_holder)
                .is_some()
        };
        if let Some(path) = &config.memory_file
            && layout.has_other_hash()
            && refuses_other_hash(config)
            && !will_have_snapshot()
        {
            return Err(StartError::file("-e", path, OTHER_HASH));
        }
        Ok(layout
            .check_layout(&store)
            .err()
            .map(|cause| cause.to_string()))
    }

    /// Fails if the memory file would leave values on a disk in plain text, although there is a key. A path that cannot
    /// be examined is left to the code that opens it.
    pub(crate) fn check_memory_is_volatile(config: &Config) -> Result<(), StartError> {
        let (Some(path), Some(_)) = (&config.memory_file, &config.storage_key_file) else {
            return Ok(());
        };
        if is_in_memory(path)
            .or_else(|_| is_in_memory(&directory(path)))
            .unwrap_or(true)
        {
            return Ok(());
        }
        let cause = "ext-key-file does not encrypt a memory file, so it must not be on a disk or a DAX file system; \
                     to keep the items, stop larderd, move the file and its .meta file to a tmpfs, and set -e to the \
                     new path";
        Err(StartError::file("-e", path, cause))
    }
}

/// `None` if a start has nothing to lose: after a crash, or if the layout of a running process fits.
fn named_layout(path: &Path, store: &StoreConfig) -> Result<Option<StoreMeta>, String> {
    // Opening a named pipe would block.
    let Some(Ok(file)) = path.is_file().then(|| File::open(path)) else {
        return Ok(None);
    };
    if let Some(saved) = read_saved(path, &file, store)? {
        return Ok(Some(saved));
    }
    // Probing the lock can make a start at the same moment fail, so it is the last resort.
    let misfit = read_layout(&file).filter(|layout| layout.check_layout(store).is_err());
    Ok(misfit.filter(|_| lock_holder(path).is_some()))
}

fn kept_layout(config_file: &Path) -> Option<StoreMeta> {
    let config_file = config_file.metadata().ok()?;
    let processes = fs::read_dir("/proc")
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    let is_larderd = |process: &Path| {
        fs::read(process.join("comm")).is_ok_and(|name| name.starts_with(b"larder"))
    };
    processes
        .filter(|process| is_larderd(process) && names_file(process, &config_file))
        .find_map(|process| {
            let mut descriptors = fs::read_dir(process.join("fd"))
                .ok()?
                .flatten()
                .map(|entry| entry.path());
            let is_kept_memory = |target: PathBuf| target == Path::new(KEPT_MEMORY);
            let memory = descriptors.find(|link| fs::read_link(link).is_ok_and(is_kept_memory))?;
            read_layout(&File::open(memory).ok()?)
        })
}

/// Whether the process with this directory in `/proc` has the file as its `--config` or `LARDER_CONFIG`.
fn names_file(process: &Path, file: &fs::Metadata) -> bool {
    let arguments = fs::read(process.join("cmdline")).unwrap_or_default();
    let variables = || fs::read(process.join("environ")).unwrap_or_default();
    let path = value_after(&arguments, b"\0--config\0")
        .or_else(|| value_after(&arguments, b"\0--config="))
        .or_else(|| value_after(&[b"\0", &*variables()].concat(), b"\0LARDER_CONFIG="));
    path.is_some_and(|path| {
        // The process can have another root, as in a container.
        let found = match path.strip_prefix("/") {
            Ok(path) => process.join("root").join(path).metadata(),
            Err(_) => process.join("cwd").join(path).metadata(),
        };
        found.is_ok_and(|found| (found.dev(), found.ino()) == (file.dev(), file.ino()))
    })
}

/// The bytes between `name` and the next NUL.
fn value_after(words: &[u8], name: &[u8]) -> Option<PathBuf> {
    let rest = &words[memchr::memmem::find(words, name)? + name.len()..];
    let value = rest.split(|byte| *byte == 0).next()?;
    Some(OsStr::from_bytes(value).into())
}
