//! The timeout of a wait for resyncs, whose duration depends on how much the cache holds.

use std::time::Duration;

/// Progress extends a timeout to at most this multiple, because an overloaded node may resync forever. Compression lets
/// a cache hold about nine times its limit.
const EXTENSION_FACTOR: u32 = 10;

/// A timeout that starts again whenever a counter changes.
#[derive(Debug)]
pub struct SyncTimeout {
    timeout: Duration,
    progress: Option<u64>,
    progressed_at: Duration,
}

impl SyncTimeout {
    pub const fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            progress: None,
            progressed_at: Duration::ZERO,
        }
    }

    /// `waited` is the time since the wait began, and `progress` the current value of the counter.
    pub fn poll_expired(&mut self, waited: Duration, progress: u64) -> bool {
        if self
            .progress
            .replace(progress)
            .is_some_and(|last| last != progress)
        {
            self.progressed_at = waited;
        }
        waited >= (self.progressed_at + self.timeout).min(self.timeout * EXTENSION_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_extends_it_up_to_a_limit() {
        let expiry_s = |stalls_at_s: u64| {
            let mut timeout = SyncTimeout::new(Duration::from_mins(1));
            (1..).find(|&now| timeout.poll_expired(Duration::from_secs(now), now.min(stalls_at_s)))
        };
        assert_eq!([0, 200, u64::MAX].map(expiry_s), [60, 260, 600].map(Some));
    }
}
