//! The checks of `larder doctor`, one file per subject.
//!
//! Each check is a function that reads `ServerMetrics` and adds diagnoses with the `report!` macro. Every check sees
//! all metrics, so that it can avoid contradicting the advice of another. Start reading at `CHECKS`, which lists them
//! all.

use super::Severity::Note;
use super::metrics::recent::EventCounts;
use super::{Diagnoses, ServerMetrics, Severity};
use crate::report::units::count;

/// Adds a diagnosis. The arguments are the severity, the observation, why it matters, and the fix. `Fine` takes only
/// the observation.
macro_rules! report {
    ($out:ident, Fine; $seen:literal) => {
        $out.fine(format!($seen))
    };
    ($out:ident, $severity:ident; $seen:literal; $meaning:expr; $advice:expr) => {
        $out.add($severity, format!($seen), $meaning, $advice)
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

type Check = fn(&ServerMetrics, &mut Diagnoses<'_>);

/// All checks by name. The name is the `subject` of the check's diagnoses, and the `rule` label of its alerts.
pub(crate) const CHECKS: &[(&str, Check)] = &[
    // This order breaks ties between equally severe diagnoses, so checks for incidents come first.
    ("failures", failures::failures),
    ("cluster", cluster::cluster),
    ("stalls", stalls::stalls),
    ("restart", restart::restart),
    ("hits", misses::hits),
    ("contention", contention::contention),
    ("reuse", load::reuse),
    ("connections", clients::connections),
    ("bandwidth", bandwidth::bandwidth),
    ("load", load::load),
    ("access", settings::access),
    ("udp", settings::udp),
    ("files", clients::files),
    ("memory", memory::memory),
    ("threads", settings::threads),
    ("shards", load::shards),
    ("latency", latency::latency),
    ("evictions", memory::evictions),
    ("size", memory::size),
    ("compression", conflicts::compression),
    ("stores", memory::stores),
    ("slabs", slabs::slabs),
    ("settings", settings::settings),
    ("conflicts", conflicts::conflicts),
    ("logins", clients::authentication),
    ("watchers", clients::watchers),
    ("waiting", misses::request_coalescing),
    ("certificate", background::certificate),
    ("snapshot", background::snapshot),
    ("flash", background::flash),
    ("copies", replication::replication),
    ("pair", pair::pair),
];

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
