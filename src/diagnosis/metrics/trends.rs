//! Changes in the hit ratio and the load, from the exact counters in the history.

use super::table::stats_table;
use crate::stats::history::HistoryFigure::{Gets, Hits};
use crate::stats::history::{GROUP_GETS_MIN, History, Point, Span, median};

stats_table! {
    /// Rates are per second.
    struct Trends {
        hit_ratio_drop: Option<HitRatioDrop> = "",
        misses_before_drop: Option<f64> = "misses_per_s_before",
        /// The hit ratio and the get rate of the last minute, if it had enough gets.
        minute_hit_percent: Option<f64> = "hit_percent_1m",
        minute_gets: Option<f64> = "gets_per_s_1m",
        /// The median of the last minute, which a single burst does not raise.
        minute_misses: Option<f64> = "misses_per_s_1m",
        load_surge: Option<LoadSurge> = "",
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
            minute_misses: median(minute.iter().map(|it| (it.of(Gets) - it.of(Hits)).max(0.0))),
            load_surge: history.load_rise().map(|rise| LoadSurge {
                before: rise.before,
                now: rise.now,
                since_s: age_s(rise.began_unix_s, now_unix_s),
            }),
        }
    }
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
