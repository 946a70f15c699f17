//! Variables in a configuration file, as in memcached's `/etc/sysconfig/memcached` on RPM-based systems.
//!
//! memcached's unit loads that file with `EnvironmentFile=` and builds a command line from it:
//!
//! ```text
//! Red Hat   memcached -p ${PORT} -u ${USER} -m ${CACHESIZE} -c ${MAXCONN} $OPTIONS
//! SUSE      memcached -u $MEMCACHED_USER $MEMCACHED_PARAMS
//! ```
//!
//! So only the last assignment of a variable counts, and the options override the other variables wherever they are in
//! the file. A file can mix assignments with larderd's own lines, because operators copy it and append to it.
//!
//! Start reading at `entries`. `syntax.rs` handles quoting and escapes, and `discarded.rs` guards against a second
//! `OPTIONS` line that turns security off.

pub(super) mod discarded;
mod syntax;

use std::collections::HashMap;

use super::flags::{self, SettingKind};
use super::foreign_options;
use crate::util::text_file;
use syntax::AssignedValue;

/// Variables that hold a single setting, each with the name of that setting.
const SETTING_VARIABLES: [(&str, &str); 5] = [
    ("PORT", "port"),
    ("USER", "user"),
    ("MEMCACHED_USER", "user"),
    ("MAXCONN", "conn-limit"),
    ("CACHESIZE", "memory-limit"),
];

/// Variables that hold a command line.
const ARGUMENT_VARIABLES: [&str; 2] = ["OPTIONS", "MEMCACHED_PARAMS"];

/// Variables for init scripts and libraries, which larderd ignores. Ignoring Cyrus SASL's `SASL_CONF_PATH` is safe,
/// because `-S` fails if no users are configured.
const SCRIPT_VARIABLES: [&str; 7] = [
    "MEMCACHED_GROUP",
    "LOGFILE",
    "PIDFILE",
    "SASL_CONF_PATH",
    "LANG",
    "LC_ALL",
    "TZ",
];

/// An entry of a configuration file, with the number of its first line.
pub(super) type NumberedEntry<'t> = (usize, FileEntry<'t>);

#[derive(Debug)]
pub(super) enum FileEntry<'t> {
    /// A line in larderd's own format, or in that of Debian's memcached.conf.
    Line(&'t str),
    /// A variable that holds the setting with this name.
    Setting(&'static str, String),
    /// A variable that holds a command line.
    Arguments(&'t str, Vec<String>),
    /// A command line that has no effect, because its variable is assigned again in line `last_line`.
    Discarded {
        name: &'t str,
        words: Vec<String>,
        last_line: usize,
    },
    /// A variable that is known not to configure the cache.
    ScriptVariable(&'t str),
    /// A variable that is read neither by memcached nor by any distribution's systemd unit.
    UnknownVariable(&'t str),
    /// A variable that larderd cannot honour, and the reason.
    Refused(&'t str, String),
    /// A line that cannot be decoded, and the reason.
    Unreadable(&'static str),
}

/// Splits a configuration file into its entries, in the order in which they must be applied.
pub(super) fn entries(text: &[u8]) -> Vec<NumberedEntry<'_>> {
    let mut entries = Vec::new();
    let mut assignments = Vec::new();
    let mut lines = (1..).zip(text.split(|&byte| byte == b'\n').map(line_text));
    while let Some((number, line)) = lines.next() {
        let line = match line {
            Ok(line) => line,
            Err(reason) => {
                entries.push((number, FileEntry::Unreadable(reason)));
                continue;
            }
        };
        let Some((name, first)) = syntax::split_assignment(line) else {
            entries.push((number, other_line(line)));
            continue;
        };
        let next_line = || {
            let (number, line) = lines.next()?;
            Some(line.unwrap_or_else(|reason| {
                entries.push((number, FileEntry::Unreadable(reason)));
                ""
            }))
        };
        match syntax::read_value(first, next_line) {
            Some(value) => assignments.push((number, name, value)),
            None => {
                let reason = "the closing quote is missing".to_owned();
                entries.push((number, FileEntry::Refused(name, reason)));
            }
        }
    }
    let mut last_assignments = HashMap::new();
    for &(number, name, ref value) in assignments.iter().rev() {
        let text = value.text.trim();
        let (last_line, last_text) = *last_assignments.entry(name).or_insert((number, text));
        if text.is_empty() {
            continue;
        }
        if number == last_line {
            entries.push((number, variable(name, value)));
        } else if ARGUMENT_VARIABLES.contains(&name) && text != last_text {
            let words = syntax::split_arguments(text);
            let entry = FileEntry::Discarded {
                name,
                words,
                last_line,
            };
            entries.push((number, entry));
        }
    }
    entries.sort_by_key(|(number, _)| *number);
    refuse_second_command_line(&mut entries);
    move_command_line_after_settings(&mut entries);
    entries
}

/// Returns a line as text. Bytes that are not UTF-8 are allowed only in a comment, which then ends at the first one.
fn line_text(line: &[u8]) -> Result<&str, &'static str> {
    let text = line.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    if text.len() == line.len() || comment_start(text).is_some() {
        Ok(text)
    } else {
        Err(text_file::NOT_UTF_8)
    }
}

/// Returns the position of the comment in a line: the first `#` at the start of the line or after whitespace.
pub(super) fn comment_start(line: &str) -> Option<usize> {
    let mut marks = line.match_indices('#').map(|(at, _)| at);
    marks.find(|at| {
        line[..*at]
            .chars()
            .next_back()
            .is_none_or(char::is_whitespace)
    })
}

fn other_line(line: &str) -> FileEntry<'_> {
    let line = line.trim_start();
    if line.starts_with(';') {
        return FileEntry::Line("");
    }
    let exported = line.strip_prefix("export ");
    match exported.and_then(syntax::split_assignment) {
        Some((name, _)) => {
            let reason = "systemd ignores a line with `export`, but a shell does not; remove the word or the line";
            FileEntry::Refused(name, reason.to_owned())
        }
        None => FileEntry::Line(line),
    }
}

/// Interprets the last assignment of a variable.
fn variable<'t>(name: &'t str, value: &AssignedValue) -> FileEntry<'t> {
    let text = value.text.trim();
    let (entry, used_text) = if ARGUMENT_VARIABLES.contains(&name) {
        let arguments = syntax::split_arguments(text);
        let used = arguments.iter().take_while(|word| !is_redirection(word));
        let used_text = used.cloned().collect::<Vec<_>>().join(" ");
        (FileEntry::Arguments(name, arguments), used_text)
    } else if let Some(setting) = setting_of(name) {
        let entry = FileEntry::Setting(setting, text.to_owned());
        (entry, text.to_owned())
    } else {
        return other_variable(name, text);
    };
    let mut expansions = value.expansions.iter();
    match expansions.find(|expansion| used_text.contains(*expansion)) {
        Some(expansion) => {
            let reason = format!("{expansion} is not expanded; replace it with its value");
            FileEntry::Refused(name, reason)
        }
        None => entry,
    }
}

/// Returns the name of the setting that a variable controls. This covers the variables that the systemd unit puts on
/// the command line, and those that memcached reads from its environment.
fn setting_of(variable: &str) -> Option<&'static str> {
    if let Some((_, setting)) = SETTING_VARIABLES.iter().find(|(own, _)| *own == variable) {
        return Some(setting);
    }
    let setting = flags::all()
        .find(|setting| matches!(setting.kind, SettingKind::Environment(own) if own == variable));
    setting.map(|setting| setting.name)
}

/// Classifies a variable that larderd does not read. A customised systemd unit or script may have passed it to
/// memcached as an option, so the variable is refused if its name or value looks like a setting.
fn other_variable<'t>(name: &'t str, value: &str) -> FileEntry<'t> {
    if SCRIPT_VARIABLES.contains(&name) {
        return FileEntry::ScriptVariable(name);
    }
    let bare = name.strip_prefix("MEMCACHED_");
    let bare = bare
        .or_else(|| name.strip_prefix("LARDER_"))
        .unwrap_or(name);
    let bare = bare.to_lowercase().replace('_', "-");
    let option = flags::by_name(&bare).map(|(_, setting)| setting.name);
    let option = option.or_else(|| foreign_options::find(&bare));
    let may_restrict_access = foreign_options::restricts_access(&bare) || bare.contains("sock");
    let fix = match option {
        Some(option) => format!("use --{option} in OPTIONS"),
        None if may_restrict_access || value.starts_with('-') => {
            "move its setting to OPTIONS".to_owned()
        }
        None => return FileEntry::UnknownVariable(name),
    };
    let reason = format!("larderd does not read this variable; {fix}, or remove the line");
    FileEntry::Refused(name, reason)
}

/// Rejects a file in which `OPTIONS` and `MEMCACHED_PARAMS` differ. A unit reads either Red Hat's variable or SUSE's,
/// and the file does not show which.
fn refuse_second_command_line(entries: &mut [NumberedEntry<'_>]) {
    let mut first = None;
    for (_, entry) in entries {
        let FileEntry::Arguments(name, arguments) = entry else {
            continue;
        };
        let (first_name, first_arguments) = first.get_or_insert((*name, arguments.clone()));
        if first_arguments != arguments {
            let reason = format!(
                "{first_name} is set too, but memcached's unit reads only one of them; remove the other"
            );
            *entry = FileEntry::Refused(name, reason);
        }
    }
}

fn move_command_line_after_settings(entries: &mut [NumberedEntry<'_>]) {
    let is_command_line =
        |(_, entry): &NumberedEntry<'_>| matches!(entry, FileEntry::Arguments(..));
    let is_setting = |(_, entry): &NumberedEntry<'_>| matches!(entry, FileEntry::Setting(..));
    if let Some(command_line) = entries.iter().rposition(is_command_line)
        && let Some(last_setting) = entries.iter().rposition(is_setting)
        && command_line < last_setting
    {
        entries[command_line..=last_setting].rotate_left(1);
    }
}

/// Returns whether a word is a shell redirection such as `>>` or `2>&1`, which systemd passes on as an argument.
pub(super) fn is_redirection(word: &str) -> bool {
    let word = word.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == '&');
    word.starts_with(['>', '<', '|'])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::text_file::NOT_UTF_8;

    #[test]
    fn comments_may_have_any_bytes_and_other_text_may_not() {
        assert_eq!(line_text(b""), Ok(""));
        assert_eq!(
            line_text("-m 128 # gr\u{f6}\u{df}e".as_bytes()),
            Ok("-m 128 # gr\u{f6}\u{df}e")
        );
        assert_eq!(line_text(b"# f\xfcr Sitzungen"), Ok("# f"));
        assert_eq!(line_text(b"-m 128 # gr\xf6\xdfe"), Ok("-m 128 # gr"));
        assert_eq!(line_text(b"-s /run/f\xfcr # socket"), Err(NOT_UTF_8));
        assert_eq!(line_text(b"-s /run/a#f\xfcr"), Err(NOT_UTF_8));
    }
}
