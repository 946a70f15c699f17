//! Reads items for another node, and stores those that come from there.
//!
//! Keys and values come from outside, so their sizes are checked here. All changes go through `session/write`, which
//! wakes waiting clients and feeds `watch`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::fills::Fills;
use crate::cluster::replication::{Dictionary, Form, Mark, Stamp, Stored, Value};
use crate::limits::{COPIED_VALUE_SIZE_MAX, COPY_SIZE_MAX};
use crate::protocol::key::is_size;
use crate::session::Shared;
use crate::session::write::{Origin, Writer};
use crate::store::{
    Arrival, Compress, Delete, Fetch, Fetched, FlashValue, HashedKey, Hit, ItemStamp,
    NumberedDictionary, PeerPut, PeerValue, Pin, Put, PutStatus, Store, StoredForm,
};
use crate::time::{Expiry, Now};

pub(in crate::session) fn expiry_of(ttl_s: Option<u32>, now: Now) -> Expiry {
    ttl_s.map_or(Expiry::NEVER, |ttl_s| {
        Expiry::at(now.uptime_s.saturating_add(ttl_s))
    })
}

pub(in crate::session) fn set_of(value: &Value, now: Now) -> Put {
    Put {
        client_flags: value.client_flags,
        expiry: expiry_of(value.ttl_s, now),
        drop_on_failure: true,
        ..Put::SET
    }
}

fn arrival_of(value: &Value, mark: Mark) -> Arrival {
    Arrival {
        is_replica: mark == Mark::Replica,
        idle_s: value.idle_s,
    }
}

pub(in crate::session) const fn stamp_of(stamp: ItemStamp) -> Stamp {
    Stamp {
        serial: stamp.serial,
        is_replica: stamp.is_replica,
    }
}

pub(in crate::session) fn numbered(dictionary: &Dictionary) -> Arc<NumberedDictionary> {
    let numbered = Arc::clone(&dictionary.0).downcast();
    numbered.expect("all dictionaries come from the store")
}

/// The form in which a compressed value is read.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(in crate::session) enum ReadAs {
    Plain,
    Stored,
}

pub(in crate::session) fn describe(hit: &Hit<'_>, data: Vec<u8>, form: Form, now: Now) -> Value {
    Value {
        data,
        client_flags: hit.client_flags(),
        ttl_s: hit.expiry().ttl_s(now),
        binary_key: hit.binary_key(),
        idle_s: hit.idle_before_s(),
        form,
    }
}

/// Reads a value in memory under the shard's lock. [`read_rest`] must follow, without it.
pub(in crate::session) fn read_hit(
    store: &Store,
    hit: &Hit<'_>,
    read_as: ReadAs,
    now: Now,
) -> (Value, Option<Pin>) {
    let size = hit.value_size() as usize;
    // Each buffer is allocated whole, for the reason that `encode_message` gives.
    let (data, form, pin) = match hit.stored_form() {
        // A dictionary has text of other keys, which an ACL may not allow on the peer either.
        StoredForm::Small(bytes, dictionary)
            if read_as == ReadAs::Stored && store.uses_dictionaries() =>
        {
            let dictionary = Dictionary(Arc::<NumberedDictionary>::clone(dictionary));
            (bytes.to_vec(), Form::Compressed(Some(dictionary)), None)
        }
        StoredForm::Blocks { start, size } if read_as == ReadAs::Stored => {
            let mut data = Vec::with_capacity(size);
            data.extend_from_slice(start);
            (data, Form::Compressed(None), Some(hit.pin()))
        }
        stored => {
            let is_left = matches!(stored, StoredForm::Plain)
                && read_as == ReadAs::Stored
                && store.is_short_of_memory();
            let mut data = Vec::with_capacity(size);
            let pin = (size > COPY_SIZE_MAX).then(|| hit.pin());
            if pin.is_none() {
                hit.copy_value(&mut data);
            }
            (
                data,
                if is_left {
                    Form::LeftPlain
                } else {
                    Form::Plain
                },
                pin,
            )
        }
    };
    (describe(hit, data, form, now), pin)
}

pub(in crate::session) fn read_rest(store: &Store, value: &mut Value, pin: Option<Pin>) {
    if let Some(mut pin) = pin {
        if matches!(value.form, Form::Compressed(_)) {
            store.read_pin_compressed(&mut pin, &mut value.data);
        }
        while pin.remaining > 0 {
            store.read_pin(&mut pin, COPY_SIZE_MAX, &mut value.data);
        }
        store.unpin(pin);
    }
}

impl Shared {
    /// `None` if no item can have this key.
    pub(in crate::session) fn checked_key<'k>(&self, key: &'k [u8]) -> Option<HashedKey<'k>> {
        is_size(key.len()).then(|| self.store.key(key))
    }

    pub(in crate::session) fn peer_writer<'a>(&'a self, key: &'a HashedKey<'a>) -> Writer<'a> {
        Writer {
            shared: self,
            key,
            origin: Origin::Peer,
            now: self.clock.now(),
        }
    }

    /// Reads an item if it can be replicated. `skipped` counts the values that are too large or on flash.
    pub(in crate::session) fn read_value(
        &self,
        key: &[u8],
        skipped: Option<&AtomicU64>,
    ) -> Option<Value> {
        Some(self.read_as(ReadAs::Plain, key, skipped)?.value)
    }

    pub(in crate::session) fn read_as(
        &self,
        read_as: ReadAs,
        key: &[u8],
        skipped: Option<&AtomicU64>,
    ) -> Option<Stored> {
        let store = &self.store;
        let now = self.clock.now();
        let key = self.checked_key(key)?;
        let how = Fetch {
            no_bump: true,
            flash_value: FlashValue::Unneeded,
            ..Fetch::default()
        };
        let (mut stored, pin) = store.fetch(&key, now, &how, |fetched| {
            let Fetched::Hit(hit) = fetched else {
                return None;
            };
            let size = hit.value_size() as usize;
            // Do not replicate items that are marked stale, or the empty placeholders that `mg` with `N` creates. These
            // flags are not replicated, so the replica would look like a valid value.
            if hit.stale() || hit.token_sent() && size == 0 {
                return None;
            }
            if hit.is_on_flash() || size > COPIED_VALUE_SIZE_MAX {
                skipped?.fetch_add(1, Ordering::Relaxed);
                return None;
            }
            let (value, pin) = read_hit(store, hit, read_as, now);
            let stored = Stored {
                value,
                plain_size: size,
                stamp: stamp_of(hit.stamp()),
            };
            Some((stored, pin))
        })?;
        if pin.is_some() {
            read_rest(store, &mut stored.value, pin);
        }
        Some(stored)
    }

    /// Stores a value from another node. `is_fill` says that it is one of many. Returns false if the store rejects it,
    /// in which case the old item has been deleted.
    pub(in crate::session) fn write_value(
        &self,
        key: &[u8],
        value: &Value,
        mark: Mark,
        fills: &Fills,
        is_fill: bool,
    ) -> bool {
        let size = key.len() + value.data.len();
        let mut compress = Compress::Later;
        match &value.form {
            Form::Compressed(dictionary) => {
                return self.write_compressed(key, value, dictionary.as_ref(), mark, fills);
            }
            Form::LeftPlain => {
                fills.count_dense(size);
                // Without eviction, all items of a full peer must fit, so they need a margin.
                if !self.store.evicts() {
                    compress = Compress::Now;
                }
            }
            Form::Plain if is_fill => compress = fills.count_plain(size),
            Form::Plain => {}
        }
        self.store_value(key, value, mark, compress)
    }

    /// Stores a value that the peer has compressed, as a plain one if it cannot stay so.
    fn write_compressed(
        &self,
        key: &[u8],
        value: &Value,
        dictionary: Option<&Dictionary>,
        mark: Mark,
        fills: &Fills,
    ) -> bool {
        let Some(hashed) = self.checked_key(key) else {
            return false;
        };
        let hashed = hashed.with_bytes(key, value.binary_key);
        let writer = self.peer_writer(&hashed);
        let dictionary = dictionary.map(numbered);
        let compressed = PeerValue {
            bytes: &value.data,
            dictionary: dictionary.as_ref(),
        };
        let arrival = arrival_of(value, mark);
        match writer.put_from_peer(&set_of(value, writer.now), compressed, arrival) {
            PeerPut::Stored => {
                fills.count_dense(key.len() + value.data.len());
                true
            }
            PeerPut::MustBePlain(data) => {
                let plain = Value {
                    data,
                    form: Form::Plain,
                    ..*value
                };
                self.write_value(key, &plain, mark, fills, true)
            }
            PeerPut::Invalid => {
                writer.delete(&Delete::default());
                fills.report_invalid_value();
                false
            }
        }
    }

    /// Stores a plain value that does not come from a client. Returns false if the store rejects it, in which case
    /// the old item has been deleted.
    pub(in crate::session) fn store_value(
        &self,
        key: &[u8],
        value: &Value,
        mark: Mark,
        compress: Compress,
    ) -> bool {
        let Some(hashed) = self.checked_key(key) else {
            return false;
        };
        let key = hashed.with_bytes(key, value.binary_key);
        let writer = self.peer_writer(&key);
        let put = set_of(value, writer.now);
        let data = &value.data;
        let mut idle_s = value.idle_s;
        // A value without an idle time is a client's recent write, which usually replaces an item.
        if idle_s > 0
            && compress == Compress::Later
            && data.len() <= COPY_SIZE_MAX
            && writer.try_add_from_peer(&put, data, arrival_of(value, mark))
        {
            return true;
        }
        if idle_s > 0
            && let Some(own_s) = self.store.idle_s(&key, writer.now)
        {
            idle_s = idle_s.min(own_s);
        }
        let status = match (mark, compress) {
            _ if data.len() > COPY_SIZE_MAX => upload(writer, &put, data, mark),
            (Mark::Replica, _) => writer.put_replica(&put, data, compress).status,
            (Mark::None, Compress::Now) => writer.put_compressed(&put, data).status,
            (Mark::None, Compress::Later) => writer.put(&put, data).status,
        };
        if matches!(compress, Compress::Now) {
            self.store.compress_loaded(&key, data.len(), writer.now);
        }
        if status == PutStatus::Stored && idle_s > 0 {
            // No client can have written the key meanwhile: replication holds the engine's lock for it, and a rebalance
            // imports only into a share that does not have the turn.
            self.store.backdate(&key, idle_s, writer.now);
        }
        status == PutStatus::Stored
    }
}

/// Stores a large value in parts, so that the shard's lock is never held for long.
fn upload(writer: Writer<'_>, put: &Put, data: &[u8], mark: Mark) -> PutStatus {
    let size = u32::try_from(data.len()).unwrap_or(u32::MAX);
    let mut upload = match writer.begin_upload(put, size) {
        Ok(upload) => upload,
        Err(status) => return status,
    };
    for part in data.chunks(COPY_SIZE_MAX) {
        if let Err(status) = writer.fill_upload(put, &mut upload, part) {
            writer.shared.store.abort_upload(upload);
            return status;
        }
    }
    match mark {
        Mark::Replica => writer.finish_replica_upload(put, upload).status,
        Mark::None => writer.finish_upload(put, upload).status,
    }
}
