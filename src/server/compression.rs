//! Compression threads: compress cold items while memory is short. The first one also trains the dictionaries.
//!
//! Each thread has its own share of the shards, and sleeps until the maintenance thread finds work in one of them.
//! Maintenance never waits for these threads, so expiry and page balancing keep their pace when compression is behind.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use rustix::time::{ClockId, clock_gettime};

use super::threads::spawn;
use crate::session::Shared;
use crate::start_error::StartError;
use crate::store::{ShardShare, Store};

/// While compression is behind, it may use one core for this many workers. Working harder would make a stream of new
/// keys that are never read cost more CPU time than in memcached.
const WORKERS_PER_CORE: usize = 8;

/// A thread pauses after each step for at least as long as the step took, so it can spend the budget of this many
/// workers.
const WORKERS_PER_THREAD: usize = WORKERS_PER_CORE / 2;

/// Shortest pause between two steps, so that waiting workers can take the shard lock.
const PAUSE_MIN: Duration = Duration::from_micros(50);

/// Longest pause between two steps while there is work.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// The means to wake the compression threads. They exit when it is dropped.
pub(super) struct CompressionThreads {
    wakers: Vec<(ShardShare, Sender<()>)>,
}

impl CompressionThreads {
    /// Starts the threads, and adds them to `threads`.
    pub(super) fn start(
        shared: &Arc<Shared>,
        threads: &mut Vec<JoinHandle<()>>,
    ) -> Result<Self, StartError> {
        let plan = Plan::new(
            shared.start_config.store.workers,
            shared.store.shard_count(),
        );
        let mut wakers = Vec::new();
        for index in 0..plan.thread_count {
            // One pending wake-up is as good as many.
            let (waker, wake_ups) = crossbeam_channel::bounded(1);
            let thread = CompressionThread {
                shared: Arc::clone(shared),
                share: ShardShare::new(index, plan.thread_count),
                trains: index == 0,
                pause_factor: plan.pause_factor,
                wake_ups,
            };
            wakers.push((thread.share, waker));
            threads.push(spawn("larder-compress".to_owned(), || thread.run())?);
        }
        Ok(Self { wakers })
    }

    /// Wakes the threads whose shards may have items to compress.
    pub(super) fn wake_for_work(&self, store: &Store) {
        for (share, waker) in &self.wakers {
            if waker.is_empty() && store.has_compression_work(*share) {
                let _ = waker.try_send(());
            }
        }
    }

    /// Wakes the thread that trains dictionaries. Must be called once a second.
    pub(super) fn wake_trainer(&self) {
        if let Some((_, waker)) = self.wakers.first() {
            let _ = waker.try_send(());
        }
    }
}

/// How the CPU budget of compression is divided.
#[derive(Debug, PartialEq)]
struct Plan {
    thread_count: usize,
    /// While a thread is behind, it pauses this many times as long as it has worked.
    pause_factor: f64,
}

impl Plan {
    fn new(workers: usize, shard_count: usize) -> Self {
        let workers = workers.max(1);
        let thread_count = workers.div_ceil(WORKERS_PER_THREAD).min(shard_count);
        let core_share = workers as f64 / (WORKERS_PER_CORE * thread_count) as f64;
        Self {
            thread_count,
            pause_factor: (1.0 / core_share - 1.0).max(1.0),
        }
    }
}

struct CompressionThread {
    shared: Arc<Shared>,
    share: ShardShare,
    trains: bool,
    pause_factor: f64,
    wake_ups: Receiver<()>,
}

impl CompressionThread {
    fn run(mut self) {
        while self.wake_ups.recv().is_ok() && self.work().is_continue() {}
    }

    /// Works until nothing is left. Breaks if the thread must exit.
    fn work(&mut self) -> ControlFlow<()> {
        let store = &self.shared.store;
        loop {
            let began = cpu_time();
            let now = self.shared.clock.now();
            let is_training = self.trains && store.renew_dictionary(now).has_more();
            let training = cpu_time() - began;
            let is_behind = store.compress_share(&mut self.share, now).has_more();
            let compressing = cpu_time() - began - training;
            let factor = if is_behind { self.pause_factor } else { 1.0 };
            let pause = training + compressing.mul_f64(factor);
            std::thread::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX));
            if !is_training && !is_behind {
                return ControlFlow::Continue(());
            }
            if self
                .wake_ups
                .try_recv()
                .is_err_and(|error| error.is_disconnected())
            {
                return ControlFlow::Break(());
            }
        }
    }
}

/// The CPU time of this thread. Unlike elapsed time, it does not lengthen the pauses on a host that is busy.
fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::Plan;

    #[test]
    fn the_budget_is_an_eighth_of_a_core_per_worker() {
        for workers in [1, 2, 3, 4, 5, 8, 30, 64] {
            let plan = Plan::new(workers, 16 * workers);
            let cores = plan.thread_count as f64 / (1.0 + plan.pause_factor);
            assert!((cores - workers as f64 / 8.0).abs() < 1e-9, "{plan:?}");
        }
    }

    #[test]
    fn each_thread_has_a_shard_and_leaves_its_lock_free_half_of_the_time() {
        let expected = Plan {
            thread_count: 2,
            pause_factor: 1.0,
        };
        assert_eq!(Plan::new(64, 2), expected);
    }
}
