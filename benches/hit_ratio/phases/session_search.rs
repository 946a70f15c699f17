//! Searches for jobs that leave fewer sessions than memcached's pace would.
//!
//! memcached moves one page of 1 MiB per second, once a class has been evicting for a few seconds. It leaves at least
//! the share that this pace gives, and more if the job soon has enough.

use std::io::{self, Write};

use super::Order::{Even, Loop, Zipf};
use super::Usage::{CacheAside, Get};
use super::search::Draws;
use super::sessions::{run_bursts, store_all};
use super::{OVERHEAD, Site};
use crate::recorded::in_parallel;

const PACE_SIZE_PER_S: f64 = 1_048_576.0;
const PACE_DELAY_S: f64 = 5.0;

/// A job *trails* if it leaves this many percentage points fewer sessions than the pace.
const TOLERANCE: f64 = 5.0;

/// The retention rule and the size weights have no pace, so some fast jobs trail. The limit applies to their points,
/// divided by the number of all jobs.
const MEAN_LOSS_MAX: f64 = 2.0;

/// Returns the sessions that are left, less those that the pace would leave, in percentage points.
fn run(seed: u64) -> io::Result<f64> {
    let draws = &mut Draws::new(seed);
    let site = &mut Site::new(draws.one_of(&[64, 128, 256]), 1)?;
    let memory_size = site.memory_size as f64;
    let session_size = draws.within(50.0..2000.0);
    let share = draws.within(0.05..0.4);
    let count = (memory_size * share / (session_size + f64::from(OVERHEAD))) as usize;
    let sessions = site.add_family(count, session_size * 0.6..session_size * 1.5, 0);
    store_all(site, sessions, count);

    let page_size = draws.within(5000.0..100_000.0);
    let (order, spans) = draws.one_of(&[
        (Loop, 0.7..1.0),
        (Loop, 0.7..1.0),
        (Even, 0.8..1.5),
        (Zipf, 1.0..4.0),
    ]);
    let span = draws.within(spans);
    let capacity = memory_size / page_size;
    let pages = site.add_family(
        (capacity * span) as usize,
        page_size * 0.6..page_size * 1.5,
        0,
    );
    // The job requests the size of the memory in this time.
    let round_s = draws.within(3.0..30.0);
    let job = pages.stream(CacheAside, order, capacity / round_s);
    let users = sessions.stream(Get, Even, draws.within(1.0..30.0));
    let (burst_count, duration_s) = draws.one_of(&[(1, 15.0), (1, 30.0), (1, 55.0), (10, 3.0)]);
    run_bursts(site, users, job, burst_count, duration_s);

    let moved_size =
        f64::from(burst_count) * (duration_s - PACE_DELAY_S).max(0.0) * PACE_SIZE_PER_S;
    let paced = 100.0 * (1.0 - moved_size / (memory_size * share)).max(0.0);
    let left = 100.0 * site.share_left(sessions);
    if left < paced - TOLERANCE {
        writeln!(
            io::stdout(),
            "seed {seed}: {left:.0} % of the sessions are left, and {paced:.0} % at memcached's pace; they took {share:.2} \
             of the memory, and the job ({order:?}) {span:.2}, for {burst_count} x {duration_s} s"
        )?;
    }
    Ok(left - paced)
}

/// Fails if the jobs of these seeds trail by more than [`MEAN_LOSS_MAX`].
pub(crate) fn check(seeds: impl Iterator<Item = u64>) -> io::Result<()> {
    let leads = in_parallel(&seeds.collect::<Vec<_>>(), |seed| run(*seed))?;
    let trailing: Vec<_> = leads.iter().filter(|lead| **lead < -TOLERANCE).collect();
    let loss = trailing.iter().copied().sum::<f64>().abs();
    writeln!(
        io::stdout(),
        "{} of {} jobs leave fewer sessions than memcached's pace, by {loss:.0} points in all",
        trailing.len(),
        leads.len()
    )?;
    if loss > MEAN_LOSS_MAX * leads.len() as f64 {
        return Err(io::Error::other(format!(
            "jobs leave fewer sessions than memcached's pace, by more than {MEAN_LOSS_MAX} points each"
        )));
    }
    Ok(())
}
