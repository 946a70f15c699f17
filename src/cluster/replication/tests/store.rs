//! The store and the clocks of a simulated node.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::super::{
    Cause, DelayedFlush, Dictionary, Form, ItemFilter, Items, Mark, ScanStep, Serials, Stamp,
    Stored, Value,
};
use crate::Node;

/// The Unix time at which every simulation starts, in milliseconds.
pub(super) const START_UNIX_MS: u64 = 1_800_000_000_000;

/// Values are stored plain, compressed alone, or with one of more dictionaries than a link can carry.
const TEXT_COUNT: u64 = 19;
const NO_DICTIONARY: u8 = 1;

/// Identifies the client write that created a value. It is also the data of the value.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Version {
    pub(super) key: usize,
    pub(super) time: u64,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct StoredItem {
    pub(super) version: Version,
    pub(super) stamp: Stamp,
    pub(super) expires_ms: Option<u64>,
    /// False for an item that is too large to replicate, or is on flash.
    pub(super) is_replicable: bool,
}

pub(super) type ItemMap = BTreeMap<Vec<u8>, StoredItem>;

#[derive(Debug, Default)]
pub(super) struct MapStore {
    pub(super) items: RefCell<ItemMap>,
    pub(super) serial: Cell<u64>,
    /// The highest serial number of an evicted item that a client had written.
    pub(super) evicted_serial: Cell<u64>,
    pub(super) now_ms: Cell<u64>,
    /// How far the wall clock has been set back.
    pub(super) clock_step_ms: Cell<u64>,
    pub(super) delayed_flushes: RefCell<Vec<DelayedFlush>>,
    pub(super) is_rebalancing: Cell<bool>,
    /// The old list of a rebalance.
    pub(super) rebalanced_list: RefCell<Vec<Node>>,
    pub(super) is_flush_table_full: Cell<bool>,
    /// The number of scans that have started.
    pub(super) scan_count: Cell<usize>,
    pub(super) filter_count: Cell<usize>,
    /// The writes that the real store would treat as a bulk load.
    pub(super) fill_count: Cell<usize>,
    /// When a client last read each key, or the peer reported a read.
    pub(super) read_at: RefCell<BTreeMap<Vec<u8>, Duration>>,
    /// Bytes that are appended to each value that is read.
    pub(super) padding: Cell<usize>,
    /// By their text, which is one byte.
    pub(super) dictionaries: RefCell<BTreeMap<u8, Dictionary>>,
    /// The writes of compressed values.
    pub(super) compressed_count: Cell<usize>,
}

impl MapStore {
    pub(super) fn get(&self, key: &[u8]) -> Option<StoredItem> {
        let items = self.items.borrow();
        items.get(key).filter(|item| self.is_live(item)).cloned()
    }

    pub(super) fn put(&self, key: &[u8], version: Version, ttl_s: Option<u32>, mark: Mark) {
        self.serial.set(self.serial.get() + 1);
        let item = StoredItem {
            version,
            stamp: Stamp {
                serial: self.serial.get(),
                is_replica: matches!(mark, Mark::Replica),
            },
            expires_ms: self.expiry(ttl_s),
            is_replicable: true,
        };
        self.items.borrow_mut().insert(key.to_vec(), item);
    }

    /// Changes a live item in place. Returns false if there is none.
    pub(super) fn update(&self, key: &[u8], change: impl FnOnce(&mut StoredItem)) -> bool {
        let mut items = self.items.borrow_mut();
        let item = items.get_mut(key).filter(|item| self.is_live(item));
        item.map(change).is_some()
    }

    pub(super) fn evict(&self, key: &[u8]) {
        let evicted = self.items.borrow_mut().remove(key);
        if let Some(item) = evicted.filter(|item| !item.stamp.is_replica) {
            self.evicted_serial.update(|it| it.max(item.stamp.serial));
        }
    }

    pub(super) fn flush(&self, prefix: &[u8]) {
        let mut items = self.items.borrow_mut();
        items.retain(|key, _| !key.starts_with(prefix));
    }

    fn is_live(&self, item: &StoredItem) -> bool {
        item.expires_ms.is_none_or(|at| at > self.now_ms.get())
    }

    /// As in the real store, items expire at whole seconds.
    pub(super) fn expiry(&self, ttl_s: Option<u32>) -> Option<u64> {
        ttl_s.map(|ttl_s| 1000 * (self.now_ms.get() / 1000 + u64::from(ttl_s)))
    }

    fn remaining_s(&self, item: &StoredItem) -> Option<u32> {
        let remaining_ms = item.expires_ms? - self.now_ms.get();
        Some(remaining_ms.div_ceil(1000).try_into().unwrap())
    }
}

pub(super) fn value_of(version: Version) -> Value {
    Value {
        data: postcard::to_vec(&version).unwrap(),
        client_flags: 0,
        ttl_s: None,
        binary_key: false,
        idle_s: 0,
        form: Form::Plain,
    }
}

impl Items for MapStore {
    /// The last key that the scan has visited.
    type Cursor = Vec<u8>;

    fn stamp(&self, key: &[u8]) -> Option<Stamp> {
        Some(self.get(key)?.stamp)
    }

    fn ttl_s(&self, key: &[u8]) -> Option<Option<u32>> {
        Some(self.remaining_s(&self.get(key)?))
    }

    fn read(&self, key: &[u8]) -> Option<Value> {
        let item = self.get(key).filter(|item| item.is_replicable)?;
        let mut value = value_of(item.version);
        value.ttl_s = self.remaining_s(&item);
        value.data.extend_from_slice(&vec![0; self.padding.get()]);
        Some(value)
    }

    /// A compressed value ends with the text of its dictionary, or with [`NO_DICTIONARY`].
    fn read_stored(&self, key: &[u8]) -> Option<Stored> {
        let mut value = self.read(key)?;
        let plain_size = value.data.len();
        let stamp = self.stamp(key)?;
        let Version { key, time } = self.get(key)?.version;
        let text = u8::try_from((time + key as u64) % TEXT_COUNT).unwrap();
        if text != 0 {
            value.data.push(text);
            let dictionary = (text != NO_DICTIONARY).then(|| self.adopt_dictionary(&[text]));
            value.form = Form::Compressed(dictionary);
        } else if time.is_multiple_of(2) {
            value.form = Form::LeftPlain;
        }
        Some(Stored {
            value,
            plain_size,
            stamp,
        })
    }

    fn decompress(&self, data: &[u8], dictionary: Option<&Dictionary>) -> Option<Vec<u8>> {
        let text = dictionary.map_or(vec![NO_DICTIONARY], |it| self.dictionary_text(it));
        data.strip_suffix(&text[..]).map(<[u8]>::to_vec)
    }

    fn dictionary_text(&self, dictionary: &Dictionary) -> Vec<u8> {
        vec![*dictionary.0.downcast_ref().unwrap()]
    }

    fn adopt_dictionary(&self, text: &[u8]) -> Dictionary {
        let text = text.first().copied().unwrap_or(0);
        let mut dictionaries = self.dictionaries.borrow_mut();
        let new = || Dictionary(Arc::new(text));
        dictionaries.entry(text).or_insert_with(new).clone()
    }

    fn write(&self, key: &[u8], value: &Value, mark: Mark, cause: Cause) {
        self.fill_count
            .update(|it| it + usize::from(cause == Cause::Fill));
        let data = match &value.form {
            Form::Plain | Form::LeftPlain => value.data.clone(),
            Form::Compressed(dictionary) => {
                self.compressed_count.update(|it| it + 1);
                (self.decompress(&value.data, dictionary.as_ref())).unwrap_or_default()
            }
        };
        // A value that has lost its form or its dictionary becomes one that no client has written.
        let version = match postcard::take_from_bytes(&data) {
            Ok((version, padding)) if padding.iter().all(|byte| *byte == 0) => version,
            _ => Version::default(),
        };
        self.put(key, version, value.ttl_s, mark);
    }

    fn delete(&self, key: &[u8]) {
        self.items.borrow_mut().remove(key);
    }

    fn touch(&self, key: &[u8], ttl_s: Option<u32>) -> bool {
        self.update(key, |item| item.expires_ms = self.expiry(ttl_s))
    }

    fn refresh(&self, key: &[u8]) -> bool {
        let exists = self.get(key).is_some();
        if exists {
            self.read_at.borrow_mut().insert(key.to_vec(), self.now());
        }
        exists
    }

    fn was_read_within(&self, key: &[u8], time: Duration) -> bool {
        self.read_at
            .borrow()
            .get(key)
            .is_some_and(|at| self.now() <= *at + time)
    }

    fn promote(&self, key: &[u8]) {
        self.update(key, |item| item.stamp.is_replica = false);
    }

    fn serial(&self) -> u64 {
        self.serial.get()
    }

    fn flush_where(&self, prefix: &[u8], _: Option<u64>, filter: ItemFilter) {
        self.filter_count.set(self.filter_count.get() + 1);
        let mut items = self.items.borrow_mut();
        items.retain(|key, item| !(key.starts_with(prefix) && filter(key, item.stamp)));
    }

    fn flush_prefix(&self, prefix: &[u8]) -> bool {
        self.flush(prefix);
        true
    }

    fn delayed_flushes(&self, _: usize) -> Vec<DelayedFlush> {
        self.delayed_flushes.borrow().clone()
    }

    fn has_room_for_flushes(&self) -> bool {
        !self.is_flush_table_full.get()
    }

    fn has_evicted_above(&self, serial: u64) -> bool {
        self.evicted_serial.get() > serial
    }

    fn scan(
        &self,
        cursor: &mut Vec<u8>,
        serials: &Serials,
        visit: &mut dyn FnMut(&[u8]),
    ) -> ScanStep {
        if cursor.is_empty() {
            self.scan_count.set(self.scan_count.get() + 1);
        }
        let items = self.items.borrow();
        let mut rest = items.range::<[u8], _>((Bound::Excluded(&cursor[..]), Bound::Unbounded));
        if let Some((key, item)) = rest.next() {
            if self.is_live(item) && serials.contains(&item.stamp.serial) {
                visit(key);
            }
            cursor.clone_from(key);
        }
        match rest.next() {
            Some(_) => ScanStep::More,
            None => ScanStep::Done,
        }
    }

    fn is_rebalancing(&self) -> bool {
        self.is_rebalancing.get()
    }

    fn is_rebalancing_from(&self, nodes: &[Node]) -> bool {
        *self.rebalanced_list.borrow() == nodes
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.now_ms.get())
    }

    fn unix_ms(&self) -> u64 {
        START_UNIX_MS + self.now_ms.get() - self.clock_step_ms.get()
    }
}
