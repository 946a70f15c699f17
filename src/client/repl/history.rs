//! Command history of the prompt, stored one command per line in a file that only its owner can read.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The history is trimmed to this many lines when the prompt opens.
pub(crate) const HISTORY_COUNT_MAX: usize = 1000;

/// Lines longer than this many bytes are not stored, because they contain large values.
const LINE_SIZE_MAX: usize = 1024;

/// Lines that contain this word are not stored.
const PRIVATE_WORD: &str = "passw";

pub(crate) struct PromptHistory {
    path: PathBuf,
}

impl PromptHistory {
    /// Locates the history at `$XDG_STATE_HOME/larder/history`, by default under `~/.local/state`. Returns `None` if
    /// there is no home directory.
    pub(crate) fn of_user() -> Option<Self> {
        let directory = |name: &str| {
            let directory = PathBuf::from(std::env::var_os(name)?);
            directory.is_absolute().then_some(directory)
        };
        let state =
            directory("XDG_STATE_HOME").or_else(|| Some(directory("HOME")?.join(".local/state")));
        state.map(|state| Self {
            path: state.join("larder/history"),
        })
    }

    /// Returns the last lines, and removes older ones from the file.
    pub(crate) fn load(&self) -> io::Result<Vec<String>> {
        let text = match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => String::from_utf8_lossy(&other?).into_owned(),
        };
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        if lines.len() > HISTORY_COUNT_MAX {
            lines.drain(..lines.len() - HISTORY_COUNT_MAX);
            let mut file = open(OpenOptions::new().write(true).truncate(true), &self.path)?;
            file.write_all(format!("{}\n", lines.join("\n")).as_bytes())?;
        }
        Ok(lines)
    }

    /// Appends a line, unless it is too long, starts with a space, or may contain a password.
    pub(crate) fn add(&self, line: &str) -> io::Result<()> {
        let is_private = line.to_ascii_lowercase().contains(PRIVATE_WORD);
        if is_private || line.starts_with(' ') || line.len() > LINE_SIZE_MAX {
            return Ok(());
        }
        if let Some(directory) = self.path.parent() {
            let mut builder = DirBuilder::new();
            builder.recursive(true).mode(0o700).create(directory)?;
        }
        let mut file = open(OpenOptions::new().append(true).create(true), &self.path)?;
        file.write_all(format!("{line}\n").as_bytes())
    }
}

/// Opens the file and restricts it to its owner, even if it already existed with another mode.
fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let file = options.mode(0o600).open(path)?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_and_old_lines_are_not_kept() {
        let directory = tempfile::tempdir().unwrap();
        let history = PromptHistory {
            path: directory.path().join("larder/history"),
        };
        assert!(history.load().unwrap().is_empty());
        for number in 0..=HISTORY_COUNT_MAX {
            history.add(&format!("get key:{number}")).unwrap();
        }
        let long = "x".repeat(LINE_SIZE_MAX + 1);
        for line in ["set a:Password b", " get a", &long] {
            history.add(line).unwrap();
        }
        for _ in 0..2 {
            let lines = history.load().unwrap();
            assert_eq!(lines.len(), HISTORY_COUNT_MAX);
            assert_eq!(lines[0], "get key:1");
            assert_eq!(lines[HISTORY_COUNT_MAX - 1], "get key:1000");
        }
        let mode = fs::metadata(&history.path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
