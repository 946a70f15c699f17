//! Spares the few items of a size that memcached would keep, although compression has put them among many others.
//!
//! memcached evicts within each slab class, so a thousand sessions outlast any flood of larger pages. Here, those pages
//! can shrink into the class of the sessions. A victim therefore gets another round in its queue if the class of its
//! uncompressed size is small. It keeps its idle time, so sweeps and the last resort still evict it, and the retention
//! rule comes first.

use crate::item::ItemHeader;
use crate::memory::arena::ItemHandle;
use crate::memory::ids::ChunkClassId;
use crate::shard::{Evict, Shard};

/// memcached keeps this many bytes of each slab class, however small the cache.
pub(super) const SMALL_CLASS_SIZE: u64 = 2 << 20;

/// A class is spared only if it also has at most the memory limit divided by this.
const SPARED_SHARE: u64 = 32;

/// Larger items are seldom sessions, and mostly have small classes.
const SPARED_ITEM_SIZE_MAX: u64 = 8 << 10;

/// Bit masks of slab classes. They are found with the horizon, because doing so for each victim would add 2% to the
/// instructions of a full cache.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SmallClasses {
    classes: u64,
    /// The classes whose chunks may store their items.
    hosts: u64,
}

impl Shard {
    /// Moves a victim to the head of its queue if its class is small. Returns whether it has.
    #[inline(always)]
    pub(super) fn try_spare(
        &mut self,
        handle: ItemHandle,
        header: &ItemHeader,
        host: ChunkClassId,
        evict: Evict,
    ) -> bool {
        let items = &self.items;
        let small = self.eviction.small_classes;
        let host = items.slab_class(host);
        if small.hosts & (1 << host) == 0
            || evict != Evict::Old
            || self.compression.census().hosted(host).chunk_bytes == 0
        {
            return false;
        }
        let size = items.logical_size(header, items.chunk(handle));
        let is_spared = small.classes & (1 << items.classes().class_of(size)) != 0;
        if is_spared {
            self.change_queue(handle, header.queue());
        }
        is_spared
    }

    pub(super) fn find_small_classes(&self) -> SmallClasses {
        let mut small = SmallClasses::default();
        let common = self.items.common();
        // That policy evicts by TTL, and a flash tier moves cold values on instead.
        if self.policy.keeps_permanent_items() || common.flash.get().is_some() {
            return small;
        }
        let size_max = SMALL_CLASS_SIZE.min(common.memory_limit() / SPARED_SHARE);
        let census = self.compression.census();
        let classes = self.items.classes();
        for class in 1..=classes.class_of(SPARED_ITEM_SIZE_MAX) {
            let ids = classes.chunk_classes_of(class);
            let stored: u64 = ids.map(|id| self.stats[id].mem_requested).sum();
            let size =
                stored + census.owned(class).logical_bytes - census.hosted(class).logical_bytes;
            if (1..=size_max).contains(&(size * u64::from(common.shard_count))) {
                small.classes |= 1 << class;
                small.hosts |= census.hosts(class);
            }
        }
        small
    }
}

#[cfg(test)]
mod tests {
    use crate::compress::tests::page;
    use crate::tests::{later, noise, run_maintenance, set, store};
    use crate::{LruPolicy, testing};

    #[test]
    fn idle_sessions_outlast_compressed_pages_and_keep_their_idle_time() {
        check_idle_sessions(LruPolicy::Segmented);
        check_idle_sessions(LruPolicy::S3Fifo);
    }

    fn check_idle_sessions(policy: LruPolicy) {
        let mut config = testing::config(16);
        config.lru.policy = policy;
        let store = store(&config);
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
