//! Items and hit ratio when values are not all alike: several applications share a cache, or the values of one stop
//! being compressible. The servers get the same requests, batch by batch.

use std::io;
use std::time::Instant;

use larder::client::loadgen::random::{Random, Zipf};

use super::table::{Goal, Row, ratios};
use super::{Cache, Setup, pace, real_values};
use crate::client::BATCH_COUNT;
use crate::dataset::{Dataset, Items, Values, cyclic, random_values};
use crate::statistics::median;

/// Options for the change to incompressible values.
const CHANGE_FLAGS: &str = "-t 1 -m 16";

/// Keys that fill the cache with compressed values, and their sets per second.
const FILL_COUNT: u64 = 90_000;
const FILL_RATE: f64 = 30_000.0;

/// New keys in each of the phases before and after the change, and their sets per second. The rate is low because item
/// ages have a resolution of one second, which would dominate if the cache turned over within a few seconds.
const PHASE_COUNT: u64 = 30_000;
const PHASE_RATE: f64 = 5000.0;

/// Each set is followed by a get of one of this many newest keys. Most of them fit without compression.
const RECENT_COUNT: u64 = 25_000;

const INCOMPRESSIBLE_SIZE: usize = 400;
const PAIR_COUNT: usize = 3;

/// Options for the shared cache.
const SHARED_FLAGS: &str = "-t 1 -m 32";

/// The real values from which the kinds of a shared cache are derived.
const FORMATS: [&str; 4] = [
    "Django models",
    "WordPress objects",
    "HTML fragments",
    "JSON records",
];

/// Keys, and requests for them, in a shared cache.
const SHARED_KEY_COUNT: u64 = 1_000_000;
const WARM_UP_ROUNDS: usize = 10;
const ROUNDS: usize = 5;
const BATCHES_PER_ROUND: usize = 400;

/// Items whose values come from another dataset from number `change` on.
struct ChangingItems {
    before: Dataset,
    after: Dataset,
    change: u64,
}

impl Items for ChangingItems {
    fn write_key(&self, number: u64, out: &mut Vec<u8>) {
        self.before.write_key(number, out);
    }

    fn value(&self, number: u64) -> &[u8] {
        if number < self.change {
            self.before.value(number)
        } else {
            self.after.value(number)
        }
    }
}

/// The hit ratio of recent keys just after an application has started to store incompressible values.
pub(super) fn measure_incompressible(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let change = FILL_COUNT + PHASE_COUNT;
    let items = ChangingItems {
        before: Dataset::new("item:", real_values("Django models")?),
        after: Dataset::new("item:", random_values(INCOMPRESSIBLE_SIZE)),
        change,
    };
    let plain_flags = format!("{CHANGE_FLAGS} -o no_compress");
    let mut caches = Vec::new();
    for flags in [
        [CHANGE_FLAGS; PAIR_COUNT],
        [plain_flags.as_str(); PAIR_COUNT],
    ]
    .concat()
    {
        caches.push(Cache::start(&setup.options.larderd, flags, setup.cores)?);
    }
    let start = Instant::now();
    for first in (0..FILL_COUNT).step_by(BATCH_COUNT) {
        let end = first + BATCH_COUNT as u64;
        for cache in &mut caches {
            cache.client.store(&items, first..end)?;
        }
        pace(start, end, FILL_RATE);
    }
    store_and_read_recent(&mut caches, &items, FILL_COUNT)?;
    for cache in &caches[..PAIR_COUNT] {
        cache.await_compressed(RECENT_COUNT / 2)?;
    }
    let percents = store_and_read_recent(&mut caches, &items, change)?;
    let (default, plain) = percents.split_at(PAIR_COUNT);
    Ok(vec![Row::new(
        format!(
            "hit ratio just after values turn incompressible, `{CHANGE_FLAGS}`; `-o no_compress` = 1"
        ),
        ratios(default, plain),
        Goal::AtLeast(0.95),
        format!(
            "{:.1} %, {:.1} % with `-o no_compress`",
            median(default).value,
            median(plain).value
        ),
    )])
}

/// Runs one phase, whose new keys start at `first`. Returns the hits of each cache in percent.
fn store_and_read_recent(
    caches: &mut [Cache],
    items: &ChangingItems,
    first: u64,
) -> io::Result<Vec<f64>> {
    let start = Instant::now();
    let mut random = Random::new(first);
    let mut hits = vec![0; caches.len()];
    for next in (first..first + PHASE_COUNT).step_by(BATCH_COUNT) {
        let batch = next..next + BATCH_COUNT as u64;
        let recent: Vec<u64> = batch
            .clone()
            .map(|number| number - random.below(RECENT_COUNT))
            .collect();
        for (cache, hits) in caches.iter_mut().zip(&mut hits) {
            cache.client.store(items, batch.clone())?;
            *hits += BATCH_COUNT - cache.client.get(items, &recent)?.len();
        }
        pace(start, batch.end - first, PHASE_RATE);
    }
    let percent = |hits| hits as f64 / PHASE_COUNT as f64 * 100.0;
    Ok(hits.into_iter().map(percent).collect())
}

/// Items and hits with several kinds of values, each under its own key prefix.
pub(super) fn measure_prefixes(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let formats = FORMATS.iter().map(|name| real_values(name));
    let formats = formats.collect::<io::Result<Vec<_>>>()?;
    let kind = |index: u8| {
        let values = cyclic(&formats, index.into());
        (format!("app{index}:"), rotate_letters(values, index / 4))
    };
    let kinds: Vec<_> = (0..20).map(kind).collect();
    let mut rows = Vec::new();
    for count in [4, 10, 20] {
        let items = Dataset {
            kinds: kinds[..count].to_vec(),
            ttl_s: 0,
        };
        rows.extend(compare_shared(setup, &items)?);
    }
    Ok(rows)
}

/// Derives the values of another application: they have the same structure and compress equally well, but share no
/// words with the originals.
fn rotate_letters(values: Values, distance: u8) -> Values {
    let rotate = |byte: &u8| match byte {
        b'a'..=b'z' => b'a' + (byte - b'a' + distance) % 26,
        _ => *byte,
    };
    let rotated = values
        .iter()
        .map(|value| value.iter().map(rotate).collect());
    rotated.collect::<Vec<_>>().leak()
}

/// Runs a cache-aside workload with a Zipf distribution against memcached and larderd.
fn compare_shared(setup: &Setup<'_>, items: &Dataset) -> io::Result<[Row; 2]> {
    let start = |program| Cache::start(program, SHARED_FLAGS, setup.cores);
    let mut caches = [start(&setup.options.peer)?, start(&setup.options.larderd)?];
    let popularity = Zipf::new(SHARED_KEY_COUNT, 0.9);
    let mut random = Random::new(1);
    let mut item_counts = [Vec::new(), Vec::new()];
    let mut hit_percents = [Vec::new(), Vec::new()];
    for round in 0..WARM_UP_ROUNDS + ROUNDS {
        let mut misses = [0; 2];
        for _ in 0..BATCHES_PER_ROUND {
            let numbers: Vec<u64> = (0..BATCH_COUNT)
                .map(|_| popularity.draw(&mut random))
                .collect();
            for (cache, misses) in caches.iter_mut().zip(&mut misses) {
                let missed = cache.client.get(items, &numbers)?;
                *misses += missed.len();
                cache.client.store(items, missed)?;
            }
        }
        if round < WARM_UP_ROUNDS {
            continue;
        }
        for (index, cache) in caches.iter().enumerate() {
            let miss_ratio = misses[index] as f64 / (BATCHES_PER_ROUND * BATCH_COUNT) as f64;
            hit_percents[index].push((1.0 - miss_ratio) * 100.0);
            item_counts[index].push(cache.server.stat("curr_items")? as f64);
        }
    }
    let what = format!(
        "{} kinds of values under their own prefixes, `{SHARED_FLAGS}`",
        items.kinds.len()
    );
    let [peer_items, larderd_items] = &item_counts;
    let [peer_hits, larderd_hits] = hit_percents;
    Ok([
        Row::new(
            format!("items with {what}; memcached = 1"),
            ratios(larderd_items, peer_items),
            Goal::None,
            format!(
                "memcached {:.0}, larderd {:.0}",
                median(peer_items).value,
                median(larderd_items).value
            ),
        ),
        Row::new(
            format!("hits in % with {what}"),
            larderd_hits,
            Goal::None,
            format!("memcached {:.1} %", median(&peer_hits).value),
        ),
    ])
}
