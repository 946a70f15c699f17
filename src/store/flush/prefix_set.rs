//! A set of flushed prefixes that one thread adds to while others read it without a lock.
//!
//! The set is a hash table with linear probing whose entries are written once and never removed. A full table is not
//! resized in place: the writer moves on to a larger one, and readers keep the old one until they are given the new
//! one. A lookup therefore writes to no shared memory, and adding a prefix takes constant amortized time however many
//! readers there are.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use ahash::RandomState;
use larder_base::limits::KEY_SIZE_MAX;

/// Number of entries in the first table of a set.
const CAPACITY_MIN: usize = 16;

/// Words in a bitmap that has a bit for each possible key length.
const SIZE_WORDS: usize = KEY_SIZE_MAX / 64 + 1;

#[derive(Debug, Default)]
struct Entry {
    prefix: OnceLock<Arc<[u8]>>,
    /// Items up to this write sequence number are flushed.
    sequence: AtomicU64,
}

/// The atomics of a table are relaxed. A flush locks every shard after it has written them, which makes them visible.
#[derive(Debug)]
struct Table {
    hasher: RandomState,
    /// The length is a power of two, and at least half of the entries are vacant.
    entries: Box<[Entry]>,
    /// Bit n is set if the table has a prefix of n bytes.
    sizes: [AtomicU64; SIZE_WORDS],
}

impl Table {
    fn new(capacity: usize) -> Self {
        Self {
            hasher: RandomState::new(),
            entries: (0..capacity).map(|_| Entry::default()).collect(),
            sizes: Default::default(),
        }
    }

    /// The entry that holds this prefix, or else the vacant entry where it belongs.
    #[expect(clippy::cast_possible_truncation, reason = "the low bits are wanted")]
    fn entry(&self, prefix: &[u8]) -> &Entry {
        let mut at = self.hasher.hash_one(prefix) as usize;
        loop {
            let entry = &self.entries[at & (self.entries.len() - 1)];
            if entry.prefix.get().is_none_or(|stored| **stored == *prefix) {
                return entry;
            }
            at = at.wrapping_add(1);
        }
    }

    /// Adds a prefix that is not in the table yet.
    fn insert(&self, prefix: &Arc<[u8]>, sequence: u64) {
        let entry = self.entry(prefix);
        entry.sequence.store(sequence, Ordering::Relaxed);
        entry.prefix.get_or_init(|| Arc::clone(prefix));
        // A prefix that is longer than any key matches nothing, so it needs no bit. Every lookup reads the bitmap, so
        // it is written only if it changes.
        let bit = 1 << (prefix.len() % 64);
        if let Some(word) = self.sizes.get(prefix.len() / 64)
            && word.load(Ordering::Relaxed) & bit == 0
        {
            word.fetch_or(bit, Ordering::Relaxed);
        }
    }

    fn iter(&self) -> impl Iterator<Item = (&Arc<[u8]>, u64)> {
        self.entries
            .iter()
            .filter_map(|entry| Some((entry.prefix.get()?, entry.sequence.load(Ordering::Relaxed))))
    }

    fn has_flushed(&self, key: &[u8], sequence: u64) -> bool {
        for (index, word) in self.sizes.iter().enumerate() {
            let mut sizes = word.load(Ordering::Relaxed);
            while sizes != 0 {
                let Some(prefix) = key.get(..index * 64 + sizes.trailing_zeros() as usize) else {
                    return false;
                };
                let entry = self.entry(prefix);
                // Compare again, because the writer may just have filled a vacant entry with another prefix.
                if entry.prefix.get().is_some_and(|stored| **stored == *prefix)
                    && sequence <= entry.sequence.load(Ordering::Relaxed)
                {
                    return true;
                }
                sizes &= sizes - 1;
            }
        }
        false
    }
}

/// Read access to a [`PrefixSet`]. It sees at least the flushes that were added before its last [`Self::follow`].
#[derive(Debug, Default)]
pub(super) struct PrefixReader {
    /// `None` while the set is empty.
    table: Option<Arc<Table>>,
}

impl PrefixReader {
    /// Switches to the current table of `set`.
    pub(super) fn follow(&mut self, set: &PrefixSet) {
        let table = &set.reader.table;
        if self.table.as_ref().map(Arc::as_ptr) != table.as_ref().map(Arc::as_ptr) {
            self.table.clone_from(table);
        }
    }

    /// Whether a flush in the set covers the item with this key and write sequence number.
    pub(super) fn has_flushed(&self, key: &[u8], sequence: u64) -> bool {
        let table = self.table.as_ref();
        table.is_some_and(|table| table.has_flushed(key, sequence))
    }
}

/// Prefixes, with the write sequence number up to which their items are flushed.
#[derive(Debug, Default)]
pub(crate) struct PrefixSet {
    reader: PrefixReader,
    count: usize,
    newest: u64,
}

impl Clone for PrefixSet {
    /// Builds a separate table, because a table must have only one writer.
    fn clone(&self) -> Self {
        let mut clone = Self::default();
        for (prefix, sequence) in self.iter() {
            clone.add(prefix, sequence);
        }
        clone
    }
}

impl PrefixSet {
    pub(crate) fn add(&mut self, prefix: &[u8], sequence: u64) {
        self.newest = self.newest.max(sequence);
        let table = self.grow_if_full();
        let entry = table.entry(prefix);
        if entry.prefix.get().is_some() {
            // The list in a snapshot can contain a prefix twice, in either order.
            entry.sequence.fetch_max(sequence, Ordering::Relaxed);
        } else {
            table.insert(&prefix.into(), sequence);
            self.count += 1;
        }
    }

    /// Returns the table, after replacing it with a larger one if it has no room for another prefix.
    fn grow_if_full(&mut self) -> &Table {
        let table = &mut self.reader.table;
        let full = table.take_if(|table| 2 * self.count >= table.entries.len());
        table.get_or_insert_with(|| {
            let larger = Table::new((4 * self.count).max(CAPACITY_MIN));
            for (prefix, sequence) in full.iter().flat_map(|full| full.iter()) {
                larger.insert(prefix, sequence);
            }
            Arc::new(larger)
        })
    }

    pub(crate) fn has_flushed(&self, key: &[u8], sequence: u64) -> bool {
        self.reader.has_flushed(key, sequence)
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// The highest write sequence number in the set.
    pub(super) fn newest(&self) -> u64 {
        self.newest
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], u64)> {
        let entries = self.reader.table.iter().flat_map(|table| table.iter());
        entries.map(|(prefix, sequence)| (&**prefix, sequence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_flush_of_a_prefix_counts_in_any_order() {
        let mut flushes = PrefixSet::default();
        for (prefix, sequence) in [("a:", 20), ("a:", 10), ("a:b:", 5)] {
            flushes.add(prefix.as_bytes(), sequence);
        }
        assert!(flushes.has_flushed(b"a:1", 15));
        assert!(flushes.has_flushed(b"a:b:1", 20));
        assert!(!flushes.has_flushed(b"a:1", 21));
        assert!(!flushes.has_flushed(b"a", 1));
    }

    #[test]
    fn prefixes_of_every_length_match() {
        let key = [b'k'; KEY_SIZE_MAX + 50];
        for size in 0..=key.len() {
            let mut flushes = PrefixSet::default();
            flushes.add(&key[..size], 1);
            let is_flushed = flushes.has_flushed(&key[..KEY_SIZE_MAX], 1);
            assert_eq!(is_flushed, size <= KEY_SIZE_MAX, "{size}");
            assert_eq!(flushes.iter().count(), 1);
        }
    }

    #[test]
    fn a_reader_loses_no_flush_while_the_set_grows() {
        let mut flushes = PrefixSet::default();
        let mut reader = PrefixReader::default();
        let prefix = |number: u64| format!("user:{number}:").into_bytes();
        for number in 1..=200 {
            flushes.add(&prefix(number), number);
            assert!((1..number).all(|old| reader.has_flushed(&prefix(old), old)));
            reader.follow(&flushes);
            assert!(reader.has_flushed(&prefix(number), number));
            assert!(!reader.has_flushed(&prefix(number), number + 1));
            assert!(!reader.has_flushed(&prefix(number + 1), 0));
        }
        assert_eq!(flushes.count(), 200);
    }
}
