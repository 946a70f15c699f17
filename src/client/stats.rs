//! `larder stats`, `version`, `hotkeys`, `bigkeys`, `size`, `clients`, `slow` and `threads`: reports of a server.

use std::collections::{BTreeMap, HashMap};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::connection::reply_error;
use super::report::{align, list_text, object, objects, objects_with_id};
use super::{CliContext, ClientConnection, ClientError, ClientResult};
use crate::protocol::client::{Reply, is_key};
use crate::report::figures::{FigureKind, Report};
use crate::report::{List, lists};

/// Time between two readings of the clients, as for `larder top`.
const READING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(super) struct StatsArgs {
    /// Such as settings, items, slabs, sizes, conns, larder
    group: Vec<String>,
}

pub(super) fn stats(context: &CliContext, options: &StatsArgs) -> ClientResult<()> {
    let group: Vec<&[u8]> = options.group.iter().map(String::as_bytes).collect();
    if !group.iter().all(|word| is_key(word)) {
        return Err(ClientError::usage("the name of a group has no blanks"));
    }
    context.each(|_, connection| {
        let missing = format!(
            "there are no statistics named `{}`",
            options.group.join(" ")
        );
        let report = connection.stats(&group);
        let report = report.map_err(|error| error.if_unsupported(missing))?;
        let is_terminal = context.is_terminal();
        let lines = report.0.iter().map(|(name, value)| {
            let mut line = vec![name.clone(), value.clone()];
            if is_terminal {
                line.push(large_with_unit(name, value).unwrap_or_default());
            }
            line
        });
        let lines: Vec<_> = lines.collect();
        let text = align(&lines, &[false, is_terminal, true]);
        Ok((text, object(&report)))
    })
}

/// A size or duration that is hard to read as a plain number.
fn large_with_unit(name: &str, value: &str) -> Option<String> {
    use FigureKind::{Micros, Seconds, Size};
    let kind = FigureKind::of(name.rsplit(':').next()?);
    let text = kind
        .text(value, 0)
        .filter(|_| matches!(kind, Size | Seconds | Micros))?;
    (value.parse::<f64>().is_ok() && !text.starts_with(value)).then_some(text)
}

pub(super) fn version(context: &CliContext) -> ClientResult<()> {
    context.each(|_, connection| {
        let version = connection.version()?;
        Ok((format!("{version}\n"), json!({ "version": version })))
    })
}

/// Reads a report that only larderd has.
fn larderd_report(connection: &mut ClientConnection, group: &str) -> ClientResult<Report> {
    let missing = format!("this server has no `stats {group}`: it needs a newer larderd");
    let report = connection.stats(&[group.as_bytes()]);
    report.map_err(|error| error.if_unsupported(missing))
}

/// Shows lists that only larderd has. Each is given with its name in the report.
fn show_lists(
    context: &CliContext,
    group: &str,
    lists: &[(&List, &str)],
    json: fn(&Report) -> Value,
) -> ClientResult<()> {
    context.each(|_, connection| {
        let report = larderd_report(connection, group)?;
        let texts = lists
            .iter()
            .map(|(list, name)| list_text(list, &report, &report.rows(name)));
        Ok((texts.collect::<Vec<_>>().join("\n"), json(&report)))
    })
}

#[derive(Args)]
pub(super) struct HotKeysArgs {
    /// Show this many keys and prefixes
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    limit: Option<u16>,
}

pub(super) fn hotkeys(context: &CliContext, options: &HotKeysArgs) -> ClientResult<()> {
    context.each(|_, connection| {
        let report = larderd_report(connection, "hotkeys")?;
        let [keys, prefixes] = ["key", "prefix"].map(|name| {
            let mut rows = report.rows(name);
            rows.truncate(options.limit.map_or(usize::MAX, usize::from));
            rows
        });
        let json = json!({
            "samples": report.number("samples"), "window_s": report.number("window_s"),
            "keys": objects(&keys), "prefixes": objects(&prefixes),
        });
        let keys = list_text(&lists::HOT_KEYS, &report, &keys);
        let prefixes = list_text(&lists::HOT_PREFIXES, &report, &prefixes);
        Ok((format!("{keys}\n{prefixes}"), json))
    })
}

pub(super) fn bigkeys(context: &CliContext) -> ClientResult<()> {
    show_lists(
        context,
        "bigkeys",
        &[(&lists::BIG_KEYS, "key")],
        |report| json!({ "complete": report.word("complete") != "no", "keys": objects(&report.rows("key")) }),
    )
}

pub(super) fn slow(context: &CliContext) -> ClientResult<()> {
    show_lists(context, "slow", &[(&lists::SLOW_LOG, "")], |report| {
        json!({
            "threshold_us": report.number("threshold_us"), "slow_turns": report.number("slow_turns"),
            "slow": objects_with_id(&report.rows(""), lists::SLOW_LOG.row),
        })
    })
}

pub(super) fn threads(context: &CliContext) -> ClientResult<()> {
    show_lists(context, "threads", &[(&lists::WORKERS, "")], |report| {
        objects_with_id(&report.rows(""), lists::WORKERS.row)
    })
}

#[derive(Args)]
pub(super) struct SizeArgs {
    /// Show which key prefixes use the memory
    #[arg(long)]
    by_prefix: bool,
}

pub(super) fn size(context: &CliContext, options: &SizeArgs) -> ClientResult<()> {
    if options.by_prefix {
        return show_lists(
            context,
            "prefixes",
            &[(&lists::PREFIX_MEMORY, "prefix")],
            |report| {
                json!({
                    "items": report.number("items"), "memory_bytes": report.number("memory_bytes"),
                    "prefixes": objects(&report.rows("prefix")),
                })
            },
        );
    }
    let nodes = context.nodes()?;
    // Memory and misses by percentage, summed over the servers.
    let mut sizes: BTreeMap<u64, (f64, f64)> = BTreeMap::new();
    let (mut gets_per_s, mut sum) = (0.0, Report::default());
    let (mut compressed, mut all_compress) = (Vec::new(), true);
    for node in &nodes {
        let mut connection = context.connect_to(node)?;
        let report = larderd_report(&mut connection, "sizing").map_err(|error| error.at(node))?;
        gets_per_s += report.word("gets_per_s").parse().unwrap_or(0.0);
        all_compress &= report.word("compresses") == "yes";
        if report.get("compressed_items_percent").is_some() {
            compressed.push(report.number("compressed_items_percent"));
        }
        for row in report.rows("") {
            let (memory, misses) = sizes.entry(row.id.parse().unwrap_or(0)).or_default();
            *memory += row.number("memory_bytes");
            *misses += row.number("misses_per_s");
        }
    }
    for (percent, (memory, misses)) in sizes {
        let hits = 100.0 * (1.0 - misses / f64::max(gets_per_s, 0.1)).max(0.0);
        for (name, value) in [
            ("memory_bytes", format!("{memory:.0}")),
            ("hit_percent", format!("{hits:.1}")),
            ("misses_per_s", format!("{misses:.1}")),
        ] {
            sum.0.push((format!("{percent}:{name}"), value));
        }
    }
    let gain = compressed
        .iter()
        .sum::<u64>()
        .checked_div(compressed.len() as u64);
    if let Some(gain) = gain {
        let name = "compressed_items_percent".to_owned();
        sum.0.push((name, gain.to_string()));
    }
    if all_compress {
        sum.0.push(("compresses".to_owned(), "yes".to_owned()));
    }
    let rows = sum.rows("");
    let objects = objects_with_id(&rows, lists::SIZES.row);
    let json = json!({
        "servers": nodes.len(), "gets_per_s": gets_per_s, "compressed_items_percent": gain, "sizes": objects,
    });
    context.show((list_text(&lists::SIZES, &sum, &rows), json))
}

#[derive(Args)]
pub(super) struct Clients {
    /// Show this many, the busiest ones, and the total
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(subcommand)]
    command: Option<ClientsCommand>,
}

#[derive(Subcommand)]
enum ClientsCommand {
    /// Close a connection, or all connections of an address
    #[command(after_help = "Example:\n  larder clients kill 127.0.0.1")]
    Kill {
        /// An ID of the list, or an address with or without its port
        #[arg(value_name = "ID|ADDRESS")]
        client: String,
    },
    /// The same as `larder clients`
    #[command(hide = true)]
    List {
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
    },
}

pub(super) fn clients(context: &CliContext, options: &Clients) -> ClientResult<()> {
    let limit = match &options.command {
        Some(ClientsCommand::Kill { client }) => return kill(context, client.as_bytes()),
        Some(ClientsCommand::List { limit }) => limit.or(options.limit),
        None => options.limit,
    };
    context.each(|_, connection| {
        let limit = limit.and_then(|limit| usize::try_from(limit).ok());
        let (list, report) = busiest_clients(connection, limit.unwrap_or(usize::MAX))?;
        let clients = report.rows("");
        let json = objects_with_id(&clients, list.row);
        Ok((list_text(list, &report, &clients), json))
    })
}

/// Reads the `limit` busiest clients and counts the others. A memcached has no counters of clients: the first ones are shown.
fn busiest_clients(
    connection: &mut ClientConnection,
    limit: usize,
) -> ClientResult<(&'static List, Report)> {
    let mut before = HashMap::new();
    let counted = connection.stats_each(&[b"clients"], &mut |name, value| {
        if let Some(id) = name.strip_suffix(":requests") {
            before.insert(id.to_owned(), value.parse().unwrap_or(0.0));
        }
    });
    let (list, group) = match counted {
        Err(ClientError::Unsupported(_)) => (&lists::CONNECTIONS, &b"conns"[..]),
        other => other.map(|()| (&lists::CLIENTS, &b"clients"[..]))?,
    };
    let begun = Instant::now();
    if !before.is_empty() {
        sleep(READING_INTERVAL);
    }
    // Requests per second and the lines of each client.
    let mut clients: Vec<(f64, Vec<(String, String)>)> = Vec::new();
    let (mut count, mut last) = (0_u64, String::new());
    connection.stats_each(&[group], &mut |name, value| {
        let id = name.split(':').next().unwrap_or_default();
        if id != last {
            id.clone_into(&mut last);
            count += 1;
            // Servers can have a million clients.
            if clients.len() / 2 >= limit {
                keep_busiest(&mut clients, limit);
            }
            clients.push((0.0, Vec::new()));
        }
        let Some((rate, lines)) = clients.last_mut() else {
            return;
        };
        if name.ends_with(":requests") {
            // A client without an earlier reading is new.
            let gained = value.parse().unwrap_or(0.0) - before.get(id).unwrap_or(&0.0);
            *rate = gained / begun.elapsed().as_secs_f64();
            lines.push((format!("{id}:requests_per_s"), format!("{rate:.1}")));
        }
        lines.push((name, value));
    })?;
    keep_busiest(&mut clients, limit);
    let mut report = Report(clients.into_iter().flat_map(|(_, lines)| lines).collect());
    report.0.push(("connected".to_owned(), count.to_string()));
    Ok((list, report))
}

fn keep_busiest<T>(clients: &mut Vec<(f64, T)>, limit: usize) {
    clients.sort_by(|(one, _), (other, _)| other.total_cmp(one));
    clients.truncate(limit);
}

fn kill(context: &CliContext, client: &[u8]) -> ClientResult<()> {
    if !is_key(client) {
        return Err(ClientError::usage(
            "expected an ID of the list, or an address",
        ));
    }
    let mut connection = context.connect()?;
    let line = connection.ask("client kill KEY", client)?;
    match Reply::parse(&line) {
        Reply::Done => context.show_done("closed", json!({ "killed": true })),
        _ => Err(reply_error(&line).if_unsupported("`client kill` needs larderd")),
    }
}
