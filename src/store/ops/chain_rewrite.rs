//! Rewrites a value of several chunks in its own memory, so that a full store that may not evict still accepts it.

use larder_base::time::Now;

use crate::api::HashedKey;
use crate::item::{self, ItemHeader, ItemSpec, State};
use crate::memory::arena::ItemHandle;
use crate::memory::ids::ChunkClassId;
use crate::shard::Shard;

impl Shard {
    /// The item with this key, if it is a chain that is not being sent, and has room for the new item. Only a store
    /// that may not evict needs to know.
    #[cold]
    pub(super) fn chain_with_room(
        &self,
        key: &HashedKey<'_>,
        spec: &ItemSpec,
        chunk_class: ChunkClassId,
    ) -> Option<ItemHandle> {
        if self.evicts() {
            return None;
        }
        let old = self.items.find(key.bytes, key.hash.0)?;
        let head = old.handle;
        let head_size = self.items.chunk_size(chunk_class);
        let next = |chunk: &ItemHandle| {
            Some(self.items.next_continuation(head, *chunk)).filter(|next| !next.is_none())
        };
        let continuations = std::iter::successors(next(&head), next);
        let room = head_size
            + continuations
                .map(|chunk| self.items.room_of(chunk))
                .sum::<usize>();
        let has_room = !old.header.has(State::PINNED)
            && self.items.chunk_class_of(head) == chunk_class
            && spec.physical_size() > head_size
            && spec.prefix_size(true) + spec.value_size as usize <= room;
        has_room.then_some(head)
    }

    /// Rebuilds the item that [`Self::chain_with_room`] has found. This allocates nothing, so it cannot fail.
    #[cold]
    pub(super) fn rewrite_chain(
        &mut self,
        head: ItemHandle,
        spec: &ItemSpec,
        key: &[u8],
        value: &[u8],
        now: Now,
    ) -> ItemHandle {
        self.refill_chain(head, spec, key, value, now);
        self.link(head, now);
        head
    }

    /// Like [`Self::rewrite_chain`], but leaves it to the caller to link the item.
    pub(super) fn refill_chain(
        &mut self,
        head: ItemHandle,
        spec: &ItemSpec,
        key: &[u8],
        value: &[u8],
        now: Now,
    ) {
        let first = self.items.next_continuation(head, head);
        self.detach(head);
        let chunk_class = self.items.chunk_class_of(head);
        let mut tail = self.items.write_head(head, chunk_class, spec, key, now);
        let chunk = self.items.chunk_mut(head);
        ItemHeader::read(chunk).set_first_continuation(chunk, first);
        let (_, filled) = self.fill(head, &mut tail, value, value.len(), now);
        filled.expect("the chain has room for the value");
        // The value exceeds the head, so its last chunk is a continuation.
        let unused = self.items.next_continuation(head, tail.last);
        item::set_continuation_next(self.items.chunk_mut(tail.last), ItemHandle::NONE);
        self.free_continuations(unused);
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{self, NOW, value_of};
    use crate::tests::{SET, noise, set, store};
    use crate::{Put, PutMode, PutStatus, Store};

    const KEY: &[u8] = &[0; 4];

    /// Calls `check` with stores that are full of values of the given size.
    fn in_full_stores(check: impl Fn(&Store, usize)) {
        for size in [3400, 4096, 6000, 40_000] {
            for config in testing::without_eviction(testing::config(2)) {
                let store = store(&config);
                let value = noise(size);
                let mut keys = (0_u32..).map(u32::to_le_bytes);
                while set(&store, &keys.next().unwrap(), &value, NOW).status == PutStatus::Stored {}
                let count = store.totals().curr_items;
                check(&store, size);
                assert_eq!(store.totals().curr_items, count);
                store.check();
            }
        }
    }

    fn read(store: &Store) -> (Vec<u8>, u64) {
        testing::fetch(store, KEY, NOW, |hit| (value_of(hit), hit.cas())).unwrap()
    }

    fn put(store: &Store, mode: PutMode, compare: Option<u64>, value: &[u8]) -> PutStatus {
        let put = Put {
            mode,
            compare,
            drop_on_failure: false,
            ..SET
        };
        store.put(&store.key(KEY), &put, value, NOW).status
    }

    #[test]
    fn a_full_store_accepts_a_cas_that_needs_no_more_memory() {
        in_full_stores(|store, size| {
            // Both stay in their chunk class, and the large value needs fewer chunks.
            let smaller = if size > 10_000 { size - 5000 } else { size - 8 };
            for (byte, size) in [(b'a', size), (b'b', size), (b'c', smaller)] {
                let (_, cas) = read(store);
                let value = vec![byte; size];
                let status = put(store, PutMode::Set, Some(cas), &value);
                assert_eq!(status, PutStatus::Stored, "{size}");
                let (stored, new_cas) = read(store);
                assert!(stored == value && new_cas > cas, "{size}");
            }
        });
    }

    #[test]
    fn a_full_store_accepts_a_prepend_that_fits_the_chunks() {
        in_full_stores(|store, size| {
            let status = put(store, PutMode::Prepend, None, b"x");
            assert_eq!(status, PutStatus::Stored, "{size}");
            assert!(read(store).0 == [b"x", &noise(size)[..]].concat());
        });
    }

    #[test]
    fn a_refused_rewrite_leaves_the_old_value() {
        in_full_stores(|store, size| {
            let before = read(store);
            let status = put(store, PutMode::Set, Some(before.1 + 1), &vec![b'a'; size]);
            assert_eq!(status, PutStatus::Exists);
            let status = put(store, PutMode::Replace, None, &vec![b'a'; 10 * size]);
            assert_eq!(status, PutStatus::NoMemory);
            assert!(read(store) == before, "{size}");
        });
    }

    #[test]
    fn a_value_that_is_being_sent_is_not_overwritten() {
        in_full_stores(|store, size| {
            let pin = testing::pin(store, KEY, NOW).unwrap();
            put(store, PutMode::Replace, None, &vec![b'a'; size]);
            assert!(testing::send(store, pin, 1000) == noise(size), "{size}");
        });
    }
}
