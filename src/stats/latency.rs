//! Latency histograms of commands, one set for each worker.
//!
//! ```text
//! lower bound, in 0.25 us     0 1 2 .. 7 | 8 10 12 14 | 16 20 24 28 | 32 ...
//! bucket index                0 1 2 .. 7 | 8  9 10 11 | 12 ..       four for each doubling
//! ```
//!
//! A bucket's width is at most a quarter of its lower bound, and 100 buckets reach 17 seconds. The server decides which
//! event loop iterations are measured (`latency_sampler`); nothing here reads a clock.

use super::{Counter, Counters};
use crate::util::named_enum::named_enum;

pub const BUCKET_COUNT: usize = 100;

/// Number of times that the latency doubles between one microsecond and the upper end of the histogram.
pub const DOUBLING_COUNT: u32 = 24;

const _: () = assert!(
    bucket_of(250 << (DOUBLING_COUNT + 1)) == BUCKET_COUNT - 4,
    "the last doubling has its four buckets"
);

named_enum! {
    /// `cas` counts as `set`; `gat` counts as `get` and `touch`.
    pub enum LatencyCommand {
        Get = "get",
        Set = "set",
        Delete = "delete",
        Incr = "incr",
        Decr = "decr",
        Touch = "touch",
    }
}

impl LatencyCommand {
    fn served(self, counters: &Counters) -> u64 {
        match self {
            Self::Get => counters.cmd_get.get(),
            Self::Set => counters.cmd_set.get(),
            Self::Delete => counters.delete_hits.get() + counters.delete_misses.get(),
            Self::Incr => counters.incr_hits.get() + counters.incr_misses.get(),
            Self::Decr => counters.decr_hits.get() + counters.decr_misses.get(),
            Self::Touch => counters.cmd_touch.get(),
        }
    }
}

/// Commands served by a worker so far, by type.
#[derive(Clone, Copy, Debug, Default)]
pub struct Served([u64; LatencyCommand::ALL.len()]);

impl Served {
    pub fn now(counters: &Counters) -> Self {
        Self(LatencyCommand::ALL.map(|command| command.served(counters)))
    }
}

const fn bucket_of(ns: u64) -> usize {
    let quarters = ns / 250;
    if quarters < 8 {
        return quarters as usize;
    }
    let doubling = quarters.ilog2();
    let quarter = (quarters >> (doubling - 2)) & 3;
    let bucket = 8 + (doubling as usize - 3) * 4 + quarter as usize;
    if bucket < BUCKET_COUNT {
        bucket
    } else {
        BUCKET_COUNT - 1
    }
}

/// The exclusive upper bound of a bucket.
fn upper_bound_ns(bucket: usize) -> u64 {
    let next = bucket as u64 + 1;
    let quarters = match next {
        0..=8 => next,
        _ => {
            let doubling = (next - 8) / 4 + 3;
            (4 + (next - 8) % 4) << (doubling - 2)
        }
    };
    quarters * 250
}

/// Latency histogram of one command. `T` is [`Counter`] for a single worker, and `u64` for the sum over workers.
#[derive(Clone, Debug)]
pub struct Histogram<T> {
    buckets: [T; BUCKET_COUNT],
    pub sum_ns: T,
}

impl<T: Default> Default for Histogram<T> {
    fn default() -> Self {
        Self {
            buckets: std::array::from_fn(|_| T::default()),
            sum_ns: T::default(),
        }
    }
}

#[derive(Debug, Default)]
pub struct Latency([Histogram<Counter>; LatencyCommand::ALL.len()]);

impl Latency {
    /// Records a latency of `ns` for each command served since the counts `before` were taken, and returns the current
    /// counts. Only the owning thread may call this.
    pub fn record(&self, counters: &Counters, before: Served, ns: u64) -> Served {
        let now = Served::now(counters);
        for ((histogram, now), before) in self.0.iter().zip(now.0).zip(before.0) {
            // Counters may have been reset in between.
            let count = now.saturating_sub(before);
            if count > 0 {
                histogram.buckets[bucket_of(ns)].add(count);
                histogram.sum_ns.add(ns.saturating_mul(count));
            }
        }
        now
    }

    pub(super) fn add_to(&self, totals: &mut LatencyTotals) {
        for (histogram, total) in self.0.iter().zip(&mut totals.0) {
            for (counter, total) in histogram.buckets.iter().zip(&mut total.buckets) {
                *total = total.wrapping_add(counter.get());
            }
            total.sum_ns = total.sum_ns.wrapping_add(histogram.sum_ns.get());
        }
    }

    pub(super) fn reset(&self) {
        for histogram in &self.0 {
            for counter in &histogram.buckets {
                counter.clear();
            }
            histogram.sum_ns.clear();
        }
    }
}

/// Sum over workers.
#[derive(Clone, Debug, Default)]
pub struct LatencyTotals([Histogram<u64>; LatencyCommand::ALL.len()]);

impl LatencyTotals {
    pub fn of(&self, command: LatencyCommand) -> &Histogram<u64> {
        &self.0[command as usize]
    }

    pub fn commands(&self) -> impl Iterator<Item = (LatencyCommand, &Histogram<u64>)> {
        LatencyCommand::ALL.into_iter().zip(&self.0)
    }
}

impl Histogram<u64> {
    /// The histogram of the commands since `before`. Saturates, because `stats reset` may have cleared the counts.
    pub(crate) fn since(&self, before: &Self) -> Self {
        let buckets = |index: usize| self.buckets[index].saturating_sub(before.buckets[index]);
        Self {
            buckets: std::array::from_fn(buckets),
            sum_ns: self.sum_ns.saturating_sub(before.sum_ns),
        }
    }

    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Number of commands that took less than `2^doublings` microseconds. If `doublings` is [`DOUBLING_COUNT`] or more,
    /// counts all commands.
    pub fn below(&self, doublings: u32) -> u64 {
        let end = 4 * (doublings as usize + 1);
        let end = if doublings < DOUBLING_COUNT {
            end
        } else {
            BUCKET_COUNT
        };
        self.buckets.iter().take(end).sum()
    }

    /// Upper bound of the bucket that holds this quantile, which overestimates it by at most 25%. Returns `None` if
    /// there are no samples.
    pub fn quantile_ns(&self, thousandths: u64) -> Option<u64> {
        let count = self.count();
        if count == 0 {
            return None;
        }
        let rank = (count * thousandths).div_ceil(1000).max(1);
        let mut seen = 0;
        let bucket = self.buckets.iter().position(|&in_bucket| {
            seen += in_bucket;
            seen >= rank
        });
        bucket.map(upper_bound_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous_and_narrow() {
        let mut begin = 0;
        for bucket in 0..BUCKET_COUNT {
            let end = upper_bound_ns(bucket);
            assert!(end > begin);
            assert_eq!((bucket_of(begin), bucket_of(end - 1)), (bucket, bucket));
            assert!(
                bucket < 4 || (end - begin) * 4 <= begin,
                "{bucket}: {begin} to {end}"
            );
            begin = end;
        }
        assert_eq!(bucket_of(u64::MAX), BUCKET_COUNT - 1);
        assert!(begin > 16_000_000_000, "{begin}");
    }

    #[test]
    fn commands_since_the_last_record_are_counted_and_quantiles_found() {
        let counters = Counters::default();
        let mut served = Served::now(&counters);
        for (gets, ns) in [(98, 9_900), (1, 99_000), (1, 990_000)] {
            counters.cmd_get.add(gets);
            served = counters.latency.record(&counters, served, ns);
        }
        counters.delete_misses.add(1);
        counters
            .latency
            .record(&counters, served, 5_000_000_000_000);
        let mut totals = LatencyTotals::default();
        counters.latency.add_to(&mut totals);
        let of = |command: LatencyCommand| {
            let mut all = totals.commands();
            all.find(|(other, _)| *other == command).unwrap().1.clone()
        };
        let get = of(LatencyCommand::Get);
        assert_eq!(get.count(), 100);
        assert_eq!(get.sum_ns, 98 * 9_900 + 99_000 + 990_000);
        assert_eq!((get.below(3), get.below(4), get.below(30)), (0, 98, 100));
        let within = |thousandths, ns: u64| {
            let found = get.quantile_ns(thousandths).unwrap();
            assert!(
                found >= ns && found <= ns + ns / 4,
                "{thousandths}: {found}"
            );
        };
        within(0, 9_900);
        within(500, 9_900);
        within(990, 99_000);
        within(999, 990_000);
        within(1000, 990_000);
        let delete = of(LatencyCommand::Delete);
        assert_eq!(
            (delete.below(23), delete.below(24), delete.count()),
            (0, 1, 1)
        );
        assert_eq!(of(LatencyCommand::Set).quantile_ns(500), None);
    }
}
