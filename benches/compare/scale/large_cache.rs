//! Whether larderd keeps its lead over memcached in a full cache of many gigabytes, where nearly every lookup misses
//! the processor's caches. The values are random bytes.

use std::io;
use std::path::Path;
use std::thread;

use larder::client::loadgen::keys::KeySizes;
use larder::client::loadgen::{self, Limit, LoadSpec};

use super::table::{Goal, Row, ratios};
use super::{Cache, Setup, available_mib, interleave};
use crate::dataset::{Values, random_values};
use crate::statistics::median;

const SMALL_MIB: u64 = 64;
const VALUE_SIZE: usize = 400;

/// Keys per MiB that fit into both servers with room to spare. Requests go to these.
const READ_KEYS_PER_MIB: u64 = 1700;

/// Keys per MiB that are stored before them. Together they are more than either server holds.
const OLDER_KEYS_PER_MIB: u64 = 800;

const ROUNDS: usize = 15;
const REQUESTS_PER_TURN: u64 = 100_000;

pub(super) fn measure(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let large_mib = setup.options.large_memory_mib;
    let needed_mib = large_mib * 2 + large_mib / 4;
    if available_mib()? < needed_mib {
        return Err(io::Error::other(format!(
            "needs {needed_mib} MiB of available memory; lower it with --large-memory"
        )));
    }
    let values = random_values(VALUE_SIZE);
    let sizes_mib = [SMALL_MIB, SMALL_MIB, large_mib, large_mib];
    let [small_peer, small_larderd] = start_full_pair(setup, SMALL_MIB, values)?;
    let [large_peer, large_larderd] = start_full_pair(setup, large_mib, values)?;
    let mut caches = [small_peer, small_larderd, large_peer, large_larderd];

    let mut rows = Vec::new();
    let mut seed = 0;
    for (name, set_share) in [("get", 0.0), ("set", 1.0)] {
        let times = interleave(&mut caches, ROUNDS, |index, cache| {
            let mut load = LoadSpec {
                depth: 16,
                set_share,
                limit: Limit::Requests(REQUESTS_PER_TURN),
                ..load(cache, sizes_mib[index], values)
            };
            // Each turn requests other keys.
            seed += 1;
            load.keys.seed = seed;
            let counts = loadgen::run(&load).map_err(io::Error::other)?.counts;
            if counts.errors + counts.misses > REQUESTS_PER_TURN / 100 {
                return Err(io::Error::other("too many misses or errors"));
            }
            Ok(counts.requests())
        })?;
        let small = ratios(&times[0], &times[1]);
        let large = ratios(&times[2], &times[3]);
        let us = times.map(|times| median(&times).value);
        rows.push(Row::new(
            format!(
                "CPU per pipelined {name}, memcached / larderd, full at `-t 2 -m {large_mib}`; `-m {SMALL_MIB}` = 1"
            ),
            ratios(&large, &small),
            Goal::AtLeast(0.9),
            format!(
                "{:.2} ({:.2} / {:.2} us) against {:.2} ({:.2} / {:.2} us)",
                median(&large).value,
                us[2],
                us[3],
                median(&small).value,
                us[0],
                us[1],
            ),
        ));
    }
    Ok(rows)
}

fn load(cache: &Cache, size_mib: u64, values: Values) -> LoadSpec {
    let mut load = cache.server.load();
    load.keys.count = size_mib * READ_KEYS_PER_MIB;
    load.keys.sizes = KeySizes::Samples(values);
    load
}

/// Starts memcached and larderd, and fills both at the same time.
fn start_full_pair(setup: &Setup<'_>, size_mib: u64, values: Values) -> io::Result<[Cache; 2]> {
    let start_full = |program: &Path| -> io::Result<Cache> {
        let cache = Cache::start(program, &format!("-t 2 -m {size_mib}"), setup.cores)?;
        let load = load(&cache, size_mib, values);
        let read_count = load.keys.count;
        let older = read_count..read_count + size_mib * OLDER_KEYS_PER_MIB;
        for numbers in [older, 0..read_count] {
            let fill = LoadSpec {
                depth: 512,
                ..loadgen::fill_spec(&load, numbers)
            };
            loadgen::run(&fill).map_err(io::Error::other)?;
        }
        if cache.server.stat("evictions")? == 0 {
            return Err(io::Error::other("the cache is not full"));
        }
        Ok(cache)
    };
    thread::scope(|scope| {
        let peer =
            thread::Builder::new().spawn_scoped(scope, || start_full(&setup.options.peer))?;
        let larderd = start_full(&setup.options.larderd);
        let peer = peer.join().expect("filling a cache does not panic");
        Ok([peer?, larderd?])
    })
}
