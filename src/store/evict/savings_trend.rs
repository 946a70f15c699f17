//! Decides whether compressed items are weighed by their stored or their uncompressed size when pages are balanced.
//!
//! Under a steady workload the stored size gives the most hits per byte: an item that has shrunk to a third stays three
//! times as long. When new values stop shrinking, however, the old compressed items would keep that advantage although
//! clients have moved on, and new items would be evicted sooner than without compression. So while the savings of
//! compression are falling, items are weighed by their uncompressed size, and leave in the same order as if compression
//! were off. The table in `mod.rs` says what that is worth.

/// The savings count as falling while they are below this fraction of their recent peak.
const FALLING_RATIO: f64 = 0.95;

/// The fraction by which the peak decays while the shard evicts as many items as it holds. Measuring the decay in
/// evictions makes the rule independent of how fast the cache turns over.
const PEAK_DECAY: f64 = 0.25;

/// Which size of a compressed item counts against it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum SizeBasis {
    #[default]
    Stored,
    Uncompressed,
}

/// A measurement of one shard.
#[derive(Clone, Copy, Debug)]
pub(super) struct SavingsSample {
    /// Bytes saved by compression.
    pub(super) saved: u64,
    /// Bytes of the pages that hold small values. If large values counted, their growth would look like falling
    /// savings, and would take still more pages from the compressed items.
    pub(super) memory: u64,
    pub(super) items: u64,
    /// Evictions since startup or the last stats reset.
    pub(super) evicted: u64,
}

#[derive(Debug, Default)]
pub(super) struct SavingsTrend {
    /// The recent maximum of the bytes saved per byte of memory.
    peak: f64,
    /// [`SavingsSample::evicted`] of the previous sample.
    evicted: u64,
    basis: SizeBasis,
}

impl SavingsTrend {
    pub(super) fn update(&mut self, sample: SavingsSample) {
        let evicted = sample.evicted.saturating_sub(self.evicted);
        self.evicted = sample.evicted;
        let turnover = (evicted as f64 / sample.items.max(1) as f64).min(1.0);
        let savings = sample.saved as f64 / sample.memory.max(1) as f64;
        self.peak = savings.max(self.peak * (1.0 - PEAK_DECAY * turnover));
        self.basis = if sample.saved > 0 && savings < self.peak * FALLING_RATIO {
            SizeBasis::Uncompressed
        } else {
            SizeBasis::Stored
        };
    }

    pub(super) fn basis(&self) -> SizeBasis {
        self.basis
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_uncompressed_size_counts_only_until_the_savings_settle() {
        let mut trend = SavingsTrend::default();
        for (saved, evicted, basis) in [
            (2000, 0, SizeBasis::Stored),
            (1950, 0, SizeBasis::Stored),
            (1200, 40, SizeBasis::Uncompressed),
            // Time alone does not lower the peak.
            (1200, 40, SizeBasis::Uncompressed),
            (1200, 140, SizeBasis::Uncompressed),
            (1200, 240, SizeBasis::Stored),
        ] {
            trend.update(SavingsSample {
                saved,
                memory: 1000,
                items: 100,
                evicted,
            });
            assert_eq!(trend.basis(), basis, "{saved} {evicted}");
        }
    }
}
