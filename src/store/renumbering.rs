//! Gives all items new write sequence numbers, and thereby new CAS values, before clients are served.
//!
//! A client may hold a CAS value from another node, or from the process that went on after a snapshot. Such a value
//! must not match, so the numbers start at a random position. They must also be small, because some clients keep only
//! 32 bits of a CAS value, and one then writes without a condition. So the numbers that no item has are left out:
//!
//! ```text
//!   before   |....x.x.|........|........|x.....xx|........|      blocks of numbers, and their items
//!   after    start |....x.x.|x.....xx|
//! ```
//!
//! **Invariant:** the order is kept, also relative to a number that no item has. A flush, or a serial that replication
//! has saved, therefore covers the same items after [`Renumbering::translate`]. No distance grows, so the low half that
//! an item stores still identifies its number.

use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicU64, Ordering};

use super::Store;
use super::item;
use super::memory::arena::ItemHandle;
use super::memory::slab::Slabs;
use super::shard::{Items, Shard};
use super::slot::Exempt;

/// New numbers start in this range, so a foreign CAS value matches once in 500 million times.
const STARTS: Range<u64> = 1 << 29..1 << 30;

/// From this number on, less than half of the 32-bit values are left.
const LARGE_SEQUENCE: u64 = 1 << 31;

/// Log2 of the largest number of blocks. Their bitmap takes 128 KiB.
const BLOCK_COUNT_SHIFT: u32 = 20;

/// Divides the old numbers into blocks.
#[derive(Clone, Debug)]
struct Blocks {
    numbers: RangeInclusive<u64>,
    /// Log2 of the numbers in a block.
    shift: u32,
}

impl Blocks {
    fn of(numbers: RangeInclusive<u64>) -> Self {
        let width = numbers.end() - numbers.start();
        let shift = (u64::BITS - width.leading_zeros()).saturating_sub(BLOCK_COUNT_SHIFT);
        Self { numbers, shift }
    }

    /// The word and the bit of a number's block in a bitmap, and its position in the block.
    fn locate(&self, sequence: u64) -> (usize, u64, u64) {
        let (first, last) = (*self.numbers.start(), *self.numbers.end());
        let offset = sequence.clamp(first, last) - first;
        let block = offset >> self.shift;
        let word = usize::try_from(block / 64).expect("the block count is bounded");
        (word, 1 << (block % 64), offset - (block << self.shift))
    }
}

/// The new position of each old write sequence number.
#[derive(Clone, Debug)]
pub struct Renumbering {
    start: u64,
    blocks: Blocks,
    /// For each 64 blocks, which of them have an item, and how many earlier blocks have one.
    used: Vec<(u64, u32)>,
}

impl Renumbering {
    fn new(start: u64, blocks: Blocks, bitmap: impl Iterator<Item = u64>) -> Self {
        let used = bitmap.scan(0, |count, word| {
            Some((word, std::mem::replace(count, *count + word.count_ones())))
        });
        Self {
            start,
            blocks,
            used: used.collect(),
        }
    }

    /// Zero stays, because it stands for "before the first write".
    pub fn translate(&self, sequence: u64) -> u64 {
        if sequence == 0 || sequence < *self.blocks.numbers.start() {
            return 0;
        }
        let (word, bit, position) = self.blocks.locate(sequence);
        let (used, count_before) = self.used[word];
        let rank = count_before + (used & (bit - 1)).count_ones();
        let before_block = self.start + (u64::from(rank) << self.blocks.shift);
        if used & bit == 0 {
            before_block
        } else {
            before_block + 1 + position
        }
    }
}

impl Store {
    /// Whether the CAS values have been counted from one, as those of any other new server.
    pub fn has_common_cas_values(&self) -> bool {
        self.newest_sequence() < STARTS.start
    }

    /// Whether clients that keep 32 bits of a CAS value fail, or will soon.
    pub fn has_large_cas_values(&self) -> bool {
        self.newest_sequence() >= LARGE_SEQUENCE
    }

    /// Renumbers all items, from a position that is derived from `random`. Assigned CAS values stay.
    ///
    /// Must be called after the items are loaded, and before anything else is stored or any prefix is flushed.
    /// Maintenance may be running. `each_shard` calls its argument with the number of each shard, on any threads.
    pub fn renumber(
        &self,
        random: u64,
        each_shard: impl Fn(&(dyn Fn(usize) + Sync)),
    ) -> Renumbering {
        let lock = |number: usize| self.slots[number].lock_without_flush(Exempt::Restore);
        let counters = (0..self.slots.len()).map(|number| lock(number).items.sequence());
        let oldest = counters.min().unwrap_or(0).saturating_sub(u32::MAX.into());
        // The counter of an empty store is zero, and must move to the start too.
        let blocks = Blocks::of(oldest..=self.newest_sequence().max(1));
        let word_count = blocks.locate(u64::MAX).0 + 1;
        let bitmap: Vec<_> = (0..word_count).map(|_| AtomicU64::new(0)).collect();
        each_shard(&|number| {
            lock(number).items.visit_sequences(|_, _, sequence| {
                let (word, bit, _) = blocks.locate(sequence);
                // Reading first spares the threads most writes to shared cache lines.
                if bitmap[word].load(Ordering::Relaxed) & bit == 0 {
                    bitmap[word].fetch_or(bit, Ordering::Relaxed);
                }
            });
        });
        let bitmap = bitmap.into_iter().map(AtomicU64::into_inner);
        let start = STARTS.start + random % (STARTS.end - STARTS.start);
        let renumbering = Renumbering::new(start, blocks, bitmap);
        self.renumber_with_same_dictionaries(&renumbering, || {
            each_shard(&|number| lock(number).renumber(&renumbering));
        });
        renumbering
    }
}

impl Shard {
    fn renumber(&mut self, renumbering: &Renumbering) {
        #[expect(clippy::cast_possible_truncation, reason = "items store the low half")]
        let low_half = |sequence| renumbering.translate(sequence) as u32;
        self.items.visit_sequences(|items, handle, sequence| {
            item::set_sequence(items.header_mut(handle), low_half(sequence));
        });
        let items = &self.items;
        self.sorting
            .renumber(|low| low_half(items.sequence_of(low)));
        self.flushes.renumber(renumbering);
        self.replicas.renumber(renumbering);
        self.end_backoffs();
        let counter = renumbering.translate(self.items.sequence().max(1));
        self.items.set_renumbered_sequence(counter);
        self.restored_sequence = counter;
    }
}

impl Items {
    /// Visits each linked item with its write sequence number, in the order of the pages.
    fn visit_sequences(&mut self, mut visit: impl FnMut(&mut Self, ItemHandle, u64)) {
        for chunk_class in self.chunk_class_ids() {
            let mut page = self.slabs().oldest_page(chunk_class);
            while !page.is_none() {
                let mut chunks = self.chunks_of(page);
                while let Some(handle) = chunks.next(self.memory()) {
                    if let Some(header) = item::linked_item(self.memory(), handle) {
                        let sequence = self.sequence_of(header.sequence);
                        visit(self, handle, sequence);
                    }
                }
                page = Slabs::newer_page(self.memory(), page);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{self, NOW};
    use crate::{Put, StoreConfig};

    fn sharded_store() -> Store {
        let config = StoreConfig {
            workers: 4,
            ..testing::config(64)
        };
        let store = Store::new(&config).unwrap();
        assert!(store.shard_count() > 1);
        store
    }

    fn skip(store: &Store, count: u64) {
        let sequence = store.serial() + count;
        for slot in &store.slots {
            slot.lock(NOW).items.advance_sequence_to(sequence);
        }
    }

    fn put(store: &Store, key: &str, put: &Put, size: usize) -> u64 {
        let key = store.key(key.as_bytes());
        store.put(&key, put, &vec![b'v'; size], NOW).cas
    }

    fn cas_of(store: &Store, key: &str) -> Option<u64> {
        testing::fetch(store, key.as_bytes(), NOW, |hit| hit.cas()).ok()
    }

    #[test]
    fn an_empty_store_counts_from_a_random_number_below_the_bound() {
        for (random, first) in [
            (0, STARTS.start + 1),
            (1000, STARTS.start + 1001),
            (u64::MAX, STARTS.end),
        ] {
            let store = sharded_store();
            assert!(store.has_common_cas_values());
            testing::renumber(&store, random);
            assert!(!store.has_common_cas_values());
            for key in ["a", "b", "c"] {
                assert!((first..first + 3).contains(&put(&store, key, &Put::SET, 1)));
            }
        }
    }

    #[test]
    fn a_cas_value_that_a_client_has_assigned_stays() {
        let store = sharded_store();
        let own = Put {
            assign_cas: Some(77 << 40),
            ..Put::SET
        };
        put(&store, "own", &own, 1);
        testing::renumber(&store, 5);
        assert_eq!(cas_of(&store, "own"), Some(77 << 40));
    }

    #[test]
    fn a_pending_flush_covers_the_same_items() {
        for random in [0, u64::MAX] {
            let store = sharded_store();
            skip(&store, 3 << 28);
            let keys = |prefix: &'static str| (0..50).map(move |it| format!("{prefix}{it}"));
            keys("old").for_each(|key| _ = put(&store, &key, &Put::SET, 1));
            store.flush(None, NOW);
            keys("new").for_each(|key| _ = put(&store, &key, &Put::SET, 1));
            testing::renumber(&store, random);
            keys("later").for_each(|key| _ = put(&store, &key, &Put::SET, 1));
            store.check();
            assert!(keys("old").all(|key| cas_of(&store, &key).is_none()));
            let mut live = keys("new").chain(keys("later"));
            assert!(live.all(|key| cas_of(&store, &key).is_some()));
        }
    }

    #[test]
    fn repeated_renumbering_does_not_raise_the_values() {
        let store = sharded_store();
        for round in 0..200 {
            put(&store, &format!("key{round}"), &Put::SET, 1);
            testing::renumber(&store, u64::MAX - round);
        }
        assert!(store.serial() < STARTS.end + 10_000, "{}", store.serial());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// The gaps are those that releases up to 0.14.0 left at a restart.
        #[test]
        fn values_become_small_and_keep_their_order_relative_to_every_serial(
            first in 0_u64..1 << 42,
            gaps in prop::collection::vec(prop_oneof![0_u64..3, 0_u64..20_000, 0_u64..1 << 27], 1..30),
            random: u64,
        ) {
            let store = sharded_store();
            skip(&store, first);
            let mut serials = vec![store.serial()];
            for (number, gap) in gaps.iter().enumerate() {
                put(&store, &number.to_string(), &Put::SET, [1, 100_000][number % 2]);
                skip(&store, gap / 2);
                serials.push(store.serial());
                skip(&store, gap / 2);
            }
            let renumbering = testing::renumber(&store, random);
            store.check();
            prop_assert!(!store.has_large_cas_values());
            for (number, around) in serials.array_windows().enumerate() {
                let [before, after] = around.map(|serial| renumbering.translate(serial));
                let key = number.to_string();
                let cas = cas_of(&store, &key).unwrap();
                prop_assert!(before < cas && cas <= after, "{before} {cas} {after}");
                prop_assert!(put(&store, &key, &Put::SET, 1) > cas);
            }
        }
    }
}
