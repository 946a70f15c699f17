//! Shows the result of the health checks: the verdict in the header, the lists of problems and notes, and the tiles
//! that each problem marks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::html::Section;
use crate::admin::state::Phase;
use crate::cluster::replication::PairRole;
use crate::diagnosis::fix::FixSetting;
use crate::diagnosis::{self, CHECKS, Diagnosis, Severity, Tile, VerdictState};
use crate::process_facts::ProcessInfo;
use crate::report::units::counted;
use crate::report::{List, lists};
use crate::session::Shared;
use crate::session::stats::diagnosis::health;
use crate::session::stats::writer::report;
use crate::time::Now;

/// How long the updates of all open pages share one run of the checks, which is too expensive to repeat every second.
const REUSE_PERIOD: Duration = Duration::from_secs(5);

/// The most recent run of the checks.
#[derive(Debug, Default)]
pub(crate) struct CheckupCache(Mutex<Option<(Instant, Arc<Checkup>)>>);

impl CheckupCache {
    /// Runs the checks.
    pub(super) fn refresh(&self, shared: &Shared, now: Now) -> Arc<Checkup> {
        let mut metrics = health::metrics(shared, now);
        metrics.process = ProcessInfo::of_daemon(metrics.general.pid);
        let checkup = Arc::new(Checkup(diagnosis::examine(&metrics)));
        *self.0.lock() = Some((Instant::now(), Arc::clone(&checkup)));
        checkup
    }

    /// Returns the last result, or runs the checks if that result is older than [`REUSE_PERIOD`].
    pub(super) fn recent(&self, shared: &Shared, now: Now) -> Arc<Checkup> {
        let last = self.0.lock().clone();
        match last {
            Some((taken_at, checkup)) if taken_at.elapsed() < REUSE_PERIOD => checkup,
            _ => self.refresh(shared, now),
        }
    }
}

/// The diagnoses of one run of the checks, in the order of `larder doctor`.
#[derive(Debug)]
pub(super) struct Checkup(Vec<Diagnosis>);

/// The state of the daemon in a few words.
#[derive(Debug, PartialEq)]
pub(super) struct Verdict {
    pub(super) severity: Severity,
    text: String,
}

impl Checkup {
    /// The diagnoses that need attention. Only these colour the page.
    fn problems(&self) -> impl Iterator<Item = &Diagnosis> {
        self.0.iter().filter(|it| it.severity > Severity::Note)
    }

    fn notes(&self) -> impl Iterator<Item = &Diagnosis> {
        self.0.iter().filter(|it| it.severity == Severity::Note)
    }

    /// `stuck` names the threads that stopped responding.
    pub(super) fn verdict(&self, phase: Phase, stuck: &[String]) -> Verdict {
        let count = |severity| self.problems().filter(|it| it.severity == severity).count() as u64;
        let critical_count = count(Severity::Critical) + u64::from(!stuck.is_empty());
        let critical = counted(critical_count, "critical problem");
        let warning_count = count(Severity::Warning);
        let warnings = counted(warning_count, "warning");
        let (severity, text) = match (critical_count, warning_count, phase) {
            (0, 0, Phase::Ready) => {
                let (severity, text) = self.verdict_without_problems();
                (severity, text.to_owned())
            }
            (0, 0, Phase::Loading | Phase::Draining) => (Severity::Warning, "Not ready".to_owned()),
            (0, _, _) => (Severity::Warning, warnings),
            (_, 0, _) => (Severity::Critical, critical),
            _ => (Severity::Critical, format!("{critical}, {warnings}")),
        };
        Verdict { severity, text }
    }

    fn verdict_without_problems(&self) -> (Severity, &'static str) {
        let missing_peer = self.0.iter().find_map(Diagnosis::missing_peer);
        match (missing_peer, VerdictState::of(&self.0)) {
            (Some(PairRole::Standby), _) => (Severity::Note, "No failover"),
            // On a standby that has taken over, "No failover" would say that it has not.
            (Some(PairRole::Primary), _) => (Severity::Note, "Primary unreachable"),
            (None, VerdictState::Fine) => (Severity::Fine, "No problems"),
            (None, VerdictState::Silenced) => (Severity::Note, "Only silenced problems"),
            (None, _) => (Severity::Note, "Not fully checked"),
        }
    }

    /// The severity of the worst problem that affects a tile.
    pub(super) fn severity_of(&self, tile: Tile) -> Severity {
        let affects = |problem: &&Diagnosis| {
            CHECKS
                .iter()
                .any(|check| check.name.name() == problem.subject && check.tiles.contains(&tile))
        };
        let severities = self.problems().filter(affects).map(|it| it.severity);
        severities.max().unwrap_or(Severity::Fine)
    }

    pub(super) fn problem_section(&self) -> Section {
        section(&lists::WARNINGS, self.problems())
    }

    pub(super) fn note_section(&self) -> Section {
        section(&lists::ADVICE, self.notes())
    }

    /// The link from the header to the notes. It has no text if there are none.
    pub(super) fn note_link(&self) -> String {
        let text = match self.notes().count() {
            0 => String::new(),
            count => counted(count as u64, "note"),
        };
        format!(r##"<a id="notes" href="#advice">{text}</a>"##)
    }
}

impl Verdict {
    /// The style sheet colours the whole header by this element's severity.
    pub(super) fn html(&self) -> String {
        format!(
            r#"<strong id="verdict" role="status" data-severity="{}">{} {}</strong>"#,
            self.severity.name(),
            symbol(self.severity),
            self.text,
        )
    }

    /// The start of the document's title, which shows a problem in a background tab.
    pub(super) fn title_prefix(&self) -> String {
        match self.severity {
            Severity::Fine | Severity::Note => String::new(),
            severity => format!("{} {} - ", symbol(severity), self.text),
        }
    }
}

/// A check mark, a circle, a triangle or a cross, as HTML, so that colour is never the only signal.
pub(super) const fn symbol(severity: Severity) -> &'static str {
    match severity {
        Severity::Fine => "&#x2713;",
        Severity::Note => "&#x25cb;",
        Severity::Warning => "&#x25b2;",
        Severity::Critical => "&#x2715;",
    }
}

fn section<'d>(list: &'static List, diagnoses: impl Iterator<Item = &'d Diagnosis>) -> Section {
    let mut memory_rows = Vec::new();
    let report = report(|out| {
        for (index, diagnosis) in diagnoses.enumerate() {
            if diagnosis.fix.settings.contains(&FixSetting::Memory) {
                memory_rows.push(index.to_string());
            }
            let mut out = out.row("", index);
            let severity = match diagnosis.silenced {
                Some(_) => "silenced",
                None => diagnosis.severity.name(),
            };
            out.add("severity", severity);
            out.add("finding", diagnosis.seen.as_str());
            out.add("effect", diagnosis.meaning);
            out.add("advice", diagnosis.fix.text.as_str());
            out.add("check", diagnosis.subject);
        }
    });
    // No column is a time, so the current time is irrelevant.
    Section {
        memory_rows,
        ..Section::new(list, &report, &report.rows(""), 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Severity::{Critical, Fine, Note, Warning};

    fn checkup(diagnoses: &[(&'static str, Severity)]) -> Checkup {
        let diagnoses = diagnoses.iter().map(|&(subject, severity)| Diagnosis {
            silenced: None,
            severity,
            subject,
            seen: format!("seen by {subject}"),
            meaning: "it matters",
            fix: "fix it".into(),
            topic: diagnosis::Topic::Symptom,
        });
        Checkup(diagnoses.collect())
    }

    #[test]
    fn a_fix_that_changes_the_memory_limit_links_to_its_form() {
        let mut checkup = checkup(&[("hits", Warning), ("memory", Warning)]);
        checkup.0[1].fix = FixSetting::Memory.into();
        let html = checkup.problem_section().to_string();
        assert_eq!(html.matches("#changes").count(), 1);
        assert!(html.contains(r##"-m. <a href="#changes">"##), "{html}");
    }

    #[test]
    fn the_verdict_counts_problems_and_has_the_worst_severity() {
        let warning = ("hits", Warning);
        let critical = ("stores", Critical);
        for (diagnoses, severity, text) in [
            (&[("hits", Fine), ("size", Note)][..], Fine, "No problems"),
            (&[warning], Warning, "1 warning"),
            (&[critical, critical], Critical, "2 critical problems"),
            (
                &[warning, warning, critical],
                Critical,
                "1 critical problem, 2 warnings",
            ),
        ] {
            let verdict = checkup(diagnoses).verdict(Phase::Ready, &[]);
            assert_eq!((verdict.severity, &*verdict.text), (severity, text));
            assert_eq!(verdict.title_prefix().contains(text), severity != Fine);
        }
    }

    #[test]
    fn a_silenced_problem_colours_nothing_and_is_not_called_fine() {
        let mut checkup = checkup(&[("hits", Note)]);
        checkup.0[0].silenced = Some(Critical);
        let verdict = checkup.verdict(Phase::Ready, &[]);
        assert_eq!(
            (verdict.severity, &*verdict.text),
            (Note, "Only silenced problems")
        );
        assert_eq!(verdict.title_prefix(), "");
        assert_eq!(checkup.severity_of(Tile::Hits), Fine);
        assert!(checkup.problem_section().table.rows.is_empty());
        assert_eq!(
            checkup.note_section().table.rows[0].cells[0].text(),
            "silenced"
        );
    }

    #[test]
    fn a_daemon_that_is_stuck_or_not_ready_is_never_fine() {
        let severity = |phase, stuck| checkup(&[]).verdict(phase, stuck).severity;
        let stuck = ["worker 0".to_owned()];
        assert_eq!(severity(Phase::Ready, &stuck[..]), Critical);
        assert_eq!(severity(Phase::Loading, &[]), Warning);
        assert_eq!(severity(Phase::Draining, &[]), Warning);
    }

    #[test]
    fn a_tile_has_the_severity_of_its_worst_problem_and_ignores_notes() {
        let checkup = checkup(&[("evictions", Warning), ("memory", Critical), ("hits", Note)]);
        let tiles = [Tile::Memory, Tile::Evictions, Tile::Hits];
        assert_eq!(
            tiles.map(|tile| checkup.severity_of(tile)),
            [Critical, Warning, Fine]
        );
        assert_eq!(checkup.problem_section().table.rows.len(), 2);
        assert_eq!(checkup.note_section().table.rows.len(), 1);
        assert!(checkup.note_link().contains(">1 note<"));
    }
}
