//! Slow log: the most recent slow request batches of each worker, like Redis `SLOWLOG`.
//!
//! A request batch is the work of serving a connection once: the requests that could be read in one go, and their
//! replies. The worker decides which batches are slow; nothing here reads a clock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::limits::SLOW_TURN_COUNT;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SlowlogEntry {
    /// Sequence number across all workers, assigned by [`SlowLog::keep`].
    pub number: u64,
    /// When the batch finished.
    pub unix_s: i64,
    pub duration_us: u64,
    /// Time spent waiting while other connections were served in the same event loop iteration.
    pub waited_us: u64,
    /// The first command of the batch, which may have begun in an earlier one.
    pub command: &'static str,
    /// First key of that command. Empty if unknown.
    pub key: Box<[u8]>,
    pub requests: u64,
    pub bytes_read: u64,
    pub bytes_written: u64,
    /// Connection number, as in `stats conns`.
    pub client: u64,
    pub address: String,
    pub user: Option<Arc<str>>,
    pub worker: usize,
}

#[derive(Debug)]
pub struct SlowLog {
    rings: Vec<Mutex<VecDeque<Arc<SlowlogEntry>>>>,
    count: AtomicU64,
}

impl SlowLog {
    pub fn new(workers: usize) -> Self {
        Self {
            rings: (0..workers).map(|_| Mutex::default()).collect(),
            count: AtomicU64::new(0),
        }
    }

    /// Adds an entry. If the worker's log is full, drops its oldest entry.
    pub fn keep(&self, mut slow: SlowlogEntry) {
        let Some(ring) = self.rings.get(slow.worker) else {
            return;
        };
        slow.number = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        let mut ring = ring.lock();
        if ring.len() >= SLOW_TURN_COUNT {
            ring.pop_front();
        }
        ring.push_back(Arc::new(slow));
    }

    /// The last [`SLOW_TURN_COUNT`] entries of all workers, newest first.
    pub fn newest(&self) -> Vec<Arc<SlowlogEntry>> {
        let mut all: Vec<Arc<SlowlogEntry>> = Vec::new();
        for ring in &self.rings {
            all.extend(ring.lock().iter().cloned());
        }
        all.sort_unstable_by_key(|slow| std::cmp::Reverse(slow.number));
        all.truncate(SLOW_TURN_COUNT);
        all
    }

    /// Number of entries logged since startup or the last [`Self::clear`].
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub fn clear(&self) {
        for ring in &self.rings {
            ring.lock().clear();
        }
        self.count.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_entries_of_all_workers_are_returned_up_to_the_limit() {
        let log = SlowLog::new(2);
        let keep = |worker, duration_us| {
            log.keep(SlowlogEntry {
                worker,
                duration_us,
                ..SlowlogEntry::default()
            });
        };
        for duration_us in 0..3 * SLOW_TURN_COUNT as u64 {
            keep(0, duration_us);
        }
        keep(1, 7);
        keep(0, 8);
        // There is no such worker.
        keep(2, 9);
        let newest = log.newest();
        assert_eq!(newest.len(), SLOW_TURN_COUNT);
        let first: Vec<_> = newest.iter().take(3).collect();
        let seen = first.iter().map(|slow| (slow.worker, slow.duration_us));
        let before = 3 * SLOW_TURN_COUNT as u64 - 1;
        assert_eq!(seen.collect::<Vec<_>>(), [(0, 8), (1, 7), (0, before)]);
        assert_eq!(log.count(), before + 3);
        log.clear();
        assert!(log.newest().is_empty() && log.count() == 0);
    }
}
