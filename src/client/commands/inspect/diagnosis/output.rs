//! Prints the verdict and the diagnoses of `larder doctor`, as text or JSON.

use std::cmp::Reverse;
use std::fmt::Write;

use serde_json::{Value, json};

use super::{DoctorArgs, Examination, Outcome, worst};
use crate::client::output::grouping::{group_by, list_names};
use crate::client::{CliContext, ClientResult, Colour};
use crate::diagnosis::{self, CheckName, Diagnosis, Severity, Verdict, VerdictState};

/// Width of the column with the severity.
const LABEL_WIDTH: usize = 10;

/// Without `--all`, a diagnosis shows this many of the observations of different servers, and as many fixes.
const VARIANT_COUNT_MAX: usize = 3;

pub(super) fn show_one(context: &CliContext, diagnoses: &[Diagnosis]) -> ClientResult<()> {
    let mut out = verdict_line(context, &diagnosis::verdict(diagnoses)) + "\n";
    for diagnosis in diagnoses {
        out += &heading(context, diagnosis);
        add_line(&mut out, "", diagnosis.meaning);
        add_line(&mut out, "fix: ", &diagnosis.fix.text);
    }
    context.show((out, json(diagnoses)))
}

pub(super) fn show_several(
    context: &CliContext,
    examinations: &[Examination],
    options: &DoctorArgs,
) -> ClientResult<()> {
    if context.json {
        return examinations.iter().try_for_each(|examination| {
            let server = examination.server.to_string();
            context.print_json(&json!({ "server": server, "answer": json(&examination.diagnoses) }))
        });
    }
    let shown = examinations
        .iter()
        .filter(|it| !is_reported_by_peers(it, examinations));
    let found = shown.flat_map(|it| {
        it.diagnoses
            .iter()
            .map(|diagnosis| (diagnosis, it.server.to_string()))
    });
    // Observations and fixes contain measured values, so the meaning is what identifies a diagnosis.
    let mut groups = group_by(found.map(|(it, server)| {
        (
            (it.severity, it.silenced, it.subject, it.meaning),
            (it, server),
        )
    }));
    groups.sort_by_key(|((severity, ..), _)| Reverse(*severity));
    let mut out = verdict_line(context, &overall_verdict(examinations)) + "\n";
    let mut has_hidden = false;
    for ((severity, ..), found) in &groups {
        if *severity == Severity::Fine && !options.all {
            has_hidden = true;
        } else {
            out += &merged_text(context, found, examinations.len(), options);
        }
    }
    if has_hidden {
        out = format!(
            "{}\n\n--all also lists the checks that passed.\n",
            out.trim_end()
        );
    }
    context.show((out, Value::Null))
}

/// Whether a server is down, and the check `cluster` of another server already says so.
fn is_reported_by_peers(examination: &Examination, all: &[Examination]) -> bool {
    let server = examination.server.to_string();
    let names_it = |it: &Diagnosis| {
        it.subject == CheckName::Cluster.name()
            && it.severity == Severity::Critical
            && names(it, &server)
    };
    examination.outcome == Outcome::Down && all.iter().flat_map(|it| &it.diagnoses).any(names_it)
}

fn names(diagnosis: &Diagnosis, server: &str) -> bool {
    diagnosis
        .seen
        .split([' ', ';', ','])
        .any(|word| word == server)
}

/// Formats one diagnosis that several servers may have, each with its own values.
fn merged_text(
    context: &CliContext,
    found: &[(&Diagnosis, String)],
    server_count: usize,
    options: &DoctorArgs,
) -> String {
    let count_max = if options.all {
        usize::MAX
    } else {
        VARIANT_COUNT_MAX
    };
    let variants = |text: fn(&Diagnosis) -> &str| {
        group_by(found.iter().map(|(it, server)| (text(it), server.clone())))
    };
    let on = |servers: &[String]| match servers.len() {
        count if count == server_count => format!("on all {count} servers"),
        _ if options.all => format!("on {}", servers.join(", ")),
        _ => format!("on {}", list_names(servers)),
    };
    let first = found[0].0;
    let mut out = heading(context, first);
    let observations = variants(|it| &it.seen);
    if !found.iter().all(|(_, server)| names(first, server)) {
        add_line(&mut out, "", &on(&observations[0].1));
    }
    for (seen, servers) in observations.iter().take(count_max).skip(1) {
        add_line(&mut out, &format!("{}: ", on(servers)), seen);
    }
    let others = observations.iter().skip(count_max);
    let others: Vec<String> = others.flat_map(|(_, servers)| servers.clone()).collect();
    if !others.is_empty() {
        add_line(&mut out, "similar ", &on(&others));
    }
    add_line(&mut out, "", first.meaning);
    match &variants(|it| &it.fix.text)[..] {
        [(fix, _)] => add_line(&mut out, "fix: ", fix),
        fixes => {
            for (fix, servers) in fixes.iter().take(count_max) {
                add_line(&mut out, &format!("fix {}: ", on(servers)), fix);
            }
        }
    }
    out
}

/// Sums up several servers by the most urgent of their verdicts.
fn overall_verdict(examinations: &[Examination]) -> Verdict {
    let state_of = |examination: &Examination| VerdictState::of(&examination.diagnoses);
    let state = examinations.iter().map(state_of).max();
    let state = state.unwrap_or(VerdictState::Incomplete);
    let servers = |is_wanted: &dyn Fn(&Examination) -> bool| -> Vec<String> {
        let wanted = examinations.iter().filter(|it| is_wanted(it));
        wanted.map(|it| it.server.to_string()).collect()
    };
    let all = examinations.len();
    // Every node reports a failed peer as critical, but only that peer needs attention.
    let failed = servers(&|it| it.outcome != Outcome::Examined);
    let summary = if !failed.is_empty() {
        let is_down = servers(&|it| it.outcome == Outcome::Unreadable).is_empty();
        let condition = match (is_down, failed.len()) {
            (true, 1) => "is down",
            (true, _) => "are down",
            (false, _) => "could not be checked",
        };
        format!(
            "{} of {all} servers {condition}: {}",
            failed.len(),
            list_names(&failed)
        )
    } else if state == VerdictState::Fine {
        format!(
            "no problems found on {all} servers; {}",
            Verdict::NETWORK_CAVEAT
        )
    } else {
        let affected = servers(&|it| state_of(it) == state);
        format!(
            "{} of {all} servers: {}",
            affected.len(),
            list_names(&affected)
        )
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

/// The first line of a diagnosis.
fn heading(context: &CliContext, diagnosis: &Diagnosis) -> String {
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
    format!("{label}{gap}{}: {}\n", diagnosis.subject, diagnosis.seen)
}

/// Adds an indented line, unless there are no words.
fn add_line(out: &mut String, lead: &str, words: &str) {
    if !words.is_empty() {
        let _ = writeln!(out, "{:LABEL_WIDTH$}{lead}{words}", "");
    }
}

fn json(diagnoses: &[Diagnosis]) -> Value {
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
    let verdict = diagnosis::verdict(diagnoses);
    json!({
        "verdict": verdict.state.name(),
        "summary": verdict.summary,
        "worst": worst(diagnoses).name(),
        "findings": diagnoses.iter().map(finding).collect::<Vec<Value>>(),
    })
}
