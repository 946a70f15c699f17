//! `larder info` and `larder ping`: a summary of a server, and its round-trip time.

use std::time::Instant;

use serde_json::json;

use super::overview::{Overview, percent, program_name};
use crate::client::cluster_stats::ClusterStats;
use crate::client::pair::PairStats;
use crate::client::{CliContext, ClientConnection, ClientResult, CommandOutput};
use crate::report::units;

pub(crate) fn ping(context: &CliContext) -> ClientResult<()> {
    context.each(|server, connection| {
        let begun = Instant::now();
        connection.version()?;
        // This is a health check, so it must fail while the server rejects applications at its connection limit.
        connection.expect_admitted()?;
        let took_us = begun.elapsed().as_secs_f64() * 1e6;
        let text = format!("{server} answered in {}\n", units::duration_us(took_us));
        Ok((text, json!({ "round_trip_us": took_us })))
    })
}

/// Returns the name and version of the server software.
pub(crate) fn program(connection: &mut ClientConnection) -> ClientResult<String> {
    let version = connection.version()?;
    let larder = connection.stats_if_any(&[b"larder"])?;
    Ok(program_name(&version, &larder))
}

pub(crate) fn info(context: &CliContext) -> ClientResult<()> {
    let nodes = context.nodes_to_inspect()?;
    context.show_each(&nodes, context.ask_all(&nodes, |_, it| summarize(it)))
}

fn summarize(connection: &mut ClientConnection) -> ClientResult<CommandOutput> {
    let overview = Overview::read(connection)?;
    let cluster = if overview.is_larderd() {
        ClusterStats::read_if_any(connection)?
    } else {
        ClusterStats::default()
    };
    let pair = cluster.pair_stats();
    let number = |name| overview.general.number(name);
    let program = overview.program();
    let memory = overview.memory_in_use();
    let limit = overview.memory_limit();
    let hits = number("get_hits");
    let misses = number("get_misses");
    let hit_percent = percent(hits, hits + misses);
    let size = |bytes: u64| units::size(bytes as f64);
    let count = |name| units::count(number(name));
    let used = percent(memory, limit).unwrap_or(0.0);
    let mut memory_text = format!("{} of {}, {used:.1} %", size(memory), size(limit));
    let saved = overview.larder.number("compression_saves");
    if saved > 0 {
        memory_text += &format!("; compression saves {}", size(saved));
    }
    let items = format!("{}, {}", count("curr_items"), size(number("bytes")));
    let connections = format!(
        "{} of {}",
        count("curr_connections"),
        count("max_connections")
    );
    let ratio = match hit_percent {
        Some(percent) => format!("{percent:.1} %"),
        None => "-, no key was read yet".to_owned(),
    };
    let lines = [
        ("program", format!("{program}, process {}", number("pid"))),
        ("uptime", units::duration_s(number("uptime"))),
        ("items", items),
        ("memory", memory_text),
        ("evictions", count("evictions")),
        ("hit ratio", ratio),
        ("reads", format!("{} keys", units::count(hits + misses))),
        ("writes", count("cmd_set")),
        ("connections", connections),
        ("received", size(number("bytes_read"))),
        ("sent", size(number("bytes_written"))),
        ("threads", count("threads")),
    ];
    let pair_lines = pair.iter().flat_map(PairStats::summary);
    let lines = lines.into_iter().chain(pair_lines);
    let lines = lines.map(|(title, words)| format!("{title:<12} {words}\n"));
    let text: String = lines.collect();
    let mut json = json!({
        "program": program,
        "pid": number("pid"),
        "uptime_s": number("uptime"),
        "items": number("curr_items"),
        "memory_bytes": memory,
        "memory_limit_bytes": limit,
        "compression_saves_bytes": saved,
        "evictions": number("evictions"),
        "hit_percent": hit_percent,
        "hits": hits,
        "misses": misses,
        "writes": number("cmd_set"),
        "connections": number("curr_connections"),
        "connections_max": number("max_connections"),
        "received_bytes": number("bytes_read"),
        "sent_bytes": number("bytes_written"),
        "threads": number("threads"),
    });
    if let Some(pair) = &pair {
        json["pair"] = pair.json();
    }
    Ok((text, json))
}
