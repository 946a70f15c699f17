//! Traffic by key prefix and the causes of misses. Start reading at [`KeyGroup`].
//!
//! Rates are estimated from the requests that `-o hot_key_sample` selects. The causes of misses come from a sample of
//! the keys, so a prefix with few keys may show none. `prefixes.rs` and `tally.rs` sum up the samples, and `flushes.rs`
//! has the recent `flush_prefix` commands.

pub(crate) mod flushes;
pub(crate) mod prefixes;
pub(super) mod tally;

use super::table::{Field, KeyName, Row, Sink, stats_table};
use crate::report::figures::Report;
use crate::store::miss_cause::MissCause;
use flushes::PrefixFlushes;

/// Minimum number of attributed misses for naming a cause.
const CAUSE_SAMPLES_MIN: u64 = 3;

/// A loss of items is named as the cause from this share of the misses on. The rest is often the usual share of keys
/// that are requested for the first time.
const LOSS_SHARE_MIN: f64 = 0.3;

/// Minimum number of misses of evicted keys for judging whether clients store those keys again.
const REFILL_SAMPLES_MIN: u64 = 5;

/// A longer prefix is named instead of its parent if it accounts for this share of the parent.
const SPECIFIC_SHARE_MIN: f64 = 0.8;

stats_table! {
    /// The traffic of the keys with one prefix, which includes the longer prefixes that begin with it.
    struct KeyGroup {
        /// `None` for all keys.
        prefix: Option<KeyName>,
        /// The last 40 to 50 seconds.
        now: Rates = "",
        /// 30 to 60 minutes ago, or less after a start. `None` during the first minute of traffic.
        before: Option<Rates> = "before_",
        causes: MissCauses = "",
        /// How many of the misses that evictions caused were followed by a store of their key.
        refilled: u64 = "evicted_refilled",
        /// The hosts that account for most of the misses, sets, deletes and earlier sets, if a single host does.
        miss_client: Option<String>,
        set_client: Option<String>,
        delete_client: Option<String>,
        before_set_client: Option<String>,
    }

    #[derive(Copy)]
    struct Rates {
        /// The number of samples behind `hits` and `misses`, which tells how reliable their ratio is.
        get_samples: u64,
        hits: f64 = "hits_per_s",
        misses: f64 = "misses_per_s",
        sets: f64 = "sets_per_s",
        deletes: f64 = "deletes_per_s",
        /// The mean size of the stored values, and the mean TTL of those that have one.
        value_size: f64,
        ttl_s: f64,
        no_ttl_percent: f64,
    }
}

impl Row for KeyGroup {}

/// Attributed misses, in the order of [`MissCause::ALL`].
type MissCauses = [u64; MissCause::ALL.len()];

impl Field for MissCauses {
    fn write(&self, prefix: &str, out: Sink<'_>) {
        for (cause, count) in MissCause::ALL.into_iter().zip(self) {
            count.write(&[prefix, cause.name()].concat(), out);
        }
    }

    fn read(prefix: &str, report: &Report) -> Option<Self> {
        let counts = MissCause::ALL.map(|cause| report.number(&[prefix, cause.name()].concat()));
        (counts != Self::default()).then_some(counts)
    }
}

impl Rates {
    pub(crate) fn gets(&self) -> f64 {
        self.hits + self.misses
    }

    pub(crate) fn hit_percent(&self) -> f64 {
        100.0 * self.hits / self.gets().max(f64::MIN_POSITIVE)
    }

    pub(crate) fn stored_bytes(&self) -> f64 {
        self.sets * self.value_size
    }
}

impl KeyGroup {
    /// Whether the prefix had no gets and no sets in the earlier window.
    pub(crate) fn is_new(&self) -> bool {
        let is_unused = |before: Rates| before.get_samples == 0 && before.value_size == 0.0;
        self.prefix.is_some() && self.before.is_some_and(is_unused)
    }

    /// The cause of most misses. Returns `None` if too few were attributed, or if no cause stands out.
    pub(crate) fn main_cause(&self) -> Option<MissCause> {
        use MissCause::{Deleted, Evicted, Expired, FlushAll, FlushPrefix, NewKey, Unwritten};
        let total: u64 = self.causes.iter().sum();
        if total < CAUSE_SAMPLES_MIN {
            return None;
        }
        let share = |cause: MissCause| self.causes[cause as usize] as f64 / total as f64;
        let losses = [Expired, FlushAll, FlushPrefix, Evicted, Deleted].into_iter();
        let loss = losses.max_by(|one, other| share(*one).total_cmp(&share(*other)))?;
        if share(loss) >= LOSS_SHARE_MIN {
            Some(loss)
        } else if share(NewKey) + share(Unwritten) < 0.5 {
            None
        } else if share(Unwritten) > share(NewKey) {
            Some(Unwritten)
        } else {
            Some(NewKey)
        }
    }

    /// The share of the gets, in percent, that ask for evicted items which clients do not store again. It is zero if
    /// clients store a quarter of them or more, as they do in front of a database.
    pub(crate) fn lost_percent(&self) -> f64 {
        let evicted = self.causes[MissCause::Evicted as usize];
        if evicted < REFILL_SAMPLES_MIN || self.refilled >= evicted.div_ceil(4) {
            return 0.0;
        }
        let attributed: u64 = self.causes.iter().sum();
        let miss_share = self.now.misses / self.now.gets().max(f64::MIN_POSITIVE);
        100.0 * miss_share * evicted as f64 / attributed as f64
    }

    /// The bytes that all keys of the group begin with.
    pub(crate) fn prefix_bytes(&self) -> &[u8] {
        self.prefix.as_ref().map_or(b"", KeyName::bytes)
    }

    /// Whether one of the two groups contains the other.
    pub(crate) fn overlaps(&self, prefix: &KeyName) -> bool {
        let own = self.prefix_bytes();
        own.starts_with(prefix.bytes()) || prefix.bytes().starts_with(own)
    }
}

/// The totals of `stats recent`, and the rows of `stats traffic` if the user may list keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrafficMetrics {
    pub(crate) total: KeyGroup,
    pub(crate) prefixes: Vec<KeyGroup>,
    pub(crate) flush_total: Option<PrefixFlushes>,
    pub(crate) flushes: Vec<PrefixFlushes>,
}

impl TrafficMetrics {
    /// The most specific prefix among those with the largest `amount`. Returns `None` if no amount is positive.
    pub(crate) fn top_prefix(&self, amount: impl Fn(&KeyGroup) -> f64) -> Option<&KeyGroup> {
        let most = self.prefixes.iter().map(&amount).fold(0.0, f64::max);
        let is_top = |group: &&KeyGroup| most > 0.0 && amount(group) >= SPECIFIC_SHARE_MIN * most;
        let top = self.prefixes.iter().filter(is_top);
        top.max_by_key(|group| group.prefix_bytes().len())
    }

    /// The prefix that accounts for at least half of `amount`, or else all keys.
    pub(crate) fn main_group(&self, amount: impl Fn(&KeyGroup) -> f64) -> &KeyGroup {
        let top = self.top_prefix(&amount);
        top.filter(|top| 2.0 * amount(top) >= amount(&self.total))
            .unwrap_or(&self.total)
    }
}
