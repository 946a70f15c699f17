//! What the cache held when the daemon started, and how soon clients began to read from it. No state survives a crash,
//! so this is the only evidence that the daemon has replaced one that clients depended on.

use super::table::stats_table;
use crate::stats::Totals;

/// Clients count as reading from this many gets on. Health checks send fewer.
const FIRST_GETS: u64 = 100;

stats_table! {
    #[derive(Copy)]
    struct StartupMetrics {
        /// The items that a warm restart has kept.
        kept_items: u64,
        /// The items that were in the cache before clients began to read, whatever their source.
        preloaded_items: u64,
        /// The uptime at which clients began to read.
        first_gets_s: u64,
    }
}

#[derive(Debug, Default)]
pub(crate) struct Startup {
    kept_items: Option<u64>,
    preloaded_items: u64,
    /// `None` until clients read.
    pub(crate) report: Option<StartupMetrics>,
}

impl Startup {
    pub(crate) fn record(&mut self, totals: &Totals, items: u64, uptime_s: u32) {
        let kept_items = *self
            .kept_items
            .get_or_insert(items.saturating_sub(totals.cmd_set));
        if totals.cmd_get < FIRST_GETS {
            self.preloaded_items = items;
            return;
        }
        // A benchmark can load and read between two readings. An application stores about one item for each miss.
        let misses = totals.cmd_get.saturating_sub(totals.get_hits);
        self.report.get_or_insert(StartupMetrics {
            kept_items,
            preloaded_items: self.preloaded_items.max(items.saturating_sub(2 * misses)),
            first_gets_s: uptime_s.into(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records the items, gets and sets of each second. All gets miss.
    fn startup(seconds: &[(u64, u64, u64)]) -> Option<(u64, u64, u64)> {
        let mut startup = Startup::default();
        for (uptime_s, &(items, cmd_get, cmd_set)) in (0..).zip(seconds) {
            let totals = Totals {
                cmd_get,
                cmd_set,
                ..Totals::default()
            };
            startup.record(&totals, items, uptime_s);
        }
        let report = startup.report?;
        Some((
            report.kept_items,
            report.preloaded_items,
            report.first_gets_s,
        ))
    }

    #[test]
    fn items_that_follow_misses_are_not_preloaded() {
        let refill = [
            (0, 0, 0),
            (5, 5, 5),
            (9000, 9000, 9000),
            (50_000, 9000, 50_000),
        ];
        assert_eq!(startup(&refill), Some((0, 5, 2)));
        assert_eq!(startup(&[(200, 200, 200)]), Some((0, 0, 0)));
    }

    #[test]
    fn items_that_precede_the_gets_are_preloaded() {
        let warm_restart = [(70, 0, 0), (300, 230, 230)];
        assert_eq!(startup(&warm_restart), Some((70, 70, 1)));
        let benchmark = [(0, 0, 0), (5000, 0, 5000), (5000, 90_000, 5000)];
        assert_eq!(startup(&benchmark), Some((0, 5000, 2)));
        let fast_benchmark = [(0, 0, 0), (5000, 500, 5000)];
        assert_eq!(startup(&fast_benchmark), Some((0, 4000, 1)));
        assert_eq!(startup(&[(0, 0, 0), (3, 99, 3)]), None);
    }
}
