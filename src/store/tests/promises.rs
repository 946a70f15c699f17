//! What the store promises when memory is full. Each promise is checked under every policy that makes it, with 1 and 16
//! shards, in one arena and in several, with small and large values, and with and without a flash tier.

use std::ops::Range;
use std::sync::Arc;

use larder_base::time::{Expiry, Now};

use super::{SET, later, noise, run_maintenance};
use crate::compress::tests::page;
use crate::flash::{FlashBucket, FlashPages, PickRule};
use crate::item::State;
use crate::memory::geometry::Geometry;
use crate::testing::{self, value_of};
use crate::{Build, LruPolicy, Put, PutStatus, SharedDictionaries, Store, StoreMemory};
use Policy::{Disabled, Flat, NoEviction, S3Fifo, Segmented, VolatileTtl};

macro_rules! promises {
    ($($name:ident: $policies:expr,)*) => {
        $(#[test]
        fn $name() {
            check($policies, Cache::$name);
        })*
    };
}

const ALL: &[Policy] = &[Segmented, Flat, S3Fifo, VolatileTtl, NoEviction, Disabled];
const WITHOUT_EVICTION: &[Policy] = &[NoEviction, Disabled];

promises! {
    a_full_cache_accepts_items_of_any_size: &[Segmented, Flat, S3Fifo, VolatileTtl],
    recent_items_stay: &[Segmented, Flat, S3Fifo],
    items_without_a_ttl_go_last: &[VolatileTtl],
    recent_items_stay_if_none_has_a_ttl: &[VolatileTtl],
    a_full_cache_loses_nothing: WITHOUT_EVICTION,
    a_full_cache_accepts_rewrites: WITHOUT_EVICTION,
    nobody_reads_a_value_after_a_set_of_its_key: ALL,
    expired_items_go_before_live_ones: ALL,
    idle_values_shrink_before_any_is_evicted: ALL,
    popular_values_are_not_compressed: ALL,
}

const MEMORY: usize = 16 << 20;

/// The number of shards, and log2 of the number of arenas.
const LAYOUTS: [(usize, u32); 3] = [(1, 0), (16, 0), (16, 3)];

const SMALL: usize = 2000;
const LARGE: usize = 60_000;
const TOO_LARGE: usize = 1 << 20;

/// Bytes that clients write between two rounds of background work, and in one second.
const ROUND_SIZE: usize = MEMORY / 128;
const SECOND_SIZE: usize = MEMORY / 32;

const NO_TTL: i64 = 0;
const LONG_TTL: i64 = 10_000;

/// What the retention rule protects, less the overhead of the items, in percent of the memory.
const RECENT_PERCENT: usize = 48;

#[derive(Clone, Copy, Debug)]
enum Policy {
    Segmented,
    Flat,
    S3Fifo,
    VolatileTtl,
    NoEviction,
    /// `-M`.
    Disabled,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    policy: Policy,
    shards: usize,
    arena_shift: u32,
    /// The size of the values that the promise is about, and of those that compete with them.
    size: usize,
    other_size: usize,
    has_flash: bool,
}

/// `promise` returns the number of items for which it is broken.
fn check(policies: &[Policy], promise: fn(&mut Cache) -> usize) {
    let mut broken = Vec::new();
    for &policy in policies {
        for (shards, arena_shift, has_flash) in LAYOUTS
            .into_iter()
            .flat_map(|(shards, shift)| [false, true].map(|flash| (shards, shift, flash)))
        {
            for (size, other_size) in [(SMALL, LARGE), (LARGE, SMALL)] {
                let case = Case {
                    policy,
                    shards,
                    arena_shift,
                    size,
                    other_size,
                    has_flash,
                };
                let mut cache = Cache::new(case);
                if let count @ 1.. = promise(&mut cache) {
                    broken.push(format!("{count} items in {case:?}"));
                }
                cache.store.check();
            }
        }
    }
    assert!(broken.is_empty(), "broken for\n{}", broken.join("\n"));
}

fn text(size: usize) -> Vec<u8> {
    (0..).flat_map(page).take(size).collect()
}

/// Items are numbered in the order in which they were stored.
type Items = Range<usize>;

struct Cache {
    case: Case,
    store: Store,
    flash: Option<Arc<FlashPages>>,
    flash_used: u64,
    /// Items and bytes that were stored, and items that were rejected.
    stored: usize,
    stored_size: usize,
    rejected: usize,
    idle_s: usize,
}

/// The promises.
impl Cache {
    fn a_full_cache_accepts_items_of_any_size(&mut self) -> usize {
        self.fill(&noise(self.case.other_size), NO_TTL, 140);
        assert!(self.store.totals().evicted > 0);
        self.fill(&noise(self.case.size), LONG_TTL, 20);
        self.fill(&noise(self.case.size), NO_TTL, 20);
        self.rejected
    }

    fn recent_items_stay(&mut self) -> usize {
        let other = noise(self.case.other_size);
        self.fill(&other, NO_TTL, 140);
        let first = self.fill(&noise(self.case.size), NO_TTL, 15);
        let second = self.fill(&other, NO_TTL, RECENT_PERCENT - 15);
        self.missing(first.start..second.end)
    }

    fn recent_items_stay_if_none_has_a_ttl(&mut self) -> usize {
        self.recent_items_stay()
    }

    fn items_without_a_ttl_go_last(&mut self) -> usize {
        let permanent = self.fill(&noise(self.case.size), NO_TTL, 70);
        let expiring = self.fill(&noise(self.case.other_size), LONG_TTL, 150);
        assert!(self.missing(expiring) > 0);
        self.missing(permanent)
    }

    fn a_full_cache_loses_nothing(&mut self) -> usize {
        self.fill(&noise(self.case.size), LONG_TTL, 70);
        self.fill(&noise(self.case.other_size), NO_TTL, 70);
        assert!(self.rejected > 0);
        self.missing(0..self.stored)
    }

    fn a_full_cache_accepts_rewrites(&mut self) -> usize {
        let items = self.fill(&noise(self.case.size), NO_TTL, 140);
        assert!(self.rejected > 0);
        // A value on flash has no memory to pass on.
        let in_memory = items.clone().filter(|number| self.read(*number).is_some());
        let in_memory: Vec<usize> = in_memory.take(100).collect();
        assert!(!in_memory.is_empty());
        let mut broken = 0;
        for version in 1..=2 {
            for &number in &in_memory {
                let value = self.rewrite(number, version, self.case.size);
                broken += usize::from(self.read(number) != Some(value));
            }
        }
        broken + self.missing(items)
    }

    fn nobody_reads_a_value_after_a_set_of_its_key(&mut self) -> usize {
        let Case {
            size, other_size, ..
        } = self.case;
        let items = self.fill(&noise(size), NO_TTL, 110);
        let mut broken = 0;
        for number in items.rev().take(24) {
            // Every third value is being sent, so its memory cannot be reused.
            let sent = self.read(number).filter(|_| number % 3 == 0);
            let pin = sent
                .as_ref()
                .and_then(|_| testing::pin(&self.store, &key(number), self.now()));
            for (version, size) in (1..).zip([size, size, other_size, size, TOO_LARGE]) {
                let value = self.rewrite(number, version, size);
                broken += usize::from(self.read(number).is_some_and(|read| read != value));
            }
            broken += usize::from(pin.map(|pin| testing::send(&self.store, pin, size)) != sent);
        }
        broken
    }

    fn expired_items_go_before_live_ones(&mut self) -> usize {
        let value = noise(self.case.size);
        let oldest = self.fill(&value, LONG_TTL, 30);
        self.fill(&noise(self.case.other_size), 30, 45);
        self.wait(31);
        let newest = self.fill(&value, LONG_TTL, 40);
        self.missing(oldest) + self.missing(newest) + self.rejected
    }

    fn idle_values_shrink_before_any_is_evicted(&mut self) -> usize {
        self.enable_compression();
        // Without compression, only the flash tier makes room.
        let percent = if self.case.has_flash { 50 } else { 65 };
        for ttl_s in [LONG_TTL, NO_TTL] {
            self.fill(&text(self.case.size), ttl_s, percent);
        }
        self.missing(0..self.stored) + self.rejected
    }

    fn popular_values_are_not_compressed(&mut self) -> usize {
        self.enable_compression();
        let value = text(self.case.size);
        // They are idle at first, and become popular together.
        let popular = self.fill(&value, NO_TTL, 3);
        while !self.store.compression.is_memory_short() {
            self.fill(&noise(LARGE), LONG_TTL, 3);
        }
        self.wait(2);
        assert!(self.case.has_flash || self.compressed(popular.clone()) > 0);
        for _ in 0..3 {
            for number in popular.clone().cycle().take(30 * popular.len()) {
                let read = self.read(number);
                assert!(read.map_or(self.case.has_flash, |read| read == value));
            }
            self.wait(1);
        }
        self.compressed(popular)
    }
}

fn key(number: usize) -> [u8; 8] {
    (number as u64).to_le_bytes()
}

impl Cache {
    fn new(case: Case) -> Self {
        let mut config = testing::config(MEMORY as u64 >> 20);
        // A dictionary would shrink even noise, because all values are alike.
        config.compress = false;
        match case.policy {
            Segmented => {}
            Flat => config.lru.segmented = false,
            S3Fifo => config.lru.policy = LruPolicy::S3Fifo,
            VolatileTtl => config.lru.policy = LruPolicy::VolatileTtl,
            NoEviction => config.lru.policy = LruPolicy::NoEviction,
            Disabled => config.evict = false,
        }
        let build = Build {
            shards: Some(case.shards),
            geometry: Some(Geometry {
                arena_shift: case.arena_shift,
                ..Geometry::new(config.memory_limit, case.shards)
            }),
            ..Build::default()
        };
        let store = Store::build(&config, &StoreMemory::Anonymous, &build).unwrap();
        let flash = case.has_flash.then(|| {
            let pages = Arc::new(FlashPages::new(vec![FlashBucket::Default], 64 << 20));
            pages.open(0, 1, FlashBucket::Default);
            store.set_flash(Some(Arc::clone(&pages)));
            pages
        });
        Self {
            case,
            store,
            flash,
            flash_used: 0,
            stored: 0,
            stored_size: 0,
            rejected: 0,
            idle_s: 0,
        }
    }

    /// As in larderd, values that can move to flash are not compressed.
    fn enable_compression(&self) {
        let size_max = if self.case.has_flash { 512 } else { 1 << 20 };
        self.store
            .set_compression(size_max, SharedDictionaries::Allowed);
        self.store.compress_with(text(SMALL));
    }

    fn now(&self) -> Now {
        later(u32::try_from(self.stored_size / SECOND_SIZE + self.idle_s).unwrap())
    }

    fn wait(&mut self, seconds: usize) {
        run_maintenance(&self.store, self.now());
        self.idle_s += seconds;
        run_maintenance(&self.store, self.now());
    }

    /// Stores new items whose values amount to this percentage of the memory.
    fn fill(&mut self, value: &[u8], ttl_s: i64, percent: usize) -> Items {
        let first = self.stored;
        for _ in 0..MEMORY * percent / 100 / value.len() {
            let put = Put {
                expiry: Expiry::from_wire(ttl_s, self.now()),
                ..SET
            };
            let key = key(self.stored);
            match self
                .store
                .put(&self.store.key(&key), &put, value, self.now())
                .status
            {
                PutStatus::Stored => self.stored += 1,
                _ => self.rejected += 1,
            }
            self.stored_size += value.len();
            if self.stored_size % ROUND_SIZE < value.len() {
                while self.write_to_flash() > 0 {}
                run_maintenance(&self.store, self.now());
            }
        }
        first..self.stored
    }

    /// Sets an item to new contents, and returns them. Every other write is an upload.
    fn rewrite(&self, number: usize, version: u8, size: usize) -> Vec<u8> {
        let key = key(number);
        let mut value = noise(size);
        value[0] = value[0].wrapping_add(version);
        if (number + usize::from(version)).is_multiple_of(2) {
            self.store
                .put(&self.store.key(&key), &SET, &value, self.now());
        } else {
            let _ = testing::upload(&self.store, &key, &SET, &value, self.now());
        }
        value
    }

    /// The value of an item, unless it is missing or on flash.
    fn read(&self, number: usize) -> Option<Vec<u8>> {
        testing::fetch(&self.store, &key(number), self.now(), |hit| value_of(hit)).ok()
    }

    /// Does one round of the flash writer, and returns the number of values moved. It stops after a quarter of the
    /// memory, so that the store must evict too.
    fn write_to_flash(&mut self) -> usize {
        let Some(pages) = &self.flash else { return 0 };
        let rule = PickRule {
            item_size: 512,
            idle_min_s: u32::MAX,
        };
        let now = self.now();
        let mut moved = 0;
        for shard in 0..self.case.shards {
            if self.flash_used > MEMORY as u64 / 4 {
                break;
            }
            let mut written = Vec::new();
            for (item, pin) in self
                .store
                .pick_for_flash(shard, &rule, ROUND_SIZE as u64, now)
            {
                written.push((item, pages.reference(0, self.flash_used, pin.remaining)));
                self.flash_used += u64::from(pin.remaining).next_multiple_of(64);
                self.store.unpin(pin);
            }
            for (item, place) in written {
                moved += usize::from(self.store.move_to_flash(&item, place, now));
            }
            while self.store.return_flash_pages(shard, now) {}
        }
        moved
    }

    fn missing(&self, items: Items) -> usize {
        let is_missing = |key: &[u8; 8]| self.store.is_missing(&self.store.key(key), self.now());
        items.map(key).filter(is_missing).count()
    }

    fn compressed(&self, items: Items) -> usize {
        let is_compressed = |key: &[u8; 8]| {
            let hash = self.store.hash(key);
            let found = self.store.slot(hash).inspect().items.find(key, hash.0);
            found.is_some_and(|found| found.header.has(State::COMPRESSED))
        };
        items.map(key).filter(is_compressed).count()
    }
}
