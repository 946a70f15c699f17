//! Items as they travel between the nodes of a share: a sequence of records, each followed by its bytes.
//!
//! The first copy sends values in their stored form, after their dictionaries. A value above
//! [`COPIED_VALUE_SIZE_MAX`] takes one part in each exchange.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cluster::rebalance::{Carrier, Export, ShareId};
use crate::cluster::replication::{Cause, Dictionary, Form, Items, Mark, Value};
use crate::limits::{COPIED_VALUE_SIZE_MAX, COPY_SIZE_MAX};
use crate::session::Shared;
use crate::session::flash::tier::SessionReads;
use crate::session::request_context::RequestContext;
use crate::session::transfer::fills::Fills;
use crate::session::transfer::values::{ReadAs, describe, read_hit, read_rest, set_of};
use crate::store::{Delete, Fetch, Fetched, FlashValue, Hit, Pin, PutStatus, Store, Upload};

const PART_SIZE: usize = 256 << 10;

/// A share sends plain values once it has sent this many dictionaries.
const DICTIONARY_COUNT_MAX: usize = 32;

#[derive(Deserialize, Serialize)]
enum Record<'a> {
    Dictionary,
    Absent(&'a [u8]),
    Item(&'a [u8], Head, WireForm),
    /// Begins an item whose value has this size.
    Large(&'a [u8], Head, u32),
    Part,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Head {
    binary_key: bool,
    client_flags: u32,
    /// Since the epoch of the link.
    expires_s: Option<i64>,
    idle_s: u32,
    validity: Validity,
    is_fill: bool,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
enum Validity {
    Valid,
    Stale,
    /// The empty item that `mg` with `N` creates while a client computes the value.
    Placeholder,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
enum WireForm {
    Plain,
    LeftPlain,
    /// With the position of its dictionary among those that the share has sent.
    Compressed(Option<usize>),
}

/// What a link remembers between exchanges.
#[derive(Debug)]
pub(in crate::session) struct LinkItems {
    shares: BTreeMap<ShareId, ShareItems>,
    pub(super) fills: Fills,
    /// The bytes of the first copy that the last exchange has brought.
    pub(super) filled_size: u64,
}

#[derive(Debug, Default)]
struct ShareItems {
    /// Those that the source has sent, and the target has adopted.
    dictionaries: Vec<Dictionary>,
    sending: Option<Sending>,
    receiving: Option<Receiving>,
}

#[derive(Debug)]
struct Sending {
    size: usize,
    rest: Rest,
}

#[derive(Debug)]
enum Rest {
    Pinned(Pin),
    /// The value has been read from flash, and sent up to this position.
    Read(Vec<u8>, usize),
}

#[derive(Debug)]
struct Receiving {
    key: Box<[u8]>,
    head: Head,
    value: Value,
    missing_size: usize,
    /// `None` if the store has rejected the value.
    upload: Option<Upload>,
}

impl Default for LinkItems {
    fn default() -> Self {
        let mut fills = Fills::default();
        fills.load.waits_for_flash = true;
        Self {
            shares: BTreeMap::new(),
            fills,
            filled_size: 0,
        }
    }
}

impl LinkItems {
    pub(super) fn abort(self, store: &Store) {
        for share in self.shares.into_values() {
            if let Some(Rest::Pinned(pin)) = share.sending.map(|it| it.rest) {
                store.unpin(pin);
            }
            if let Some(upload) = share.receiving.and_then(|it| it.upload) {
                store.abort_upload(upload);
            }
        }
    }
}

/// The [`Carrier`] for one exchange.
pub(super) struct LinkCarrier<'a> {
    shared: &'a Shared,
    items: &'a mut LinkItems,
    flash_reads: Option<&'a SessionReads>,
    /// When each pending flush is due. It must also end the items that have moved by then.
    delayed_flushes: HashMap<Arc<[u8]>, Duration>,
    pub(super) filled_size: u64,
}

fn push(out: &mut Vec<u8>, record: &Record<'_>, bytes: &[u8]) {
    postcard::to_extend(&(record, bytes.len()), out).expect("a vector has room");
    out.extend_from_slice(bytes);
}

impl Sending {
    /// Appends the next part. Returns the rest, if there is one.
    fn send_part(mut self, store: &Store, out: &mut Vec<u8>) -> Option<Self> {
        let is_done = match &mut self.rest {
            Rest::Pinned(pin) => {
                let mut part = Vec::with_capacity(PART_SIZE + COPY_SIZE_MAX);
                while pin.remaining > 0 && part.len() < PART_SIZE {
                    store.read_pin(pin, COPY_SIZE_MAX, &mut part);
                }
                push(out, &Record::Part, &part);
                pin.remaining == 0
            }
            Rest::Read(value, sent) => {
                let end = value.len().min(*sent + PART_SIZE);
                push(
                    out,
                    &Record::Part,
                    &value[std::mem::replace(sent, end)..end],
                );
                end == value.len()
            }
        };
        match self.rest {
            _ if !is_done => return Some(self),
            Rest::Pinned(pin) => store.unpin(pin),
            Rest::Read(..) => {}
        }
        None
    }
}

fn validity_of(hit: &Hit<'_>) -> Validity {
    if hit.stale() {
        Validity::Stale
    } else if hit.token_sent() && hit.value_size() == 0 {
        Validity::Placeholder
    } else {
        Validity::Valid
    }
}

impl<'a> LinkCarrier<'a> {
    pub(super) fn new(ctx: &'a RequestContext<'_>, items: &'a mut LinkItems) -> Self {
        Self {
            shared: ctx.shared(),
            items,
            flash_reads: ctx.flash.as_ref().and_then(|flash| flash.reads.as_deref()),
            delayed_flushes: ctx.shared().delayed_flushes.deadlines(),
            filled_size: 0,
        }
    }

    /// The time to live of an item, up to the first flush that is scheduled for its key.
    fn ttl_s(&self, key: &[u8], ttl_s: Option<u32>) -> Option<i64> {
        let ttl_s = ttl_s.map(i64::from);
        if self.delayed_flushes.is_empty() {
            return ttl_s;
        }
        let deadlines = (0..=key.len()).filter_map(|size| self.delayed_flushes.get(&key[..size]));
        let left = deadlines.map(|at| at.saturating_sub(self.shared.clock.uptime()));
        left.filter_map(|left| left.as_secs().try_into().ok())
            .chain(ttl_s)
            .min()
    }

    fn continue_large(&mut self, share: ShareId, sending: Sending, out: &mut Vec<u8>) -> Export {
        let size = sending.size;
        let rest = sending.send_part(&self.shared.store, out);
        let export = rest
            .as_ref()
            .map_or(Export::Item(size), |_| Export::Unfinished);
        self.items.shares.entry(share).or_default().sending = rest;
        export
    }

    /// Builds the value that a head describes. Returns `None` if it has expired.
    fn value_of(&self, head: Head, epoch_s: i64) -> Option<Value> {
        let now_s = i64::from(self.shared.clock.now().uptime_s);
        let left_s = head
            .expires_s
            .map(|at| at.saturating_add(epoch_s).saturating_sub(now_s));
        left_s.is_none_or(|left_s| left_s > 0).then(|| Value {
            data: Vec::new(),
            client_flags: head.client_flags,
            ttl_s: left_s.map(|left_s| left_s.try_into().unwrap_or(u32::MAX)),
            binary_key: head.binary_key,
            idle_s: head.idle_s,
            form: Form::Plain,
        })
    }

    /// Returns false if the store has rejected the item.
    fn store(&self, key: &[u8], head: Head, value: &Value) -> bool {
        let shared = self.shared;
        if head.validity == Validity::Placeholder {
            let key = shared.store.key(key).with_bytes(key, head.binary_key);
            let writer = shared.peer_writer(&key);
            writer.delete(&Delete::default());
            let how = Fetch {
                vivify: Some(set_of(value, writer.now).expiry),
                recache: true,
                ..Fetch::default()
            };
            return writer.fetch(&how, |fetched| matches!(fetched, Fetched::Hit(_))) == Some(true);
        }
        let plain = self.plain_for_margin(head, value);
        let value = plain.as_ref().unwrap_or(value);
        let is_stored = shared.write_value(key, value, Mark::None, &self.items.fills, head.is_fill);
        self.mark_if_stale(key, head);
        is_stored
    }

    /// Without eviction, the items of a full node must fit into an equal one, whose partly filled pages differ. Only a
    /// bulk load of plain values gains that margin.
    fn plain_for_margin(&self, head: Head, value: &Value) -> Option<Value> {
        match &value.form {
            Form::Compressed(dictionary) if head.is_fill && !self.shared.store.evicts() => {
                Some(Value {
                    data: self.shared.decompress(&value.data, dictionary.as_ref())?,
                    form: Form::Plain,
                    ..*value
                })
            }
            _ => None,
        }
    }

    fn mark_if_stale(&self, key: &[u8], head: Head) {
        if head.validity == Validity::Stale {
            let how = Delete {
                invalidate: true,
                ..Delete::default()
            };
            self.shared
                .peer_writer(&self.shared.store.key(key))
                .delete(&how);
        }
    }

    /// Adds a part to a large value. Returns the value if more must follow, and whether the store has rejected it.
    fn receive_part(&self, mut large: Receiving, part: &[u8]) -> Option<(Option<Receiving>, bool)> {
        let store = &self.shared.store;
        let key = store
            .key(&large.key)
            .with_bytes(&large.key, large.head.binary_key);
        let writer = self.shared.peer_writer(&key);
        let put = set_of(&large.value, writer.now);
        let is_too_long = part.len() > large.missing_size;
        let has_failed = |upload: &mut Upload| {
            is_too_long
                || (part.chunks(COPY_SIZE_MAX))
                    .any(|it| writer.fill_upload(&put, upload, it).is_err())
        };
        if let Some(upload) = large.upload.take_if(has_failed) {
            store.abort_upload(upload);
        }
        large.missing_size = large.missing_size.checked_sub(part.len())?;
        if large.missing_size > 0 {
            return Some((Some(large), false));
        }
        let status = large
            .upload
            .map(|upload| writer.finish_upload(&put, upload).status);
        if status == Some(PutStatus::Stored) {
            store.backdate(&key, large.head.idle_s, writer.now);
            self.mark_if_stale(&large.key, large.head);
        } else {
            writer.delete(&Delete::default());
        }
        Some((None, status != Some(PutStatus::Stored)))
    }

    /// Returns whether an item was rejected, or `None` if the record is invalid.
    fn apply(
        &mut self,
        share: &mut ShareItems,
        record: &Record<'_>,
        bytes: &[u8],
        epoch_s: i64,
    ) -> Option<bool> {
        let shared = self.shared;
        if share.receiving.is_some() != matches!(record, Record::Part) {
            return None;
        }
        match *record {
            Record::Dictionary if share.dictionaries.len() < DICTIONARY_COUNT_MAX => {
                share.dictionaries.push(shared.adopt_dictionary(bytes));
            }
            Record::Dictionary => return None,
            Record::Absent(key) => shared.delete(key),
            Record::Item(key, head, form) => {
                shared.checked_key(key)?;
                let Some(mut value) = self.value_of(head, epoch_s) else {
                    shared.delete(key);
                    return Some(false);
                };
                value.data = bytes.to_vec();
                value.form = match form {
                    WireForm::Plain => Form::Plain,
                    WireForm::LeftPlain => Form::LeftPlain,
                    WireForm::Compressed(None) => Form::Compressed(None),
                    WireForm::Compressed(Some(at)) => {
                        Form::Compressed(Some(share.dictionaries.get(at)?.clone()))
                    }
                };
                self.filled_size += if head.is_fill { bytes.len() as u64 } else { 0 };
                return Some(!self.store(key, head, &value));
            }
            Record::Large(key, head, size) => {
                let hashed = shared.checked_key(key)?.with_bytes(key, head.binary_key);
                let writer = shared.peer_writer(&hashed);
                let live = self.value_of(head, epoch_s);
                let upload = (live.as_ref())
                    .and_then(|it| writer.begin_upload(&set_of(it, writer.now), size).ok());
                let lasting = Head {
                    expires_s: None,
                    ..head
                };
                share.receiving = Some(Receiving {
                    key: key.into(),
                    head,
                    value: live.or_else(|| self.value_of(lasting, epoch_s))?,
                    missing_size: size as usize,
                    upload,
                });
            }
            Record::Part => {
                let large = share.receiving.take()?;
                self.filled_size += if large.head.is_fill {
                    bytes.len() as u64
                } else {
                    0
                };
                let is_rejected;
                (share.receiving, is_rejected) = self.receive_part(large, bytes)?;
                return Some(is_rejected);
            }
        }
        Some(false)
    }
}

impl Carrier for LinkCarrier<'_> {
    fn export(
        &mut self,
        id: ShareId,
        key: &[u8],
        cause: Cause,
        epoch_s: i64,
        out: &mut Vec<u8>,
    ) -> Export {
        let share = self.items.shares.entry(id).or_default();
        if let Some(sending) = share.sending.take() {
            return self.continue_large(id, sending, out);
        }
        let read_as = match cause {
            Cause::Fill if share.dictionaries.len() < DICTIONARY_COUNT_MAX => ReadAs::Stored,
            _ => ReadAs::Plain,
        };
        let (store, now) = (&self.shared.store, self.shared.clock.now());
        let hashed = store.key(key);
        let flash_read = self.flash_reads.and_then(|reads| reads.find(hashed.hash));
        let how = Fetch {
            no_bump: true,
            flash_value: flash_read.map_or(FlashValue::NotRead, |read| {
                FlashValue::Read(read.place.number())
            }),
            ..Fetch::default()
        };
        let found = store.fetch(&hashed, now, &how, |fetched| {
            let Fetched::Hit(hit) = fetched else {
                return None;
            };
            let size = hit.value_size() as usize;
            let (value, pin) = if hit.is_on_flash() {
                let data = flash_read?.value()?.to_vec();
                (describe(hit, data, Form::Plain, now), None)
            } else if size > COPIED_VALUE_SIZE_MAX {
                (describe(hit, Vec::new(), Form::Plain, now), Some(hit.pin()))
            } else {
                read_hit(store, hit, read_as, now)
            };
            Some((value, pin, size, validity_of(hit)))
        });
        let Some((mut value, pin, size, validity)) = found else {
            if self.shared.flash.is_some() && self.shared.stamp(key).is_some() {
                return Export::Unfinished;
            }
            if cause == Cause::Change {
                push(out, &Record::Absent(key), &[]);
            }
            return Export::Absent;
        };
        let since_epoch_s = i64::from(now.uptime_s).saturating_sub(epoch_s);
        let head = Head {
            binary_key: value.binary_key,
            client_flags: value.client_flags,
            expires_s: (self.ttl_s(key, value.ttl_s))
                .map(|ttl_s| since_epoch_s.saturating_add(ttl_s)),
            idle_s: value.idle_s,
            validity,
            is_fill: cause == Cause::Fill,
        };
        if size > COPIED_VALUE_SIZE_MAX {
            push(
                out,
                &Record::Large(key, head, size.try_into().expect("the size of an item")),
                &[],
            );
            let rest = pin.map_or_else(|| Rest::Read(value.data, 0), Rest::Pinned);
            return self.continue_large(id, Sending { size, rest }, out);
        }
        read_rest(store, &mut value, pin);
        let dictionaries = &mut self.items.shares.entry(id).or_default().dictionaries;
        let form = match value.form {
            Form::Plain => WireForm::Plain,
            Form::LeftPlain => WireForm::LeftPlain,
            Form::Compressed(dictionary) => WireForm::Compressed(dictionary.map(|dictionary| {
                dictionaries
                    .iter()
                    .position(|it| *it == dictionary)
                    .unwrap_or_else(|| {
                        push(
                            out,
                            &Record::Dictionary,
                            &self.shared.dictionary_text(&dictionary),
                        );
                        dictionaries.push(dictionary);
                        dictionaries.len() - 1
                    })
            })),
        };
        push(out, &Record::Item(key, head, form), &value.data);
        Export::Item(size)
    }

    fn import(&mut self, id: ShareId, mut items: &[u8], epoch_s: i64) -> Option<u64> {
        let mut share = self.items.shares.remove(&id).unwrap_or_default();
        let mut apply_all = || {
            let mut rejected = 0;
            while !items.is_empty() {
                let ((record, size), rest) =
                    postcard::take_from_bytes::<(Record<'_>, usize)>(items).ok()?;
                let bytes;
                (bytes, items) = rest.split_at_checked(size)?;
                rejected += u64::from(self.apply(&mut share, &record, bytes, epoch_s)?);
            }
            Some(rejected)
        };
        let rejected = apply_all();
        self.items.shares.insert(id, share);
        rejected
    }
}
