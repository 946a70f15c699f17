//! Lists the items of a server with `lru_crawler metadump`.
//!
//! memcached has two listings. The walk of its LRU queues (`all`) skips items that are read meanwhile, so only the walk
//! of its hash table (`hash`) is complete. larderd treats both alike.
//!
//! **A listing must be read promptly, or dropped.** During the walk, memcached cannot grow its hash table, and up to
//! version 1.6.18 it waits for a slow reader while it holds the lock of some keys.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::{reply_error, text};
use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult};
use crate::protocol::client::archive::{ListedItem, listed};

/// Delay between retries while the server is busy with another crawl, or is growing its hash table.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A running listing. It is read one item at a time, so memory does not grow with the cache.
pub(crate) struct KeyListing {
    connection: ClientConnection,
    /// The first line of the listing, until it is taken.
    first: Option<Vec<u8>>,
    is_in_hash_order: bool,
}

impl KeyListing {
    pub(crate) fn begin(context: &CliContext, server: &Address) -> ClientResult<Self> {
        let mut connection = context.connect_to(server)?;
        let until = Instant::now() + context.access.timeout;
        let mut line = request(&mut connection, "hash", until)?;
        let is_in_hash_order = !line.starts_with(b"BADCLASS");
        if !is_in_hash_order {
            context.warn(&format!(
                "{server} cannot list all keys, which needs memcached 1.6.9 or newer: items that clients are using may \
                 be missing"
            ));
            line = request(&mut connection, "all", until)?;
        }
        if line == b"END" || line.starts_with(b"key=") {
            let first = Some(line);
            Ok(Self {
                connection,
                first,
                is_in_hash_order,
            })
        } else if line.starts_with(b"ERROR ") || is_busy(&line) {
            Err(ClientError::Refused(text(&line)))
        } else {
            Err(reply_error(&line))
        }
    }

    /// Whether any beginning of the listing is a random sample.
    pub(crate) const fn is_in_hash_order(&self) -> bool {
        self.is_in_hash_order
    }

    /// The next item; `None` at the end.
    pub(crate) fn next(&mut self) -> ClientResult<Option<ListedItem>> {
        let line = match self.first.take() {
            Some(line) => line,
            None => self.connection.line()?,
        };
        if line == b"END" {
            return Ok(None);
        }
        let item = listed(&line).ok_or_else(|| ClientError::unexpected(&line))?;
        Ok(Some(item))
    }
}

/// Requests a listing, and returns its first line or the refusal. Retries while the server is busy.
fn request(connection: &mut ClientConnection, walk: &str, until: Instant) -> ClientResult<Vec<u8>> {
    loop {
        let mut line = connection.ask(&format!("lru_crawler metadump {walk}"), b"")?;
        // Since 1.6.43, memcached sends `OK` first, even if it then finds its hash table locked.
        if line == b"OK" {
            line = connection.line()?;
        }
        if !is_busy(&line) || Instant::now() >= until {
            return Ok(line);
        }
        sleep(RETRY_DELAY);
    }
}

fn is_busy(line: &[u8]) -> bool {
    line.starts_with(b"BUSY") || line.starts_with(b"ERROR locked")
}
