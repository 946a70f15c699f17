//! Collects what the workers and the store have sampled. The maintenance thread records, and reports only read.

use super::metrics::bandwidth::ReplyGrowth;
use super::metrics::client_certificates::ClientCertificates;
use super::metrics::command_mix::CommandMix;
use super::metrics::contention::locks::LockItem;
use super::metrics::contention::{Contention, ContentionReading};
use super::metrics::hosts::HostTable;
use super::metrics::pressure::PressureMetrics;
use super::metrics::pressure::connections::Connections;
use super::metrics::pressure::slow_commands::{Latencies, SlowLogMetrics};
use super::metrics::pressure::stalls::Stalls;
use super::metrics::recent::{RecentStats, TrafficStats};
use super::metrics::shortfall::Shortfall;
use super::metrics::startup::Startup;
use super::metrics::traffic::prefixes::Traffic;
use super::metrics::trends::Trends;
use crate::stats::Registry;
use crate::stats::history::History;
use crate::stats::samples::SampledRequest;
use crate::store::Store;
use crate::time::Now;

#[derive(Debug, Default)]
pub(crate) struct Collector {
    pub(crate) stalls: Stalls,
    pub(crate) connections: Connections,
    pub(crate) hosts: HostTable,
    pub(crate) client_certificates: ClientCertificates,
    pub(crate) latencies: Latencies,
    pub(crate) startup: Startup,
    pub(crate) shortfall: Shortfall,
    pub(crate) command_mix: CommandMix,
    traffic: Traffic,
    contention: Contention,
}

impl Collector {
    /// Must be called once a second. `delimiter` ends the prefix of a key.
    pub(crate) fn take_samples(
        &mut self,
        registry: &Registry,
        store: &Store,
        delimiter: u8,
        now: Now,
    ) {
        if self.contention.is_due(now.uptime_s) {
            self.take_contention(registry, store, now);
        }
        self.traffic.advance(now.uptime_s);
        for worker in registry.workers() {
            for (sample, weight) in worker.sampler.take_traffic() {
                self.traffic
                    .record(&sample, weight, delimiter, now.uptime_s);
                if let SampledRequest::Hit { .. } = sample.request {
                    self.contention.record_present(&sample.key, sample.hash);
                }
            }
        }
        for miss in store.take_misses() {
            self.traffic.record_miss(&miss, delimiter, now.uptime_s);
        }
    }

    fn take_contention(&mut self, registry: &Registry, store: &Store, now: Now) {
        let mut reading = ContentionReading::default();
        let mut deleted = Vec::new();
        let mut failed_adds = Vec::new();
        for worker in registry.workers() {
            let log = &worker.contention;
            reading.cas_stored += worker.cas_hits.get();
            reading.cas_conflicts += worker.cas_badval.get();
            reading.not_stored += log.not_stored.get();
            reading.conflict_keys.merge(&log.take_conflicts());
            let misses = log.take_misses(worker.get_misses.get());
            reading.missed_hashes.extend(misses);
            deleted.extend(log.take_deletions(worker.delete_hits.get()));
            failed_adds.extend(log.take_failed_adds());
        }
        self.contention.record(reading, now.uptime_s);
        let peek = |key: &[u8]| {
            store.peek(&store.key(key), now, |item| {
                item.map(|item| LockItem {
                    cas: item.cas,
                    expiry: item.expiry,
                    fetched: item.fetched,
                })
            })
        };
        let locks = &mut self.contention.locks;
        locks.record(&deleted, failed_adds, now.uptime_s, peek);
    }

    /// `stats recent`, apart from the counters and the flushes.
    pub(crate) fn recent(&self, registry: &Registry, history: &History, now: Now) -> RecentStats {
        let traffic = self.traffic.report();
        let (contention, _) = self.contention.report();
        let mut reply_growth = ReplyGrowth::find(history);
        if let Some(growth) = &mut reply_growth {
            growth.attribute(&traffic);
        }
        RecentStats {
            pressure: Some(PressureMetrics {
                stalls: self.stalls.report(now.uptime_s),
                connections: self.connections.report(self.hosts.top_opener, now.uptime_s),
                slow_command: self.latencies.slowest(now.uptime_s),
                slow_log: SlowLogMetrics::of(&registry.slow().newest(), now.unix_s),
            }),
            trends: Trends::find(history, now.unix_s),
            touch_hits: self.command_mix.recent_touch_hits(now.uptime_s),
            command_changes: self.command_mix.changes(now.uptime_s),
            startup: self.startup.report,
            reply_growth,
            traffic: Some(traffic.group(&traffic.total)),
            contention,
            plaintext: Some(self.hosts.plaintext(now.uptime_s)),
            client_certificates: self.client_certificates.report(now.uptime_s),
            ..RecentStats::default()
        }
    }

    /// `stats traffic`, apart from the flushes.
    pub(crate) fn traffic(&self, history: &History) -> TrafficStats {
        let traffic = self.traffic.report();
        let (_, contention) = self.contention.report();
        let replies = ReplyGrowth::find(history).map(|mut it| it.attribute(&traffic));
        TrafficStats {
            prefixes: traffic
                .prefixes
                .iter()
                .map(|row| traffic.group(row))
                .collect(),
            replies: replies.unwrap_or_default(),
            contention,
            flushes: Vec::new(),
        }
    }
}
