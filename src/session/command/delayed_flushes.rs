//! Runs delayed flushes, such as `flush_all 2`, with sub-second precision.
//!
//! On its own, the store would run a pending flush at the next full second. This module runs it before the first
//! request after the deadline, so a client that waits exactly for the delay never sees a flushed item.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

#[derive(Debug)]
pub struct DelayedFlushes {
    /// The earliest deadline, in nanoseconds of uptime, or [`u64::MAX`] if no flush is pending.
    first_ns: AtomicU64,
    pending: Mutex<Pending>,
}

/// `None` stands for all keys.
type Prefix = Option<Arc<[u8]>>;

/// The deadlines in nanoseconds of uptime, by prefix and in order.
#[derive(Debug, Default)]
struct Pending {
    by_prefix: HashMap<Prefix, u64>,
    in_order: BTreeSet<(u64, Prefix)>,
}

impl Pending {
    fn first_ns(&self) -> u64 {
        self.in_order.first().map_or(u64::MAX, |(at_ns, _)| *at_ns)
    }
}

impl Default for DelayedFlushes {
    fn default() -> Self {
        Self {
            first_ns: AtomicU64::new(u64::MAX),
            pending: Mutex::default(),
        }
    }
}

impl DelayedFlushes {
    #[inline]
    pub(in crate::session) fn is_empty(&self) -> bool {
        self.first_ns.load(Ordering::Relaxed) == u64::MAX
    }

    /// Replaces any pending flush of `prefix`. `at` is `None` if the new flush has no delay.
    pub(in crate::session) fn replace(&self, prefix: Option<&[u8]>, at: Option<Duration>) {
        if at.is_none() && self.is_empty() {
            return;
        }
        let mut pending = self.pending.lock();
        let prefix = prefix.map(Arc::from);
        if let Some(at_ns) = pending.by_prefix.remove(&prefix) {
            pending.in_order.remove(&(at_ns, prefix.clone()));
        }
        if let Some(at_ns) = at.map(nanoseconds) {
            pending.by_prefix.insert(prefix.clone(), at_ns);
            pending.in_order.insert((at_ns, prefix));
        }
        self.first_ns.store(pending.first_ns(), Ordering::Relaxed);
    }

    /// The uptime at which each pending flush is due. The empty prefix stands for all keys.
    pub(in crate::session) fn deadlines(&self) -> HashMap<Arc<[u8]>, Duration> {
        if self.is_empty() {
            return HashMap::new();
        }
        let pending = self.pending.lock();
        let deadline = |(prefix, at_ns): (&Prefix, &u64)| {
            (
                prefix.clone().unwrap_or_default(),
                Duration::from_nanos(*at_ns),
            )
        };
        pending.by_prefix.iter().map(deadline).collect()
    }

    /// Calls `flush` for each prefix that is due. Other workers block until those items are flushed.
    pub(in crate::session) fn run_due(&self, uptime: Duration, flush: impl Fn(Option<&[u8]>)) {
        let uptime_ns = nanoseconds(uptime);
        if self.first_ns.load(Ordering::Relaxed) > uptime_ns {
            return;
        }
        let mut pending = self.pending.lock();
        while pending.first_ns() <= uptime_ns
            && let Some((_, prefix)) = pending.in_order.pop_first()
        {
            pending.by_prefix.remove(&prefix);
            flush(prefix.as_deref());
        }
        self.first_ns.store(pending.first_ns(), Ordering::Relaxed);
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX - 1)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn each_prefix_is_flushed_once_at_its_last_deadline() {
        let flushes = DelayedFlushes::default();
        for (prefix, at_s) in [
            (b"a", Some(1)),
            (b"b", Some(2)),
            (b"c", Some(2)),
            (b"a", Some(3)),
            (b"c", None),
        ] {
            flushes.replace(Some(prefix), at_s.map(Duration::from_secs));
        }
        for (now_s, expected) in [(1, ""), (2, "b"), (2, ""), (9, "a")] {
            let flushed = RefCell::new(Vec::new());
            flushes.run_due(Duration::from_secs(now_s), |prefix| {
                flushed.borrow_mut().extend_from_slice(prefix.unwrap());
            });
            assert_eq!(flushed.into_inner(), expected.as_bytes(), "at {now_s} s");
        }
        assert!(flushes.is_empty());
    }
}
