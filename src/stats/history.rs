//! Time series of rates and gauges over the last day, for the charts of the admin page and for health checks.
//!
//! ```text
//! seconds    900 points of 1 second       the last minute, the last 15 minutes
//! middle     360 points of 10 seconds     the last hour
//! minutes   1440 points of 1 minute       the last day
//! ```
//!
//! The caller passes in the readings and the time. A point holds the rates since the previous point, so a late reading
//! is still correct. A point takes 72 bytes, and the three ring buffers, 190 KiB in total, are allocated at startup.

use std::collections::VecDeque;

use super::events::EventLog;
use super::latency::{LatencyCommand, LatencyTotals};
use crate::util::named_enum::named_enum;

/// The number of points of a ring buffer, and the seconds per point.
#[derive(Clone, Copy)]
struct RingSize {
    count_max: usize,
    interval_s: i64,
}

const RINGS: [RingSize; 3] = [
    RingSize {
        count_max: 900,
        interval_s: 1,
    },
    RingSize {
        count_max: 360,
        interval_s: 10,
    },
    RingSize {
        count_max: 1440,
        interval_s: 60,
    },
];

// All rings together take at most 190 KiB.
const _: () = assert!(
    (RINGS[0].count_max + RINGS[1].count_max + RINGS[2].count_max) * size_of::<Point>()
        <= 190 << 10
);

named_enum! {
    /// A metric that every point records, with its name in `/api/v1/history`.
    pub enum HistoryFigure {
        Gets = "gets",
        Hits = "hits",
        Sets = "sets",
        Others = "others",
        Evictions = "evictions",
        Received = "received_bytes",
        Sent = "sent_bytes",
        Cpu = "cpu_us",
        Refused = "refused",
        Items = "items",
        Used = "used_bytes",
        Limit = "limit_bytes",
        Connections = "connections",
        /// In microseconds. NaN if no command was measured in the interval.
        GetP99 = "get_p99_us",
        SetP99 = "set_p99_us",
        /// Failed requests of all kinds.
        Errors = "errors",
    }
}

/// Metrics that are computed from histograms instead of being averaged, so that a point has the true quantile of its
/// whole interval.
const LATENCIES: [(HistoryFigure, LatencyCommand); 2] = [
    (HistoryFigure::GetP99, LatencyCommand::Get),
    (HistoryFigure::SetP99, LatencyCommand::Set),
];

impl HistoryFigure {
    /// Whether this is a gauge, which is stored unchanged. Counters are stored as rates per second.
    const fn is_level(self) -> bool {
        matches!(
            self,
            Self::Items | Self::Used | Self::Limit | Self::Connections
        )
    }
}

/// Minimum time between two readings. Otherwise, readings just before and after a second boundary would give a rate
/// that is measured over only a few milliseconds.
const ELAPSED_MS_MIN: u64 = 500;

/// In the order of [`HistoryFigure::ALL`].
type ByMetric<T> = [T; HistoryFigure::ALL.len()];

/// The counters and gauges at one moment. `stats reset` may set counters back to 0. The entries for `LATENCIES` are
/// unused.
pub type HistoryReading = ByMetric<u64>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    /// Time of the reading.
    pub unix_s: i64,
    /// `f32` has seven significant digits, which is enough for a chart.
    metrics: ByMetric<f32>,
}

impl Point {
    pub fn of(&self, metric: HistoryFigure) -> f64 {
        self.metrics[metric as usize].into()
    }
}

named_enum! {
    #[derive(Default)]
    pub enum Span {
        #[default]
        Minute = "1m",
        Quarter = "15m",
        Hour = "1h",
        Day = "24h",
    }
}

impl Span {
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|span| span.name() == text)
    }

    /// Length of the time span in seconds, and the index of the ring buffer that covers it.
    const fn ring(self) -> (i64, usize) {
        match self {
            Self::Minute => (60, 0),
            Self::Quarter => (900, 0),
            Self::Hour => (3600, 1),
            Self::Day => (86_400, 2),
        }
    }

    /// Length of the time span and the interval between its points, both in seconds.
    pub const fn seconds(self) -> (i64, i64) {
        let (length_s, ring) = self.ring();
        (length_s, RINGS[ring].interval_s)
    }
}

/// A ring buffer of points, each averaged over one interval.
#[derive(Debug)]
struct PointRing {
    points: VecDeque<Point>,
    count_max: usize,
    interval_s: i64,
    /// Sums of the readings since the last point, and the number of those readings.
    pending: (ByMetric<f64>, u32),
    /// The latency histograms as of the last point.
    latency: LatencyTotals,
}

impl PointRing {
    /// Allocates the ring at its full size.
    fn new(size: RingSize) -> Self {
        let RingSize {
            count_max,
            interval_s,
        } = size;
        Self {
            points: VecDeque::with_capacity(count_max),
            count_max,
            interval_s,
            pending: (ByMetric::default(), 0),
            latency: LatencyTotals::default(),
        }
    }

    fn add(&mut self, metrics: &ByMetric<f64>, latency: &LatencyTotals, unix_s: i64) {
        let (sums, count) = &mut self.pending;
        for (sum, metric) in sums.iter_mut().zip(metrics) {
            *sum += metric;
        }
        *count += 1;
        let is_due = match self.points.back() {
            // The clock may have been set back.
            Some(last) => unix_s - last.unix_s >= self.interval_s || unix_s < last.unix_s,
            None => i64::from(*count) >= self.interval_s,
        };
        if !is_due {
            return;
        }
        let count = f64::from(*count);
        if self.points.len() == self.count_max {
            self.points.pop_front();
        }
        #[expect(
            clippy::cast_possible_truncation,
            reason = "seven digits are enough for a chart"
        )]
        let mut metrics = sums.map(|sum| (sum / count) as f32);
        for (metric, command) in LATENCIES {
            let times = latency.of(command).since(self.latency.of(command));
            let p99_us = times.quantile_ns(990).map(|ns| ns as f32 / 1000.0);
            metrics[metric as usize] = p99_us.unwrap_or(f32::NAN);
        }
        self.latency.clone_from(latency);
        self.points.push_back(Point { unix_s, metrics });
        self.pending = (ByMetric::default(), 0);
    }
}

#[derive(Debug)]
pub struct History {
    rings: [PointRing; RINGS.len()],
    /// The previous reading, and the uptime in milliseconds at which it was taken.
    last: Option<(HistoryReading, u64)>,
    pub events: EventLog,
}

impl Default for History {
    fn default() -> Self {
        Self {
            rings: RINGS.map(PointRing::new),
            last: None,
            events: EventLog::default(),
        }
    }
}

impl History {
    /// Adds a point with the rates since the last reading. The first reading adds none. Ignores the reading if this
    /// second already has a point.
    pub fn record(
        &mut self,
        reading: HistoryReading,
        latency: &LatencyTotals,
        unix_s: i64,
        now_ms: u64,
    ) {
        let elapsed_ms = self
            .last
            .map_or(u64::MAX, |(_, last_ms)| now_ms.abs_diff(last_ms));
        if self.last().is_some_and(|last| last.unix_s == unix_s) || elapsed_ms < ELAPSED_MS_MIN {
            return;
        }
        let Some((last, _)) = self.last.replace((reading, now_ms)) else {
            return;
        };
        let elapsed_s = elapsed_ms as f64 / 1000.0;
        let metrics = HistoryFigure::ALL.map(|metric| {
            let now = reading[metric as usize];
            let before = last[metric as usize];
            if metric.is_level() {
                now as f64
            } else {
                // `stats reset` may have set counters to 0.
                now.saturating_sub(before) as f64 / elapsed_s
            }
        });
        for ring in &mut self.rings {
            ring.add(&metrics, latency, unix_s);
        }
    }

    /// Points of a span after `since_unix_s`, oldest first.
    pub fn points(&self, span: Span, since_unix_s: i64) -> impl DoubleEndedIterator<Item = &Point> {
        let (length_s, ring) = span.ring();
        let points = &self.rings[ring].points;
        let begin_s = points.back().map_or(0, |last| last.unix_s - length_s);
        let begin_s = begin_s.max(since_unix_s);
        points.iter().filter(move |point| point.unix_s > begin_s)
    }

    pub fn last(&self) -> Option<&Point> {
        self.rings[0].points.back()
    }

    /// Detects an ongoing drop in the hit ratio. `before` and `now` in the result are ratios from 0 to 1.
    pub fn hit_fall(&self) -> Option<Change> {
        self.find_fall(FALL_MIN, 1, hit_ratio)
    }

    /// The median of the misses per second while the hit ratio was still as high as before `fall`.
    pub(crate) fn misses_before(&self, fall: &Change) -> Option<f64> {
        [Span::Quarter, Span::Hour, Span::Day]
            .into_iter()
            .find_map(|span| {
                let mut groups = group_points(self.points(span, 0), span.seconds().1, hit_ratio);
                groups.retain(|group| group.level >= fall.before);
                median(groups.iter().map(|it| it.gets * (1.0 - it.level)))
            })
    }

    /// Detects an ongoing surge in requests per second.
    pub fn load_rise(&self) -> Option<Change> {
        // Use the upper quartile of the earlier load as the baseline, so that the morning after a quiet night is not a
        // surge. `find_fall` detects drops, so give it the negative logarithm of the load.
        let fall = self.find_fall(RISE_MIN.log2(), 3, |sums| {
            Some(-(sums.requests / sums.seconds).max(1.0).log2())
        })?;
        Some(Change {
            before: (-fall.before).exp2(),
            now: (-fall.now).exp2(),
            ..fall
        })
    }

    /// Detects an ongoing drop of at least `least` in the metric that `level` computes. Tries the shortest time span
    /// first, because its finer points show most precisely when the drop began.
    ///
    /// The drop is measured from a quartile of the earlier values: the upper one if `quarters` is 1, and the lower one
    /// if it is 3.
    fn find_fall(&self, least: f64, quarters: usize, level: Level) -> Option<Change> {
        let mut spans = [Span::Quarter, Span::Hour, Span::Day].into_iter();
        let mut now = None;
        spans.find_map(|span| {
            let (_, interval_s) = span.seconds();
            let groups = group_points(self.points(span, 0), interval_s, level);
            // The series with longer intervals lag behind, so take the current value from the finest series that has
            // enough data.
            let now = *now.get_or_insert(groups.first()?.level);
            find_fall(&groups, now, quarters).filter(|fall| fall.now <= fall.before - least)
        })
    }
}

/// Smallest drop in the hit ratio that is reported. Smaller ones are normal fluctuation.
const FALL_MIN: f64 = 0.1;

/// Smallest factor by which requests per second must rise to be reported.
const RISE_MIN: f64 = 4.0;

/// Minimum number of gets and seconds in a [`PointGroup`]. With fewer, the hit ratio is mostly noise.
pub(crate) const GROUP_GETS_MIN: f64 = 200.0;
const GROUP_S_MIN: i64 = 10;

/// An ongoing change in the level of a metric.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Change {
    pub before: f64,
    pub now: f64,
    /// Gets per second, before the change and now.
    pub gets_before: f64,
    pub gets: f64,
    pub began_unix_s: i64,
}

/// Totals over consecutive points.
#[derive(Default)]
struct PointSums {
    seconds: f64,
    gets: f64,
    hits: f64,
    requests: f64,
}

/// Computes the level of a metric from totals. Returns `None` if they cover too few requests.
type Level = fn(&PointSums) -> Option<f64>;

fn hit_ratio(sums: &PointSums) -> Option<f64> {
    (sums.gets >= GROUP_GETS_MIN).then(|| sums.hits / sums.gets)
}

/// A run of consecutive points with enough data to compute a level.
struct PointGroup {
    level: f64,
    gets: f64,
    began_unix_s: i64,
}

/// Divides the points into groups, newest first.
fn group_points<'p>(
    points: impl DoubleEndedIterator<Item = &'p Point>,
    interval_s: i64,
    level: Level,
) -> Vec<PointGroup> {
    let mut groups = Vec::new();
    let mut sums = PointSums::default();
    let mut end_unix_s = None;
    let mut points = points.rev().peekable();
    while let Some(point) = points.next() {
        let end = *end_unix_s.get_or_insert(point.unix_s);
        // After a late reading, a point covers more than one interval.
        let began_unix_s = points.peek().map_or(point.unix_s - interval_s, |before| {
            before.unix_s.min(point.unix_s - 1)
        });
        let seconds = (point.unix_s - began_unix_s) as f64;
        let of = |metric| seconds * point.of(metric);
        let gets = of(HistoryFigure::Gets);
        sums.seconds += seconds;
        sums.gets += gets;
        sums.hits += of(HistoryFigure::Hits);
        sums.requests += gets + of(HistoryFigure::Sets) + of(HistoryFigure::Others);
        if end - began_unix_s >= GROUP_S_MIN
            && let Some(level) = level(&sums)
        {
            groups.push(PointGroup {
                level,
                gets: sums.gets / sums.seconds,
                began_unix_s,
            });
            (sums, end_unix_s) = (PointSums::default(), None);
        }
    }
    groups
}

fn find_fall(groups: &[PointGroup], now: f64, quarters: usize) -> Option<Change> {
    let (newest, older) = groups.split_first()?;
    let mut levels: Vec<f64> = older.iter().map(|group| group.level).collect();
    levels.sort_by(|a, b| b.total_cmp(a));
    let before = *levels.get(levels.len() * quarters / 4)?;
    let middle = f64::midpoint(before, now);
    // Find the start of the drop. Going back in time, add up how far each group is below the midpoint of the old and
    // new levels. The drop began where that sum peaks. This method ignores brief recoveries.
    let mut sum = 0.0;
    let mut largest = 0.0;
    let mut began_unix_s = newest.began_unix_s;
    for group in groups {
        sum += middle - group.level;
        if sum > largest {
            (largest, began_unix_s) = (sum, group.began_unix_s);
        }
    }
    let mut earlier = older
        .iter()
        .filter(|group| group.began_unix_s < began_unix_s);
    Some(Change {
        before,
        now,
        gets_before: earlier.next().map_or(0.0, |group| group.gets),
        gets: newest.gets,
        began_unix_s,
    })
}

pub(crate) fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

#[cfg(test)]
mod tests {

    use super::HistoryFigure::{Gets, Hits, Items};
    use super::*;
    use crate::stats::Counters;
    use crate::stats::latency::Served;

    fn reading(gets: u64, items: u64) -> HistoryReading {
        let mut reading = HistoryReading::default();
        reading[Gets as usize] = gets;
        reading[Items as usize] = items;
        reading
    }

    /// Adds readings, each with its second.
    fn record(history: &mut History, readings: impl IntoIterator<Item = (u64, HistoryReading)>) {
        for (second, reading) in readings {
            history.record(
                reading,
                &LatencyTotals::default(),
                second as i64,
                second * 1000,
            );
        }
    }

    #[test]
    fn counters_become_rates_and_levels_stay() {
        let mut history = History::default();
        record(&mut history, [(100, reading(1000, 1))]);
        assert_eq!(history.last(), None, "there is nothing to compare it with");
        let mut history = History::default();
        let readings = [
            (100, reading(1000, 1)),
            (101, reading(1500, 2)),
            (103, reading(2500, 3)),
            // A second reading in the same second is ignored.
            (103, reading(9999, 4)),
        ];
        record(&mut history, readings);
        let gets: Vec<f64> = history
            .points(Span::Minute, 0)
            .map(|p| p.of(Gets))
            .collect();
        assert_eq!(gets, [500.0, 500.0]);
        assert_eq!(history.last().unwrap().of(Items), 3.0);
        // `stats reset`.
        record(&mut history, [(104, reading(10, 3))]);
        assert_eq!(history.last().unwrap().of(Gets), 0.0);
    }

    #[test]
    fn rings_drop_old_points_and_keep_means() {
        let mut history = History::default();
        let capacity = |history: &History| {
            let rings = history.rings.iter();
            rings.map(|ring| ring.points.capacity()).collect::<Vec<_>>()
        };
        let before = capacity(&history);
        // Alternately 0 and 200 gets a second.
        let readings = (0..=100_000).map(|second| (second, reading(second / 2 * 200, second)));
        record(&mut history, readings);
        let count = |span| history.points(span, 0).count();
        assert_eq!(count(Span::Minute), 60);
        for (span, ring) in [
            (Span::Quarter, RINGS[0]),
            (Span::Hour, RINGS[1]),
            (Span::Day, RINGS[2]),
        ] {
            let RingSize {
                count_max: ring_size,
                interval_s,
            } = ring;
            assert_eq!(count(span), ring_size);
            assert_eq!(span.seconds(), (ring_size as i64 * interval_s, interval_s));
            let times: Vec<i64> = history.points(span, 0).map(|p| p.unix_s).collect();
            assert!(times.array_windows().all(|[a, b]| b - a == interval_s));
        }
        for point in history
            .points(Span::Hour, 0)
            .chain(history.points(Span::Day, 0))
        {
            assert_eq!(point.of(Gets), 100.0, "at {}", point.unix_s);
        }
        assert_eq!(capacity(&history), before);
    }

    #[test]
    fn points_can_be_read_from_a_time_on() {
        let mut history = History::default();
        record(&mut history, (0..10).map(|second| (second, reading(0, 0))));
        let times: Vec<i64> = history.points(Span::Quarter, 7).map(|p| p.unix_s).collect();
        assert_eq!(times, [8, 9]);
        assert_eq!(history.points(Span::Hour, 0).count(), 0, "not ten yet");
    }

    #[test]
    fn a_clock_set_back_does_not_stop_the_rings() {
        let mut history = History::default();
        record(
            &mut history,
            (1000..1040).map(|second| (second, reading(0, 0))),
        );
        let before = history.rings[1].points.len();
        record(
            &mut history,
            (500..521).map(|second| (second, reading(0, 0))),
        );
        assert!(history.rings[1].points.len() >= before + 2);
        assert!(history.points(Span::Hour, 0).count() > 0);
    }

    /// Builds a history with 100 gets per second. Each part is a duration in seconds and the hits per second during it.
    fn history_of_hits(parts: &[(u64, u64)]) -> History {
        let mut history = History::default();
        let mut second = 1000;
        let mut all = HistoryReading::default();
        let mut readings = vec![(second, all)];
        for &(seconds, hits) in parts {
            for _ in 0..seconds {
                second += 1;
                all[Gets as usize] += 100;
                all[Hits as usize] += hits;
                readings.push((second, all));
            }
        }
        record(&mut history, readings);
        history
    }

    #[test]
    fn a_fall_of_the_hit_ratio_has_its_begin() {
        let fall = |parts: &[(u64, u64)]| {
            let history = history_of_hits(parts);
            let now_s = history.last().unwrap().unix_s;
            let fall = history.hit_fall()?;
            let percent = |ratio: f64| (ratio * 100.0).round();
            Some((
                percent(fall.before),
                percent(fall.now),
                now_s - fall.began_unix_s,
            ))
        };
        assert_eq!(fall(&[(600, 99)]), None);
        assert_eq!(fall(&[(600, 99), (180, 0)]), Some((99.0, 0.0, 180)));
        assert_eq!(fall(&[(600, 99), (10, 50)]), Some((99.0, 50.0, 10)));
        // A drop of nine percentage points is too small.
        assert_eq!(fall(&[(600, 99), (180, 90)]), None);
        // Longer drops are found in the series with longer intervals.
        assert_eq!(fall(&[(3000, 99), (1200, 0)]), Some((99.0, 0.0, 1200)));
        assert_eq!(fall(&[(7200, 99), (7200, 0)]), Some((99.0, 0.0, 7200)));
        // The hit ratio has recovered.
        assert_eq!(fall(&[(600, 99), (180, 0), (20, 99)]), None);
        // With repeated flushes, the drop starts at the first one.
        let mut flushes = vec![(600, 99)];
        flushes.extend([(20, 10), (10, 80)].repeat(5));
        flushes.push((20, 10));
        assert_eq!(fall(&flushes), Some((99.0, 10.0, 170)));
    }

    #[test]
    fn latency_is_the_quantile_of_the_interval() {
        let mut history = History::default();
        let counters = Counters::default();
        let mut served = Served::now(&counters);
        for second in 0..=60 {
            // Second 30 is slow, but has too few gets to change the p99 of the 10-second point that contains it.
            let (gets, ns) = match second {
                30 => (2, 990_000),
                51.. => (0, 0),
                _ => (100, 10_000),
            };
            counters.cmd_get.add(gets);
            served = counters.latency.record(&counters, served, ns);
            let mut latency = LatencyTotals::default();
            counters.latency.add_to(&mut latency);
            let reading = HistoryReading::default();
            history.record(reading, &latency, second, second as u64 * 1000);
        }
        let p99_us = |span| {
            let points = history.points(span, 0);
            let p99_us = points.map(|point| point.of(HistoryFigure::GetP99));
            p99_us.map(f64::round).collect::<Vec<_>>()
        };
        let seconds = p99_us(Span::Minute);
        assert_eq!((seconds[28], seconds[29]), (12.0, 1024.0));
        assert!(seconds[59].is_nan(), "{seconds:?}");
        let tens = p99_us(Span::Hour);
        assert_eq!(tens[..5], [12.0; 5]);
        assert!(tens[5].is_nan(), "{tens:?}");
    }

    #[test]
    fn a_rise_of_the_load_has_its_begin() {
        let rise = |parts: &[(u64, u64)]| {
            let mut second = 1000;
            let mut all = HistoryReading::default();
            let mut readings = vec![(second, all)];
            for &(seconds, gets) in parts {
                for _ in 0..seconds {
                    second += 1;
                    all[Gets as usize] += gets;
                    readings.push((second, all));
                }
            }
            let mut history = History::default();
            record(&mut history, readings);
            let rise = history.load_rise()?;
            let began_s = second as i64 - rise.began_unix_s;
            Some((rise.before.round(), rise.now.round(), began_s))
        };
        assert_eq!(rise(&[(600, 100), (60, 390)]), None);
        assert_eq!(rise(&[(600, 100), (60, 410)]), Some((100.0, 410.0, 60)));
        // A longer surge is found in the series with the next longer interval. A quiet night is not used as the
        // baseline.
        assert_eq!(rise(&[(3000, 9), (600, 900)]), Some((9.0, 900.0, 600)));
        assert_eq!(rise(&[(40_000, 9), (40_000, 900)]), None);
    }

    #[test]
    fn few_gets_are_no_hit_ratio() {
        let mut history = History::default();
        // One get per second, and one in three is a hit.
        let readings = (0..900).map(|second| {
            let mut all = reading(second, 0);
            all[Hits as usize] = second / 3;
            (second, all)
        });
        record(&mut history, readings);
        assert_eq!(history.hit_fall(), None);
    }
}
