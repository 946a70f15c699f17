//! `larder bench`: options of the load generator (`loadgen/`), and its report.

mod confirmation;

use std::time::Duration;

use clap::{Args, value_parser};
use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::client::loadgen;
use crate::client::loadgen::keys::{KeySizes, KeySpace, Popularity};
use crate::client::loadgen::{Arrivals, Limit, LoadOutcome, LoadSpec, PERCENTILES, Wait};
use crate::client::output::report::align;
use crate::client::{CliContext, ClientError, ClientResult, seconds};
use crate::protocol::client::ClientDialect;
use crate::report::units;

#[derive(Args)]
pub(crate) struct BenchArgs {
    /// Number of connections, over all threads
    #[arg(long, value_name = "COUNT", default_value_t = 50, value_parser = value_parser!(u32).range(1..))]
    connections: u32,
    /// Number of threads that send requests
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = value_parser!(u32).range(1..=1024))]
    threads: u32,
    /// Requests in flight on each connection
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = value_parser!(u32).range(1..=65536))]
    depth: u32,
    /// text, meta or binary
    #[arg(long, value_name = "NAME", default_value = "text", value_parser = ["text", "meta", "binary"])]
    protocol: String,
    /// Percentage of requests that are sets [default: 10, or 0 with --cache-aside]
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    sets: Option<f64>,
    /// Keys in each get
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = value_parser!(u32).range(1..=100_000))]
    multiget: u32,
    /// Store the value after each miss, as applications do
    #[arg(long)]
    cache_aside: bool,
    /// Time to live of stored items: N or A-B; 0 for no expiry
    #[arg(long, value_name = "SECONDS", default_value = "0", value_parser = range)]
    ttl: (u32, u32),
    /// Number of different keys
    #[arg(long, value_name = "COUNT", default_value_t = 100_000)]
    keys: u64,
    /// Size of each key
    #[arg(long, value_name = "BYTES", default_value_t = 20)]
    key_size: u32,
    /// Size of values: N, a range A-B, or twitter for a production-like mix of key and value sizes. Values compress
    /// far better than real ones, so test a full larderd with -o no_compress
    #[arg(long, value_name = "BYTES", default_value = "100")]
    value_size: KeySizes,
    /// Distribution of keys: uniform, sequential or zipf:EXPONENT
    #[arg(long, value_name = "NAME", default_value = "uniform")]
    pick: Popularity,
    /// Percentage of requests for keys that are used only once
    #[arg(long, value_name = "PERCENT", default_value = "0", value_parser = percent)]
    one_time: f64,
    /// Seed of the random numbers
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
    /// Time to measure
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    duration: Duration,
    /// Time to run before measuring [default: a tenth of the duration]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    warm_up: Option<Duration>,
    /// Send and measure this many requests, instead of --duration
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u64).range(1..))]
    requests: Option<u64>,
    /// Send requests at this rate, over all connections
    #[arg(long, value_name = "PER-SECOND")]
    rate: Option<f64>,
    /// With --rate: send at random times, as many independent clients do
    #[arg(long, requires = "rate")]
    poisson: bool,
    /// Store every key first
    #[arg(long)]
    preload: bool,
    /// Stop if a value differs from the stored one
    #[arg(long)]
    verify: bool,
    /// Busy-poll instead of sleeping; needs a dedicated CPU core
    #[arg(long)]
    spin: bool,
    /// Process ID of the server, to show its CPU time for each request
    #[arg(long, value_name = "PID")]
    server_pid: Option<u32>,
    /// CPUs to run the threads on, such as 1,3
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = value_parser!(u32).range(0..1024))]
    cores: Vec<u32>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Parses a percentage into a fraction from 0 to 1.
fn percent(text: &str) -> Result<f64, String> {
    let percent = text.parse::<f64>().ok();
    let percent = percent.filter(|percent| (0.0..=100.0).contains(percent));
    percent
        .map(|percent| percent / 100.0)
        .ok_or_else(|| "expected a number from 0 to 100".to_owned())
}

/// Parses `N` or `A-B`.
fn range(text: &str) -> Result<(u32, u32), String> {
    let (low, high) = text.split_once('-').unwrap_or((text, text));
    match (low.parse(), high.parse()) {
        (Ok(low), Ok(high)) if low <= high => Ok((low, high)),
        _ => Err("expected seconds as N or A-B".to_owned()),
    }
}

pub(crate) fn run(context: &CliContext, options: &BenchArgs) -> ClientResult<()> {
    let spec = spec(context, options)?;
    spec.check()?;
    let writes = options.preload || spec.cache_aside || spec.set_share > 0.0;
    if writes && !options.yes {
        confirmation::ask_if_needed(context, &spec)?;
    }
    if options.preload {
        run_with_progress(context, &loadgen::fill_spec(&spec, 0..spec.keys.count))?;
    }
    let outcome = run_with_progress(context, &spec)?;
    context.show((text(&spec, &outcome), json(&spec, &outcome)))?;
    let errors = outcome.counts.errors;
    let requests = outcome.counts.requests();
    if errors > 0 && errors >= requests {
        return Err(ClientError::refused("all requests"));
    }
    Ok(())
}

fn run_with_progress(context: &CliContext, spec: &LoadSpec) -> ClientResult<LoadOutcome> {
    loadgen::run_observed(spec, &mut |status| {
        let rate = status.requests as f64 / status.elapsed_s.max(0.001);
        let (phase, share) = match &spec.limit {
            Limit::Time { warm_up, .. } if status.warm_up => {
                ("warming up", status.elapsed_s / warm_up.as_secs_f64())
            }
            Limit::Time { counted, .. } => ("measuring", status.elapsed_s / counted.as_secs_f64()),
            Limit::Requests(count) => ("measuring", status.requests as f64 / *count as f64),
            Limit::Fill(keys) => {
                let count = keys.end - keys.start;
                ("storing all keys", status.requests as f64 / count as f64)
            }
        };
        let percent = share.min(1.0) * 100.0;
        context.progress.show(format!(
            "{phase}: {percent:.0} %, {} requests/s",
            units::rounded(rate)
        ));
    })
}

fn spec(context: &CliContext, options: &BenchArgs) -> ClientResult<LoadSpec> {
    let sets_default = if options.cache_aside { 0.0 } else { 0.1 };
    Ok(LoadSpec {
        server: context.server()?,
        access: context.access.clone(),
        dialect: match options.protocol.as_str() {
            "meta" => ClientDialect::Meta,
            "binary" => ClientDialect::Binary,
            _ => ClientDialect::Text,
        },
        threads: options.threads as usize,
        connections: options.connections as usize,
        depth: options.depth,
        keys: KeySpace {
            count: options.keys,
            key_size: options.key_size as usize,
            sizes: options.value_size,
            seed: options.seed,
        },
        popularity: options.pick,
        fresh_share: options.one_time,
        set_share: options.sets.unwrap_or(sets_default),
        multiget: options.multiget,
        cache_aside: options.cache_aside,
        ttl: options.ttl,
        arrivals: match options.rate {
            None => Arrivals::Closed,
            Some(rate) => Arrivals::Open {
                rate,
                poisson: options.poisson,
            },
        },
        limit: match options.requests {
            Some(count) => Limit::Requests(count),
            None => Limit::Time {
                warm_up: options.warm_up.unwrap_or(options.duration / 10),
                counted: options.duration,
            },
        },
        wait: if options.spin {
            Wait::Spin
        } else {
            Wait::Sleep
        },
        verify: options.verify,
        timeout: context.access.timeout,
        server_pid: options.server_pid,
        cores: options.cores.iter().map(|&core| core as usize).collect(),
    })
}

/// Formats the results as a table.
fn text(spec: &LoadSpec, outcome: &LoadOutcome) -> String {
    let titles = ["", "requests", "per second"].into_iter();
    let titles = titles.chain(PERCENTILES.map(|(name, _)| name));
    let mut lines = vec![titles.map(str::to_owned).collect()];
    let mut row = |name: &str, histogram: &Histogram<u64>| {
        let count = histogram.len();
        let rate = units::rounded(count as f64 / outcome.elapsed_s);
        let mut line = vec![name.to_owned(), units::count(count), rate];
        line.extend(
            PERCENTILES.map(|(_, percentile)| units::duration_us(at(histogram, percentile))),
        );
        if count > 0 {
            lines.push(line);
        }
    };
    let counts = &outcome.counts;
    row("get", &outcome.gets);
    row("set", &outcome.sets);
    if counts.gets > 0 && counts.sets > 0 {
        row("all", &outcome.all());
    }
    let mut out = align(&lines, &[&[false][..], &[true; 7]].concat());
    if counts.gets > 0 {
        let percent = outcome.hit_share() * 100.0;
        let hits = counts.hits;
        let misses = counts.misses;
        out += &format!(
            "keys found: {percent:.2} % ({} hits, {} misses)\n",
            units::count(hits),
            units::count(misses)
        );
    }
    if counts.errors > 0 {
        out += &format!("refused: {} requests\n", counts.errors);
    }
    if let (Some(cpu), Some((all, own))) = (outcome.server_cpu, outcome.server_us()) {
        out += &format!(
            "server: {all:.3} us of CPU time for each request ({own:.3} user, {:.3} kernel), {:.0} % of a core\n",
            all - own,
            cpu.total_s() / outcome.elapsed_s * 100.0
        );
    }
    let client = outcome.client_cpu.total_s() / outcome.elapsed_s * 100.0;
    out += &format!("this client: {client:.0} % of a core\n");
    if let Arrivals::Open { rate, .. } = spec.arrivals {
        out += &format!(
            "schedule: {} a second, sent late by {} (p50), {} (p99), {} (max), {} not sent\n",
            units::rounded(rate),
            units::duration_us(at(&outcome.late, 50.0)),
            units::duration_us(at(&outcome.late, 99.0)),
            units::duration_us(us(outcome.late.max())),
            outcome.unsent
        );
    }
    out
}

fn json(spec: &LoadSpec, outcome: &LoadOutcome) -> Value {
    let counts = &outcome.counts;
    let latency = |histogram: &Histogram<u64>| {
        let count = histogram.len();
        let mut object =
            json!({ "requests": count, "per_second": count as f64 / outcome.elapsed_s });
        if !histogram.is_empty() {
            for (name, percentile) in PERCENTILES {
                object[format!("{name}_us")] = json!(at(histogram, percentile));
            }
            object["mean_us"] = json!(histogram.mean() / 1e3);
        }
        object
    };
    let mut object = json!({
        "server": spec.server.to_string(),
        "elapsed_s": outcome.elapsed_s,
        "get": latency(&outcome.gets),
        "set": latency(&outcome.sets),
        "all": latency(&outcome.all()),
        "hits": counts.hits,
        "misses": counts.misses,
        "value_bytes": counts.value_bytes,
        "errors": counts.errors,
        "load_cpu_s": outcome.client_cpu.total_s(),
    });
    if let (Some(cpu), Some((all, _))) = (outcome.server_cpu, outcome.server_us()) {
        object["server_cpu"] = json!({
            "user_s": cpu.user_s,
            "system_s": cpu.system_s,
            "us_per_request": all,
        });
    }
    if let Arrivals::Open { rate, .. } = spec.arrivals {
        object["schedule"] = json!({
            "per_second": rate,
            "late_p99_us": at(&outcome.late, 99.0),
            "late_max_us": us(outcome.late.max()),
            "unsent": outcome.unsent,
        });
    }
    object
}

fn at(histogram: &Histogram<u64>, percentile: f64) -> f64 {
    us(histogram.value_at_percentile(percentile))
}

fn us(ns: u64) -> f64 {
    ns as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_and_ranges_are_parsed() {
        assert_eq!(percent("10"), Ok(0.1));
        assert!(percent("101").is_err() && percent("-1").is_err() && percent("NaN").is_err());
        assert_eq!(range("5"), Ok((5, 5)));
        assert_eq!(range("5-10"), Ok((5, 10)));
        assert!(range("10-5").is_err() && range("x").is_err());
    }
}
