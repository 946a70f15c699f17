//! `larder doctor`: diagnoses a server and suggests fixes.
//!
//! This file collects the stats of a larderd or memcached and prints the results. The checks are in [`crate::advice`].

use std::fmt::Write;
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use crate::advice::{self, Diagnosis, ServerMetrics, Severity};
use crate::client::rebalance::nodes::node_lists;
use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult, Colour};
use crate::process_facts::ProcessInfo;
use crate::report::figures::Report;

/// Time between the two samples taken from a memcached, the same as the default of `larder top`.
const READING_INTERVAL: Duration = Duration::from_secs(1);

pub(in crate::client) fn run(context: &CliContext) -> ClientResult<()> {
    let mut worst = Severity::Fine;
    context.each(|node, connection| {
        let diagnoses = advice::examine(&collect_stats(context, node, connection)?);
        worst = worst.max(worst_of(&diagnoses));
        Ok((text(context, &diagnoses), json(&diagnoses)))
    })?;
    match worst {
        Severity::Fine | Severity::Note => Ok(()),
        Severity::Warning => Err(ClientError::ChecksFailed { critical: false }),
        Severity::Critical => Err(ClientError::ChecksFailed { critical: true }),
    }
}

fn worst_of(diagnoses: &[Diagnosis]) -> Severity {
    let severities = diagnoses.iter().map(|diagnosis| diagnosis.severity);
    severities.max().unwrap_or(Severity::Fine)
}

fn text(context: &CliContext, diagnoses: &[Diagnosis]) -> String {
    let mut out = String::new();
    for diagnosis in diagnoses {
        let colour = match diagnosis.severity {
            Severity::Fine => Colour::Green,
            Severity::Note => Colour::Bold,
            Severity::Warning => Colour::Yellow,
            Severity::Critical => Colour::Red,
        };
        let name = diagnosis.severity.name();
        let gap = " ".repeat(10 - name.len());
        let name = context.paint(colour, name);
        let _ = writeln!(out, "{name}{gap}{}: {}", diagnosis.subject, diagnosis.seen);
        for (lead, words) in [("", diagnosis.meaning), ("do: ", &diagnosis.advice)] {
            if !words.is_empty() {
                let _ = writeln!(out, "{:<9} {lead}{words}", "");
            }
        }
    }
    out
}

fn json(diagnoses: &[Diagnosis]) -> Value {
    let all = diagnoses.iter().map(|diagnosis| {
        json!({
            "severity": diagnosis.severity.name(),
            "subject": diagnosis.subject,
            "seen": diagnosis.seen,
            "meaning": diagnosis.meaning,
            "advice": diagnosis.advice,
        })
    });
    json!({
        "worst": worst_of(diagnoses).name(),
        "findings": all.collect::<Vec<Value>>(),
    })
}

/// Returns the counters for the last few minutes. memcached has no `stats recent`, so its totals are sampled twice
/// instead.
fn recent(connection: &mut ClientConnection) -> ClientResult<Report> {
    let recent = connection.stats_if_any(&[b"recent"])?;
    if !recent.0.is_empty() {
        return Ok(recent);
    }
    let before = connection.stats(&[])?;
    sleep(READING_INTERVAL);
    Ok(difference(&before, &connection.stats(&[])?))
}

/// Emulates `stats recent` from the increase of each counter between two samples of `stats`.
fn difference(before: &Report, now: &Report) -> Report {
    let mut recent = Report::default();
    for (name, value) in &now.0 {
        let value = value.parse::<u64>().ok();
        if let Some(gained) = value.and_then(|value| value.checked_sub(before.number(name))) {
            recent.add(name, gained);
        }
    }
    recent.add("period_s", 1);
    recent
}

fn collect_stats(
    context: &CliContext,
    node: &Address,
    connection: &mut ClientConnection,
) -> ClientResult<ServerMetrics> {
    let mut stats = ServerMetrics::read(|group| match group {
        "" => connection.stats(&[]),
        "recent" => recent(connection),
        group => connection.stats_if_any(&[group.as_bytes()]),
    })?;
    if node.is_local() {
        stats.process = ProcessInfo::of_daemon(stats.pid);
    }
    if let Some(cluster) = stats.cluster.as_mut().filter(|cluster| cluster.nodes > 1) {
        for node in node_lists::served(connection)?.nodes() {
            let address = node_lists::address(node);
            let opened = ClientConnection::open(&address, &context.access);
            match opened.and_then(|mut connection| node_lists::served(&mut connection)) {
                Ok(list) => cluster.versions.push(list.version()),
                Err(_) => cluster.silent.push(address.to_string()),
            }
        }
        cluster.versions.sort_unstable();
        cluster.versions.dedup();
    }
    Ok(stats)
}
