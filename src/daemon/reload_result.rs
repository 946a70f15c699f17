//! The file through which `systemctl reload` learns the result of a reload.
//!
//! The packaged units empty the file, send SIGHUP, and wait for a line. A second process could not check the settings
//! instead, because it may not see the same files, as with `LoadCredential=`. The name has the unit's invocation ID, so
//! the file of an earlier process is never taken for that of a process which could not create its own.

use std::fs::{self, File};
use std::io::Write;

const PREFIX: &str = "reload.";

/// The file stays open, because the daemon may give up the right to open files.
pub(super) struct ReloadResult(Option<File>);

impl ReloadResult {
    /// Without a runtime directory from systemd, results are only logged.
    pub(super) fn create() -> Self {
        Self(create_file())
    }

    pub(super) fn report(&mut self, has_succeeded: bool) {
        let line = if has_succeeded { "ok\n" } else { "failed\n" };
        if let Some(Err(error)) = self.0.as_mut().map(|file| file.write_all(line.as_bytes())) {
            log::error!("cannot report the result of the reload: {error}");
        }
    }
}

fn create_file() -> Option<File> {
    // A drop-in can add further directories.
    let directory = std::env::split_paths(&std::env::var_os("RUNTIME_DIRECTORY")?).next()?;
    let invocation = std::env::var("INVOCATION_ID").ok()?;
    for entry in fs::read_dir(&directory).ok()?.flatten() {
        let name = entry.file_name();
        let id = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        if id.is_some_and(|id| id.len() == 32 && id.bytes().all(|it| it.is_ascii_hexdigit())) {
            // A file that remains is harmless.
            let _ = fs::remove_file(entry.path());
        }
    }
    let path = directory.join(format!("{PREFIX}{invocation}"));
    File::options()
        .append(true)
        .create_new(true)
        .open(path)
        .ok()
}
