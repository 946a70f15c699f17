//! Detects drift: the values that clients store have changed, and the current dictionary no longer suits them.
//!
//! A poor compression ratio does not prove drift, because the values may be incompressible. A *probe* therefore tries
//! out whether another dictionary would do better. It concatenates a few recent values into a makeshift dictionary, and
//! compresses other recent values with that one and with the current one. A suitable dictionary wins, because it was
//! trained on a much larger sample. A probe takes a small fraction of the time of a training, and runs only after
//! enough writes, so an idle store has none.
//!
//! **Invariant:** the makeshift dictionary never compresses a stored value. It contains whole values, which the sizes
//! of compressed items would leak (see `training.rs`).

use larder_base::time::Now;
use larder_base::uptime::Uptime;

use super::adoption::Adoption;
use super::sampling::{Population, SampleLimits};
use crate::Store;
use crate::compress::codec::lz4::Dictionary;

/// Minimum number of seconds between two probes.
const PROBE_INTERVAL_S: u32 = 2;

/// A probe is due after this many writes, or after writes to 1% of the items if that is more.
const PROBE_WRITES_MIN: u64 = 1000;

const PROBE_SAMPLE: SampleLimits = SampleLimits {
    count: 240,
    size: 96 << 10,
    steps: 400,
};

/// Minimum number of different values for a probe to be meaningful.
const PROBE_VALUES_MIN: usize = 24;

/// One in this many values of the sample goes into the makeshift dictionary. The others are compressed.
const TEXT_STRIDE: usize = 3;

/// Longest backoff while one probe after another reports drift, in seconds.
const BACKOFF_MAX_S: u32 = 600;

/// The backoff is reset once probes have been allowed for this many seconds without reporting drift.
const CALM_S: u32 = 60;

/// Schedules the probes.
#[derive(Debug, Default)]
pub(super) struct DriftDetector {
    /// The write counter of the first shard at the last probe.
    sequence: u64,
    /// Earliest time of the next probe.
    next_at: Uptime,
    /// The pause after the last report of drift. It doubles with each report, which bounds the CPU time and the slots
    /// that are spent on values that keep changing, or whose common text is too rare to enter a dictionary.
    backoff_s: u32,
    backoff_ends_at: Uptime,
}

impl DriftDetector {
    fn back_off(&mut self, now: Uptime) {
        if now.since_s(self.backoff_ends_at) >= CALM_S {
            self.backoff_s = 0;
        }
        self.backoff_s = (self.backoff_s * 2).clamp(PROBE_INTERVAL_S, BACKOFF_MAX_S);
        self.backoff_ends_at = now.plus_s(self.backoff_s);
        self.next_at = self.backoff_ends_at;
    }
}

impl Store {
    /// Runs a probe if one is due. Returns true if a new dictionary is likely to compress the recent values better.
    pub(super) fn detect_drift(
        &self,
        detector: &mut DriftDetector,
        random: &mut u64,
        now: Now,
    ) -> bool {
        if now.uptime() < detector.next_at
            || !self.compression.is_memory_short()
            || !self.uses_dictionaries()
        {
            return false;
        }
        // Keys are spread evenly, so the first shard stands for all of them.
        let shard = self.slots[0].inspect();
        let sequence = shard.items.sequence();
        let items = shard.items.index().len() as u64;
        drop(shard);
        let writes_min = (items / 100).max(PROBE_WRITES_MIN.div_ceil(self.slots.len() as u64));
        if sequence.abs_diff(detector.sequence) < writes_min {
            return false;
        }
        detector.sequence = sequence;
        detector.next_at = now.uptime().plus_s(PROBE_INTERVAL_S);
        let has_drifted = self.probe(random, now);
        if has_drifted {
            detector.back_off(now.uptime());
        }
        has_drifted
    }

    fn probe(&self, random: &mut u64, now: Now) -> bool {
        let mut values = self.sample_values(Population::Recent, PROBE_SAMPLE, random, now);
        // A value that is also in the makeshift dictionary would shrink to nothing.
        values.sort_unstable();
        values.dedup();
        if values.len() < PROBE_VALUES_MIN {
            return false;
        }
        let mut text = Vec::new();
        let mut trials = Vec::new();
        for (index, value) in values.into_iter().enumerate() {
            if index.is_multiple_of(TEXT_STRIDE) {
                text.extend(value);
            } else {
                trials.push(value);
            }
        }
        let current = self.compression.dictionary();
        let current = current.as_ref().map(|current| &current.dictionary);
        Adoption::Moderate.accepts(&Dictionary::new(text), current, &trials)
    }
}
