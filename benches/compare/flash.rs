//! Values on flash: reads per second and processor time per read, with values that take more space than the memory.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use larder::client::loadgen::keys::{KeySizes, KeySpace};
use larder::client::loadgen::{self, Arrivals, Limit, LoadOutcome, LoadSpec, Wait};
use rustix::fs::{Advice, fadvise};

use crate::load::server::{CONNECTION_COUNT, Server};
use crate::options::Options;
use crate::statistics::{Median, median};

/// Names of the files.
const NAMES: [&str; 2] = ["memcached", "larderd"];

const MEMORY_MIB: u64 = 64;

/// Too little for the keys of all items.
const SMALL_MEMORY_MIB: u64 = 16;

const VALUE_SIZE: u32 = 4096;

/// Sets per second that both servers can move to flash.
const FILL_RATE: f64 = 10_000.0;

/// Requests in flight on each connection, and whether the kernel has the file in memory.
const ROWS: [(u32, bool); 4] = [(1, true), (16, true), (1, false), (16, false)];

/// Smallest share of hits in a valid run.
const HIT_SHARE_MIN: f64 = 0.99;

pub(crate) fn compare(options: &Options, cores: &[usize]) -> io::Result<()> {
    if options.selects("flash gets") {
        compare_gets(options, cores)?;
    }
    if options.selects("flash items") {
        compare_items(options, cores)?;
    }
    Ok(())
}

fn compare_gets(options: &Options, cores: &[usize]) -> io::Result<()> {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let key_count = options.keys / 5;
    let start = |program: &Path, name: &str| {
        start(
            program,
            &folder.path().join(name),
            MEMORY_MIB,
            key_count,
            cores,
        )
    };
    let peer = start(&options.peer, NAMES[0])?;
    let larderd = start(&options.larderd, NAMES[1])?;
    let spec = |server: &Server, depth: u32| {
        let seconds = Duration::from_secs_f64(options.seconds);
        LoadSpec {
            depth,
            limit: Limit::Time {
                warm_up: seconds / 5,
                counted: seconds,
            },
            wait: Wait::Spin,
            ..load(server, key_count, cores)
        }
    };
    for server in [&peer, &larderd] {
        fill(server, key_count, cores)?;
    }
    let mut out = io::stdout();
    writeln!(
        out,
        "\nFlash: `-m {MEMORY_MIB}`, one worker, {CONNECTION_COUNT} connections, {key_count} keys with values of \
         {VALUE_SIZE} bytes; {} pairs of {} s.\n",
        options.pairs, options.seconds,
    )?;
    writeln!(
        out,
        "| values from, gets in flight per connection | memcached gets/s | larderd gets/s | larderd / memcached | memcached us | \
         larderd us | memcached / larderd |"
    )?;
    writeln!(out, "|---|---|---|---|---|---|---|")?;
    for (depth, is_cached) in ROWS {
        let mut runs = [Vec::new(), Vec::new()];
        for pair in 0..options.pairs {
            let mut order = [(0, &peer), (1, &larderd)];
            if pair % 2 == 1 {
                order.reverse();
            }
            for (side, server) in order {
                if !is_cached {
                    let file = File::open(folder.path().join(NAMES[side]))?;
                    file.sync_all()?;
                    fadvise(&file, 0, None, Advice::DontNeed)?;
                }
                runs[side].push(measure(NAMES[side], &spec(server, depth))?);
            }
        }
        let place = if is_cached { "page cache" } else { "SSD" };
        print(&mut out, &format!("{place}, {depth}"), &runs)?;
    }
    Ok(())
}

/// Starts a server whose file has space for these values and a quarter more.
fn start(
    program: &Path,
    file: &Path,
    memory_mib: u64,
    key_count: u64,
    cores: &[usize],
) -> io::Result<Server> {
    let size = key_count * u64::from(VALUE_SIZE) * 5 / 4;
    let file_mib = (size >> 20).next_multiple_of(64);
    let flash = format!("ext_path={}:{file_mib}m", file.display());
    let memory = memory_mib.to_string();
    let flags = ["-m", &memory, "-t", "1", "-o", &flash];
    Server::start_uncompressed(program, &flags, &cores[..1])
}

fn load(server: &Server, key_count: u64, cores: &[usize]) -> LoadSpec {
    let base = server.load();
    LoadSpec {
        keys: KeySpace {
            count: key_count,
            sizes: KeySizes::Fixed(VALUE_SIZE),
            ..base.keys
        },
        cores: cores[cores.len() - 1..].to_vec(),
        ..base
    }
}

/// Stores all keys, slowly enough for both servers to write them.
fn fill(server: &Server, key_count: u64, cores: &[usize]) -> io::Result<()> {
    let filled = loadgen::run(&LoadSpec {
        arrivals: Arrivals::Open {
            rate: FILL_RATE,
            poisson: false,
        },
        ..loadgen::fill_spec(&load(server, key_count, cores), 0..key_count)
    });
    filled.map(drop).map_err(io::Error::other)
}

/// Items on flash when memory has no space for more keys.
fn compare_items(options: &Options, cores: &[usize]) -> io::Result<()> {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let key_count = options.keys * 3 / 10;
    let mut items = [0; 2];
    for (side, program) in [&options.peer, &options.larderd].into_iter().enumerate() {
        let file = folder.path().join(NAMES[side]);
        let server = start(program, &file, SMALL_MEMORY_MIB, key_count, cores)?;
        fill(&server, key_count, cores)?;
        items[side] = server.stat("extstore_objects_used")?;
    }
    let [peer, larderd] = items;
    writeln!(
        io::stdout(),
        "\nItems on flash with `-m {SMALL_MEMORY_MIB}`, of {key_count} with values of {VALUE_SIZE} bytes: memcached \
         {peer}, larderd {larderd}, ratio **{:.2}**",
        larderd as f64 / peer as f64
    )
}

fn measure(name: &str, spec: &LoadSpec) -> io::Result<LoadOutcome> {
    let outcome = loadgen::run(spec).map_err(io::Error::other)?;
    let (hits, us) = (outcome.hit_share(), server_us(&outcome));
    eprintln!(
        "flash, {} in flight: {}: {:.0} gets/s, {us:.2} us, {:.2} % hits, p99 {} us",
        spec.depth,
        name,
        outcome.rate(),
        hits * 100.0,
        outcome.all().value_at_percentile(99.0) / 1000,
    );
    if hits < HIT_SHARE_MIN || outcome.counts.errors > 0 {
        return Err(io::Error::other("too many misses, or errors"));
    }
    Ok(outcome)
}

fn server_us(outcome: &LoadOutcome) -> f64 {
    outcome.server_us().map_or(f64::NAN, |(all, _)| all)
}

fn print(out: &mut impl Write, row: &str, runs: &[Vec<LoadOutcome>; 2]) -> io::Result<()> {
    let of = |side: usize, what: fn(&LoadOutcome) -> f64| -> Vec<f64> {
        runs[side].iter().map(what).collect()
    };
    let ratio = |above: &[f64], below: &[f64]| {
        let ratios: Vec<f64> = above.iter().zip(below).map(|(a, b)| a / b).collect();
        let Median {
            value, low, high, ..
        } = median(&ratios);
        format!("**{value:.2}** ({low:.2} to {high:.2})")
    };
    let rates = [0, 1].map(|side| of(side, LoadOutcome::rate));
    let times = [0, 1].map(|side| of(side, server_us));
    writeln!(
        out,
        "| {row} | {:.0} | {:.0} | {} | {:.1} | {:.1} | {} |",
        median(&rates[0]).value,
        median(&rates[1]).value,
        ratio(&rates[1], &rates[0]),
        median(&times[0]).value,
        median(&times[1]).value,
        ratio(&times[0], &times[1]),
    )?;
    out.flush()
}
