//! Spares the few items of a size that memcached would keep, although compression has put them among many others.
//!
//! memcached evicts within each slab class, so a thousand sessions outlast any flood of larger pages. Here, those pages
//! can shrink into the class of the sessions. A victim therefore gets another round in its queue if the class of its
//! uncompressed size is small. It keeps its idle time, so sweeps and the last resort still evict it, and the retention
//! rule comes first.

use crate::item::ItemHeader;
use crate::memory::arena::ItemHandle;
use crate::shard::{Evict, Shard};

/// memcached keeps this many bytes of each slab class, however small the cache.
pub(super) const SMALL_CLASS_SIZE: u64 = 2 << 20;

/// A class is spared only if it also has at most the memory limit divided by this.
const SPARED_SHARE: u64 = 32;

impl Shard {
    /// Moves a victim to the head of its queue if its class is small. Returns whether it has.
    #[inline]
    pub(super) fn try_spare(
        &mut self,
        handle: ItemHandle,
        header: &ItemHeader,
        evict: Evict,
    ) -> bool {
        let host = self.items.slab_class(self.items.chunk_class_of(handle));
        let is_spared = self.compression.census().hosted(host).chunk_bytes != 0
            && evict == Evict::Old
            && self.has_small_class(handle, header);
        if is_spared {
            self.change_queue(handle, header.queue());
        }
        is_spared
    }

    fn has_small_class(&self, handle: ItemHandle, header: &ItemHeader) -> bool {
        let items = &self.items;
        let common = items.common();
        // That policy evicts by TTL, and a flash tier moves cold values on instead.
        if self.policy.keeps_permanent_items() || common.flash.get().is_some() {
            return false;
        }
        let census = self.compression.census();
        let item_size = items.logical_size(header, items.chunk(handle));
        let class = items.classes().class_of(item_size);
        let ids = items.classes().chunk_classes_of(class);
        let stored: u64 = ids.map(|id| self.stats[id].mem_requested).sum();
        let own_size =
            stored + census.owned(class).logical_bytes - census.hosted(class).logical_bytes;
        own_size * u64::from(common.shard_count)
            <= SMALL_CLASS_SIZE.min(common.memory_limit() / SPARED_SHARE)
    }
}

#[cfg(test)]
mod tests {
    use crate::compress::tests::page;
    use crate::testing;
    use crate::tests::{later, noise, run_maintenance, set, store};

    #[test]
    fn idle_sessions_outlast_compressed_pages_and_keep_their_idle_time() {
        larder_test_support::long_running!();
        let store = store(&testing::config(16));
        let key = |name: &str, number: usize| format!("{name}:{number}").into_bytes();
        // The pages shrink into the classes of some of these sizes.
        for user in 0..1000 {
            set(
                &store,
                &key("session", user),
                &noise(60 + user % 150),
                later(0),
            );
        }
        let mut now = later(0);
        for second in 1..=200 {
            now = later(second);
            for number in 0..1000 {
                set(
                    &store,
                    &key("page", second as usize * 1000 + number),
                    &page(number),
                    now,
                );
            }
            run_maintenance(&store, now);
        }
        let totals = store.totals();
        assert!(totals.evicted > 10_000 && totals.compressed_items > 10_000);
        for user in 0..1000 {
            let idle_s = store.idle_s(&store.key(&key("session", user)), now);
            assert!(idle_s >= Some(199), "{user}: {idle_s:?}");
        }
        store.check();
    }
}
