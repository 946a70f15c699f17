//! Adds up the reports of several servers for `hotkeys`, `bigkeys` and `size --by-prefix`.
//!
//! Each result has the form of one server's report, so that the same code prints both.

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::stats::larderd_report;
use crate::client::cluster_stats::ClusterStats;
use crate::client::output::grouping::group_by;
use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult};
use crate::limits::{BIG_KEY_COUNT, HOT_KEY_COUNT, MEMORY_PREFIX_COUNT};
use crate::report::figures::{Report, ReportRow, SUBTOTAL};

/// The report of one server.
pub(super) struct Part {
    server: String,
    report: Report,
    /// The end of a top-level prefix (`-D`).
    delimiter: Vec<u8>,
    replica_count: u64,
}

impl Part {
    fn read(
        server: &Address,
        connection: &mut ClientConnection,
        group: &str,
    ) -> ClientResult<Self> {
        let report = larderd_report(connection, group)?;
        let settings = connection.stats_if_any(&[b"settings"])?;
        let cluster = ClusterStats::read_if_any(connection)?.metrics;
        let replicas = cluster.replication.map(|it| it.replicas);
        let pair_replicas = cluster.pair.map(|it| it.replicas);
        let delimiter = settings.get("stat_key_prefix").unwrap_or(":");
        Ok(Self {
            server: server.to_string(),
            report: with_delimiters(report, delimiter),
            delimiter: delimiter.into(),
            replica_count: replicas.max(pair_replicas).unwrap_or(0),
        })
    }

    /// Whether the row of a prefix is that of `parent`, or one into which `parent` was split.
    fn is_within(&self, row: &ReportRow<'_>, parent: &ReportRow<'_>) -> bool {
        let start = [parent.bytes("prefix"), self.delimiter.clone()].concat();
        let prefix = row.whole_prefix();
        prefix == parent.whole_prefix() || prefix.starts_with(&start)
    }
}

/// During a rolling upgrade, the rows of release 0.14.0 lack their delimiter, and would not merge with the others.
fn with_delimiters(report: Report, delimiter: &str) -> Report {
    if report
        .0
        .iter()
        .any(|(name, _)| name.ends_with(":delimiter"))
    {
        return report;
    }
    let encoded = percent_encode(delimiter.as_bytes(), NON_ALPHANUMERIC).to_string();
    let mut completed = Report::default();
    for (name, value) in report.0 {
        let row = name.strip_suffix(":prefix").filter(|_| !value.is_empty());
        completed.add(name.clone(), &value);
        if let Some(row) = row {
            completed.add(format!("{row}:delimiter"), &encoded);
        }
    }
    completed
}

/// Reads a group of `stats` from all servers, and prints what `text` makes of those that have answered.
pub(super) fn show(
    context: &CliContext,
    servers: &[Address],
    group: &str,
    text: impl FnOnce(&[Part]) -> String,
) -> ClientResult<()> {
    let results = context.ask_all(servers, |server, it| Part::read(server, it, group));
    let mut parts = Vec::new();
    let mut failed = Vec::new();
    for (server, result) in servers.iter().zip(results) {
        match result {
            Ok(part) => parts.push(part),
            Err(error) => context.record_server_failure(servers, server, error, &mut failed)?,
        }
    }
    if !parts.is_empty() {
        let scope = match (parts.len(), servers.len()) {
            (_, 1) => String::new(),
            (read, all) if read == all => format!("\nCombined from all {all} servers.\n"),
            (read, all) => format!("\nCombined from only {read} of {all} servers.\n"),
        };
        context.show((text(&parts) + &scope, serde_json::Value::Null))?;
    }
    ClientError::partial(failed, servers.len(), "servers")
}

/// The rows that the servers have for one key or prefix.
struct Entry<'a> {
    name: &'a str,
    rows: Vec<(&'a Part, ReportRow<'a>)>,
}

impl Entry<'_> {
    fn sum(&self, field: &str) -> f64 {
        self.rows.iter().map(|(_, row)| row.number(field)).sum()
    }

    fn max(&self, field: &str) -> f64 {
        let values = self.rows.iter().map(|(_, row)| row.number(field));
        values.fold(0.0, f64::max)
    }

    /// The mean of a field, weighted by the items of the servers that report it.
    fn mean(&self, field: &str) -> Option<f64> {
        let rows = || self.rows.iter().filter(|(_, row)| row.get(field).is_some());
        let items: f64 = rows().map(|(_, row)| row.number("items")).sum();
        let weighted = rows().map(|(_, row)| row.number(field) * row.number("items"));
        (items > 0.0).then(|| weighted.sum::<f64>() / items)
    }

    /// Names the server with the highest value of a field, and counts the others.
    fn servers(&self, field: &str) -> String {
        let server = &self.highest(field).0.server;
        match self.rows.len() - 1 {
            0 => server.clone(),
            others => format!("{server} +{others}"),
        }
    }

    /// The fields that identify the keys of a prefix. It is a remainder if it is one on any server.
    fn prefix_fields(&self) -> impl Iterator<Item = (&'static str, String)> {
        let fields = ["prefix", "delimiter", "remainder"].into_iter();
        fields.filter_map(|field| {
            let value = self.rows.iter().find_map(|(_, row)| row.get(field))?;
            Some((field, value.to_owned()))
        })
    }

    fn highest(&self, field: &str) -> &(&Part, ReportRow<'_>) {
        let rows = self.rows.iter().rev();
        let highest = rows.max_by(|(_, a), (_, b)| a.number(field).total_cmp(&b.number(field)));
        highest.expect("an entry has a row")
    }
}

/// Groups rows by the field `name` and their delimiter, and returns the `count` entries with the highest rank, in that
/// order.
fn ranked<'a>(
    rows: impl Iterator<Item = (&'a Part, ReportRow<'a>)>,
    name: &str,
    rank: impl Fn(&Entry<'_>) -> f64,
    count: usize,
) -> Vec<Entry<'a>> {
    let named = rows.map(|(part, row)| {
        let id = (row.get(name).unwrap_or_default(), row.bytes("delimiter"));
        (id, (part, row))
    });
    let entries = group_by(named).into_iter();
    let mut entries: Vec<_> = entries
        .map(|((name, _), rows)| Entry { name, rows })
        .collect();
    entries.sort_by(|one, other| rank(other).total_cmp(&rank(one)));
    entries.truncate(count);
    entries
}

fn rows<'a>(parts: &'a [Part], list: &str) -> Vec<(&'a Part, ReportRow<'a>)> {
    let of_part = |part: &'a Part| {
        part.report
            .rows(list)
            .into_iter()
            .map(move |row| (part, row))
    };
    parts.iter().flat_map(of_part).collect()
}

/// Returns the largest prefixes by the field `amount`, and the subtotal of one that is split.
///
/// Each server decides for itself whether to split a prefix. Unless all that have the prefix did so, its parts would
/// look too small, so they are joined again.
fn prefixes<'a>(parts: &'a [Part], amount: &str, count: usize) -> Vec<(String, Entry<'a>)> {
    let rank = |entry: &Entry<'_>| entry.sum(amount);
    let mut rows = rows(parts, "prefix");
    let subtotals = parts
        .iter()
        .filter_map(|it| Some((it, it.report.subtotal()?)));
    let mut subtotal = None;
    for split in ranked(subtotals, "prefix", rank, usize::MAX) {
        let has_split = |part: &Part| split.rows.iter().any(|(it, _)| std::ptr::eq(*it, part));
        let (_, parent) = &split.rows[0];
        let is_unsplit = |(part, row): &(&Part, ReportRow<'_>)| {
            !has_split(part) && row.whole_prefix() == parent.whole_prefix()
        };
        if rows.iter().any(is_unsplit) {
            rows.retain(|(part, row)| !has_split(part) || !part.is_within(row, parent));
            rows.extend(split.rows);
        } else if subtotal.is_none() {
            subtotal = Some((SUBTOTAL.to_owned(), split));
        }
    }
    let entries = ranked(rows.into_iter(), "prefix", rank, count);
    numbered("prefix", entries).chain(subtotal).collect()
}

/// Gives each entry the ID of its row in a report.
fn numbered<'a>(list: &str, entries: Vec<Entry<'a>>) -> impl Iterator<Item = (String, Entry<'a>)> {
    (1..)
        .map(move |number| format!("{list}:{number}"))
        .zip(entries)
}

fn total(parts: &[Part], field: &str) -> u64 {
    let values = parts.iter().map(|part| part.report.number(field));
    values.fold(0, u64::saturating_add)
}

fn share(part: f64, whole: f64) -> String {
    format!("{:.1}", (100.0 * part / whole.max(0.001)).min(100.0))
}

/// Merges `stats hotkeys`. Only the requests of clients are sampled, so replication adds nothing.
pub(super) fn hot_keys(parts: &[Part]) -> Report {
    let mut merged = Report::default();
    for field in ["sampled_one_in", "window_s"] {
        let values = parts.iter().map(|part| part.report.number(field));
        merged.add(field, values.max().unwrap_or(0));
    }
    merged.add("samples", total(parts, "samples"));
    let rate = |part: &Part| {
        let number = |field| part.report.number(field) as f64;
        number("samples") * number("sampled_one_in") / number("window_s").max(1.0)
    };
    let total_rate: f64 = parts.iter().map(rate).sum();
    let rank = |entry: &Entry<'_>| entry.sum("requests_per_s");
    let keys = ranked(rows(parts, "key").into_iter(), "key", rank, HOT_KEY_COUNT);
    let prefixes = prefixes(parts, "requests_per_s", HOT_KEY_COUNT);
    for (id, entry) in numbered("key", keys).chain(prefixes) {
        let mut add = |field: &str, value: String| merged.add(format!("{id}:{field}"), value);
        if id.starts_with("key:") {
            add("key", entry.name.to_owned());
            add("server", entry.servers("requests_per_s"));
        } else {
            entry
                .prefix_fields()
                .for_each(|(field, value)| add(field, value));
        }
        for kind in ["requests", "hits", "misses", "writes", "deletes"] {
            let field = format!("{kind}_per_s");
            add(&field, format!("{:.1}", entry.sum(&field)));
        }
        add("share_percent", share(rank(&entry), total_rate));
        add("value_size_max", entry.max("value_size_max").to_string());
        add("samples", entry.sum("samples").to_string());
    }
    merged
}

/// Merges `stats bigkeys`. An item and its replica get one row.
pub(super) fn big_keys(parts: &[Part]) -> Report {
    let mut merged = Report::default();
    merged.add("looked_at", total(parts, "looked_at"));
    if parts.iter().any(|it| it.report.word("complete") == "no") {
        merged.add("complete", "no");
    }
    let rank = |entry: &Entry<'_>| entry.max("size");
    let keys = ranked(rows(parts, "key").into_iter(), "key", rank, BIG_KEY_COUNT);
    for (id, entry) in numbered("key", keys) {
        let mut add = |field: &str, value: &str| merged.add(format!("{id}:{field}"), value);
        let (_, largest) = entry.highest("size");
        for field in ["key", "size", "value_size", "ttl_s"] {
            add(field, largest.get(field).unwrap_or_default());
        }
        // Clients read only one of the two.
        let rows = || entry.rows.iter().map(|(_, row)| row);
        let idle_s = rows()
            .map(|row| row.number("idle_s"))
            .fold(f64::MAX, f64::min);
        add("idle_s", &idle_s.to_string());
        let is_fetched = rows().any(|row| row.get("fetched") == Some("yes"));
        add("fetched", if is_fetched { "yes" } else { "no" });
        add("server", &entry.servers("size"));
    }
    merged
}

/// Merges `stats prefixes`. Replicas take memory like other items, so they are included, and their number is stated.
pub(super) fn prefix_memory(parts: &[Part]) -> Report {
    let mut merged = Report::default();
    merged.add("sampled_items", total(parts, "sampled_items"));
    if parts.len() > 1 {
        let counts = parts.iter().map(|part| part.replica_count);
        merged.add("replicas", counts.fold(0, u64::saturating_add));
    }
    let total_bytes = total(parts, "memory_bytes") as f64;
    for (id, entry) in prefixes(parts, "memory_bytes", MEMORY_PREFIX_COUNT) {
        let mut add = |field: &str, value: String| merged.add(format!("{id}:{field}"), value);
        let bytes = entry.sum("memory_bytes");
        entry
            .prefix_fields()
            .for_each(|(field, value)| add(field, value));
        add("items", entry.sum("items").to_string());
        add("memory_bytes", bytes.to_string());
        add("memory_percent", share(bytes, total_bytes));
        for (field, digits) in [("hit_percent", 1), ("mean_idle_s", 0)] {
            if let Some(mean) = entry.mean(field) {
                add(field, format!("{mean:.digits$}"));
            }
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::key_text::key_word;

    /// A report with these prefixes and sizes. The name `=shop` stands for the subtotal of `shop`.
    fn part(prefixes: &[(&str, u64)]) -> Part {
        let mut report = Report::default();
        for (index, (prefix, bytes)) in prefixes.iter().enumerate() {
            let (id, prefix) = match prefix.strip_prefix('=') {
                Some(prefix) => (SUBTOTAL.to_owned(), prefix),
                None => (format!("prefix:{index}"), *prefix),
            };
            report.add(format!("{id}:prefix"), prefix);
            report.add(format!("{id}:delimiter"), "%3A");
            report.add(format!("{id}:memory_bytes"), bytes);
        }
        Part {
            server: String::new(),
            report,
            delimiter: b":".to_vec(),
            replica_count: 0,
        }
    }

    #[test]
    fn a_prefix_stays_split_only_if_all_of_its_servers_have_split_it() {
        let split = || {
            part(&[
                ("shop%3Aa", 60),
                ("shop%3Ab", 30),
                ("shop-x", 5),
                ("=shop", 90),
            ])
        };
        let merged = |other| {
            let report = prefix_memory(&[split(), other]);
            let rows = report.rows("prefix").into_iter().chain(report.subtotal());
            let rows = rows.map(|row| {
                format!(
                    "{} {}",
                    row.prefix_text(key_word),
                    row.number("memory_bytes")
                )
            });
            rows.collect::<Vec<_>>().join(", ")
        };
        assert_eq!(
            merged(split()),
            "shop:a: 120, shop:b: 60, shop-x: 10, shop: 180"
        );
        assert_eq!(merged(part(&[("shop", 70)])), "shop: 160, shop-x: 5");
        let mut old = part(&[("shop", 70)]);
        old.report
            .0
            .retain(|(name, _)| !name.ends_with("delimiter"));
        old.report = with_delimiters(old.report, ":");
        assert_eq!(merged(old), "shop: 160, shop-x: 5");
    }
}
