//! PID file (`-P`).

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::util::atomic_file;

/// Removed when dropped, unless it names another process by then.
#[derive(Debug)]
pub(super) struct PidFile {
    path: PathBuf,
}

impl PidFile {
    /// Replaces the file atomically, with a warning if the PID in it belongs to a running process.
    pub(super) fn write(path: &Path) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let other = running(&path);
        let text = format!("{}\n", std::process::id());
        atomic_file::replace(&path, text.as_bytes(), 0o644)?;
        if let Some(pid) = other {
            let path = path.display();
            log::warn!("replaced the PID file of a running process  file={path} pid={pid}");
        }
        Ok(Self { path })
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // The next process can start as soon as the ports are closed.
        if read_pid(&self.path).is_some_and(|pid| pid != std::process::id()) {
            return;
        }
        if let Err(error) = fs::remove_file(&self.path) {
            let path = self.path.display();
            log::warn!("cannot remove the PID file  file={path} error={error}");
        }
    }
}

fn read_pid(path: &Path) -> Option<u32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// PID in the file, if that process exists and is not this one.
fn running(path: &Path) -> Option<u32> {
    let pid = read_pid(path)?;
    let exists = Path::new("/proc").join(pid.to_string()).exists();
    (exists && pid != std::process::id()).then_some(pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_the_pid_and_is_removed_on_drop() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pid");
        fs::write(&path, "").unwrap();
        let file = PidFile::write(&path).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text, format!("{}\n", std::process::id()));
        drop(file);
        assert!(!path.exists());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_missing_directory_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        assert!(PidFile::write(&directory.path().join("no/pid")).is_err());
    }

    #[test]
    fn only_running_processes_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pid");
        for (text, expected) in [("1\n", Some(1)), ("4294967294", None), ("x", None)] {
            fs::write(&path, text).unwrap();
            assert_eq!(running(&path), expected, "{text}");
        }
    }
}
