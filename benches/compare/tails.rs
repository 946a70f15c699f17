//! Latency at fixed rates: an open loop at fractions of memcached's maximum throughput.

use std::io::{self, Write};
use std::time::Duration;

use hdrhistogram::Histogram;
use larder::client::loadgen::keys::KeySpace;
use larder::client::loadgen::{self, Arrivals, Limit, LoadOutcome, LoadSpec, Wait};

use crate::load::server::{CONNECTION_COUNT, Server};
use crate::options::Options;
use crate::statistics::median;

/// Fractions of memcached's maximum throughput.
const SHARES: [f64; 3] = [0.3, 0.5, 0.7];

/// Fraction of sets.
const SET_SHARE: f64 = 0.3;

/// Maximum requests in flight per connection, so that a late reply does not delay the next request.
const DEPTH: u32 = 16;

const PERCENTILES: [f64; 4] = [50.0, 99.0, 99.9, 100.0];

pub(crate) fn compare(options: &Options, cores: &[usize]) -> io::Result<()> {
    if !options.selects("tails") {
        return Ok(());
    }
    let (first, last) = (&cores[..1], &cores[cores.len() - 1..]);
    let flags = ["-m", "1024", "-t", "1"];
    let peer = Server::start(&options.peer, &flags, first)?;
    let larderd = Server::start(&options.larderd, &flags, first)?;
    for server in [&peer, &larderd] {
        let spec = spec(server, options, last);
        loadgen::fill(&spec, 0..spec.keys.count).map_err(io::Error::other)?;
    }
    let maximum = maximum(&peer, options, last)?;
    let mut out = io::stdout();
    writeln!(
        out,
        "\nOpen loop, one worker, {CONNECTION_COUNT} connections, {} keys of 20 bytes with values \
         of 100, {:.0} % sets; requests start at random times and are timed from their scheduled \
         start; memcached's maximum with one request in flight per connection: {maximum:.0} per \
         second. Medians of {} pairs of {} s, us.\n",
        options.keys,
        SET_SHARE * 100.0,
        options.pairs,
        options.seconds,
    )?;
    writeln!(
        out,
        "| share of the maximum | memcached p50 | p99 | p99.9 | worst | larderd p50 | p99 | p99.9 \
         | worst | p99.9, larderd / memcached (95 % confidence) | above memcached's |"
    )?;
    writeln!(out, "|---|---|---|---|---|---|---|---|---|---|---|")?;
    for share in SHARES {
        let mut waits = [Vec::new(), Vec::new()];
        for pair in 0..options.pairs {
            // Alternate the order.
            let mut order = [(0, &peer), (1, &larderd)];
            if pair % 2 == 1 {
                order.reverse();
            }
            for (side, server) in order {
                let outcome = open(server, options, last, share * maximum)?;
                waits[side].push(outcome.all());
            }
        }
        print(share, &waits)?;
    }
    Ok(())
}

fn spec(server: &Server, options: &Options, cores: &[usize]) -> LoadSpec {
    let seconds = Duration::from_secs_f64(options.seconds);
    let base = server.load();
    LoadSpec {
        keys: KeySpace {
            count: options.keys,
            ..base.keys
        },
        set_share: SET_SHARE,
        limit: Limit::Time {
            warm_up: seconds / 5,
            counted: seconds,
        },
        wait: Wait::Spin,
        cores: cores.to_vec(),
        ..base
    }
}

/// Maximum throughput in a closed loop, in requests per second.
fn maximum(server: &Server, options: &Options, cores: &[usize]) -> io::Result<f64> {
    let mut rates = Vec::new();
    for _ in 0..3 {
        let outcome = loadgen::run(&spec(server, options, cores)).map_err(io::Error::other)?;
        rates.push(outcome.rate());
    }
    Ok(median(&rates).value)
}

fn open(server: &Server, options: &Options, cores: &[usize], rate: f64) -> io::Result<LoadOutcome> {
    let outcome = loadgen::run(&LoadSpec {
        depth: DEPTH,
        arrivals: Arrivals::Open {
            rate,
            poisson: true,
        },
        ..spec(server, options, cores)
    })
    .map_err(io::Error::other)?;
    if outcome.counts.misses > 0 || outcome.counts.errors > 0 {
        return Err(io::Error::other(
            "misses or errors: a key was evicted, or a request failed",
        ));
    }
    eprintln!(
        "{}: {:.0} requests/s of {rate:.0}, sent late p99.9 {} us, worst {} us",
        server.address,
        outcome.rate(),
        outcome.late.value_at_percentile(99.9) / 1000,
        outcome.late.max() / 1000,
    );
    Ok(outcome)
}

fn print(share: f64, waits: &[Vec<Histogram<u64>>; 2]) -> io::Result<()> {
    let us = |wait: &Histogram<u64>, percent| wait.value_at_percentile(percent) as f64 / 1000.0;
    let cells: String = waits
        .iter()
        .flat_map(|waits| PERCENTILES.map(|percent| (waits, percent)))
        .map(|(waits, percent)| {
            let all: Vec<f64> = waits.iter().map(|wait| us(wait, percent)).collect();
            format!(" {:.0} |", median(&all).value)
        })
        .collect();
    let ratios: Vec<f64> = waits[0]
        .iter()
        .zip(&waits[1])
        .map(|(peer, larderd)| us(larderd, 99.9) / us(peer, 99.9))
        .collect();
    let ratio = median(&ratios);
    let above = ratios.iter().filter(|ratio| **ratio > 1.0).count();
    let mut out = io::stdout();
    writeln!(
        out,
        "| {:.0} % |{cells} **{:.2}** ({:.2} to {:.2}) | {above} of {} |",
        share * 100.0,
        ratio.value,
        ratio.low,
        ratio.high,
        ratios.len(),
    )?;
    out.flush()
}
