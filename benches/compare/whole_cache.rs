//! The wall time to move a full cache: to a new replica, and through a snapshot. Valkey gets as many items
//! as larderd holds, and all the memory that they need. The servers run one after the other.

use std::io::{self, Write};
use std::thread;
use std::time::{Duration, Instant};

use larder::client::loadgen::random::Random;
use rustix::process::Signal;

use crate::client::Client;
use crate::dataset::{Dataset, Values, mean_size, real_values};
use crate::load::server::{Server, free_port};
use crate::options::Options;
use crate::pair::{await_sync, start_node};
use crate::statistics::median;
use crate::valkey::Valkey;

const ROUND_COUNT: usize = 3;

const TABLE_HEAD: &str = "\
| Values | `-m` | Items | Resync, Valkey | Resync, larderd | Speed | Restart, Valkey | Restart, larderd | Speed |
|---|---|---|---|---|---|---|---|---|";

/// larderd receives items that add up to this multiple of its memory.
const FILL_FACTOR: u64 = 5;

/// The bytes of an item besides its value, about.
const ITEM_OVERHEAD: u64 = 50;

const COUNTER_COUNT: usize = 10_000;

/// The directory for temporary files may be in memory.
pub(crate) const SNAPSHOT_DIRECTORY: &str = "target";

/// A round fails if it keeps a smaller share of the items.
const KEPT_SHARE_MIN: f64 = 0.99;

pub(crate) fn compare(options: &Options) -> io::Result<()> {
    if !options.selects("whole cache") {
        return Ok(());
    }
    let mut out = io::stdout();
    let Some(version) = Valkey::version(&options.valkey) else {
        return writeln!(out, "\nSkipped `whole cache`, which needs VALKEY=FILE.");
    };
    writeln!(
        out,
        "\nFull caches with `-t 2`, beside Valkey {version}; the median of {ROUND_COUNT} rounds:\n\n{TABLE_HEAD}"
    )?;
    // Values that compress well, and tiny ones as the worst case. Those get less memory, for about as many items.
    for (name, values, memory_mib) in [
        ("WordPress objects", real_values("WordPress objects")?, 512),
        ("Counters", counters(), 128),
    ] {
        let memory_mib = if options.quick { 32 } else { memory_mib };
        let workload = Workload {
            options,
            items: Dataset::new("object:", values),
            set_count: FILL_FACTOR * (memory_mib << 20) / (mean_size(values) + ITEM_OVERHEAD),
            memory: format!("-m{memory_mib}"),
        };
        let (count, resync_s) = workload.resync()?;
        let restart_s = workload.restart()?;
        let [valkey_resync_s, valkey_restart_s] = workload.valkey(count)?;
        let millions = count as f64 / 1e6;
        write!(out, "| {name} | {memory_mib} | {millions:.1} million |")?;
        for (valkey_s, own_s) in [(valkey_resync_s, resync_s), (valkey_restart_s, restart_s)] {
            let speed = valkey_s / own_s;
            write!(out, " {valkey_s:.1} s | {own_s:.1} s | **{speed:.1}** |")?;
        }
        writeln!(out)?;
    }
    Ok(())
}

/// Decimal numbers of up to ten digits, which are too small to be compressed.
fn counters() -> Values {
    let mut random = Random::new(1);
    let counter = |digits| random.below(10_u64.pow(digits)).to_string().into_bytes();
    let digit_counts = (1..=10).cycle().take(COUNTER_COUNT);
    digit_counts.map(counter).collect::<Vec<_>>().leak()
}

/// The median of the seconds that `round` returns.
fn median_of(mut round: impl FnMut() -> io::Result<f64>) -> io::Result<f64> {
    let times_s: io::Result<Vec<_>> = (0..ROUND_COUNT).map(|_| round()).collect();
    Ok(median(&times_s?).value)
}

fn check_kept(kept_count: u64, count: u64) -> io::Result<()> {
    if (kept_count as f64) < KEPT_SHARE_MIN * count as f64 {
        let message = format!("only {kept_count} of {count} items have arrived");
        return Err(io::Error::other(message));
    }
    Ok(())
}

struct Workload<'a> {
    options: &'a Options,
    items: Dataset,
    set_count: u64,
    memory: String,
}

impl Workload<'_> {
    fn start(&self, port: u16, flag: &str) -> io::Result<Server> {
        start_node(&self.options.larderd, port, &[&self.memory, "-t2", flag])
    }

    /// Returns the number of items that the server holds.
    fn fill(&self, server: &Server) -> io::Result<u64> {
        Client::connect(server)?.store(&self.items, 0..self.set_count)?;
        // Background compression has a few values left.
        thread::sleep(Duration::from_secs(1));
        server.stat("curr_items")
    }

    /// Returns the number of items, and the seconds from the start of a standby until it is current.
    fn resync(&self) -> io::Result<(u64, f64)> {
        let ports = [free_port()?, free_port()?];
        let pair = format!("--pair=127.0.0.1:{},127.0.0.1:{}", ports[0], ports[1]);
        let mut standby = self.start(ports[1], &pair)?;
        let primary = self.start(ports[0], &pair)?;
        await_sync(&primary)?;
        let count = self.fill(&primary)?;
        let time_s = median_of(|| {
            standby.stop(Signal::KILL)?;
            // Until then, a new process could not take the place of the old one.
            thread::sleep(Duration::from_secs(4));
            let start = Instant::now();
            standby = self.start(ports[1], &pair)?;
            await_sync(&primary)?;
            let time_s = start.elapsed().as_secs_f64();
            check_kept(standby.stat("curr_items")?, count)?;
            Ok(time_s)
        })?;
        Ok((count, time_s))
    }

    /// The seconds for the shutdown and the startup.
    fn restart(&self) -> io::Result<f64> {
        let disk = tempfile::tempdir_in(SNAPSHOT_DIRECTORY)?;
        let snapshot = format!("--snapshot={}/snapshot", disk.path().display());
        let mut server = self.start(free_port()?, &snapshot)?;
        let count = self.fill(&server)?;
        median_of(|| {
            let start = Instant::now();
            server.stop(Signal::TERM)?;
            server = self.start(free_port()?, &snapshot)?;
            server.await_reply()?;
            let time_s = start.elapsed().as_secs_f64();
            check_kept(server.stat("curr_items")?, count)?;
            Ok(time_s)
        })
    }

    /// The seconds for a full sync, and for a restart.
    fn valkey(&self, count: u64) -> io::Result<[f64; 2]> {
        let disk = tempfile::tempdir_in(SNAPSHOT_DIRECTORY)?;
        let directory = disk.path().display().to_string();
        let start_with = |flags: &[&str]| {
            // Without these options, a sync would first wait for more replicas, and go through a file.
            let direct = [
                "--repl-diskless-sync-delay",
                "0",
                "--repl-diskless-load",
                "swapdb",
            ];
            let flags = [&["--dir", &directory], &direct[..], flags].concat();
            Valkey::start_with(&self.options.valkey, &flags)
        };
        let start_primary = || start_with(&["--save", "86400 1"]);
        let mut primary = start_primary()?;
        primary.store(&self.items, 0..count)?;
        let port = primary.server.address.port().to_string();
        let resync_s = median_of(|| {
            let start = Instant::now();
            let mut replica = start_with(&["--save", "", "--replicaof", "127.0.0.1", &port])?;
            replica.await_info("master_link_status", "up")?;
            let time_s = start.elapsed().as_secs_f64();
            check_kept(replica.item_count()?, count)?;
            Ok(time_s)
        })?;
        let restart_s = median_of(|| {
            let start = Instant::now();
            primary.server.stop(Signal::TERM)?;
            primary = start_primary()?;
            primary.await_info("loading", "0")?;
            let time_s = start.elapsed().as_secs_f64();
            check_kept(primary.item_count()?, count)?;
            Ok(time_s)
        })?;
        Ok([resync_s, restart_s])
    }
}
