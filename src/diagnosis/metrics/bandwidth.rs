//! Detects that replies have become much larger, from the exact byte counts in the history.
//!
//! The baseline is the older half of the last hour, as for the sampled traffic. All rates are medians, so that a burst
//! such as a key dump neither counts as growth nor distorts the baseline.

use super::table::{KeyName, stats_table};
use super::traffic::prefixes::TrafficReport;
use super::traffic::tally::Tally;
use super::trends::age_s;
use crate::stats::history::HistoryFigure::{Gets, Hits, Sent};
use crate::stats::history::{self, History, Point, Span};

/// Smallest factor by which the bytes per hit must grow.
pub(crate) const SIZE_GROWTH_MIN: f64 = 4.0;

/// Smallest factor by which the outgoing traffic must grow. It is low because a saturated link caps the traffic.
const SENT_GROWTH_MIN: f64 = 1.5;

/// The current rates are those of this many seconds.
const RECENT_S: i64 = 40;

/// Minimum number of ten-second points in the baseline.
const BASELINE_POINTS_MIN: usize = 6;

/// The earlier throughput is that of this many ten-second points before the growth began.
const PRECEDING_POINTS: usize = 30;

/// Minimum number of sampled reads for naming a key.
const KEY_SAMPLES_MIN: u64 = 3;

stats_table! {
    #[derive(PartialEq)]
    struct ReplyGrowth {
        since_s: u64 = "growth_s",
        sent: f64 = "bytes_per_s",
        sent_before: f64 = "before_bytes_per_s",
        gets: f64 = "gets_per_s",
        gets_before: f64 = "before_gets_per_s",
        /// The values that were read. This and all fields below come from sampled requests.
        value_bytes: f64 = "value_bytes_per_s",
        /// The shares of large values, and of the dominant prefix, in `value_bytes`.
        large_percent: f64,
        prefix_percent: f64,
        /// The mean size of the values read with that prefix, or of all values if no prefix dominates.
        value_size: f64,
        /// Zero if no such values were read before.
        value_size_before: f64 = "before_value_size",
        /// The share and the size of the key that has most of `value_bytes`, if there is one.
        key_percent: Option<f64>,
        key_value_size: Option<u64>,
    }

    /// The longest prefix, and the key, that have most of the bytes read.
    struct ReplyKeys {
        prefix: Option<KeyName>,
        key: Option<KeyName>,
    }
}

impl ReplyGrowth {
    /// Adds what the sampled requests show.
    pub(crate) fn attribute(&mut self, traffic: &TrafficReport) -> ReplyKeys {
        let total = &traffic.total.recent;
        let percent = |bytes: u64| 100.0 * bytes as f64 / total.read_bytes.max(1) as f64;
        let mean_size = |tally: &Tally| tally.read_bytes as f64 / tally.hits.max(1) as f64;
        let rows = traffic.prefixes.iter();
        let main_rows = rows.filter(|row| percent(row.recent.read_bytes) > 50.0);
        let row = main_rows.max_by_key(|row| row.prefix.as_ref().map(|it| it.bytes().len()));
        let row = row.unwrap_or(&traffic.total);
        let key = traffic.large_reads.top();
        let key =
            key.filter(|key| key.details.samples >= KEY_SAMPLES_MIN && percent(key.count) > 50.0);
        self.value_bytes = total.read_bytes as f64 / f64::from(traffic.recent_s);
        self.large_percent = percent(total.large_read_bytes);
        self.prefix_percent = percent(row.recent.read_bytes);
        self.value_size = mean_size(&row.recent);
        self.value_size_before = mean_size(&row.before);
        self.key_percent = key.map(|key| percent(key.count));
        self.key_value_size = key.map(|key| key.details.value_size.into());
        ReplyKeys {
            prefix: row.prefix.clone(),
            key: key.map(|key| KeyName::new(&key.name)),
        }
    }

    /// Returns the ongoing growth, if there is any.
    pub(crate) fn find(history: &History) -> Option<Self> {
        let now_s = history.last()?.unix_s;
        let recent = points_with_hits(history, Span::Minute, now_s - RECENT_S);
        let hour = points_with_hits(history, Span::Hour, 0);
        let baseline = &hour[..hour.len() / 2];
        if baseline.len() < BASELINE_POINTS_MIN {
            return None;
        }
        let size_before = median(baseline, bytes_per_hit)?;
        let sent_before = median(baseline, |point| point.of(Sent))?;
        // Idle seconds count here, because a link that is idle most of the time is not saturated.
        let seconds: Vec<&Point> = history.points(Span::Minute, now_s - RECENT_S).collect();
        let sent = median(&seconds, |point| point.of(Sent))?;
        if median(&recent, bytes_per_hit)? < SIZE_GROWTH_MIN * size_before
            || sent < SENT_GROWTH_MIN * sent_before
        {
            return None;
        }
        let is_normal = |point: &&Point| bytes_per_hit(point) < 2.0 * size_before;
        let last_normal = hour.iter().rposition(is_normal)?;
        let preceding = &hour[last_normal.saturating_sub(PRECEDING_POINTS - 1)..=last_normal];
        Some(Self {
            since_s: age_s(hour[last_normal].unix_s, now_s),
            sent,
            sent_before,
            gets: median(&seconds, |point| point.of(Gets))?,
            gets_before: median(preceding, |point| point.of(Gets))?,
            ..Self::default()
        })
    }
}

/// Omits the points with less than one hit per second, whose traffic is mostly that of other commands.
fn points_with_hits(history: &History, span: Span, since_unix_s: i64) -> Vec<&Point> {
    let points = history.points(span, since_unix_s);
    points.filter(|point| point.of(Hits) >= 1.0).collect()
}

/// Misses do not count, so that a rising hit ratio does not look like larger replies.
fn bytes_per_hit(point: &Point) -> f64 {
    point.of(Sent) / point.of(Hits)
}

fn median(points: &[&Point], metric: fn(&Point) -> f64) -> Option<f64> {
    history::median(points.iter().copied().map(metric))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::history::HistoryReading;
    use crate::stats::latency::LatencyTotals;

    /// Each phase is a duration in seconds, the hits per second, and the bytes per hit.
    fn growth(phases: &[(u64, u64, u64)]) -> Option<ReplyGrowth> {
        let mut history = History::default();
        let mut reading = HistoryReading::default();
        let latency = LatencyTotals::default();
        let mut second = 0;
        history.record(reading, &latency, 0, 0);
        for &(seconds, hits, size) in phases {
            for _ in 0..seconds {
                second += 1;
                reading[Gets as usize] += hits;
                reading[Hits as usize] += hits;
                reading[Sent as usize] += hits * size;
                history.record(reading, &latency, second as i64, second * 1000);
            }
        }
        ReplyGrowth::find(&history)
    }

    #[test]
    fn growth_is_found_within_half_a_minute_and_ends_with_its_cause() {
        let past = (7200, 200, 1000);
        let expected = |since_s| ReplyGrowth {
            since_s,
            sent: 25e6,
            sent_before: 200e3,
            gets: 100.0,
            gets_before: 200.0,
            ..ReplyGrowth::default()
        };
        assert_eq!(growth(&[past, (30, 100, 250_000)]), Some(expected(30)));
        assert_eq!(growth(&[past, (1500, 100, 250_000)]), Some(expected(1500)));
        assert_eq!(growth(&[past, (300, 100, 250_000), (30, 200, 1000)]), None);
    }

    #[test]
    fn steady_sizes_bursts_and_idle_time_are_no_growth() {
        let small = (600, 200, 1000);
        for phases in [
            &[(700, 100, 900_000)][..],
            &[(600, 0, 0), (200, 100, 900_000)],
            &[small, (60, 20_000, 1000)],
            &[small, (10, 200, 900_000)],
            &[small, (50, 0, 0), (5, 200, 900_000)],
            // The application that read the small values has stopped.
            &[small, (60, 2, 90_000)],
        ] {
            assert_eq!(growth(phases), None, "{phases:?}");
        }
    }
}
