//! Connects the replication engine of release 0.5.0 (`src/cluster/compat/replication`) to the store. The daemon does
//! not use it, but a program that calls [`Shared::start_copies`] does.

#![expect(deprecated, reason = "the engine of release 0.5.0")]

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;

use crate::cluster::Node;
use crate::cluster::compat::replication::{CopiedItem, Copies, CopyLimits, NodeItems, SavedLink};
use crate::cluster::own_keys::SAVED_LINKS;
use crate::cluster::replication::{Items, Mark, Value};
use crate::limits::COPIED_VALUE_SIZE_MAX;
use crate::session::Shared;
use crate::session::replication::state::DueFlushes;
use crate::store::{Compress, DumpCursor, PutMode};

/// Cursor of a key scan, and whether the scan has finished.
type WalkPosition = (DumpCursor, bool);

#[deprecated(
    since = "0.6.0",
    note = "`server::Server` runs replication with a new engine"
)]
#[derive(Debug)]
pub struct NodeCopies {
    pub links: Copies<WalkPosition>,
    /// For each node whose last request failed, the reason.
    pub errors: Mutex<Vec<(Node, String)>>,
    /// Number of values that were not replicated because they were too large or on flash.
    pub(in crate::session) skipped: AtomicU64,
    due_flushes: Mutex<DueFlushes>,
}

/// Items visited per step of a key scan. A step takes some tens of microseconds.
const WALK_COUNT: usize = 128;

/// TTL, in seconds, of the item that holds the replication state across a restart. An older larder without replication
/// would keep this item while clients change other items, which makes the saved state wrong. The TTL limits how long a
/// later startup can pick up such wrong state.
const SAVED_TTL_S: u32 = 3600;

impl Shared {
    /// Starts replication, if it is configured. Must be called after the items are loaded and the node list is known,
    /// but before clients are served. `random` must be different on every startup.
    #[deprecated(
        since = "0.6.0",
        note = "`server::Server` runs replication with a new engine"
    )]
    pub fn start_copies(&self, random: u64) -> Option<&NodeCopies> {
        // Delete the saved state even if replication is off, because it will be stale once this process has run.
        let saved = self
            .read_value(SAVED_LINKS, None)
            .and_then(|value| postcard::from_bytes(&value.data).ok());
        self.delete(SAVED_LINKS);
        let (saved, due_flushes): (Vec<SavedLink>, DueFlushes) = saved.unwrap_or_default();
        let settings = &self.start_config.cluster;
        if settings.copies.is_empty() {
            return None;
        }
        let links = Copies::new(
            settings.copies.clone(),
            settings.copies_unhashed.clone(),
            self.endpoint.node().clone(),
            CopyLimits::default(),
            random,
        );
        links.start(self.endpoint.view().nodes(), saved, self);
        let prefixes = links.rules().iter().map(|rule| rule.prefix.as_bytes());
        self.replication.filter.set(prefixes);
        Some(self.copies.get_or_init(|| NodeCopies {
            links,
            errors: Mutex::default(),
            skipped: AtomicU64::new(0),
            due_flushes: Mutex::new(due_flushes),
        }))
    }

    /// Stores the link state as an item, so that it is persisted along with all other items. Must be called after the
    /// last request.
    #[deprecated(
        since = "0.6.0",
        note = "`server::Server` runs replication with a new engine"
    )]
    pub fn save_copies(&self) {
        let Some(copies) = self.copies.get() else {
            return;
        };
        let store = |links: &[SavedLink]| {
            let item = CopiedItem {
                value: postcard::to_allocvec(&(links, &*copies.due_flushes.lock()))
                    .unwrap_or_default(),
                client_flags: 0,
                ttl_s: Some(SAVED_TTL_S),
                binary_key: false,
            };
            item.value.len() <= COPIED_VALUE_SIZE_MAX
                && self.store_copy(SAVED_LINKS, &item, PutMode::Set)
        };
        let mut links = copies.links.saved();
        if !store(&links) {
            links.iter_mut().for_each(SavedLink::forget);
            store(&links);
        }
    }

    /// Does a step of background replication work and returns true if more is pending. Must be called every few
    /// milliseconds, from a single thread.
    #[deprecated(
        since = "0.6.0",
        note = "`server::Server` runs replication with a new engine"
    )]
    pub fn maintain_copies(&self, copies: &NodeCopies) -> bool {
        let now_s = self.clock.now().unix_s;
        let due: Vec<_> = copies
            .due_flushes
            .lock()
            .extract_if(|_, at_s| *at_s <= now_s)
            .collect();
        for (prefix, _) in due {
            copies.links.flush(&prefix, || ((), true));
        }
        let view = Arc::clone(&self.endpoint.view());
        copies.links.maintain(view.nodes(), self)
    }

    /// Runs `flush` and reports it to this engine, if it is running. An empty `prefix` means all keys.
    pub(in crate::session) fn flush_copies<E>(
        &self,
        prefix: &[u8],
        at_uptime_s: Option<u32>,
        flush: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(copies) = self.copies.get() else {
            return flush();
        };
        copies.links.flush(prefix, || {
            let result = flush();
            // A new flush replaces any pending flush of the same prefix.
            match at_uptime_s {
                _ if result.is_err() => return (result, false),
                Some(at_s) => copies
                    .due_flushes
                    .lock()
                    .insert(prefix.to_vec(), self.clock.now().unix_of(at_s)),
                None => copies.due_flushes.lock().remove(prefix),
            };
            (result, at_uptime_s.is_none())
        })
    }

    /// Runs a client's `change` of `key`, which returns its result and whether it has changed the item.
    pub(in crate::session) fn change_copy<R>(
        &self,
        key: &[u8],
        change: impl FnOnce() -> (R, bool),
    ) -> R {
        match self.copies.get() {
            Some(copies) => copies.links.change(key, self, change),
            None => change().0,
        }
    }

    pub(in crate::session) fn has_copies(&self) -> bool {
        self.copies.get().is_some()
    }

    /// Answers a message of the `copies` command. `None` if it is invalid.
    pub(in crate::session) fn answer_copies(&self, message: &[u8]) -> Option<Vec<u8>> {
        let request = postcard::from_bytes(message).ok()?;
        postcard::to_allocvec(&self.copies.get()?.links.answer(request, self)).ok()
    }

    fn store_copy(&self, key: &[u8], item: &CopiedItem, mode: PutMode) -> bool {
        let value = Value {
            data: item.value.clone(),
            client_flags: item.client_flags,
            ttl_s: item.ttl_s,
            binary_key: item.binary_key,
            idle_s: 0,
        };
        self.store_value(key, &value, mode, Mark::None, Compress::Later)
    }
}

impl NodeItems<WalkPosition> for Shared {
    fn read(&self, key: &[u8]) -> Option<CopiedItem> {
        let value = self.read_value(key, self.copies.get().map(|it| &it.skipped))?;
        Some(CopiedItem {
            value: value.data,
            client_flags: value.client_flags,
            ttl_s: value.ttl_s,
            binary_key: value.binary_key,
        })
    }

    fn write(&self, key: &[u8], item: Option<&CopiedItem>) {
        if !item.is_some_and(|item| self.store_copy(key, item, PutMode::Set)) {
            self.delete(key);
        }
    }

    fn add(&self, key: &[u8], item: &CopiedItem) {
        self.store_copy(key, item, PutMode::Add);
    }

    fn list(&self, prefix: &[u8], (cursor, has_ended): &mut WalkPosition) -> Option<Vec<Vec<u8>>> {
        if *has_ended {
            return None;
        }
        let mut keys = Vec::new();
        *has_ended = self.store.dump(
            cursor,
            u64::MAX,
            self.clock.now(),
            WALK_COUNT,
            &mut |item| {
                keys.extend(item.key.starts_with(prefix).then(|| item.key.to_vec()));
            },
        );
        Some(keys)
    }

    fn entry(&self, name: &[u8]) -> Option<Vec<u8>> {
        Some(self.endpoint.view().entry(name)?.bytes.to_vec())
    }

    fn delete_entry(&self, name: &[u8]) {
        // Ignore the result: deleting can only fail for the node list, not for other `config` entries.
        let _ = self.endpoint.delete(name);
    }

    fn now(&self) -> Duration {
        self.clock.uptime()
    }
}
