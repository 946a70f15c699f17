//! `stats threads`, `stats latency` and `stats slow`: load and latency of the worker threads.

use std::sync::Arc;

use crate::session::Shared;
use crate::session::stats::writer::{StatValue, StatsWriter, add_fields};
use crate::stats::Counters;
use crate::stats::latency::Histogram;
use crate::time::Now;

/// Periods over which the load of a worker is averaged, in seconds, and their names.
const PERIODS: [(u32, &str); 2] = [(10, "10s"), (60, "1m")];

/// Quantiles of `stats latency`, in thousandths.
const QUANTILES: [(&str, u64); 5] = [
    ("p50_us", 500),
    ("p90_us", 900),
    ("p99_us", 990),
    ("p999_us", 999),
    ("max_us", 1000),
];

/// Counters of each worker.
pub(crate) fn workers(shared: &Shared) -> &[Arc<Counters>] {
    let threads = shared.registry.workers();
    // The registry lists the TLS handshake threads after the workers.
    threads
        .get(..shared.settings.at_startup().store.workers)
        .unwrap_or(threads)
}

/// `stats threads`.
pub(crate) fn threads(shared: &Shared, now: Now, out: &mut StatsWriter<'_>) {
    for (id, worker) in workers(shared).iter().enumerate() {
        let mut out = out.row("", id);
        out.add("name", format!("larder-w{id}").as_str());
        for (period_s, period) in PERIODS {
            let (work, length_s) = worker.load.recent(now.uptime_s, period_s);
            let length_s = u64::from(length_s.max(1));
            // Milliseconds of CPU time per second, which equals tenths of a percent.
            let busy_thousandths = (work.cpu_us / 1000 / length_s).min(1000);
            out.add(
                &format!("busy_percent_{period}"),
                StatValue::Tenths(busy_thousandths),
            );
            out.add(
                &format!("requests_per_s_{period}"),
                work.requests / length_s,
            );
        }
        let turns = worker.turns.get();
        let requests = worker.requests.get();
        let ratio = |part: u64, of: u64| StatValue::Tenths(part.saturating_mul(10) / of.max(1));
        out.add("turns_per_pass", ratio(turns, worker.passes.get()));
        out.add("requests_per_turn", ratio(requests, turns));
        add_fields! { out, worker;
            passes turns requests conn_yields curr_connections total_connections
            bytes_read bytes_written buffers buffer_bytes
        }
    }
}

/// `stats latency`.
pub(crate) fn latencies(shared: &Shared, out: &mut StatsWriter<'_>) {
    for (command, times) in shared.registry.totals().latency.commands() {
        latency(times, &mut out.row("", command.name()));
    }
}

/// One command of `stats latency`.
pub(crate) fn latency(times: &Histogram<u64>, out: &mut StatsWriter<'_>) {
    let count = times.count();
    out.add("samples", count);
    if let Some(mean_ns) = times.sum_ns.checked_div(count) {
        out.add("mean_us", mean_ns / 1000);
        for (name, thousandths) in QUANTILES {
            let ns = times.quantile_ns(thousandths).unwrap_or(0);
            out.add(name, ns.div_ceil(1000));
        }
    }
}

/// Whether a report may reveal cache keys.
#[derive(Clone, Copy)]
pub(crate) enum Keys {
    Shown,
    Hidden,
}

/// `stats slow`.
pub(crate) fn slow(shared: &Shared, keys: Keys, out: &mut StatsWriter<'_>) {
    let log = shared.registry.slow();
    out.add("threshold_us", shared.settings.at_startup().slow_log_us);
    out.add("slow_turns", log.count());
    for batch in log.newest() {
        let mut out = out.row("", batch.number);
        out.add("time", batch.unix_s);
        out.add("command", batch.command);
        let key: &[u8] = match keys {
            Keys::Shown => &batch.key,
            Keys::Hidden => b"",
        };
        out.add("key", StatValue::Key(key));
        out.add("addr", batch.address.as_str());
        out.add("user", batch.user.as_deref().unwrap_or("-"));
        add_fields! { out, batch; duration_us waited_us requests bytes_read bytes_written client }
        out.add("worker", batch.worker);
    }
}
