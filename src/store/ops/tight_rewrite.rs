//! Replaces values in a full store that may not evict, by reusing the memory of the replaced item.
//!
//! * A value that arrives in parts is collected outside the store. An upload would have to free that item first,
//!   and other writes could take its memory.
//! * A large value that replaces a compressed one is compressed before it is stored, not later in the background.
//! * A value that does not fit is compressed thoroughly, which makes up for content that compresses a little worse.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use larder_base::time::Now;

use super::put::PutDecision;
use crate::api::{HashedKey, Put, PutMode, PutReply};
use crate::compress::codec::blocks::Encoder;
use crate::compress::codec::lz4::Effort;
use crate::compress::foreign::CompressedValue;
use crate::compress::state::{Compressor, SIZES};
use crate::evict::retry::{Attempt, MayEvict};
use crate::item::compressed::BLOCK_SIZE;
use crate::item::{self, ItemSpec, State};
use crate::memory::arena::ItemHandle;
use crate::shard::{AllocError, FoundItem, Shard};
use crate::{Store, value_size};

/// The bytes that all [`RewriteBuffer`]s may hold together. Further values become uploads.
const BUFFERED_SIZE_MAX: usize = 8 << 20;

/// Room for a value outside the store.
#[derive(Debug)]
pub struct RewriteBuffer {
    pub bytes: Vec<u8>,
    size: usize,
    buffered_size: Arc<AtomicUsize>,
}

impl Drop for RewriteBuffer {
    fn drop(&mut self) {
        self.buffered_size.fetch_sub(self.size, Ordering::Relaxed);
    }
}

impl Store {
    /// Whether a put may have to make do with the memory of the item that it replaces.
    #[inline]
    pub(super) fn may_need_old_memory(&self, put: &Put, size: usize) -> bool {
        // Other values may be arriving at the same time.
        !self.evicts()
            && matches!(put.mode, PutMode::Set | PutMode::Replace)
            && self
                .common
                .pool
                .is_short_after((size + BUFFERED_SIZE_MAX) as u64)
    }

    /// Returns a buffer of `size` bytes if a value that arrives in parts should be collected and then put as a whole.
    #[inline]
    pub fn try_buffer_rewrite(
        &self,
        key: &HashedKey<'_>,
        put: &Put,
        size: usize,
        now: Now,
    ) -> Option<RewriteBuffer> {
        if !self.may_need_old_memory(put, size) || size > self.item_size_max() as usize {
            return None;
        }
        self.slot(key.hash)
            .lock(now)
            .items
            .find(key.bytes, key.hash.0)?;
        let add = |total| Some(total + size).filter(|total| *total <= BUFFERED_SIZE_MAX);
        self.buffered_size
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()?;
        Some(RewriteBuffer {
            bytes: Vec::with_capacity(size),
            size,
            buffered_size: Arc::clone(&self.buffered_size),
        })
    }

    /// Stores a value in the form of the one that it replaces, plain or compressed, and calls `finish` under the same
    /// lock. Returns `None` if the put must take the usual way.
    #[cold]
    pub(super) fn try_rewrite_in_same_form(
        &self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        now: Now,
        finish: impl Fn(&mut Shard, &PutReply),
    ) -> Option<PutReply> {
        let number = self.shard_number(key.hash);
        let mut shard = self.lock(number, now);
        shard.revoke_source_pins(key);
        let old = shard.items.find(key.bytes, key.hash.0)?;
        if !old.header.has(State::COMPRESSED) {
            // The compressed form would need a smaller chunk, and none may be free.
            let reply = shard.put(key, put, value, now).ok()?;
            finish(&mut shard, &reply);
            return Some(reply);
        }
        drop(shard);
        if self.compression.is_for_dictionary(value.len()) {
            let active = self.compression.active();
            // The caller may be using the compressor of this thread.
            let mut compressor = Compressor::default();
            let dictionary = active.best_for(value, Effort::Thorough)?;
            let small =
                compressor.compress(value, put.client_flags, dictionary, Effort::Thorough)?;
            let mut shard = self.lock(number, now);
            let reply = shard.put_form(key, put, CompressedValue::Small(small), now);
            return reply.ok()?.inspect(|reply| finish(&mut shard, reply));
        }
        if value.len() <= *SIZES.end() || value.len() > self.compression.size_max() as usize {
            return None;
        }
        // The replaced item may have been compressed with either effort, and only the same size is sure to fit.
        for effort in [Effort::Fast, Effort::Thorough] {
            let blocks = encode(value, effort)?;
            let stored = self.with_memory(number, MayEvict::AnyItem, now, |shard, attempt| {
                if attempt == Attempt::Last && effort == Effort::Thorough {
                    shard.free_old_item(key, put);
                }
                let reply = shard.put_form(key, put, CompressedValue::Blocks(&blocks), now)?;
                Ok(reply.inspect(|reply| finish(shard, reply)))
            });
            if let Ok(reply) = stored {
                return reply;
            }
        }
        None
    }
}

/// Returns `None` if the value shrinks too little.
fn encode(value: &[u8], effort: Effort) -> Option<Vec<u8>> {
    let mut encoder = Encoder::new(value_size(value), effort);
    let mut blocks = value.chunks(BLOCK_SIZE);
    blocks
        .all(|block| encoder.add_block(block))
        .then(|| encoder.finish())
}

impl Shard {
    /// Stores the compressed form of a value. Returns `None` unless the put's conditions simply hold, or if a small
    /// value does not fit the old chunk.
    fn put_form(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        form: CompressedValue<'_>,
        now: Now,
    ) -> Result<Option<PutReply>, AllocError> {
        let Some((_, class)) = self.spec_if_accepted(key, put, &form) else {
            return Ok(None);
        };
        self.revoke_source_pins(key);
        let old = self.find_for_put(key, put, now);
        let PutDecision::Store = self.items.check_condition(put, old) else {
            return Ok(None);
        };
        let bytes = form.bytes();
        let plain_size = form.plain_size();
        let spec = self.put_spec(key, put, value_size(bytes));
        let reused = old.and_then(|old| self.try_refill(&old, key, &spec, plain_size, bytes, now));
        let handle = match (reused, form) {
            (Some(handle), _) => handle,
            (None, CompressedValue::Small(_)) => return Ok(None),
            (None, CompressedValue::Blocks(_)) => self.build(&spec, key.bytes, bytes, now)?,
        };
        item::set_state(self.items.header_mut(handle), State::COMPRESSED, true);
        if reused.is_some() {
            self.link(handle, now);
        } else {
            self.link_over(handle, key.bytes, key.hash.0, now)?;
        }
        Ok(Some(self.items.stored_reply(handle, class)))
    }

    /// Writes a new item into the memory of the old one, if it fits. It is then in the index, but not yet linked.
    fn try_refill(
        &mut self,
        old: &FoundItem,
        key: &HashedKey<'_>,
        spec: &ItemSpec,
        plain_size: u32,
        value: &[u8],
        now: Now,
    ) -> Option<ItemHandle> {
        let needed_class = self.items.classes().chunk_class_for(spec)?;
        if let Some(head) = self.chain_with_room(key, spec, needed_class) {
            self.refill_chain(head, spec, key.bytes, value, now);
            return Some(head);
        }
        let chunk_class = self.items.chunk_class_of(old.handle);
        // A value that merely compresses better keeps its chunk, because a smaller one may not be free.
        let is_shorter = plain_size < old.header.plain_size(self.items.chunk(old.handle));
        let fits = old.header.is_replaceable_by_compressed()
            && (chunk_class == needed_class || !is_shorter)
            && spec.physical_size() <= self.items.chunk_size(chunk_class);
        if !fits {
            return None;
        }
        self.detach(old.handle);
        let tail = self
            .items
            .write_head(old.handle, chunk_class, spec, key.bytes, now);
        self.items.chunk_mut(old.handle)[tail.offset..][..value.len()].copy_from_slice(value);
        Some(old.handle)
    }
}

#[cfg(test)]
mod tests {
    use super::BUFFERED_SIZE_MAX;
    use crate::compress::tests::page;
    use crate::testing::{self, NOW, value_of};
    use crate::tests::{SET, later, noise, run_maintenance, set, store};
    use crate::{Put, PutStatus, SharedDictionaries, Store};

    const KEY: &[u8] = b"session";

    /// Shrinks to about a third.
    fn compressible(size: usize) -> Vec<u8> {
        let words = noise(size.div_ceil(4));
        words
            .chunks(100)
            .flat_map(|word| word.repeat(4))
            .take(size)
            .collect()
    }

    /// A store that has no memory left, and this value in its compressed form.
    fn full_store(value: &[u8]) -> Store {
        let [config, _] = testing::without_eviction(testing::config(4));
        let store = store(&config);
        store.set_compression(4 << 20, SharedDictionaries::Forbidden);
        set(&store, KEY, value, NOW);
        store.compress_large(&store.key(KEY), NOW);
        let mut keys = (0_u32..).map(u32::to_le_bytes);
        for size in [100_000, 6000, 2000] {
            let filler = noise(size);
            while set(&store, &keys.next().unwrap(), &filler, NOW).status == PutStatus::Stored {}
        }
        store
    }

    fn read(store: &Store) -> Option<(Vec<u8>, u64)> {
        testing::fetch(store, KEY, NOW, |hit| (value_of(hit), hit.cas())).ok()
    }

    #[test]
    fn a_full_store_replaces_a_compressed_value_by_set_and_cas() {
        for size in [6000, 100_000, 1_000_000] {
            let value = compressible(size);
            let store = full_store(&value);
            let count = store.totals().curr_items;
            for (is_cas, mask) in [(false, 1), (true, 2)] {
                let (_, cas) = read(&store).unwrap();
                let put = Put {
                    compare: is_cas.then_some(cas),
                    drop_on_failure: !is_cas,
                    ..SET
                };
                let value: Vec<u8> = value.iter().map(|byte| byte ^ mask).collect();
                let reply = store.put(&store.key(KEY), &put, &value, NOW);
                assert_eq!(reply.status, PutStatus::Stored, "{size}");
                assert!(
                    read(&store) == Some((value, reply.cas)) && reply.cas > cas,
                    "{size}"
                );
                store.check();
            }
            assert_eq!(store.totals().curr_items, count);
        }
    }

    #[test]
    fn small_values_can_be_saved_again_whether_the_store_filled_before_or_after_training() {
        for early_count in [usize::MAX, 3000] {
            let [config, _] = testing::without_eviction(testing::config(2));
            let store = store(&config);
            let save = |number: usize, value: &[u8], now| {
                set(&store, &number.to_le_bytes(), value, now).status == PutStatus::Stored
            };
            let early = (0..early_count).take_while(|it| save(*it, &page(*it), NOW));
            let early_count = early.count();
            let now = (1..100).map(later).find(|now| {
                run_maintenance(&store, *now);
                store.compression.dictionary().is_some()
            });
            let now = now.expect("a dictionary");
            store.compression.set_memory_short(true);
            let late = (early_count..).take_while(|it| save(*it, &page(*it), now));
            for number in (0..early_count + late.count()).step_by(7) {
                let value = page(number);
                assert!(save(number, &value, now), "{number} of {early_count}");
                let stored =
                    testing::fetch(&store, &number.to_le_bytes(), now, |hit| value_of(hit));
                assert_eq!(stored.ok(), Some(value));
            }
            store.check();
        }
    }

    #[test]
    fn a_set_that_needs_more_memory_leaves_no_old_value() {
        let store = full_store(&compressible(1_000_000));
        let status = set(&store, KEY, &noise(1_000_000), NOW).status;
        assert_eq!(status, PutStatus::NoMemory);
        assert!(read(&store).is_none());
        store.check();
    }

    #[test]
    fn buffers_are_bounded_and_only_for_keys_that_have_a_value() {
        let store = full_store(&compressible(6000));
        let buffer = |key| store.try_buffer_rewrite(&store.key(key), &SET, 1_000_000, NOW);
        assert!(buffer(b"new").is_none());
        let buffers: Vec<_> = (0..100).map_while(|_| buffer(KEY)).collect();
        assert_eq!(buffers.len(), BUFFERED_SIZE_MAX / 1_000_000);
        drop(buffers);
        assert!(buffer(KEY).is_some());
    }
}
