//! An exact LRU cache, which keeps no values.

use std::collections::{BTreeMap, HashMap};

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct Key {
    pub(super) group: usize,
    pub(super) number: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) key: Key,
    pub(super) size: usize,
    /// The second of the last use.
    pub(super) used_at_s: u32,
}

#[derive(Debug, Default)]
pub(super) struct ExactLru {
    capacity: usize,
    used: usize,
    /// Counts the uses. An entry is filed under the number of its last use.
    uses: u64,
    entries: BTreeMap<u64, Entry>,
    last_uses: HashMap<Key, u64>,
}

impl ExactLru {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    /// Makes this the most recently used entry.
    pub(super) fn insert(&mut self, entry: Entry) {
        self.remove(entry.key);
        self.uses += 1;
        self.used += entry.size;
        self.entries.insert(self.uses, entry);
        self.last_uses.insert(entry.key, self.uses);
        while self.used > self.capacity {
            let (_, oldest) = self.entries.first_key_value().expect("an entry");
            self.remove(oldest.key);
        }
    }

    pub(super) fn remove(&mut self, key: Key) {
        if let Some(last_use) = self.last_uses.remove(&key) {
            self.used -= self.entries.remove(&last_use).expect("an entry").size;
        }
    }

    pub(super) fn get(&self, key: Key) -> Option<Entry> {
        self.last_uses.get(&key).map(|at| self.entries[at])
    }

    /// The entries, from the least recently used one.
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.entries.values().copied()
    }
}
