//! larderd's store as the cache under test, with a simulated clock. It is much faster than a server.

use std::io;

use larder::config::parse::{StartAction, parse};
use larder::store::{Fetch, Fetched, Put, Store};
use larder::time::{Expiry, FIRST_UPTIME_S, Now};

use crate::mix_client::MixCache;
use crate::replay::{Cache, Item};

pub(crate) struct InProcess {
    store: Store,
    now: Now,
    key: Vec<u8>,
    value: Vec<u8>,
    steps: u64,
    gets: u64,
    hits: u64,
}

impl InProcess {
    /// Creates the store that `larderd` would have with these flags, but without compression. See `UNCOMPRESSED`.
    pub(crate) fn new(flags: &[&str]) -> io::Result<Self> {
        Self::with_compression(flags, false)
    }

    /// Like [`Self::new`], but the store compresses as it does by default. For workloads with realistic values.
    pub(crate) fn compressing(flags: &[&str]) -> io::Result<Self> {
        Self::with_compression(flags, true)
    }

    fn with_compression(flags: &[&str], compress: bool) -> io::Result<Self> {
        let arguments = ["larderd"].iter().chain(flags).map(|flag| (*flag).into());
        let StartAction::Run(loaded) = parse(arguments, &[]).map_err(io::Error::other)? else {
            return Err(io::Error::other("these flags do not start a server"));
        };
        let mut config = loaded.config.store;
        (config.workers, config.compress) = (1, compress);
        config.hash_seed = Some(1);
        Ok(Self {
            store: Store::new(&config)?,
            now: Now {
                uptime_s: FIRST_UPTIME_S,
                unix_s: 1_800_000_000,
            },
            key: Vec::new(),
            value: Vec::new(),
            steps: 0,
            gets: 0,
            hits: 0,
        })
    }

    /// Hit ratios that the store estimates for other sizes, by percent of its memory limit.
    pub(crate) fn estimates(&self) -> Vec<(u32, f64)> {
        let report = self.store.sizing();
        let sizes = report.iter().flat_map(|report| report.sizes);
        sizes.map(|size| (size.percent, size.hit_ratio)).collect()
    }

    pub(crate) fn is_hit(&self, key: &[u8]) -> bool {
        let key = self.store.key(key);
        self.store
            .fetch(&key, self.now, &Fetch::default(), |fetched| {
                matches!(fetched, Fetched::Hit(_))
            })
    }

    pub(crate) fn store(&self, key: &[u8], value: &[u8], ttl_s: u32) {
        let put = Put {
            expiry: Expiry::from_wire(i64::from(ttl_s), self.now),
            drop_on_failure: true,
            ..Put::SET
        };
        self.store.put(&self.store.key(key), &put, value, self.now);
    }

    /// Runs maintenance about as often as its thread wakes up under load. Must be called after each batch.
    pub(crate) fn end_batch(&mut self) {
        self.steps += 1;
        if self.steps.is_multiple_of(8) {
            self.maintenance(1);
        }
    }

    /// Moves the clock by a time without requests.
    pub(crate) fn pause(&mut self, duration_s: u32) {
        self.now.uptime_s += duration_s;
        self.now.unix_s += i64::from(duration_s);
    }

    /// Runs a limited number of maintenance steps.
    fn maintenance(&self, steps: usize) {
        for _ in 0..steps {
            if !self.store.maintenance(self.now) {
                break;
            }
        }
    }
}

impl Cache for InProcess {
    fn get(&mut self, items: &[Item], missed: &mut Vec<Item>) -> io::Result<()> {
        for item in items {
            self.key.clear();
            item.write_key(&mut self.key);
            let hit = self.is_hit(&self.key);
            self.gets += 1;
            self.hits += u64::from(hit);
            if !hit {
                missed.push(*item);
            }
        }
        Ok(())
    }

    fn set(&mut self, items: &[Item]) -> io::Result<()> {
        for item in items {
            self.key.clear();
            self.value.clear();
            item.write_key(&mut self.key);
            item.write_value(&mut self.value);
            self.store(&self.key, &self.value, item.ttl_s);
        }
        self.end_batch();
        Ok(())
    }

    fn tick(&mut self) -> io::Result<()> {
        self.pause(1);
        self.maintenance(20);
        self.store.count_gets(self.gets, self.hits, 1.0);
        Ok(())
    }

    fn begin_counting(&mut self) -> io::Result<()> {
        self.store.reset_stats();
        (self.gets, self.hits) = (0, 0);
        Ok(())
    }
}

impl MixCache for InProcess {
    fn probe(&mut self, keys: Vec<String>) -> io::Result<Vec<bool>> {
        Ok(keys.iter().map(|key| self.is_hit(key.as_bytes())).collect())
    }

    fn store_all(&mut self, items: Vec<(String, &[u8])>, ttl_s: u32) -> io::Result<()> {
        for (key, value) in items {
            self.store(key.as_bytes(), value, ttl_s);
        }
        Ok(())
    }

    fn evictions(&self) -> io::Result<u64> {
        Ok(self.store.totals().evicted)
    }

    fn run_background_work(&mut self) {
        self.maintenance(20);
    }
}
