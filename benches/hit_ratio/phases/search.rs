//! Searches for workloads in which the store has fewer hits than an exact LRU cache.
//!
//! A seed gives two to four phases of one to three streams. Hits count once the store has had time to adapt.

use std::io::{self, Write};
use std::ops::{Range, RangeInclusive};

use larder::client::loadgen::random::Random;

use super::Order::{Even, Loop, Zipf};
use super::Usage::{CacheAside, Set};
use super::{OVERHEAD, Site, Stream, logarithmic};
use crate::recorded::in_parallel;

/// Without the store's audit, each of these seeds has a phase that trails by more than [`LOSS_MAX`].
const HARD_SEEDS: [u64; 5] = [7, 21, 86, 135, 205];

/// A phase *trails* if it has this many percentage points fewer hits than the LRU cache.
const TOLERANCE: f64 = 2.0;

/// In the seeds of every change, no phase may trail by more points than this.
const LOSS_MAX: f64 = 5.0;

/// Among hundreds of seeds, a few loops only fit without the memory that the store keeps for sessions, and lose most
/// of their hits. So there, the limit applies to the points of the trailing phases, divided by the number of all.
const MEAN_LOSS_MAX: f64 = 0.25;

/// Numbers that follow from a seed.
pub(super) struct Draws(u64);

impl Draws {
    pub(super) fn new(seed: u64) -> Self {
        Self(Random::new(seed).draw())
    }

    fn fraction(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(1);
        Random::new(self.0).fraction()
    }

    pub(super) fn within(&mut self, range: Range<f64>) -> f64 {
        logarithmic(&range, self.fraction())
    }

    pub(super) fn one_of<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[(self.fraction() * choices.len() as f64) as usize].clone()
    }
}

/// A stream over new keys. At the highest rate, it requests the size of the memory in `pace_s`.
fn new_stream(site: &mut Site, draws: &mut Draws, pace_s: f64) -> Stream {
    let smallest = draws.within(150.0..150_000.0);
    let largest = smallest * draws.one_of(&[1.1, 2.0, 3.0, 6.0]);
    let mean_size = (largest - smallest) / (largest / smallest).ln() + f64::from(OVERHEAD);
    let capacity = site.memory_size as f64 / mean_size;
    // The last column is the size of all keys, as a multiple of the memory.
    let (usage, order, spans) = draws.one_of(&[
        (CacheAside, Zipf, 0.3..6.0),
        (CacheAside, Zipf, 0.3..6.0),
        (CacheAside, Zipf, 0.05..1.0),
        (CacheAside, Even, 0.1..1.5),
        (CacheAside, Loop, 0.2..1.1),
        (CacheAside, Loop, 0.5..0.8),
        (CacheAside, Loop, 20.0..20.1),
        (Set, Loop, 20.0..20.1),
    ]);
    let count = (capacity * draws.within(spans)).max(4.0) as usize;
    let ttl_s = if draws.fraction() < 0.15 {
        (pace_s * draws.within(2.0..20.0)).ceil() as u32
    } else {
        0
    };
    let family = site.add_family(count, smallest..largest, ttl_s);
    family.stream(usage, order, capacity / pace_s * draws.within(0.1..1.0))
}

/// Returns the store's lead over the LRU cache in each phase, in percentage points. Prints the phases that trail.
fn run(seed: u64) -> io::Result<Vec<f64>> {
    let draws = &mut Draws::new(seed);
    // In a smaller cache, the memory that each slab class keeps for sessions would decide most results.
    let mut site = Site::new(draws.one_of(&[64, 64, 64, 128]), 1)?;
    let memory = site.memory_size;
    let pace_s = draws.one_of(&[0.5, 20.0, 300.0]);
    let mut known = Vec::new();
    let mut running = Vec::new();
    let mut leads = Vec::new();
    for phase in 0..draws.one_of(&[2, 3, 3, 4]) {
        running.retain(|_| draws.fraction() < 0.4);
        if !known.is_empty() && draws.fraction() < 0.25 {
            let returning = draws.one_of(&known);
            if !running.contains(&returning) {
                running.push(returning);
            }
        }
        while running.is_empty() || (running.len() < 3 && draws.fraction() < 0.55) {
            let stream = new_stream(&mut site, draws, pace_s);
            known.push(stream);
            running.push(stream);
        }
        site.run_until(&running, |counts| {
            let has_turned_over =
                counts.written_size >= 3 * memory || counts.requested_size >= 16 * memory;
            // The audit moves one MiB per second.
            has_turned_over && counts.elapsed_s >= (memory >> 20) as f64
        });
        let counts = site.run_until(&running, |counts| counts.requested_size >= 3 * memory);
        let hits = 100.0 * counts.hit_ratio();
        let lru_hits = 100.0 * counts.lru_hit_ratio();
        if hits < lru_hits - TOLERANCE {
            writeln!(
                io::stdout(),
                "seed {seed}, phase {phase}: {hits:.1} % hits, and {lru_hits:.1} % in the LRU cache"
            )?;
        }
        leads.push(hits - lru_hits);
        site.pause(draws.one_of(&[0.0, 0.0, 28_800.0, 604_800.0]));
    }
    Ok(leads)
}

fn total_loss(leads: &[f64]) -> f64 {
    let trailing = leads.iter().filter(|lead| **lead < -TOLERANCE);
    trailing.sum::<f64>().abs()
}

/// Prints a summary, and returns the leads of all phases.
fn run_all(seeds: &[u64]) -> io::Result<Vec<f64>> {
    let leads = in_parallel(seeds, |seed| run(*seed))?.concat();
    let count = leads.len();
    let mean_lead = leads.iter().sum::<f64>() / count as f64;
    let trailing_count = leads.iter().filter(|lead| **lead < -TOLERANCE).count();
    let loss = total_loss(&leads);
    writeln!(
        io::stdout(),
        "{trailing_count} of {count} phases trail an exact LRU cache, by {loss:.0} points in all; the mean lead is {mean_lead:.1} points"
    )?;
    Ok(leads)
}

/// Fails if any phase of a few seeds trails by more than [`LOSS_MAX`].
pub(crate) fn check_some() -> io::Result<()> {
    let seeds: Vec<u64> = HARD_SEEDS.into_iter().chain(1..=4).collect();
    if run_all(&seeds)?.iter().any(|lead| *lead < -LOSS_MAX) {
        return Err(io::Error::other(format!(
            "a phase trails an exact LRU cache by more than {LOSS_MAX} points"
        )));
    }
    Ok(())
}

/// Fails if the phases of many seeds trail by more than [`MEAN_LOSS_MAX`].
pub(crate) fn check_many(seeds: RangeInclusive<u64>) -> io::Result<()> {
    let leads = run_all(&seeds.collect::<Vec<_>>())?;
    if total_loss(&leads) > MEAN_LOSS_MAX * leads.len() as f64 {
        return Err(io::Error::other(format!(
            "the store trails an exact LRU cache by more than {MEAN_LOSS_MAX} points per phase"
        )));
    }
    Ok(())
}
