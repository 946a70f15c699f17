//! Commands whose p99 latency is persistently high, and the client that fills the slow log.

use std::sync::Arc;

use super::WINDOW_S;
use crate::diagnosis::metrics::table::stats_table;
use crate::stats::latency::{LatencyCommand, LatencyTotals};
use crate::stats::slowlog::SlowlogEntry;
use crate::stats::top_k::TopK;
use crate::stats::window::Window;

stats_table! {
    /// The slowest of the commands whose p99 latency was high for half of the last minute.
    struct SlowCommand {
        command: String,
        p99_us: u64,
    }

    /// The entries of the slow log from the last minute that had a high latency.
    struct SlowLogMetrics {
        batches: u64,
        duration_us: u64,
        /// The host and command whose batches took the most time. The remaining fields are sums over those batches.
        client: String,
        client_command: String,
        client_batches: u64,
        client_duration_us: u64,
        client_requests: u64,
        /// Bytes read and written.
        client_bytes: u64,
    }
}

/// A latency above this is high, in microseconds.
pub(crate) const HIGH_LATENCY_US: u64 = 10_000;

/// Seconds between two readings of the histograms.
const INTERVAL_S: u32 = 10;

/// Number of intervals in the window that must have a high p99. One preempted batch of many requests raises the p99 of
/// a whole minute, but only of one interval.
const SLOW_INTERVALS_MIN: usize = 3;

/// Minimum number of sampled requests in the window.
const SAMPLES_MIN: u64 = 30;

#[derive(Debug, Default)]
pub(crate) struct Latencies(Window<LatencyTotals, INTERVAL_S, WINDOW_S>);

impl Latencies {
    pub(crate) fn record(&mut self, latency: &LatencyTotals, now_s: u32) {
        self.0.entry_with(now_s, || latency.clone());
    }

    pub(crate) fn slowest(&self, now_s: u32) -> Option<SlowCommand> {
        let slow = LatencyCommand::ALL.into_iter().filter_map(|command| {
            Some(SlowCommand {
                p99_us: self.high_p99_us(command, now_s)?,
                command: command.name().to_owned(),
            })
        });
        slow.max_by_key(|slow| slow.p99_us)
    }

    fn high_p99_us(&self, command: LatencyCommand, now_s: u32) -> Option<u64> {
        let histograms = || self.0.recent(now_s).map(|(_, all)| all.of(command));
        let high_us = |p99_ns: u64| Some(p99_ns.div_ceil(1000)).filter(|us| *us > HIGH_LATENCY_US);
        let slow_intervals = histograms()
            .zip(histograms().skip(1))
            .filter_map(|(before, after)| high_us(after.since(before).quantile_ns(990)?))
            .count();
        let window = histograms().next_back()?.since(histograms().next()?);
        if slow_intervals < SLOW_INTERVALS_MIN || window.count() < SAMPLES_MIN {
            return None;
        }
        high_us(window.quantile_ns(990)?)
    }
}

impl SlowLogMetrics {
    /// Returns `None` if no recent batch had a high latency. The threshold of the slow log itself can be lower.
    pub(crate) fn of(entries: &[Arc<SlowlogEntry>], now_unix_s: i64) -> Option<Self> {
        let slow = entries.iter().filter(|entry| {
            now_unix_s.abs_diff(entry.unix_s) < u64::from(WINDOW_S)
                && entry.duration_us >= HIGH_LATENCY_US
        });
        let mut sources = TopK::<_, Self, 32>::default();
        for entry in slow.clone() {
            let sums = sources.add(&(host_of(&entry.address), entry.command), entry.duration_us);
            sums.client_batches += 1;
            sums.client_requests += entry.requests;
            sums.client_bytes += entry.bytes_read + entry.bytes_written;
        }
        let top = sources.top()?;
        Some(Self {
            batches: slow.clone().count() as u64,
            duration_us: slow.map(|entry| entry.duration_us).sum(),
            client: top.name.0.to_owned(),
            client_command: top.name.1.to_owned(),
            client_duration_us: top.count,
            ..top.details
        })
    }
}

/// Extracts the host from an address such as `tcp6:[::1]:7`. Clients of a unix socket have the host `unix`.
fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.split_once(':').map_or(host, |(_, host)| host);
    host.trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::Registry;
    use crate::stats::latency::Served;
    use crate::stats::sampler::Sampling;

    #[test]
    fn only_a_persistently_high_p99_is_reported_and_it_ends_within_a_minute() {
        let registry = Registry::new(1, Sampling::default());
        let counters = registry.worker(0);
        let mut window = Latencies::default();
        let mut now_s = 0;
        let mut interval = |latency_ms: u64| {
            let before = Served::now(&counters);
            counters.cmd_set.add(100);
            counters
                .latency
                .record(&counters, before, latency_ms * 1_000_000);
            now_s += INTERVAL_S;
            window.record(&registry.totals().latency, now_s);
            window.slowest(now_s).map(|slow| slow.command)
        };
        for _ in 0..1000 {
            assert_eq!(interval(1), None);
        }
        let set = Some("set");
        let seen = [50, 50, 50, 1, 1, 1, 1].map(interval);
        assert_eq!(
            seen.each_ref().map(Option::as_deref),
            [None, None, set, set, set, set, None]
        );
    }

    #[test]
    fn the_slow_log_is_summed_by_host_and_command() {
        let entry = |address: &str, command, duration_us, unix_s| {
            Arc::new(SlowlogEntry {
                address: address.to_owned(),
                command,
                duration_us,
                unix_s,
                ..SlowlogEntry::default()
            })
        };
        let entries = [
            entry("tcp6:[::1]:7", "get", 20_000, 100),
            entry("tcp6:[::1]:8", "get", 20_000, 100),
            entry("tcp:192.0.2.7:5", "set", 30_000, 100),
            entry("tcp:192.0.2.7:5", "set", 900_000, 40),
            entry("unix:", "get", 9_999, 100),
        ];
        let summary = SlowLogMetrics::of(&entries, 100).expect("slow batches");
        assert_eq!((&*summary.client, &*summary.client_command), ("::1", "get"));
        assert_eq!((summary.batches, summary.client_duration_us), (3, 40_000));
        assert!(SlowLogMetrics::of(&entries, 160).is_none());
        let hosts = ["unix:", "tcp:192.0.2.7:5"].map(host_of);
        assert_eq!(hosts, ["unix", "192.0.2.7"]);
    }
}
