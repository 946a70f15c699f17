//! Collects the stats that the health checks in `src/diagnosis` examine. Also answers `stats waste`, which shows the
//! memory not occupied by items for each slab class, along with the related diagnoses.

use std::convert::Infallible;

use super::recent::{Disclosure, failures, recent, traffic};
use super::setup::setup;
use crate::diagnosis::{self, CheckName, ServerMetrics, SlabClassMetrics};
use crate::limits::{HOT_KEY_COUNT, ITEM_SAMPLE_COUNT, SLAB_CLASS_COUNT_MAX};
use crate::session::Shared;
use crate::session::stats::cluster::ClusterReport;
use crate::session::stats::daemon::DaemonReport;
use crate::session::stats::keys::hot_keys;
use crate::session::stats::sizing::sizing_with_user;
use crate::session::stats::slabs::SlabsReport;
use crate::session::stats::writer::{StatsWriter, report};
use crate::store::ItemInfo;
use crate::time::Now;

/// Size of the expiry field, in bytes, in an item that has one.
const EXPIRY_SIZE: u64 = 4;

/// Collects all input for the checks except the process information, which requires `/proc`.
pub(crate) fn metrics(shared: &Shared, now: Now) -> ServerMetrics {
    metrics_for(shared, now, Disclosure::to_admin_page(shared))
}

pub(super) fn metrics_for(shared: &Shared, now: Now, disclosure: Disclosure) -> ServerMetrics {
    let daemon = DaemonReport::take(shared, now);
    let mut metrics = read_groups(shared, &daemon, disclosure, |_| true);
    metrics.classes = classes(shared, now);
    metrics
}

/// The metrics from the wanted groups of `stats`, without the slab classes.
fn read_groups(
    shared: &Shared,
    daemon: &DaemonReport,
    disclosure: Disclosure,
    is_wanted: fn(&str) -> bool,
) -> ServerMetrics {
    let now = daemon.now;
    let stats = |group: &str| {
        Ok::<_, Infallible>(report(|out| match group {
            _ if !is_wanted(group) => {}
            "" => daemon.general(out),
            "settings" => DaemonReport::settings(&daemon.config, out),
            "larder" => {
                daemon.larder(&shared.store, out);
                out.table(&setup(shared, &daemon.config));
            }
            "recent" => out.table(&recent(shared, now)),
            "hotkeys" if disclosure.keys => {
                let hottest = shared.registry.hottest(now.uptime_s, HOT_KEY_COUNT);
                hot_keys(&hottest, out);
            }
            "failures" => out.table(&failures(shared, now, disclosure)),
            "traffic" if disclosure.keys => out.table(&traffic(shared, now)),
            "sizing" => out.table(&sizing_with_user(shared)),
            "cluster" => ClusterReport::take(shared).write(out),
            _ => {}
        }))
    };
    let Ok(metrics) = ServerMetrics::read(stats);
    metrics
}

/// For each slab class, the number of sampled items, and of those that have an expiry.
pub(crate) struct ExpirySample([(u64, u64); SLAB_CLASS_COUNT_MAX]);

impl ExpirySample {
    pub(crate) const EMPTY: Self = Self([(0, 0); SLAB_CLASS_COUNT_MAX]);

    pub(crate) fn add(&mut self, item: &ItemInfo<'_>) {
        if let Some((items, expiries)) = self.0.get_mut(usize::from(item.class)) {
            *items += 1;
            *expiries += u64::from(item.expiry.uptime_s() != 0);
        }
    }
}

/// Memory of the slab classes that have pages.
pub(crate) fn classes(shared: &Shared, now: Now) -> Vec<SlabClassMetrics> {
    let mut sampled = ExpirySample::EMPTY;
    let store = &shared.store;
    store.sample(now.uptime_s, ITEM_SAMPLE_COUNT, now, &mut |item| {
        sampled.add(item)
    });
    classes_of(&SlabsReport::take(shared, now), &sampled)
}

pub(crate) fn classes_of(slabs: &SlabsReport, sampled: &ExpirySample) -> Vec<SlabClassMetrics> {
    let classes = slabs.with_pages().map(|slab| {
        let stats = &slab.stats;
        let items = slab.items();
        let (sample, expiries) = sampled.0.get(slab.id).copied().unwrap_or_default();
        let expiry_bytes = items * expiries / sample.max(1) * EXPIRY_SIZE;
        let item_bytes = (stats.item_bytes + expiry_bytes).min(stats.used_bytes);
        SlabClassMetrics {
            id: slab.id as u64,
            chunk_size: stats.chunk_size.into(),
            items,
            memory_bytes: stats.memory_bytes,
            item_bytes,
            rounding_bytes: stats.used_bytes - item_bytes,
            free_bytes: stats.free_bytes,
            requested_bytes: stats.mem_requested,
            evicted: stats.evicted,
            evicted_age_s: stats.evicted_time_s.into(),
            out_of_memory: stats.out_of_memory,
        }
    });
    classes.collect()
}

/// Bytes in page headers and unused page tails, which belong to no chunk.
pub(crate) fn page_end_bytes(class: &SlabClassMetrics) -> u64 {
    let chunks = class.item_bytes + class.rounding_bytes + class.free_bytes;
    class.memory_bytes.saturating_sub(chunks)
}

/// Memory of all classes.
pub(crate) fn total(classes: &[SlabClassMetrics]) -> SlabClassMetrics {
    let sum = |of: fn(&SlabClassMetrics) -> u64| classes.iter().map(of).sum();
    SlabClassMetrics {
        items: sum(|class| class.items),
        memory_bytes: sum(|class| class.memory_bytes),
        item_bytes: sum(|class| class.item_bytes),
        rounding_bytes: sum(|class| class.rounding_bytes),
        free_bytes: sum(|class| class.free_bytes),
        ..SlabClassMetrics::default()
    }
}

/// What the check of the slab classes needs besides those classes. A worker's clients are waiting, so it reads no more.
pub(crate) fn waste_metrics(shared: &Shared, daemon: &DaemonReport) -> ServerMetrics {
    let disclosure = Disclosure::to_admin_page(shared);
    let is_wanted = |group: &str| matches!(group, "" | "settings" | "larder" | "recent");
    read_groups(shared, daemon, disclosure, is_wanted)
}

/// `stats waste`. `metrics` are the [`waste_metrics`], with the slab classes.
pub(crate) fn waste(daemon: &DaemonReport, metrics: &ServerMetrics, out: &mut StatsWriter<'_>) {
    fn memory(class: &SlabClassMetrics, out: &mut StatsWriter<'_>) {
        out.table(class);
        out.add("page_end_bytes", page_end_bytes(class));
    }
    for class in &metrics.classes {
        let mut out = out.row("", class.id);
        out.add("chunk_size", class.chunk_size);
        memory(class, &mut out);
    }
    memory(&total(&metrics.classes), out);
    let store = &daemon.store;
    out.add("free_page_bytes", store.free_pages * store.page_size);
    let diagnoses = diagnosis::examine(metrics).into_iter();
    for (index, diagnosis) in diagnoses
        .filter(|diagnosis| diagnosis.subject == CheckName::Slabs.name())
        .enumerate()
    {
        let separator = if diagnosis.fix.text.is_empty() {
            ""
        } else {
            ": "
        };
        let line = [diagnosis.seen.as_str(), separator, &diagnosis.fix.text].concat();
        out.row("advice", index + 1).add("", line.as_str());
    }
}
