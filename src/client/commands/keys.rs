//! `larder keys` and `inspect`: lists the keys of a server, prints the metadata of an item.

use std::fmt::Write;
use std::ops::ControlFlow;

use clap::Args;
use serde_json::{Value, json};

use crate::client::connection::key_listing::KeyListing;
use crate::client::connection::passive_read::PassiveRead;
use crate::client::connection::reply_error;
use crate::client::connection::server_clock::unix_now;
use crate::client::key::{Key, Prefix, shown, with_bytes};
use crate::client::key_file::KeyTextFile;
use crate::client::{CliContext, ClientConnection, ClientError, ClientResult, json_line};
use crate::protocol::client::archive::ListedItem;
use crate::protocol::client::{Fields, Reply, is_key};
use crate::report::figures::FigureKind;
use crate::report::units;

/// Number of keys between updates of the progress line.
const PROGRESS_STEP: u64 = 1000;

/// Number of bytes of output to buffer before printing.
const OUTPUT_SIZE: usize = 32 << 10;

#[derive(Args)]
pub(crate) struct KeysArgs {
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT", value_parser = Prefix::parse)]
    prefix: Option<Prefix>,
    /// Stop after this many keys
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,
    /// Also print memory, time to live, time since the last access, and slab class: on a terminal as a
    /// table, otherwise after the key, separated by tabs, in bytes and seconds
    #[arg(long)]
    long: bool,
}

pub(crate) fn keys(context: &CliContext, options: &KeysArgs) -> ClientResult<()> {
    let limit = options.limit.unwrap_or(u64::MAX);
    let mut left = limit;
    let mut examined = 0_u64;
    let prefix = options.prefix.as_deref().unwrap_or_default();
    let now = unix_now();
    let is_terminal = context.is_terminal() && !context.json;
    if is_terminal && options.long {
        context.print(long_line(&["MEMORY", "TTL", "IDLE", "CLASS"], "KEY"))?;
    }
    for node in context.nodes()? {
        let mut listing = KeyListing::begin(context, &node)?;
        let mut output = KeyOutput::for_listing(&listing)?;
        let mut out = String::new();
        while left > 0
            && let Some(item) = listing.next()?
        {
            examined += 1;
            if examined.is_multiple_of(PROGRESS_STEP) {
                let count = units::count(examined);
                context.progress.show(format!("{count} keys examined"));
            }
            if !item.key.starts_with(prefix) {
                continue;
            }
            left -= 1;
            if context.json {
                out.push_str(&json_line(&object(&item)));
            } else if options.long {
                out.push_str(&long(&item, now, is_terminal));
            } else {
                out.push_str(&shown(&item.key));
                out.push('\n');
            }
            if out.len() >= OUTPUT_SIZE {
                if output.push(context, &out)?.is_break() {
                    return Ok(());
                }
                out.clear();
            }
        }
        drop(listing);
        if output.push(context, &out)?.is_break() || output.finish(context)?.is_break() {
            return Ok(());
        }
        if left == 0 {
            break;
        }
    }
    if is_terminal && left == limit {
        context.print_status("no keys");
    }
    Ok(())
}

/// Where the keys go while they are being listed.
enum KeyOutput {
    Direct,
    /// memcached must not have to wait for the reader of standard output, such as a pager.
    Deferred(Box<KeyTextFile>),
}

impl KeyOutput {
    fn for_listing(listing: &KeyListing) -> ClientResult<Self> {
        match listing.can_pause() {
            true => Ok(Self::Direct),
            false => Ok(Self::Deferred(Box::new(KeyTextFile::create()?))),
        }
    }

    fn push(&mut self, context: &CliContext, text: &str) -> ClientResult<ControlFlow<()>> {
        match self {
            Self::Direct => context.try_print(text),
            Self::Deferred(file) => file.push(text).map(ControlFlow::Continue),
        }
    }

    fn finish(self, context: &CliContext) -> ClientResult<ControlFlow<()>> {
        match self {
            Self::Direct => Ok(ControlFlow::Continue(())),
            Self::Deferred(file) => file.print(context),
        }
    }
}

/// Formats an item's line for `--long`.
fn long(item: &ListedItem, now: u64, is_terminal: bool) -> String {
    let ttl_s = item.expires.map(|expires| expires.saturating_sub(now));
    let idle_s = now.saturating_sub(item.last_access);
    let key = shown(&item.key);
    let class = item.class.to_string();
    if is_terminal {
        let ttl = ttl_s.map_or_else(|| "-".to_owned(), units::duration_s);
        let size = units::size(item.size as f64);
        let idle = units::duration_s(idle_s);
        return long_line(&[&size, &ttl, &idle, &class], &key);
    }
    let ttl = ttl_s.map_or_else(|| "-".to_owned(), |ttl_s| ttl_s.to_string());
    format!("{key}\t{}\t{ttl}\t{idle_s}\t{class}\n", item.size)
}

/// Lines are printed before the longest key is known, so the key comes last.
fn long_line([size, ttl, idle, class]: &[&str; 4], key: &str) -> String {
    format!("{size:>8}  {ttl:>8}  {idle:>8}  {class:>5}  {key}\n")
}

fn object(item: &ListedItem) -> Value {
    let mut object = json!({
        "size": item.size, "expires": item.expires, "last_access": item.last_access, "cas": item.cas,
        "fetched": item.fetched, "class": item.class,
    });
    if let Some(flags) = item.flags {
        object["flags"] = json!(flags);
    }
    with_bytes("key", &item.key, object)
}

/// Fields of `inspect`: name in JSON, title.
const FIELDS: [(&str, &str); 9] = [
    ("size", "size"),
    ("flags", "flags"),
    ("cas", "cas"),
    ("ttl_s", "time to live"),
    ("last_access_s", "last access"),
    ("hit_before", "hit before"),
    ("class", "slab class"),
    ("memory", "memory"),
    ("binary", "binary key"),
];

#[derive(Args)]
pub(crate) struct Inspect {
    /// 1 to 250 bytes without spaces, or base64:TEXT for any bytes
    key: Key,
    /// Print only the value of this field
    #[arg(long, value_name = "FIELD", value_parser = FIELDS.map(|(name, ..)| name))]
    only: Option<String>,
}

pub(crate) fn inspect(context: &CliContext, options: &Inspect) -> ClientResult<()> {
    let key = &options.key;
    let found = context.ask_for(key, |connection| metadata(context, connection, key))?;
    let value = |name: &str| found.get(name).filter(|value| !value.is_null());
    if let Some(only) = &options.only {
        let value = value(only)
            .ok_or_else(|| ClientError::unsupported(format!("no {only} for this item")))?;
        return context.print(format!("{value}\n"));
    }
    let mut text = format!("{:<14}{}\n", "key", shown(key));
    for (name, title) in FIELDS {
        let shown_value = match (name, value(name)) {
            (_, Some(Value::Bool(value))) => if *value { "yes" } else { "no" }.to_owned(),
            ("ttl_s", None) => "no expiry".to_owned(),
            (_, None) => continue,
            (_, Some(value)) => {
                let text = FigureKind::of(name).text(&value.to_string(), 0);
                let ago = if name == "last_access_s" { " ago" } else { "" };
                text.unwrap_or_default() + ago
            }
        };
        let _ = writeln!(text, "{title:<14}{shown_value}");
    }
    context.show((text, with_bytes("key", key, found)))
}

/// Reads an item's metadata, using meta commands that do not count as an access.
fn metadata(
    context: &CliContext,
    connection: &mut ClientConnection,
    key: &[u8],
) -> ClientResult<Value> {
    let mut read = PassiveRead::begin(connection, key)?;
    // Ask for the key to be echoed (`k`) only if it is text. Some server releases lose the base64 flag `b`, and would
    // echo a binary key unencoded.
    let more = if is_key(key) { " k" } else { "" };
    let line = connection.ask(&format!("mg KEY {} s f t l h{more}", read.flags()), key)?;
    let flags = match Reply::parse(&line) {
        Reply::Head(flags) => flags,
        Reply::NotFound => return Err(ClientError::NotFound),
        _ => return Err(reply_error(&line)),
    };
    read.note(key, flags);
    let has_returned_token = read.settle(connection)?;
    read.warn(context);
    let mut metadata = json!({
        "size": flags.number(b's'), "flags": flags.number(b'f'), "cas": flags.number(b'c'),
        // A TTL of -1 (no expiry) does not parse as an unsigned number, and so becomes null.
        "ttl_s": flags.number(b't'),
        "last_access_s": flags.number(b'l'), "hit_before": flags.number(b'h').map(|hit| hit != 0),
        "binary": !is_key(key) || flags.has(b'b'),
    });
    let line = connection.ask("me KEY", key)?;
    // `me` can miss: some releases do not find base64 keys with it, and the item may be gone by now.
    if line.starts_with(b"ME ") {
        metadata["class"] = json!(Fields(&line).number("cls"));
        metadata["memory"] = json!(Fields(&line).number("size"));
        if has_returned_token {
            // That may have changed the CAS value.
            metadata["cas"] = json!(Fields(&line).number("cas"));
        }
    }
    Ok(metadata)
}
