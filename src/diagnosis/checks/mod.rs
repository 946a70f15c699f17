//! The checks of `larder doctor`, one file per subject.
//!
//! Each check is a function that reads `ServerMetrics` and adds diagnoses with the `report!` macro. Every check sees
//! all metrics, so that it can avoid contradicting the advice of another. Start reading at `CHECKS`, which lists them
//! all.

use super::Severity::Note;
use super::metrics::recent::EventCounts;
use super::{CheckName, Diagnoses, ServerMetrics, Severity, Tile, Topic};
use crate::report::units::count;

/// Adds a diagnosis. The arguments are the severity, the observation, why it matters, and the fix. `Fine` takes only
/// the observation.
macro_rules! report {
    ($out:ident, Fine; $seen:literal) => {
        $out.fine(format!($seen))
    };
    ($out:ident, $severity:ident; $seen:literal; $meaning:expr; $fix:expr) => {
        $out.add($severity, format!($seen), $meaning, $fix)
    };
}

mod background;
mod bandwidth;
mod clients;
mod cluster;
mod conflicts;
mod contention;
mod failures;
mod latency;
mod load;
mod memory;
mod miss_causes;
mod misses;
mod pair;
mod replication;
mod restart;
mod settings;
mod slabs;
mod stalls;
mod tls;

pub(crate) struct Check {
    /// The `subject` of the check's diagnoses, and the `rule` label of its alerts.
    pub(crate) name: CheckName,
    pub(super) run: fn(&ServerMetrics, &mut Diagnoses<'_>),
    pub(super) topic: Topic,
    /// The tiles of the dashboard that show the harm.
    pub(crate) tiles: &'static [Tile],
}

macro_rules! checks {
    ($($name:ident: $run:path, $topic:ident, [$($tile:ident),*];)*) => {
        [$(Check { name: CheckName::$name, run: $run, topic: Topic::$topic, tiles: &[$(Tile::$tile),*] }),*]
    };
}

/// The order breaks ties between equally severe diagnoses, so checks for incidents come first.
pub(crate) const CHECKS: [Check; CheckName::ALL.len()] = checks! {
    Failures:     failures::failures,          Symptom, [Errors];
    Cluster:      cluster::cluster,            Symptom, [];
    Stalls:       stalls::stalls,              Symptom, [Latency, Cpu];
    Restart:      restart::restart,            Symptom, [Hits];
    Hits:         misses::hits,                Traffic, [Hits];
    Contention:   contention::contention,      Symptom, [Requests];
    Reuse:        load::reuse,                 Symptom, [Connections];
    Connections:  clients::connections,        Symptom, [Connections];
    Bandwidth:    bandwidth::bandwidth,        Symptom, [Requests];
    Load:         load::load,                  Traffic, [Requests];
    Traffic:      load::traffic,               Unchecked, [Requests];
    Commands:     load::commands,              Symptom, [Requests];
    Reload:       settings::reload,            Setting, [];
    Access:       settings::access,            Setting, [];
    Tls:          tls::tls,                    Setting, [];
    Udp:          settings::udp,               Setting, [];
    Files:        clients::files,              Limit,   [Connections];
    Memory:       memory::memory,              Symptom, [Memory];
    Threads:      settings::threads,           Tuning,  [Latency, Cpu];
    Shards:       load::shards,                Tuning,  [Latency, Cpu];
    Latency:      latency::latency,            Traffic, [Latency];
    Evictions:    memory::evictions,           Symptom, [Evictions, Memory];
    Size:         memory::size,                Sizing,  [Memory];
    Compression:  conflicts::compression,      Setting, [Memory];
    Stores:       memory::stores,              Symptom, [Errors];
    Slabs:        slabs::slabs,                Tuning,  [Memory];
    Settings:     settings::settings,          Setting, [];
    Conflicts:    conflicts::conflicts,        Setting, [Memory];
    Logins:       clients::authentication,     Symptom, [Errors];
    Watchers:     clients::watchers,           Symptom, [];
    Waiting:      misses::request_coalescing,  Symptom, [Latency];
    Certificate:  background::certificate,     Symptom, [];
    Snapshot:     background::snapshot,        Symptom, [];
    Flash:        background::flash,           Symptom, [];
    Copies:       replication::replication,    Symptom, [];
    Pair:         pair::pair,                  Symptom, [];
};

fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100).checked_div(whole).unwrap_or(0)
}

fn mib(bytes: u64) -> String {
    let tenths = (bytes * 10) >> 20;
    format!("{}.{} MiB", count(tenths / 10), tenths % 10)
}

/// Describes the event counts and picks a severity: `severity` if the event occurred recently, otherwise `Note`.
/// Returns `None` if it never occurred.
fn events(
    metrics: &ServerMetrics,
    events: &EventCounts,
    severity: Severity,
) -> Option<(Severity, String)> {
    let severity = if events.recent > 0 { severity } else { Note };
    let is_any = events.recent + events.total > 0;
    is_any.then(|| (severity, events.describe(metrics.period_s)))
}

/// Names the client behind the latest event, as text to append to an observation.
fn latest_sender(events: &EventCounts) -> String {
    let sender = events.client.as_deref().map(miss_causes::sender);
    sender.map_or_else(String::new, |sender| format!("; the latest{sender}"))
}
