//! Prints the verdict and the diagnoses of `larder doctor`, as text or JSON.

use std::fmt::Write;

use serde_json::{Value, json};

use super::Examination;
use crate::client::{CliContext, ClientResult, Colour};
use crate::diagnosis::{self, Diagnosis, Severity, Verdict, VerdictState};

/// Width of the column with the severity.
const LABEL_WIDTH: usize = 10;

pub(super) fn show(context: &CliContext, examinations: &[Examination]) -> ClientResult<()> {
    if let [only] = examinations {
        return context.show((text(context, only), json(only)));
    }
    if context.json {
        return examinations.iter().try_for_each(|examination| {
            let server = examination.server.to_string();
            context.print_json(&json!({ "server": server, "answer": json(examination) }))
        });
    }
    let mut out = verdict_line(context, &overall_verdict(examinations));
    for examination in examinations {
        let _ = write!(
            out,
            "\n{}\n{}",
            examination.server,
            text(context, examination)
        );
    }
    context.show((out, Value::Null))
}

/// Sums up several servers by the most urgent of their verdicts.
fn overall_verdict(examinations: &[Examination]) -> Verdict {
    let state_of = |examination: &Examination| diagnosis::verdict(&examination.diagnoses).state;
    let state = examinations.iter().map(state_of).max();
    let state = state.unwrap_or(VerdictState::Incomplete);
    let affected = examinations.iter().filter(|it| state_of(it) == state);
    let affected: Vec<String> = affected.map(|it| it.server.to_string()).collect();
    let all = examinations.len();
    let summary = match state {
        VerdictState::Fine => format!(
            "no problems found on {all} servers; {}",
            Verdict::NETWORK_CAVEAT
        ),
        _ => format!(
            "{} of {all} servers: {}",
            affected.len(),
            affected.join(", ")
        ),
    };
    Verdict { state, summary }
}

fn verdict_line(context: &CliContext, verdict: &Verdict) -> String {
    let colour = match verdict.state {
        VerdictState::Fine => Colour::Green,
        VerdictState::Incomplete | VerdictState::Silenced => Colour::Bold,
        VerdictState::Warning => Colour::Yellow,
        VerdictState::Critical => Colour::Red,
    };
    let state = context.paint(colour, &verdict.state.name().to_uppercase());
    format!("{state}: {}\n", verdict.summary)
}

fn text(context: &CliContext, examination: &Examination) -> String {
    let mut out = verdict_line(context, &diagnosis::verdict(&examination.diagnoses));
    out.push('\n');
    for diagnosis in &examination.diagnoses {
        let colour = match diagnosis.severity {
            Severity::Fine => Colour::Green,
            Severity::Note => Colour::Bold,
            Severity::Warning => Colour::Yellow,
            Severity::Critical => Colour::Red,
        };
        let label = match diagnosis.silenced {
            Some(_) => "silenced",
            None => diagnosis.severity.name(),
        };
        let gap = " ".repeat(LABEL_WIDTH - label.len());
        let label = context.paint(colour, label);
        let _ = writeln!(out, "{label}{gap}{}: {}", diagnosis.subject, diagnosis.seen);
        for (lead, words) in [("", diagnosis.meaning), ("fix: ", &diagnosis.fix.text)] {
            if !words.is_empty() {
                let _ = writeln!(out, "{:LABEL_WIDTH$}{lead}{words}", "");
            }
        }
    }
    out
}

fn json(examination: &Examination) -> Value {
    let finding = |diagnosis: &Diagnosis| {
        json!({
            "severity": diagnosis.severity.name(),
            "subject": diagnosis.subject,
            "seen": diagnosis.seen,
            "meaning": diagnosis.meaning,
            "advice": diagnosis.fix.text,
            "silenced": diagnosis.silenced.is_some(),
        })
    };
    let verdict = diagnosis::verdict(&examination.diagnoses);
    json!({
        "verdict": verdict.state.name(),
        "summary": verdict.summary,
        "worst": examination.worst().name(),
        "findings": examination.diagnoses.iter().map(finding).collect::<Vec<Value>>(),
    })
}
