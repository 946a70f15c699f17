//! Changes in the hit ratio and the load, from the exact counters in the history.

use super::table::stats_table;
use crate::stats::history::HistoryFigure::{Errors, Gets, Hits, Others, Sets};
use crate::stats::history::{GROUP_GETS_MIN, History, Point, Span, median};

/// Traffic is steady if it has this many requests per second in each of this many ten-second points.
const STEADY_RATE_MIN: f64 = 10.0;
const STEADY_POINTS: usize = 6;

/// It has collapsed if it has been lower by this factor ever since, for at least this many points.
const COLLAPSE_FACTOR: f64 = 10.0;
const COLLAPSED_POINTS_MIN: usize = 2;

stats_table! {
    /// Rates are per second.
    struct Trends {
        hit_ratio_drop: Option<HitRatioDrop> = "",
        misses_before_drop: Option<f64> = "misses_per_s_before",
        /// The hit ratio and the get rate of the last minute, if it had enough gets.
        minute_hit_percent: Option<f64> = "hit_percent_1m",
        minute_gets: Option<f64> = "gets_per_s_1m",
        /// The upper quartile of the hit ratio in the last hour, as far as it had gets.
        usual_hit_percent: Option<f64>,
        /// The median of the last minute, which a single burst does not raise.
        minute_misses: Option<f64> = "misses_per_s_1m",
        /// Whether the hit ratio has been rising, as it does in a cache that warms up.
        is_warming: Option<bool> = "hit_ratio_rising",
        load_surge: Option<LoadSurge> = "",
        collapse: Option<Collapse> = "collapse:",
    }

    /// Steady traffic has stopped or collapsed within the last hour.
    #[derive(Copy)]
    struct Collapse {
        before: f64 = "before_requests_per_s",
        now: f64 = "requests_per_s",
        since_s: u64,
    }

    #[derive(Copy)]
    struct HitRatioDrop {
        before: f64 = "hit_percent_before",
        now: f64 = "hit_percent",
        since_s: u64 = "hit_fall_s",
        gets_before: f64 = "gets_per_s_before",
        gets: f64 = "gets_per_s",
    }

    /// The request rate has risen at least fourfold.
    #[derive(Copy)]
    struct LoadSurge {
        before: f64 = "requests_per_s_before",
        now: f64 = "requests_per_s",
        since_s: u64 = "request_rise_s",
    }
}

impl Trends {
    pub(crate) fn find(history: &History, now_unix_s: i64) -> Self {
        let fall = history.hit_fall();
        let minute: Vec<&Point> = history.points(Span::Minute, 0).collect();
        let gets = GetCounts::of(&minute);
        Self {
            hit_ratio_drop: fall.map(|fall| HitRatioDrop {
                before: 100.0 * fall.before,
                now: 100.0 * fall.now,
                since_s: age_s(fall.began_unix_s, now_unix_s),
                gets_before: fall.gets_before,
                gets: fall.gets,
            }),
            misses_before_drop: fall.and_then(|fall| history.misses_before(&fall)),
            minute_hit_percent: gets.map(|gets| gets.hit_percent),
            minute_gets: gets.map(|gets| gets.count / minute.len() as f64),
            usual_hit_percent: usual_hit_percent(history),
            minute_misses: median(minute.iter().map(|it| (it.of(Gets) - it.of(Hits)).max(0.0))),
            is_warming: is_hit_ratio_rising(history),
            load_surge: history.load_rise().map(|rise| LoadSurge {
                before: rise.before,
                now: rise.now,
                since_s: age_s(rise.began_unix_s, now_unix_s),
            }),
            collapse: Collapse::find(history, now_unix_s),
        }
    }
}

impl Collapse {
    fn find(history: &History, now_unix_s: i64) -> Option<Self> {
        // A request that fails has arrived too.
        let rate = |point: &&Point| {
            [Gets, Sets, Others, Errors]
                .map(|it| point.of(it))
                .iter()
                .sum()
        };
        let newest_first: Vec<&Point> = history.points(Span::Hour, 0).rev().collect();
        let mut highest: f64 = 0.0;
        for (count, points) in (1..).zip(newest_first.windows(STEADY_POINTS + 2)) {
            highest = highest.max(rate(&points[0]));
            // The point in between has some of both rates.
            let earlier = points[2..].iter().map(rate);
            let least = STEADY_RATE_MIN.max(COLLAPSE_FACTOR * highest);
            if count >= COLLAPSED_POINTS_MIN && earlier.clone().all(|rate| rate >= least) {
                return Some(Self {
                    before: median(earlier)?,
                    now: rate(&newest_first[0]),
                    since_s: age_s(points[1].unix_s, now_unix_s),
                });
            }
        }
        None
    }
}

/// Compares the last two thirds of the seconds with gets. In the first third, even clients that miss by design may not
/// have had their first hits.
fn is_hit_ratio_rising(history: &History) -> Option<bool> {
    let points = history.points(Span::Quarter, 0);
    let busy: Vec<&Point> = points.filter(|point| point.of(Gets) > 0.0).collect();
    let mut thirds = busy.rchunks(busy.len().div_ceil(3).max(1));
    let last = GetCounts::of(thirds.next()?)?;
    let middle = GetCounts::of(thirds.next()?)?;
    let variance = |gets: GetCounts| gets.hit_percent * (100.0 - gets.hit_percent) / gets.count;
    let standard_error = (variance(last) + variance(middle)).sqrt();
    Some(last.hit_percent - middle.hit_percent > 3.0 * standard_error)
}

fn usual_hit_percent(history: &History) -> Option<f64> {
    let points = history.points(Span::Hour, 0);
    let busy = points.filter(|point| point.of(Gets) >= STEADY_RATE_MIN);
    let mut percents: Vec<f64> = busy.map(|it| 100.0 * it.of(Hits) / it.of(Gets)).collect();
    percents.sort_by(f64::total_cmp);
    percents.get(percents.len() * 3 / 4).copied()
}

#[derive(Clone, Copy)]
struct GetCounts {
    count: f64,
    hit_percent: f64,
}

impl GetCounts {
    /// Sums up points of one second each. Returns `None` if they have too few gets for a hit ratio.
    fn of(points: &[&Point]) -> Option<Self> {
        let sum = |metric| points.iter().map(|point| point.of(metric)).sum::<f64>();
        let count = sum(Gets);
        let hit_percent = 100.0 * sum(Hits) / count;
        (count >= GROUP_GETS_MIN).then_some(Self { count, hit_percent })
    }
}

pub(super) fn age_s(then_unix_s: i64, now_unix_s: i64) -> u64 {
    u64::try_from(now_unix_s - then_unix_s).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::history::HistoryReading;
    use crate::stats::latency::LatencyTotals;

    /// Each phase is a duration in seconds, and the gets and the hits per second.
    fn trends(phases: &[(u32, u64, u64)]) -> Trends {
        let mut history = History::default();
        let mut reading = HistoryReading::default();
        let latency = LatencyTotals::default();
        let mut second = 0_u32;
        history.record(reading, &latency, 0, 0);
        for &(seconds, gets, hits) in phases {
            for _ in 0..seconds {
                second += 1;
                reading[Gets as usize] += gets;
                reading[Hits as usize] += hits;
                history.record(reading, &latency, second.into(), u64::from(second) * 1000);
            }
        }
        Trends::find(&history, second.into())
    }

    #[test]
    fn a_cache_that_fills_is_warming_and_clients_that_poll_are_not() {
        let filling = [(20, 200, 40), (20, 200, 85), (20, 200, 100)];
        assert_eq!(trends(&filling).is_warming, Some(true));
        let polling = [(5, 200, 0), (35, 200, 40), (20, 200, 42)];
        assert_eq!(trends(&polling).is_warming, Some(false));
    }

    #[test]
    fn only_a_sudden_and_lasting_end_of_steady_traffic_is_a_collapse() {
        let steady = (95, 160, 0);
        let evening: Vec<_> = (0..100).map(|step| (30, 1000 - 10 * step, 0)).collect();
        for (phases, is_collapse) in [
            (&[steady, (30, 0, 0)][..], true),
            (&[steady, (3000, 16, 0)], true),
            (&[steady, (70, 17, 0)], false),
            (&[steady, (15, 0, 0)], false),
            (&[steady, (70, 0, 0), (10, 160, 0)], false),
            (&[steady, (3600, 0, 0)], false),
            (&[(600, 0, 0), (30, 9000, 0), (70, 0, 0)], false),
            (&[(600, 9, 0), (70, 0, 0)], false),
            (&evening, false),
        ] {
            assert_eq!(trends(phases).collapse.is_some(), is_collapse, "{phases:?}");
        }
    }
}
