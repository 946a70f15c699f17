//! Connects replication (`--copies`) to the store: reads and writes items on behalf of other nodes, reports flushes,
//! and persists the state of the links across a restart. The replication logic itself is in `src/cluster/replication`,
//! and `session/write` reports the changes that clients make.
//!
//! Start reading at [`Shared::start_copies`]. `command.rs` answers messages from other nodes, and `state.rs` has the
//! state that all threads share.

pub(super) mod command;
pub(super) mod state;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::Shared;
use super::write::prefix_filter::PrefixFilter;
use super::write::{Origin, Writer};
use crate::cluster::own_keys::SAVED_LINKS;
use crate::compat::replication::{CopiedItem, Copies, CopyLimits, NodeItems, SavedLink};
use crate::limits::{COPIED_VALUE_SIZE_MAX, COPY_SIZE_MAX};
use crate::protocol::key::is_size;
use crate::store::{Delete, Fetch, Fetched, FlashValue, HashedKey, Put, PutMode, PutStatus};
use crate::time::Expiry;
use state::{DueFlushes, NodeCopies, WalkPosition};

/// Items visited per step of a key scan. A step takes some tens of microseconds.
const WALK_COUNT: usize = 128;

/// TTL, in seconds, of the item that holds the replication state across a restart. An older larder without replication
/// would keep this item while clients change other items, which makes the saved state wrong. The TTL limits how long a
/// later startup can pick up such wrong state.
const SAVED_TTL_S: u32 = 3600;

impl Shared {
    /// Starts replication, if it is configured. Must be called after the items are loaded and the node list is known,
    /// but before clients are served. `random` must be different on every startup.
    pub fn start_copies(&self, random: u64) -> Option<&NodeCopies> {
        // Delete the saved state even if replication is off, because it will be stale once this process has run.
        let saved = self
            .read(SAVED_LINKS)
            .and_then(|item| postcard::from_bytes(&item.value).ok());
        self.write(SAVED_LINKS, None);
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
        let filter = PrefixFilter::default();
        filter.set(links.rules().iter().map(|rule| rule.prefix.as_bytes()));
        Some(self.copies.get_or_init(|| NodeCopies {
            links,
            filter,
            errors: Mutex::default(),
            skipped: AtomicU64::new(0),
            due_flushes: Mutex::new(due_flushes),
            uploads: Arc::default(),
        }))
    }

    /// Stores the link state as an item, so that it is persisted along with all other items. Must be called after the
    /// last request.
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
                && self.store_replica(SAVED_LINKS, &item, PutMode::Set) == PutStatus::Stored
        };
        let mut links = copies.links.saved();
        if !store(&links) {
            links.iter_mut().for_each(SavedLink::forget);
            store(&links);
        }
    }

    /// Does a step of background replication work and returns true if more is pending. Must be called every few
    /// milliseconds, from a single thread.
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

    /// Runs `flush` and reports it to replication. An empty `prefix` means all keys.
    pub(super) fn flush_and_replicate<E>(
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

    fn peer_writer<'a>(&'a self, key: &'a HashedKey<'a>) -> Writer<'a> {
        Writer {
            shared: self,
            key,
            origin: Origin::Peer,
            now: self.clock.now(),
        }
    }

    fn store_replica(&self, key: &[u8], item: &CopiedItem, mode: PutMode) -> PutStatus {
        let key = self.store.key(key).with_bytes(key, item.binary_key);
        let writer = self.peer_writer(&key);
        let expiry_s = item
            .ttl_s
            .map_or(0, |ttl_s| writer.now.uptime_s.saturating_add(ttl_s));
        let put = Put {
            mode,
            client_flags: item.client_flags,
            expiry: Expiry::at(expiry_s),
            ..Put::SET
        };
        if item.value.len() <= COPY_SIZE_MAX {
            return writer.put(&put, &item.value).status;
        }
        let size = u32::try_from(item.value.len()).unwrap_or(u32::MAX);
        let mut upload = match writer.begin_upload(&put, size) {
            Ok(upload) => upload,
            Err(status) => return status,
        };
        for part in item.value.chunks(COPY_SIZE_MAX) {
            if let Err(status) = writer.fill_upload(&put, &mut upload, part) {
                self.store.abort_upload(upload);
                return status;
            }
        }
        writer.finish_upload(&put, upload).status
    }
}

impl NodeItems<WalkPosition> for Shared {
    fn read(&self, key: &[u8]) -> Option<CopiedItem> {
        let store = &self.store;
        let now = self.clock.now();
        let key = is_size(key.len()).then(|| store.key(key))?;
        let how = Fetch {
            no_bump: true,
            flash_value: FlashValue::Unneeded,
            ..Fetch::default()
        };
        let (mut item, pin) = store.fetch(&key, now, &how, |fetched| {
            let Fetched::Hit(hit) = fetched else {
                return None;
            };
            let size = hit.value_size() as usize;
            // Do not replicate items that are marked stale, or the empty placeholders that `mg` with `N` creates. Their
            // marks are not replicated, so the replica would look like a valid value.
            if hit.stale() || hit.token_sent() && size == 0 {
                return None;
            }
            if hit.is_on_flash() || size > COPIED_VALUE_SIZE_MAX {
                self.copies.get()?.skipped.fetch_add(1, Ordering::Relaxed);
                return None;
            }
            let mut item = CopiedItem {
                value: Vec::new(),
                client_flags: hit.client_flags(),
                ttl_s: hit.expiry().ttl_s(now),
                binary_key: hit.binary_key(),
            };
            let pin = (size > COPY_SIZE_MAX).then(|| hit.pin());
            if pin.is_none() {
                hit.copy_value(&mut item.value);
            }
            Some((item, pin))
        })?;
        if let Some(mut pin) = pin {
            while pin.remaining > 0 {
                store.read_pin(&mut pin, COPY_SIZE_MAX, &mut item.value);
            }
            store.unpin(pin);
        }
        Some(item)
    }

    fn write(&self, key: &[u8], item: Option<&CopiedItem>) {
        if !is_size(key.len()) {
            return;
        }
        let status = item.map(|item| self.store_replica(key, item, PutMode::Set));
        if status != Some(PutStatus::Stored) {
            let key = self.store.key(key);
            self.peer_writer(&key).delete(&Delete::default());
        }
    }

    fn add(&self, key: &[u8], item: &CopiedItem) {
        if is_size(key.len()) {
            self.store_replica(key, item, PutMode::Add);
        }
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

#[cfg(test)]
mod tests;
