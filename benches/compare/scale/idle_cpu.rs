//! CPU time of servers without requests, both empty and full.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use super::table::{Goal, Row};
use super::{Cache, FILLER_SIZE, Setup, real_values, wait_until};
use crate::dataset::{Dataset, random_values};

const SMALL_HOST: &str = "-t 4 -m 2048";

/// Gives larderd 1,024 shards.
const LARGE_HOST: &str = "-t 64 -m 102400";

/// Compressible items in a full cache. They take about a sixth of its memory, so that memory is still short when all
/// of them are compressed.
const JSON_COUNT: u64 = 100_000;

const WINDOW: Duration = Duration::from_secs(1);
const WINDOW_COUNT: usize = 6;

pub(super) fn measure(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let json = Dataset::new("list:", real_values("JSON lists")?);
    let filler = Dataset::new("filler:", random_values(FILLER_SIZE));
    let larderd = &setup.options.larderd;
    let mut caches = Vec::new();
    for flags in [SMALL_HOST, LARGE_HOST] {
        let mut cache = Cache::start(larderd, flags, setup.cores)?;
        cache.client.command("cache_memlimit 1024")?;
        cache.client.store(&json, 0..JSON_COUNT)?;
        cache.fill(&filler, 0)?;
        caches.push((format!("full at 1 GiB, `{flags}`"), cache));
    }
    for (_, cache) in &caches {
        await_end_of_compression(cache)?;
    }
    for flags in [SMALL_HOST, LARGE_HOST] {
        let cache = Cache::start(larderd, flags, setup.cores)?;
        caches.push((format!("empty, `{flags}`"), cache));
    }
    // Leaves out the startup.
    thread::sleep(2 * WINDOW);

    let mut percents = vec![Vec::new(); caches.len()];
    for _ in 0..WINDOW_COUNT {
        let start = Instant::now();
        let before = caches.iter().map(|(_, cache)| cache.server.run_time());
        let before = before.collect::<io::Result<Vec<_>>>()?;
        thread::sleep(WINDOW);
        let elapsed = start.elapsed();
        for (index, (_, cache)) in caches.iter().enumerate() {
            let used = cache.server.run_time()?.saturating_sub(before[index]);
            percents[index].push(used.div_duration_f64(elapsed) * 100.0);
        }
    }
    let mut rows = Vec::new();
    for ((state, cache), samples) in caches.iter().zip(percents) {
        rows.push(Row {
            name: format!("idle CPU in % of a core, {state}"),
            // A median would hide work that recurs every few seconds.
            value: samples.iter().sum::<f64>() / samples.len() as f64,
            samples,
            goal: Goal::Below(1.0),
            details: format!(
                "mean; {} items, {} compressed",
                cache.server.stat("curr_items")?,
                cache.server.compressed_items()?
            ),
        });
    }
    Ok(rows)
}

fn await_end_of_compression(cache: &Cache) -> io::Result<()> {
    cache.await_compressed(1)?;
    let mut previous = 0;
    wait_until("the end of compression", WINDOW, || {
        let count = cache.server.compressed_items()?;
        Ok(std::mem::replace(&mut previous, count) == count)
    })
}
