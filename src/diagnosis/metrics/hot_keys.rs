//! `stats hotkeys`: the most requested keys and prefixes of the last minute.

use super::table::{KeyName, Row, stats_table};

/// Minimum rate per second, of both misses and writes of one key, that indicates a stampede. A single client misses a
/// key only once before storing it.
const STAMPEDE_RATE_MIN: f64 = 2.0;

/// Minimum number of sampled misses and writes, to rule out sampling noise.
const STAMPEDE_SAMPLES_MIN: f64 = 5.0;

stats_table! {
    /// The statistics reference describes the fields. The hottest row comes first.
    struct HotKeyStats {
        sampled_one_in: u64,
        window_s: u64,
        samples: u64,
        keys: Vec<KeyTraffic> = "key:",
        prefixes: Vec<HotPrefix> = "prefix:",
        subtotal: Option<HotPrefix> = "subtotal:",
        is_subtotal: Option<bool> = "subtotal:subtotal",
    }

    struct KeyTraffic {
        key: KeyName,
        rates: HotRates = "",
    }

    struct HotPrefix {
        prefix: KeyName,
        delimiter: KeyName,
        is_remainder: Option<bool> = "remainder",
        rates: HotRates = "",
    }

    struct HotRates {
        requests_per_s: f64,
        share_percent: f64,
        hits_per_s: f64,
        misses_per_s: f64,
        writes_per_s: f64,
        deletes_per_s: f64,
        value_size_max: u64,
        samples: u64,
    }
}

impl Row for KeyTraffic {}
impl Row for HotPrefix {}

impl KeyTraffic {
    /// Outgoing bandwidth spent on the key's value.
    pub(crate) fn bytes_per_s(&self) -> f64 {
        self.rates.hits_per_s * self.rates.value_size_max as f64
    }
}

/// Traffic for one key prefix during the last minute.
#[derive(Clone, Debug, Default)]
pub(crate) struct PrefixTraffic {
    pub(crate) prefix: KeyName,
    /// The prefix's share of all misses.
    pub(crate) miss_percent: f64,
    /// The hit ratio of gets with this prefix.
    pub(crate) hit_percent: f64,
}

impl HotKeyStats {
    /// Finds a key that many clients miss and then store.
    pub(super) fn stampede(&self) -> Option<&KeyTraffic> {
        let rate_of_sample = self.sampled_one_in as f64 / self.window_s.max(1) as f64;
        let least = STAMPEDE_RATE_MIN.max(STAMPEDE_SAMPLES_MIN * rate_of_sample);
        let mut keys = self.keys.iter();
        keys.find(|key| key.rates.misses_per_s.min(key.rates.writes_per_s) >= least)
    }

    /// Finds the prefix with the most misses.
    pub(super) fn missing_prefix(&self) -> Option<PrefixTraffic> {
        let misses = |row: &HotPrefix| row.rates.misses_per_s;
        let rows = || self.prefixes.iter();
        let most = rows().max_by(|one, other| misses(one).total_cmp(&misses(other)))?;
        let hits = most.rates.hits_per_s;
        let prefix = KeyName::new([most.prefix.bytes(), most.delimiter.bytes()].concat());
        (misses(most) > 0.0 && !prefix.is_empty()).then(|| PrefixTraffic {
            prefix,
            miss_percent: 100.0 * misses(most) / rows().map(misses).sum::<f64>(),
            hit_percent: 100.0 * hits / (hits + misses(most)),
        })
    }
}
