//! The *pressure* that an item has survived: the bytes that clients have added to the store since the item's last use.
//!
//! Page balancing weighs this by the item's size. Ticks would not do, because they also pass while nothing competes for
//! the memory. After a quiet night, or a job that rereads or overwrites items, all small items would look as stale as
//! large ones.
//!
//! Writes need not count anything for this: whatever was added is in the store, or has been evicted or has expired.

use crate::item::tick::Tick;

/// Thinning makes a pressure wrong by at most its own value divided by this. The log has fewer than 2,000 marks.
const PRECISION: u64 = 32;

#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    tick: Tick,
    /// The bytes that had been added by then.
    added: u64,
}

/// Has a mark for each measurement of the horizon. Marks are thinned out as they age, and items are taken to have
/// arrived evenly between them.
#[derive(Debug, Default)]
pub(super) struct PressureLog(Vec<Mark>);

impl PressureLog {
    /// This log with another mark. Deletions can lower `added`, which takes back no pressure.
    pub(super) fn extended(&self, tick: Tick, added: u64) -> Self {
        let added = added.max(self.added());
        let mut marks: Vec<Mark> = Vec::with_capacity(self.0.len() + 1);
        for mark in self.0.iter().copied().chain([Mark { tick, added }]) {
            if let [.., kept, _] = marks[..]
                && mark.added - kept.added <= (added - mark.added) / PRECISION
            {
                marks.pop();
            }
            marks.push(mark);
        }
        Self(marks)
    }

    fn added(&self) -> u64 {
        self.0.last().map_or(0, |mark| mark.added)
    }

    /// The pressure of an item that was last used in this tick.
    pub(super) fn since(&self, last_use: Tick) -> f64 {
        let next = self.0.partition_point(|mark| mark.tick < last_use);
        let (before, [to, ..]) = self.0.split_at(next) else {
            return 0.0;
        };
        let from = before.last().copied().unwrap_or_default();
        let ticks = to.tick.since(from.tick).0.max(1);
        let share = f64::from(to.tick.since(last_use).0.min(ticks)) / f64::from(ticks);
        (self.added() - to.added) as f64 + share * (to.added - from.added) as f64
    }
}

#[cfg(test)]
mod tests {
    use larder_base::util::random::Random;

    use super::*;

    #[test]
    fn a_pressure_is_precise_however_unevenly_the_ticks_pass() {
        let mut log = PressureLog::default();
        let mut random = Random::new(1);
        let mut seen = Vec::new();
        let (mut tick, mut added) = (0, 0);
        for _ in 0..20_000 {
            tick += if random.below(500) == 0 { 40_000 } else { 1 };
            added += random.below(2) * 1000;
            log = log.extended(Tick(tick), added);
            seen.push((Tick(tick), added));
        }
        assert!(log.0.len() < 500);
        for (tick, added_then) in seen {
            let exact = (added - added_then) as f64;
            assert!((log.since(tick) - exact).abs() <= exact / PRECISION as f64);
        }
    }
}
