//! `larder get`, `set` and the other commands for single items; `flush` for all items.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;

use clap::Args;
use serde_json::json;

use crate::client::connection::requests::FetchedItem;
use crate::client::connection::server_clock::unix_now;
use crate::client::key::{Key, Prefix, is_nameable, shown, with_bytes};
use crate::client::{CliContext, ClientConnection, ClientError, ClientResult};
use crate::protocol::client::StorageCommand;
use crate::report::units::parse_duration;
use crate::time::RELATIVE_EXPIRY_MAX_S;

#[derive(Args)]
pub(crate) struct ItemKeys {
    /// 1 to 250 bytes without spaces, or base64:TEXT for any bytes
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<Key>,
}

#[derive(Args)]
pub(crate) struct NewValue {
    /// 1 to 250 bytes without spaces, or base64:TEXT for any bytes
    key: Key,
    /// The value; - reads it from standard input
    #[arg(allow_hyphen_values = true)]
    value: OsString,
}

#[derive(Args)]
pub(crate) struct NewItem {
    #[command(flatten)]
    value: NewValue,
    /// Time to live, such as 60 or 1h, or an absolute Unix time; 0 for no expiry
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 0,
        allow_negative_numbers = true,
        value_parser = ttl
    )]
    ttl: i64,
    /// Client flags to store with the value
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    flags: u32,
}

impl From<NewValue> for NewItem {
    fn from(value: NewValue) -> Self {
        Self {
            value,
            ttl: 0,
            flags: 0,
        }
    }
}

#[derive(Args)]
pub(crate) struct Cas {
    #[command(flatten)]
    pub(crate) item: NewItem,
    /// Version of the item when it was read, from `larder inspect` or `larder get --json`
    pub(crate) cas: u64,
}

#[derive(Args)]
pub(crate) struct Touch {
    /// 1 to 250 bytes without spaces, or base64:TEXT for any bytes
    key: Key,
    /// Time to live from now on, such as 60 or 1h, or an absolute Unix time; 0 for no expiry
    #[arg(value_name = "SECONDS", allow_negative_numbers = true, value_parser = ttl)]
    ttl: i64,
}

#[derive(Args)]
pub(crate) struct Count {
    /// 1 to 250 bytes without spaces, or base64:TEXT for any bytes
    key: Key,
    /// Amount
    #[arg(value_name = "NUMBER", default_value_t = 1, value_parser = whole_number)]
    delta: u64,
}

#[derive(Args)]
pub(crate) struct Flush {
    /// Only items whose key begins with this text, without asking for confirmation
    #[arg(long, value_name = "TEXT", value_parser = prefix_without_spaces)]
    prefix: Option<Prefix>,
    /// Delay in seconds; with several servers, stagger them by this much
    #[arg(long, value_name = "SECONDS", default_value_t = 0, value_parser = whole_seconds)]
    delay: u32,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Whether a request found its key.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Lookup {
    Hit,
    Miss,
}

/// How newlines and tabs in a value are printed.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Whitespace {
    Keep,
    Escape,
}

/// Whether a counter is incremented or decremented.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Direction {
    Up,
    Down,
}

pub(crate) fn get(context: &CliContext, options: &ItemKeys) -> ClientResult<()> {
    let lengths = options.keys.iter().map(|key| shown(key).chars().count());
    let width = lengths.max().unwrap_or(0);
    for_each_key(context, &options.keys, |connection, key| {
        let Some(item) = connection.get(key)? else {
            return Ok(Lookup::Miss);
        };
        if options.keys.len() == 1 || context.json {
            print(context, key, item)?;
        } else {
            let value = escaped(&item.value, Whitespace::Escape);
            context.print(format!("{:width$}  {value}\n", shown(key)))?;
        }
        Ok(Lookup::Hit)
    })
}

fn whole_number(text: &str) -> Result<u64, String> {
    text.parse()
        .map_err(|_| "expected a whole number".to_owned())
}

/// Parses a whole number of seconds, or a duration with units.
fn whole_seconds(text: &str) -> Result<u32, String> {
    let with_unit = || parse_duration(text);
    let duration = || with_unit().filter(|duration| duration.subsec_nanos() == 0);
    text.parse()
        .ok()
        .or_else(|| u32::try_from(duration()?.as_secs()).ok())
        .ok_or_else(|| "expected whole seconds, such as 90, 5m, 2h or 7d".to_owned())
}

/// A stray space or line end would make a flush succeed without deleting anything.
fn prefix_without_spaces(text: &str) -> Result<Prefix, String> {
    if text.contains(|one: char| one == ' ' || one.is_ascii_control()) {
        let encoded = shown(text.as_bytes());
        return Err(format!(
            "it has a space or a control character; if the keys have that too, use `--prefix {encoded}`"
        ));
    }
    Prefix::parse(text)
}

/// Parses a TTL into the protocol's `exptime`. A plain number is passed through, so above 30 days it means a Unix time.
/// A duration with a unit is always relative to now.
fn ttl(text: &str) -> Result<i64, String> {
    // Nobody means a date before 2001.
    const UNIX_TIME_MIN: i64 = 1_000_000_000;
    if let Ok(number) = text.parse() {
        if RELATIVE_EXPIRY_MAX_S < number && number < UNIX_TIME_MIN {
            return Err(format!(
                "a number above 30 days is a Unix time, so the item would expire at once; write {number}s for a duration"
            ));
        }
        return Ok(number);
    }
    Ok(exptime(whole_seconds(text)?))
}

/// A duration as the protocol needs it: above 30 days, it becomes a Unix time.
fn exptime(duration_s: u32) -> i64 {
    let duration_s = i64::from(duration_s);
    if duration_s > RELATIVE_EXPIRY_MAX_S {
        duration_s.saturating_add_unsigned(unix_now())
    } else {
        duration_s
    }
}

/// Runs `request` for each key, on the server that owns the key. Missing keys are reported together at the end.
fn for_each_key(
    context: &CliContext,
    keys: &[Key],
    mut request: impl FnMut(&mut ClientConnection, &Key) -> ClientResult<Lookup>,
) -> ClientResult<()> {
    let router = context.key_router()?;
    // A command that cannot be finished must not begin.
    keys.iter()
        .try_for_each(|key| router.index(key).map(drop))?;
    let mut connections = BTreeMap::new();
    let mut missing = Vec::new();
    for key in keys {
        let connection = match connections.entry(router.index(key)?) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(context.connect_to(router.server(key)?)?),
        };
        if request(connection, key)? == Lookup::Miss {
            missing.push(shown(key));
        }
    }
    if let Some((_, connection)) = connections.pop_first().filter(|_| !missing.is_empty()) {
        context.explain_miss(connection);
    }
    match missing.len() {
        0 => Ok(()),
        _ if keys.len() == 1 => Err(ClientError::NotFound),
        _ => Err(ClientError::NamesNotFound(missing.join(" "))),
    }
}

pub(crate) fn gat(context: &CliContext, options: &Touch) -> ClientResult<()> {
    let key = &options.key;
    let item = context.ask_for(key, |connection| {
        (connection.get_and_touch(key, options.ttl)?).ok_or(ClientError::NotFound)
    })?;
    print(context, key, item)
}

/// Prints a value byte for byte. On a terminal it is escaped and followed by a newline. A newline is also added when
/// commands come from standard input, to separate their results.
fn print(context: &CliContext, key: &Key, item: FetchedItem) -> ClientResult<()> {
    if context.json {
        let object = json!({ "flags": item.flags, "cas": item.cas, "size": item.value.len() });
        let object = with_bytes("value", &item.value, object);
        return context.print_json(&with_bytes("key", key, object));
    }
    if context.is_terminal() {
        context.print(format!("{}\n", escaped(&item.value, Whitespace::Keep)))
    } else {
        let mut value = item.value;
        if context.newline_after_values {
            value.push(b'\n');
        }
        context.print(&value)
    }
}

/// Converts a value to printable text. Invalid UTF-8 and control characters are escaped, as in `\x1b`.
fn escaped(value: &[u8], whitespace: Whitespace) -> String {
    let mut text = String::with_capacity(value.len());
    for chunk in value.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\n' | '\t' if whitespace == Whitespace::Keep => text.push(letter),
                _ if letter.is_control() => {
                    let bytes = letter.to_string();
                    text.push_str(&bytes.as_bytes().escape_ascii().to_string());
                }
                _ => text.push(letter),
            }
        }
        text.push_str(&chunk.invalid().escape_ascii().to_string());
    }
    text
}

pub(crate) fn store(context: &CliContext, how: StorageCommand, item: &NewItem) -> ClientResult<()> {
    let key = &item.value.key;
    let input;
    let value = match item.value.value.as_bytes() {
        b"-" => {
            if io::stdin().is_terminal() {
                context.print_status("Type the value. Ctrl-D ends it.");
            }
            input = context.access.interrupt.read_to_end()?;
            &input
        }
        value => value,
    };
    context.ask_for(key, |connection| {
        connection.store(how, key, item.flags, item.ttl, value)
    })?;
    show_changed(context, key, "stored")
}

/// Confirms a change. `word` is printed on a terminal, and is also the name of the field in the JSON output.
fn show_changed(context: &CliContext, key: &Key, word: &str) -> ClientResult<()> {
    context.show_done(word, with_bytes("key", key, json!({ word: true })))
}

pub(crate) fn delete(context: &CliContext, options: &ItemKeys) -> ClientResult<()> {
    for_each_key(context, &options.keys, |connection, key| {
        if !connection.delete(key)? {
            return Ok(Lookup::Miss);
        }
        show_changed(context, key, "deleted")?;
        Ok(Lookup::Hit)
    })
}

pub(crate) fn touch(context: &CliContext, options: &Touch) -> ClientResult<()> {
    let key = &options.key;
    context.ask_for(key, |connection| {
        match connection.touch(key, options.ttl)? {
            true => Ok(()),
            false => Err(ClientError::NotFound),
        }
    })?;
    show_changed(context, key, "touched")
}

pub(crate) fn count(
    context: &CliContext,
    options: &Count,
    direction: Direction,
) -> ClientResult<()> {
    let key = &options.key;
    let value = context.ask_for(key, |connection| {
        let value = connection.count(key, options.delta, direction == Direction::Down)?;
        value.ok_or(ClientError::NotFound)
    })?;
    let json = with_bytes("key", key, json!({ "value": value }));
    context.show((format!("{value}\n"), json))
}

pub(crate) fn flush(context: &CliContext, options: &Flush) -> ClientResult<()> {
    let nodes = context.nodes()?;
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    let prefix = options.prefix.as_deref();
    if prefix.is_some_and(|prefix| prefix.is_empty() || !is_nameable(prefix)) {
        return Err(ClientError::usage(
            "a prefix has 1 to 250 bytes, or at most 186 if it has spaces or control characters",
        ));
    }
    if prefix.is_none() && !options.yes && !ask_confirmation(context, &names.join(", "))? {
        return Err(ClientError::ConditionFailed(
            "not confirmed, nothing was deleted",
        ));
    }
    let mut delay_s = options.delay;
    context.each_of(&nodes, |_, connection| {
        let exptime = u32::try_from(exptime(delay_s)).unwrap_or(u32::MAX);
        match prefix {
            None => connection.flush(exptime)?,
            Some(prefix) => connection.flush_prefix(prefix, exptime)?,
        }
        let mut json = json!({ "flushed": true, "delay_s": delay_s });
        delay_s = delay_s.saturating_add(options.delay);
        let text = match prefix {
            _ if !context.is_terminal() => String::new(),
            None => "all items deleted\n".to_owned(),
            Some(prefix) => format!("all items of {} deleted\n", shown(prefix)),
        };
        if let Some(prefix) = prefix {
            json = with_bytes("prefix", prefix, json);
        }
        Ok((text, json))
    })?;
    context.warn_of_other_nodes(None, "flushes all");
    Ok(())
}

fn ask_confirmation(context: &CliContext, nodes: &str) -> ClientResult<bool> {
    if !io::stdin().is_terminal() {
        return Err(ClientError::usage(
            "flush deletes all items: confirm with --yes, or name a --prefix",
        ));
    }
    context.print_question(&format!("Delete all items of {nodes}?"))?;
    context.read_confirmation()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_to_live_can_have_a_unit() {
        assert_eq!(ttl("-1"), Ok(-1));
        assert_eq!(ttl("1767225600"), Ok(1_767_225_600));
        assert_eq!(ttl("90s"), Ok(90));
        assert_eq!(ttl("1h 5m"), Ok(3900));
        assert_eq!(ttl("30d"), Ok(RELATIVE_EXPIRY_MAX_S));
        // Sent as seconds, 60 days would be read as a Unix time in 1970.
        let before = i64::try_from(unix_now()).unwrap();
        assert!(ttl("60d").unwrap() >= before + 60 * 86_400);
        for wrong in ["", "x", "1.5", "5x", "500ms", "200y"] {
            assert!(ttl(wrong).unwrap_err().contains("such as 90"), "{wrong}");
        }
    }

    #[test]
    fn characters_that_control_a_terminal_are_escaped() {
        assert_eq!(
            escaped("h\u{e9}\n\t{}".as_bytes(), Whitespace::Keep),
            "h\u{e9}\n\t{}"
        );
        assert_eq!(escaped(b"a\nb", Whitespace::Escape), "a\\nb");
        assert_eq!(
            escaped(b"\x1b[31m\xff\0", Whitespace::Keep),
            "\\x1b[31m\\xff\\x00"
        );
    }
}
