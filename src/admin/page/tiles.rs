//! The tiles at the top of the page. Each shows one metric, and clicking it selects that metric's chart.

use super::drawings::sparkline;
use super::html::Escaped;
use crate::report::units;
use crate::session::Shared;
use crate::stats::history::HistoryFigure::{
    Connections, Cpu, Evictions, GetP99, Gets, Hits, Items, Others, Received, Refused, Sent,
    SetP99, Sets, Used,
};
use crate::stats::history::{History, Point, Span};

/// Renders one tile. `value` includes its unit, and `points` covers the last minute, oldest first.
fn tile(id: &str, label: &str, value: &str, note: &str, points: &[f64]) -> String {
    let (number, unit) = value.split_at(value.find([' ', '/']).unwrap_or(value.len()));
    format!(
        r#"<label class="tile" data-tile="{id}"><input type="radio" name="chart" value="{id}" disabled><span class="name">{label}</span><span class="figure"><b>{number}</b> <i>{}</i></span><span class="note">{}</span>{}</label>"#,
        unit.trim_start(),
        Escaped(note),
        sparkline(points),
    )
}

/// Renders tiles. Each entry has an ID, a label, a value, a caption, and a function that extracts the sparkline's value
/// from a point.
macro_rules! tiles {
    ($points:ident; $($id:literal $label:literal = $value:expr, $note:expr, $point:expr;)*) => {
        [$(tile($id, $label, &$value, &$note, &$points.iter().copied().map($point).collect::<Vec<_>>())),*].concat()
    };
}

/// Renders all tiles, as a form whose radio buttons select the chart.
pub(super) fn tiles(history: &History, shared: &Shared) -> String {
    let store = shared.store.totals();
    let minute: Vec<&Point> = history.points(Span::Minute, 0).collect();
    let sum = |metric| minute.iter().map(|point| point.of(metric)).sum::<f64>();
    let now = |metric| history.last().map_or(0.0, |point| point.of(metric));
    let per_s = |number: f64| format!("{}/s", units::short(number));
    let size_per_s = |bytes: f64| format!("{}/s", units::size(bytes.round()));
    let used = store.malloced_bytes - store.free_pages * store.page_size;
    let received = now(Received);
    let sent = now(Sent);
    let all = |point: &Point| point.of(Gets) + point.of(Sets) + point.of(Others);
    let hit_ratio = units::percent(sum(Hits), sum(Gets)).unwrap_or_else(|| "-".to_owned());
    // Take the latency from the history with ten-second resolution, because a single second has few latency samples or
    // none.
    let tens: Vec<&Point> = history.points(Span::Hour, 0).rev().take(6).collect();
    let p99 = |metric| {
        let mut newest_first = tens.iter().map(|point| point.of(metric));
        let p99_us = newest_first.find(|p99_us| p99_us.is_finite());
        p99_us.map_or_else(|| "-".to_owned(), units::duration_us)
    };
    let short = units::short;
    let tiles = tiles! { minute;
        "requests" "Requests" = per_s(history.last().map_or(0.0, all)),
            format!("{} gets, {} sets", short(now(Gets)), short(now(Sets))), all;
        "hits" "Hit ratio" = hit_ratio, "of gets, last minute", |point: &Point| point.of(Hits) / point.of(Gets);
        "latency" "Latency" = p99(GetP99),
            format!("get p99; set p99 {}", p99(SetP99)), |point: &Point| point.of(GetP99);
        "items" "Items" = short(store.curr_items as f64),
            format!("{} stores since start", short(store.general.total_items as f64)), |point: &Point| point.of(Items);
        "memory" "Memory" = units::size(used as f64),
            format!("of {}", units::size(store.memory_limit as f64)), |point: &Point| point.of(Used);
        "connections" "Connections" = units::count(shared.server.stats().curr_connections),
            format!("of {}", units::count(shared.start_config.conn_limit.into())), |point: &Point| point.of(Connections);
        "evictions" "Evictions" = per_s(now(Evictions)),
            format!("{} since start", short(store.evicted as f64)), |point: &Point| point.of(Evictions);
        "traffic" "Traffic" = size_per_s(received + sent),
            format!("{} in, {} out", size_per_s(received), size_per_s(sent)),
            |point: &Point| point.of(Received) + point.of(Sent);
        "cpu" "CPU" = format!("{:.1} %", now(Cpu) / 1e4),
            format!("of one core, {} workers", shared.start_config.store.workers), |point: &Point| point.of(Cpu);
        "refused" "Refused" = per_s(now(Refused)),
            "connections and requests", |point: &Point| point.of(Refused);
    };
    format!(r#"<form id="tiles" aria-label="Select a chart">{tiles}</form>"#)
}
