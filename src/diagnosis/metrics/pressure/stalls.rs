//! Time in which the daemon could not run, and time in which a worker never became idle.
//!
//! Measurements expire by uptime, but shares refer to the real time that they cover, so `debugtime` creates no stall.

use super::{MEMORY_S, WINDOW_S};
use crate::diagnosis::metrics::table::stats_table;
use crate::stats::window::Window;

stats_table! {
    /// A cause that the daemon cannot measure, as without `/proc`, is 0.
    #[derive(Copy)]
    struct StallMetrics {
        /// The real time that the measurements cover.
        elapsed_us: u64,
        /// Time by which the maintenance thread was late, except for the time that it spent in the run queue.
        paused_us: u64,
        /// Time in which the cgroup was throttled.
        throttled_us: u64,
        /// Time that the most delayed worker waited for a CPU, and how often it got one.
        run_queue_us: u64,
        timeslices: u64,
        major_faults: u64,
        /// Time in which at least one worker was saturated, and the largest number that were saturated at once.
        saturated_us: u64,
        saturated_workers: u64,
        /// Memory in swap at the latest major page fault.
        swapped_bytes: u64,
        /// The longest pause of the last three minutes, and the seconds since it ended.
        longest_pause_us: Option<u64>,
        longest_pause_age_s: Option<u64>,
    }
}

/// A worker is saturated if it is running or runnable for this share of the time, and running for most of that.
const SATURATED_PERCENT: u64 = 90;

/// How the kernel scheduled one thread.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct ThreadTime {
    pub(crate) running_us: u64,
    /// Time in the run queue, which includes time in which the cgroup was throttled.
    pub(crate) waiting_us: u64,
    pub(crate) timeslices: u64,
}

impl ThreadTime {
    pub(crate) const fn since(self, earlier: Self) -> Self {
        Self {
            running_us: self.running_us.saturating_sub(earlier.running_us),
            waiting_us: self.waiting_us.saturating_sub(earlier.waiting_us),
            timeslices: self.timeslices.saturating_sub(earlier.timeslices),
        }
    }

    const fn is_saturated(self, elapsed_us: u64) -> bool {
        let runnable_us = self.running_us + self.waiting_us;
        runnable_us * 100 >= elapsed_us * SATURATED_PERCENT && self.running_us > self.waiting_us
    }
}

impl StallMetrics {
    /// Completes a sample with how its workers were scheduled.
    pub(crate) fn set_workers(&mut self, workers: &[ThreadTime]) {
        if let Some(delayed) = workers.iter().max_by_key(|worker| worker.waiting_us) {
            self.run_queue_us = delayed.waiting_us;
            self.timeslices = delayed.timeslices;
        }
        let saturated = workers.iter().filter(|it| it.is_saturated(self.elapsed_us));
        self.saturated_workers = saturated.count() as u64;
        if self.saturated_workers > 0 {
            self.saturated_us = self.elapsed_us;
        }
    }

    fn add(&mut self, sample: &Self) {
        self.elapsed_us += sample.elapsed_us;
        self.paused_us += sample.paused_us;
        // The kernel adds up the throttled time of all CPUs, which can exceed the elapsed time.
        self.throttled_us += sample.throttled_us.min(sample.elapsed_us);
        self.run_queue_us += sample.run_queue_us;
        self.timeslices += sample.timeslices;
        self.major_faults += sample.major_faults;
        self.saturated_us += sample.saturated_us;
        self.saturated_workers = self.saturated_workers.max(sample.saturated_workers);
        self.longest_pause_us = self.longest_pause_us.max(sample.longest_pause_us);
        if sample.major_faults > 0 {
            self.swapped_bytes = sample.swapped_bytes;
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Stalls {
    samples: Window<StallMetrics, 1, MEMORY_S>,
    pub(crate) since_startup: StallMetrics,
}

impl Stalls {
    /// Records what has happened since the last sample, which is normally a second old.
    pub(crate) fn record(&mut self, sample: &StallMetrics, now_s: u32) {
        self.since_startup.add(sample);
        self.samples.entry(now_s).add(sample);
    }

    pub(crate) fn report(&self, now_s: u32) -> StallMetrics {
        let mut minute = StallMetrics::default();
        for (_, sample) in self.samples.since(now_s.saturating_sub(WINDOW_S - 1)) {
            minute.add(sample);
        }
        let pauses = self.samples.recent(now_s).filter_map(|(at_s, sample)| {
            Some((
                sample.longest_pause_us?,
                u64::from(now_s.saturating_sub(at_s)),
            ))
        });
        let longest = pauses.filter(|(pause_us, _)| *pause_us > 0).max();
        (minute.longest_pause_us, minute.longest_pause_age_s) = longest.unzip();
        minute.swapped_bytes = self.since_startup.swapped_bytes;
        minute
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(running_ms: u64, waiting_ms: u64) -> StallMetrics {
        let worker = ThreadTime {
            running_us: running_ms * 1000,
            waiting_us: waiting_ms * 1000,
            timeslices: 10,
        };
        let mut sample = StallMetrics {
            elapsed_us: 1_000_000,
            ..StallMetrics::default()
        };
        sample.set_workers(&[ThreadTime::default(), worker]);
        sample
    }

    #[test]
    fn a_pause_leaves_the_window_after_a_minute_and_is_forgotten_after_three() {
        let mut window = Stalls::default();
        let pause = StallMetrics {
            elapsed_us: 5_000_000,
            paused_us: 4_000_000,
            longest_pause_us: Some(4_000_000),
            ..StallMetrics::default()
        };
        window.record(&pause, 100);
        assert_eq!(window.report(159).paused_us, 4_000_000);
        assert_eq!(window.report(160).paused_us, 0);
        assert_eq!(window.report(280).longest_pause_us, Some(4_000_000));
        assert_eq!(window.report(280).longest_pause_age_s, Some(180));
        assert_eq!(window.report(281).longest_pause_us, None);
        assert_eq!(window.since_startup.paused_us, 4_000_000);
    }

    #[test]
    fn a_worker_that_mostly_waits_for_a_cpu_is_delayed_and_not_saturated() {
        let mut window = Stalls::default();
        for sample in [second(890, 0), second(700, 250), second(200, 800)] {
            window.record(&sample, 5);
        }
        let totals = window.report(5);
        assert_eq!(totals.saturated_us, 1_000_000);
        assert_eq!(totals.saturated_workers, 1);
        assert_eq!(totals.run_queue_us, 1_050_000);
    }
}
