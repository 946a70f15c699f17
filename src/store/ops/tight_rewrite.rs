//! Replaces large values in a full store that may not evict, where the memory of the old value is all there is.
//!
//! * A value that arrives in parts is collected outside the store. An upload would have to free the old value first,
//!   and other writes could take that memory.
//! * If the old value is compressed, the new one is compressed before it is stored. Otherwise that happens later, in
//!   the background, and the value needs its plain size until then.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use larder_base::time::Now;

use super::put::PutDecision;
use crate::api::{HashedKey, Put, PutMode, PutReply};
use crate::compress::codec::blocks::Encoder;
use crate::compress::codec::lz4::Effort;
use crate::compress::state::SIZES;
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
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()?;
        Some(RewriteBuffer {
            bytes: Vec::with_capacity(size),
            size,
            buffered_size: Arc::clone(&self.buffered_size),
        })
    }

    /// Stores a large value compressed, if it replaces such a value, and calls `finish` under the same lock. Returns
    /// `None` if the put must take the usual way.
    #[cold]
    pub(super) fn try_put_blocks(
        &self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        now: Now,
        finish: impl Fn(&mut Shard, &PutReply),
    ) -> Option<PutReply> {
        let number = self.shard_number(key.hash);
        let is_eligible =
            value.len() > *SIZES.end() && value.len() <= self.compression.size_max() as usize;
        if !is_eligible || !self.lock(number, now).has_blocks(key) {
            return None;
        }
        // Either effort may have made the old value, and only the same size is sure to fit.
        for effort in [Effort::Fast, Effort::Thorough] {
            let blocks = encode(value, effort)?;
            let stored = self.with_memory(number, MayEvict::AnyItem, now, |shard, attempt| {
                if attempt == Attempt::Last && effort == Effort::Thorough {
                    shard.free_old_item(key, put);
                }
                let reply = shard.put_blocks(key, put, value_size(value), &blocks, now)?;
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
    fn has_blocks(&self, key: &HashedKey<'_>) -> bool {
        let old = self.items.find(key.bytes, key.hash.0);
        old.is_some_and(|old| {
            old.header
                .block_layout(self.items.chunk(old.handle))
                .is_some()
        })
    }

    /// Stores the compressed form of a value. Returns `None` unless the put's conditions simply hold.
    fn put_blocks(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        plain_size: u32,
        blocks: &[u8],
        now: Now,
    ) -> Result<Option<PutReply>, AllocError> {
        let classes = self.items.classes();
        let Some(plain_class) = classes.chunk_class_for(&self.put_spec(key, put, plain_size))
        else {
            return Ok(None);
        };
        let class = classes.chunk_class(plain_class).class;
        let old = self.find_for_put(key, put, now);
        let PutDecision::Store { stale: false } = self.items.check_condition(put, old) else {
            return Ok(None);
        };
        let spec = self.put_spec(key, put, value_size(blocks));
        let reused = old.and_then(|old| self.try_refill(&old, key, &spec, blocks, now));
        let handle = match reused {
            Some(handle) => handle,
            None => self.build(&spec, key.bytes, blocks, now)?,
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
        value: &[u8],
        now: Now,
    ) -> Option<ItemHandle> {
        let chunk_class = self.items.classes().chunk_class_for(spec)?;
        if let Some(head) = self.chain_with_room(key, spec, chunk_class) {
            self.refill_chain(head, spec, key.bytes, value, now);
            return Some(head);
        }
        let fits = old.header.is_replaceable_by_compressed()
            && self.items.chunk_class_of(old.handle) == chunk_class
            && spec.physical_size() <= self.items.chunk_size(chunk_class);
        if !fits {
            return None;
        }
        self.detach(old.handle);
        let at = self
            .items
            .write_head(old.handle, chunk_class, spec, key.bytes, now)
            .offset;
        self.items.chunk_mut(old.handle)[at..at + value.len()].copy_from_slice(value);
        Some(old.handle)
    }
}

#[cfg(test)]
mod tests {
    use super::BUFFERED_SIZE_MAX;
    use crate::testing::{self, NOW, value_of};
    use crate::tests::{SET, noise, set, store};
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
