//! Collects the writes of clients from several servers, using `watch changes`.
//!
//! One thread per server buffers the changes of the wanted keys until the caller takes them. If the server dropped
//! events or the buffer failed, [`Changes::incomplete`] is set, and the caller must compare all items.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::change_buffer::{ChangeBuffer, SpilledChanges};
use crate::client::connection::{reply_error, text};
use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult};
use crate::cluster::own_keys::{NODE_CHANGE, is_own_key};
use crate::protocol::client::Fields;
use crate::protocol::client::archive::LINE_END;

/// The timeout for reading a server's change log to its end.
const FEED_SYNC_TIMEOUT: Duration = Duration::from_secs(60);

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// What a client has done to an item.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Effect {
    /// Only the expiry has changed.
    Touched,
    Stored,
    Deleted,
}

impl Effect {
    /// Combines this effect with that of a later change.
    pub(crate) fn then(self, later: Self) -> Self {
        match later {
            Self::Touched => self,
            _ => later,
        }
    }
}

/// The index of a server, a key, and what a client has done to it there.
pub(crate) type Change = (usize, Vec<u8>, Effect);

/// The changes that clients have made.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) items: Vec<Change>,
    /// The changes of further keys did not fit in memory. [`ChangeFeed::take_spilled`] returns them.
    pub(crate) has_spilled: bool,
    pub(crate) flushed_prefixes: Vec<(usize, Vec<u8>)>,
    /// Some changes are missing, or all items of a server were flushed.
    pub(crate) incomplete: bool,
}

#[derive(Default)]
struct FeedState {
    buffered: ChangeBuffer,
    /// Why the buffer was last discarded, until that has been reported.
    buffer_error: Option<ClientError>,
    is_incomplete: bool,
    /// When each flush takes effect, by server and prefix; `None` for `flush_all`. A new flush replaces a pending one.
    flushes: HashMap<(usize, Option<Vec<u8>>), Instant>,
    /// The id of this program's own connection on each server. Changes made through it are ignored.
    own: HashMap<usize, u64>,
    /// The servers whose feed is current: the event for the latest write of the `probe` key has arrived.
    synced: HashSet<usize>,
    error: Option<ClientError>,
    /// Servers whose feed has failed.
    failed: HashSet<usize>,
}

impl FeedState {
    fn discard_buffer(&mut self, cause: ClientError) {
        self.buffered = ChangeBuffer::default();
        self.buffer_error = Some(cause);
        self.is_incomplete = true;
    }
}

#[derive(Default)]
struct SharedFeed {
    state: Mutex<FeedState>,
    changed: Condvar,
}

pub(crate) struct ChangeFeed {
    shared: Arc<SharedFeed>,
    /// A key that this program writes as a marker. When the server reports that write, all earlier changes have been
    /// received too. The event also reveals the id of this program's own connection.
    probe: Vec<u8>,
    /// The rest of the changes that were taken last.
    spilled: SpilledChanges,
}

impl ChangeFeed {
    pub(crate) fn new() -> Self {
        Self {
            shared: Arc::default(),
            probe: [NODE_CHANGE, std::process::id().to_string().as_bytes()].concat(),
            spilled: SpilledChanges::default(),
        }
    }

    /// Subscribes to the changes of wanted keys on a server. Changes made through the connection `own` are ignored.
    pub(crate) fn subscribe(
        &self,
        context: &CliContext,
        server: usize,
        address: &Address,
        own: &mut ClientConnection,
        is_wanted: impl Fn(&[u8]) -> bool + Send + 'static,
    ) -> ClientResult<()> {
        let mut connection = context.connect_to(address)?;
        let line = connection.watch("changes")?;
        match &line[..] {
            b"OK" => {}
            b"ERROR" => {
                return Err(ClientError::unsupported(
                    "items move only between nodes with `watch changes`: upgrade larderd, or use --no-move",
                ));
            }
            _ if line.starts_with(b"WATCHER_") => return Err(ClientError::Refused(text(&line))),
            _ => return Err(reply_error(&line).at(address)),
        }
        self.shared.state.lock().failed.remove(&server);
        let feed = Arc::downgrade(&self.shared);
        let probe = self.probe.clone();
        let failed = address.clone();
        thread::Builder::new().spawn(move || {
            // Run until the feed is dropped.
            while let Some(shared) = feed.upgrade() {
                match connection.event() {
                    Ok(Some(line)) => shared.add(server, &probe, &line, &is_wanted),
                    Ok(None) => {}
                    Err(error) => {
                        let mut state = shared.state.lock();
                        state.error = Some(error.at(&failed));
                        state.failed.insert(server);
                        drop(state);
                        shared.changed.notify_all();
                        break;
                    }
                }
            }
        })?;
        self.sync(server, address, own)
    }

    /// Whether the feed from this server has failed.
    pub(crate) fn has_failed(&self, server: usize) -> bool {
        self.shared.state.lock().failed.contains(&server)
    }

    /// Returns the error of a feed that has failed since changes were last taken.
    pub(super) fn check(&self) -> ClientResult<()> {
        self.shared.state.lock().error.take().map_or(Ok(()), Err)
    }

    /// Waits until all changes made so far on a server have been received.
    pub(crate) fn sync(
        &self,
        server: usize,
        address: &Address,
        own: &mut ClientConnection,
    ) -> ClientResult<()> {
        let until = Instant::now() + FEED_SYNC_TIMEOUT;
        self.shared.state.lock().synced.remove(&server);
        while Instant::now() < until {
            own.command(&[b"ms", &self.probe, b"0", b"T2"])?;
            own.send(LINE_END)?;
            let line = own.line()?;
            if line != b"HD" {
                return Err(reply_error(&line).at(address));
            }
            // The server may drop the probe's event, so send another probe if it does not arrive in time.
            let next = Instant::now() + PROBE_INTERVAL;
            let mut state = self.shared.state.lock();
            let is_waiting =
                |state: &mut FeedState| !state.synced.contains(&server) && state.error.is_none();
            let changed = &self.shared.changed;
            let wait = changed.wait_while_until(&mut state, is_waiting, next);
            if !wait.timed_out() {
                return Ok(());
            }
        }
        let words = "`watch changes` reports no changes".to_owned();
        Err(ClientError::refused(words).at(address))
    }

    /// Takes all changes, and drops any that the last call has left unread. Waits up to `wait` for the first.
    pub(crate) fn take(&mut self, wait: Duration) -> ClientResult<Changes> {
        let mut state = self.shared.state.lock();
        let is_waiting = |state: &mut FeedState| {
            let is_due = state.flushes.values().any(|due| *due <= Instant::now());
            let is_quiet = state.buffered.is_empty() && !is_due;
            is_quiet && !state.is_incomplete && state.error.is_none()
        };
        let changed = &self.shared.changed;
        changed.wait_while_for(&mut state, is_waiting, wait);
        if let Some(error) = state.error.take() {
            return Err(error);
        }
        let buffered = std::mem::take(&mut state.buffered).finish();
        let (items, spilled) = buffered.unwrap_or_else(|error| {
            state.discard_buffer(error);
            Default::default()
        });
        self.spilled = spilled;
        let now = Instant::now();
        let mut changes = Changes {
            items,
            has_spilled: !self.spilled.is_empty(),
            incomplete: std::mem::take(&mut state.is_incomplete),
            ..Changes::default()
        };
        for ((server, prefix), _) in state.flushes.extract_if(|_, due| *due <= now) {
            match prefix {
                Some(prefix) => changes.flushed_prefixes.push((server, prefix)),
                None => changes.incomplete = true,
            }
        }
        Ok(changes)
    }

    /// Returns the next part of the changes that [`Self::take`] has left in files. Empty at the end.
    pub(super) fn take_spilled(&mut self) -> ClientResult<Vec<Change>> {
        self.spilled.next_part()
    }

    /// Returns the cause if buffered changes have been discarded since the last call.
    pub(super) fn take_buffer_error(&self) -> Option<ClientError> {
        self.shared.state.lock().buffer_error.take()
    }
}

impl SharedFeed {
    fn add(&self, server: usize, probe: &[u8], line: &[u8], is_wanted: impl Fn(&[u8]) -> bool) {
        let event = Fields(line);
        // Replicas are dropped when a rebalance starts. Migrating those deletions would destroy the original items.
        if event.value("cmd") == Some(b"copies") {
            return;
        }
        let connection = event.number("cfd");
        let effect = match event.value("action") {
            Some(b"touched") => Effect::Touched,
            Some(b"deleted") => Effect::Deleted,
            _ => Effect::Stored,
        };
        let mut state = self.state.lock();
        let is_own = connection.is_some() && state.own.get(&server).copied() == connection;
        match event.key("key") {
            Some(key) if key == probe => {
                state.own.insert(server, connection.unwrap_or_default());
                state.synced.insert(server);
            }
            _ if is_own => return,
            Some(key) => {
                let entry = (key, server);
                if is_own_key(&entry.0) || state.buffered.effect(&entry) == Some(effect) {
                    return;
                }
                // `is_wanted` is slow, so release the lock around it.
                drop(state);
                if !is_wanted(&entry.0) {
                    return;
                }
                state = self.state.lock();
                if let Err(error) = state.buffered.push((server, entry.0, effect)) {
                    state.discard_buffer(error);
                }
            }
            // A flush, or lines that the server has dropped.
            None => {
                let prefix = event.key("prefix");
                match event.number("delay").unwrap_or(0) {
                    0 if prefix.is_none() => state.is_incomplete = true,
                    0 => drop(state.flushes.insert((server, prefix), Instant::now())),
                    delay_s => {
                        // Add a second, because the server's clock has a resolution of one second.
                        let due = Instant::now() + Duration::from_secs(delay_s + 1);
                        state.flushes.insert((server, prefix), due);
                    }
                }
            }
        }
        drop(state);
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_that_do_not_fit_in_memory_are_kept() {
        larder_test_support::long_running!();
        let mut feed = ChangeFeed::new();
        let count = (16 << 20) / 250;
        for number in 0..count {
            let line = format!("type=item_change key={number:0250} cmd=set action=stored cfd=0");
            feed.shared.add(1, &feed.probe, line.as_bytes(), |_| true);
        }
        let changes = feed.take(Duration::ZERO).unwrap();
        assert!(!changes.incomplete && changes.has_spilled);
        let sizes = std::iter::repeat_with(|| feed.take_spilled().unwrap().len());
        let spilled: usize = sizes.take_while(|size| *size > 0).sum();
        assert_eq!(changes.items.len() + spilled, count);
    }

    #[test]
    fn changes_that_replication_applies_are_not_taken_for_those_of_clients() {
        let mut feed = ChangeFeed::new();
        for line in [
            "type=item_change key=replica cmd=copies action=deleted cfd=0",
            "type=item_change key=session cmd=delete action=deleted cfd=0",
        ] {
            feed.shared.add(1, &feed.probe, line.as_bytes(), |_| true);
        }
        let changes = feed.take(Duration::ZERO).unwrap();
        assert_eq!(changes.items, [(1, b"session".to_vec(), Effect::Deleted)]);
    }
}
