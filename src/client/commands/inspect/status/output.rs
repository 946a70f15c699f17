//! Prints `larder status`: a table that fits 80 columns with notes below it, or JSON.

use std::fmt::Write;
use std::io;
use std::net::IpAddr;

use serde_json::{Value, json};

use super::restart::Restart;
use super::{Node, Row, Status};
use crate::client::error::is_timeout;
use crate::client::output::grouping::{group_by, list_names};
use crate::client::output::wrap::{terminal_width, wrap_at};
use crate::client::{Address, CliContext, ClientError, ClientResult};
use crate::cluster::replication::CopyState;
use crate::diagnosis::VerdictState;
use crate::limits::PORT_DEFAULT;
use crate::report::lists;

/// The width of the output in a pipe or file.
const WIDTH_DEFAULT: usize = 80;

/// The columns that are aligned to the right.
const NUMBERS: [&str; 3] = ["memory_bytes", "requests_per_s", "hit_percent"];

pub(super) fn show(context: &CliContext, status: &Status) -> ClientResult<()> {
    if context.json {
        return context.print_json(&json(status));
    }
    let width = match terminal_width(io::stdout()) {
        usize::MAX => WIDTH_DEFAULT,
        width => width,
    };
    let notes = wrap_at(&notes(status).join("\n"), width);
    context.print(format!("{}\n{notes}\n", table(status, width)))
}

fn json(status: &Status) -> Value {
    let node = |row: &Row| {
        let node = &row.node;
        let reading = node.reading.as_ref().ok();
        let overview = reading.map(|it| &it.overview);
        let differences = status.differences.iter().filter(|it| it.marks(&node.name));
        json!({
            "name": node.name,
            "server": node.member.address.to_string(),
            "state": node.state(),
            "error": node.reading.as_ref().err().map(cause),
            "program": overview.map(|it| it.program()),
            "version": overview.map(|it| it.version()),
            "role": node.member.role,
            "memory_bytes": overview.map(|it| it.memory_in_use()),
            "memory_limit_bytes": overview.map(|it| it.memory_limit()),
            "requests_per_s": reading.and_then(|it| it.load.requests_per_s),
            "hit_percent": reading.and_then(|it| it.load.hit_percent),
            "replication": replication(node),
            "restart": row.restart.name(),
            "restart_obstacle": row.restart.obstacle(),
            "verdict": row.verdict.unwrap_or(VerdictState::Critical).name(),
            "differs": differences.map(|it| it.id()).collect::<Vec<_>>(),
        })
    };
    json!({ "nodes": status.rows.iter().map(node).collect::<Vec<_>>() })
}

/// The worst state among a node's links.
fn replication(node: &Node) -> Option<&'static str> {
    let cluster = node.cluster()?;
    let links = cluster.nodes.iter().filter_map(|peer| peer.link?.state);
    let pair = cluster.pair.as_ref().and_then(|pair| pair.state);
    links.chain(pair).max().map(CopyState::name)
}

/// An error without the address and the advice that its row makes redundant.
fn cause(error: &ClientError) -> String {
    match error {
        ClientError::Broken(cause) if is_timeout(cause) => {
            "no reply in time; --timeout sets a longer limit".to_owned()
        }
        ClientError::Connect { cause, .. } => cause.to_string(),
        other => other.to_string(),
    }
}

fn cell(row: &Row, field: &str) -> Option<String> {
    let node = &row.node;
    let reading = node.reading.as_ref().ok();
    Some(match field {
        "version" => reading?.overview.version().to_owned(),
        "role" => node.member.role.clone()?,
        "memory_bytes" => {
            let overview = &reading?.overview;
            let sizes = [overview.memory_in_use(), overview.memory_limit()];
            sizes.map(short_size).join("/")
        }
        "requests_per_s" => match reading?.load.requests_per_s? {
            rate @ ..10_000 => rate.to_string(),
            rate => format!("{}k", rate / 1000),
        },
        // Rounded down, so that only a cache without misses has 100%.
        "hit_percent" => format!("{}%", reading?.load.hit_percent?.floor()),
        "replication" => replication(node)?.to_owned(),
        "restart" if row.restart != Restart::NotReplicated => row.restart.name().to_owned(),
        "verdict" => match &row.verdict {
            Some(verdict) if !node.is_refusing() => verdict.name().to_owned(),
            _ => node.state().to_owned(),
        },
        _ => return None,
    })
}

/// Formats a size as `-m` takes it, such as `512M` or `1.5G`.
fn short_size(bytes: u64) -> String {
    match bytes.div_ceil(1 << 20) {
        mib @ ..1024 => format!("{mib}M"),
        mib => format!("{:.1}G", mib as f64 / 1024.0).replace(".0G", "G"),
    }
}

fn table(status: &Status, width: usize) -> String {
    let rows = &status.rows;
    let is_in_pair =
        |row: &Row| matches!(row.node.member.role.as_deref(), Some("primary" | "standby"));
    let has_roles = rows.iter().any(is_in_pair);
    let (first, others) = lists::STATUS.columns.split_first().expect("columns");
    let columns = others
        .iter()
        .filter(|it| !it.title.is_empty() && (it.figure != "role" || has_roles));
    let mut lines = vec![Vec::new(); rows.len() + 1];
    for column in columns {
        let mut cells = vec![column.title.to_uppercase()];
        cells.extend(
            rows.iter()
                .map(|row| cell(row, column.figure).unwrap_or_else(|| "-".to_owned())),
        );
        let width = cells.iter().map(String::len).max().unwrap_or(0);
        for (line, cell) in lines.iter_mut().zip(cells) {
            line.push(if NUMBERS.contains(&column.figure) {
                format!("{cell:>width$}")
            } else {
                format!("{cell:width$}")
            });
        }
    }
    let mut names = vec![first.title.to_uppercase()];
    let addresses: Vec<&Address> = rows.iter().map(|row| &row.node.member.name).collect();
    for (row, name) in rows.iter().zip(short_names(&addresses)) {
        let differs = status.differences.iter().any(|it| it.marks(&row.node.name));
        names.push(if differs { name + "*" } else { name });
    }
    lay_out(&names, &lines, width)
}

/// Joins names and padded cells. Where space is short, the gaps shrink, and then long names get lines of their own.
fn lay_out(names: &[String], lines: &[Vec<String>], width: usize) -> String {
    let cells_width: usize = lines[0].iter().map(String::len).sum();
    let room = |gap: &str| width.saturating_sub(cells_width + gap.len() * lines[0].len());
    let name_width = names.iter().map(String::len).max().unwrap_or(0);
    let gap = if name_width <= room("  ") { "  " } else { " " };
    let name_width = name_width.min(room(gap)).max(names[0].len());
    let mut text = String::new();
    for (name, cells) in names.iter().zip(lines) {
        let mut name = name.as_str();
        if name.len() > name_width {
            let _ = writeln!(text, "{name}");
            name = "";
        }
        let cells = cells.join(gap);
        let _ = writeln!(text, "{name:name_width$}{gap}{}", cells.trim_end());
    }
    text
}

/// Omits the default port, and a domain that all of several hosts share.
fn short_names(addresses: &[&Address]) -> Vec<String> {
    fn domain(address: &Address) -> Option<&str> {
        match address {
            Address::Tcp { host, .. } if host.parse::<IpAddr>().is_err() => {
                Some(&host[host.find('.')?..])
            }
            _ => None,
        }
    }
    let shared = match addresses {
        [first, _, ..] if addresses.iter().all(|it| domain(it) == domain(first)) => domain(first),
        _ => None,
    };
    let name = |address: &&Address| {
        let Address::Tcp { host, port } = address else {
            return address.to_string();
        };
        let host = host.strip_suffix(shared.unwrap_or("")).unwrap_or(host);
        match (host.to_owned(), *port) {
            (host, PORT_DEFAULT) => host,
            (host, port) => Address::Tcp { host, port }.to_string(),
        }
    };
    addresses.iter().map(name).collect()
}

/// Explains the errors, verdicts and marks in the table, and who may restart.
fn notes(status: &Status) -> Vec<String> {
    let rows = &status.rows;
    let problem = |row: &Row| {
        let text = match (&row.node.reading, &row.problems) {
            // The error of the only node is that of the command.
            (Err(error), _) if rows.len() > 1 => cause(error),
            (_, Some(problems)) => format!("{problems}; see `larder doctor`"),
            _ => return None,
        };
        Some((text, row.node.name.clone()))
    };
    let problems = group_by(rows.iter().filter_map(problem)).into_iter();
    let mut notes: Vec<String> = problems
        .map(|(text, names)| format!("{}: {text}", list_names(&names)))
        .collect();
    let differences = status.differences.iter();
    notes.extend(differences.map(|it| format!("*  {}", it.describe())));
    if rows.iter().all(|row| row.node.member.role.is_none()) {
        notes.push("If there are other nodes, name one of them with --server.".to_owned());
        return notes;
    }
    let answered = rows.iter().filter(|row| row.node.reading.is_ok());
    let answers = group_by(answered.map(|row| (&row.restart, row.node.name.clone())));
    for (restart, names) in &answers {
        let text = match restart {
            Restart::Safe => {
                "One node at a time may restart without losing replicated items".to_owned()
            }
            Restart::NotReplicated => {
                "Without replication, a restart empties a node unless it has persistence".to_owned()
            }
            Restart::SafeIfFull(percent) => format!(
                "One node at a time may restart, but loses up to {percent}% of its replicated items, because full \
                 nodes evict different ones"
            ),
            Restart::Unsafe(reason) | Restart::Lacking(reason) => {
                format!("Do not restart now: {reason}")
            }
            Restart::Unknown(reason) | Restart::Unmeasured(reason) => {
                format!("A restart may not be safe: {reason}")
            }
        };
        notes.push(match answers.len() {
            1 => format!("{text}."),
            _ => format!("{text} (applies to {}).", list_names(names)),
        });
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_lose_only_what_says_nothing() {
        for (addresses, expected) in [
            ("a.example,b.example:7", "a,b:7"),
            ("a.example,b.other", "a.example,b.other"),
            ("a.example", "a.example"),
            ("1.0.0.1,2.0.0.1,[::1]:7", "1.0.0.1,2.0.0.1,[::1]:7"),
        ] {
            let addresses = addresses.split(',').map(|it| it.parse().unwrap());
            let addresses: Vec<Address> = addresses.collect();
            let names = short_names(&addresses.iter().collect::<Vec<_>>());
            assert_eq!(names.join(","), expected);
        }
    }

    #[test]
    fn a_name_that_does_not_fit_is_never_cut() {
        let names = ["NODE", "a", "a-long-name"].map(str::to_owned);
        let lines = ["A", "1", "2"].map(|cell| vec![cell.to_owned()]);
        let text = |width| lay_out(&names, &lines, width);
        assert!(text(14).ends_with("a-long-name  2\n"));
        assert!(text(13).ends_with("a-long-name 2\n"));
        assert_eq!(text(8), "NODE   A\na      1\na-long-name\n       2\n");
    }
}
