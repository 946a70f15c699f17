//! Who holds the connections, whether their number is growing, and recent failures to accept.

use std::collections::HashMap;

use super::MEMORY_S;
use crate::diagnosis::metrics::hosts::{Host, HostShare};
use crate::diagnosis::metrics::table::stats_table;
use crate::stats::window::Window;

stats_table! {
    struct ConnectionMetrics {
        /// Accepts that failed for lack of file descriptors, and overflows of the accept queue. Each count starts again
        /// after three minutes without such an event.
        descriptor_shortages: u64,
        queue_overflows: u64,
        /// `None` without connections.
        top_host: Option<TopHost> = "",
        /// The host that opens the most connections, and its share.
        opener: Option<String>,
        opener_percent: Option<u64>,
    }

    /// The host with the most connections at the last connection_counts, beside all hosts.
    struct TopHost {
        all_open: u64 = "open",
        all_idle: u64 = "idle",
        /// The gradual increase of all connections in the last ten minutes, as in a leak.
        growth: u64,
        address: String = "client",
        open: u64 = "client_open",
        idle: u64 = "client_idle",
    }
}

/// Seconds between two censuses, unless the number of connections changes quickly.
const INTERVAL_S: u32 = 10;

/// A connection without input for this many seconds is idle.
const IDLE_S: u32 = 10;

/// Growth is measured over this many intervals, one for each bit of [`ConnectionCounts::opening_intervals`].
const GROWTH_INTERVALS: u32 = u64::BITS;

/// Connections that were opened in fewer intervals than this are a pool that has started, and not a trend.
const TREND_INTERVALS_MIN: u32 = 3;

#[derive(Debug, Default)]
struct HostConnections {
    open: u64,
    idle: u64,
}

/// Counts the open connections.
#[derive(Debug, Default)]
pub(crate) struct ConnectionCounts {
    hosts: HashMap<Host, HostConnections>,
    /// Bit `n` is set if a connection that is still open was accepted `n` intervals ago.
    opening_intervals: u64,
}

impl ConnectionCounts {
    pub(crate) fn add(&mut self, host: Host, age_s: u32, idle_s: u32) {
        let connections = self.hosts.entry(host).or_default();
        connections.open += 1;
        connections.idle += u64::from(idle_s >= IDLE_S);
        self.opening_intervals |= 1_u64.checked_shl(age_s / INTERVAL_S).unwrap_or(0);
    }
}

/// The number of events since the last quiet period.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Burst {
    count: u64,
    last_s: u32,
}

impl Burst {
    pub(crate) const fn add(&mut self, count: u64, now_s: u32) {
        if count > 0 {
            self.count = self.count(now_s) + count;
            self.last_s = now_s;
        }
    }

    pub(crate) const fn count(self, now_s: u32) -> u64 {
        if now_s.abs_diff(self.last_s) <= MEMORY_S {
            self.count
        } else {
            0
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Connections {
    connection_counts: ConnectionMetrics,
    pub(crate) descriptor_shortages: Burst,
    pub(crate) queue_overflows: Burst,
    /// The number of connections at each connection_counts.
    counts: Window<u64, 1, { GROWTH_INTERVALS * INTERVAL_S - 1 }>,
}

impl Connections {
    /// Whether a connection_counts is due, given the current number of connections. The scan is limited to one a
    /// second.
    pub(crate) fn needs_census(&self, open: u64, now_s: u32) -> bool {
        self.counts.baseline(now_s).is_none_or(|&(at_s, counted)| {
            let age_s = now_s.abs_diff(at_s);
            age_s >= INTERVAL_S || (age_s > 0 && open.abs_diff(counted) > 4 + counted / 10)
        })
    }

    pub(crate) fn record(&mut self, connection_counts: &ConnectionCounts, now_s: u32) {
        let open = connection_counts.hosts.values().map(|host| host.open).sum();
        *self.counts.entry(now_s) = open;
        let fewest = self.counts.recent(now_s).map(|(_, count)| *count).min();
        let growth = if connection_counts.opening_intervals.count_ones() >= TREND_INTERVALS_MIN {
            open - fewest.unwrap_or(open)
        } else {
            0
        };
        let hosts = connection_counts.hosts.iter();
        let top = hosts.max_by_key(|(host, connections)| (connections.open, **host));
        self.connection_counts.top_host = top.map(|(host, top)| TopHost {
            all_open: open,
            all_idle: connection_counts.hosts.values().map(|host| host.idle).sum(),
            growth,
            address: host.to_string(),
            open: top.open,
            idle: top.idle,
        });
    }

    pub(crate) fn report(&self, top_opener: Option<HostShare>, now_s: u32) -> ConnectionMetrics {
        ConnectionMetrics {
            opener: top_opener.map(|it| it.host.to_string()),
            opener_percent: top_opener.map(|it| it.percent),
            descriptor_shortages: self.descriptor_shortages.count(now_s),
            queue_overflows: self.queue_overflows.count(now_s),
            ..self.connection_counts.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes a connection_counts every ten seconds. `opened_s` has the times at which a host opens connections that
    /// stay idle.
    fn census_at(end_s: u32, opened_s: &[u32]) -> TopHost {
        let mut pressure = Connections::default();
        for now_s in (0..=end_s).step_by(10) {
            let mut connection_counts = ConnectionCounts::default();
            connection_counts.add(Host::Unix, now_s, 0);
            for age_s in opened_s.iter().filter_map(|at_s| now_s.checked_sub(*at_s)) {
                connection_counts.add(Host::Ip([192, 0, 2, 7].into()), age_s, age_s);
            }
            assert!(pressure.needs_census(1, now_s));
            pressure.record(&connection_counts, now_s);
            assert!(!pressure.needs_census(1000, now_s));
        }
        pressure.connection_counts.top_host.expect("connections")
    }

    #[test]
    fn a_leak_grows_and_a_pool_that_has_started_does_not() {
        let leak = census_at(100, &(1..=100).collect::<Vec<_>>());
        assert_eq!(leak.address, "192.0.2.7");
        assert_eq!((leak.growth, leak.open, leak.idle), (100, 100, 90));
        assert_eq!((leak.all_open, leak.all_idle), (101, 90));
        assert_eq!(census_at(100, &[50; 100]).growth, 0);
        assert_eq!(census_at(800, &(1..=100).collect::<Vec<_>>()).growth, 0);
    }

    #[test]
    fn a_burst_ends_after_a_quiet_period() {
        let mut burst = Burst::default();
        burst.add(2, 1000);
        burst.add(3, 1180);
        burst.add(0, 1300);
        assert_eq!([burst.count(1360), burst.count(1361)], [5, 0]);
    }
}
