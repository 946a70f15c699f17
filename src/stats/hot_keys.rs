//! Hot keys: the most requested keys and prefixes of a sample of requests, in fixed memory.
//!
//! A `Sketch` is a Space-Saving table split into sets of 16 slots, so that a sample only looks at
//! the set of its key:
//!
//! ```text
//!    set      16 fingerprints | 16 counts | 16 slots, each with a name and its samples by kind of access
//!    name     hash -> set; found     -> count and samples grow by one
//!                          not found -> replaces the slot with the smallest count: the count stays
//!                                       and grows by one, the samples restart at one
//! ```
//!
//! A name is a key or a prefix. Its `samples` are those seen since it got its slot, while its `count` includes what it
//! inherited from the name that it replaced. The true frequency lies between the two, and reports show `samples`. A
//! name with more than a sixteenth of the samples of its set is guaranteed a slot. Names are copied into the slots.
//!
//! `HotKeyTracker` has two sketches: one collects the current window while the other holds the previous one. A report
//! never includes samples older than twice [`WINDOW_S`].

use std::cmp::Reverse;

use ahash::RandomState;

use super::key_prefix::GroupTotal;
use crate::limits::KEY_SIZE_MAX;
use crate::util::named_enum::named_enum;

/// Length of the window that one sketch covers, in seconds.
pub const WINDOW_S: u32 = 30;

/// Slots per set.
const WAY_COUNT: usize = 16;

named_enum! {
    /// Result of a sampled request, with its name in `stats hotkeys`.
    pub enum KeyAccess {
        /// Includes touches.
        Hit = "hits_per_s",
        Miss = "misses_per_s",
        /// Includes `incr` and `decr`.
        Write = "writes_per_s",
        /// Whether or not the item existed.
        Delete = "deletes_per_s",
    }
}

/// In the order of [`KeyAccess::ALL`].
pub type Samples = [u32; KeyAccess::ALL.len()];

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct HotKey {
    /// A key or a prefix.
    pub name: Box<[u8]>,
    pub samples: Samples,
    /// Size of the largest value seen, in bytes.
    pub value_size: u32,
}

impl HotKey {
    pub fn total(&self) -> u64 {
        self.samples.iter().map(|&count| u64::from(count)).sum()
    }

    fn add(&mut self, other: &Self) {
        for (sum, count) in self.samples.iter_mut().zip(other.samples) {
            *sum = sum.saturating_add(count);
        }
        self.value_size = self.value_size.max(other.value_size);
    }
}

impl GroupTotal for HotKey {
    fn amount(&self) -> u64 {
        self.total()
    }

    fn subtract(&mut self, part: &Self) {
        for (sum, count) in self.samples.iter_mut().zip(part.samples) {
            *sum = sum.saturating_sub(count);
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct SketchSlot {
    samples: Samples,
    value_size: u32,
    name_size: u8,
    name: [u8; KEY_SIZE_MAX],
}

impl SketchSlot {
    const EMPTY: Self = Self {
        samples: [0; KeyAccess::ALL.len()],
        value_size: 0,
        name_size: 0,
        name: [0; KEY_SIZE_MAX],
    };

    fn name(&self) -> &[u8] {
        &self.name[..usize::from(self.name_size)]
    }
}

#[derive(Clone, Debug)]
struct Set {
    /// A fingerprint from each name's hash, which avoids most name comparisons.
    prints: [u32; WAY_COUNT],
    /// Zero means an empty slot.
    counts: [u32; WAY_COUNT],
    slots: [SketchSlot; WAY_COUNT],
}

impl Set {
    const EMPTY: Self = Self {
        prints: [0; WAY_COUNT],
        counts: [0; WAY_COUNT],
        slots: [SketchSlot::EMPTY; WAY_COUNT],
    };

    fn find(&self, print: u32, name: &[u8]) -> Option<usize> {
        let mut left = ways_of(&self.prints, print);
        while left != 0 {
            let way = left.trailing_zeros() as usize;
            if self.counts[way] > 0 && self.slots[way].name() == name {
                return Some(way);
            }
            left &= left - 1;
        }
        None
    }

    fn smallest(&self) -> usize {
        let smallest = self.counts.iter().fold(u32::MAX, |a, &b| a.min(b));
        ways_of(&self.counts, smallest).trailing_zeros() as usize
    }

    /// The slot of this name. A new name replaces the one with the smallest count.
    fn claim_slot(&mut self, print: u32, name: &[u8]) -> usize {
        if let Some(way) = self.find(print, name) {
            return way;
        }
        let way = self.smallest();
        let size = name.len().min(KEY_SIZE_MAX);
        let slot = &mut self.slots[way];
        slot.samples = [0; KeyAccess::ALL.len()];
        slot.value_size = 0;
        slot.name_size = u8::try_from(size).expect("KEY_SIZE_MAX fits in a byte");
        slot.name[..size].copy_from_slice(&name[..size]);
        self.prints[way] = print;
        way
    }
}

/// Returns a mask in which bit n is set if `words[n]` equals `wanted`. Written so that the compiler uses SIMD.
fn ways_of(words: &[u32; WAY_COUNT], wanted: u32) -> u32 {
    let mut ways = 0;
    for (way, word) in words.iter().enumerate() {
        ways |= u32::from(*word == wanted) << way;
    }
    ways
}

#[derive(Debug)]
struct Sketch {
    sets: Box<[Set]>,
    seen: u64,
}

impl Sketch {
    fn new(set_count: usize) -> Self {
        Self {
            sets: vec![Set::EMPTY; set_count].into_boxed_slice(),
            seen: 0,
        }
    }

    /// Returns the set index and the fingerprint for a name with this hash.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "parts of a hash are wanted"
    )]
    fn position(&self, hash: u64) -> (usize, u32) {
        ((hash >> 32) as usize % self.sets.len(), hash as u32)
    }

    /// Records a sample, and returns the name's updated count.
    fn record(&mut self, hash: u64, name: &[u8], access: KeyAccess, value_size: u32) -> u32 {
        self.seen += 1;
        let (set, print) = self.position(hash);
        let set = &mut self.sets[set];
        let way = set.claim_slot(print, name);
        set.counts[way] = set.counts[way].saturating_add(1);
        let slot = &mut set.slots[way];
        let count = &mut slot.samples[access as usize];
        *count = count.saturating_add(1);
        slot.value_size = slot.value_size.max(value_size);
        set.counts[way]
    }

    fn clear(&mut self) {
        self.seen = 0;
        for set in &mut self.sets {
            set.counts = [0; WAY_COUNT];
        }
    }

    fn names(&self) -> impl Iterator<Item = HotKey> {
        let ways = self
            .sets
            .iter()
            .flat_map(|set| set.counts.iter().zip(&set.slots));
        let used = ways.filter(|(count, _)| **count > 0);
        used.map(|(_, slot)| HotKey {
            name: slot.name().into(),
            samples: slot.samples,
            value_size: slot.value_size,
        })
    }
}

#[derive(Debug)]
pub(super) struct HotKeyTracker {
    hasher: RandomState,
    current: Sketch,
    previous: Sketch,
    /// Number of the current window, counted from startup.
    number: u32,
}

impl HotKeyTracker {
    /// Creates a tracker with room for `16 * set_count` keys or prefixes in each time window.
    pub(super) fn new(set_count: usize) -> Self {
        Self {
            hasher: RandomState::new(),
            current: Sketch::new(set_count),
            previous: Sketch::new(set_count),
            number: 0,
        }
    }

    /// Drops windows that are too old. Call this before [`Self::record`].
    pub(super) fn rotate(&mut self, now_s: u32) {
        let number = now_s / WINDOW_S;
        if number == self.number {
            return;
        }
        if number == self.number.wrapping_add(1) {
            std::mem::swap(&mut self.current, &mut self.previous);
        } else {
            self.previous.clear();
        }
        self.current.clear();
        self.number = number;
    }

    /// Records a sample, and returns the name's count in the current window.
    pub(super) fn record(&mut self, name: &[u8], access: KeyAccess, value_size: u32) -> u64 {
        let hash = self.hasher.hash_one(name);
        let count = self.current.record(hash, name, access, value_size);
        count.into()
    }

    pub(super) fn seen_in_window(&self) -> u64 {
        self.current.seen
    }

    pub(super) fn seen(&self) -> u64 {
        self.current.seen + self.previous.seen
    }

    /// Names with the most samples, sorted.
    pub(super) fn hottest(&self, count_max: usize) -> Vec<HotKey> {
        merge(self.current.names().chain(self.previous.names()), count_max)
    }
}

/// Adds up the samples of each name. Returns the `count_max` names with the most, sorted by samples, then by name.
pub(super) fn merge(names: impl Iterator<Item = HotKey>, count_max: usize) -> Vec<HotKey> {
    let mut names: Vec<HotKey> = names.collect();
    names.sort_by(|a, b| a.name.cmp(&b.name));
    names.dedup_by(|next, first| {
        let is_same = next.name == first.name;
        if is_same {
            first.add(next);
        }
        is_same
    });
    names.sort_by_key(|hot| Reverse(hot.total()));
    names.truncate(count_max);
    names
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    fn record(tracker: &mut HotKeyTracker, name: &[u8]) {
        tracker.record(name, KeyAccess::Hit, 0);
    }

    fn totals(tracker: &HotKeyTracker) -> Vec<(String, u64)> {
        let hottest = tracker.hottest(usize::MAX);
        let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        hottest
            .iter()
            .map(|hot| (text(&hot.name), hot.total()))
            .collect()
    }

    #[test]
    fn old_samples_expire_by_window() {
        let mut tracker = HotKeyTracker::new(4);
        for (now_s, name, seen) in [
            (10, "a", &[("a", 1)][..]),
            (29, "a", &[("a", 2)]),
            (30, "b", &[("a", 2), ("b", 1)]),
            (59, "a", &[("a", 3), ("b", 1)]),
            // Samples from before second 30 have expired.
            (60, "c", &[("a", 1), ("b", 1), ("c", 1)]),
            (90, "c", &[("c", 2)]),
            (200, "d", &[("d", 1)]),
        ] {
            tracker.rotate(now_s);
            record(&mut tracker, name.as_bytes());
            let mut found = totals(&tracker);
            found.sort();
            let seen: Vec<_> = seen
                .iter()
                .map(|(name, n)| ((*name).to_owned(), *n))
                .collect();
            assert_eq!(found, seen, "{now_s}");
        }
        tracker.rotate(1000);
        assert_eq!((totals(&tracker), tracker.seen()), (Vec::new(), 0));
    }

    #[test]
    fn accesses_and_the_largest_value_cover_both_windows() {
        let mut tracker = HotKeyTracker::new(1);
        tracker.record(b"k", KeyAccess::Miss, 0);
        tracker.record(b"k", KeyAccess::Write, 300);
        tracker.rotate(WINDOW_S);
        tracker.record(b"k", KeyAccess::Hit, 200);
        tracker.record(b"k", KeyAccess::Hit, 100);
        tracker.record(b"k", KeyAccess::Delete, 0);
        let hottest = tracker.hottest(1);
        assert_eq!(hottest[0].samples, [2, 1, 1, 1]);
        assert_eq!((hottest[0].total(), hottest[0].value_size), (5, 300));
    }

    #[test]
    fn names_of_every_length_and_byte_are_distinct() {
        let mut tracker = HotKeyTracker::new(64);
        let names: Vec<Vec<u8>> = (0..=KEY_SIZE_MAX)
            .map(|size| (0..=255).cycle().skip(size).take(size).collect())
            .collect();
        for (count, name) in names.iter().enumerate() {
            (0..=count).for_each(|_| record(&mut tracker, name));
        }
        let hottest = tracker.hottest(3);
        let longest = names.iter().rev().zip((0..=KEY_SIZE_MAX).rev());
        for (hot, (name, count)) in hottest.iter().zip(longest) {
            assert_eq!((&*hot.name, hot.total()), (&**name, count as u64 + 1));
        }
    }

    proptest! {
        /// Checks the guarantees of the sketch. The true frequency of a name lies between its samples and its count. A
        /// name with more than a sixteenth of its set's samples has a slot. The counts add up to the number of samples.
        #[test]
        fn counts_are_within_their_bounds(
            stream in proptest::collection::vec((0..400_u32, 1..4_u32), 1..3000),
            skew in 0..3_u32,
        ) {
            let hasher = RandomState::with_seeds(7, 1, 2, 3);
            let mut sketch = Sketch::new(4);
            let mut truth: HashMap<Vec<u8>, u64> = HashMap::new();
            let mut by_set = [0_u64; 4];
            for (number, times) in stream {
                // Some names are much more frequent than others.
                let name = (number >> (skew * (number % 4))).to_string().into_bytes();
                let hash = hasher.hash_one(&*name);
                for _ in 0..times {
                    sketch.record(hash, &name, KeyAccess::Hit, 0);
                    *truth.entry(name.clone()).or_default() += 1;
                    by_set[sketch.position(hash).0] += 1;
                }
            }
            for (number, set) in sketch.sets.iter().enumerate() {
                let counted: u64 = set.counts.iter().map(|&count| u64::from(count)).sum();
                prop_assert_eq!(counted, by_set[number]);
            }
            for (name, &count) in &truth {
                let (number, print) = sketch.position(hasher.hash_one(&**name));
                let set = &sketch.sets[number];
                match set.find(print, name) {
                    Some(way) => {
                        let samples: u32 = set.slots[way].samples.iter().sum();
                        prop_assert!(u64::from(samples) <= count);
                        prop_assert!(count <= u64::from(set.counts[way]));
                    }
                    None => {
                        prop_assert!(count <= u64::from(set.counts[set.smallest()]));
                        prop_assert!(count <= by_set[number] / WAY_COUNT as u64);
                    }
                }
            }
        }
    }
}
