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
        hit_levels: Option<HitLevels> = "hit_level:",
        /// The median of the last minute, which a single burst does not raise.
        minute_misses: Option<f64> = "misses_per_s_1m",
        load_surge: Option<LoadSurge> = "",
        collapse: Option<Collapse> = "collapse:",
    }

    /// Hit ratios of the ten-second points that had gets.
    #[derive(Copy)]
    struct HitLevels {
        /// The upper quartile of the last hour.
        usual: f64 = "usual_percent",
        /// The best of the last four, which a burst of misses does not lower.
        now: f64 = "percent",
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
        let minute: Vec<&Point> = history.points(Span::Minute, 0).collect();
        let sum = |metric| minute.iter().map(|point| point.of(metric)).sum::<f64>();
        // On an idle server, the latest gets can be hours old, and their hit ratio says nothing about now.
        let minute_rate = sum(Gets) / minute.len().max(1) as f64;
        let fall = history.hit_fall();
        let fall = fall.filter(|fall| COLLAPSE_FACTOR * minute_rate >= fall.gets);
        let gets = Some(sum(Gets)).filter(|gets| *gets >= GROUP_GETS_MIN);
        Self {
            hit_ratio_drop: fall.map(|fall| HitRatioDrop {
                before: 100.0 * fall.before,
                now: 100.0 * fall.now,
                since_s: age_s(fall.began_unix_s, now_unix_s),
                gets_before: fall.gets_before,
                gets: fall.gets,
            }),
            misses_before_drop: fall.and_then(|fall| history.misses_before(&fall)),
            minute_hit_percent: gets.map(|gets| 100.0 * sum(Hits) / gets),
            minute_gets: gets.map(|gets| gets / minute.len() as f64),
            hit_levels: HitLevels::find(history),
            minute_misses: median(minute.iter().map(|it| (it.of(Gets) - it.of(Hits)).max(0.0))),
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
        let windows = newest_first.array_windows::<{ STEADY_POINTS + 2 }>();
        // The point in between has some of both rates.
        for (count, [latest, between, earlier @ ..]) in (1..).zip(windows) {
            highest = highest.max(rate(latest));
            let earlier = earlier.iter().map(rate);
            let least = STEADY_RATE_MIN.max(COLLAPSE_FACTOR * highest);
            if count >= COLLAPSED_POINTS_MIN && earlier.clone().all(|rate| rate >= least) {
                // The end of a batch job only returns to the usual traffic.
                let all_earlier = newest_first[count..].iter().map(rate);
                let usual = median(all_earlier.filter(|rate| *rate > 0.0))?;
                return (usual >= least).then_some(Self {
                    before: median(earlier)?,
                    now: rate(&newest_first[0]),
                    since_s: age_s(between.unix_s, now_unix_s),
                });
            }
        }
        None
    }
}

impl HitLevels {
    fn find(history: &History) -> Option<Self> {
        let points = history.points(Span::Hour, 0);
        let busy = points.filter(|point| point.of(Gets) >= STEADY_RATE_MIN);
        let mut percents: Vec<f64> = busy.map(|it| 100.0 * it.of(Hits) / it.of(Gets)).collect();
        let now = percents
            .last_chunk::<4>()?
            .iter()
            .copied()
            .fold(0.0, f64::max);
        percents.sort_by(f64::total_cmp);
        let usual = percents[percents.len() * 3 / 4];
        Some(Self { usual, now })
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
    fn bursts_of_misses_do_not_lower_the_current_level() {
        let levels = |phases: &[_]| trends(phases).hit_levels.map(|it| (it.usual, it.now));
        assert_eq!(
            levels(&[(50, 50, 50), (10, 80, 50)].repeat(15)),
            Some((100.0, 100.0))
        );
        assert_eq!(
            levels(&[(600, 100, 100), (40, 100, 92)]),
            Some((100.0, 92.0))
        );
    }

    #[test]
    fn a_drop_ends_a_minute_after_its_traffic() {
        let good = (120, 1000, 1000);
        let burst = (10, 18_000, 0);
        for (phases, has_drop) in [
            (&[good, burst][..], true),
            (&[good, burst, (30, 0, 0)], true),
            (&[good, burst, (61, 0, 0)], false),
            (&[good, burst, (400, 0, 0), (1, 3, 0)], false),
            // A quiet server needs minutes to collect enough gets.
            (&[(1500, 1, 1), (400, 1, 0)], true),
        ] {
            assert_eq!(
                trends(phases).hit_ratio_drop.is_some(),
                has_drop,
                "{phases:?}"
            );
        }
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
            (&[(600, 20, 0), (80, 300, 0), (600, 20, 0)], false),
            (&evening, false),
        ] {
            assert_eq!(trends(phases).collapse.is_some(), is_collapse, "{phases:?}");
        }
    }
}
