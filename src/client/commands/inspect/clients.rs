//! `larder clients`: lists the connections of a server, the busiest first, or closes them.

use std::collections::HashMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::json;

use crate::client::connection::expect_done;
use crate::client::output::report::list_output;
use crate::client::{CliContext, ClientConnection, ClientError, ClientResult};
use crate::protocol::client::is_key;
use crate::report::figures::Report;
use crate::report::{List, lists};

/// Time between the two samples that request rates are computed from, the same as the default of `larder top`.
const READING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(crate) struct Clients {
    /// Show only this many of the busiest connections, and the total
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

pub(crate) fn run(context: &CliContext, options: &Clients) -> ClientResult<()> {
    let limit = match &options.command {
        Some(ClientsCommand::Kill { client }) => return kill(context, client.as_bytes()),
        Some(ClientsCommand::List { limit }) => limit.or(options.limit),
        None => options.limit,
    };
    context.each(|_, connection| {
        let limit = limit.and_then(|limit| usize::try_from(limit).ok());
        let (list, report) = busiest_clients(connection, limit.unwrap_or(usize::MAX))?;
        Ok(list_output(list, &report, &report.rows("")))
    })
}

/// Returns the `limit` busiest clients and the total number connected. memcached has no per-client counters, so its
/// first `limit` connections are returned instead.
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
    // Each client's request rate and its `stats` lines.
    let mut clients: Vec<(f64, Vec<(String, String)>)> = Vec::new();
    let mut count = 0_u64;
    let mut last = String::new();
    connection.stats_each(&[group], &mut |name, value| {
        let id = name.split(':').next().unwrap_or_default();
        if id != last {
            id.clone_into(&mut last);
            count += 1;
            // Prune while reading, because a server can have a million clients.
            if clients.len() / 2 >= limit {
                keep_busiest(&mut clients, limit);
            }
            clients.push((0.0, Vec::new()));
        }
        let Some((rate, lines)) = clients.last_mut() else {
            return;
        };
        if name.ends_with(":requests") {
            // A client that is missing from the first sample is new, so its earlier count is taken as zero.
            let gained = value.parse().unwrap_or(0.0) - before.get(id).unwrap_or(&0.0);
            *rate = gained / begun.elapsed().as_secs_f64();
            lines.push((format!("{id}:requests_per_s"), format!("{rate:.1}")));
        }
        lines.push((name, value));
    })?;
    keep_busiest(&mut clients, limit);
    let mut report = Report(clients.into_iter().flat_map(|(_, lines)| lines).collect());
    report.add("connected", count);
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
    expect_done(&line, "`client kill` needs larderd")?;
    context.show_done("closed", json!({ "killed": true }))
}
