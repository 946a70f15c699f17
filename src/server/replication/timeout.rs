//! The adaptive timeout for batches.
//!
//! A short timeout detects a hung peer quickly, but a large batch on a slow link would exceed it on every retry. The
//! timeout therefore doubles when a batch times out, and halves once the link has been fast for a while. A hung peer
//! doubles it only once, because no further batch is sent until a handshake has succeeded.

use std::time::{Duration, Instant};

const TIMEOUT_MIN: Duration = Duration::from_secs(1);

const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// How long all exchanges must be fast before the timeout is halved. This is a time rather than a count, because empty
/// batches succeed quickly between the retries of a large one.
const FAST_PERIOD: Duration = Duration::from_secs(10);

pub(super) struct BatchTimeout {
    current: Duration,
    /// When the timeout last changed, or an exchange last needed more than a quarter of it.
    fast_since: Instant,
}

impl BatchTimeout {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            current: TIMEOUT_MIN,
            fast_since: now,
        }
    }

    pub(super) const fn get(&self) -> Duration {
        self.current
    }

    pub(super) fn record_timeout(&mut self, now: Instant) {
        self.current = (self.current * 2).min(TIMEOUT_MAX);
        self.fast_since = now;
    }

    pub(super) fn record_success(&mut self, took: Duration, now: Instant) {
        if took > self.current / 4 {
            self.fast_since = now;
        } else if now.saturating_duration_since(self.fast_since) >= FAST_PERIOD {
            self.current = (self.current / 2).max(TIMEOUT_MIN);
            self.fast_since = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_lengthen_it_up_to_a_limit() {
        let now = Instant::now();
        let mut timeout = BatchTimeout::new(now);
        let seconds = [(); 6].map(|()| {
            timeout.record_timeout(now);
            // An empty batch succeeds before each retry.
            timeout.record_success(Duration::ZERO, now);
            timeout.get().as_secs()
        });
        assert_eq!(seconds, [2, 4, 8, 16, 30, 30]);
    }

    #[test]
    fn only_a_period_of_fast_exchanges_shortens_it() {
        let mut now = Instant::now();
        let mut timeout = BatchTimeout::new(now);
        timeout.record_timeout(now);
        timeout.record_timeout(now);
        let seconds = [3000, 1500, 10, 10, 10].map(|took_ms| {
            now += FAST_PERIOD;
            timeout.record_success(Duration::from_millis(took_ms), now);
            timeout.get().as_secs()
        });
        assert_eq!(seconds, [4, 4, 2, 1, 1]);
    }
}
