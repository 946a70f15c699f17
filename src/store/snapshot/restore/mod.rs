//! Restores the items of a snapshot, on any number of threads. Start reading at [`Restore::load`].
//!
//! Values normally stay in the form in which the snapshot has them, so nothing is decompressed, trained or compressed.
//! A value is decompressed if the settings forbid its form. If the items fit only when they are compressed anew, the
//! restore is a bulk load (`store/bulk_load`), which takes ten times as long.
//!
//! * `loader.rs`: what one thread does with its blocks.
//! * `large.rs`: values that are stored in parts.
//! * `link.rs`: puts an item into its shard, with the state that it had.
//! * `time_shift.rs`: converts times and write sequence numbers.

mod large;
mod link;
mod loader;
mod time_shift;

use std::io::{Read, Seek};
use std::sync::atomic::Ordering;

use larder_base::time::Now;
use parking_lot::Mutex;

pub use time_shift::TimeShift;

use super::claims::Claims;
use super::format::{SnapshotError, Source};
use super::overflow::Overflow;
use crate::Store;
use crate::bulk_load::{BulkLoad, LoadSource};
use crate::compress::foreign::ForeignDictionaries;
use crate::index::LOAD_MAX;
use crate::slot::Exempt;
use loader::Loader;

/// No item takes less memory than this many bytes.
const ITEM_SIZE_MIN: u64 = 24;

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Restored {
    /// Items restored, including those counted in `evicted`.
    pub items: u64,
    /// Least recently used items that were dropped because not all fit into memory.
    pub evicted: u64,
    /// Items that had expired, been flushed, or been dropped from flash.
    pub dead: u64,
    /// Items that were too large, or did not fit while eviction is disabled.
    pub refused: u64,
    /// Items whose values were on flash, when the flash tier is now off or has no values from the earlier run.
    pub lost: u64,
}

impl Restored {
    fn add(&mut self, other: &Self) {
        self.items += other.items;
        self.evicted += other.evicted;
        self.dead += other.dead;
        self.refused += other.refused;
        self.lost += other.lost;
    }

    /// Whether every live item of the snapshot was restored.
    pub fn is_whole(&self) -> bool {
        self.evicted == 0 && self.refused == 0 && self.lost == 0
    }
}

/// A snapshot that is being loaded.
#[derive(Debug)]
pub struct Restore<'s> {
    store: &'s Store,
    shift: &'s TimeShift,
    dictionaries: ForeignDictionaries,
    /// Set if the values are compressed anew.
    bulk_load: Option<BulkLoad>,
    claims: Mutex<Claims>,
    overflow: Mutex<Overflow>,
    restored: Mutex<Restored>,
}

impl<'s> Restore<'s> {
    /// Must follow [`Store::begin_restore`].
    pub fn new(store: &'s Store, shift: &'s TimeShift, now: Now) -> Self {
        let source = shift.end.source.as_ref();
        let dictionaries = source.map(|source| ForeignDictionaries::new(&source.dictionaries));
        let dictionaries = dictionaries.unwrap_or_default();
        let bulk_load = match source {
            Some(source) if !store.must_compress_anew(source) => {
                store.adopt_dictionaries(&dictionaries, now);
                if store.uses_dictionaries() || source.dictionaries.is_empty() {
                    store.grow_indexes_for(source, shift.end.items);
                }
                None
            }
            _ => Some(BulkLoad::new(LoadSource::Snapshot)),
        };
        store
            .is_restoring
            .store(bulk_load.is_none(), Ordering::Relaxed);
        Self {
            store,
            shift,
            dictionaries,
            bulk_load,
            claims: Mutex::new(Claims::new(&shift.end)),
            overflow: Mutex::new(Overflow::new(store, shift.end.items, shift.started_at)),
            restored: Mutex::default(),
        }
    }

    /// Stores blocks until none are left. Each thread calls this with its own view of the file.
    ///
    /// `proceed` is called before each block, and returns the time. If it returns `None`, or after an error, all
    /// threads stop, and the store has only a part of the items.
    pub fn load(
        &self,
        input: &mut (impl Read + Seek),
        mut proceed: impl FnMut() -> Option<Now>,
    ) -> Result<(), SnapshotError> {
        let mut loader = Loader::new(self);
        let mut load_all = || {
            while let Some(now) = proceed() {
                let Some(span) = self.claims.lock().claim(input)? else {
                    break;
                };
                loader.load(input, span, now)?;
            }
            Ok(())
        };
        let result = load_all();
        self.claims.lock().close();
        self.restored.lock().add(&loader.restored);
        result
    }

    /// The offset up to which threads have begun to load the file, and that of its last item's end.
    pub fn progress(&self) -> (u64, u64) {
        self.claims.lock().progress()
    }

    /// Must be called once all threads have loaded all blocks.
    pub fn finish(self, now: Now) -> Restored {
        let mut restored = *self.restored.lock();
        restored.evicted += self.overflow.lock().take_evictions(self.store);
        if !self.store.evicts() {
            // With eviction disabled (`-M`), report the old items that were dropped for newer ones as refused, not
            // evicted.
            let displaced = std::mem::take(&mut restored.evicted).min(restored.items);
            restored.items -= displaced;
            restored.refused += displaced;
        }
        self.store.end_restore_of(self.shift, now);
        restored
    }
}

impl Drop for Restore<'_> {
    fn drop(&mut self) {
        self.store.is_restoring.store(false, Ordering::Relaxed);
    }
}

impl Store {
    /// Whether keeping the values as they are stored would lose items that a bulk load keeps.
    fn must_compress_anew(&self, source: &Source) -> bool {
        let limit = self.memory_limit();
        if !self.compresses() {
            false
        } else if self.evicts() {
            // The oldest few are not worth the time, because `-m auto` varies a little from start to start.
            source.memory_size > limit + limit / 32
        } else if source.layout == self.layout() {
            source.memory_size > limit
        } else {
            // Other slab classes or shards leave other pages partly filled.
            source.memory_size > limit - limit / 8
        }
    }

    /// Gives each index the size that it will need, so that no bucket has to be split.
    fn grow_indexes_for(&self, source: &Source, item_count: u64) {
        let size = self.memory_limit().min(source.memory_size);
        let count =
            u128::from(item_count) * u128::from(size) / u128::from(source.memory_size.max(1));
        let count = count.min((size / ITEM_SIZE_MIN).into());
        // A few splits cost less than a page too many.
        let buckets = (count - count / 64) / (self.slots.len() * LOAD_MAX) as u128;
        for slot in &self.slots {
            let mut shard = slot.lock_without_flush(Exempt::Restore);
            if shard.items.index().len() == 0 {
                shard
                    .items
                    .try_grow_empty_index(u32::try_from(buckets).unwrap_or(0));
            }
        }
    }
}
