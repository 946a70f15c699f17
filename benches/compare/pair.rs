//! CPU time per request of a replicated pair and of HAProxy, beside a single node.
//!
//! Each round sends the same load to a single node, to the primary of a pair, and to that pair through HAProxy with the
//! packaged configuration. No process is pinned, because a small machine has fewer cores than the setup has processes.
//!
//! Replication is asynchronous, so a run ends only when the standby has acknowledged every change. A key that is set
//! twice before it is sent travels once, which makes a set look cheaper; the column `replicated` reveals that.

use std::env;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use larder::client::loadgen::{self, Limit, LoadSpec};

use crate::load::server::{CONNECTION_COUNT, Server, free_port};
use crate::options::Options;
use crate::statistics::median;

const HAPROXY_CONFIG: &str = include_str!("../../packaging/haproxy/larder.cfg");

const NODE_FLAGS: [&str; 4] = ["-m", "2048", "-t", "1"];

/// Longest wait for the standby to catch up.
const SYNC_TIMEOUT: Duration = Duration::from_mins(1);

struct Row {
    name: &'static str,
    set_share: f64,
    depth: u32,
}

const ROWS: [Row; 4] = [
    row("replicated set, depth 1", 1.0, 1),
    row("replicated set, depth 16", 1.0, 16),
    row("replicated get, depth 1", 0.0, 1),
    row("replicated get, depth 16", 0.0, 16),
];

const fn row(name: &'static str, set_share: f64, depth: u32) -> Row {
    Row {
        name,
        set_share,
        depth,
    }
}

pub(crate) fn compare(options: &Options) -> io::Result<()> {
    let rows: Vec<&Row> = ROWS
        .iter()
        .filter(|row| options.selects(row.name))
        .collect();
    if rows.is_empty() {
        return Ok(());
    }
    let single = start_node(&options.larderd, free_port()?, &NODE_FLAGS)?;
    let pair = Pair::start(&options.larderd)?;
    for server in [&single, &pair.primary] {
        let spec = spec(options, rows[0], server);
        loadgen::fill(&spec, 0..options.keys).map_err(io::Error::other)?;
    }
    await_sync(&pair.primary)?;
    let haproxy = start_haproxy(&options.haproxy, &pair)?;

    let mut out = io::stdout();
    writeln!(
        out,
        "\nA pair and HAProxy: 1 worker per node, {CONNECTION_COUNT} connections, {} keys of 20 bytes with values of \
        100; {} rounds of {} s; CPU us per request.\n",
        options.keys, options.pairs, options.seconds,
    )?;
    writeln!(
        out,
        "| request | single node | pair (primary + standby) | pair / single node (interval) | replicated \
         | HAProxy | pair and HAProxy / single node (interval) |"
    )?;
    writeln!(out, "|---|---|---|---|---|---|---|")?;
    for row in rows {
        let rounds =
            (0..options.pairs).map(|_| Round::measure(options, row, &single, &pair, &haproxy));
        print(row, &rounds.collect::<io::Result<Vec<_>>>()?)?;
    }
    Ok(())
}

pub(crate) fn start_node(larderd: &Path, port: u16, flags: &[&str]) -> io::Result<Server> {
    let mut command = Command::new(larderd);
    command
        .args(["-l", "127.0.0.1", "-p", &port.to_string()])
        .args(flags);
    if rustix::process::geteuid().is_root() {
        command.args(["-u", "root"]);
    }
    Server::spawn(&mut command, port)
}

/// Waits until the standby has acknowledged every change.
pub(crate) fn await_sync(primary: &Server) -> io::Result<()> {
    let deadline = Instant::now() + SYNC_TIMEOUT;
    while Instant::now() < deadline {
        let status = primary.report("cluster")?;
        if status.get("pair_state") == Some("current") && status.get("pair_waiting") == Some("0") {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(20));
    }
    Err(io::Error::other("the standby does not catch up"))
}

struct Pair {
    primary: Server,
    standby: Server,
    /// Port of the primary's admin listener.
    health_port: u16,
}

impl Pair {
    fn start(larderd: &Path) -> io::Result<Self> {
        let primary_port = free_port()?;
        let standby_port = free_port()?;
        let members = format!("127.0.0.1:{primary_port},127.0.0.1:{standby_port}");
        let start_member = |port, admin_port| {
            let admin = format!("127.0.0.1:{admin_port}");
            let flags = [NODE_FLAGS, ["--pair", &members, "--admin", &admin]];
            start_node(larderd, port, flags.as_flattened())
        };
        let standby = start_member(standby_port, free_port()?)?;
        let health_port = free_port()?;
        let primary = start_member(primary_port, health_port)?;
        let pair = Self {
            primary,
            standby,
            health_port,
        };
        await_sync(&pair.primary)?;
        Ok(pair)
    }

    /// Fails if HAProxy has sent clients to the standby, where a request has another cost.
    fn check_no_failover(&self) -> io::Result<()> {
        if request_count(&self.standby)? > 0 {
            return Err(io::Error::other("HAProxy failed over during the run"));
        }
        Ok(())
    }
}

/// Starts HAProxy with the packaged configuration, in which only the addresses are replaced.
fn start_haproxy(program: &Path, pair: &Pair) -> io::Result<Server> {
    let port = free_port()?;
    let mut config = HAPROXY_CONFIG.to_owned();
    for (packaged, local) in [
        ("bind 127.0.0.1:11211", format!("bind 127.0.0.1:{port}")),
        ("cache-1.example:11211", pair.primary.address.to_string()),
        ("cache-2.example:11211", pair.standby.address.to_string()),
        ("port 9150", format!("port {}", pair.health_port)),
    ] {
        if !config.contains(packaged) {
            return Err(io::Error::other(format!("larder.cfg lacks `{packaged}`")));
        }
        config = config.replace(packaged, &local);
    }
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, config)?;
    // Debian installs HAProxy in a directory that is only in root's PATH.
    let path = format!("{}:/usr/sbin", env::var("PATH").unwrap_or_default());
    let mut command = Command::new(program);
    command
        .env("PATH", path)
        .args(["-db", "-f"])
        .arg(file.path())
        .stdout(Stdio::null());
    Server::spawn(&mut command, port)
}

fn spec(options: &Options, row: &Row, server: &Server) -> LoadSpec {
    let mut spec = server.load();
    spec.keys.count = options.keys;
    spec.depth = row.depth;
    spec.set_share = row.set_share;
    spec.limit = Limit::Time {
        warm_up: Duration::ZERO,
        counted: Duration::from_secs_f64(options.seconds),
    };
    spec
}

/// One run against each setup. Times are CPU microseconds per request.
struct Round {
    single_us: f64,
    primary_us: f64,
    standby_us: f64,
    haproxy_us: f64,
    /// Items that the standby stored, per request.
    replicated_share: f64,
}

impl Round {
    fn measure(
        options: &Options,
        row: &Row,
        single: &Server,
        pair: &Pair,
        haproxy: &Server,
    ) -> io::Result<Self> {
        let run = |server: &Server| {
            let outcome = loadgen::run(&spec(options, row, server)).map_err(io::Error::other)?;
            if outcome.counts.misses > 0 || outcome.counts.errors > 0 {
                return Err(io::Error::other("a key was missing, or a request failed"));
            }
            await_sync(&pair.primary)
        };
        let (_, [single_us]) = cpu_per_request(single, [single], || run(single))?;

        let stored_before = pair.standby.stat("total_items")?;
        let (requests, [primary_us, standby_us]) =
            cpu_per_request(&pair.primary, [&pair.primary, &pair.standby], || {
                run(&pair.primary)
            })?;
        let stored = pair.standby.stat("total_items")? - stored_before;

        let (_, [haproxy_us]) = cpu_per_request(&pair.primary, [haproxy], || run(haproxy))?;
        pair.check_no_failover()?;
        Ok(Self {
            single_us,
            primary_us,
            standby_us,
            haproxy_us,
            replicated_share: stored as f64 / requests,
        })
    }

    fn pair_us(&self) -> f64 {
        self.primary_us + self.standby_us
    }
}

/// Runs a load, and returns the number of requests that `node` executed and the microseconds that each process spent on
/// one of them. The load generator's own count would miss the requests that are in flight when it stops.
fn cpu_per_request<const N: usize>(
    node: &Server,
    processes: [&Server; N],
    run: impl FnOnce() -> io::Result<()>,
) -> io::Result<(f64, [f64; N])> {
    let requests_before = request_count(node)?;
    let mut before = [Duration::ZERO; N];
    for (time, process) in before.iter_mut().zip(processes) {
        *time = process.run_time()?;
    }
    run()?;
    let requests = (request_count(node)? - requests_before) as f64;
    let mut used_us = [0.0; N];
    for (index, process) in processes.iter().enumerate() {
        let used = process.run_time()?.saturating_sub(before[index]);
        used_us[index] = used.as_secs_f64() * 1e6 / requests;
    }
    Ok((requests, used_us))
}

fn request_count(node: &Server) -> io::Result<u64> {
    Ok(node.stat("cmd_get")? + node.stat("cmd_set")?)
}

fn print(row: &Row, rounds: &[Round]) -> io::Result<()> {
    let of = |what: fn(&Round) -> f64| median(&rounds.iter().map(what).collect::<Vec<_>>());
    let ratio = of(|round| round.pair_us() / round.single_us);
    let total = of(|round| (round.pair_us() + round.haproxy_us) / round.single_us);
    writeln!(
        io::stdout(),
        "| {} | {:.2} | {:.2} ({:.2} + {:.2}) | **{:.2}** ({:.2} to {:.2}) | {:.0} % | {:.2} | **{:.2}** ({:.2} to {:.2}) |",
        row.name,
        of(|round| round.single_us).value,
        of(Round::pair_us).value,
        of(|round| round.primary_us).value,
        of(|round| round.standby_us).value,
        ratio.value,
        ratio.low,
        ratio.high,
        of(|round| round.replicated_share).value * 100.0,
        of(|round| round.haproxy_us).value,
        total.value,
        total.low,
        total.high,
    )
}
