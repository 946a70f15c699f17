//! Compression threads: compress cold items while memory is short. The first one also trains the dictionaries.
//!
//! Each thread has its own share of the shards, and sleeps until the maintenance thread finds work in one of them.
//! Maintenance does not share their pauses, so a compression backlog does not throttle expiry or page balancing. While
//! maintenance frees expired items in bulk, the threads also leave it the cores and the shard locks.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TryRecvError};
use rustix::time::{ClockId, clock_gettime};

use super::threads::spawn;
use crate::session::Shared;
use crate::start_error::StartError;
use crate::store::{ShardShare, Store};

/// A thread uses at most half a core, so compression gets up to a quarter of a core per worker.
const WORKERS_PER_THREAD: usize = 2;

/// The time from the start of one step to the next, as a multiple of the CPU time of a step: normally, and while the
/// store frees expired items in bulk.
const PERIOD: u32 = 2;
const YIELDING_PERIOD: u32 = 32;

/// Shortest pause between two steps, so that waiting workers can take the shard lock.
const PAUSE_MIN: Duration = Duration::from_micros(50);

/// Pause after the work is done, in which new work accumulates. Every visit to a shard looks at all its chunk classes,
/// so many small batches would cost more than the compression itself.
const REST: Duration = Duration::from_millis(4);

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
        let workers = shared.start_config.store.workers.max(1);
        // With more workers than cores, further threads would only take the CPU from requests and maintenance.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let thread_count = workers
            .div_ceil(WORKERS_PER_THREAD)
            .min(cores)
            .min(shared.store.shard_count());
        let mut wakers = Vec::new();
        for index in 0..thread_count {
            // One pending wake-up is as good as many.
            let (waker, wake_ups) = crossbeam_channel::bounded(1);
            let thread = CompressionThread {
                shared: Arc::clone(shared),
                share: ShardShare::new(index, thread_count),
                trains: index == 0,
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

struct CompressionThread {
    shared: Arc<Shared>,
    share: ShardShare,
    trains: bool,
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
            let began = Instant::now();
            let cpu_before = cpu_time();
            let now = self.shared.clock.now();
            let is_training = self.trains && store.renew_dictionary(now).has_more();
            let is_behind = store.compress_share(&mut self.share, now).has_more();
            // Time in which the thread waited for a core or a lock counts toward its pause.
            let cost = cpu_time() - cpu_before;
            let pause = (PERIOD * cost).saturating_sub(began.elapsed());
            if !is_training && !is_behind {
                std::thread::sleep(pause.max(REST));
                return ControlFlow::Continue(());
            }
            std::thread::sleep(pause.max(PAUSE_MIN));
            self.check_for_exit()?;
            // At shutdown, maintenance exits without finishing, so the store may never stop freeing.
            while store.is_freeing_in_bulk() && began.elapsed() < YIELDING_PERIOD * cost {
                std::thread::sleep(REST);
                self.check_for_exit()?;
            }
        }
    }

    fn check_for_exit(&self) -> ControlFlow<()> {
        match self.wake_ups.try_recv() {
            Err(TryRecvError::Disconnected) => ControlFlow::Break(()),
            Ok(()) | Err(TryRecvError::Empty) => ControlFlow::Continue(()),
        }
    }
}

/// The CPU time that this thread has used.
fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
