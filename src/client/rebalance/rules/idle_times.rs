//! A histogram of item sizes by idle time, used to decide which items to migrate to a node that is nearly full.
//!
//! A migrated item makes a full target evict other items. That is only worthwhile if the evicted items
//! have been idle for longer than the migrated one.

/// The number of buckets per doubling of the idle time.
const BUCKETS_PER_DOUBLING: usize = 8;

/// The number of histogram buckets, which covers idle times of up to 136 years.
const BUCKET_COUNT: usize = 8 * 32;

pub(crate) struct IdleTimes(Vec<f64>);

/// The idle time from which items are too cold to be worth migrating, as the index of a histogram bucket.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct IdleLimit(usize);

impl Default for IdleTimes {
    fn default() -> Self {
        Self(vec![0.0; BUCKET_COUNT])
    }
}

impl Default for IdleLimit {
    /// No limit: all items are migrated, however long they have been idle.
    fn default() -> Self {
        Self(BUCKET_COUNT)
    }
}

impl IdleTimes {
    pub(crate) fn add(&mut self, idle_s: u64, size: u64) {
        self.0[bucket(idle_s)] += size as f64;
    }

    /// Adds the items of another histogram, with their sizes multiplied by `weight`.
    pub(crate) fn add_weighted(&mut self, other: &Self, weight: f64) {
        for (sum, size) in self.0.iter_mut().zip(&other.0) {
            *sum += size * weight;
        }
    }

    /// Computes the idle time from which `incoming` items are no longer migrated to a node. `self` describes the items
    /// that the node already has, and `free` is its free memory in bytes.
    pub(crate) fn limit(&self, incoming: &Self, free: u64) -> IdleLimit {
        let fits = |limit: &usize| {
            let colder: f64 = self.0[*limit..].iter().sum();
            incoming.0[..*limit].iter().sum::<f64>() <= free as f64 + colder
        };
        IdleLimit((0..=BUCKET_COUNT).rev().find(fits).unwrap_or(0))
    }
}

impl IdleLimit {
    pub(crate) fn allows(self, idle_s: u64) -> bool {
        bucket(idle_s) < self.0
    }
}

fn bucket(idle_s: u64) -> usize {
    let idle_s = u32::try_from(idle_s).unwrap_or(u32::MAX) as usize;
    if idle_s < BUCKETS_PER_DOUBLING {
        return idle_s;
    }
    let doublings = (idle_s.ilog2() - BUCKETS_PER_DOUBLING.ilog2()) as usize;
    // The most significant bits after the leading one select the bucket within this doubling.
    let step = (idle_s >> doublings) - BUCKETS_PER_DOUBLING;
    (doublings + 1) * BUCKETS_PER_DOUBLING + step
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longer_times_are_in_higher_buckets() {
        let mut last = 0;
        for idle_s in 0..100_000 {
            let next = bucket(idle_s);
            assert!(next == last || next == last + 1, "{idle_s}");
            last = next;
        }
        assert!(bucket(u64::MAX) < BUCKET_COUNT);
    }

    #[test]
    fn migrated_items_evict_only_items_that_are_idle_for_longer() {
        let mut own = IdleTimes::default();
        let mut incoming = IdleTimes::default();
        own.add(10, 50);
        own.add(1000, 50);
        for idle_s in [0, 100, 10_000] {
            incoming.add(idle_s, 40);
        }
        let allowed = |free| {
            let limit = own.limit(&incoming, free);
            [0, 100, 10_000].map(|idle_s| limit.allows(idle_s))
        };
        assert_eq!(allowed(0), [true, false, false]);
        assert_eq!(allowed(29), [true, false, false]);
        assert_eq!(allowed(30), [true, true, false]);
        assert_eq!(allowed(119), [true, true, false]);
        assert_eq!(allowed(120), [true, true, true]);
    }

    #[test]
    fn an_empty_node_takes_what_fits() {
        let mut incoming = IdleTimes::default();
        incoming.add(5, 100);
        let own = IdleTimes::default();
        assert_eq!(own.limit(&incoming, 100), IdleLimit::default());
        assert!(!own.limit(&incoming, 99).allows(5));
    }
}
