//! Real values in a full cache: items, hit ratio and processor time of memcached, and of larderd with and without
//! compression.
//!
//! The servers are filled with new keys until the memory has been written eight times, at a fixed rate if they
//! compress. The rows follow in the same servers, as fast as they answer. CPU time includes background threads.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use larder::client::loadgen::keys::KeySizes;
use larder::client::loadgen::{self, Arrivals, Limit, LoadOutcome, LoadSpec, Wait};
use larder::process_facts::resident_size;

use crate::dataset::{mean_size, read_values};
use crate::load::server::Server;
use crate::options::Options;
use crate::statistics::median;

/// Bytes and sets per second that fill the servers.
const FILL_RATE: u64 = 50 << 20;
const FILL_SETS_MAX: u64 = 200_000;

/// Bytes of an item in addition to its value, about.
const ITEM_SIZE: u64 = 80;

/// Requests for keys that all servers have. `full_cache/` has the workloads that evict.
#[derive(Clone, Copy)]
enum Row {
    Get,
    Multiget,
    Set,
}

const ROWS: [(Row, &str); 3] = [
    (Row::Get, "get"),
    (Row::Multiget, "multiget of 50"),
    (Row::Set, "set"),
];

const TABLE_HEAD: &str = "\
Server CPU us per request, in pipelines of 16:

| request | memcached | larderd | ratio (95 % confidence) | `-o no_compress` | hits of the three |
|---|---|---|---|---|---|";

/// A full server and its load.
struct FullServer {
    server: Server,
    load: LoadSpec,
    /// Items without compression, about.
    capacity: u64,
    fill_arrivals: Arrivals,
    /// Number of the next new key.
    next_key: u64,
}

impl FullServer {
    fn start(
        program: &Path,
        option: &[&str],
        memory_mib: u64,
        values: &'static [Vec<u8>],
        cores: &[usize],
    ) -> io::Result<Self> {
        let memory = memory_mib.to_string();
        let flags = [&["-m", &memory, "-t", "1"], option].concat();
        let server = Server::start(program, &flags, &cores[..1])?;
        let mut load = LoadSpec {
            depth: 16,
            cores: cores[cores.len() - 1..].to_vec(),
            wait: Wait::Spin,
            ..server.load()
        };
        load.keys.sizes = KeySizes::Samples(values);
        let capacity = (memory_mib << 20) / (mean_size(values) + ITEM_SIZE);
        let rate = FILL_RATE / (mean_size(values) + ITEM_SIZE);
        let fill_arrivals = if server
            .report("sizing")
            .is_ok_and(|it| it.get("compresses") == Some("yes"))
        {
            Arrivals::Open {
                rate: rate.min(FILL_SETS_MAX) as f64,
                poisson: false,
            }
        } else {
            Arrivals::Closed
        };
        let mut full = Self {
            server,
            load,
            capacity,
            fill_arrivals,
            // Above the numbers of the rows.
            next_key: 4 * capacity,
        };
        full.fill(8 * capacity)?;
        Ok(full)
    }

    /// Stores new keys at a rate at which larderd compresses all of them.
    fn fill(&mut self, count: u64) -> io::Result<()> {
        let mut fill = LoadSpec {
            arrivals: self.fill_arrivals,
            fresh_share: 1.0,
            limit: Limit::Requests(count),
            ..loadgen::fill_spec(&self.load, 0..0)
        };
        fill.keys.count = self.next_key;
        self.next_key += count + 1;
        run(&fill).map(drop)
    }

    fn items_per_byte(&self) -> io::Result<f64> {
        Ok(self.server.stat("curr_items")? as f64 / resident_size(self.server.pid())? as f64)
    }

    /// Stores the keys of a row, so that they are cold, and compressed, when they are read.
    fn prepare(&mut self) -> io::Result<()> {
        self.fill(self.capacity)?;
        loadgen::fill(&self.load, 0..self.capacity / 4).map_err(io::Error::other)?;
        self.fill(self.capacity / 3)
    }

    fn measure(&self, row: Row, count: u64) -> io::Result<LoadOutcome> {
        let mut load = LoadSpec {
            limit: Limit::Requests(count),
            ..self.load.clone()
        };
        load.keys.count = self.capacity / 4;
        match row {
            Row::Get => {}
            Row::Multiget => {
                (load.multiget, load.depth) = (50, 1);
                load.limit = Limit::Requests(count / 25);
            }
            Row::Set => load.set_share = 1.0,
        }
        run(&load)
    }
}

fn run(load: &LoadSpec) -> io::Result<LoadOutcome> {
    loadgen::run(load).map_err(io::Error::other)
}

pub(crate) fn compare(options: &Options, path: &Path, cores: &[usize]) -> io::Result<()> {
    let mut files = vec![path.to_owned()];
    if path.is_dir() {
        let entries = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
        files = entries.collect::<io::Result<_>>()?;
        files.retain(|file| file.extension().is_some_and(|it| it == "dump"));
        files.sort();
    }
    let memory_mib = options.values_memory_mib;
    let mut out = io::stdout();
    let mut item_counts = Vec::new();
    for file in files {
        let name = file.file_stem().unwrap_or_default().display();
        let rows = ROWS.iter();
        let rows = rows.filter(|(_, row)| options.selects(&format!("values {name}: {row}")));
        let rows: Vec<_> = rows.collect();
        if rows.is_empty() && !options.selects(&format!("values {name}: item counts")) {
            continue;
        }
        let values = read_values(&file)?;
        let start = |program, option| FullServer::start(program, option, memory_mib, values, cores);
        let mut servers = [
            start(&options.peer, &[])?,
            start(&options.larderd, &[])?,
            start(&options.larderd, &["-o", "no_compress"])?,
        ];
        let [peer, compressing, plain] = servers.each_ref().map(FullServer::items_per_byte);
        let peer = peer?;
        item_counts.push(format!(
            "| {name} | {} bytes | **{:.2}** | {:.2} |",
            mean_size(values),
            compressing? / peer,
            plain? / peer,
        ));
        if !rows.is_empty() {
            writeln!(out, "\n{name}. {TABLE_HEAD}")?;
        }
        for (row, name) in rows {
            writeln!(
                out,
                "| {name} {}",
                compare_row(options, *row, &mut servers)?
            )?;
        }
    }
    if item_counts.is_empty() {
        return Ok(());
    }
    writeln!(
        out,
        "\nItems in the same resident memory, in full servers with `-m {memory_mib}` and one worker:\n\n\
         | Values | Mean size | Items relative to memcached | With `-o no_compress` |\n|---|---|---|---|\n{}",
        item_counts.join("\n")
    )
}

/// The cells of a row after its name.
fn compare_row(options: &Options, row: Row, servers: &mut [FullServer; 3]) -> io::Result<String> {
    #[expect(clippy::cast_possible_truncation, reason = "a count of requests")]
    let count = (options.seconds * 500_000.0) as u64;
    let (mut times, mut hits) = ([const { Vec::new() }; 3], [f64::NAN; 3]);
    for server in &mut *servers {
        server.prepare()?;
    }
    for pair in 0..options.pairs {
        for turn in 0..3 {
            let number = if pair % 2 == 0 { turn } else { 2 - turn };
            let time_before = servers[number].server.run_time()?;
            let outcome = servers[number].measure(row, count)?;
            let time = servers[number]
                .server
                .run_time()?
                .saturating_sub(time_before);
            // memcached refuses a few sets while it moves a page.
            if number > 0 && outcome.counts.errors > 0 {
                return Err(io::Error::other("larderd has refused a request"));
            }
            let counts = outcome.counts;
            let requests = counts.gets + counts.sets;
            times[number].push(time.as_secs_f64() * 1e6 / requests as f64);
            hits[number] = outcome.hit_share() * 100.0;
        }
    }
    let ratios = times[0].iter().zip(&times[1]).map(|(a, b)| a / b);
    let ratio = median(&ratios.collect::<Vec<_>>());
    let [peer, compressing, plain] = times.map(|times| median(&times).value);
    let hits = match hits {
        [first, ..] if first.is_nan() => String::new(),
        [a, b, c] => format!("{a:.1}, {b:.1}, {c:.1} %"),
    };
    Ok(format!(
        "| {peer:.2} | {compressing:.2} | **{:.2}** ({:.2} to {:.2}) | {plain:.2} | {hits} |",
        ratio.value, ratio.low, ratio.high
    ))
}
