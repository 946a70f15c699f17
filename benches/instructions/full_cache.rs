//! Workloads for a full cache with default options, which evicts and compresses.
//!
//! They drive the store directly. Its clock and its background work advance with the requests, so a run repeats
//! exactly, and its count includes what larderd does in other threads.

use std::io;
use std::sync::LazyLock;

use larder::client::loadgen::random::{Random, Zipf};
use larder::store::{Fetch, Fetched, Hit, Lookup, Put, PutMode, PutStatus, Store, StoreConfig};
use larder::time::{Expiry, FIRST_UPTIME_S, Now};

use crate::mix_values::{fragment, html_page, row};

/// Small, because callgrind runs about fifty times slower than the processor.
const MEMORY_LIMIT: u64 = 16 << 20;

/// An operation is a write, or a lookup together with the set that follows a miss.
pub(crate) const COUNTED_OPERATIONS: usize = 100_000;

/// Operations between the first eviction and the count.
const WARM_UP_OPERATIONS: usize = 100_000;

const OPERATIONS_PER_S: usize = 15_000;
const OPERATIONS_PER_MAINTENANCE: usize = 500;

pub(crate) struct Workload {
    pub(crate) name: &'static str,
    key_count: u64,
    zipf_exponent: f64,
    write_share: f64,
    write_mode: PutMode,
    value: fn(usize) -> &'static [u8],
    ttl_s: fn(u64) -> u64,
    is_compressible: bool,
}

const COMPRESSIBLE: Workload = Workload {
    name: "full cache, small compressible values",
    key_count: 600_000,
    zipf_exponent: 0.9,
    write_share: 0.0,
    write_mode: PutMode::Set,
    value: small_text,
    ttl_s: |_| 0,
    is_compressible: true,
};

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload {
        name: "full cache, small incompressible values",
        key_count: 200_000,
        value: small_noise,
        is_compressible: false,
        ..COMPRESSIBLE
    },
    COMPRESSIBLE,
    Workload {
        name: "full cache, 5 % large values",
        key_count: 200_000,
        value: |number| match number % 20 {
            19 => html_page(number),
            _ => small_text(number),
        },
        ..COMPRESSIBLE
    },
    Workload {
        name: "full cache, 70 % writes, short TTLs",
        key_count: 1_000_000,
        zipf_exponent: 0.7,
        write_share: 0.7,
        value: |number| match number % 4 {
            3 => small_noise(number),
            _ => small_text(number),
        },
        ttl_s: |number| 2 + number % 29,
        ..COMPRESSIBLE
    },
    Workload {
        name: "full cache, large incompressible values",
        key_count: 3000,
        value: |number| noise(number, 2000 + number * 7919 % 40_000),
        is_compressible: false,
        ..COMPRESSIBLE
    },
    Workload {
        name: "full cache, 70 % adds, most of which fail",
        write_share: 0.7,
        write_mode: PutMode::Add,
        ..COMPRESSIBLE
    },
];

fn small_text(number: usize) -> &'static [u8] {
    match number % 3 {
        0 => fragment(number),
        _ => row(number),
    }
}

fn small_noise(number: usize) -> &'static [u8] {
    noise(number, 50 + number % 800)
}

/// Small values must rarely overlap, or the store would try to train a dictionary on them.
fn noise(number: usize, size: usize) -> &'static [u8] {
    static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut random = Random::new(2);
        let words: Vec<_> = (0..1 << 21).map(|_| random.draw().to_le_bytes()).collect();
        words.into_flattened()
    });
    &NOISE[number * 7919 % 16_000_000..][..size]
}

struct Operation {
    key: String,
    value: &'static [u8],
    ttl_s: u64,
    is_write: bool,
    mode: PutMode,
}

impl Workload {
    /// Fills a new store, and calls `mark` before and after the counted operations.
    pub(crate) fn run(&self, mark: fn()) -> io::Result<()> {
        let mut cache = Cache::new()?;
        let mut unpopular = (0..self.key_count).rev();
        while cache.store.totals().evicted == 0 {
            for _ in 0..OPERATIONS_PER_MAINTENANCE {
                let number = unpopular.next().expect("more keys than the cache holds");
                cache.execute(&self.operation(number, true));
            }
        }
        // A new store retries a failed dictionary training within seconds, and an older one only after minutes.
        for seconds in [2, 4, 8, 16] {
            cache.advance(seconds);
        }
        let popularity = Zipf::new(self.key_count, self.zipf_exponent);
        let mut random = Random::new(1);
        let mut draw = || {
            let is_write = random.fraction() < self.write_share;
            self.operation(popularity.draw(&mut random), is_write)
        };
        for _ in 0..WARM_UP_OPERATIONS {
            cache.execute(&draw());
        }
        let counted: Vec<Operation> = (0..COUNTED_OPERATIONS).map(|_| draw()).collect();
        cache.store.reset_stats();
        mark();
        for operation in &counted {
            cache.execute(operation);
        }
        mark();
        // A store that has stopped evicting or compressing must not pass for a faster one.
        let totals = cache.store.totals();
        assert!(totals.evicted > 0, "{}: nothing was evicted", self.name);
        let is_compressed = totals.compressed_items > totals.curr_items / 2;
        assert_eq!(is_compressed, self.is_compressible, "{}", self.name);
        Ok(())
    }

    fn operation(&self, number: u64, is_write: bool) -> Operation {
        Operation {
            key: format!("object:{number:013}"),
            value: (self.value)(usize::try_from(number).expect("at most a million keys")),
            ttl_s: (self.ttl_s)(number),
            is_write,
            mode: self.write_mode,
        }
    }
}

struct Cache {
    store: Store,
    now: Now,
    operations: usize,
    reply: Vec<u8>,
}

impl Cache {
    fn new() -> io::Result<Self> {
        Ok(Self {
            store: Store::new(&StoreConfig {
                memory_limit: MEMORY_LIMIT,
                compress: true,
                hash_seed: Some(1),
                ..StoreConfig::default()
            })?,
            now: Now {
                uptime_s: FIRST_UPTIME_S,
                unix_s: 1_800_000_000,
            },
            operations: 0,
            reply: Vec::new(),
        })
    }

    fn execute(&mut self, operation: &Operation) {
        if operation.is_write || !self.get(operation) {
            self.set(operation);
        }
        self.operations += 1;
        if self.operations.is_multiple_of(OPERATIONS_PER_MAINTENANCE) {
            self.advance(self.operations.is_multiple_of(OPERATIONS_PER_S).into());
        }
    }

    /// Moves the clock, and completes the background work.
    fn advance(&mut self, seconds: u32) {
        self.now.uptime_s += seconds;
        self.now.unix_s += i64::from(seconds);
        while self.store.maintenance(self.now) {}
    }

    /// Reads a value as a session does, by the fast path if possible. Returns whether it was found.
    fn get(&mut self, operation: &Operation) -> bool {
        let store = &self.store;
        let mut key = store.key(operation.key.as_bytes());
        store.prefetch_index(&mut key);
        store.prefetch_item(&mut key);
        self.reply.clear();
        let mut copy = |hit: &Hit<'_>| hit.copy_value(&mut self.reply);
        let fetch = Fetch::default();
        if let Lookup::NeedsFetch = store.look_up(&key, self.now, &fetch, &mut copy) {
            store.fetch(&key, self.now, &fetch, |fetched| {
                if let Fetched::Hit(hit) = fetched {
                    copy(hit);
                }
            });
        }
        let is_hit = !self.reply.is_empty();
        assert!(!is_hit || self.reply == operation.value, "a wrong value");
        is_hit
    }

    fn set(&self, operation: &Operation) {
        let put = Put {
            mode: operation.mode,
            expiry: Expiry::from_wire(operation.ttl_s.cast_signed(), self.now),
            ..Put::SET
        };
        let key = self.store.key(operation.key.as_bytes());
        let reply = self.store.put(&key, &put, operation.value, self.now);
        assert!(reply.status == PutStatus::Stored || put.mode == PutMode::Add);
    }
}
