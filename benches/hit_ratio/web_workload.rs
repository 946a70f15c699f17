//! Workloads of web applications: Zipf popularity, and values of very different kinds and sizes.
//!
//! Unlike in `workload.rs`, the values have realistic contents and larderd compresses them. The hit ratio then depends
//! on how the store divides its memory among slab classes and shards.

use std::io;

use larder::client::loadgen::random::{Random, Zipf};

use crate::in_process::InProcess;
use crate::mix_values::{fragment, html_page, mixed, noise, page, row, session};
use crate::replay::{BATCH_COUNT, Cache, Item};

const KEY_COUNT: u64 = 400_000;

const EXPONENT: f64 = 0.9;

/// Hits are counted in the second half.
const BATCHES_PER_RUN: usize = 100_000;

/// Batches per second of the cache's clock, which gives about 15,000 requests per second.
const BATCHES_PER_S: usize = 470;

/// Large keys, such as an application's settings, that some workloads rewrite in turn and never read.
const REWRITTEN_COUNT: usize = 3;
const REWRITTEN_SIZE: usize = 500_000;

/// A kind of value: its share of the keys in percent, its values by key number, and its TTL in seconds (0: none).
type ValueKind = (u64, fn(usize) -> &'static [u8], u32);

#[derive(Clone, Copy, Debug)]
pub(crate) struct WebLoad {
    pub(crate) name: &'static str,
    /// The store has one shard for each 32 MiB.
    memory_mib: u32,
    kinds: &'static [ValueKind],
    /// Batches from one rewrite of a large key to the next.
    batches_per_rewrite: Option<usize>,
}

const OBJECTS_AND_PAGES: &[ValueKind] = &[
    (50, row, 0),
    (30, fragment, 0),
    (15, |number| noise(number, 10 + number % 90), 0),
    (5, html_page, 0),
];

const MANY_SIZES: &[ValueKind] = &[
    (40, row, 0),
    (15, fragment, 120),
    (25, mixed, 0),
    (10, |number| session(number, 3000), 1800),
    (10, page, 60),
];

const OBJECTS_AND_RESULTS: &[ValueKind] = &[(50, row, 0), (50, |number| noise(number, 3500), 0)];

pub(crate) const WEB_LOADS: &[WebLoad] = &[
    WebLoad {
        name: "web: small objects and 5 % pages",
        memory_mib: 64,
        kinds: OBJECTS_AND_PAGES,
        batches_per_rewrite: None,
    },
    WebLoad {
        name: "web: many sizes, TTL",
        memory_mib: 128,
        kinds: MANY_SIZES,
        batches_per_rewrite: None,
    },
    // The differences between the last three rows show how far rewrites drain a shard.
    WebLoad {
        name: "web: 8 shards",
        memory_mib: 256,
        kinds: OBJECTS_AND_RESULTS,
        batches_per_rewrite: None,
    },
    WebLoad {
        name: "web: 8 shards, 3 large keys rewritten",
        memory_mib: 256,
        kinds: OBJECTS_AND_RESULTS,
        batches_per_rewrite: Some(50),
    },
    WebLoad {
        name: "web: 8 shards, 3 large keys rewritten slowly",
        memory_mib: 256,
        kinds: OBJECTS_AND_RESULTS,
        batches_per_rewrite: Some(250),
    },
];

impl WebLoad {
    /// Runs the workload on a new store, and returns its hit ratio.
    pub(crate) fn run(&self) -> io::Result<f64> {
        let mut cache = InProcess::compressing(&["-m", &self.memory_mib.to_string()])?;
        let popularity = Zipf::new(KEY_COUNT, EXPONENT);
        let mut random = Random::new(1);
        let mut missed = Vec::new();
        let mut counted_misses = 0;
        for batch in 0..BATCHES_PER_RUN {
            if batch.is_multiple_of(BATCHES_PER_S) {
                cache.tick()?;
            }
            if let Some(period) = self.batches_per_rewrite
                && batch.is_multiple_of(period)
            {
                let rewrite = batch / period;
                let key = format!("settings:{}", rewrite % REWRITTEN_COUNT);
                cache.store(key.as_bytes(), noise(rewrite, REWRITTEN_SIZE), 0);
            }
            let items = [(); BATCH_COUNT].map(|()| item(popularity.draw(&mut random)));
            missed.clear();
            cache.get(&items, &mut missed)?;
            for item in &missed {
                let mut key = Vec::new();
                item.write_key(&mut key);
                let (value, ttl_s) = self.value(item.number);
                cache.store(&key, value, ttl_s);
            }
            cache.end_batch();
            if batch >= BATCHES_PER_RUN / 2 {
                counted_misses += missed.len();
            }
        }
        Ok(1.0 - counted_misses as f64 / (BATCHES_PER_RUN / 2 * BATCH_COUNT) as f64)
    }

    /// The value of a key, and its TTL in seconds.
    fn value(&self, number: u64) -> (&'static [u8], u32) {
        let mut drawn = Random::new(number ^ 0x6b69_6e64_0000).below(100);
        for (share, value, ttl_s) in self.kinds {
            if drawn < *share {
                let number = usize::try_from(number).expect("below KEY_COUNT");
                return (value(number), *ttl_s);
            }
            drawn -= share;
        }
        unreachable!("the shares add up to 100")
    }
}

/// The item to request. Only its key counts, because [`WebLoad::value`] provides the rest.
const fn item(number: u64) -> Item {
    Item {
        number,
        key_size: 20,
        value_size: 0,
        ttl_s: 0,
    }
}
