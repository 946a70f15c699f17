//! `stats recent`: the counters of the last few minutes, and any drop in the hit ratio or rise in load. Also records
//! the history that these are computed from.
//!
//! # Fields
//!
//! This group describes the last few minutes, and is the main input of `larder doctor`. It requires `+@admin`, and
//! `stats reset` does not affect it. Fields that describe an incident are present only during that incident. The keys
//! and prefixes involved are in `stats traffic`, as `cas:key`, `stampede:key`, `lock:key`, `replies:prefix` and
//! `replies:key`.
//!
//! * `period_s`: length of the window: five minutes, or less shortly after startup.
//! * `get_hits` and others: the counters of `stats`, over this window. `rejected_connections` includes
//!   `listen_disabled_num`.
//! * `<counter>:last_s`, such as `rejected_connections:last_s`: seconds since that counter last increased.
//! * `get_p99_us`: p99 latency of gets. Absent if there were too few gets.
//! * `hit_percent_before`, `hit_percent`: hit ratio before a drop, and now. Present only after a drop.
//! * `hit_fall_s`: seconds since the drop.
//! * `gets_per_s_before`, `gets_per_s`: get rate before and after the drop.
//! * `misses_per_s_before`: miss rate before the drop.
//! * `hit_percent_1m`, `gets_per_s_1m`: hit ratio and get rate of the last minute. Absent if there were too few gets.
//! * `misses_per_s_1m`: median miss rate of the last minute.
//! * `startup:first_gets_s`: uptime at which the server had answered its first 100 gets. The `startup:` fields are
//!   absent before that moment.
//! * `startup:kept_items`: items that a warm restart kept.
//! * `startup:preloaded_items`: items from any source that were in the cache before the first 100 gets.
//! * `cas:stored`: `cas` commands that succeeded in the last minute.
//! * `cas:conflicts`: `cas` commands that returned `EXISTS` in the last minute.
//! * `cas:conflict_s`: number of seconds with a conflict in the last minute.
//! * `stampede:bursts`: bursts of misses for one key in the last three minutes. Reported only if the key had repeated
//!   bursts.
//! * `stampede:duplicate_misses`: misses in those bursts, beyond the one per burst that is needed to recompute the
//!   value.
//! * `lock:held_s`: seconds since the first failed `add` on a stuck lock (see below).
//! * `lock:failed_adds`: `add` commands that failed on the stuck lock.
//! * `lock:ttl_s`: remaining TTL of the stuck lock, or 0 if it has none.
//! * `lock:was_released`: 1 if clients have deleted this key before, as they do to release a lock.
//! * `replies:*`: a comparison of the reply traffic, get rate and value size before and after a rise, with the shares
//!   of the top prefix and key. Present once the bytes sent per hit have quadrupled.
//! * `traffic:all:*`, `flush:all:*`: the fields of `stats traffic`, summed over all keys.
//! * `requests_per_s_before`, `requests_per_s`: earlier and current request rate. Present once the rate has risen
//!   fourfold.
//! * `request_rise_s`: seconds since the rise.
//! * `flush_all:client`: address and user that sent the last `flush_all`; empty for the dashboard.
//! * `auth_errors:client`: address and user of the last authentication failure.
//! * `requests:client`, `requests:client_percent`: client with the most requests in the last ten seconds, and its
//!   share. An address without a port stands for a whole host.
//! * `rejected_connections:client`, `rejected_connections:client_connections`: host with the most connections at the
//!   last refusal, and how many it held.
//! * `stalls:elapsed_us`: wall-clock time that the `stalls:` fields cover, within the last minute.
//! * `stalls:paused_us`: part of that time in which the process was paused.
//! * `stalls:throttled_us`: part of `stalls:elapsed_us` in which the process's cgroup was throttled.
//! * `stalls:longest_pause_us`, `stalls:longest_pause_age_s`: longest pause of the last three minutes, and seconds
//!   since it ended.
//! * `stalls:run_queue_us`: time that the most delayed worker waited for a CPU. 0 without `/proc`.
//! * `stalls:timeslices`: number of times that the most delayed worker was given a CPU. 0 without `/proc`.
//! * `stalls:major_faults`: major page faults in the last minute.
//! * `stalls:swapped_bytes`: memory in swap at the latest major page fault.
//! * `stalls:saturated_us`: time in which a worker was saturated, which means at least 90% busy.
//! * `stalls:saturated_workers`: highest number of workers that were saturated at once.
//! * `latency:command`, `latency:p99_us`: the slowest command and its p99 latency, among commands whose p99 was above
//!   10 ms for half of the last minute.
//! * `slow:batches`, `slow:duration_us`: number and total duration of the last minute's slow log entries that took at
//!   least 10 ms.
//! * `slow:client`, `slow:client_command` and others: the host and command that took most of `slow:duration_us`, with
//!   their batches, duration, requests and bytes.
//! * `connections:open`: connections at the last count.
//! * `connections:growth`: increase in open connections over the last ten minutes. Counts only a gradual rise, as in a
//!   connection leak.
//! * `connections:idle`: connections that have been idle for at least ten seconds, over all hosts.
//! * `connections:client`: host with the most connections.
//! * `connections:client_open`, `connections:client_idle`: that host's connections, and how many of them were idle for
//!   ten seconds.
//! * `connections:opener`, `connections:opener_percent`: host that opens the most connections, and its share in a
//!   sample.
//! * `connections:descriptor_shortages`: accepts that failed for lack of file descriptors. Reset after three minutes
//!   without a failure.
//! * `connections:queue_overflows`: overflows of the accept queue. Reset after three minutes without an overflow.
//!
//! A **stuck lock** is an item on which `add` has kept failing for at least 45 seconds, during which no client has read
//! or changed the item. Stuck locks are not detected with `-C`.

use crate::VERSION;
use crate::report::units;
use crate::session::flash::tier::FlashTotals;
use crate::session::stats::writer::{StatValue, StatsWriter};
use crate::session::{ServerStats, Shared};
use crate::stats::Totals;
use crate::stats::events::{EventKind, EventLog};
use crate::stats::failures::failed_requests;
use crate::stats::history::{Change, HistoryFigure, HistoryReading};
use crate::stats::latency::LatencyCommand;
use crate::stats::recent::{ByCounter, RecentCounter};
use crate::stats::startup::StartupReading;
use crate::store::StoreTotals;
use crate::time::Now;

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

    fn startup(&self, now: Now) -> StartupReading {
        StartupReading {
            uptime_s: now.uptime_s.into(),
            items: self.store.curr_items,
            gets: self.totals.cmd_get,
            hits: self.totals.get_hits,
            sets: self.totals.cmd_set,
        }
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
    /// Adds a point to the history and returns the counters. Must be called once a second, and before building a
    /// report.
    pub fn record_history(&self) -> Totals {
        self.record_traffic(self.clock.now());
        if let Some(status) = self.pair_status() {
            let now_s = self.clock.now().uptime_s;
            self.standby_shortfall.lock().update(&status, now_s);
        }
        let began_s = self.clock.now().uptime_s;
        let reading = ServerReading::take(self);
        let mut history = self.history.lock();
        // Read the time under the lock, so that the points are recorded in order.
        let now = self.clock.now();
        if now.uptime_s.abs_diff(began_s) > 1 {
            // This thread stalled while it read the counters. Discard them, because old counters recorded with the
            // current time would look like a drop in traffic.
            return reading.totals;
        }
        let latency = &reading.totals.latency;
        let uptime_ms = self.clock.moved_uptime_ms();
        history.record(reading.history(), latency, now.unix_s, uptime_ms);
        history.startup.record(reading.startup(now));
        self.record_events(&mut history.events, &reading, now.unix_s);
        self.registry.record_requests(now.uptime_s);
        let gets = latency.of(LatencyCommand::Get);
        let mut recent = self.recent.lock();
        recent.record(reading.recent_counts(), gets, now.uptime_s);
        reading.totals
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

    /// Finds the busiest clients. Must be called once a second, and not from a worker, because it visits every client.
    pub fn record_clients(&self) {
        let _alone = self.measuring_clients.lock();
        if self.recent.lock().needs_clients() {
            let load = self.server.client_load();
            self.recent.lock().record_clients(load);
        }
    }
}

/// `stats recent`.
pub(crate) fn recent(shared: &Shared, now: Now, out: &mut StatsWriter<'_>) {
    shared.record_history();
    let report = shared.recent.lock().report();
    out.add("period_s", report.period_s);
    for (counter, count) in RecentCounter::ALL.into_iter().zip(report.counts) {
        out.add(counter.name(), count);
    }
    if let Some(p99_ns) = report.get_p99_ns {
        out.add("get_p99_us", p99_ns.div_ceil(1000));
    }
    super::pressure::write(shared, now, out);
    let history = shared.history.lock();
    let age_s = |change: &Change| (now.unix_s - change.began_unix_s).max(0);
    if let Some(fall) = history.hit_fall() {
        let percent = |ratio: f64| StatValue::tenths(100.0 * ratio);
        out.add("hit_percent_before", percent(fall.before));
        out.add("hit_percent", percent(fall.now));
        out.add("hit_fall_s", age_s(&fall));
        out.add("gets_per_s_before", StatValue::tenths(fall.gets_before));
        out.add("gets_per_s", StatValue::tenths(fall.gets));
        if let Some(misses) = history.misses_before(&fall) {
            out.add("misses_per_s_before", StatValue::tenths(misses));
        }
    }
    if let Some(ratio) = history.minute_hit_ratio() {
        out.add("hit_percent_1m", StatValue::tenths(100.0 * ratio));
        out.add("gets_per_s_1m", StatValue::tenths(history.minute_gets()));
    }
    if let Some(misses) = history.minute_misses_per_s() {
        out.add("misses_per_s_1m", StatValue::tenths(misses));
    }
    let startup = history.startup;
    if let Some(first_gets_s) = startup.first_gets_s {
        let mut out = out.row("", "startup");
        out.add("kept_items", startup.kept_items.unwrap_or(0));
        out.add("preloaded_items", startup.preloaded_items);
        out.add("first_gets_s", first_gets_s);
    }
    if let Some(rise) = history.load_rise() {
        out.add("requests_per_s_before", StatValue::tenths(rise.before));
        out.add("requests_per_s", StatValue::tenths(rise.now));
        out.add("request_rise_s", age_s(&rise));
    }
    drop(history);
    super::bandwidth::measurements(shared, now, out);
    super::traffic::totals(shared, now, out);
    super::contention::counts(shared, out);
    for (counter, last_s) in RecentCounter::ALL.into_iter().zip(report.last_s) {
        if let Some(last_s) = last_s {
            out.row("", counter.name()).add("last_s", last_s);
        }
    }
    let (flushes, flusher) = shared.command_log.flushes();
    let login = shared.authenticator.failed_logins.last();
    for (counter, client, is_known) in [
        (RecentCounter::Flushes, flusher, flushes > 0),
        (
            RecentCounter::LoginsFailed,
            login.clone(),
            !login.is_empty(),
        ),
    ] {
        if is_known {
            let mut out = out.row("", counter.name());
            out.add("client", client.trim_start_matches("client="));
        }
    }
    let recent = shared.recent.lock();
    let load = &recent.clients;
    let (crowd, connections) = &recent.crowd;
    if load.busiest_requests > 0 {
        let mut out = out.row("", RecentCounter::Requests.name());
        out.add("client", load.busiest.as_str());
        let percent = 100.0 * load.busiest_requests as f64 / load.requests as f64;
        out.add("client_percent", StatValue::tenths(percent));
    }
    if *connections > 0 {
        let mut out = out.row("", RecentCounter::ConnectionsRefused.name());
        out.add("client", crowd.as_str());
        out.add("client_connections", *connections);
    }
}
