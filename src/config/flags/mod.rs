//! The table of all settings, with one row per setting.
//!
//! The parsers for command line, environment and configuration file are generated from these rows, as are the help, the
//! man page, `--print-config` and `stats settings`. Start reading at `Setting`, which describes a row. The other files
//! in this directory hold the rows by topic; `compatibility.rs` has the memcached options that are accepted but
//! ignored, and `cost.rs` says what changing a setting costs.

/// The `copy` of a row whose `apply` writes these fields.
macro_rules! copy {
    ($($($field:ident).+),+) => {
        Some(|from, to| {
            $(to.$($field).+.clone_from(&from.$($field).+);)+
        })
    };
}

/// Builds the row for one field of [`Config`] from the value's placeholder in the help, a parser and a formatter.
macro_rules! field {
    ($value:literal, $($field:ident).+, |$text:ident| $read:expr, |$content:ident| $show:expr) => {
        Setting {
            kind: $crate::config::flags::SettingKind::Value($value),
            apply: |config, $text| {
                config.$($field).+ = $read;
                Ok(())
            },
            show: |config| {
                let $content = &config.$($field).+;
                $show
            },
            copy: copy!($($field).+),
            ..$crate::config::flags::ROW
        }
    };
}

macro_rules! integer {
    ("SECONDS", $($field:ident).+, $range:expr) => {
        field!("SECONDS", $($field).+, |text| value::seconds(text, $range)?, |number| number.to_string())
    };
    ($value:literal, $($field:ident).+, $range:expr) => {
        field!($value, $($field).+, |text| value::integer(text, $range)?, |number| number.to_string())
    };
}

/// Decimal number in `($above, $up_to]`.
macro_rules! decimal {
    ($value:literal, $($field:ident).+, $above:expr, $up_to:expr) => {
        field!($value, $($field).+, |text| value::decimal(text, $above, $up_to)?, |number| number.to_string())
    };
}

macro_rules! choice {
    ($value:literal, $($field:ident).+, $type:ident) => {
        Setting {
            choices: || $type::ALL.map($type::name).to_vec(),
            ..field!($value, $($field).+, |text| value::choice(&$type::ALL, $type::name, text)?, |choice| choice.name().to_owned())
        }
    };
}

/// A size option in kilobytes, stored in bytes.
macro_rules! kilobytes {
    ($($field:ident).+) => {
        field!("KILOBYTES", $($field).+,
            |text| value::bytes_in(text, 1 << 10, 0..=u32::MAX, "kilobytes, below 4194304")?,
            |size| (size >> 10).to_string())
    };
}

/// Optional path or text.
macro_rules! text {
    ($value:literal, $($field:ident).+) => {
        field!($value, $($field).+, |text| Some(value::text(text)?.into()), |text| value::show_text(text.as_ref()))
    };
}

/// Switch without a value on the command line; yes or no in the environment and the file.
macro_rules! switch {
    ($($field:ident).+) => {
        Setting {
            kind: $crate::config::flags::SettingKind::Switch,
            ..field!("", $($field).+, |text| value::parse_bool(text)?, |is_on| value::format_bool(*is_on))
        }
    };
}

/// Switch that sets a field to false.
macro_rules! off_switch {
    ($($field:ident).+) => {
        Setting {
            kind: $crate::config::flags::SettingKind::Switch,
            ..field!("", $($field).+, |text| !value::parse_bool(text)?, |is_on| value::format_bool(!is_on))
        }
    };
}

macro_rules! toggle {
    ($($field:ident).+) => {
        Setting { kind: $crate::config::flags::SettingKind::Toggle, ..switch!($($field).+) }
    };
}

/// A `stats settings` line that shows the raw field, such as bytes, instead of converting it to the option's unit.
macro_rules! stat_raw {
    ($key:literal, $($field:ident).+) => {
        $crate::config::flags::stat_as($key, |config| config.$($field).+.to_string())
    };
}

mod cluster;
mod compatibility;
pub(crate) mod cost;
mod flash;
mod memory;
mod network;
mod process;
pub(crate) mod silence;
mod tls;

use std::borrow::Cow;

use super::Config;
use super::value::Result;

/// Maximum of settings that memcached stores in an `int`.
const INT_MAX: u32 = i32::MAX.unsigned_abs();

pub struct Setting {
    /// Long name: `--NAME` on the command line, `NAME VALUE` in the file, `LARDER_NAME` in the environment.
    pub name: &'static str,
    /// The short option, as in memcached.
    pub short: Option<char>,
    /// memcached's name under `-o`.
    pub extended: Option<&'static str>,
    pub kind: SettingKind,
    pub help: &'static str,
    pub apply: fn(&mut Config, &str) -> Result<()>,
    /// Formats the current value in the form that `apply` accepts. Returns an empty string if the setting is unset.
    pub show: fn(&Config) -> String,
    /// Copies the value from the first `Config` to the second. A reloadable setting needs it.
    copy: Option<fn(&Config, &mut Config)>,
    /// Text for a default that depends on the machine or on other settings.
    pub default: Option<&'static str>,
    pub reload: Reloading,
    /// The setting decides who can connect, and only a restart applies it. While its change is pending, so are those
    /// of the [`Reloading::WithTls`] settings, which were written for its new value.
    pub(crate) controls_access: bool,
    /// Overrides the line in `stats settings`. By default, its key is the `-o` name and its value comes from `show`.
    pub stat: Option<Stat>,
    /// The allowed values, if the setting is an enumeration.
    pub choices: fn() -> Vec<&'static str>,
    /// Empties a setting that holds a list. This lets the command line, for example, replace the entries from the
    /// configuration file instead of adding to them.
    pub clear: Option<fn(&mut Config)>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SettingKind {
    /// Requires a value. The string is its placeholder in the help.
    Value(&'static str),
    /// Takes an optional value. The strings are its placeholder in the help, and the value to use if it is omitted.
    Optional(&'static str, &'static str),
    /// No value on the command line; yes or no in the environment and the file.
    Switch,
    /// Takes `yes` or `no`. Without a value, the option means `yes`. Under `-o` the prefix `no_` means no.
    Toggle,
    /// Counted: `-vv` is 2.
    Count,
    /// Can only be set through the environment variable with this name.
    Environment(&'static str),
}

/// What a reload does with a changed value. Unless it applies the value, the reload fails.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Reloading {
    /// Any valid value is applied.
    Always,
    /// The running server can refuse a value, so the setting has a step of its own in `daemon/reload`. If that fails,
    /// the setting keeps its configured value, and the next reload tries again.
    InOwnStep,
    /// These settings are applied together or not at all, in `daemon/reload/tls.rs`.
    WithTls,
    NeedsRestart,
    /// The setting determines how items are laid out in memory, so a warm restart cannot change it.
    NeedsColdRestart,
    /// The nodes of a pair cannot replicate while they differ in the setting.
    NeedsRestartOfPeers,
}

#[derive(Clone, Copy)]
pub struct Stat {
    pub key: &'static str,
    /// The value to report if `show` returns an empty string.
    absent: &'static str,
    /// Formatter where memcached's form differs from `show`.
    value: Option<fn(&Config) -> String>,
}

/// All settings, grouped by their heading in the help and the documentation.
pub const GROUPS: [(&str, &[Setting]); 10] = [
    ("Network", network::ROWS),
    ("TLS", tls::ROWS),
    ("Clusters and replication", cluster::ROWS),
    ("Memory and persistence", memory::MEMORY),
    ("Eviction and expiry", memory::EVICTION),
    ("Flash tier", flash::ROWS),
    ("Commands and authentication", process::COMMANDS),
    ("Admin listener", process::ADMIN),
    ("Process", process::PROCESS),
    ("Ignored memcached options", compatibility::ROWS),
];

/// Settings that have been renamed, each with its former name. That name works wherever the current one does.
const FORMER_NAMES: [(&str, &str); 5] = [
    ("replication-user", "copies-user"),
    ("replication-password-file", "copies-password-file"),
    ("replication-ca", "copies-ca"),
    ("replication-cert", "copies-cert"),
    ("replication-key", "copies-key"),
];

const ROW: Setting = Setting {
    name: "",
    short: None,
    extended: None,
    kind: SettingKind::Switch,
    help: "",
    apply: |_, _| Ok(()),
    show: |_| String::new(),
    copy: None,
    default: None,
    reload: Reloading::NeedsRestart,
    controls_access: false,
    stat: None,
    choices: Vec::new,
    clear: None,
};

impl Setting {
    pub fn environment(&self) -> String {
        match self.kind {
            SettingKind::Environment(name) => name.to_owned(),
            // `LARDER_TLS` belongs to the client.
            _ if self.name == "tls" => variable_of("tls-mode"),
            _ => variable_of(self.name),
        }
    }

    pub(crate) fn former_name(&self) -> Option<&'static str> {
        let row = FORMER_NAMES.iter().find(|(name, _)| *name == self.name);
        row.map(|(_, former)| *former)
    }

    /// The environment variables of this setting. If several are set, the last one applies.
    pub(super) fn variables(&self) -> impl Iterator<Item = String> {
        let former = self.former_name().map(variable_of);
        former.into_iter().chain([self.environment()])
    }

    /// Whether SIGHUP can apply a new value without a restart.
    pub fn is_reloadable(&self) -> bool {
        self.change_cost() == cost::ChangeCost::Reload
    }

    /// Gives a reloadable setting the value that it has in `from`.
    pub(crate) fn copy_value(&self, from: &Config, to: &mut Config) {
        self.copy.expect("a reloadable setting has `copy`")(from, to);
    }

    /// The value that is implied when the option is given without a value.
    pub fn implied(&self) -> Option<&'static str> {
        match self.kind {
            SettingKind::Switch | SettingKind::Toggle => Some("yes"),
            SettingKind::Count => Some("1"),
            SettingKind::Optional(_, missing) => Some(missing),
            SettingKind::Value(_) | SettingKind::Environment(_) => None,
        }
    }

    /// The default value as shown in the help; empty if there is none.
    pub fn default_text(&self) -> String {
        self.default
            .map_or_else(|| (self.show)(&Config::default()), str::to_owned)
    }

    /// The setting's line in `stats settings`, if it has one.
    pub(super) fn stat_line(&self) -> Option<Stat> {
        self.stat.or_else(|| stat(self.extended?))
    }

    /// The value of that line.
    pub(super) fn stat_value(&self, config: &Config) -> Option<Cow<'static, str>> {
        let stat = self.stat_line()?;
        let text = stat.value.unwrap_or(self.show)(config);
        Some(if text.is_empty() {
            stat.absent.into()
        } else {
            text.into()
        })
    }

    /// All names of the option, for messages.
    pub fn title(&self) -> String {
        match (self.short, self.extended) {
            (Some(short), _) => format!("-{short} (--{})", self.name),
            (None, Some(extended)) => format!("-o {extended} (--{})", self.name),
            (None, None) => match self.kind {
                SettingKind::Environment(name) => name.to_owned(),
                _ => format!("--{}", self.name),
            },
        }
    }
}

fn variable_of(name: &str) -> String {
    format!("LARDER_{}", name.to_uppercase().replace('-', "_"))
}

const fn stat(key: &'static str) -> Option<Stat> {
    stat_or(key, "")
}

const fn stat_or(key: &'static str, absent: &'static str) -> Option<Stat> {
    let value = None;
    Some(Stat { key, absent, value })
}

const fn stat_as(key: &'static str, value: fn(&Config) -> String) -> Option<Stat> {
    let absent = "";
    let value = Some(value);
    Some(Stat { key, absent, value })
}

/// All settings. The position in this order is the index of a setting.
pub fn all() -> impl Iterator<Item = &'static Setting> {
    GROUPS.into_iter().flat_map(|(_, rows)| rows)
}

/// The settings that have different values in `old` and `new`.
pub(crate) fn differing(old: &Config, new: &Config) -> impl Iterator<Item = &'static Setting> {
    all().filter(|setting| (setting.show)(old) != (setting.show)(new))
}

pub fn by_name(name: &str) -> Option<(usize, &'static Setting)> {
    let is_named = |setting: &Setting| setting.name == name || setting.former_name() == Some(name);
    all().enumerate().find(|(_, setting)| is_named(setting))
}

pub fn by_extended(name: &str) -> Option<(usize, &'static Setting)> {
    all()
        .enumerate()
        .find(|(_, setting)| setting.extended == Some(name))
}

/// A `-o` name that sets several settings at once.
pub struct Preset {
    pub name: &'static str,
    pub values: &'static [(&'static str, &'static str)],
    pub meaning: &'static str,
}

pub const PRESETS: &[Preset] = &[
    Preset {
        name: "modern",
        values: &[],
        meaning: "Has no effect, because these are the defaults.",
    },
    Preset {
        name: "no_modern",
        values: &[
            ("slab-chunk-max", "1024"),
            ("slab-reassign", "no"),
            ("slab-automove", "0"),
            ("maxconns-fast", "no"),
            ("hash-algorithm", "jenkins"),
            ("lru-crawler", "no"),
            ("lru-maintainer", "no"),
        ],
        meaning: "Defaults of memcached 1.4: no page moves, one LRU queue, no LRU crawler.",
    },
    Preset {
        name: "no_chunked_items",
        values: &[("slab-chunk-max", "1024")],
        meaning: "Slab classes up to 1 MB.",
    },
    Preset {
        name: "no_slab_automove",
        values: &[("slab-automove", "0")],
        meaning: "No automatic page moves.",
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reloadable_setting_can_be_copied() {
        for setting in all().filter(|setting| setting.is_reloadable()) {
            assert!(setting.copy.is_some(), "{}", setting.name);
        }
    }

    #[test]
    fn no_ignored_option_needs_a_restart() {
        for setting in compatibility::ROWS.iter().filter(|it| it.copy.is_some()) {
            assert_eq!(setting.reload, Reloading::Always, "{}", setting.name);
        }
    }

    #[test]
    fn changes_are_divided_by_whether_they_need_a_restart() {
        let old = Config::default();
        let mut new = old.clone();
        new.verbosity = 2;
        new.tcp_port = 5;
        new.store.memory_limit = 128 << 20;
        let changes = differing(&old, &new).map(|it| (it.name, it.is_reloadable()));
        assert_eq!(
            changes.collect::<Vec<_>>(),
            [("port", false), ("memory-limit", true), ("verbose", true)]
        );
        assert_eq!(differing(&old, &old).count(), 0);
    }
}
