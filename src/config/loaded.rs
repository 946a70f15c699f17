//! The loaded configuration: the effective settings, and the source of each.

use std::ffi::OsStr;
use std::fmt;
use std::path::PathBuf;

use super::sysconfig::discarded::DiscardedOptions;
use super::{Config, flags};

#[derive(Clone, Debug)]
pub struct LoadedConfig {
    pub config: Config,
    pub warnings: Vec<String>,
    /// The parts of the configuration that will have no effect: words that only look like settings, each with where it
    /// was found, and settings that cannot work. `warnings` has a message for each of them.
    pub(crate) ignored: Vec<String>,
    pub(super) discarded: Vec<DiscardedOptions>,
    /// The source of each setting, indexed by its position in the settings table.
    pub(super) sources: Vec<SettingSource>,
    /// What the configuration file alone has set.
    pub(crate) file_settings: Vec<FileSetting>,
}

#[derive(Clone, Debug)]
pub(crate) struct FileSetting {
    /// The position in the settings table.
    index: usize,
    value: String,
    line: SettingSource,
}

impl LoadedConfig {
    pub fn source(&self, index: usize) -> &SettingSource {
        &self.sources[index]
    }

    pub fn is_given(&self, name: &str) -> bool {
        flags::by_name(name).is_some_and(|(index, _)| self.sources[index] != SettingSource::Default)
    }

    /// Must be called after the file has been applied, and before the other sources are.
    pub(super) fn record_file_settings(&mut self) {
        for (index, setting) in flags::all().enumerate() {
            if matches!(self.sources[index], SettingSource::File { .. }) {
                self.file_settings.push(FileSetting {
                    index,
                    value: (setting.show)(&self.config),
                    line: self.sources[index].clone(),
                });
            }
        }
    }

    /// Warns of each setting that the file has changed since it was `earlier`, if another source overrides the change.
    pub(crate) fn overridden_edits(&self, earlier: &[FileSetting]) -> Vec<String> {
        let warning = |FileSetting { index, value, line }: &FileSetting| {
            let setting = flags::all().nth(*index)?;
            let winner = &self.sources[*index];
            let is_overridden = winner != line && (setting.show)(&self.config) != *value;
            let is_edited = !earlier
                .iter()
                .any(|it| it.index == *index && it.value == *value);
            let name = setting.name;
            (is_overridden && is_edited).then(|| {
                format!("changed setting is overridden  name={name} line={line} by={winner}")
            })
        };
        self.file_settings.iter().filter_map(warning).collect()
    }

    /// Returns whether the setting comes from one of memcached's own files: `memcached.conf`, `memcached_NAME.conf` or
    /// `sysconfig/memcached`.
    pub(super) fn is_from_memcached_file(&self, name: &str) -> bool {
        let source = flags::by_name(name).map(|(index, _)| &self.sources[index]);
        let Some(SettingSource::File { path, .. }) = source else {
            return false;
        };
        let file = path.file_name().map(OsStr::to_string_lossy);
        file.is_some_and(|file| {
            matches!(&*file, "memcached" | "memcached.conf") || file.starts_with("memcached_")
        })
    }
}

/// Source of a value, lowest priority first.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SettingSource {
    Default,
    File { path: PathBuf, line: usize },
    Environment(String),
    CommandLine,
}

impl SettingSource {
    pub(super) fn rank(&self) -> u8 {
        match self {
            Self::Default => 0,
            Self::File { .. } => 1,
            Self::Environment(_) => 2,
            Self::CommandLine => 3,
        }
    }
}

impl fmt::Display for SettingSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::CommandLine => f.write_str("command line"),
        }
    }
}
