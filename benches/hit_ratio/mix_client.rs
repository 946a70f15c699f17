//! The client of the size mixes: sends batches of numbered keys, moves the server's clock, and counts misses.

use std::collections::HashSet;
use std::time::Duration;
use std::{io, thread};

use larder::client::loadgen::random::Random;

use crate::daemon::Daemon;
use crate::replay::Cache;

/// Batches of requests per second of the server's clock.
pub(crate) const STEPS_PER_S: usize = 4;

/// Real time after each step, in which the background threads of the server can work.
const STEP_PAUSE: Duration = Duration::from_millis(3);

/// Requests per write. Their replies must fit into the socket buffers.
const PIPELINE_DEPTH: usize = 2000;

/// Longer than any mix, so that every miss of a stored key is an eviction.
const TTL_S: u32 = 7200;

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
    daemon: Daemon,
    pub(crate) random: Random,
    pub(crate) views: Tally,
    pub(crate) others: Tally,
    steps: usize,
}

impl MixClient {
    pub(crate) fn new(daemon: Daemon, seed: u64) -> Self {
        Self {
            daemon,
            random: Random::new(seed),
            views: Tally::default(),
            others: Tally::default(),
            steps: 0,
        }
    }

    /// Ends a step, and moves the clock after the last step of a second.
    pub(crate) fn end_step(&mut self) -> io::Result<()> {
        thread::sleep(STEP_PAUSE);
        self.steps += 1;
        if self.steps.is_multiple_of(STEPS_PER_S) {
            self.daemon.tick()?;
        }
        Ok(())
    }

    pub(crate) fn has_evicted(&self) -> io::Result<bool> {
        Ok(self.daemon.stat("evictions")? > 0)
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

    pub(crate) fn store(
        &mut self,
        prefix: &str,
        numbers: impl IntoIterator<Item = usize>,
        values: impl Values,
    ) -> io::Result<()> {
        let numbers: Vec<usize> = numbers.into_iter().collect();
        for batch in numbers.chunks(PIPELINE_DEPTH) {
            let items = batch.iter().map(|n| (format!("{prefix}:{n}"), values(*n)));
            self.daemon.store(items, TTL_S)?;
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
            let replies = batch.iter().zip(self.daemon.probe(keys)?);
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
