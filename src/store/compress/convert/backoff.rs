//! Backoff for large values that do not shrink, such as those that clients have compressed themselves.
//!
//! A failed attempt costs several times as much as storing the value. So the longer a kind of value has not shrunk, the
//! fewer of its values are tried.

use crate::item::ItemHeader;

const KIND_BITS: u32 = 5;

/// After a failure, this fraction of the values since the last success is skipped, but at most `SKIPPED_MAX`.
const SKIPPED_SHARE: u32 = 16;
const SKIPPED_MAX: u32 = 1024;

/// Bytes of a value that are examined to tell text from binary data.
const EXAMINED_SIZE: usize = 32;

/// Values that are likely to shrink alike. Clients set a flag on the values that they compress, and serialized images
/// differ from other objects in being mostly binary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ValueKind(usize);

impl ValueKind {
    pub(crate) fn of(header: &ItemHeader, chunk: &[u8]) -> Self {
        let examined = header.inline_value(chunk).last_chunk::<EXAMINED_SIZE>();
        let high_bytes = examined.map_or(0, |bytes| bytes.iter().map(|byte| byte >> 7).sum());
        let is_binary = usize::from(high_bytes) > EXAMINED_SIZE / 4;
        let flags = header.client_flags(chunk).wrapping_mul(0x9E37_79B9) >> (u32::BITS - KIND_BITS);
        Self(flags as usize ^ usize::from(is_binary))
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    /// Values seen since one last shrank.
    length: u32,
    to_skip: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Backoff([Streak; 1 << KIND_BITS]);

impl Backoff {
    /// Counts a value, and returns whether to try it.
    pub(crate) fn admit(&mut self, kind: ValueKind) -> bool {
        let streak = &mut self.0[kind.0];
        streak.length = streak.length.saturating_add(1);
        let is_admitted = streak.to_skip == 0;
        streak.to_skip = streak.to_skip.saturating_sub(1);
        is_admitted
    }

    pub(crate) fn record_success(&mut self, kind: ValueKind) {
        self.0[kind.0] = Streak::default();
    }

    pub(crate) fn record_failure(&mut self, kind: ValueKind) {
        let streak = &mut self.0[kind.0];
        streak.to_skip = (streak.length / SKIPPED_SHARE).min(SKIPPED_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of these values that are tried.
    fn attempts(backoff: &mut Backoff, count: u32, shrinks: impl Fn(u32) -> bool) -> u32 {
        let kind = ValueKind(3);
        let mut attempts = 0;
        for number in 0..count {
            if backoff.admit(kind) {
                attempts += 1;
                match shrinks(number) {
                    true => backoff.record_success(kind),
                    false => backoff.record_failure(kind),
                }
            }
        }
        attempts
    }

    #[test]
    fn only_a_long_run_of_failures_skips_values_and_a_success_ends_it() {
        let mut backoff = Backoff::default();
        assert_eq!(attempts(&mut backoff, 1000, |at| at % 10 == 0), 1000);
        assert!(attempts(&mut backoff, 100_000, |_| false) < 250);
        assert!(backoff.admit(ValueKind(4)));
        assert!(attempts(&mut backoff, 5000, |_| true) >= 5000 - SKIPPED_MAX);
    }
}
