//! Worker load: CPU time and requests of one worker in each of the last 60 seconds.
//!
//! The worker writes its running totals once a second while it is awake. A reader gets the load of a window by
//! subtracting the totals at its start from those at its end.

use std::sync::atomic::{AtomicU32, Ordering};

use super::Counter;

/// Length of the ring buffer in seconds: one minute, plus spare entries so that the worker does not overwrite one that
/// another thread is reading.
const SECOND_COUNT: u32 = 64;

pub const WINDOW_MAX_S: u32 = 60;

const _: () = assert!(WINDOW_MAX_S + 3 < SECOND_COUNT);

/// Running totals at one moment, or the difference between two moments.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct WorkerLoad {
    /// CPU time.
    pub cpu_us: u64,
    pub requests: u64,
}

#[derive(Debug, Default)]
struct Second {
    cpu_us: Counter,
    requests: Counter,
}

/// Ring buffer of a worker's running totals, with one entry per second of uptime.
#[derive(Debug)]
pub struct RecentLoad {
    seconds: [Second; SECOND_COUNT as usize],
    /// The first and last second recorded. Zero until something is recorded.
    first_s: AtomicU32,
    last_s: AtomicU32,
}

impl Default for RecentLoad {
    fn default() -> Self {
        Self {
            seconds: std::array::from_fn(|_| Second::default()),
            first_s: AtomicU32::new(0),
            last_s: AtomicU32::new(0),
        }
    }
}

impl RecentLoad {
    /// Records the totals at this second, and for seconds that the worker slept through. Only the
    /// owning thread may call this.
    pub fn note(&self, now_s: u32, work: WorkerLoad) {
        let last_s = self.last_s.load(Ordering::Relaxed);
        let begin_s = if last_s == 0 || last_s >= now_s {
            self.first_s.store(now_s, Ordering::Relaxed);
            now_s
        } else {
            (last_s + 1).max(now_s.saturating_sub(SECOND_COUNT - 1))
        };
        for second in begin_s..=now_s {
            let slot = self.slot(second);
            slot.cpu_us.set(work.cpu_us);
            slot.requests.set(work.requests);
        }
        self.last_s.store(now_s, Ordering::Relaxed);
    }

    fn slot(&self, second: u32) -> &Second {
        &self.seconds[(second % SECOND_COUNT) as usize]
    }

    fn at(&self, second: u32) -> WorkerLoad {
        let slot = self.slot(second);
        WorkerLoad {
            cpu_us: slot.cpu_us.get(),
            requests: slot.requests.get(),
        }
    }

    /// Totals since startup.
    pub fn total(&self) -> WorkerLoad {
        self.at(self.last_s.load(Ordering::Relaxed))
    }

    /// Returns the load in the last `window_s` seconds (at most [`WINDOW_MAX_S`]) and the actual length of the window,
    /// which is shorter if the worker started more recently.
    pub fn recent(&self, now_s: u32, window_s: u32) -> (WorkerLoad, u32) {
        let first_s = self.first_s.load(Ordering::Relaxed);
        let last_s = self.last_s.load(Ordering::Relaxed);
        let window_s = window_s.min(WINDOW_MAX_S);
        let begin_s = now_s.saturating_sub(window_s).max(first_s);
        let length_s = now_s.saturating_sub(begin_s);
        // If nothing was recorded during the window, the worker was idle.
        if last_s == 0 || begin_s >= last_s {
            return (WorkerLoad::default(), length_s);
        }
        let before = self.at(begin_s);
        let after = self.at(last_s);
        // Counters may have been reset in between.
        let work = WorkerLoad {
            cpu_us: after.cpu_us.saturating_sub(before.cpu_us),
            requests: after.requests.saturating_sub(before.requests),
        };
        (work, length_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn work(cpu_us: u64) -> WorkerLoad {
        WorkerLoad {
            cpu_us,
            requests: cpu_us / 10,
        }
    }

    #[test]
    fn recent_load_covers_only_the_window() {
        let load = RecentLoad::default();
        assert_eq!(load.recent(9, 10), (work(0), 9));
        for second in 2..200 {
            load.note(second, work(1000 * u64::from(second)));
        }
        assert_eq!(load.recent(199, 10), (work(10_000), 10));
        assert_eq!(load.recent(199, 60), (work(60_000), 60));
        assert_eq!(load.recent(199, 1000), (work(60_000), 60));
    }

    #[test]
    fn a_new_worker_has_a_shorter_window_and_an_idle_one_no_load() {
        let load = RecentLoad::default();
        load.note(100, work(50));
        load.note(103, work(350));
        assert_eq!(load.recent(103, 60), (work(300), 3));
        // The worker sleeps, and its earlier work soon leaves the window.
        assert_eq!(load.recent(108, 10), (work(300), 8));
        assert_eq!(load.recent(140, 10), (work(0), 10));
        // The worker wakes up. Work from before its sleep must not count as recent.
        load.note(500, work(400));
        load.note(501, work(900));
        assert_eq!(load.recent(501, 10), (work(500), 10));
    }

    #[test]
    fn a_clock_that_goes_back_restarts_the_history() {
        let load = RecentLoad::default();
        load.note(100, work(100));
        load.note(50, work(200));
        load.note(51, work(260));
        assert_eq!(load.recent(51, 10), (work(60), 1));
    }
}
