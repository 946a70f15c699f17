//! The table of client hosts: who sends the requests, who opens the connections, and who still works without TLS.
//!
//! A scan of the open connections alone misses clients such as PHP and cron jobs. A closing connection therefore adds
//! its counts to a [`HostReading`], which the maintenance thread takes, completes with the open connections, and merges
//! into the [`HostTable`]. Workers never lock that table to serve or close a connection.
//!
//! **Invariant:** whatever does not fit is added to the row [`Host::Other`]. Totals therefore stay exact, and a request
//! without TLS can lose its address, but never disappears.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use super::table::{Row, stats_table};
use crate::stats::recent::{ClientLoad, PERIOD_S};

stats_table! {
    /// `stats hosts`, the busiest first. `lists::HOSTS` describes the fields.
    struct HostStats {
        hosts: Vec<HostMetrics> = "host:",
    }

    struct HostMetrics {
        addr: String,
        requests_per_s: Option<f64>,
        share_percent: Option<f64>,
        requests: u64,
        connections: u64,
        connections_per_s: Option<f64>,
        idle_s: Option<u64>,
        plaintext_idle_s: Option<u64>,
        plaintext_connections: u64,
    }

    /// The hosts that have sent requests over TCP without TLS, within [`PLAINTEXT_MEMORY_S`].
    struct PlaintextMetrics {
        /// The number of hosts that are active. All hosts beyond the table count as one.
        active: u64,
        /// The number of the others.
        inactive: u64,
        /// Whether there are such hosts beyond the table.
        has_overflow: bool,
        /// Active hosts come first. The order is otherwise by address, so that the series of a metric are stable. A
        /// last row `other` stands for all hosts beyond [`PLAINTEXT_ROW_COUNT_MAX`].
        hosts: Vec<PlaintextHost> = "host:",
    }

    struct PlaintextHost {
        addr: String,
        /// Time since its last request without TLS.
        idle_s: u64,
        /// Its open connections without TLS that have sent a request.
        connections: u64,
    }
}

impl Row for HostMetrics {}
impl Row for PlaintextHost {}

impl PlaintextHost {
    /// Whether requiring TLS would probably break this host now.
    pub(crate) fn is_active(&self) -> bool {
        self.connections > 0 || self.idle_s <= PERIOD_S.into()
    }
}

/// Maximum number of hosts in the table, which then takes about 200 KiB.
pub(crate) const HOST_COUNT_MAX: usize = 1024;

/// Maximum number of hosts that [`PlaintextMetrics`] names.
const PLAINTEXT_ROW_COUNT_MAX: usize = 20;

/// How long a request without TLS is remembered, in seconds. That covers a nightly job.
pub(crate) const PLAINTEXT_MEMORY_S: u32 = 25 * 3600;

#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) enum Host {
    /// All clients of Unix sockets.
    Unix,
    Ip(IpAddr),
    /// All hosts that do not fit.
    Other,
}

impl Host {
    pub(crate) fn of_peer(ip: Option<IpAddr>) -> Self {
        ip.map_or(Self::Unix, Self::Ip)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix => out.write_str("unix"),
            Self::Ip(ip) => ip.fmt(out),
            Self::Other => out.write_str("other"),
        }
    }
}

/// What one connection has done, or several connections of a host. Times are in seconds of uptime.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HostActivity {
    pub(crate) counts: IntervalCounts,
    pub(crate) open: u64,
    /// The open connections that have sent a request without TLS.
    pub(crate) plaintext_open: u64,
    pub(crate) request_s: Option<u32>,
    pub(crate) plaintext_request_s: Option<u32>,
}

/// Counts within one interval of [`ClientLoad`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IntervalCounts {
    pub(crate) requests: u64,
    pub(crate) opened: u64,
    /// The requests and the port of the connection with the most requests.
    pub(crate) busiest_connection: (u64, u16),
}

impl IntervalCounts {
    fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.opened += other.opened;
        self.busiest_connection = self.busiest_connection.max(other.busiest_connection);
    }
}

impl HostActivity {
    fn add(&mut self, other: Self) {
        self.counts.add(other.counts);
        self.open += other.open;
        self.plaintext_open += other.plaintext_open;
        self.request_s = self.request_s.max(other.request_s);
        self.plaintext_request_s = self.plaintext_request_s.max(other.plaintext_request_s);
    }
}

/// The activity that has not been merged into the table yet.
#[derive(Debug, Default)]
pub struct HostReading(BTreeMap<Host, HostActivity>);

impl HostReading {
    /// The connection limit bounds the number of these.
    pub(crate) fn add_open(&mut self, host: Host, activity: HostActivity) {
        self.0.entry(host).or_default().add(activity);
    }

    pub(crate) fn add_closed(&mut self, host: Host, activity: HostActivity) {
        // Hosts that use TLS must not crowd out the last one that does not.
        let count_max = match activity.plaintext_request_s {
            Some(_) => 2 * HOST_COUNT_MAX,
            None => HOST_COUNT_MAX,
        };
        let fits = self.0.len() < count_max || self.0.contains_key(&host);
        self.add_open(if fits { host } else { Host::Other }, activity);
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct HostRow {
    /// Has the counts of the current interval.
    activity: HostActivity,
    /// The counts of the last complete interval. `None` for a host that is newer.
    last: Option<IntervalCounts>,
    /// The requests of all complete intervals.
    requests: u64,
}

impl HostRow {
    fn add(&mut self, other: &Self) {
        self.activity.add(other.activity);
        if let Some(last) = other.last {
            self.last.get_or_insert_default().add(last);
        }
        self.requests += other.requests;
    }

    fn recent_requests(&self) -> u64 {
        self.activity.counts.requests + self.last.map_or(0, |last| last.requests)
    }

    /// The time since the last request without TLS, unless that has been forgotten.
    fn plaintext_idle_s(&self, now_s: u32) -> Option<u64> {
        let idle_s = now_s.saturating_sub(self.activity.plaintext_request_s?);
        (idle_s <= PLAINTEXT_MEMORY_S || self.activity.plaintext_open > 0).then_some(idle_s.into())
    }

    fn is_obsolete(&self, now_s: u32) -> bool {
        let is_recent = |at_s| now_s.saturating_sub(at_s) <= PERIOD_S;
        self.activity.open == 0
            && self.last.is_some_and(|last| last.opened == 0)
            && !self.activity.request_s.is_some_and(is_recent)
            && self.plaintext_idle_s(now_s).is_none()
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct HostShare {
    pub(crate) host: Host,
    pub(crate) percent: u64,
}

#[derive(Debug, Default)]
pub(crate) struct HostTable {
    rows: BTreeMap<Host, HostRow>,
    /// The length of the last complete interval, and all its requests.
    interval_s: u32,
    interval_requests: u64,
    /// The host that opened the most connections in the last interval that had any.
    pub(crate) top_opener: Option<HostShare>,
}

impl HostTable {
    /// Merges a reading that does not end the interval.
    pub(crate) fn record(&mut self, reading: HostReading) {
        self.merge(reading);
        self.trim();
    }

    /// Merges the last reading of an interval. `requests` is the server's own count for it, which includes UDP.
    pub(crate) fn end_interval(
        &mut self,
        reading: HostReading,
        requests: u64,
        interval_s: u32,
        now_s: u32,
    ) -> ClientLoad {
        self.merge(reading);
        let mut total = IntervalCounts::default();
        for row in self.rows.values_mut() {
            let counts = std::mem::take(&mut row.activity.counts);
            total.add(counts);
            row.requests += counts.requests;
            row.last = Some(counts);
        }
        self.rows.retain(|_, row| !row.is_obsolete(now_s));
        self.interval_s = interval_s;
        self.interval_requests = requests.max(total.requests);
        if let Some((host, opened)) = self.top(|row| row.last.map_or(0, |last| last.opened)) {
            self.top_opener = Some(HostShare {
                host,
                percent: 100 * opened / total.opened,
            });
        }
        let load = self.load();
        self.trim();
        load
    }

    fn merge(&mut self, reading: HostReading) {
        // Each reading has all open connections.
        for row in self.rows.values_mut() {
            row.activity.open = 0;
            row.activity.plaintext_open = 0;
        }
        for (host, activity) in reading.0 {
            self.rows.entry(host).or_default().activity.add(activity);
        }
    }

    /// Keeps the hosts that send over 1% of the requests, then those without TLS, and then the busiest.
    fn trim(&mut self) {
        if self.rows.len() <= HOST_COUNT_MAX {
            return;
        }
        let total: u64 = self.rows.values().map(HostRow::recent_requests).sum();
        let mut other = self.rows.remove(&Host::Other).unwrap_or_default();
        let mut rows: Vec<_> = std::mem::take(&mut self.rows).into_iter().collect();
        rows.select_nth_unstable_by_key(HOST_COUNT_MAX - 1, |(_, row)| {
            let requests = row.recent_requests();
            let activity = row.activity;
            Reverse((
                requests > total / 100,
                activity.plaintext_open > 0,
                activity.plaintext_request_s,
                requests,
                activity.request_s,
            ))
        });
        for (_, row) in rows.drain(HOST_COUNT_MAX - 1..) {
            other.add(&row);
        }
        self.rows = rows.into_iter().chain([(Host::Other, other)]).collect();
    }

    /// The single host with the highest count above zero.
    fn top(&self, count: impl Fn(&HostRow) -> u64) -> Option<(Host, u64)> {
        let counts = self.rows.iter().map(|(host, row)| (*host, count(row)));
        let counts = counts.filter(|&(host, count)| host != Host::Other && count > 0);
        counts.max_by_key(|(_, count)| *count)
    }

    fn load(&self) -> ClientLoad {
        let mut load = ClientLoad {
            interval_s: self.interval_s,
            requests: self.interval_requests,
            ..ClientLoad::default()
        };
        if let Some((host, open)) = self.top(|row| row.activity.open) {
            load.most_connected = host.to_string();
            load.most_connections = open;
        }
        let Some((host, requests)) = self.top(HostRow::recent_requests) else {
            return load;
        };
        let is_present = |row: &&HostRow| row.activity.open + row.recent_requests() > 0;
        let is_only_host = self.rows.values().filter(is_present).count() == 1;
        let (most, port) = self.rows[&host].last.unwrap_or_default().busiest_connection;
        // The host says little if there is no other, or if one of its connections sends most of its requests.
        (load.busiest, load.busiest_requests) = match host {
            _ if !is_only_host && most * 2 <= requests => (host.to_string(), requests),
            Host::Ip(ip) => (SocketAddr::new(ip, port).to_string(), most),
            Host::Unix | Host::Other => (format!("{host}:"), most),
        };
        load
    }

    pub(crate) fn report(&self, now_s: u32) -> HostStats {
        let per_s = |count: u64| count as f64 / f64::from(self.interval_s.max(1));
        let percent = |count: u64| 100.0 * count as f64 / self.interval_requests.max(1) as f64;
        let mut rows: Vec<_> = self.rows.iter().collect();
        rows.sort_by_key(|(_, row)| Reverse((row.recent_requests(), row.activity.request_s)));
        let hosts = rows.into_iter().map(|(host, row)| HostMetrics {
            addr: host.to_string(),
            requests_per_s: row.last.map(|last| per_s(last.requests)),
            share_percent: row.last.map(|last| percent(last.requests)),
            requests: row.requests + row.activity.counts.requests,
            connections: row.activity.open,
            connections_per_s: row.last.map(|last| per_s(last.opened)),
            idle_s: (row.activity.request_s).map(|at_s| now_s.saturating_sub(at_s).into()),
            plaintext_idle_s: row.plaintext_idle_s(now_s),
            plaintext_connections: row.activity.plaintext_open,
        });
        HostStats {
            hosts: hosts.collect(),
        }
    }

    pub(crate) fn plaintext(&self, now_s: u32) -> PlaintextMetrics {
        let mut all = Vec::new();
        for (host, row) in &self.rows {
            if let Some(idle_s) = row.plaintext_idle_s(now_s) {
                let unnamed = PlaintextHost {
                    addr: String::new(),
                    idle_s,
                    connections: row.activity.plaintext_open,
                };
                all.push((*host, unnamed));
            }
        }
        all.sort_by_key(|(host, it)| (*host == Host::Other, !it.is_active()));
        let active = all.iter().filter(|(_, it)| it.is_active()).count();
        let mut metrics = PlaintextMetrics {
            active: active as u64,
            inactive: (all.len() - active) as u64,
            has_overflow: all.last().is_some_and(|(host, _)| *host == Host::Other),
            hosts: Vec::new(),
        };
        for (index, (host, mut it)) in all.into_iter().enumerate() {
            if let Some(other) = metrics.hosts.get_mut(PLAINTEXT_ROW_COUNT_MAX) {
                other.idle_s = other.idle_s.min(it.idle_s);
                other.connections += it.connections;
            } else {
                let is_named = index < PLAINTEXT_ROW_COUNT_MAX;
                it.addr = if is_named { host } else { Host::Other }.to_string();
                metrics.hosts.push(it);
            }
        }
        metrics
    }
}
