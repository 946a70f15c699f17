//! Caches with 32 shards that get compressible values quickly: whether compression keeps up, and whether expiry has to
//! wait for it.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use larder::process_facts::resident_size;

use super::table::{Goal, Row, ratios};
use super::{Cache, Setup, pace, real_values, wait_until};
use crate::client::BATCH_COUNT;
use crate::dataset::{Dataset, random_values};
use crate::statistics::median;

/// New keys per second.
const SET_RATE: u64 = 100_000;

/// A cache for the stream of new keys. All have 32 shards.
struct NewKeysCase {
    workers: usize,
    /// The limit that `cache_memlimit` sets after a start with 1 GiB.
    memory_mib: u64,
    /// Seconds of sets before the first sample. They store more items than the cache holds when all are compressed.
    warm_up_s: usize,
    goal: Goal,
}

const NEW_KEYS_CASES: [NewKeysCase; 2] = [
    NewKeysCase {
        workers: 4,
        memory_mib: 1024,
        warm_up_s: 22,
        goal: Goal::AtLeast(2.2),
    },
    // These shards have an eighth of the pages that their chunk sizes were chosen for, so partly filled pages waste
    // several percent.
    NewKeysCase {
        workers: 8,
        memory_mib: 128,
        warm_up_s: 5,
        goal: Goal::None,
    },
];

const SAMPLE_COUNT: usize = 5;

/// Small items that expire, and how many of them the sweep is timed for.
const EXPIRING_COUNT: u64 = 600_000;
const TIMED_COUNT: u64 = 400_000;

/// JSON lists that are stored beside the expiring items. Together they nearly fill 1 GiB. They are stored under a limit
/// of 2 GiB, so that all of them are waiting to be compressed when the limit is lowered.
const JSON_COUNT: u64 = 520_000;

const SWEEP_TIMEOUT: Duration = Duration::from_millis(1500);
const EXPIRY_PAIRS: usize = 3;

/// The items that a server holds under a steady stream of new keys.
pub(super) fn measure_new_keys(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let json = Dataset::new("list:", real_values("JSON lists")?);
    let measure = |case: &NewKeysCase| {
        let NewKeysCase {
            workers,
            memory_mib,
            ..
        } = case;
        // Servers do not take turns here, because larderd would catch up during the turn of the other.
        let flags = format!("-t {workers} -m {memory_mib}");
        let mut peer = Cache::start(&setup.options.peer, &flags, setup.cores)?;
        let filled = peer.fill(&json, 0)?;
        peer.client.store(&json, filled..2 * filled)?;
        let peer_items = peer.server.stat("curr_items")? as f64;
        let peer_resident = resident_size(peer.server.pid())?;
        drop(peer);

        let flags = format!("-t {workers} -m 1024");
        let mut cache = Cache::start(&setup.options.larderd, &flags, setup.cores)?;
        cache
            .client
            .command(&format!("cache_memlimit {memory_mib}"))?;
        let samples = items_under_load(&mut cache, &json, case.warm_up_s)?;
        Ok(Row::new(
            format!(
                "JSON items held in {memory_mib} MiB at {SET_RATE} new keys a second, `{flags}`; memcached = 1"
            ),
            samples.iter().map(|items| items / peer_items).collect(),
            case.goal,
            format!(
                "memcached {peer_items:.0} items in {} MiB of RSS, larderd {:.0} in {} MiB",
                peer_resident >> 20,
                median(&samples).value,
                resident_size(cache.server.pid())? >> 20,
            ),
        ))
    };
    NEW_KEYS_CASES.iter().map(measure).collect()
}

/// Stores new keys at [`SET_RATE`], and samples the item count once a second.
fn items_under_load(cache: &mut Cache, json: &Dataset, warm_up_s: usize) -> io::Result<Vec<f64>> {
    let start = Instant::now();
    let mut stored = 0;
    let mut samples = Vec::new();
    while samples.len() < warm_up_s + SAMPLE_COUNT {
        let next = stored + BATCH_COUNT as u64;
        cache.client.store(json, stored..next)?;
        stored = next;
        if stored.is_multiple_of(SET_RATE) {
            samples.push(cache.server.stat("curr_items")? as f64);
        }
        pace(start, stored, SET_RATE as f64);
    }
    let rate = stored as f64 / start.elapsed().as_secs_f64();
    if rate < 0.97 * SET_RATE as f64 {
        return Err(io::Error::other(format!(
            "reached only {rate:.0} of {SET_RATE} sets a second"
        )));
    }
    Ok(samples.split_off(warm_up_s))
}

/// Items per second during a sweep.
struct SweepRates {
    freed: f64,
    compressed: f64,
}

/// The speed of the expiry sweep while compression has a backlog.
pub(super) fn measure_expiry(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let json = Dataset::new("list:", real_values("JSON lists")?);
    let expiring = Dataset {
        ttl_s: 1,
        ..Dataset::new("short:", random_values(40))
    };
    let mut freed = [Vec::new(), Vec::new()];
    let mut compressed = Vec::new();
    for _ in 0..EXPIRY_PAIRS {
        let start = |flags| -> io::Result<Cache> {
            let mut cache = Cache::start(&setup.options.larderd, flags, setup.cores)?;
            cache.client.command("lru_crawler disable")?;
            cache.client.command("cache_memlimit 2048")?;
            cache.client.store(&json, 0..JSON_COUNT)?;
            cache.client.store(&expiring, 0..EXPIRING_COUNT)?;
            Ok(cache)
        };
        let default = start("-t 32 -m 1024")?;
        let plain = start("-t 32 -m 1024 -o no_compress")?;
        // The items expire, and the first dictionary is trained.
        thread::sleep(Duration::from_secs(2));
        freed[1].push(sweep(plain)?.freed);
        let rates = sweep(default)?;
        if rates.compressed <= 0.0 {
            return Err(io::Error::other("nothing was compressed during the sweep"));
        }
        freed[0].push(rates.freed);
        compressed.push(rates.compressed);
    }
    let [default, plain] = &freed;
    Ok(vec![Row::new(
        "expired items freed per second while compression is behind, `-t 32 -m 1024`; `-o no_compress` = 1".to_owned(),
        ratios(default, plain),
        Goal::AtLeast(0.9),
        format!(
            "{:.0} freed and {:.0} compressed per second; {:.0} freed with `-o no_compress`",
            median(default).value,
            median(&compressed).value,
            median(plain).value,
        ),
    )])
}

/// Makes memory short, then enables the sweep and times it.
fn sweep(mut cache: Cache) -> io::Result<SweepRates> {
    cache.client.command("cache_memlimit 1024")?;
    let server = &cache.server;
    cache.client.command("lru_crawler enable")?;
    // The clock starts with the first freed item, because an idle maintenance thread takes a while to wake up.
    wait_until("the sweep", Duration::from_millis(2), || {
        Ok(server.stat("crawler_reclaimed")? > 0)
    })?;
    let compressed_before = server.compressed_items()?;
    let freed_before = server.stat("crawler_reclaimed")?;
    let start = Instant::now();
    let mut freed = 0;
    while freed < TIMED_COUNT && start.elapsed() < SWEEP_TIMEOUT {
        thread::sleep(Duration::from_millis(20));
        freed = server.stat("crawler_reclaimed")? - freed_before;
    }
    let elapsed_s = start.elapsed().as_secs_f64();
    let compressed = server.compressed_items()?.saturating_sub(compressed_before);
    Ok(SweepRates {
        freed: freed as f64 / elapsed_s,
        compressed: compressed as f64 / elapsed_s,
    })
}
