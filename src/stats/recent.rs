//! Counts over the last few minutes, so that health checks report current problems and not last week's.
//!
//! One reading is kept every ten seconds. [`RecentCounts::report`] subtracts the reading of five minutes ago from the
//! latest one. `stats reset` does not affect these counts. The caller passes in the counters and the uptime.

use super::latency::Histogram;
use super::window::Window;
use crate::util::named_enum::named_enum;

named_enum! {
    /// A counter with its name in `stats`.
    pub enum RecentCounter {
        GetHits = "get_hits",
        GetMisses = "get_misses",
        /// Misses because of an expired item.
        GetExpired = "get_expired",
        /// Misses because of a flushed item.
        GetFlushed = "get_flushed",
        Evictions = "evictions",
        Flushes = "flush_all",
        /// Includes the times that the server paused accepting connections.
        ConnectionsRefused = "rejected_connections",
        StoreNoMemory = "store_no_memory",
        StoreTooLarge = "store_too_large",
        StoreExpired = "store_expired",
        Logins = "auth_cmds",
        LoginsFailed = "auth_errors",
        ConnectionsOpened = "total_connections",
        /// Requests answered, counting text command lines and binary packets.
        Requests = "requests",
        Snapshots = "snapshots",
        SnapshotFailures = "snapshot_failures",
        TlsRefreshFailures = "tls_refresh_failures",
        FlashWriteErrors = "extstore_write_errors",
        FlashBadReads = "badcrc_from_extstore",
    }
}

/// In the order of [`RecentCounter::ALL`].
pub type ByCounter<T> = [T; RecentCounter::ALL.len()];

/// The period that a report covers, and the interval between the readings that are kept, in seconds.
pub(crate) const PERIOD_S: u32 = 300;
pub(crate) const INTERVAL_S: u32 = 10;

/// Minimum number of measured gets for reporting a latency quantile.
const LATENCY_SAMPLES_MIN: u64 = 100;

/// The client with the most requests since the last reading, and the one with the most connections. An address includes
/// the port if a single connection accounts for most of its host's requests.
#[derive(Clone, Debug, Default)]
pub struct ClientLoad {
    pub interval_s: u32,
    pub requests: u64,
    pub busiest: String,
    pub busiest_requests: u64,
    pub most_connected: String,
    pub most_connections: u64,
}

/// Seconds between two readings of [`ClientLoad`].
const CLIENT_INTERVAL_S: u32 = 10;

#[derive(Clone, Debug, Default)]
struct RecentReading {
    uptime_s: u32,
    counts: ByCounter<u64>,
    gets: Histogram<u64>,
}

#[derive(Clone, Debug)]
pub struct RecentCounts {
    /// The most recent reading.
    now: RecentReading,
    readings: Window<RecentReading, INTERVAL_S, PERIOD_S>,
    /// The server's raw counters at the last reading.
    last: ByCounter<u64>,
    was_reset: bool,
    /// Uptime at which each counter last increased.
    grew_s: ByCounter<Option<u32>>,
    /// The memory limit at the last reading, and the uptime at which it last rose.
    memory_limit: Option<u64>,
    limit_raised_s: Option<u32>,
    pub clients: ClientLoad,
    /// The uptime and the number of requests at the last reading of `clients`.
    clients_s: u32,
    clients_requests: u64,
    /// The client that had the most connections when a connection was refused, and how many it had.
    pub crowd: (String, u64),
    crowd_s: u32,
    crowd_refused: u64,
}

/// Counts over a period that ends now.
#[derive(Debug, PartialEq)]
pub struct RecentReport {
    pub period_s: u32,
    pub counts: ByCounter<u64>,
    /// Seconds since each counter last increased. `None` if it never has.
    pub last_s: ByCounter<Option<u32>>,
    /// Seconds since the memory limit last rose.
    pub limit_raised_s: Option<u32>,
    pub get_p99_ns: Option<u64>,
}

impl RecentCounts {
    /// Must be called at startup, while all counters are 0.
    pub fn new(uptime_s: u32) -> Self {
        let first = RecentReading {
            uptime_s,
            ..RecentReading::default()
        };
        let mut readings = Window::default();
        readings.entry_with(uptime_s, || first.clone());
        Self {
            now: first,
            readings,
            last: ByCounter::default(),
            was_reset: false,
            grew_s: ByCounter::default(),
            memory_limit: None,
            limit_raised_s: None,
            clients: ClientLoad::default(),
            clients_s: uptime_s,
            clients_requests: 0,
            crowd: Default::default(),
            crowd_s: uptime_s,
            crowd_refused: 0,
        }
    }

    /// Whether `record_clients` is due: every ten seconds, and after a connection was refused.
    pub fn needs_clients(&self) -> bool {
        self.now.uptime_s.saturating_sub(self.clients_s) >= CLIENT_INTERVAL_S
            || self.refused() > self.crowd_refused
    }

    /// The seconds and the requests since the last `record_clients`.
    pub(crate) fn since_clients(&self) -> (u32, u64) {
        let elapsed_s = self.now.uptime_s.saturating_sub(self.clients_s);
        (elapsed_s, self.requests() - self.clients_requests)
    }

    /// Whether the latest reading has found new requests.
    pub(crate) fn has_new_requests(&self) -> bool {
        self.grew_s[RecentCounter::Requests as usize] == Some(self.now.uptime_s)
    }

    pub fn record_clients(&mut self, load: ClientLoad) {
        if self.refused() > self.crowd_refused {
            self.crowd_refused = self.refused();
            let now_s = self.now.uptime_s;
            let is_old = now_s.saturating_sub(self.crowd_s) >= PERIOD_S;
            // The client that caused the refusal may have closed most of its connections by now. So do not replace a
            // recently recorded count with a smaller one.
            if is_old || load.most_connections >= self.crowd.1 {
                self.crowd = (load.most_connected.clone(), load.most_connections);
                self.crowd_s = now_s;
            }
        }
        self.clients_s = self.now.uptime_s;
        self.clients_requests = self.requests();
        self.clients = load;
    }

    fn requests(&self) -> u64 {
        self.now.counts[RecentCounter::Requests as usize]
    }

    fn refused(&self) -> u64 {
        self.now.counts[RecentCounter::ConnectionsRefused as usize]
    }

    /// Takes a reading. Call it once a second, with readings in the order in which they were taken: a counter that
    /// has decreased counts as reset. `gets` is the latency histogram of `get`.
    pub fn record(&mut self, counts: ByCounter<u64>, gets: &Histogram<u64>, uptime_s: u32) {
        for (index, count) in counts.into_iter().enumerate() {
            let grown = count.checked_sub(self.last[index]).unwrap_or(count);
            if grown > 0 {
                self.now.counts[index] += grown;
                self.grew_s[index] = Some(uptime_s);
            }
        }
        self.last = counts;
        self.now.gets.clone_from(gets);
        self.now.uptime_s = uptime_s;
        self.readings.entry_with(uptime_s, || self.now.clone());
    }

    /// Adds the memory limit to the latest reading.
    pub(crate) fn record_memory_limit(&mut self, limit: u64) {
        if self
            .memory_limit
            .replace(limit)
            .is_some_and(|before| limit > before)
        {
            self.limit_raised_s = Some(self.now.uptime_s);
        }
    }

    /// Continues from the values that the counters have after a `stats reset`.
    pub(crate) const fn restart_from(&mut self, counts: ByCounter<u64>) {
        self.last = counts;
        self.was_reset = true;
    }

    /// Whether the server's raw counters count from a `stats reset`, rather than from startup.
    pub(crate) const fn was_reset(&self) -> bool {
        self.was_reset
    }

    /// Reports the last five minutes, or the time since startup if that is shorter.
    pub fn report(&self) -> RecentReport {
        self.report_last(PERIOD_S)
    }

    /// Reports the intervals that cover the last `length_s` seconds.
    pub(crate) fn report_last(&self, length_s: u32) -> RecentReport {
        let now = &self.now;
        let first = self
            .readings
            .baseline(now.uptime_s.saturating_sub(length_s));
        let first = first.map_or(now, |(_, reading)| reading);
        let gets = now.gets.since(&first.gets);
        let get_p99_ns = if gets.count() >= LATENCY_SAMPLES_MIN {
            gets.quantile_ns(990)
        } else {
            None
        };
        RecentReport {
            period_s: now.uptime_s.saturating_sub(first.uptime_s),
            counts: std::array::from_fn(|index| now.counts[index] - first.counts[index]),
            last_s: self
                .grew_s
                .map(|grew_s| Some(now.uptime_s.saturating_sub(grew_s?))),
            limit_raised_s: self
                .limit_raised_s
                .map(|at_s| now.uptime_s.saturating_sub(at_s)),
            get_p99_ns,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RecentCounter::{ConnectionsRefused, Evictions, GetHits};
    use super::*;

    fn record(recent: &mut RecentCounts, uptime_s: u32, hits: u64, evictions: u64) {
        let mut counts = ByCounter::default();
        counts[GetHits as usize] = hits;
        counts[Evictions as usize] = evictions;
        recent.record(counts, &Histogram::default(), uptime_s);
    }

    #[test]
    fn the_largest_crowd_of_a_refusal_is_kept_for_minutes() {
        let mut recent = RecentCounts::new(0);
        let mut refuse = |uptime_s, connections| {
            let mut counts = ByCounter::default();
            counts[ConnectionsRefused as usize] = u64::from(uptime_s);
            recent.record(counts, &Histogram::default(), uptime_s);
            assert!(recent.needs_clients());
            recent.record_clients(ClientLoad {
                most_connections: connections,
                ..ClientLoad::default()
            });
            assert!(!recent.needs_clients());
            recent.crowd.1
        };
        assert_eq!([refuse(1, 30), refuse(2, 3), refuse(301, 3)], [30, 30, 3]);
    }

    #[test]
    fn a_report_has_the_last_minutes_and_the_time_of_the_last_event() {
        let mut recent = RecentCounts::new(3);
        let seen = |recent: &RecentCounts| {
            let report = recent.report();
            let of = |counter: RecentCounter| report.counts[counter as usize];
            let last_s = report.last_s[Evictions as usize];
            (report.period_s, of(GetHits), of(Evictions), last_s)
        };
        record(&mut recent, 4, 10, 0);
        assert_eq!(seen(&recent), (1, 10, 0, None));
        // An eviction after a minute, and ten hits each second.
        for uptime_s in 5..=1003 {
            record(
                &mut recent,
                uptime_s,
                u64::from(uptime_s - 3) * 10,
                u64::from(uptime_s > 60),
            );
        }
        let (period_s, hits, evictions, last_s) = seen(&recent);
        assert!((300..360).contains(&period_s), "{period_s}");
        assert_eq!(
            (hits, evictions, last_s),
            (u64::from(period_s) * 10, 0, Some(942))
        );
        // `stats reset`.
        record(&mut recent, 1004, 5, 0);
        assert_eq!(seen(&recent).1, hits + 5);
    }
}
