//! Spares the few items of a size that memcached would keep, although compression has put them among many others.
//!
//! memcached evicts within each slab class, so a thousand sessions outlast any flood of larger pages. Here, those pages
//! can shrink into the class of the sessions. A victim therefore gets another round in its queue if the class of its
//! uncompressed size is small. It keeps its idle time, so sweeps and the last resort still evict it, and the retention
//! rule comes first.

use arrayvec::ArrayVec;

use crate::item::ItemHeader;
use crate::memory::arena::ItemHandle;
use crate::memory::ids::ChunkClassId;
use crate::shard::{Evict, Shard};

/// memcached keeps this many bytes of each slab class, however small the cache.
pub(super) const SMALL_CLASS_SIZE: u64 = 2 << 20;

/// The spared classes together have at most the memory limit divided by this. The smallest ones come first.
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
        let census = self.compression.census();
        let classes = self.items.classes();
        let mut candidates = ArrayVec::<_, { u64::BITS as usize }>::new();
        for class in 1..=classes.class_of(SPARED_ITEM_SIZE_MAX) {
            let ids = classes.chunk_classes_of(class);
            let stored: u64 = ids.map(|id| self.stats[id].mem_requested).sum();
            let size =
                stored + census.owned(class).logical_bytes - census.hosted(class).logical_bytes;
            let size = size * u64::from(common.shard_count);
            if (1..=SMALL_CLASS_SIZE).contains(&size) {
                candidates.push((size, class));
            }
        }
        candidates.sort_unstable();
        let mut spared_size = 0;
        for (size, class) in candidates {
            spared_size += size;
            if spared_size > common.memory_limit() / SPARED_SHARE {
                break;
            }
            small.classes |= 1 << class;
            small.hosts |= census.hosts(class);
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

    #[test]
    fn small_classes_share_one_budget_and_the_smallest_come_first() {
        let store = store(&testing::config(16));
        let add = |size: usize, total_size: usize| {
            for number in 0..total_size / size {
                let key = format!("{size}:{number}");
                set(&store, key.as_bytes(), &noise(size), later(0));
            }
            1_u64 << store.class_of(8, u32::try_from(size).unwrap(), 0)
        };
        let spared = || store.lock(0, later(0)).find_small_classes().classes;
        // The budget is 512 KiB, and each class fits into it alone.
        let large = add(400, 300 << 10);
        assert_eq!(spared(), large);
        let small = add(2000, 60 << 10);
        assert_eq!(spared(), large | small);
        let medium = add(5000, 200 << 10);
        assert_eq!(spared(), small | medium);
    }

    #[test]
    fn a_class_of_spared_items_is_not_evacuated_again_at_every_set() {
        let store = store(&testing::config(16));
        let key = |name: &str, number: usize| format!("{name}:{number}").into_bytes();
        for user in 0..2000 {
            set(
                &store,
                &key("session", user),
                &noise(60 + user % 150),
                later(0),
            );
        }
        let large = noise(9000);
        let mut moved_before = 0;
        for second in 1..=200 {
            let now = later(second);
            for number in 0..100 {
                let number = second as usize * 100 + number;
                set(&store, &key("large", number), &large, now);
                if number.is_multiple_of(20) {
                    set(&store, &key("page", number % 2000), &page(number), now);
                }
            }
            run_maintenance(&store, now);
            if second == 100 {
                moved_before = store.totals().general.reassign_rescues;
            }
        }
        let moved = store.totals().general.reassign_rescues - moved_before;
        assert!(moved < 10_000, "{moved} items moved for 10,000 sets");
        store.check();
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
