//! The tiles of the overview. Each shows one metric, and is marked while a problem affects that metric.
//!
//! The first row has the four signals that clients notice, whose charts are always visible. The second row has the
//! resources, and clicking one of them selects its chart.

use super::PagePart;
use super::diagnosis::{Checkup, symbol};
use super::drawings::sparkline;
use super::html::with_micro_sign;
use crate::diagnosis::{Severity, Tile};
use crate::report::units::{self, counted, short};
use crate::session::Shared;
use crate::stats::history::HistoryFigure::{
    self, Connections, Cpu, Errors, Evictions, GetP99, Gets, Hits, Items, Others, Received,
    Refused, Sent, Sets, Used,
};
use crate::stats::history::{History, Point, Span};

/// A longer interval between two points means that the daemon was stopped. The script's charts use the same limit.
const INTERVAL_S_MAX: i64 = 3;

/// The content of a tile.
struct Reading {
    tile: Tile,
    label: &'static str,
    /// The current value, with its unit.
    value: String,
    caption: String,
    /// Extracts the sparkline's value from a point of the history.
    trend: fn(&Point) -> f64,
}

/// Renders both rows. The second is a form whose radio buttons select the chart.
pub(super) fn tiles(shared: &Shared, checkup: &Checkup) -> [PagePart; 2] {
    // The maintenance thread takes this lock before that of the history.
    let counted_since = if shared.recent.lock().was_reset() {
        "stats reset"
    } else {
        "startup"
    };
    let history = shared.history.lock();
    let minute: Vec<&Point> = history.points(Span::Minute, 0).collect();
    let render = |reading: &Reading, element: &str, control: &str| {
        let severity = checkup.severity_of(reading.tile);
        format!(
            r#"<{element} class="tile" data-tile="{}" data-severity="{}">{control}{}</{element}>"#,
            reading.tile.name(),
            severity.name(),
            content(reading, severity, &minute),
        )
    };
    let signals = signals(&history, &minute).map(|reading| render(&reading, "div", ""));
    let resources = resources(&history, shared, counted_since).map(|reading| {
        let id = reading.tile.name();
        let radio = format!(r#"<input type="radio" name="chart" value="{id}" disabled>"#);
        render(&reading, "label", &radio)
    });
    let signals = signals.concat();
    let resources = resources.concat();
    [
        ("signals", format!(r#"<div id="signals">{signals}</div>"#)),
        (
            "tiles",
            format!(r#"<form id="tiles" aria-label="Select a chart">{resources}</form>"#),
        ),
    ]
}

/// `minute` has the points of the last minute, oldest first.
fn content(reading: &Reading, severity: Severity, minute: &[&Point]) -> String {
    let value = with_micro_sign(&reading.value);
    let (number, unit) = value.split_at(value.find([' ', '/']).unwrap_or(value.len()));
    let mark = match severity {
        Severity::Fine | Severity::Note => String::new(),
        _ => format!(" <em>{} {}</em>", symbol(severity), severity.name()),
    };
    let points = minute.iter().map(|it| (it.unix_s, (reading.trend)(it)));
    let trend = with_gaps(points);
    format!(
        r#"<span class="name">{}{mark}</span><span class="figure"><b>{number}</b> <i>{}</i></span><span class="note">{}</span>{}"#,
        reading.label,
        unit.trim_start(),
        with_micro_sign(&reading.caption),
        sparkline(&trend),
    )
}

/// The values of a series of times and values, with NaN for each second of a stop, which interrupts the sparkline.
fn with_gaps(points: impl Iterator<Item = (i64, f64)>) -> Vec<f64> {
    let mut values = Vec::new();
    let mut last_unix_s = None;
    for (unix_s, value) in points {
        if let Some(last_unix_s) = last_unix_s.replace(unix_s)
            && unix_s - last_unix_s > INTERVAL_S_MAX
        {
            // A sparkline shows a minute, but the system clock can jump by years.
            values.extend((last_unix_s + 1..unix_s).take(60).map(|_| f64::NAN));
        }
        values.push(value);
    }
    values
}

fn signals(history: &History, minute: &[&Point]) -> [Reading; 4] {
    let sum = |metric| minute.iter().map(|point| point.of(metric)).sum::<f64>();
    let rate = |metric| per_s(latest(history, metric));
    let latencies = latencies_us(history);
    let requests = |point: &Point| point.of(Gets) + point.of(Sets) + point.of(Others);
    [
        Reading {
            tile: Tile::Requests,
            // Each key of a multiget counts, unlike in the requests of workers and clients.
            label: "Operations",
            value: per_s(history.last().map_or(0.0, requests)),
            caption: format!("get {}, set {}", rate(Gets), rate(Sets)),
            trend: requests,
        },
        Reading {
            tile: Tile::Hits,
            label: "Hit ratio",
            value: units::percent(sum(Hits), sum(Gets)).unwrap_or_else(|| "-".to_owned()),
            caption: "of gets, last minute".to_owned(),
            trend: |point| point.of(Hits) / point.of(Gets),
        },
        Reading {
            tile: Tile::Latency,
            label: "Latency",
            value: latencies
                .first()
                .map_or_else(|| "-".to_owned(), |&us| units::duration_us(us)),
            caption: match latencies.iter().copied().reduce(f64::max) {
                Some(us) => format!("get p99, recent peak {}", units::duration_us(us)),
                None => "get p99".to_owned(),
            },
            trend: |point| point.of(GetP99),
        },
        Reading {
            tile: Tile::Errors,
            label: "Errors",
            value: rate(Errors),
            caption: format!("failed requests; {} refused", rate(Refused)),
            trend: |point| point.of(Errors),
        },
    ]
}

fn resources(history: &History, shared: &Shared, counted_since: &str) -> [Reading; 6] {
    let store = shared.store.totals();
    let config = shared.settings.effective();
    let used = store.malloced_bytes - store.free_pages * store.page_size;
    let saved = match store.compression_saves {
        0 => String::new(),
        bytes => format!("; compression saves {}", units::size(bytes as f64)),
    };
    let size_per_s = |bytes: f64| format!("{}/s", units::size(bytes.round()));
    let received = latest(history, Received);
    let sent = latest(history, Sent);
    [
        Reading {
            tile: Tile::Memory,
            label: "Memory",
            value: units::size(used as f64),
            caption: format!("of {}{saved}", units::size(store.memory_limit as f64)),
            trend: |point| point.of(Used),
        },
        Reading {
            tile: Tile::Items,
            label: "Items",
            value: short(store.curr_items as f64),
            caption: format!(
                "{} stored since {counted_since}",
                short(store.general.total_items as f64)
            ),
            trend: |point| point.of(Items),
        },
        Reading {
            tile: Tile::Evictions,
            label: "Evictions",
            value: per_s(latest(history, Evictions)),
            caption: format!("{} since {counted_since}", short(store.evicted as f64)),
            trend: |point| point.of(Evictions),
        },
        Reading {
            tile: Tile::Connections,
            label: "Connections",
            value: units::count(shared.server.stats().curr_connections),
            caption: format!("of {}", units::count(config.conn_limit.into())),
            trend: |point| point.of(Connections),
        },
        Reading {
            tile: Tile::Traffic,
            label: "Traffic",
            value: size_per_s(received + sent),
            caption: format!("{} in, {} out", size_per_s(received), size_per_s(sent)),
            trend: |point| point.of(Received) + point.of(Sent),
        },
        Reading {
            tile: Tile::Cpu,
            label: "CPU",
            value: format!("{:.1} %", latest(history, Cpu) / 1e4),
            caption: format!(
                "of one core, {}",
                counted(config.store.workers as u64, "worker")
            ),
            trend: |point| point.of(Cpu),
        },
    ]
}

fn latest(history: &History, metric: HistoryFigure) -> f64 {
    history.last().map_or(0.0, |point| point.of(metric))
}

fn per_s(number: f64) -> String {
    format!("{}/s", short(number))
}

/// The get p99 latencies of the last minute, newest first. They come from the history with ten-second resolution,
/// because a single second has few latency samples or none.
fn latencies_us(history: &History) -> Vec<f64> {
    let points = history.points(Span::Hour, 0).rev().take(6);
    let values = points.map(|point| point.of(GetP99));
    values.filter(|us| us.is_finite()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_is_a_gap_but_a_late_point_is_not() {
        let values = with_gaps([(10, 1.0), (12, 2.0), (16, 3.0)].into_iter());
        assert_eq!(format!("{values:?}"), "[1.0, 2.0, NaN, NaN, NaN, 3.0]");
        let jump = [(10, 1.0), (1_000_000, 2.0), (12, 3.0)];
        assert_eq!(with_gaps(jump.into_iter()).len(), 63);
    }
}
