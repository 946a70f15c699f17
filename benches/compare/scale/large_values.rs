//! Items, hit ratio and CPU time of a cache-aside workload that has large compressible values.
//!
//! Both servers get the same requests, batch by batch and at a fixed rate. memcached has a higher `-m`, which gives it
//! about the same resident memory, and the item counts are corrected for the remaining difference.

use std::io;
use std::time::Instant;

use larder::client::loadgen::random::{Random, Zipf};
use larder::process_facts::resident_size;

use super::table::{Goal, Row, ratios};
use super::{Cache, Setup, pace, real_values};
use crate::dataset::Dataset;
use crate::statistics::median;

const LARDERD_FLAGS: &str = "-t 1 -m 64";

const WARM_UP_ROUNDS: usize = 15;
const ROUNDS: usize = 5;

struct Workload {
    name: &'static str,
    /// Archives of `values.py`, each with its relative share of the keys.
    kinds: &'static [(&'static str, usize)],
    /// Chosen so that memcached hits about 65% of the requests.
    key_count: u64,
    keys_per_multiget: u64,
    multigets_per_round: u64,
    keys_per_s: f64,
    peer_flags: &'static str,
    items_min: f64,
    hit_percent_min: f64,
    cpu_max: f64,
}

/// 5% of the keys have large values.
const MIX: Workload = Workload {
    name: "a realistic mix of sizes",
    kinds: &[
        ("Django models", 30),
        ("WordPress objects", 20),
        ("large/pages", 1),
        ("large/API responses", 2),
        ("large/querysets", 2),
        ("HTML fragments", 15),
        ("JSON records", 30),
    ],
    key_count: 350_000,
    keys_per_multiget: 50,
    multigets_per_round: 2000,
    keys_per_s: 25_000.0,
    peer_flags: "-t 1 -m 70",
    items_min: 3.0,
    hit_percent_min: 80.0,
    cpu_max: 1.2,
};

const ONLY_LARGE: Workload = Workload {
    name: "only large compressible values",
    kinds: &[
        ("large/pages", 1),
        ("large/API responses", 2),
        ("large/querysets", 2),
    ],
    key_count: 20_000,
    keys_per_multiget: 4,
    multigets_per_round: 1100,
    keys_per_s: 2000.0,
    peer_flags: "-t 1 -m 72",
    items_min: 2.5,
    hit_percent_min: 79.0,
    cpu_max: 2.0,
};

pub(super) fn measure_mix(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    MIX.measure(setup)
}

pub(super) fn measure_only_large(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    ONLY_LARGE.measure(setup)
}

/// One server's results in one round.
#[derive(Clone, Copy, Default)]
struct Sample {
    items: f64,
    resident_mib: f64,
    hit_percent: f64,
    /// Per requested key, including the set after a miss.
    cpu_us: f64,
}

impl Workload {
    fn measure(&self, setup: &Setup<'_>) -> io::Result<Vec<Row>> {
        let items = self.dataset()?;
        let start = |program, flags| Cache::start(program, flags, setup.server_cores());
        let mut caches = [
            start(&setup.options.peer, self.peer_flags)?,
            start(&setup.options.larderd, LARDERD_FLAGS)?,
        ];
        let mut random = Random::new(1);
        let rounds: Vec<_> = setup.on_client_core(|| {
            (0..WARM_UP_ROUNDS + ROUNDS)
                .map(|_| self.run_round(&mut caches, &items, &mut random))
                .collect()
        })?;
        Ok(self.rows(&rounds[WARM_UP_ROUNDS..]))
    }

    fn dataset(&self) -> io::Result<Dataset> {
        let mut kinds = Vec::new();
        for (index, &(name, share)) in self.kinds.iter().enumerate() {
            let values = real_values(name)?;
            // Each share has its own part of the values, so that consecutive keys have different ones.
            let parts = values.chunks_exact(values.len() / share);
            kinds.extend(parts.map(|part| (format!("app{index}:object:"), part)));
        }
        Ok(Dataset { kinds, ttl_s: 0 })
    }

    fn run_round(
        &self,
        caches: &mut [Cache; 2],
        items: &Dataset,
        random: &mut Random,
    ) -> io::Result<[Sample; 2]> {
        let popularity = Zipf::new(self.key_count, 0.9);
        let before = [caches[0].server.run_time()?, caches[1].server.run_time()?];
        let mut misses = [0; 2];
        let mut order = [0, 1];
        let start = Instant::now();
        for sent in 1..=self.multigets_per_round {
            let numbers: Vec<u64> = (0..self.keys_per_multiget)
                .map(|_| popularity.draw(random))
                .collect();
            for index in order {
                let client = &mut caches[index].client;
                let missed = client.get(items, &numbers)?;
                misses[index] += missed.len();
                client.store(items, missed)?;
            }
            order.reverse();
            pace(start, sent * self.keys_per_multiget, self.keys_per_s);
        }
        let requests = (self.multigets_per_round * self.keys_per_multiget) as f64;
        let mut samples = [Sample::default(); 2];
        for (index, Cache { server, .. }) in caches.iter().enumerate() {
            let used = server.run_time()?.saturating_sub(before[index]);
            samples[index] = Sample {
                items: server.stat("curr_items")? as f64,
                resident_mib: resident_size(server.pid())? as f64 / f64::from(1 << 20),
                hit_percent: (1.0 - misses[index] as f64 / requests) * 100.0,
                cpu_us: used.as_secs_f64() * 1e6 / requests,
            };
        }
        Ok(samples)
    }

    fn rows(&self, rounds: &[[Sample; 2]]) -> Vec<Row> {
        let series = |field: fn(Sample) -> f64| -> [Vec<f64>; 2] {
            [0, 1].map(|index| rounds.iter().map(|round| field(round[index])).collect())
        };
        let medians = |field| series(field).map(|values| median(&values).value);
        let relative = |field| {
            let [peer, larderd] = series(field);
            ratios(&larderd, &peer)
        };
        let [peer_items, items] = medians(|sample| sample.items);
        let [peer_mib, mib] = medians(|sample| sample.resident_mib);
        let [peer_us, us] = medians(|sample| sample.cpu_us);
        let [peer_hits, hits] = series(|sample| sample.hit_percent);
        let name = self.name;
        vec![
            Row::new(
                format!("items per resident memory with {name}, `{LARDERD_FLAGS}`; memcached = 1"),
                relative(|sample| sample.items / sample.resident_mib),
                Goal::AtLeast(self.items_min),
                format!(
                    "memcached {peer_items:.0} in {peer_mib:.1} MiB, larderd {items:.0} in {mib:.1} MiB"
                ),
            ),
            Row::new(
                format!("hits in % with {name}"),
                hits,
                Goal::AtLeast(self.hit_percent_min),
                format!("memcached {:.1} %", median(&peer_hits).value),
            ),
            Row::new(
                format!("CPU per request with {name}; memcached = 1"),
                relative(|sample| sample.cpu_us),
                Goal::AtMost(self.cpu_max),
                format!("memcached {peer_us:.2} us, larderd {us:.2} us"),
            ),
        ]
    }
}
