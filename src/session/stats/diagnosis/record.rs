//! Records the history, the recent counts and the samples, once a second. Reports record nothing.
//!
//! **Invariant:** the counters are read and reset only under the lock of `Shared::recent`. Otherwise an older reading
//! could follow a newer one, which would look like a reset.

use crate::VERSION;
use crate::report::units;
use crate::session::flash::tier::FlashTotals;
use crate::session::{ReadingKind, ServerStats, Shared};
use crate::stats::Totals;
use crate::stats::events::{EventKind, EventLog};
use crate::stats::failures::failed_requests;
use crate::stats::history::{HistoryFigure, HistoryReading};
use crate::stats::latency::LatencyCommand;
use crate::stats::recent::{ByCounter, RecentCounter, RecentCounts};
use crate::store::StoreTotals;
use crate::time::Now;

/// Up to this many connections are scanned in every second with requests, so that an operator sees a new host at once.
/// More are scanned every ten seconds.
const QUICK_SCAN_COUNT_MAX: u64 = 1000;

/// A snapshot of the counters and gauges of all workers.
struct ServerReading {
    totals: Totals,
    store: StoreTotals,
    server: ServerStats,
    flushes: u64,
    flash: FlashTotals,
}

impl ServerReading {
    /// Briefly locks each shard.
    fn take(shared: &Shared) -> Self {
        Self {
            totals: shared.registry.totals(),
            store: shared.store.totals(),
            server: shared.server.stats(),
            flushes: shared.command_log.flushes().0,
            flash: shared
                .flash
                .as_ref()
                .map(|tier| tier.counts.totals())
                .unwrap_or_default(),
        }
    }

    fn recent_counts(&self) -> ByCounter<u64> {
        let Self {
            totals,
            store,
            server,
            flushes,
            flash,
        } = self;
        RecentCounter::ALL.map(|counter| match counter {
            RecentCounter::GetHits => totals.get_hits,
            RecentCounter::GetMisses => totals.get_misses,
            RecentCounter::GetExpired => totals.get_expired,
            RecentCounter::GetFlushed => totals.get_flushed,
            RecentCounter::Evictions => store.evicted,
            RecentCounter::Flushes => *flushes,
            RecentCounter::ConnectionsRefused => {
                server.rejected_connections + server.listen_disabled_num
            }
            RecentCounter::StoreNoMemory => totals.store_no_memory,
            RecentCounter::StoreTooLarge => totals.store_too_large,
            RecentCounter::StoreExpired => store.general.store_expired,
            RecentCounter::Logins => totals.auth_cmds,
            RecentCounter::LoginsFailed => totals.auth_errors,
            RecentCounter::ConnectionsOpened => server.total_connections,
            RecentCounter::Requests => totals.requests,
            RecentCounter::Snapshots => server.snapshot.map_or(0, |snapshot| snapshot.taken),
            RecentCounter::SnapshotFailures => {
                server.snapshot.map_or(0, |snapshot| snapshot.failures)
            }
            RecentCounter::TlsRefreshFailures => server.tls.map_or(0, |tls| tls.refresh_failures),
            RecentCounter::FlashWriteErrors => flash.write_errors,
            RecentCounter::FlashBadReads => flash.bad_reads,
        })
    }

    fn record(&self, recent: &mut RecentCounts, now: Now) {
        let gets = self.totals.latency.of(LatencyCommand::Get);
        recent.record(self.recent_counts(), gets, now.uptime_s);
        recent.record_memory_limit(self.store.memory_limit);
    }

    fn history(&self) -> HistoryReading {
        let Self {
            totals,
            store,
            server,
            ..
        } = self;
        let others = totals.cmd_touch
            + totals.delete_hits
            + totals.delete_misses
            + totals.incr_hits
            + totals.incr_misses
            + totals.decr_hits
            + totals.decr_misses;
        HistoryFigure::ALL.map(|metric| match metric {
            HistoryFigure::Gets => totals.cmd_get,
            HistoryFigure::Hits => totals.get_hits,
            HistoryFigure::Sets => totals.cmd_set,
            HistoryFigure::Others => others,
            HistoryFigure::Evictions => store.evicted,
            HistoryFigure::Received => totals.bytes_read,
            HistoryFigure::Sent => totals.bytes_written,
            HistoryFigure::Cpu => server.user_us + server.system_us,
            HistoryFigure::Refused => {
                server.rejected_connections + totals.denied_requests + totals.limited_requests
            }
            HistoryFigure::Errors => failed_requests(&totals.failures),
            HistoryFigure::Items => store.curr_items,
            HistoryFigure::Used => store.malloced_bytes - store.free_pages * store.page_size,
            HistoryFigure::Limit => store.memory_limit,
            HistoryFigure::Connections => server.curr_connections,
            HistoryFigure::GetP99 | HistoryFigure::SetP99 => 0,
        })
    }
}

impl Shared {
    /// Adds a point to the history, collects the samples, and returns the counters. Must be called once a second.
    pub fn record_history(&self) -> Totals {
        self.record_at(self.clock.now())
    }

    pub(in crate::session) fn record_at(&self, now: Now) -> Totals {
        let mut recent = self.recent.lock();
        let reading = ServerReading::take(self);
        reading.record(&mut recent, now);
        let latency = &reading.totals.latency;
        // If this thread has stalled, its old counters with the current time would look like a drop in traffic.
        if self.clock.now().uptime_s.abs_diff(now.uptime_s) <= 1 {
            let mut history = self.history.lock();
            history.record(
                reading.history(),
                latency,
                now.unix_s,
                self.clock.moved_uptime_ms(),
            );
            self.record_events(&mut history.events, &reading, now.unix_s);
        }
        drop(recent);
        let pair = self.pair_status();
        let delimiter = self.settings.at_startup().sampling().delimiter;
        let mut collector = self.collector.lock();
        collector.take_samples(&self.registry, &self.store, delimiter, now);
        collector.latencies.record(latency, now.uptime_s);
        let workers = self.registry.workers().iter();
        let not_stored = workers.map(|it| it.contention.not_stored.get()).sum();
        collector
            .command_mix
            .record(&reading.totals, not_stored, now.uptime_s);
        collector
            .startup
            .record(&reading.totals, reading.store.curr_items, now.uptime_s);
        if let Some(status) = pair {
            collector.shortfall.record(&status, now.uptime_s);
        }
        reading.totals
    }

    /// The recent counts, including what has happened since they were last recorded.
    pub(super) fn current_counts(&self, now: Now) -> RecentCounts {
        let recorded = self.recent.lock();
        let mut current = recorded.clone();
        ServerReading::take(self).record(&mut current, now);
        current
    }

    /// Implements `stats reset`, which does not affect the recent counts.
    pub(in crate::session) fn reset_stats(&self, now: Now) {
        let mut recent = self.recent.lock();
        ServerReading::take(self).record(&mut recent, now);
        self.registry.reset();
        self.store.reset_stats();
        self.hub.reset_counts();
        if let Some(tier) = &self.flash {
            tier.counts.reset();
        }
        self.prefix_stats.clear();
        recent.restart_from(ServerReading::take(self).recent_counts());
    }

    fn record_events(&self, events: &mut EventLog, reading: &ServerReading, unix_s: i64) {
        let store = &reading.store;
        events.record(EventKind::Start, 0, unix_s, || {
            let items = units::counted(store.curr_items, "item");
            format!("larderd {VERSION} started with {items}")
        });
        events.record(EventKind::FlushAll, reading.flushes, unix_s, || {
            let (_, client) = self.command_log.flushes();
            let client = client.trim_start_matches("client=");
            match client.trim_start_matches("tcp:") {
                "" => "flush_all through the admin listener".to_owned(),
                client => format!("flush_all by {client}"),
            }
        });
        events.record(EventKind::MemoryLimit, store.memory_limit, unix_s, || {
            let limit = units::size(store.memory_limit as f64);
            format!("memory limit changed to {limit}")
        });
        let list = self.endpoint.view();
        events.record(EventKind::NodeList, list.version().into(), unix_s, || {
            format!(
                "node list changed to {}",
                units::counted(list.nodes().len() as u64, "node")
            )
        });
    }

    /// Updates the hosts and their certificates. Must be called once a second, and not from a worker, because it visits
    /// every client.
    pub fn record_clients(&self) {
        let _alone = self.measuring_clients.lock();
        let now = self.clock.now();
        let recent = self.recent.lock();
        let ends_interval = recent.needs_clients();
        let has_new_requests = recent.has_new_requests();
        let (interval_s, requests) = recent.since_clients();
        drop(recent);
        if ends_interval {
            let reading = self.server.read_hosts(ReadingKind::EndOfInterval);
            let mut collector = self.collector.lock();
            let hosts = &mut collector.hosts;
            let load = hosts.end_interval(reading, requests, interval_s, now.uptime_s);
            drop(collector);
            self.recent.lock().record_clients(load);
        } else if has_new_requests && self.server.stats().curr_connections <= QUICK_SCAN_COUNT_MAX {
            let reading = self.server.read_hosts(ReadingKind::WithinInterval);
            self.collector.lock().hosts.record(reading);
        } else {
            return;
        }
        let used = self.server.read_certificates(now);
        let certificates = &mut self.collector.lock().client_certificates;
        certificates.record(used, now.uptime_s);
    }
}
