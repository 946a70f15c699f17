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

/// The spared classes together take at most the memory limit divided by this. The smallest ones come first.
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
    /// The classes of which an item was spared since they became small. The others cost nothing.
    idle: u64,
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
        let class = 1 << items.classes().class_of(size);
        let is_spared = small.classes & class != 0;
        if is_spared {
            self.eviction.small_classes.idle |= class;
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
            let plain_size = stored - census.hosted(class).logical_bytes;
            let owned = census.owned(class);
            let shard_count = u64::from(common.shard_count);
            if (1..=SMALL_CLASS_SIZE).contains(&((plain_size + owned.logical_bytes) * shard_count))
            {
                let idle = self.eviction.small_classes.idle & 1 << class;
                small.idle |= idle;
                let cost = if idle == 0 {
                    0
                } else {
                    plain_size + owned.chunk_bytes
                };
                candidates.push((cost * shard_count, class));
            }
        }
        candidates.sort_unstable();
        let mut spared_size = 0;
        for (cost, class) in candidates {
            spared_size += cost;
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
    use std::ops::Range;

    use larder_test_support::random::SeededRandom;

    use crate::compress::tests::page;
    use crate::tests::{later, run_maintenance, set, store};
    use crate::{LruPolicy, testing};

    #[test]
    fn idle_sessions_outlast_compressed_pages_and_keep_their_idle_time() {
        for policy in [LruPolicy::Segmented, LruPolicy::S3Fifo] {
            assert_eq!(sessions_left(policy, 1000, 60..210, page), 1000);
        }
    }

    #[test]
    fn the_spared_classes_share_one_budget() {
        // These pages shrink into the classes of all sessions.
        let page = |number: usize| {
            let text = SeededRandom::from_seed(number as u64).text(60 + number % 420);
            (text + &"a".repeat(400)).into_bytes()
        };
        // Each of their classes fits into the budget of 512 KiB, which has room for about 1,400 sessions.
        let count = sessions_left(LruPolicy::Segmented, 4000, 150..450, page);
        assert!((700..=1800).contains(&count), "{count}");
    }

    /// Stores sessions of several classes in 16 MiB, and then a flood of pages. Counts the sessions that are left.
    fn sessions_left(
        policy: LruPolicy,
        count: usize,
        sizes: Range<usize>,
        page: fn(usize) -> Vec<u8>,
    ) -> usize {
        let mut config = testing::config(16);
        config.lru.policy = policy;
        let store = store(&config);
        let key = |name: &str, number: usize| format!("{name}:{number}").into_bytes();
        // The pages shrink into the classes of some of these sizes.
        for user in 0..count {
            set(
                &store,
                &key("session", user),
                SeededRandom::from_seed(user as u64 + 5000)
                    .text(sizes.start + user % sizes.len())
                    .as_bytes(),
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
        let idle_s = |user| store.idle_s(&store.key(&key("session", user)), now);
        let idle_times: Vec<_> = (0..count).filter_map(idle_s).collect();
        assert!(idle_times.iter().all(|idle_s| *idle_s >= 199));
        store.check();
        idle_times.len()
    }
}
