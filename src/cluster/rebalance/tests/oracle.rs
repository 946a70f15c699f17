//! One plain cache that executes every acknowledged request. It knows nothing about shares.
//!
//! A read may find what this cache has held within the permitted lag. A write must have found its current value.

use std::time::Duration;

use super::world::{KEY_COUNT, LIMITS};

/// Expiry times are whole seconds, and each of two migrations may round them again.
const EARLY_EXPIRY: Duration = Duration::from_millis(3400);
const LATE_EXPIRY: Duration = Duration::from_millis(2400);

#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) value: u64,
    pub(super) expires_at: Option<Duration>,
    pub(super) written_at: Duration,
    /// A flush that was in progress may have taken it.
    pub(super) may_be_flushed: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Verdict {
    Right,
    Miss,
    Wrong,
}

#[derive(Default)]
pub(super) struct Oracle {
    pub(super) current: [Option<Entry>; KEY_COUNT],
    /// The earlier states of each key, each with the time at which it ended.
    past: [Vec<(Duration, Option<Entry>)>; KEY_COUNT],
}

fn explains(entry: Option<Entry>, found: Option<u64>, now: Duration) -> bool {
    match (entry, found) {
        (None, found) => found.is_none(),
        (Some(entry), None) => {
            entry.may_be_flushed || entry.expires_at.is_some_and(|at| now + EARLY_EXPIRY >= at)
        }
        (Some(entry), Some(value)) => {
            value == entry.value && entry.expires_at.is_none_or(|at| now < at + LATE_EXPIRY)
        }
    }
}

impl Oracle {
    pub(super) fn judge(
        &self,
        key: usize,
        found: Option<u64>,
        is_read: bool,
        now: Duration,
    ) -> Verdict {
        let recent = self.past[key].iter().rev();
        let mut recent = recent.take_while(|(end, _)| is_read && *end + LIMITS.lag >= now);
        if explains(self.current[key], found, now)
            || recent.any(|(_, it)| explains(*it, found, now))
        {
            Verdict::Right
        } else if found.is_none() {
            Verdict::Miss
        } else {
            Verdict::Wrong
        }
    }

    pub(super) fn write(&mut self, key: usize, entry: Option<Entry>, now: Duration) {
        let old = std::mem::replace(&mut self.current[key], entry);
        self.past[key].push((now, old));
    }
}
