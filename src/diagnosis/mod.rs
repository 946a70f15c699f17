//! Health checks that diagnose a daemon and suggest fixes.
//!
//! [`ServerMetrics`] holds the metrics and settings of a larderd or memcached. [`examine`] runs the checks in
//! [`CHECKS`] on them and returns a [`Diagnosis`] for everything they report. The metrics come from `stats`, so `larder
//! doctor` and the admin page always agree. The checks are pure functions that use no socket, file or clock, and a
//! check whose inputs are unknown reports nothing.
//!
//! ```text
//! workers -> collector.rs -> metrics/ -> `stats` -> metrics/ -> checks/ -> fix.rs, coverage.rs, verdict.rs
//! ```
//!
//! The alerts in `packaging/prometheus` name the check that they mirror, and `tests/alerts.rs` compares their
//! thresholds. Start reading at [`CHECKS`].

mod checks;
mod collector;
#[cfg(feature = "client")]
mod coverage;
pub(crate) mod fix;
pub(crate) mod metrics;
#[cfg(test)]
mod tests;
mod verdict;

use crate::cluster::replication::PairRole;
pub(crate) use crate::config::flags::silence::CheckName;
use crate::util::named_enum::named_enum;
pub(crate) use checks::CHECKS;
pub(crate) use collector::Collector;
#[cfg(feature = "client")]
pub(crate) use coverage::CoverageGap;
use fix::{Fix, Goal};
pub(crate) use metrics::ServerMetrics;
pub(crate) use metrics::classes::SlabClassMetrics;
pub(crate) use metrics::settings::ServerSettings;
pub(crate) use verdict::VerdictState;
#[cfg(feature = "client")]
pub(crate) use verdict::{Verdict, verdict};

named_enum! {
    #[derive(Ord, PartialOrd)]
    pub(crate) enum Severity {
        Fine = "fine",
        /// For information; nothing has to be done.
        Note = "note",
        /// A problem may follow.
        Warning = "warning",
        /// A problem exists now.
        Critical = "critical",
    }
}

named_enum! {
    /// A tile of the dashboard. The names are also the keys of `CHARTS` in its script.
    pub(crate) enum Tile {
        Requests = "requests",
        Hits = "hits",
        Latency = "latency",
        Errors = "errors",
        Memory = "memory",
        Items = "items",
        Evictions = "evictions",
        Connections = "connections",
        Traffic = "traffic",
        Cpu = "cpu",
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Diagnosis {
    pub(crate) severity: Severity,
    /// The name of the check that produced this diagnosis.
    pub(crate) subject: &'static str,
    pub(crate) topic: Topic,
    /// What was observed, including the measured values.
    pub(crate) seen: String,
    /// Why it matters. Empty for [`Severity::Fine`].
    pub(crate) meaning: &'static str,
    /// The suggested fix. Empty for [`Severity::Fine`].
    pub(crate) fix: Fix,
    /// The severity of a problem whose check is silenced. `severity` is then [`Severity::Note`].
    pub(crate) silenced: Option<Severity>,
}

/// What a check examines, which decides the [`Rank`] of its diagnoses.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Topic {
    Symptom,
    /// A symptom in the requests that were served. A perfect hit ratio means nothing while the others fail.
    Traffic,
    /// Its notes suggest an optimization, rather than report something that has happened.
    Tuning,
    /// Tuning that is based on the requests that were served.
    Sizing,
    /// The configuration, which never indicates an ongoing incident.
    Setting,
    /// A setting whose critical diagnosis means that it has been reached, which is an incident.
    Limit,
    /// Something that cannot be checked from here.
    Unchecked,
}

/// The groups in which diagnoses are listed, in their order.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Rank {
    Incident,
    RiskySetting,
    Silenced,
    Unchecked,
    Event,
    Suggestion,
    Fine,
}

impl Diagnosis {
    /// The diagnosis of a server whose stats could not be read at all.
    #[cfg(feature = "client")]
    pub(crate) fn of_unreadable_server(seen: String, meaning: &'static str, fix: &str) -> Self {
        Self {
            severity: Severity::Critical,
            subject: "server",
            topic: Topic::Symptom,
            seen,
            meaning,
            fix: fix.into(),
            silenced: None,
        }
    }

    /// The node that a pair has just lost, if this says so. That is only a note, but no verdict may pass over it.
    pub(crate) fn missing_peer(&self) -> Option<PairRole> {
        match self.fix.goal? {
            Goal::AwaitPeer(role) => Some(role),
            _ => None,
        }
    }

    const fn rank(&self) -> Rank {
        match (self.severity, self.topic) {
            (Severity::Fine, _) => Rank::Fine,
            _ if self.silenced.is_some() => Rank::Silenced,
            (Severity::Note, Topic::Unchecked) => Rank::Unchecked,
            (Severity::Note, Topic::Symptom | Topic::Traffic) => Rank::Event,
            (Severity::Note, _) => Rank::Suggestion,
            (_, Topic::Setting) | (Severity::Warning, Topic::Limit) => Rank::RiskySetting,
            _ => Rank::Incident,
        }
    }

    /// Whether this says that the traffic is healthy, or even that the cache has memory to spare.
    fn is_reassurance(&self) -> bool {
        matches!(self.topic, Topic::Traffic | Topic::Sizing)
            && (self.severity == Severity::Fine || self.fix.goal == Some(Goal::ReleaseMemory))
    }
}

/// Runs all checks. Returns the diagnoses by [`Rank`], then by severity, and then in the order of [`CHECKS`].
pub(crate) fn examine(metrics: &ServerMetrics) -> Vec<Diagnosis> {
    let mut diagnoses = run_checks(metrics);
    // This comes before silencing, because a silenced incident distorts the traffic too.
    let has_incident = diagnoses
        .iter()
        .any(|it| matches!(it.rank(), Rank::Incident | Rank::Unchecked));
    #[cfg(feature = "client")]
    let has_incident = has_incident || metrics.gaps.iter().any(CoverageGap::may_hide_incident);
    if has_incident {
        diagnoses.retain(|diagnosis| !diagnosis.is_reassurance());
    }
    for diagnosis in &mut diagnoses {
        let is_silenced = metrics.silenced.iter().any(|it| it == diagnosis.subject);
        if is_silenced && diagnosis.rank() <= Rank::Unchecked {
            diagnosis.silenced = Some(diagnosis.severity);
            diagnosis.severity = Severity::Note;
        }
    }
    #[cfg(feature = "client")]
    coverage::report(&metrics.gaps, &mut diagnoses);
    diagnoses.sort_by_key(|diagnosis| (diagnosis.rank(), std::cmp::Reverse(diagnosis.severity)));
    diagnoses
}

fn run_checks(metrics: &ServerMetrics) -> Vec<Diagnosis> {
    let mut diagnoses = Vec::new();
    for check in CHECKS {
        let mut out = Diagnoses {
            subject: check.name.name(),
            topic: check.topic,
            diagnoses: &mut diagnoses,
        };
        (check.run)(metrics, &mut out);
    }
    // Append to each fix whether it needs a reload or a restart. These hints apply only to larderd, so they are omitted
    // for memcached. The Prometheus alerts do not include them either.
    if metrics.is_larderd {
        for diagnosis in &mut diagnoses {
            diagnosis.fix.append_cost(metrics.cluster.pair.is_some());
        }
    }
    diagnoses
}

/// Collects the diagnoses of one check.
pub(crate) struct Diagnoses<'a> {
    subject: &'static str,
    topic: Topic,
    diagnoses: &'a mut Vec<Diagnosis>,
}

impl Diagnoses<'_> {
    /// The warnings and critical diagnoses of all checks so far.
    fn problems(&self) -> impl Iterator<Item = &Diagnosis> {
        self.diagnoses
            .iter()
            .filter(|it| it.severity > Severity::Note)
    }

    fn has_warning_of(&self, check: CheckName) -> bool {
        self.problems().any(|it| it.subject == check.name())
    }

    fn has_warning_to(&self, goal: Goal) -> bool {
        self.problems().any(|it| it.fix.goal == Some(goal))
    }

    fn fine(&mut self, seen: impl Into<String>) {
        self.add(Severity::Fine, seen, "", "");
    }

    fn add(
        &mut self,
        severity: Severity,
        seen: impl Into<String>,
        meaning: &'static str,
        fix: impl Into<Fix>,
    ) {
        self.diagnoses.push(Diagnosis {
            severity,
            subject: self.subject,
            topic: self.topic,
            seen: seen.into(),
            meaning,
            fix: fix.into(),
            silenced: None,
        });
    }
}

/// How an operator gives a cache the layout for its present memory limit. A warm restart keeps the layout.
pub(crate) const NEW_LAYOUT_STEPS: &str = "stop larderd, delete any memory file, and start it again; set --snapshot first to keep the items";

/// Whether a lowered memory limit has left so little to each shard that its partly filled pages waste much of it.
pub(crate) const fn are_shards_too_small(memory_limit: u64, shard_count: u64) -> bool {
    const SHARD_SIZE_MIN: u64 = 8 << 20;
    shard_count > 1 && memory_limit / shard_count < SHARD_SIZE_MIN
}
