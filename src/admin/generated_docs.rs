//! Generates the table of paths in `docs/reference/http-api.md`, and of series in `docs/reference/metrics.md`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use super::prometheus_text::Page;
use super::state::AdminState;
use super::{larder_metrics, pair_metrics, routes};
use crate::cluster::replication::{PairMember, PairRole};
use crate::config::Config;
use crate::session::flash::tier::FlashTotals;
use crate::session::stats::daemon::DaemonReport;
use crate::session::stats::flash::FlashReport;
use crate::session::stats::generated_docs::check;
use crate::session::stats::pair::PairReport;
use crate::session::stats::slabs::SlabsReport;
use crate::session::testing::TestServer;

#[test]
fn the_generated_paths_and_series_are_current() {
    let part = |name: &str, table| BTreeMap::from([(name.to_owned(), table)]);
    check("docs/reference/http-api.md", &part("paths", paths()));
    check("docs/reference/metrics.md", &part("series", series()));
}

/// Converts the list of paths that `/api` serves to a Markdown table.
fn paths() -> String {
    let mut table = String::from("| Path | Content |\n|---|---|\n");
    for line in routes::paths().lines() {
        let (path, content) = line.split_once(' ').unwrap();
        let words = content.split_whitespace().map(|word| {
            let end = word.trim_end_matches([':', ',', ';']);
            match word.starts_with('?') {
                true => format!("`{end}`{}", &word[end.len()..]),
                false => word.to_owned(),
            }
        });
        let content = words.collect::<Vec<_>>().join(" ");
        let _ = writeln!(table, "| `{path}` | {content} |");
    }
    table
}

/// Builds the table of metrics from a server that has all features enabled.
fn series() -> String {
    let mut config = Config::default();
    config.store.workers = 1;
    // The table lists label values that start with a letter, and this prefix is only an example.
    config.cluster.copies = vec!["_s:=dalli".parse().unwrap()];
    let server = TestServer::new(config);
    server.shared.start_replication(None, 1);
    server.client(1).send(b"set a 0 0 1\r\n1\r\n");
    let now = server.context().now;
    let shared = server.shared;
    // Count enough gets for the sizing estimates to appear.
    shared.store.count_gets(1000, 1000, 1.0);
    let mut daemon = DaemonReport::take(&shared, now);
    daemon.flash = Some(FlashReport {
        totals: FlashTotals::default(),
        pages_free: 0,
        pages_used: 0,
        objects_used: 0,
        bytes_used: 0,
        bytes_fragmented: 0,
        bytes_limit: 0,
        queued: 0,
    });
    daemon.server.tls = Some(Default::default());
    daemon.server.snapshot = Some(Default::default());
    let mut slabs = SlabsReport::take(&shared, now);
    for slab in &mut slabs.slabs {
        slab.stats.counters.evicted = 1;
    }
    let state = AdminState::new(Arc::new(shared), Vec::new(), Box::new(|_| Vec::new()));
    let mut page = Page::default();
    larder_metrics::write(&mut page, &state, &daemon, &slabs);
    pair_metrics::write(&mut page, &pair_report());
    table(&page.finish())
}

/// A pair excludes `--copies`, so its metrics need a server of their own.
fn pair_report() -> PairReport {
    let server = TestServer::new(Config::default());
    server.shared.join_pair(PairMember {
        primary: "a||11211".parse().unwrap(),
        standby: "b||11211".parse().unwrap(),
        role: PairRole::Primary,
    });
    server.shared.start_replication(None, 1);
    let mut report = PairReport::take(&server.shared).unwrap();
    report.status.own.idle_for = Some(Duration::ZERO);
    report
}

/// Converts the Prometheus text format to a Markdown table with one row per metric family.
fn table(text: &str) -> String {
    let mut table = String::from("| Metric | Labels | Meaning |\n|---|---|---|\n");
    for family in text.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        if !name.starts_with("larder_") {
            continue;
        }
        // The label names in order of appearance, each with its non-numeric values.
        let mut labels: Vec<(&str, Vec<&str>)> = Vec::new();
        for line in lines.skip(1) {
            let Some((_, list)) = line.split_once('{') else {
                continue;
            };
            let list = list.rsplit_once('}').unwrap().0;
            for (label, value) in list.split(',').map(|label| label.split_once('=').unwrap()) {
                if !labels.iter().any(|(other, _)| *other == label) {
                    labels.push((label, Vec::new()));
                }
                let words = &mut labels
                    .iter_mut()
                    .find(|(other, _)| *other == label)
                    .unwrap()
                    .1;
                let value = value.trim_matches('"');
                if value.starts_with(|first: char| first.is_ascii_alphabetic())
                    && !words.contains(&value)
                {
                    words.push(value);
                }
            }
        }
        let labels = labels.into_iter().map(|(label, words)| match words[..] {
            [] => format!("`{label}`"),
            _ => format!("`{label}`: {}", words.join(", ")),
        });
        let labels = labels.collect::<Vec<_>>().join("; ");
        let _ = writeln!(
            table,
            "| `{name}` | {labels} | {} |",
            help.trim_end_matches('.')
        );
    }
    // Collapse the empty cell of metrics without labels.
    table.replace("|  |", "| |")
}
