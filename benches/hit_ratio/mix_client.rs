//! The client of the size mixes: sends batches of numbered keys, moves the server's clock, and counts misses.

use std::collections::HashSet;
use std::io;

use larder::client::loadgen::random::Random;

use crate::replay::Cache;

/// Batches of requests per second of the server's clock.
pub(crate) const STEPS_PER_S: usize = 4;

/// Requests per write. Their replies must fit into the socket buffers.
const PIPELINE_DEPTH: usize = 2000;

/// Longer than any mix, so that every miss of a stored key is an eviction.
const TTL_S: u32 = 7200;

/// What the size mixes need of a cache.
pub(crate) trait MixCache: Cache {
    /// Reads keys without transferring their values, and returns whether each was a hit.
    fn probe(&mut self, keys: Vec<String>) -> io::Result<Vec<bool>>;

    /// Stores pairs of key and value.
    fn store_all(&mut self, items: Vec<(String, &[u8])>, ttl_s: u32) -> io::Result<()>;

    fn evictions(&self) -> io::Result<u64>;

    /// Gives background work the time that it would have during one step.
    fn run_background_work(&mut self);
}

/// Gives the value for the number of a key.
pub(crate) trait Values: Fn(usize) -> &'static [u8] + Copy {}

impl<F: Fn(usize) -> &'static [u8] + Copy> Values for F {}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) requests: usize,
    pub(crate) misses: usize,
}

/// Where gets are counted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Count {
    /// The requests by which the mix is judged.
    Views,
    /// The traffic beside them, which is only reported.
    Others,
    WarmUp,
}

pub(crate) struct MixClient {
    cache: Box<dyn MixCache>,
    pub(crate) random: Random,
    pub(crate) views: Tally,
    pub(crate) others: Tally,
    steps: usize,
}

impl MixClient {
    pub(crate) fn new(cache: Box<dyn MixCache>, seed: u64) -> Self {
        Self {
            cache,
            random: Random::new(seed),
            views: Tally::default(),
            others: Tally::default(),
            steps: 0,
        }
    }

    /// Ends a step, and moves the clock after the last step of a second.
    pub(crate) fn end_step(&mut self) -> io::Result<()> {
        self.cache.run_background_work();
        self.steps += 1;
        if self.steps.is_multiple_of(STEPS_PER_S) {
            self.cache.tick()?;
        }
        Ok(())
    }

    /// The number of steps that have ended.
    pub(crate) fn steps(&self) -> usize {
        self.steps
    }

    pub(crate) fn reset_counts(&mut self) {
        self.views = Tally::default();
        self.others = Tally::default();
    }

    pub(crate) fn has_evicted(&self) -> io::Result<bool> {
        Ok(self.cache.evictions()? > 0)
    }

    /// The keys of one step at `rate` requests per second. `key` maps a uniform fraction to the number of a key.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "key numbers are positive and small"
    )]
    pub(crate) fn draw(&mut self, rate: usize, key: impl Fn(f64) -> f64) -> Vec<usize> {
        let keys = (0..rate / STEPS_PER_S).map(|_| key(self.random.fraction()) as usize);
        keys.collect()
    }

    /// Like [`Self::draw`], for keys with a Zipf popularity whose exponent is below 1.
    pub(crate) fn draw_zipf(&mut self, rate: usize, key_count: f64, exponent: f64) -> Vec<usize> {
        let power = 1.0 - exponent;
        let range = key_count.powf(power) - 1.0;
        self.draw(rate, |x| (1.0 + x * range).powf(power.recip()))
    }

    pub(crate) fn store(
        &mut self,
        prefix: &str,
        numbers: impl IntoIterator<Item = usize>,
        values: impl Values,
    ) -> io::Result<()> {
        let numbers: Vec<usize> = numbers.into_iter().collect();
        for batch in numbers.chunks(PIPELINE_DEPTH) {
            let items = batch.iter().map(|n| (format!("{prefix}:{n}"), values(*n)));
            self.cache.store_all(items.collect(), TTL_S)?;
        }
        Ok(())
    }

    /// Reads keys, and returns those that were missing.
    pub(crate) fn read(
        &mut self,
        prefix: &str,
        numbers: &[usize],
        count: Count,
    ) -> io::Result<Vec<usize>> {
        let mut missed = Vec::new();
        for batch in numbers.chunks(PIPELINE_DEPTH) {
            let keys = batch.iter().map(|n| format!("{prefix}:{n}"));
            let replies = batch.iter().zip(self.cache.probe(keys.collect())?);
            missed.extend(replies.filter(|(_, is_hit)| !is_hit).map(|(n, _)| *n));
        }
        let tally = match count {
            Count::Views => &mut self.views,
            Count::Others => &mut self.others,
            Count::WarmUp => return Ok(missed),
        };
        tally.requests += numbers.len();
        tally.misses += missed.len();
        Ok(missed)
    }

    /// Reads each distinct key once, and stores those that were missing.
    pub(crate) fn read_through(
        &mut self,
        prefix: &str,
        mut numbers: Vec<usize>,
        values: impl Values,
        count: Count,
    ) -> io::Result<()> {
        let mut seen = HashSet::new();
        numbers.retain(|number| seen.insert(*number));
        let missed = self.read(prefix, &numbers, count)?;
        self.store(prefix, missed, values)
    }
}
