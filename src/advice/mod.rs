//! Health checks that diagnose a daemon and suggest fixes.
//!
//! [`Facts`] holds the metrics and settings of a larderd or memcached. [`examine`] runs the checks in [`RULES`] on them
//! and returns a diagnosis, a [`Finding`], for everything they report. The metrics come from `stats`, so `larder
//! doctor` and the admin page always agree. The checks are pure functions that use no socket, file or clock, and a
//! check whose inputs are unknown reports nothing.
//!
//! `facts.rs` parses the stats, `rules/` has the checks, and `cost.rs` adds to each fix whether it needs a restart. The
//! alerts in `packaging/prometheus` name the check that they mirror, and `tests/alerts.rs` compares their thresholds.
//! Start reading at [`RULES`].

mod cost;
mod facts;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::HashSet;

use crate::named_enum::named_enum;
pub(crate) use facts::{Facts, ServerSettings, SlabClassMetrics};
pub(crate) use rules::RULES;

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
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    /// The name of the check that produced this diagnosis.
    pub(crate) subject: &'static str,
    /// What was observed, including the measured values.
    pub(crate) seen: String,
    /// Why it matters. Empty for [`Severity::Fine`].
    pub(crate) meaning: &'static str,
    /// The suggested fix. Empty for [`Severity::Fine`].
    pub(crate) advice: String,
}

/// Checks that examine the configuration, and so never indicate an ongoing incident.
const SETTING_RULES: [&str; 4] = ["access", "udp", "files", "settings"];

/// Runs all checks. Returns incidents first, then risky settings, then notes, with the most severe first within each
/// group.
pub(crate) fn examine(facts: &Facts) -> Vec<Finding> {
    let mut findings = apply_rules(facts);
    findings.sort_by_key(|finding| {
        let is_incident =
            finding.severity > Severity::Note && !SETTING_RULES.contains(&finding.subject);
        std::cmp::Reverse((is_incident, finding.severity))
    });
    // If several diagnoses suggest the same fix, keep only the first, which is the most urgent.
    let mut fixes = HashSet::new();
    findings.retain(|finding| finding.advice.is_empty() || fixes.insert(finding.advice.clone()));
    findings
}

fn apply_rules(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    for &(subject, rule) in RULES {
        let findings = &mut findings;
        rule(facts, &mut Findings { subject, findings });
    }
    // Append to each fix whether it needs a reload or a restart. These hints apply only to larderd, so they are omitted
    // for memcached. The Prometheus alerts do not include them either.
    if facts.is_larderd {
        for finding in &mut findings {
            finding.advice += &cost::cost(&finding.advice);
        }
    }
    findings
}

/// Collects the diagnoses of one check.
pub(crate) struct Findings<'a> {
    subject: &'static str,
    findings: &'a mut Vec<Finding>,
}

impl Findings<'_> {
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
        self.findings.push(Finding {
            severity,
            subject: self.subject,
            seen: seen.into(),
            meaning,
            advice: advice.into(),
        });
    }
}
