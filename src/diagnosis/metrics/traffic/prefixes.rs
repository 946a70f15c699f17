//! Traffic by key prefix, now and before, so that a diagnosis can say which prefix misses or writes, and what changed.
//!
//! ```text
//!   | before: the older half of the last hour |  not reported  | recent: the last minute |
//! ```
//!
//! The gap keeps an incident from becoming its own baseline for half an hour. A key counts towards each of its
//! prefixes, so `shop:` includes `shop:page:`.

use std::collections::HashMap;

use super::KeyGroup;
use super::tally::Tally;
use crate::diagnosis::metrics::table::KeyName;
use crate::stats::key_prefix::prefix_sizes;
use crate::stats::samples::{Sample, SampledRequest};
use crate::stats::top_k::TopK;
use crate::stats::window::Window;
use crate::store::AttributedMiss;

/// The recent window consists of the current step and the four before it.
const STEP_S: u32 = 10;
pub(crate) const RECENT_S: u32 = 4 * STEP_S;

/// Older samples are kept in periods of five minutes: the current one and the eleven before it.
const PERIOD_S: u32 = 300;
const EARLIER_S: u32 = 11 * PERIOD_S;

/// Reads of smaller values are attributed only to their prefix, and not to their key.
const LARGE_READ_SIZE: u32 = 8 << 10;

/// Maximum number of parts in a prefix.
const PART_COUNT_MAX: usize = 4;

/// Maximum number of tracked prefixes. When the table is full, only the more important half is kept.
const PREFIX_COUNT_MAX: usize = 192;

/// A report has at most this many prefixes, each with at least this share of the gets, misses, bytes or deletes.
const REPORTED_COUNT_MAX: usize = 32;
const REPORTED_SHARE_MIN: f64 = 0.02;

#[derive(Debug, Default)]
struct Series {
    steps: Window<Tally, STEP_S, RECENT_S>,
    periods: Window<Tally, PERIOD_S, EARLIER_S>,
}

fn sum<'t>(tallies: impl Iterator<Item = (u32, &'t Tally)>) -> Tally {
    let mut sum = Tally::default();
    tallies.for_each(|(_, tally)| sum.add(tally));
    sum
}

/// The keys with the most bytes read. The hot key tables rank keys by requests, so they can miss these.
type LargeReads = TopK<Vec<u8>, KeyReads, 16>;

#[derive(Debug, Default)]
pub(crate) struct KeyReads {
    pub(crate) samples: u64,
    /// The size at the latest read.
    pub(crate) value_size: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// Uptime at the first sample. All other times are relative to it.
    start_s: Option<u32>,
    now_s: u32,
    total: Series,
    prefixes: HashMap<Box<[u8]>, Series>,
    large_reads: Window<LargeReads, STEP_S, RECENT_S>,
}

/// The traffic of one prefix, or of all keys.
#[derive(Debug)]
pub(crate) struct TrafficRow {
    pub(crate) prefix: Option<KeyName>,
    pub(crate) recent: Tally,
    pub(crate) before: Tally,
}

#[derive(Debug)]
pub(crate) struct TrafficReport {
    /// The seconds that the two tallies of each row cover.
    pub(crate) recent_s: u32,
    before_s: u32,
    pub(crate) total: TrafficRow,
    /// The most important prefix comes first.
    pub(crate) prefixes: Vec<TrafficRow>,
    pub(crate) large_reads: LargeReads,
}

impl TrafficReport {
    pub(crate) fn group(&self, row: &TrafficRow) -> KeyGroup {
        KeyGroup {
            prefix: row.prefix.clone(),
            now: row.recent.rates(self.recent_s),
            before: (self.before_s > 0).then(|| row.before.rates(self.before_s)),
            causes: row.recent.causes,
            refilled: row.recent.refilled,
            miss_client: row.recent.misses.main_host(),
            set_client: row.recent.stores.main_host(),
            delete_client: row.recent.deletes.main_host(),
            before_set_client: row.before.stores.main_host(),
        }
    }
}

impl Traffic {
    /// Advances the windows, and makes room for new prefixes. Must be called before a batch of samples is recorded.
    pub(crate) fn advance(&mut self, uptime_s: u32) {
        let start_s = self.start_s.unwrap_or(uptime_s);
        self.now_s = self.now_s.max(uptime_s.saturating_sub(start_s));
        let recent_start_s = self.recent_start_s();
        for series in self.prefixes.values_mut().chain([&mut self.total]) {
            for (at_s, tally) in series.steps.take_before(recent_start_s) {
                series.periods.entry(at_s).add(&tally);
            }
        }
        if self.prefixes.len() >= PREFIX_COUNT_MAX {
            for prefix in self.by_importance(0.0).iter().skip(PREFIX_COUNT_MAX / 2) {
                self.prefixes.remove(prefix);
            }
        }
    }

    /// Records a sample that stands for `weight` requests.
    pub(crate) fn record(&mut self, sample: &Sample, weight: u64, delimiter: u8, uptime_s: u32) {
        self.update(&sample.key, delimiter, uptime_s, |tally| {
            tally.record(sample, weight)
        });
        if let SampledRequest::Hit { value_size } = sample.request
            && value_size >= LARGE_READ_SIZE
        {
            let keys = self.large_reads.entry(self.now_s);
            let reads = keys.add(&*sample.key, weight * u64::from(value_size));
            reads.samples += 1;
            reads.value_size = value_size;
        }
    }

    pub(crate) fn record_miss(&mut self, miss: &AttributedMiss, delimiter: u8, uptime_s: u32) {
        self.update(&miss.key, delimiter, uptime_s, |tally| {
            if miss.is_refilled {
                tally.refilled += miss.count;
            } else {
                tally.causes[miss.cause as usize] += miss.count;
            }
        });
    }

    /// Changes the current tally of all keys, and that of each prefix of `key`.
    fn update(&mut self, key: &[u8], delimiter: u8, uptime_s: u32, change: impl Fn(&mut Tally)) {
        self.start_s.get_or_insert(uptime_s);
        change(self.total.steps.entry(self.now_s));
        for size in prefix_sizes(key, delimiter).take(PART_COUNT_MAX) {
            if let Some(series) = self.prefixes.get_mut(&key[..size]) {
                change(series.steps.entry(self.now_s));
                continue;
            }
            if self.prefixes.len() < PREFIX_COUNT_MAX {
                let series = self.prefixes.entry(key[..size].into()).or_default();
                change(series.steps.entry(self.now_s));
            }
            // Longer prefixes wait until this one is seen again, so that IDs within keys do not crowd the table.
            break;
        }
    }

    pub(crate) fn report(&self) -> TrafficReport {
        let recent_start_s = self.recent_start_s();
        let start_s = recent_start_s.saturating_sub(EARLIER_S) / PERIOD_S * PERIOD_S;
        let period_count = (recent_start_s - start_s) / PERIOD_S + 1;
        let end_s = start_s + (period_count / 2).max(1) * PERIOD_S;
        let row = |prefix, series: &Series| TrafficRow {
            prefix,
            recent: sum(series.steps.recent(self.now_s)),
            before: sum(series
                .periods
                .since(start_s)
                .filter(|(at_s, _)| *at_s < end_s)),
        };
        let prefixes = self.by_importance(REPORTED_SHARE_MIN);
        let prefixes = prefixes.iter().take(REPORTED_COUNT_MAX);
        let mut large_reads = LargeReads::default();
        for key in self
            .large_reads
            .recent(self.now_s)
            .flat_map(|(_, keys)| keys.entries())
        {
            let reads = large_reads.add(&key.name, key.count);
            reads.samples += key.details.samples;
            reads.value_size = key.details.value_size;
        }
        TrafficReport {
            recent_s: (self.now_s - recent_start_s).max(1),
            before_s: recent_start_s.min(end_s) - start_s,
            total: row(None, &self.total),
            prefixes: prefixes
                .map(|prefix| row(Some(KeyName::new(prefix)), &self.prefixes[prefix]))
                .collect(),
            large_reads,
        }
    }

    const fn recent_start_s(&self) -> u32 {
        self.now_s.saturating_sub(RECENT_S) / STEP_S * STEP_S
    }

    /// The prefixes with at least this share of the recent or the earlier traffic, the largest first.
    fn by_importance(&self, share_min: f64) -> Vec<Box<[u8]>> {
        let recent = |series: &Series| sum(series.steps.recent(self.now_s));
        let earlier = |series: &Series| sum(series.periods.recent(self.recent_start_s()));
        let all_recent = recent(&self.total);
        let all_earlier = earlier(&self.total);
        let shares = self.prefixes.iter().map(|(prefix, series)| {
            let earlier_share = earlier(series).share_of(&all_earlier);
            (
                recent(series).share_of(&all_recent).max(earlier_share),
                prefix,
            )
        });
        let mut shares: Vec<_> = shares.filter(|(share, _)| *share >= share_min).collect();
        shares.sort_by(|one, other| other.0.total_cmp(&one.0).then(one.1.cmp(other.1)));
        shares
            .into_iter()
            .map(|(_, prefix)| prefix.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::owned_key::Key;

    fn record(traffic: &mut Traffic, key: &str, request: SampledRequest, second: u32) {
        let sample = Sample {
            key: Key::new(key.as_bytes()),
            hash: 0,
            request,
            client: None,
        };
        traffic.record(&sample, 1, b':', second);
    }

    #[test]
    fn the_key_with_the_most_bytes_is_found_whatever_its_length() {
        let mut traffic = Traffic::default();
        let key = "k".repeat(250);
        let hit = |value_size| SampledRequest::Hit { value_size };
        for second in [0, 10] {
            traffic.advance(second);
            for number in 0..100 {
                record(&mut traffic, &format!("page:{number}"), hit(20_000), second);
            }
            record(&mut traffic, &key, hit(900_000 + second), second);
        }
        let report = traffic.report();
        let top = report.large_reads.top().unwrap();
        assert_eq!(top.name, key.as_bytes());
        assert_eq!((top.details.samples, top.details.value_size), (2, 900_010));
        traffic.advance(60);
        assert!(traffic.report().large_reads.top().is_none());
    }

    #[test]
    fn an_incident_does_not_become_its_baseline_and_ids_do_not_fill_the_table() {
        let mut traffic = Traffic::default();
        for second in 0..1500 {
            let request = match second {
                0..900 => SampledRequest::Hit { value_size: 0 },
                _ => SampledRequest::Miss,
            };
            traffic.advance(second);
            record(&mut traffic, "shop:page:1", request, second);
            record(
                &mut traffic,
                &format!("user:{second}:name"),
                request,
                second,
            );
            assert!(traffic.prefixes.len() <= PREFIX_COUNT_MAX);
        }
        let report = traffic.report();
        let names = report
            .prefixes
            .iter()
            .filter_map(|row| row.prefix.as_deref());
        assert_eq!(names.collect::<Vec<_>>(), ["shop:", "shop:page:", "user:"]);
        let shop = &report.prefixes[0];
        assert_eq!((shop.recent.hits, shop.recent.misses.count), (0, 50));
        assert_eq!((shop.before.hits, shop.before.misses.count), (600, 0));
        assert_eq!((report.recent_s, report.before_s), (49, 600));
    }
}
