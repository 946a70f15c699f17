//! Latency sampler: measures the requests of about one in [`ITERATIONS_PER_SAMPLE`] event loop iterations, and detects
//! slow request batches.
//!
//! Reading the clock for every request would cost more than many requests do. In a sampled iteration, the latency of a
//! request is the time from the return of the poll to the end of its request batch, so it includes the wait for earlier
//! batches. Sampling costs one clock read per batch in such an iteration, and one comparison in all others.
//!
//! The slow log times every batch. It uses the system's coarse clock, which costs a few additions and is off by at most
//! one tick. Only short thresholds need the precise clock.

use std::time::Instant;

use rustix::time::{ClockId, clock_gettime};

use crate::stats::Counters;
use crate::stats::latency::Served;

/// On average, one in this many iterations is sampled. The overhead is below 2% of a request batch, even on virtual
/// machines where reading the clock is a system call.
const ITERATIONS_PER_SAMPLE: u32 = 32;

pub(crate) struct LatencySampler {
    /// Iterations left until the next sampled one.
    left: u32,
    /// State of the random generator that varies the sampling interval. A fixed interval could coincide with a client's
    /// request pattern.
    random: u32,
    /// Set during a sampled event loop iteration: its start time, and the request counters as of the last request batch
    /// that finished.
    running: Option<(Instant, Served)>,
    slow: Option<SlowWatch>,
}

/// Shortest threshold for which the coarse clock is used, in nanoseconds. That clock ticks every 1 to 10 milliseconds.
const TICK_NS: u64 = 10_000_000;

struct SlowWatch {
    clock: ClockId,
    threshold_ns: u64,
    /// Start of the current iteration, and end of the latest request batch.
    begun_ns: u64,
    lap_ns: u64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct SlowBatchTime {
    pub(crate) duration_us: u64,
    /// Time from the start of the event loop iteration to the start of the request batch.
    pub(crate) waited_us: u64,
}

impl SlowWatch {
    fn new(threshold_us: u32) -> Option<Self> {
        let threshold_ns = u64::from(threshold_us) * 1000;
        let clock = if threshold_ns < TICK_NS {
            ClockId::Monotonic
        } else {
            ClockId::MonotonicCoarse
        };
        (threshold_us > 0).then_some(Self {
            clock,
            threshold_ns,
            begun_ns: 0,
            lap_ns: 0,
        })
    }

    fn now_ns(&self) -> u64 {
        let time = clock_gettime(self.clock);
        // Both clocks count from boot, so neither field is negative.
        time.tv_sec.unsigned_abs() * 1_000_000_000 + time.tv_nsec.unsigned_abs()
    }

    fn lap(&mut self) -> Option<SlowBatchTime> {
        let now_ns = self.now_ns();
        let began_ns = std::mem::replace(&mut self.lap_ns, now_ns);
        let duration_ns = now_ns.saturating_sub(began_ns);
        (duration_ns >= self.threshold_ns).then(|| SlowBatchTime {
            duration_us: duration_ns / 1000,
            waited_us: began_ns.saturating_sub(self.begun_ns) / 1000,
        })
    }
}

impl LatencySampler {
    /// `slow_us` is the threshold of the slow log; 0 disables it.
    pub(crate) fn new(slow_us: u32) -> Self {
        Self {
            left: 0,
            random: 0x9e37_79b9,
            running: None,
            slow: SlowWatch::new(slow_us),
        }
    }

    pub(crate) fn begin(&mut self, counters: &Counters) {
        if let Some(slow) = &mut self.slow {
            slow.begun_ns = slow.now_ns();
            slow.lap_ns = slow.begun_ns;
        }
        if self.left > 0 {
            self.left -= 1;
            self.running = None;
            return;
        }
        // xorshift32
        self.random ^= self.random << 13;
        self.random ^= self.random >> 17;
        self.random ^= self.random << 5;
        self.left = ITERATIONS_PER_SAMPLE / 2 + self.random % ITERATIONS_PER_SAMPLE;
        self.running = Some((Instant::now(), Served::now(counters)));
    }

    /// Must be called after each request batch. Returns its timing if it was slow.
    pub(crate) fn lap(&mut self, counters: &Counters) -> Option<SlowBatchTime> {
        if let Some((began, served)) = &mut self.running {
            let ns = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
            *served = counters.latency.record(counters, *served, ns);
        }
        self.slow.as_mut().and_then(SlowWatch::lap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::Registry;
    use crate::stats::sampler::Sampling;

    #[test]
    fn all_requests_of_about_one_pass_in_32_are_measured() {
        let registry = Registry::new(1, Sampling::default());
        let counters = registry.worker(0);
        let mut sampler = LatencySampler::new(0);
        let measured = || {
            let totals = registry.totals();
            let counts = totals.latency.commands().map(|(_, times)| times.count());
            counts.sum::<u64>()
        };
        for _ in 0..100 * ITERATIONS_PER_SAMPLE {
            sampler.begin(&counters);
            counters.cmd_get.add(3);
            assert_eq!(sampler.lap(&counters), None);
            counters.cmd_set.add(1);
            sampler.lap(&counters);
        }
        let passes = measured() / 4;
        assert_eq!(measured() % 4, 0);
        assert!((60..180).contains(&passes), "{passes}");
    }

    #[test]
    fn a_slow_batch_is_reported_with_its_wait() {
        let registry = Registry::new(1, Sampling::default());
        let counters = registry.worker(0);
        let mut sampler = LatencySampler::new(1000);
        let sleep = || std::thread::sleep(std::time::Duration::from_millis(2));
        sampler.begin(&counters);
        sleep();
        let first = sampler.lap(&counters).expect("a slow turn");
        assert!(
            first.duration_us >= 2000 && first.waited_us == 0,
            "{first:?}"
        );
        sleep();
        let second = sampler.lap(&counters).expect("a slow turn");
        assert!(second.duration_us >= 2000, "{second:?}");
        assert_eq!(second.waited_us, first.duration_us);
        sleep();
        sampler.begin(&counters);
        sleep();
        assert_eq!(sampler.lap(&counters).map(|lap| lap.waited_us), Some(0));
    }
}
