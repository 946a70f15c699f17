//! CPU time for lists that grow by `append` in a full cache.
//!
//! Each operation picks a list by a Zipf distribution, appends a JSON record and reads the list. A list starts again
//! with one record when it is missing or has reached its maximum size.

use std::collections::HashMap;
use std::io;

use larder::client::loadgen::random::{Random, Zipf};

use super::table::{Goal, Row};
use super::{Cache, Setup, interleave, real_values};
use crate::client::{BATCH_COUNT, Client};
use crate::dataset::{Dataset, Items};

const KEY_COUNT: u64 = 200_000;
const LIST_SIZE_MAX: usize = 2500;

const WARM_UP_ROUNDS: usize = 14;
const ROUNDS: usize = 15;
const BATCHES_PER_TURN: usize = 120;

pub(super) fn measure(setup: &Setup<'_>) -> io::Result<Vec<Row>> {
    let records = Dataset::new("list:", real_values("JSON records")?);
    let start = |program| Cache::start(program, "-t 1 -m 32", setup.server_cores());
    let mut caches = [start(&setup.options.peer)?, start(&setup.options.larderd)?];
    let mut applications = [Application::new(&records), Application::new(&records)];
    let mut run = |rounds| {
        interleave(&mut caches, rounds, |index, cache| {
            for _ in 0..BATCHES_PER_TURN {
                applications[index].send_batch(&mut cache.client)?;
            }
            Ok((BATCHES_PER_TURN * BATCH_COUNT) as u64)
        })
    };
    let times = setup.on_client_core(|| {
        run(WARM_UP_ROUNDS)?;
        run(ROUNDS)
    })?;
    let what = "per append and get in a full cache, `-t 1 -m 32`";
    let mut row = Row::cpu_ratio(what, &times, Goal::AtLeast(1.0));
    let [peer, larderd] = applications.map(|application| application.hit_percent());
    row.details += &format!("; {peer:.0} % and {larderd:.0} % hits");
    Ok(vec![row])
}

/// The client of one server. It knows what each list must contain.
struct Application<'a> {
    records: &'a Dataset,
    popularity: Zipf,
    random: Random,
    /// The numbers of the records in each list.
    lists: HashMap<u64, Vec<u64>>,
    operations: u64,
    misses: usize,
}

impl<'a> Application<'a> {
    fn new(records: &'a Dataset) -> Self {
        Self {
            records,
            popularity: Zipf::new(KEY_COUNT, 0.9),
            random: Random::new(1),
            lists: HashMap::new(),
            operations: 0,
            misses: 0,
        }
    }

    fn hit_percent(&self) -> f64 {
        (1.0 - self.misses as f64 / self.operations as f64) * 100.0
    }

    fn send_batch(&mut self, client: &mut Client) -> io::Result<()> {
        let records = self.records;
        let keys: Vec<u64> = (0..BATCH_COUNT)
            .map(|_| self.popularity.draw(&mut self.random))
            .collect();
        for &key in &keys {
            self.operations += 1;
            let record = records.value(self.operations);
            let list = self.lists.entry(key).or_default();
            let size: usize = list.iter().map(|&it| records.value(it).len()).sum();
            if size + record.len() > LIST_SIZE_MAX {
                list.clear();
                client.queue("set", records, key, record)?;
            } else {
                client.queue("append", records, key, record)?;
            }
            list.push(self.operations);
        }
        // The content of a list is unknown after a failed write, so such a list is stored again like a missing one.
        let failed = client.send_queued()?.into_iter();
        let mut lost: Vec<u64> = failed.map(|position| keys[position]).collect();
        lost.sort_unstable();
        let missed = client.get_checked(records, &keys, |key, value| {
            lost.binary_search(&key).is_ok() || self.is_list(key, value)
        })?;
        self.misses += missed.len();
        lost.extend(missed);
        lost.sort_unstable();
        lost.dedup();
        for &key in &lost {
            self.lists.insert(key, vec![key]);
        }
        client.store(records, lost)
    }

    fn is_list(&self, key: u64, value: &[u8]) -> bool {
        let mut records = self.lists[&key].iter().map(|&it| self.records.value(it));
        let rest = records.try_fold(value, |rest, record| rest.strip_prefix(record));
        rest.is_some_and(<[u8]>::is_empty)
    }
}
