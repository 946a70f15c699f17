//! `larder latency`: round trips measured by the client, and the latency of commands reported by the server.

use std::time::Instant;

use clap::Args;
use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::client::loadgen::{PERCENTILES, histogram};
use crate::client::output::report::{row_object, table};
use crate::client::{CliContext, ClientResult};
use crate::report::figures::{Report, ReportRow};
use crate::report::lists;

/// Round trips between two updates of the progress line.
const PROGRESS_STEP: u32 = 100;

#[derive(Args)]
pub(crate) struct LatencyArgs {
    /// Number of round trips to measure, one after the other
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    count: u32,
}

pub(crate) fn run(context: &CliContext, options: &LatencyArgs) -> ClientResult<()> {
    context.each(|_, connection| {
        let mut round_trips = histogram();
        for number in 0..options.count {
            if number % PROGRESS_STEP == 0 {
                let words = format!("{number} of {} round trips", options.count);
                context.progress.show(words);
            }
            let begun = Instant::now();
            connection.version()?;
            let took_ns = begun.elapsed().as_nanos();
            round_trips.saturating_record(u64::try_from(took_ns).unwrap_or(u64::MAX));
        }
        let report = connection.stats_if_any(&[b"latency"])?;
        let commands = report.rows("");
        let objects = commands
            .iter()
            .map(|row| (row.id.to_owned(), row_object(row)));
        let commands_json = Value::Object(objects.collect());
        let (round_trip, json) = summary(&round_trips);
        let mut rows = round_trip.rows("");
        // Commands without samples have no mean; leave them out.
        let is_used = |row: &ReportRow<'_>| row.get("mean_us").is_some();
        rows.extend(commands.into_iter().filter(is_used));
        let json = json!({ "round_trip": json, "commands": commands_json });
        Ok((table(&lists::LATENCY, &rows), json))
    })
}

/// The round trips in the form of `stats latency`, and as JSON.
fn summary(times: &Histogram<u64>) -> (Report, Value) {
    let us = |ns: u64| ns as f64 / 1e3;
    let percentiles = PERCENTILES.map(|(name, at)| (name, us(times.value_at_percentile(at))));
    let others = [("min", us(times.min())), ("mean", times.mean() / 1e3)];
    let mut report = Report::default();
    let mut json = json!({ "count": times.len() });
    report.add("round trip:samples", times.len());
    for (name, value) in others.into_iter().chain(percentiles) {
        json[format!("{name}_us")] = json!(value);
        // `stats` spells p99.9 as `p999_us`.
        let figure = format!("round trip:{}_us", name.replace('.', ""));
        report.add(figure, format!("{value:.1}"));
    }
    (report, json)
}
