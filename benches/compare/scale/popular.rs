//! CPU time for values that were compressed while they were cold, and then became popular.

use std::io;
use std::time::{Duration, Instant};

use super::table::{Goal, Row, ratios};
use super::{Cache, FILLER_SIZE, Setup, interleave, real_values};
use crate::client::BATCH_COUNT;
use crate::dataset::{Dataset, Items, random_values};
use crate::statistics::median;

/// JSON lists that are stored. The oldest of them become popular.
const JSON_COUNT: u64 = 4000;

/// Time in which the server can notice that the values are popular.
const WARM_UP: Duration = Duration::from_secs(3);

const ROUNDS: usize = 15;
const KEYS_PER_TURN: usize = 40_000;

pub(super) fn measure(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let json = Dataset::new("list:", real_values("JSON lists")?);
    let filler = Dataset::new("filler:", random_values(FILLER_SIZE));
    setup.on_client_core(|| {
        [40, 1000]
            .into_iter()
            .map(|key_count| compare(setup, &json, &filler, key_count))
            .collect()
    })
}

fn compare(setup: &Setup<'_>, json: &Dataset, filler: &Dataset, key_count: u64) -> io::Result<Row> {
    let start = |flags| Cache::start(&setup.options.larderd, flags, setup.server_cores());
    let mut caches = [start("-t 1 -m 64")?, start("-t 1 -m 64 -o no_compress")?];
    let mut filled = [0; 2];
    for (cache, filled) in caches.iter_mut().zip(&mut filled) {
        *filled = cache.fill(filler, 0)?;
        cache.client.store(json, 0..JSON_COUNT)?;
    }
    caches[0].await_compressed(JSON_COUNT * 2 / 3)?;
    // The server does not report which items are compressed. Once the popular ones are the only compressible items, its
    // total tells.
    for (cache, filled) in caches.iter_mut().zip(filled) {
        for number in key_count..JSON_COUNT {
            let mut key = Vec::new();
            json.write_key(number, &mut key);
            let command = format!("delete {}", key.escape_ascii());
            cache.client.command(&command)?;
        }
        cache.fill(filler, filled)?;
    }
    // The last few items of a chunk class can stay in its HOT queue, where they are not compressed.
    caches[0].await_compressed(key_count - key_count / 100)?;
    let compressed_before = caches[0].server.compressed_items()?;

    let numbers: Vec<u64> = (0..key_count).cycle().take(KEYS_PER_TURN).collect();
    let turn = |_, cache: &mut Cache| {
        for batch in numbers.chunks(BATCH_COUNT) {
            if !cache.client.get(json, batch)?.is_empty() {
                return Err(io::Error::other("a popular key was evicted"));
            }
        }
        Ok(KEYS_PER_TURN as u64)
    };
    let warm_up_start = Instant::now();
    while warm_up_start.elapsed() < WARM_UP {
        interleave(&mut caches, 1, turn)?;
    }
    let [default, plain] = interleave(&mut caches, ROUNDS, turn)?;
    Ok(Row::new(
        format!(
            "CPU per multiget key of {key_count} values that became popular; `-o no_compress` = 1"
        ),
        ratios(&default, &plain),
        Goal::AtMost(1.1),
        format!(
            "{:.2} us, {:.2} us with `-o no_compress`; {compressed_before} were compressed before, {} afterwards",
            median(&default).value,
            median(&plain).value,
            caches[0].server.compressed_items()?
        ),
    ))
}
