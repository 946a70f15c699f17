//! Lists items with `stats cachedump`, one slab class at a time.
//!
//! memcached builds the whole reply and releases its lock before it sends anything, so a reader that stalls or closes
//! does no harm. The price is bias: a reply has at most 2 MiB, and only the newest items of the class's COLD queue.
//! These stand for the whole class.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use super::listing::{ChunkLayout, Listed, ServerStats};
use crate::client::connection::reply_error;
use crate::client::key::is_nameable;
use crate::client::{Address, CliContext, ClientConnection, ClientResult};
use crate::report::figures::Report;

/// The header of an item without CAS value and flags, in bytes. With a larger guess, an item that fills its chunk
/// would seem to be on flash.
const HEADER_SIZE: u64 = 51;

/// A slab class, according to `stats items`.
struct StoredClass {
    id: u64,
    layout: ChunkLayout,
    count: u64,
    /// What an average item takes, in bytes.
    item_memory: u64,
}

#[derive(Debug, PartialEq)]
struct DumpedItem {
    key: Vec<u8>,
    /// Key, value and header, in bytes.
    size: u64,
    /// Unix time.
    expires: u64,
}

impl DumpedItem {
    /// An item without a TTL is listed with 0. Early versions list the origin of their clock instead, which is the Unix
    /// time of `startup` or a minute before it.
    fn is_permanent(&self, startup: u64) -> bool {
        [0, startup, startup.saturating_sub(60)].contains(&self.expires)
    }
}

pub(super) fn list(
    context: &CliContext,
    server: &Address,
    stats: &ServerStats,
    timeout: Duration,
    listed: &mut Listed,
) -> ClientResult<()> {
    let mut connection = context.connect_to(server)?;
    let classes = classes(&connection.stats(&[b"items"])?, stats);
    let now = stats.general.number("time");
    let startup = now.saturating_sub(stats.general.number("uptime"));
    let until = Instant::now() + timeout;
    for class in classes {
        let mut items = dump(&mut connection, class.id, until)?;
        let hidden_count = class.count.saturating_sub(items.len() as u64);
        let hidden_memory = hidden_count.saturating_mul(class.item_memory);
        listed.hidden_memory += hidden_memory as f64;
        items.retain(|item| item.expires > now || item.is_permanent(startup));
        if items.is_empty() {
            listed.unsampled_memory += hidden_memory as f64;
            continue;
        }
        listed.count += items.len();
        let dumped_memory: u64 = items.iter().map(|it| class.layout.memory(it.size)).sum();
        let class_memory = dumped_memory.saturating_add(hidden_memory);
        listed.memory += class_memory as f64;
        for item in items {
            let size = class.layout.size_unless_on_flash(item.size);
            let memory = class.layout.memory(item.size);
            let weighted_memory = memory.saturating_mul(class_memory) / dumped_memory;
            listed
                .sampler
                .offer(item.key, size, memory, weighted_memory);
        }
        listed.show_progress(context, server);
    }
    Ok(())
}

/// The classes with the most memory come first, because the deadline may leave out the last ones.
fn classes(items: &Report, stats: &ServerStats) -> Vec<StoredClass> {
    let class = |id: &str| {
        let id = id.parse().ok()?;
        let layout = stats.class(id);
        let count = items.number(&format!("items:{id}:number"));
        let size = items.number(&format!("items:{id}:mem_requested"));
        let item_memory = layout.memory(size.checked_div(count)?);
        Some(StoredClass {
            id,
            layout,
            count,
            item_memory,
        })
    };
    let rows = items.rows("items");
    let mut classes: Vec<_> = rows.iter().filter_map(|row| class(row.id)).collect();
    classes.sort_by_key(|it| Reverse(it.count.saturating_mul(it.item_memory)));
    classes
}

/// Stops reading at the deadline, and sends no request after it.
fn dump(
    connection: &mut ClientConnection,
    class: u64,
    until: Instant,
) -> ClientResult<Vec<DumpedItem>> {
    let mut items = Vec::new();
    if Instant::now() >= until {
        return Ok(items);
    }
    let mut line = connection.ask(&format!("stats cachedump {class} 0"), b"")?;
    while line != b"END" {
        if !line.starts_with(b"ITEM ") {
            return Err(reply_error(&line));
        }
        items.extend(parse_item(&line));
        // Keys are not escaped, and one from the binary protocol can contain line breaks. Such an item is skipped.
        while !line.ends_with(b" s]") {
            line = connection.line()?;
        }
        if items.len().is_multiple_of(1000) && Instant::now() >= until {
            break;
        }
        line = connection.line()?;
    }
    Ok(items)
}

/// Parses `ITEM key [5 b; 0 s]`. Returns `None` also for a key that cannot be requested.
fn parse_item(line: &[u8]) -> Option<DumpedItem> {
    let line = line.strip_prefix(b"ITEM ")?.strip_suffix(b" s]")?;
    let mut parts = line.rsplitn(2, |byte| *byte == b'[');
    let (value_size, expires) = std::str::from_utf8(parts.next()?)
        .ok()?
        .split_once(" b; ")?;
    let value_size: u32 = value_size.parse().ok()?;
    let key = parts.next()?.strip_suffix(b" ")?;
    if key.is_empty() || !is_nameable(key) {
        return None;
    }
    Some(DumpedItem {
        key: key.to_vec(),
        size: key.len() as u64 + u64::from(value_size) + HEADER_SIZE,
        expires: expires.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_may_contain_spaces_and_brackets() {
        let item = DumpedItem {
            key: b"a [1]".to_vec(),
            size: 12 + HEADER_SIZE,
            expires: 9,
        };
        assert_eq!(parse_item(b"ITEM a [1] [7 b; 9 s]"), Some(item));
        assert_eq!(parse_item(b"ITEM  [7 b; 9 s]"), None);
    }
}
