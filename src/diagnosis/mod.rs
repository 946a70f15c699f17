//! Health checks that diagnose a daemon and suggest fixes.
//!
//! [`ServerMetrics`] holds the metrics and settings of a larderd or memcached. [`examine`] runs the checks in
//! [`CHECKS`] on them and returns a [`Diagnosis`] for everything they report. The metrics come from `stats`, so `larder
//! doctor` and the admin page always agree. The checks are pure functions that use no socket, file or clock, and a
//! check whose inputs are unknown reports nothing.
//!
//! `metrics/` parses the stats, `checks/` has the checks, and `cost.rs` adds to each fix whether
//! it needs a restart. `coverage.rs` reports what could not be checked, and `verdict.rs` sums up the diagnoses.
//! The alerts in `packaging/prometheus` name the check that they mirror, and `tests/alerts.rs`
//! compares their thresholds. Start reading at [`CHECKS`].

mod checks;
mod collector;
mod cost;
#[cfg(feature = "client")]
mod coverage;
pub(crate) mod metrics;
#[cfg(test)]
mod tests;
mod verdict;

#[cfg(feature = "client")]
pub(crate) use crate::config::flags::silence::CHECK_NAMES;
use crate::util::named_enum::named_enum;
pub(crate) use checks::CHECKS;
pub(crate) use collector::Collector;
#[cfg(feature = "client")]
pub(crate) use coverage::CoverageGap;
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

#[derive(Clone, Debug)]
pub(crate) struct Diagnosis {
    pub(crate) severity: Severity,
    /// The name of the check that produced this diagnosis.
    pub(crate) subject: &'static str,
    /// What was observed, including the measured values.
    pub(crate) seen: String,
    /// Why it matters. Empty for [`Severity::Fine`].
    pub(crate) meaning: &'static str,
    /// The suggested fix. Empty for [`Severity::Fine`].
    pub(crate) advice: String,
    /// The severity of a problem whose check is silenced. `severity` is then [`Severity::Note`].
    pub(crate) silenced: Option<Severity>,
}

/// The subject of the diagnoses that say which symptoms could not be checked.
const UNCHECKED: &str = "unchecked";

/// Checks that examine the configuration, and so never indicate an ongoing incident.
const SETTING_CHECKS: [&str; 6] = [
    "access",
    "udp",
    "files",
    "settings",
    "conflicts",
    "compression",
];

/// Checks whose notes suggest an optimization, rather than report something that has happened.
const TUNING_CHECKS: [&str; 4] = ["size", "slabs", "shards", "threads"];

/// Checks that see only the requests that were served. A perfect hit ratio means nothing while the others fail.
const TRAFFIC_CHECKS: [&str; 4] = ["hits", "load", "latency", "size"];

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
    pub(crate) fn of_unreadable_server(seen: String, meaning: &'static str, advice: &str) -> Self {
        Self {
            severity: Severity::Critical,
            subject: "server",
            seen,
            meaning,
            advice: advice.to_owned(),
            silenced: None,
        }
    }

    fn rank(&self) -> Rank {
        let is_setting = SETTING_CHECKS.contains(&self.subject);
        match self.severity {
            // The limit on open files is a setting, but reaching it is an incident.
            Severity::Critical if self.subject == "files" => Rank::Incident,
            Severity::Warning | Severity::Critical if is_setting => Rank::RiskySetting,
            Severity::Warning | Severity::Critical => Rank::Incident,
            Severity::Note if self.silenced.is_some() => Rank::Silenced,
            Severity::Note if self.subject == UNCHECKED => Rank::Unchecked,
            Severity::Note if is_setting || TUNING_CHECKS.contains(&self.subject) => {
                Rank::Suggestion
            }
            Severity::Note => Rank::Event,
            Severity::Fine => Rank::Fine,
        }
    }

    /// Whether this says that the traffic is healthy, or even that the cache has memory to spare.
    fn is_reassurance(&self) -> bool {
        let is_spare_memory = self.subject == "size" && self.advice.starts_with("lower -m");
        is_spare_memory || self.severity == Severity::Fine && TRAFFIC_CHECKS.contains(&self.subject)
    }
}

/// Runs all checks. Returns the diagnoses by [`Rank`], then by severity, and then in the order of [`CHECKS`].
pub(crate) fn examine(metrics: &ServerMetrics) -> Vec<Diagnosis> {
    let mut diagnoses = run_checks(metrics);
    // This comes before silencing, because a silenced incident distorts the traffic too.
    let has_incident = diagnoses.iter().any(|it| it.rank() == Rank::Incident);
    #[cfg(feature = "client")]
    let has_incident = has_incident || metrics.gaps.iter().any(CoverageGap::may_hide_incident);
    if has_incident {
        diagnoses.retain(|diagnosis| !diagnosis.is_reassurance());
    }
    for diagnosis in &mut diagnoses {
        let is_silenced = metrics.silenced.iter().any(|it| it == diagnosis.subject);
        if is_silenced && diagnosis.severity > Severity::Note {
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
    for &(subject, check) in CHECKS {
        let diagnoses = &mut diagnoses;
        check(metrics, &mut Diagnoses { subject, diagnoses });
    }
    // Append to each fix whether it needs a reload or a restart. These hints apply only to larderd, so they are omitted
    // for memcached. The Prometheus alerts do not include them either.
    if metrics.is_larderd {
        let topology = match metrics.cluster.pair {
            Some(_) => cost::Topology::Pair,
            None => cost::Topology::Other,
        };
        for diagnosis in &mut diagnoses {
            diagnosis.advice += &cost::cost(&diagnosis.advice, topology);
        }
    }
    diagnoses
}

/// Collects the diagnoses of one check.
pub(crate) struct Diagnoses<'a> {
    subject: &'static str,
    diagnoses: &'a mut Vec<Diagnosis>,
}

impl Diagnoses<'_> {
    fn fine(&mut self, seen: impl Into<String>) {
        self.add(Severity::Fine, seen, "", "");
    }

    fn add(
        &mut self,
        severity: Severity,
        seen: impl Into<String>,
        meaning: &'static str,
        advice: impl Into<String>,
    ) {
        self.diagnoses.push(Diagnosis {
            severity,
            subject: self.subject,
            seen: seen.into(),
            meaning,
            advice: advice.into(),
            silenced: None,
        });
    }
}
