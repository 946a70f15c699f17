//! Lists the items of a server with `lru_crawler metadump`.
//!
//! memcached has two listings. The walk of its LRU queues (`all`) skips items that are read meanwhile, so only the walk
//! of its hash table (`hash`) is complete. larderd treats both alike.
//!
//! **A listing must be read promptly, or dropped.** During the hash walk, memcached cannot grow its hash table. While
//! either walk waits for its reader, the LRU maintainer soon blocks too, so items that are in use get evicted. Ctrl-Z
//! is therefore deferred until the listing is dropped. The version decides what else can go wrong:
//!
//! * Before 1.6.19, the hash walk holds an item lock while it waits for its reader, which soon stops all workers. A
//!   listing of a remote server therefore causes a warning.
//! * From 1.6.19 to 1.6.43, the LRU walk overruns its buffer if the reader stalls, so it is never used there.
//! * Before 1.6.26, closing a listing just before its end can crash the server, so a dropped listing is read to its end
//!   if that is near. Before 1.6.19, that gets little time, because a slow link makes the server wait.
//! * While a listing waits for its reader, the request for another one can block a worker, so it is not sent.

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::server_version::ServerVersion;
use super::{reply_error, text};
use crate::client::repl::interrupt::Interrupt;
use crate::client::suspension::DeferredSuspension;
use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult};
use crate::protocol::client::archive::{ListedItem, listed};
use crate::report::figures::Report;

/// Older listings have no end, and no sizes.
const LISTING_SINCE: ServerVersion = ServerVersion(1, 5, 4);
const HASH_WALK_SINCE: ServerVersion = ServerVersion(1, 6, 9);
const UNLOCKED_HASH_WALK_SINCE: ServerVersion = ServerVersion(1, 6, 19);
pub(crate) const SAFE_CLOSE_SINCE: ServerVersion = ServerVersion(1, 6, 26);

/// A listing with fewer items left is near its end. The server is ahead of the reader by what the socket buffers hold.
const NEAR_END_COUNT: u64 = 100_000;

/// The end is looked for among this many further items in any case, because `curr_items` includes expired and flushed
/// items, which are not listed.
const LOOKAHEAD_COUNT: u64 = 2000;

/// Before 1.6.19, no further line of a dropped listing is read after this time. A short listing has ended by then,
/// unless the link is slow. A link that has stopped would not carry the close either, so it gets the usual timeout.
const LOCKED_DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

/// Delay between retries while the server is busy with another crawl, or is growing its hash table.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A running listing. It is read one item at a time, so memory does not grow with the cache.
pub(crate) struct KeyListing {
    connection: ClientConnection,
    /// The first line of the listing, until it is taken.
    first: Option<Vec<u8>>,
    /// The number of unread items, according to `curr_items`.
    left_count: u64,
    drain_timeout: Duration,
    /// The server has no defect in closing, or the listing has ended.
    is_safe_to_close: bool,
    /// `None` for larderd. As the last field, it lets the process stop only after the connection is closed.
    suspension: Option<DeferredSuspension>,
}

impl KeyListing {
    pub(crate) fn begin(context: &CliContext, server: &Address) -> ClientResult<Self> {
        let mut connection = context.connect_to(server)?;
        let until = Instant::now() + context.access.timeout;
        let stats = connection.stats_if_any(&[])?;
        let version = stats.get("version").and_then(ServerVersion::parse);
        let is_before = |fixed| version.is_some_and(|version| version < fixed);
        if is_before(LISTING_SINCE) {
            return Err(unlistable("its version is older than 1.5.4"));
        }
        let mut is_in_hash_order = !is_before(HASH_WALK_SINCE);
        if is_in_hash_order
            && is_before(UNLOCKED_HASH_WALK_SINCE)
            && is_remote(connection.local_address(), connection.peer_address())
        {
            context.warn(&format!(
                "{server} is older than memcached 1.6.19, and stops serving if the network fails while this \
                 command lists the keys; it is safer to run the command on that host"
            ));
        }
        let is_larderd = connection
            .stats_if_any(&[b"larder"])?
            .get("version")
            .is_some();
        let mut suspension = None;
        if !is_larderd {
            wait_for_other_listing(&mut connection, &stats, until)?;
            suspension = Some(DeferredSuspension::begin());
        }

        let walk = if is_in_hash_order { "hash" } else { "all" };
        let mut line = request(&mut connection, walk, until)?;
        if is_in_hash_order && line.starts_with(b"BADCLASS") {
            is_in_hash_order = false;
            line = request(&mut connection, "all", until)?;
        }
        if !is_in_hash_order {
            context.warn(&format!(
                "{server} cannot list all keys, which needs memcached 1.6.9 or newer: items that clients are using may \
                 be missing"
            ));
        }
        if line == b"END" || line.starts_with(b"key=") {
            Ok(Self {
                connection,
                first: Some(line),
                left_count: stats.number("curr_items"),
                is_safe_to_close: !is_before(SAFE_CLOSE_SINCE),
                drain_timeout: if is_before(UNLOCKED_HASH_WALK_SINCE) {
                    LOCKED_DRAIN_TIMEOUT
                } else {
                    Duration::MAX
                },
                suspension,
            })
        } else if line.starts_with(b"ERROR ") || is_busy(&line) {
            Err(ClientError::Refused(text(&line)))
        } else {
            Err(reply_error(&line))
        }
    }

    /// Whether the reader may wait for something else, such as a pager, without harming the server.
    pub(crate) fn can_pause(&self) -> bool {
        self.suspension.is_none()
    }

    /// The next item; `None` at the end.
    pub(crate) fn next(&mut self) -> ClientResult<Option<ListedItem>> {
        let line = match self.first.take() {
            Some(line) => line,
            None => self.connection.line().inspect_err(|error| {
                self.is_safe_to_close |= !matches!(error, ClientError::Interrupted);
            })?,
        };
        if line == b"END" {
            self.is_safe_to_close = true;
            return Ok(None);
        }
        self.left_count = self.left_count.saturating_sub(1);
        let item = listed(&line).ok_or_else(|| ClientError::unexpected(&line))?;
        Ok(Some(item))
    }
}

impl Drop for KeyListing {
    fn drop(&mut self) {
        // Ctrl-C at the prompt may be the reason for the drop. A second one still terminates the program.
        self.connection.interrupt = Interrupt::default();
        let began = Instant::now();
        let mut count = 0;
        while !self.is_safe_to_close
            && (count < LOOKAHEAD_COUNT || self.left_count < NEAR_END_COUNT)
            && began.elapsed() < self.drain_timeout
            && self.next().is_ok()
        {
            count += 1;
        }
    }
}

/// Fails at once for a server that speaks only the binary protocol, where a listing would run into the timeout.
pub(crate) fn require_text_protocol(context: &CliContext, server: &Address) -> ClientResult<()> {
    if ClientConnection::is_binary_only(server, &context.access)? {
        return Err(unlistable(
            "it speaks only the binary protocol, as with SASL (-S)",
        ));
    }
    Ok(())
}

fn unlistable(cause: &str) -> ClientError {
    ClientError::unsupported(format!(
        "it cannot list its keys, because {cause}. To replace it, give larderd the same -m, and start with an empty cache"
    ))
}

/// Whether a network lies between the ends of a connection. Those of a Unix socket have no address.
fn is_remote(own: Option<SocketAddr>, peer: Option<SocketAddr>) -> bool {
    own.zip(peer)
        .is_some_and(|(own, peer)| own.ip() != peer.ip() && !peer.ip().is_loopback())
}

/// Waits while a memcached sends a listing to another client, such as an earlier run whose link has broken.
///
/// The crawl for expired items is not waited for here, because only a refused request makes that crawl pause.
fn wait_for_other_listing(
    connection: &mut ClientConnection,
    stats: &Report,
    until: Instant,
) -> ClientResult<()> {
    let is_crawling = |stats: &Report| stats.number("lru_crawler_running") > 0;
    if !is_crawling(stats) {
        return Ok(());
    }
    // The reader of a listing has the same state as a watcher.
    let connections = connection.stats_if_any(&[b"conns"])?.0;
    let watching = connections.iter().filter(|(_, it)| it == "conn_watch");
    if watching.count() as u64 <= stats.number("log_watchers") {
        return Ok(());
    }
    while is_crawling(&connection.stats(&[])?) {
        if Instant::now() >= until {
            return Err(ClientError::refused(
                "it is busy listing its keys for another client",
            ));
        }
        sleep(RETRY_DELAY);
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_on_any_address_of_this_host_is_not_remote() {
        for (own, peer, expected) in [
            ("10.0.0.1:40000", "10.0.0.2:11211", true),
            ("10.0.0.1:40000", "10.0.0.1:11211", false),
            ("127.0.0.1:40000", "127.0.1.1:11211", false),
            ("", "", false),
        ] {
            assert_eq!(is_remote(own.parse().ok(), peer.parse().ok()), expected);
        }
    }
}
