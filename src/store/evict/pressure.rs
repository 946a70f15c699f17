//! The *pressure* that an item has survived since its last use, in bytes.
//!
//! It is the memory of the items that have been used since then, plus what the store has evicted meanwhile.
//!
//! Page balancing weighs the pressure by the item's size. Ticks would not do, because they also pass while nothing
//! competes for the memory. After a quiet night, or a job that rereads, overwrites or expires items, all small items
//! would look as stale as large ones.

use crate::item::tick::Tick;

/// Thinning makes the evictions since a tick wrong by at most their amount divided by this. There are fewer than 2,000
/// marks.
const PRECISION: u64 = 32;

/// The items are divided into this many equal parts by their last use.
pub(super) const PART_COUNT: usize = 64;

#[derive(Clone, Copy, Debug)]
struct Mark {
    tick: Tick,
    /// The bytes that had been evicted by then.
    evicted: u64,
}

/// The pressures as of a measurement of the horizon.
#[derive(Debug, Default)]
pub(super) struct Pressures {
    /// One for each measurement. They are thinned out as they age, and evictions are taken to be even between them.
    marks: Vec<Mark>,
    /// The latest use in each part of the items, from the most recent part.
    part_starts: Vec<Tick>,
    part_size: u64,
}

impl Pressures {
    /// The pressures in a later tick, by which the store has evicted this many bytes in all.
    pub(super) fn renewed(
        &self,
        tick: Tick,
        evicted: u64,
        part_starts: Vec<Tick>,
        part_size: u64,
    ) -> Self {
        let mut marks: Vec<Mark> = Vec::with_capacity(self.marks.len() + 1);
        for mark in self.marks.iter().copied().chain([Mark { tick, evicted }]) {
            if let [.., kept, _] = marks[..]
                && mark.evicted - kept.evicted <= (evicted - mark.evicted) / PRECISION
            {
                marks.pop();
            }
            marks.push(mark);
        }
        Self {
            marks,
            part_starts,
            part_size,
        }
    }

    /// The pressure of an item that was last used in this tick. It is never zero, which would cancel the weight of the
    /// item's size.
    pub(super) fn since(&self, last_use: Tick) -> f64 {
        let later_parts = self.part_starts.partition_point(|start| *start > last_use);
        let used_later = (later_parts as u64 * self.part_size).max(1);
        used_later as f64 + self.evicted_since(last_use)
    }

    fn evicted_since(&self, tick: Tick) -> f64 {
        let next = self.marks.partition_point(|mark| mark.tick < tick);
        let (before, after) = self.marks.split_at(next);
        let (Some(to), Some(last)) = (after.first(), after.last()) else {
            return 0.0;
        };
        let from = before.last().unwrap_or(to);
        let ticks = to.tick.since(from.tick).0.max(1);
        let share = f64::from(to.tick.since(tick).0) / f64::from(ticks);
        (last.evicted - to.evicted) as f64 + share * (to.evicted - from.evicted) as f64
    }
}

#[cfg(test)]
mod tests {
    use larder_base::util::random::Random;

    use super::*;

    #[test]
    fn evictions_are_precise_however_unevenly_the_ticks_pass() {
        let mut pressures = Pressures::default();
        let mut random = Random::new(1);
        let mut seen = Vec::new();
        let (mut tick, mut evicted) = (0, 0);
        for _ in 0..20_000 {
            tick += if random.below(500) == 0 { 40_000 } else { 1 };
            evicted += random.below(2) * 1000;
            pressures = pressures.renewed(Tick(tick), evicted, Vec::new(), 0);
            seen.push((Tick(tick), evicted));
        }
        assert!(pressures.marks.len() < 500);
        for (tick, evicted_then) in seen {
            let exact = (evicted - evicted_then) as f64;
            assert!((pressures.evicted_since(tick) - exact).abs() <= exact / PRECISION as f64);
        }
    }
}
