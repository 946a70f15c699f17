//! The admin page at `/`: one HTML document with its style and script.
//!
//! ```text
//! page.html  page.js  *.css                  the document
//! diagnosis.rs                               the verdict, problems and notes, from the health checks
//! tiles.rs  sections.rs  key_lookup.rs       the other parts, from the reports of `stats`
//! nodes.rs  pair.rs                          the state of a cluster or pair
//! notices.rs                                 what a form leaves out in a cluster
//! html.rs  drawings.rs                       lists and drawings as HTML
//! ```
//!
//! The page loads nothing from other hosts, which its content security policy enforces.
//!
//! The page works without JavaScript. Its script polls `/api/v1/page` and updates the parts that have changed: cheap
//! parts once a second, expensive ones every ten seconds. It draws the charts from `/api/v1/history`. Start reading at
//! `document`.

mod diagnosis;
mod drawings;
mod html;
mod key_lookup;
mod nodes;
mod notices;
mod pair;
mod sections;
mod tiles;

use std::sync::LazyLock;

use base64ct::{Base64, Encoding};
use serde_json::{Value, json};

use super::state::{AdminState, Phase};
use crate::VERSION;
use crate::diagnosis::metrics::table::parse;
use crate::report::units;
use crate::scram::sha256;
use crate::session::stats::report::{Stats, group_report};
use crate::stats::history::{HistoryFigure, Span};
use crate::time::Now;
pub(super) use diagnosis::CheckupCache;
use html::{Escaped, Section};

pub(super) const CONTENT_TYPE: &str = "text/html; charset=utf-8";

const DOCUMENT: &str = include_str!("page.html");
const STYLE: &str = concat!(
    include_str!("page.css"),
    include_str!("charts.css"),
    include_str!("tables.css"),
    include_str!("diagnosis.css")
);
const SCRIPT: &str = include_str!("page.js");

/// Content security policy: only this script and this style, requests only to this daemon, and no frames.
pub(super) static POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = |text: &str| Base64::encode_string(&sha256(text.as_bytes()));
    format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
        hash(SCRIPT),
        hash(STYLE),
    )
});

/// An element of the page: its ID and its HTML.
type PagePart = (&'static str, String);

/// The page with its current values. `stuck` names threads that stopped responding. `can_change` is true if the request
/// has the token.
pub(super) fn document(state: &AdminState, now: Now, stuck: &[String], can_change: bool) -> String {
    // This runs the checks, and the other parts reuse the result.
    let mut parts = details(state, now, can_change);
    parts.extend(live(state, now, stuck, can_change));
    let checkup = state.checkup.recent(&state.shared, now);
    parts.extend([
        (
            "title",
            checkup.verdict(state.phase(), stuck).title_prefix(),
        ),
        ("style", STYLE.to_owned()),
        ("script", SCRIPT.to_owned()),
        ("host", Escaped(&host()).to_string()),
    ]);
    let mut out = String::with_capacity(128 << 10);
    let mut pieces = DOCUMENT.split("{{");
    out.push_str(pieces.next().unwrap_or_default());
    for piece in pieces {
        let (name, rest) = piece.split_once("}}").unwrap_or(("", piece));
        let part = parts.iter().find(|(id, _)| *id == name);
        out.push_str(part.map_or("", |(_, html)| html));
        out.push_str(rest);
    }
    out
}

/// `/api/v1/page`: parts that change every second.
pub(super) fn live(
    state: &AdminState,
    now: Now,
    stuck: &[String],
    can_change: bool,
) -> Vec<PagePart> {
    let checkup = state.checkup.recent(&state.shared, now);
    let report = group_report(&state.shared, now, Stats::Cluster);
    let cluster = parse(&report);
    let mut parts = vec![
        ("verdict", checkup.verdict(state.phase(), stuck).html()),
        ("health", health(state.phase(), stuck)),
        ("nodes", nodes::summary(&cluster)),
        ("notes", checkup.note_link()),
        ("about", about(state, now)),
        // Empty without `--pair`. A restart under an open page can add or remove that option.
        ("pair", pair::summary(state.shared.pair_status().as_ref())),
        ("current", current_settings(state)),
        ("access", access(can_change)),
        part(&checkup.problem_section()),
        part(&checkup.note_section()),
        part(&nodes::section(&cluster, &report, now)),
    ];
    parts.extend(notices::all(&state.shared));
    parts.extend(tiles::tiles(&state.shared, &checkup));
    parts.extend(sections::live(&state.shared, now).iter().map(part));
    parts
}

/// `/api/v1/page?part=insight`: the parts of the admin page that are expensive to compute. Always runs the checks.
pub(super) fn details(state: &AdminState, now: Now, can_change: bool) -> Vec<PagePart> {
    let checkup = state.checkup.refresh(&state.shared, now);
    let mut sections = vec![checkup.problem_section(), checkup.note_section()];
    sections.extend(sections::details(state, now, can_change));
    sections.iter().map(part).collect()
}

/// `/api/v1/page?key=KEY`: the item with this key, and its value if the request has the token.
pub(super) fn key(state: &AdminState, now: Now, text: &[u8], has_token: bool) -> Vec<PagePart> {
    vec![("found", key_lookup::look_up(state, now, text, has_token))]
}

fn part(section: &Section) -> PagePart {
    (section.list.id, section.to_string())
}

fn health(phase: Phase, stuck: &[String]) -> String {
    let (tone, text) = match phase {
        _ if !stuck.is_empty() => ("bad", format!("stuck: {}", stuck.join(", "))),
        Phase::Ready => ("good", phase.name().to_owned()),
        Phase::Loading | Phase::Draining => ("warn", phase.name().to_owned()),
    };
    format!(
        r#"<span id="health" class="{tone}">{}</span>"#,
        Escaped(&text)
    )
}

fn about(state: &AdminState, now: Now) -> String {
    let up = units::duration_s(now.uptime_s.into());
    let at = state.addresses.get();
    let at = at.map_or_else(String::new, |at| format!("listens on {at}, "));
    let pid = std::process::id();
    format!(
        r#"<span id="about">{}version {VERSION}, up {up}, PID {pid}</span>"#,
        Escaped(&at)
    )
}

/// Whether the script may offer changes. A restart under an open page can add or remove the token.
fn access(can_change: bool) -> String {
    let allowed = if can_change { " data-allowed" } else { "" };
    format!(r#"<span id="access"{allowed} hidden></span>"#)
}

/// The settings that the page can change, under the names of their form fields.
fn current_settings(state: &AdminState) -> String {
    let megabytes = state.shared.store.memory_limit() >> 20;
    let level = state.shared.settings.effective().verbosity;
    format!(
        r#"<span id="current" data-megabytes="{megabytes}" data-level="{level}" hidden></span>"#
    )
}

/// `/api/v1/history`: the data points for the chart. `span` selects the period, such as the last hour, and only points
/// newer than `since_unix_s` are returned.
pub(super) fn history(state: &AdminState, span: Span, since_unix_s: i64) -> Value {
    let history = state.shared.history.lock();
    let points: Vec<_> = history.points(span, since_unix_s).collect();
    let mut all = serde_json::Map::new();
    let times: Vec<i64> = points.iter().map(|point| point.unix_s).collect();
    all.insert("time".to_owned(), json!(times));
    for metric in HistoryFigure::ALL {
        let values = points.iter().map(|point| point.of(metric));
        // One decimal is enough for a chart.
        let values: Vec<f64> = values.map(|value| (value * 10.0).round() / 10.0).collect();
        all.insert(metric.name().to_owned(), json!(values));
    }
    let (span_s, interval_s) = span.seconds();
    let (day_s, _) = Span::Day.seconds();
    let now_unix_s = history.last().map_or(0, |last| last.unix_s);
    let events = history.events.since(now_unix_s - day_s).map(|event| {
        json!({
            "time": event.began_unix_s,
            "until": event.ended_unix_s,
            "event": event.kind.name(),
            "count": event.count,
            "text": event.text,
        })
    });
    let events: Vec<Value> = events.collect();
    json!({ "span_s": span_s, "interval_s": interval_s, "series": all, "events": events })
}

fn host() -> String {
    let name = rustix::system::uname();
    name.nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sources_are_ascii_and_cannot_close_their_elements() {
        for (name, text) in [
            ("page.html", DOCUMENT),
            ("page.css", include_str!("page.css")),
            ("charts.css", include_str!("charts.css")),
            ("tables.css", include_str!("tables.css")),
            ("diagnosis.css", include_str!("diagnosis.css")),
            ("page.js", SCRIPT),
        ] {
            assert!(text.is_ascii(), "{name}");
            assert!(text.lines().count() <= 800, "{name}");
        }
        assert!(!SCRIPT.contains("</script"));
        assert!(!STYLE.contains("</style"));
        // The Content Security Policy allows the style and the script by their hashes, so these elements must contain
        // nothing else.
        assert!(DOCUMENT.contains("<style>{{style}}</style>"));
        assert!(DOCUMENT.contains("<script>{{script}}</script>"));
    }

    #[test]
    fn every_tile_has_a_chart() {
        for tile in crate::diagnosis::Tile::ALL {
            assert!(
                SCRIPT.contains(&format!("\n    {}: [", tile.name())),
                "{tile:?}"
            );
        }
    }

    #[test]
    fn the_script_never_creates_html_from_text() {
        for word in [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "eval(",
            "Function(",
            "setAttribute('on",
        ] {
            assert!(!SCRIPT.contains(word), "{word}");
        }
    }
}
