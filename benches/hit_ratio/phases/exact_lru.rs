//! An exact LRU cache of numbered keys, which keeps no values. An expired item stays until it is replaced or evicted.

use std::collections::VecDeque;

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    /// The number of the last use. Zero if the key is absent.
    last_use: u32,
    size: u32,
    expires_at_s: u32,
}

#[derive(Debug, Default)]
pub(super) struct ExactLru {
    capacity: u64,
    used_size: u64,
    use_count: u32,
    /// Each use with its key, from the oldest. All but the last use of a key are skipped.
    uses: VecDeque<(u32, usize)>,
    entries: Vec<Entry>,
}

impl ExactLru {
    pub(super) fn new(capacity: u64) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    /// Makes room for the keys below this number.
    pub(super) fn allow_keys(&mut self, count: usize) {
        self.entries.resize(count, Entry::default());
    }

    /// Returns whether the key was found.
    pub(super) fn get(&mut self, key: usize, now_s: u32) -> bool {
        let is_hit = now_s < self.entries[key].expires_at_s;
        if is_hit {
            self.record_use(key);
        }
        is_hit
    }

    pub(super) fn set(&mut self, key: usize, size: u32, expires_at_s: u32) {
        self.remove(key);
        self.entries[key].size = size;
        self.entries[key].expires_at_s = expires_at_s;
        self.used_size += u64::from(size);
        self.record_use(key);
        while self.used_size > self.capacity {
            let (number, oldest) = self.uses.pop_front().expect("an item uses the memory");
            if self.entries[oldest].last_use == number {
                self.remove(oldest);
            }
        }
    }

    fn remove(&mut self, key: usize) {
        self.used_size -= u64::from(std::mem::take(&mut self.entries[key]).size);
    }

    fn record_use(&mut self, key: usize) {
        self.use_count += 1;
        self.entries[key].last_use = self.use_count;
        self.uses.push_back((self.use_count, key));
    }
}
