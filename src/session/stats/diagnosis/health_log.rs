//! Logs critical diagnoses of the health checks, once when they appear and once when they clear.

use super::health;
use super::recent::Disclosure;
use crate::diagnosis::{self, Diagnosis, Severity};
use crate::process_facts::ProcessInfo;
use crate::session::Shared;
use crate::time::Now;

/// The critical diagnoses of the previous run.
#[derive(Default)]
pub struct HealthLog(Vec<Diagnosis>);

impl HealthLog {
    /// Runs the health checks, and logs each critical diagnosis that has appeared or cleared since the previous run.
    /// This reads all stats, so it should be called only once a minute.
    pub(crate) fn update(&mut self, shared: &Shared, process: Option<ProcessInfo>, now: Now) {
        let mut metrics = health::metrics_for(shared, now, Disclosure::TO_LOG);
        metrics.process = process;
        let mut diagnoses = diagnosis::examine(&metrics);
        let silenced = diagnoses.iter().filter(|it| it.silenced.is_some());
        let silenced: Vec<Diagnosis> = silenced.cloned().collect();
        diagnoses.retain(|diagnosis| diagnosis.severity == Severity::Critical);
        for new in diagnoses.iter().filter(|new| !has(&self.0, new)) {
            let Diagnosis {
                subject,
                seen,
                meaning,
                fix,
                ..
            } = new;
            log::error!("{subject}: {seen}: {meaning}; fix: {}", fix.text);
        }
        for old in self.0.iter().filter(|old| !has(&diagnoses, old)) {
            let change = if has(&silenced, old) {
                "silenced"
            } else {
                "ended"
            };
            log::warn!("{}: {change}: {}", old.subject, old.seen);
        }
        self.0 = diagnoses;
    }
}

/// Compares by subject and meaning only, because the numbers in a diagnosis change while it persists.
fn has(diagnoses: &[Diagnosis], wanted: &Diagnosis) -> bool {
    let is_same = |one: &Diagnosis| (one.subject, one.meaning) == (wanted.subject, wanted.meaning);
    diagnoses.iter().any(is_same)
}
