//! Logs critical diagnoses of the health checks, once when they appear and once when they clear.

use super::health;
use crate::advice::{self, Finding, Severity};
use crate::process_facts::ProcessInfo;
use crate::session::Shared;
use crate::time::Now;

/// The critical diagnoses of the previous run.
#[derive(Default)]
pub struct HealthLog(Vec<Finding>);

impl HealthLog {
    /// Runs the health checks, and logs each critical diagnosis that has appeared or cleared since the previous run.
    /// This reads all stats, so it should be called only once a minute.
    pub(crate) fn update(&mut self, shared: &Shared, process: Option<ProcessInfo>, now: Now) {
        let mut facts = health::facts(shared, now);
        facts.process = process;
        // Keys and key prefixes must never appear in the log.
        facts.missing_prefix = None;
        facts.stampede = None;
        facts.hottest_key = None;
        let mut findings = advice::examine(&facts);
        findings.retain(|finding| finding.severity == Severity::Critical);
        for new in findings.iter().filter(|new| !has(&self.0, new)) {
            let Finding {
                subject,
                seen,
                meaning,
                advice,
                ..
            } = new;
            log::error!("{subject}: {seen}: {meaning}; do: {advice}");
        }
        for old in self.0.iter().filter(|old| !has(&findings, old)) {
            log::warn!("{}: ended: {}", old.subject, old.seen);
        }
        self.0 = findings;
    }
}

/// Compares by subject and meaning only, because the numbers in a diagnosis change while it persists.
fn has(findings: &[Finding], wanted: &Finding) -> bool {
    let is_same = |one: &Finding| (one.subject, one.meaning) == (wanted.subject, wanted.meaning);
    findings.iter().any(is_same)
}
