//! `stats traffic`: gets, stores and causes of misses by key prefix, now and before, and recent prefix flushes. The
//! totals reveal no keys, so they are part of `stats recent`.
//!
//! # Fields
//!
//! `larder doctor` uses this group to name the prefix behind misses and evictions. Rates are estimated from the
//! requests that `-o hot_key_sample` selects, and cover the last 40 to 50 seconds. The causes of misses come from a
//! sample of the keys, so a prefix with few keys may show no causes. A prefix includes the longer prefixes that begin
//! with it. The group requires the same permissions as `stats hotkeys`.
//!
//! These fields follow `prefix:<n>:`.
//!
//! * `prefix`: the key prefix.
//! * `hits_per_s`, `misses_per_s`, `sets_per_s`, `deletes_per_s`: request rates.
//! * `get_samples`: number of samples on which the hit and miss rates are based.
//! * `value_size`, `ttl_s`, `no_ttl_percent`: mean size and mean TTL of the stored values, and the share without a TTL.
//! * `before_*`, such as `before_hits_per_s`: the value of the corresponding field 30 to 60 minutes ago, for
//!   comparison.
//! * `missed_expired`, `missed_evicted`, `missed_deleted`, `missed_flush_all`, `missed_flush_prefix`: sampled misses,
//!   by how the item left the cache.
//! * `missed_new`: sampled misses of keys that were not seen before.
//! * `missed_unwritten`: sampled misses of keys that had already missed at least 30 seconds earlier, and that no client
//!   has stored since.
//! * `miss_client`, `set_client`, `delete_client`, `before_set_client`: the host that causes most of the misses, sets,
//!   deletes or earlier sets. Absent if no single host does.
//!
//! The rows `flush:<n>:` summarize up to 128 of the latest `flush_prefix` commands from the last five minutes. Each row
//! has a `prefix` and the `count` of its flushes. `first_s` and `last_s` are the seconds since the first and the latest
//! flush, and `client` is the sender of the latest.

use std::collections::HashMap;
use std::net::IpAddr;

use crate::miss_cause::MissCause;
use crate::session::Shared;
use crate::session::stats::writer::{StatValue, StatsWriter, add_fields};
use crate::stats::traffic::flushes::FlushSummary;
use crate::stats::traffic::samples::SampledRequest;
use crate::stats::traffic::tally::Tally;
use crate::stats::traffic::{TrafficReport, TrafficRow};
use crate::time::Now;

/// Maximum number of flushed prefixes in a report.
const FLUSH_COUNT_MAX: usize = 8;

impl Shared {
    /// Collects the samples of the workers and the store. Must be called once a second.
    pub(super) fn record_traffic(&self, now: Now) {
        let sampling = self.start_config.sampling();
        let mut traffic = self.traffic.lock();
        traffic.advance(now.uptime_s);
        let mut contention = self.contention.lock();
        super::contention::record(self, &mut contention, now);
        let mut hosts: HashMap<u64, Option<IpAddr>> = HashMap::new();
        for worker in self.registry.workers() {
            let samples = worker.sampler.take_traffic();
            let weight = samples.weight() * f64::from(sampling.one_in);
            for sample in &samples.kept {
                if contention.has_suspects() && matches!(sample.request, SampledRequest::Hit { .. })
                {
                    let key = self.store.key(sample.key());
                    contention.record_present(key.bytes, key.hash.bits());
                }
                let find_host = || self.server.client_address(sample.connection).parse().ok();
                let host = match sample.request {
                    SampledRequest::Hit { .. } => None,
                    _ => *hosts.entry(sample.connection).or_insert_with(find_host),
                };
                if let SampledRequest::Hit { value_size } = sample.request {
                    traffic.add_read(sample.key(), value_size, weight);
                }
                let tally = Tally::of_request(sample.request, host, weight);
                traffic.add(sample.key(), sampling.delimiter, &tally, now.uptime_s);
            }
        }
        for miss in self.store.take_misses() {
            let tally = Tally::of_cause(miss.cause);
            traffic.add(&miss.key, sampling.delimiter, &tally, now.uptime_s);
        }
    }
}

/// `stats traffic`.
pub(crate) fn traffic(shared: &Shared, now: Now, out: &mut StatsWriter<'_>) {
    let report = shared.traffic.lock().report();
    for (index, (prefix, row)) in report.prefixes.iter().enumerate() {
        let mut out = out.row("prefix", index + 1);
        out.add("prefix", StatValue::Key(prefix));
        add_row(row, &report, &mut out);
    }
    super::bandwidth::keys(shared, &report, out);
    super::contention::keys(shared, out);
    let log = shared.prefix_flushes.lock();
    let flushes = log.by_prefix(now.uptime_s);
    for (index, flushes) in flushes.iter().take(FLUSH_COUNT_MAX).enumerate() {
        let mut out = out.row("flush", index + 1);
        out.add("prefix", StatValue::Key(flushes.prefix));
        add_flushes(flushes, &mut out);
    }
}

/// Adds the totals of all keys to `stats recent`.
pub(super) fn totals(shared: &Shared, now: Now, out: &mut StatsWriter<'_>) {
    let report = shared.traffic.lock().report();
    add_row(&report.total, &report, &mut out.row("traffic", "all"));
    if let Some(flushes) = shared.prefix_flushes.lock().total(now.uptime_s) {
        add_flushes(&flushes, &mut out.row("flush", "all"));
    }
}

fn add_flushes(flushes: &FlushSummary<'_>, out: &mut StatsWriter<'_>) {
    add_fields! { out, flushes; count first_s last_s }
    out.add("client", flushes.client.trim_start_matches("client="));
}

fn add_row(row: &TrafficRow, report: &TrafficReport, out: &mut StatsWriter<'_>) {
    let recent = &row.recent;
    add_tally("", recent, report.recent_s, out);
    if report.before_s > 0 {
        add_tally("before_", &row.before, report.before_s, out);
    }
    for (cause, count) in MissCause::ALL.into_iter().zip(recent.causes) {
        out.add(cause.name(), count);
    }
    for (name, requests) in [
        ("miss_client", recent.misses),
        ("set_client", recent.stores),
        ("delete_client", recent.deletes),
        ("before_set_client", row.before.stores),
    ] {
        if let Some(host) = requests.main_host() {
            out.add(name, host.to_string().as_str());
        }
    }
}

/// Writes the fields of a tally. Their names begin with `window`.
fn add_tally(window: &str, tally: &Tally, seconds: u32, out: &mut StatsWriter<'_>) {
    out.add(&format!("{window}get_samples"), tally.get_samples);
    let seconds = f64::from(seconds);
    let stores = tally.stores.count;
    for (name, sum, divisor) in [
        ("hits_per_s", tally.hits, seconds),
        ("misses_per_s", tally.misses.count, seconds),
        ("sets_per_s", stores, seconds),
        ("deletes_per_s", tally.deletes.count, seconds),
        ("value_size", tally.stored_bytes, stores),
        ("ttl_s", tally.ttl_sum_s, tally.expiring_stores),
        (
            "no_ttl_percent",
            100.0 * (stores - tally.expiring_stores),
            stores,
        ),
    ] {
        let mean = if divisor > 0.0 { sum / divisor } else { 0.0 };
        out.add(&format!("{window}{name}"), StatValue::tenths(mean));
    }
}
