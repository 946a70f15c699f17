//! CPU time per request and throughput of memcached, larderd and the floor, with and without TLS.

use std::env;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use larder::client::connection::tls::ClientTls;
use larder::client::loadgen::keys::{KeySizes, KeySpace};
use larder::client::loadgen::{self, Limit, LoadOutcome, LoadSpec, Wait};
use larder::protocol::client::{ClientDialect, ClientReply};

use crate::load::machine;
use crate::load::server::{CONNECTION_COUNT, Server};
use crate::options::Options;
use crate::statistics::median;
use crate::tls::Certificate;

/// Option that runs this program as the floor, see `floor.rs`.
pub(crate) const SERVE_FLOOR: &str = "--serve-floor";

/// A run is disturbed if other processes used more than this share of a core, or other virtual machines
/// more than this share of the time. Disturbed pairs are repeated, at most as often as there are pairs;
/// the table shows the number of the remaining ones.
const OTHERS_CORE_MAX: f64 = 0.10;
const STOLEN_SHARE_MAX: f64 = 0.01;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    Get,
    Set,
    Multiget(u32),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Transport {
    Tcp,
    Tls,
}

struct Row {
    name: &'static str,
    dialect: ClientDialect,
    kind: Kind,
    depth: u32,
    workers: usize,
    value_size: u32,
    transport: Transport,
}

const ROWS: &[Row] = &[
    row("get, depth 1", ClientDialect::Text, Kind::Get, 1, 1),
    row("get, depth 16", ClientDialect::Text, Kind::Get, 16, 1),
    row("meta get, depth 16", ClientDialect::Meta, Kind::Get, 16, 1),
    row(
        "binary get, depth 16",
        ClientDialect::Binary,
        Kind::Get,
        16,
        1,
    ),
    row(
        "multiget of 50",
        ClientDialect::Text,
        Kind::Multiget(50),
        1,
        1,
    ),
    row("set, depth 1", ClientDialect::Text, Kind::Set, 1, 1),
    row("set, depth 16", ClientDialect::Text, Kind::Set, 16, 1),
    large_row("get of 20 KB values, depth 1", Kind::Get, 20 << 10),
    large_row("set of 20 KB values, depth 1", Kind::Set, 20 << 10),
    large_row("get of 100 KB values, depth 1", Kind::Get, 100 << 10),
    large_row("set of 100 KB values, depth 1", Kind::Set, 100 << 10),
    large_row("get of 500 KB values, depth 1", Kind::Get, 500 << 10),
    large_row("set of 500 KB values, depth 1", Kind::Set, 500 << 10),
    row(
        "get, depth 16, 2 workers",
        ClientDialect::Text,
        Kind::Get,
        16,
        2,
    ),
    row(
        "set, depth 16, 2 workers",
        ClientDialect::Text,
        Kind::Set,
        16,
        2,
    ),
    tls_row("TLS get, depth 1", Kind::Get, 1, 100),
    tls_row("TLS get, depth 16", Kind::Get, 16, 100),
    tls_row("TLS set, depth 16", Kind::Set, 16, 100),
    tls_row("TLS get of 100 KB values, depth 1", Kind::Get, 1, 100 << 10),
    tls_row("TLS set of 100 KB values, depth 1", Kind::Set, 1, 100 << 10),
];

const fn row(
    name: &'static str,
    dialect: ClientDialect,
    kind: Kind,
    depth: u32,
    workers: usize,
) -> Row {
    Row {
        name,
        dialect,
        kind,
        depth,
        workers,
        value_size: 100,
        transport: Transport::Tcp,
    }
}

const fn large_row(name: &'static str, kind: Kind, value_size: u32) -> Row {
    Row {
        value_size,
        ..row(name, ClientDialect::Text, kind, 1, 1)
    }
}

const fn tls_row(name: &'static str, kind: Kind, depth: u32, value_size: u32) -> Row {
    Row {
        value_size,
        transport: Transport::Tls,
        ..row(name, ClientDialect::Text, kind, depth, 1)
    }
}

/// Cores of server and load.
struct CoreAssignment<'a> {
    server: &'a [usize],
    load: &'a [usize],
    wait: Wait,
}

pub(crate) fn compare(options: &Options, cores: &[usize]) -> io::Result<()> {
    for (workers, transport) in [
        (1, Transport::Tcp),
        (2, Transport::Tcp),
        (1, Transport::Tls),
    ] {
        let rows: Vec<&Row> = ROWS
            .iter()
            .filter(|row| row.workers == workers && row.transport == transport)
            .filter(|row| options.selects(row.name))
            .collect();
        if rows.is_empty() {
            continue;
        }
        // A single worker gets its own core. Several workers share all cores with the load.
        let assignment = if workers == 1 && cores.len() > 1 {
            CoreAssignment {
                server: &cores[..1],
                load: &cores[cores.len() - 1..],
                wait: Wait::Spin,
            }
        } else {
            CoreAssignment {
                server: cores,
                load: &cores[..workers.min(cores.len())],
                wait: Wait::Sleep,
            }
        };
        table(options, &rows, workers, transport, &assignment)?;
    }
    Ok(())
}

fn table(
    options: &Options,
    rows: &[&Row],
    workers: usize,
    transport: Transport,
    assignment: &CoreAssignment<'_>,
) -> io::Result<()> {
    let threads = workers.to_string();
    let mut flags = vec!["-m", "2048", "-t", &threads];
    let certificate = Certificate::new()?;
    let tls_option = certificate.server_option();
    let mut tls = None;
    if transport == Transport::Tls {
        flags.extend(["-Z", "-o", &tls_option]);
        tls = Some(certificate.client()?);
    }
    let peer = Server::start(&options.peer, &flags, assignment.server)?;
    let larderd = Server::start(&options.larderd, &flags, assignment.server)?;
    let mut filled = Vec::new();
    let mut out = io::stdout();
    writeln!(
        out,
        "\n{workers} worker{}, {CONNECTION_COUNT} connections, {} keys of 20 bytes with values of \
        100; {} pairs of {} s; server CPU us per request (user + kernel).\n",
        if workers == 1 { "" } else { "s" },
        options.keys,
        options.pairs,
        options.seconds,
    )?;
    writeln!(
        out,
        "| request | memcached | larderd | ratio (95 % confidence) | floor | floor / memcached \
         | floor / larderd | memcached requests/s | larderd requests/s | disturbed |"
    )?;
    writeln!(out, "|---|---|---|---|---|---|---|---|---|---|")?;
    for row in rows {
        let specs =
            [&peer, &larderd].map(|server| spec(row, server, options, assignment, tls.as_ref()));
        if !filled.contains(&row.value_size) {
            for spec in &specs {
                loadgen::fill(spec, 0..spec.keys.count).map_err(io::Error::other)?;
            }
            filled.push(row.value_size);
        }
        compare_row(options, row, assignment, specs)?.print(row)?;
    }
    Ok(())
}

fn spec(
    row: &Row,
    server: &Server,
    options: &Options,
    assignment: &CoreAssignment<'_>,
    tls: Option<&ClientTls>,
) -> LoadSpec {
    let seconds = Duration::from_secs_f64(options.seconds);
    // Values of each size have keys of their own and take 400 MB at most, so that all fit in one server.
    let (count, key_size) = match row.value_size {
        0..=100 => (options.keys, 20),
        101..=20_480 => (options.keys / 50, 21),
        20_481..=102_400 => (options.keys / 250, 22),
        _ => (options.keys / 1250, 23),
    };
    let mut base = server.load();
    base.access.tls = tls.cloned();
    LoadSpec {
        dialect: row.dialect,
        threads: assignment.load.len(),
        depth: row.depth,
        keys: KeySpace {
            count,
            key_size,
            sizes: KeySizes::Fixed(row.value_size),
            ..base.keys
        },
        set_share: if row.kind == Kind::Set { 1.0 } else { 0.0 },
        multiget: match row.kind {
            Kind::Multiget(count) => count,
            Kind::Get | Kind::Set => 1,
        },
        limit: Limit::Time {
            warm_up: seconds / 5,
            counted: seconds,
        },
        wait: assignment.wait,
        cores: assignment.load.to_vec(),
        ..base
    }
}

struct Sample {
    outcome: LoadOutcome,
    disturbed: bool,
}

impl Sample {
    fn us(&self) -> f64 {
        self.outcome.server_us().map_or(f64::NAN, |(all, _)| all)
    }

    fn own_us(&self) -> f64 {
        self.outcome.server_us().map_or(f64::NAN, |(_, own)| own)
    }
}

fn measure(spec: &LoadSpec) -> io::Result<Sample> {
    let before = machine::cpu_usage();
    let outcome = loadgen::run(spec).map_err(io::Error::other)?;
    let after = machine::cpu_usage();
    let own_s = outcome.client_cpu.total_s() + outcome.server_cpu.map_or(0.0, |cpu| cpu.total_s());
    // 1.2 includes the warm-up of a fifth.
    let other_s = after.busy_s - before.busy_s - own_s * 1.2;
    let stolen_s = after.stolen_s - before.stolen_s;
    if outcome.counts.misses > 0 || outcome.counts.errors > 0 {
        return Err(io::Error::other(
            "misses or errors: a key was evicted, or a request failed",
        ));
    }
    Ok(Sample {
        disturbed: other_s > OTHERS_CORE_MAX * outcome.elapsed_s
            || stolen_s > STOLEN_SHARE_MAX * outcome.elapsed_s,
        outcome,
    })
}

fn compare_row(
    options: &Options,
    row: &Row,
    assignment: &CoreAssignment<'_>,
    [peer_spec, larderd_spec]: [LoadSpec; 2],
) -> io::Result<Runs> {
    let floor = if row.workers == 1 && row.transport == Transport::Tcp {
        Some(start_floor(&larderd_spec, assignment)?)
    } else {
        None
    };
    let mut runs = Runs::default();
    let mut retries_left = options.pairs;
    while runs.larderd.len() < options.pairs {
        let pair = if runs.larderd.len().is_multiple_of(2) {
            let first = measure(&peer_spec)?;
            [first, measure(&larderd_spec)?]
        } else {
            let first = measure(&larderd_spec)?;
            [measure(&peer_spec)?, first]
        };
        if retries_left > 0 && !options.quick && pair.iter().any(|sample| sample.disturbed) {
            retries_left -= 1;
            continue;
        }
        let [first, second] = pair;
        runs.peer.push(first);
        runs.larderd.push(second);
        if let Some(floor) = &floor {
            runs.floor.push(measure(&LoadSpec {
                server: floor.target(),
                server_pid: Some(floor.pid()),
                // The floor always replies with the same value.
                verify: false,
                ..larderd_spec.clone()
            })?);
        }
    }
    Ok(runs)
}

/// Starts the floor. It repeats the reply of a real server to the first request.
fn start_floor(spec: &LoadSpec, assignment: &CoreAssignment<'_>) -> io::Result<Server> {
    let (dialect, keys) = (spec.dialect, &spec.keys);
    let mut key = Vec::new();
    keys.write_key(0, &mut key);
    let mut request = Vec::new();
    if spec.set_share > 0.0 {
        dialect.set_begin(&mut request, &key, 0, keys.size(0).1);
        keys.write_value(0, &mut request);
        dialect.set_end(&mut request);
    } else if spec.multiget > 1 {
        let mut left = spec.multiget;
        dialect.get_many(&mut request, |out| {
            let more = left > 0;
            if more {
                out.extend_from_slice(&key);
                left -= 1;
            }
            more
        });
    } else {
        dialect.get(&mut request, &key);
    }
    let mut stream = TcpStream::connect(spec.server.to_string())?;
    stream.set_read_timeout(Some(spec.timeout))?;
    stream.write_all(&request)?;
    let mut reply = Vec::new();
    let mut seen = 0;
    loop {
        match dialect.answer(&reply[seen..]) {
            Ok(Some((answer, size))) => {
                seen += size;
                // In text, `END` follows the value.
                match answer {
                    ClientReply::Value { key, .. } if !key.is_empty() => {}
                    _ => break,
                }
            }
            Ok(None) => {
                let mut bytes = [0; 64 << 10];
                let size = stream.read(&mut bytes)?;
                reply.extend_from_slice(&bytes[..size]);
            }
            Err(_) => return Err(io::Error::other("not a reply")),
        }
    }
    let mut command = Command::new(env::current_exe()?);
    command.args([SERVE_FLOOR, &request.len().to_string()]);
    Server::start_announcing(&mut command, &reply, assignment.server)
}

#[derive(Default)]
struct Runs {
    peer: Vec<Sample>,
    larderd: Vec<Sample>,
    floor: Vec<Sample>,
}

impl Runs {
    fn print(&self, row: &Row) -> io::Result<()> {
        let of = |samples: &[Sample], what: fn(&Sample) -> f64| {
            median(&samples.iter().map(what).collect::<Vec<_>>()).value
        };
        let show = |samples: &[Sample]| {
            let (all, own) = (of(samples, Sample::us), of(samples, Sample::own_us));
            format!("{all:.2} ({own:.2} + {:.2})", all - own)
        };
        let pairs = || self.peer.iter().zip(&self.larderd);
        let ratios: Vec<f64> = pairs().map(|(a, b)| a.us() / b.us()).collect();
        let ratio = median(&ratios);
        let confidence = if ratio.confidence < 0.95 {
            format!(", {:.0} %", ratio.confidence * 100.0)
        } else {
            String::new()
        };
        let (floor, of_peer, of_larderd) = if self.floor.is_empty() {
            ("-".to_owned(), "-".to_owned(), "-".to_owned())
        } else {
            let floor = of(&self.floor, Sample::us);
            let share = |samples: &[Sample]| format!("{:.2}", floor / of(samples, Sample::us));
            (
                format!("{floor:.2}"),
                share(&self.peer),
                share(&self.larderd),
            )
        };
        let disturbed = pairs().filter(|(a, b)| a.disturbed || b.disturbed).count();
        let mut out = io::stdout();
        writeln!(
            out,
            "| {} | {} | {} | **{:.2}** ({:.2} to {:.2}{confidence}) | {floor} | {of_peer} | {of_larderd} \
             | {:.0} | {:.0} | {disturbed} of {} |",
            row.name,
            show(&self.peer),
            show(&self.larderd),
            ratio.value,
            ratio.low,
            ratio.high,
            of(&self.peer, |sample| sample.outcome.rate()),
            of(&self.larderd, |sample| sample.outcome.rate()),
            ratios.len(),
        )?;
        out.flush()?;
        let runs = [
            ("memcached", &self.peer),
            ("larderd", &self.larderd),
            ("floor", &self.floor),
        ];
        for (server, samples) in runs {
            for sample in samples {
                let outcome = &sample.outcome;
                eprintln!(
                    "{}: {server}: {:.3} us, {:.0} requests/s, p99 {} us, load {:.0} % of a core{}",
                    row.name,
                    sample.us(),
                    outcome.rate(),
                    outcome.all().value_at_percentile(99.0) / 1000,
                    outcome.client_cpu.total_s() / outcome.elapsed_s * 100.0,
                    if sample.disturbed { ", disturbed" } else { "" },
                );
            }
        }
        Ok(())
    }
}
