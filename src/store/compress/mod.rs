//! Compression: stores small values as LZ4 blocks when memory is short, so that more items fit.
//!
//! Most of the saving comes from a dictionary of text that many values share. A background thread trains a
//! dictionary on a random sample of the values, and periodically checks whether a new one would do better: see
//! [`Store::renew_dictionary`]. This file manages the dictionaries and stores compressed items.
//!
//! * `state.rs`: the layout of a compressed value, and the state kept per store, shard and thread.
//! * `background.rs`: compresses cold items in the background.
//! * `popular.rs`: decompresses values that are read often.
//! * `training.rs`: selects the text of a dictionary.
//! * `lz4.rs`: the encoders.
//! * `census.rs`: counts compressed items per slab class, for `stats`.
//!
//! Start reading at `state.rs`, then `background.rs`.

pub(super) mod background;
pub(super) mod census;
pub(super) mod lz4;
mod popular;
pub(super) mod state;
#[cfg(test)]
pub(super) mod tests;
pub(super) mod training;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::api::{DumpCursor, HashedKey, Put, PutReply};
use super::item::{self, ItemHeader, ItemSpec, Queue, State, ValueForm};
use super::memory::arena::ItemHandle;
use super::memory::slab::Slabs;
use super::ops::rewrite::Rewritten;
use super::progress::Progress;
use super::shard::Evict;
use super::shard::LinkChange;
use super::shard::{AllocError, FoundItem, Shard};
use super::slot::Exempt;
use super::uptime::Uptime;
use super::{KeyHash, ShardSlot, Store};
use crate::time::Now;
use census::CensusEntry;
use lz4::{Dictionary, Effort};
use state::{
    COMPRESSOR, Compressed, DICTIONARY_COUNT, DictionarySlot, NumberedDictionary, PREFIX_SIZE,
    Renewal, SIZES, SavedDictionary, number_of, size_of, total_compressed_size,
};
use training::DictionaryTrainer;

/// Largest value that is compressed during a set. Compressing a larger one would add too much latency.
const PUT_SIZE_MAX: usize = 1 << 10;

/// Total size of the values that are sampled to train a dictionary, in bytes.
const SAMPLED_SIZE: usize = 384 << 10;

/// Minimum sample size for training a dictionary, in bytes.
const SAMPLED_SIZE_MIN: usize = 64 << 10;

/// Number of values that are compressed on trial to measure how much a dictionary saves.
const TRIAL_COUNT: usize = 200;

/// Seconds after a successful training until the next dictionary is trained and compared with the current one.
const RENEWAL_S: u32 = 300;

/// Longest backoff between two attempts to train a dictionary, in seconds.
const TRAINING_BACKOFF_MAX_S: u32 = 600;

/// Longest backoff while the store has too few values to sample, in seconds.
const FIRST_PAUSE_MAX_S: u32 = 8;

/// Limits for the scan that frees a dictionary slot by decompressing all items that use it. The first is the number of
/// index buckets per lock acquisition, and the second is the number of lock acquisitions per call.
const EMPTIED_BUCKETS: usize = 32;
const EMPTY_STEPS: usize = 16;

/// Maximum number of random index buckets visited to collect one sample.
const SAMPLE_STEPS_MAX: usize = 4000;

/// How much a new dictionary must save to be adopted. The baseline is the current dictionary, or the uncompressed size
/// if there is none.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Adoption {
    /// Values shrink by another 3%.
    IfBetter,
    /// Values shrink by another 20%.
    IfMuchBetter,
}

/// Result of trying out a newly trained dictionary.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Trial {
    /// The dictionary is now the current one. If compression is off, its gain has been estimated instead.
    Succeeded,
    /// The dictionary is not worth its memory, or no slot is free for it yet.
    Rejected,
    /// The store has too few values to train or judge a dictionary.
    TooFewValues,
}

impl Store {
    /// Sets the size of the largest value that is compressed from now on. Zero disables compression. Values that are
    /// already compressed stay compressed.
    pub fn set_packing(&self, size_max: u32) {
        // Wait for the current steps of background compression to finish.
        let _steps = self.compression.steps.write();
        self.compression.size_max.store(size_max, Ordering::Relaxed);
        self.compression.renewal.lock().next_at = Uptime::MIN;
        if size_max == 0 {
            self.compression
                .is_memory_short
                .store(false, Ordering::Relaxed);
            self.retire_dictionary();
        }
    }

    /// Whether compression is enabled. It only takes effect when memory is short.
    pub fn compresses(&self) -> bool {
        self.compression.size_max.load(Ordering::Relaxed) > 0
    }

    /// Estimates how many items would fit into the same memory with compression, as a percentage of the current count.
    /// Returns `None` if some values are already compressed, or if there are too few for an estimate.
    pub fn compression_gain(&self) -> Option<u64> {
        let is_compressed = |slot: &ShardSlot| slot.inspect().compression.dictionaries.items() > 0;
        let gain = self.compression.renewal.lock().gain;
        if gain.is_none() || self.slots.iter().any(is_compressed) {
            return None;
        }
        gain
    }

    /// Estimates how many items would fit into the same memory if the remaining uncompressed values were compressed, as
    /// a percentage of the current count. The estimate is based on a random sample of items, which changes once a
    /// second. Returns `None` if there is no current dictionary.
    pub(crate) fn compression_potential(&self, now: Now) -> Option<u64> {
        let current = self.compression.current.load_full()?;
        let mut random = u64::from(now.uptime_s) << 32;
        self.estimate_gain(&current.dictionary, &mut random, now)
    }

    /// Whether the value of this put is eligible for compression.
    #[inline]
    pub(super) fn may_compress(&self, put: &Put, value: &[u8]) -> bool {
        SIZES.contains(&value.len())
            && super::value_size(value) <= self.compression.size_max.load(Ordering::Relaxed)
            && !put.mode.appends()
    }

    /// The variant of [`Self::put`] used while memory is short. If no chunk is free for the value, it is compressed
    /// right away: otherwise it would evict a recent item that background compression has not reached yet.
    #[inline(never)]
    pub(super) fn put_under_memory_pressure(
        &self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        now: Now,
    ) -> PutReply {
        let may_shrink = value.len() <= PUT_SIZE_MAX && self.may_compress(put, value);
        self.put_by(key, put, value, now, |shard| {
            if may_shrink {
                shard.put_or_compress(key, put, value, now)
            } else {
                shard.put(key, put, value, now)
            }
        })
    }

    /// Trains a new dictionary, and adopts it if it saves enough compared with the current one or with no compression.
    /// Call it often: the work is split into short steps so that the caller can compress in between.
    ///
    /// After `flush_all` the current dictionary is retired, because it contains text from flushed values.
    pub(crate) fn renew_dictionary(&self, now: Now) -> Progress {
        let mut renewal = self.compression.renewal.lock();
        let is_new_second = renewal.checked_at != now.uptime();
        if !is_new_second && renewal.text.is_none() && renewal.emptied.is_none() {
            return Progress::Done;
        }
        renewal.checked_at = now.uptime();
        self.reset_dictionary_after_flush(&mut renewal, now);
        if let Some((number, cursor)) = &mut renewal.emptied {
            if self.empty_dictionary(*number, cursor, now).has_more() {
                return Progress::More;
            }
            if self.is_unused(*number) {
                renewal.next_at = now.uptime();
            }
            renewal.emptied = None;
            return Progress::Done;
        }
        let trial = match renewal.text.take() {
            None if now.uptime() < renewal.next_at => return Progress::Done,
            None => match self.random_values(usize::MAX, SAMPLED_SIZE, &mut renewal.random, now) {
                Some(values) => {
                    renewal.text = Some(DictionaryTrainer::new(values));
                    return Progress::More;
                }
                None => Trial::TooFewValues,
            },
            Some(mut text) => {
                if text.count_part().has_more() {
                    renewal.text = Some(text);
                    return Progress::More;
                }
                self.try_dictionary(text.dictionary(), Adoption::IfMuchBetter, &mut renewal, now)
            }
        };
        renewal.pause_s = match trial {
            Trial::Succeeded => RENEWAL_S,
            Trial::Rejected => (renewal.pause_s * 2).clamp(1, TRAINING_BACKOFF_MAX_S),
            Trial::TooFewValues if !self.compresses() => (renewal.pause_s * 2).clamp(2, RENEWAL_S),
            Trial::TooFewValues => (renewal.pause_s * 2).clamp(1, FIRST_PAUSE_MAX_S),
        };
        renewal.next_at = now.uptime().plus_s(renewal.pause_s);
        Progress::Done
    }

    /// Makes this the current dictionary if it saves enough. While compression is off, only estimates the gain.
    fn try_dictionary(
        &self,
        dictionary: Dictionary,
        adoption: Adoption,
        renewal: &mut Renewal,
        now: Now,
    ) -> Trial {
        renewal.gain = self.estimate_gain(&dictionary, &mut renewal.random, now);
        if !self.compresses() {
            return match renewal.gain {
                Some(_) => Trial::Succeeded,
                None => Trial::TooFewValues,
            };
        }
        let Some(trials) = self.random_values(TRIAL_COUNT, usize::MAX, &mut renewal.random, now)
        else {
            return Trial::TooFewValues;
        };
        let size = total_compressed_size(&dictionary, &trials);
        let before = match self.compression.current.load().as_ref() {
            Some(current) => total_compressed_size(&current.dictionary, &trials),
            None => trials.iter().map(Vec::len).sum(),
        };
        let size_max = match adoption {
            Adoption::IfBetter => before / 32 * 31,
            Adoption::IfMuchBetter => before / 5 * 4,
        };
        if size > size_max {
            return Trial::Rejected;
        }
        let Some(number) = (0..DICTIONARY_COUNT).find(|number| self.is_free(*number)) else {
            renewal.emptied = Some((self.least_used_dictionary(), DumpCursor::default()));
            return Trial::Rejected;
        };
        let dictionary = Arc::new(NumberedDictionary { number, dictionary });
        self.adopt(dictionary);
        Trial::Succeeded
    }

    /// The dictionary with the fewest items, except the current one.
    fn least_used_dictionary(&self) -> usize {
        let current = self.compression.current.load();
        let current = current.as_ref().map(|dictionary| dictionary.number);
        let others = (0..DICTIONARY_COUNT).filter(|number| Some(*number) != current);
        let items = |number: &usize| -> u64 {
            let slots = self.slots.iter();
            slots
                .map(|slot| slot.inspect().compression.dictionaries.items_of(*number))
                .sum()
        };
        others.min_by_key(items).unwrap_or(0)
    }

    fn is_unused(&self, number: usize) -> bool {
        let mut slots = self.slots.iter();
        slots.all(|slot| slot.inspect().compression.dictionaries.items_of(number) == 0)
    }

    /// Decompresses some of the items that use a dictionary, so that its slot can be reused. The work is done once all
    /// shards have been scanned.
    pub(super) fn empty_dictionary(
        &self,
        number: usize,
        cursor: &mut DumpCursor,
        now: Now,
    ) -> Progress {
        for _ in 0..EMPTY_STEPS {
            let Some(slot) = self.slots.get(cursor.shard as usize) else {
                return Progress::Done;
            };
            let mut shard = slot.lock(now);
            if cursor.bucket == 0 {
                cursor.bits = shard.dump_bits();
            }
            let is_done = cursor.bucket >> cursor.bits != 0;
            if is_done || shard.compression.dictionaries.items_of(number) == 0 {
                cursor.shard += 1;
                cursor.bucket = 0;
                continue;
            }
            for _ in 0..EMPTIED_BUCKETS {
                shard.decompress_items(number, cursor, now);
                cursor.bucket += 1;
            }
        }
        Progress::More
    }

    /// Does nothing: a restore decides by itself when to compress.
    #[deprecated(note = "`Restorer` compresses values as soon as memory is short")]
    pub fn compress_restored(&self, _size: u64) {}

    /// Runs one step of dictionary training for a bulk load, which takes a few milliseconds. The last step makes the
    /// new dictionary the current one if it is good enough.
    pub(super) fn train_dictionary(&self, adoption: Adoption, now: Now) -> Progress {
        let mut renewal = self.compression.renewal.lock();
        self.reset_dictionary_after_flush(&mut renewal, now);
        let Some(mut text) = renewal.bulk_trainer.take() else {
            let values = self.random_values(usize::MAX, SAMPLED_SIZE, &mut renewal.random, now);
            renewal.bulk_trainer = values.map(DictionaryTrainer::new);
            return match renewal.bulk_trainer {
                Some(_) => Progress::More,
                None => Progress::Done,
            };
        };
        if text.count_part().has_more() {
            renewal.bulk_trainer = Some(text);
            return Progress::More;
        }
        self.try_dictionary(text.dictionary(), adoption, &mut renewal, now);
        Progress::Done
    }

    /// Drops the current dictionary and any training in progress if there has been a `flush_all`.
    fn reset_dictionary_after_flush(&self, renewal: &mut Renewal, now: Now) {
        let flushes = self.slots[0].inspect().flushes.all();
        if flushes != renewal.flushes {
            *renewal = Renewal {
                flushes,
                checked_at: now.uptime(),
                random: renewal.random,
                ..Renewal::default()
            };
            self.retire_dictionary();
        }
    }

    /// Compresses a sample of the items to estimate how many would fit, as a percentage of the current count.
    fn estimate_gain(&self, dictionary: &Dictionary, random: &mut u64, now: Now) -> Option<u64> {
        let mut before = 0;
        let mut after = 0;
        for _ in 0..TRIAL_COUNT {
            let hash = self.random_hash(random);
            let shard = self.slot(KeyHash(hash)).inspect();
            let Some((handle, header)) = shard.random_item(hash, now, |_| true) else {
                continue;
            };
            let size = shard.memory_size(handle, &header) as usize;
            let value = match header.has(State::COMPRESSED) {
                true => None,
                false => shard.sampled_value(handle, &header),
            };
            drop(shard);
            let saved = value.map_or(0, |value| {
                value.len() - total_compressed_size(dictionary, std::slice::from_ref(&value))
            });
            before += size;
            after += size - saved;
        }
        (after > 0).then(|| (100 * before / after) as u64)
    }

    fn random_hash(&self, random: &mut u64) -> u64 {
        *random = random.wrapping_add(1);
        self.common.hash(&random.to_le_bytes())
    }

    fn is_free(&self, number: usize) -> bool {
        let mut slots = self.slots.iter();
        slots.all(|slot| slot.inspect().compression.dictionaries.slots[number].is_none())
    }

    /// Makes this the dictionary that values are compressed with. Its slot must be free.
    fn adopt(&self, dictionary: Arc<NumberedDictionary>) {
        for slot in &self.slots {
            let mut shard = slot.lock_without_flush(Exempt::Bookkeeping);
            shard.install_dictionary(&dictionary);
            shard.compression.current = Some(Arc::clone(&dictionary));
        }
        self.compression.current.store(Some(dictionary));
    }

    /// Stops compressing with the current dictionary. Each shard frees it once none of its items uses it.
    fn retire_dictionary(&self) {
        if self.compression.current.swap(None).is_some() {
            for slot in &self.slots {
                let mut shard = slot.lock_without_flush(Exempt::Bookkeeping);
                shard.compression.current = None;
            }
        }
    }

    /// Samples compressible values until there are `count` of them or `size` bytes. Returns `None` if the store has too
    /// few.
    fn random_values(
        &self,
        count: usize,
        size: usize,
        random: &mut u64,
        now: Now,
    ) -> Option<Vec<Vec<u8>>> {
        let mut values = Vec::new();
        let mut sampled = 0;
        for _ in 0..SAMPLE_STEPS_MAX {
            let hash = self.random_hash(random);
            let shard = self.slot(KeyHash(hash)).inspect();
            let found = shard.random_item(hash, now, |size| SIZES.contains(&size));
            if let Some((handle, header)) = found
                && let Some(value) = shard.sampled_value(handle, &header)
            {
                sampled += value.len();
                values.push(value);
            }
            if values.len() >= count || sampled >= size {
                return Some(values);
            }
        }
        // With small values, `SAMPLE_STEPS_MAX` is reached before `size` bytes are collected. A smaller sample will do.
        (sampled >= SAMPLED_SIZE_MIN).then_some(values)
    }

    /// The dictionaries that items still use, to be saved for a warm restart.
    pub(super) fn saved_dictionaries(&self) -> Vec<SavedDictionary> {
        let used = (0..DICTIONARY_COUNT).filter_map(|number| {
            self.slots.iter().find_map(|slot| {
                let shard = slot.inspect();
                let slot = shard.compression.dictionaries.slots[number].as_ref();
                let slot = slot.filter(|slot| slot.items > 0)?;
                Some(SavedDictionary {
                    number: u8::try_from(number).expect("there are 16 dictionary slots"),
                    is_current: false,
                    text: slot.dictionary.dictionary.bytes().to_vec(),
                })
            })
        });
        used.collect()
    }

    /// Installs a dictionary with the given text, bypassing training.
    #[cfg(any(test, fuzzing))]
    pub fn compress_with(&self, text: Vec<u8>) {
        let dictionary = Arc::new(NumberedDictionary {
            number: 0,
            dictionary: Dictionary::new(text),
        });
        self.adopt(dictionary);
    }

    /// Installs saved dictionaries. Must be called before any shard is restored. Returns false if a slot number is
    /// invalid.
    pub(super) fn try_restore_dictionaries(&self, saved: &[SavedDictionary]) -> bool {
        saved.iter().all(|saved| {
            let number = usize::from(saved.number);
            if number >= DICTIONARY_COUNT || !self.is_free(number) {
                return false;
            }
            let dictionary = Dictionary::new(saved.text.clone());
            let dictionary = Arc::new(NumberedDictionary { number, dictionary });
            for slot in &self.slots {
                slot.lock_without_flush(Exempt::Restore)
                    .install_dictionary(&dictionary);
            }
            true
        })
    }
}

impl Shard {
    fn install_dictionary(&mut self, dictionary: &Arc<NumberedDictionary>) {
        self.compression.dictionaries.slots[dictionary.number] = Some(DictionarySlot {
            dictionary: Arc::clone(dictionary),
            items: 0,
        });
        // Restart background compression, because items that did not shrink with the old dictionary may shrink with the
        // new one.
        for checked in self.compression.cold.checked.iter_mut() {
            *checked = ItemHandle::NONE;
        }
    }

    /// Like [`Self::put`], but compresses the value if it would otherwise evict an item. That happens under the lock,
    /// so that a set takes the lock only once. The thread's budget limits it to a fraction of a microsecond per set.
    fn put_or_compress(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        now: Now,
    ) -> Result<PutReply, AllocError> {
        COMPRESSOR.with_borrow_mut(|compressor| {
            compressor.refill_budget();
            if self.compression.current.is_none() || !compressor.has_budget() {
                return self.put(key, put, value, now);
            }
            if let Ok(reply) = self.put_without_evicting(key, put, value, now) {
                return Ok(reply);
            }
            // Borrow the dictionary for the duration of the put. A clone would write to a counter that all workers
            // share.
            let current = self.compression.current.take();
            let compressed = current.as_ref().and_then(|dictionary| {
                compressor.compress(value, put.client_flags, dictionary, Effort::Fast)
            });
            let result = self.put_precompressed(key, put, value, compressed.as_ref(), now);
            self.compression.current = current;
            result
        })
    }

    #[inline(never)]
    fn put_without_evicting(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        now: Now,
    ) -> Result<PutReply, AllocError> {
        self.put_as(key, put, value, None, Evict::No, now)
    }

    #[inline(never)]
    pub(super) fn put_precompressed(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        compressed: Option<&Compressed<'_>>,
        now: Now,
    ) -> Result<PutReply, AllocError> {
        self.put_as(key, put, value, compressed, Evict::Yes, now)
    }

    /// Whether this shard can store the compressed value: its dictionary must still be installed, and the item must fit
    /// into one chunk. `spec` describes the item without compression.
    pub(super) fn accepts_compressed(&self, spec: &ItemSpec, compressed: &Compressed<'_>) -> bool {
        let spec = ItemSpec {
            value_size: super::value_size(compressed.bytes),
            ..*spec
        };
        self.compression.dictionaries.has(compressed.dictionary)
            && self.common.classes.stays_in_one_chunk(&spec)
    }

    /// Stores a compressed value. `spec` describes the item without compression.
    pub(super) fn store_compressed(
        &mut self,
        spec: &ItemSpec,
        key: &HashedKey<'_>,
        compressed: &Compressed<'_>,
        old: Option<&FoundItem>,
        now: Now,
    ) -> Result<ItemHandle, AllocError> {
        let spec = ItemSpec {
            value_size: super::value_size(compressed.bytes),
            ..*spec
        };
        if let Some(old) = old
            && let Some(chunk_class) = self.common.classes.chunk_class_for(&spec)
            && old.header.is_replaceable_by_compressed()
            && self.has_class_and_queue_for(old, &spec, chunk_class, now)
        {
            let saves_before = self.compression.dictionaries.saves;
            if old.header.has(State::COMPRESSED) {
                self.count_compressed(old.handle, LinkChange::Unlinked);
            }
            self.overwrite(old, &spec, chunk_class, key.bytes, compressed.bytes, now);
            item::set_state(
                self.memory.item_header_mut(old.handle),
                State::COMPRESSED,
                true,
            );
            self.count_compressed(old.handle, LinkChange::Linked);
            // `overwrite` has counted the compressed sizes, but clients must see the uncompressed ones.
            let stats = &mut self.stats[chunk_class];
            stats.mem_requested =
                stats.mem_requested + self.compression.dictionaries.saves - saves_before;
            return Ok(old.handle);
        }
        let handle = self.build(&spec, key.bytes, compressed.bytes, Evict::Yes, now)?;
        item::set_state(self.memory.item_header_mut(handle), State::COMPRESSED, true);
        self.link_over(handle, key.bytes, key.hash.0, now)?;
        Ok(handle)
    }

    /// Updates the counters when a compressed item is linked or unlinked.
    #[cold]
    pub(super) fn count_compressed(&mut self, handle: ItemHandle, change: LinkChange) {
        let entry = self.census_entry(handle);
        if change == LinkChange::Linked {
            self.compression.census.add(&entry);
        } else {
            self.compression.census.remove(&entry);
        }
        let chunk = self.memory.at(handle);
        let compressed = ItemHeader::read(chunk).inline_value(chunk);
        self.compression.dictionaries.count(compressed, change);
    }

    /// Describes a compressed item for the per-class stats of compression.
    #[inline(never)]
    pub(super) fn census_entry(&self, handle: ItemHandle) -> CensusEntry {
        let chunk = self.memory.at(handle);
        let header = ItemHeader::read(chunk);
        let classes = &self.common.classes;
        let host = classes.chunk_class(Slabs::chunk_class_of(&self.memory, handle));
        let logical_size = self.logical_size(&header, chunk);
        CensusEntry {
            class: classes.class_of(logical_size),
            host: host.class,
            queue: header.queue(),
            logical_size,
            chunk_size: host.chunk_size as u64,
        }
    }

    /// Updates the counters when a compressed item is about to move to the queue `to`.
    #[inline]
    pub(super) fn count_compressed_move(&mut self, handle: ItemHandle, to: Queue) {
        let entry = self.census_entry(handle);
        self.compression.census.remove(&entry);
        self.compression
            .census
            .add(&CensusEntry { queue: to, ..entry });
    }

    /// Decompresses the items of one index bucket that use dictionary `number`.
    fn decompress_items(&mut self, number: usize, cursor: &DumpCursor, now: Now) {
        let mut keys = Vec::new();
        self.index
            .for_each_in(cursor.bucket, cursor.bits, |handle| {
                let chunk = self.memory.at(handle);
                let header = ItemHeader::read(chunk);
                if header.has(State::COMPRESSED) && number_of(header.inline_value(chunk)) == number
                {
                    keys.push(header.key(chunk).to_vec());
                }
            });
        for key in keys {
            self.decompress_item(&key, now);
        }
    }

    /// Stores the value of a compressed item uncompressed, if there is memory for it.
    fn decompress_item(&mut self, key: &[u8], now: Now) {
        let hash = self.common.hash(key);
        // The item may have been evicted to make room for one that was decompressed before it.
        let Some(old) = self.find(key, hash) else {
            return;
        };
        if self.is_dead(&old.header, self.memory.at(old.handle), now) {
            return self.free_expired(hash, old);
        }
        let mut value = Vec::new();
        self.read_value(old.handle, &old.header, &mut value);
        match self.change_form(old.handle, key, &value, ValueForm::Plain, now) {
            Ok(Rewritten::Moved(_) | Rewritten::Evicted) => {}
            // The item stays compressed, and keeps its dictionary in use. A later attempt may find memory.
            Err(_) => {}
        }
    }

    /// Picks a random live item whose value size satisfies `is_wanted`. `hash` is a random number that selects the
    /// index bucket to search.
    fn random_item(
        &self,
        hash: u64,
        now: Now,
        is_wanted: impl Fn(usize) -> bool,
    ) -> Option<(ItemHandle, ItemHeader)> {
        // Use the low bits, because the high ones selected the shard.
        let bucket = (hash & u64::from(u32::MAX)) % u64::from(self.index.buckets());
        let mut found = None;
        let bucket = u32::try_from(bucket).expect("a remainder of a division by a u32");
        self.index.for_each_in(bucket, 31, |handle| {
            let chunk = self.memory.at(handle);
            let header = ItemHeader::read(chunk);
            let is_live = !self.is_dead(&header, chunk, now);
            if is_live && is_wanted(header.plain_size(chunk) as usize) {
                found = Some((handle, header));
            }
        });
        found
    }

    /// The uncompressed value of an item, if it is in memory and its size is eligible for compression.
    fn sampled_value(&self, handle: ItemHandle, header: &ItemHeader) -> Option<Vec<u8>> {
        let size = header.plain_size(self.memory.at(handle)) as usize;
        if header.has(State::ON_FLASH) || !SIZES.contains(&size) {
            return None;
        }
        let mut value = Vec::with_capacity(size);
        self.read_value(handle, header, &mut value);
        Some(value)
    }

    /// Whether a restored compressed item has a valid prefix and its dictionary is installed.
    pub(super) fn knows_dictionary(&self, handle: ItemHandle, header: &ItemHeader) -> bool {
        let compressed = header.inline_value(self.memory.at(handle));
        compressed.len() > PREFIX_SIZE
            && size_of(compressed) as usize > compressed.len()
            && self.compression.dictionaries.slots[number_of(compressed)].is_some()
    }
}
