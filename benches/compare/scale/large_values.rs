//! Goals for the items, hit ratio and CPU time of the two workloads in `full_cache/` with large compressible values.
//!
//! The goals assume a number of keys at which memcached hits about 65% of the requests.

use std::io;

use super::Setup;
use super::table::{Goal, Row, ratios};
use crate::full_cache::workloads::{ONLY_LARGE, SOME_LARGE, Workload};
use crate::full_cache::{Outcome, Run, on_shared_core};
use crate::statistics::median;

const MEMORY_MIB: u64 = 64;
const ROUNDS: usize = 15;

struct Goals {
    items_min: f64,
    hit_percent_min: f64,
    cpu_max: f64,
}

pub(super) fn measure_mix(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let goals = Goals {
        items_min: 3.0,
        hit_percent_min: 80.0,
        cpu_max: 1.2,
    };
    goals.measure(setup, &SOME_LARGE.with_traffic(350_000, 25_000))
}

pub(super) fn measure_only_large(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let goals = Goals {
        items_min: 2.5,
        hit_percent_min: 79.0,
        cpu_max: 2.0,
    };
    goals.measure(setup, &ONLY_LARGE.with_traffic(20_000, 2000))
}

impl Goals {
    fn measure(&self, setup: &Setup<'_>, workload: &Workload) -> io::Result<Vec<Row>> {
        let rounds = on_shared_core(setup.cores, || {
            Run::start(setup.options, workload, MEMORY_MIB)?.rounds_in_batches(ROUNDS)
        })?;
        Ok(self.rows(workload.name, &rounds))
    }

    fn rows(&self, name: &str, rounds: &[[Outcome; 2]]) -> Vec<Row> {
        let series = |field: fn(Outcome) -> f64| -> [Vec<f64>; 2] {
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
        vec![
            Row::new(
                format!("items per resident memory with {name}, `-m {MEMORY_MIB}`; memcached = 1"),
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
