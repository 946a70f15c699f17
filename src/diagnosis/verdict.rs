//! The verdict: one line that sums up a server's diagnoses.

use super::{Diagnosis, Rank, Severity};
#[cfg(feature = "client")]
use crate::cluster::replication::PairRole;

/// The variants are ordered by urgency.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum VerdictState {
    /// Every symptom that a server can see was checked, and is absent.
    Fine,
    /// No problem was found, but some symptoms could not be checked.
    Incomplete,
    /// The only problems are those of silenced checks.
    Silenced,
    Warning,
    Critical,
}

impl VerdictState {
    #[cfg(feature = "client")]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Fine => "fine",
            Self::Incomplete => "incomplete",
            Self::Silenced => "silenced",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// The state of a server, given the result of [`examine`](super::examine).
    pub(crate) fn of(diagnoses: &[Diagnosis]) -> Self {
        match diagnoses.iter().map(|it| it.severity).max() {
            Some(Severity::Critical) => Self::Critical,
            Some(Severity::Warning) => Self::Warning,
            _ if diagnoses.iter().any(|it| it.silenced.is_some()) => Self::Silenced,
            _ if is_incomplete(diagnoses) => Self::Incomplete,
            _ => Self::Fine,
        }
    }
}

fn is_incomplete(diagnoses: &[Diagnosis]) -> bool {
    diagnoses.iter().any(|it| it.rank() == Rank::Unchecked)
}

#[cfg(feature = "client")]
#[derive(Clone, Debug)]
pub(crate) struct Verdict {
    pub(crate) state: VerdictState,
    pub(crate) summary: String,
}

#[cfg(feature = "client")]
impl Verdict {
    pub(crate) const NETWORK_CAVEAT: &str = "the network path from the clients was not checked";
}

/// Sums up the result of [`examine`](super::examine).
#[cfg(feature = "client")]
pub(crate) fn verdict(diagnoses: &[Diagnosis]) -> Verdict {
    let problems = checks(diagnoses, |it| it.severity > Severity::Note);
    let silenced = checks(diagnoses, |it| it.silenced.is_some());
    let mut parts = vec![match problems.as_slice() {
        [] if !silenced.is_empty() => "no other problems found".to_owned(),
        [] => match diagnoses.iter().find_map(Diagnosis::missing_peer) {
            Some(PairRole::Standby) => {
                "no failover until the peer is back; no other problems found"
            }
            Some(PairRole::Primary) => "the primary is unreachable; no other problems found",
            None => "no problems found",
        }
        .to_owned(),
        [check] => format!("the check `{check}` failed"),
        all => format!("{} checks failed: {}", all.len(), all.join(", ")),
    }];
    if !silenced.is_empty() {
        let part = format!("ignoring the problems of {}", silenced.join(", "));
        parts.insert(problems.len().min(1), part);
    }
    if is_incomplete(diagnoses) {
        parts.push("some symptoms could not be checked".to_owned());
    }
    let state = VerdictState::of(diagnoses);
    if state == VerdictState::Fine {
        parts.push(Verdict::NETWORK_CAVEAT.to_owned());
    }
    Verdict {
        state,
        summary: parts.join("; "),
    }
}

/// Returns the distinct names of the checks with such a diagnosis, most urgent first.
#[cfg(feature = "client")]
fn checks(diagnoses: &[Diagnosis], is_wanted: fn(&Diagnosis) -> bool) -> Vec<&'static str> {
    let mut names = Vec::new();
    for diagnosis in diagnoses {
        if is_wanted(diagnosis) && !names.contains(&diagnosis.subject) {
            names.push(diagnosis.subject);
        }
    }
    names
}
