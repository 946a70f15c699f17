//! A cache of many gigabytes that is filled with small compressible values until it has turned over, and then
//! restarted. The servers run one after another, so that each can have most of the host's memory.
//!
//! A fill takes minutes, so each server gets only one. larderd is filled with default options, loads its snapshot into
//! a memory file, and restarts with that file. memcached has no snapshots, and uses a memory file from the start.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use larder::client::loadgen::random::Random;
use larder::process_facts::resident_size;
use rustix::process::Signal;

use crate::client::{BATCH_COUNT, Client};
use crate::dataset::{Dataset, mean_size, read_values, real_values};
use crate::load::machine;
use crate::load::server::Server;
use crate::options::Options;
use crate::whole_cache::SNAPSHOT_DIRECTORY;

const TABLE_HEAD: &str = "\
| Server | Items | Resident memory | Hits | CPU time, set | CPU time, get | Longest get | Restart with a snapshot | \
Restart with a memory file |\n|---|---|---|---|---|---|---|---|---|";

/// Each worker gets one connection that writes, and one that measures the latency of gets.
const WORKER_COUNT: usize = 2;

/// Sets between two checks for the end of the fill.
const STEP: u64 = 20_000;

const PROBE_INTERVAL: Duration = Duration::from_millis(2);

/// Gets go to the newest keys whose values add up to this multiple of the memory.
const WORKING_SET_FACTOR: u64 = 4;
const GET_BATCHES: usize = 2000;

/// A restart fails if it keeps a smaller share of the items or hits. larderd has the same bound for a loaded snapshot.
const KEPT_SHARE_MIN: f64 = 0.95;

const MEMORY_FILE_DIRECTORY: &str = "/dev/shm";

type Measurement = fn(&Workload, &Path) -> io::Result<()>;

pub(crate) fn compare(options: &Options) -> io::Result<()> {
    let measure_larderd = if options.snapshot {
        measure_with_snapshot
    } else {
        measure_without_snapshot
    };
    let mut servers: Vec<(&str, &Path, Measurement)> = vec![
        ("memcached", &options.peer, measure_without_snapshot),
        ("larderd", &options.larderd, measure_larderd),
    ];
    if let Some(baseline) = &options.baseline {
        servers.push(("baseline", baseline, measure_larderd));
    }
    servers.retain(|(name, ..)| options.selects(&format!("large fill: {name}")));
    if servers.is_empty() {
        return Ok(());
    }
    let mut out = io::stdout();
    let memory_mib = options.fill_memory_mib;
    if let Some(need) = unmet_need(memory_mib)? {
        return writeln!(
            out,
            "\nSkipped `large fill`, which needs {need}, or a lower `--fill-memory`."
        );
    }
    let values = match &options.values {
        Some(path) if path.is_file() => read_values(path)?,
        _ => real_values("WordPress objects")?,
    };
    let value_size = mean_size(values).max(1);
    let workload = Workload {
        items: Dataset::new("object:", values),
        memory_mib,
        working_set_count: WORKING_SET_FACTOR * (memory_mib << 20) / value_size,
    };
    writeln!(
        out,
        "\nCaches with `-m {memory_mib} -t {WORKER_COUNT}` that have turned over, with values of {value_size} bytes on \
         average. A restart takes the time of the shutdown plus that of the startup:\n\n{TABLE_HEAD}"
    )?;
    let mut result = Ok(());
    for (name, program, measure) in servers {
        let start = Instant::now();
        print_cell(&machine::version(program))?;
        // The other servers are still of use.
        if let Err(error) = measure(&workload, program) {
            print_cell(&format!("**failed:** {error}"))?;
            result = Err(io::Error::other(format!("large fill: {name}: {error}")));
        }
        writeln!(out, "|")?;
        eprintln!("large fill: {name}: took {} s", start.elapsed().as_secs());
    }
    result
}

/// Describes what the host lacks for a cache of this size.
fn unmet_need(memory_mib: u64) -> io::Result<Option<String>> {
    let needed_mib = memory_mib + memory_mib / 4;
    if available_mib()? < needed_mib {
        return Ok(Some(format!("{needed_mib} MiB of available memory")));
    }
    for (directory, needed_mib) in [
        (MEMORY_FILE_DIRECTORY, memory_mib),
        (SNAPSHOT_DIRECTORY, 2 * memory_mib),
    ] {
        let system = rustix::fs::statvfs(directory)?;
        if system.f_bavail * system.f_frsize < needed_mib << 20 {
            return Ok(Some(format!("{needed_mib} MiB free in `{directory}`")));
        }
    }
    Ok(None)
}

fn available_mib() -> io::Result<u64> {
    let info = fs::read_to_string("/proc/meminfo")?;
    let mut lines = info.lines();
    let field = lines.find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = field.and_then(|field| field.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    Ok(kib.ok_or_else(|| io::Error::other("no MemAvailable in /proc/meminfo"))? >> 10)
}

/// Prints a result at once, because the next one may take minutes.
fn print_cell(text: &str) -> io::Result<()> {
    let mut out = io::stdout();
    write!(out, "| {text} ")?;
    out.flush()
}

fn measure_without_snapshot(workload: &Workload, program: &Path) -> io::Result<()> {
    let memory = tempfile::tempdir_in(MEMORY_FILE_DIRECTORY)?;
    let memory_file = format!("--memory-file={}/memory", memory.path().display());
    let mut cache = FullCache::fill(workload, program, &[&memory_file])?;
    print_cell("-")?;
    cache.restart(&[&memory_file])
}

fn measure_with_snapshot(workload: &Workload, program: &Path) -> io::Result<()> {
    let memory = tempfile::tempdir_in(MEMORY_FILE_DIRECTORY)?;
    let memory_file = format!("--memory-file={}/memory", memory.path().display());
    let disk = tempfile::tempdir_in(SNAPSHOT_DIRECTORY)?;
    let snapshot = format!("--snapshot={}/snapshot", disk.path().display());
    let mut cache = FullCache::fill(workload, program, &[&snapshot])?;
    cache.restart(&[&snapshot, &memory_file])?;
    // Otherwise the warm restart would include the time for another snapshot. larderd logs that it cannot write one.
    disk.close()?;
    cache.restart(&[&memory_file])
}

struct Workload {
    items: Dataset,
    memory_mib: u64,
    working_set_count: u64,
}

impl Workload {
    fn start(&self, program: &Path, files: &[&str]) -> io::Result<Server> {
        let memory = format!("-m{}", self.memory_mib);
        let workers = format!("-t{WORKER_COUNT}");
        let flags = [&[memory.as_str(), &workers], files].concat();
        let server = Server::start_at("127.0.0.1", program, &flags)?;
        server.await_reply()?;
        Ok(server)
    }

    /// Stores new keys until the server has evicted as many items as it holds. Returns the number of keys, and the
    /// longest time that a get took meanwhile.
    fn turn_over(&self, server: &Server) -> io::Result<(u64, Duration)> {
        let writers = Client::connect_many(server, WORKER_COUNT)?;
        let mut probes = Client::connect_many(server, WORKER_COUNT)?;
        let key_count = AtomicU64::new(0);
        let write = |mut client: Client| -> io::Result<()> {
            while server.stat("evictions")? <= server.stat("curr_items")? {
                let first = key_count.fetch_add(STEP, Ordering::Relaxed);
                client.store(&self.items, first..first + STEP)?;
            }
            Ok(())
        };
        thread::scope(|scope| {
            let spawn = |client| thread::Builder::new().spawn_scoped(scope, || write(client));
            let writers = writers.into_iter().map(spawn);
            let writers = writers.collect::<io::Result<Vec<_>>>()?;
            let mut random = Random::new(1);
            let mut longest = Duration::ZERO;
            while !writers.iter().all(|writer| writer.is_finished()) {
                for probe in &mut probes {
                    let number = random.below(key_count.load(Ordering::Relaxed) + 1);
                    let start = Instant::now();
                    probe.get(&self.items, &[number])?;
                    longest = longest.max(start.elapsed());
                }
                thread::sleep(PROBE_INTERVAL);
            }
            for writer in writers {
                writer.join().expect("filling a cache does not panic")?;
            }
            Ok((key_count.load(Ordering::Relaxed), longest))
        })
    }

    /// Reads keys of the working set, and newer ones more often. Every call draws the same ages.
    fn hit_ratio(&self, server: &Server, key_count: u64) -> io::Result<f64> {
        let mut client = Client::connect(server)?;
        let mut random = Random::new(2);
        let mut draw = || {
            let age_max = random.below(self.working_set_count);
            let age = random.below(age_max + 1);
            // A key from before the fill would have been evicted, so any unused number can stand for it.
            key_count.checked_sub(age + 1).unwrap_or(age)
        };
        let mut misses = 0;
        for _ in 0..GET_BATCHES {
            let numbers: Vec<u64> = (0..BATCH_COUNT).map(|_| draw()).collect();
            misses += client.get(&self.items, &numbers)?.len();
        }
        Ok(1.0 - misses as f64 / (GET_BATCHES * BATCH_COUNT) as f64)
    }
}

struct FullCache<'a> {
    workload: &'a Workload,
    program: &'a Path,
    server: Server,
    key_count: u64,
    hit_ratio: f64,
}

impl<'a> FullCache<'a> {
    /// Starts and fills a server, and prints the cells before those of the restarts.
    fn fill(workload: &'a Workload, program: &'a Path, files: &[&str]) -> io::Result<Self> {
        let server = workload.start(program, files)?;
        let (key_count, longest_get) = workload.turn_over(&server)?;
        let fill_time = server.run_time()?;
        let hit_ratio = workload.hit_ratio(&server, key_count)?;
        let get_time = server.run_time()?.saturating_sub(fill_time);
        let set_us = fill_time.as_secs_f64() * 1e6 / key_count as f64;
        let get_us = get_time.as_secs_f64() * 1e6 / (GET_BATCHES * BATCH_COUNT) as f64;
        for cell in [
            format!("{:.2} million", server.stat("curr_items")? as f64 / 1e6),
            format!("{} MiB", resident_size(server.pid())? >> 20),
            format!("{:.1}%", hit_ratio * 100.0),
            format!("{set_us:.2} \u{b5}s"),
            format!("{get_us:.2} \u{b5}s"),
            format!("{} ms", longest_get.as_millis()),
        ] {
            print_cell(&cell)?;
        }
        Ok(Self {
            workload,
            program,
            server,
            key_count,
            hit_ratio,
        })
    }

    /// Restarts the server with these files, prints the time until it replies, and checks that the items are back.
    fn restart(&mut self, files: &[&str]) -> io::Result<()> {
        let items = self.server.stat("curr_items")?;
        let start = Instant::now();
        // memcached saves its memory file only on this signal.
        self.server.stop(Signal::USR1)?;
        let shutdown_s = start.elapsed().as_secs_f64();
        // memcached rejects a memory file that was saved within the same second.
        thread::sleep(Duration::from_secs(1));
        let start = Instant::now();
        self.server = self.workload.start(self.program, files)?;
        let startup_s = start.elapsed().as_secs_f64();
        let kept_share = self.server.stat("curr_items")? as f64 / items as f64;
        print_cell(&format!(
            "{shutdown_s:.1} + {startup_s:.1} s, keeps {:.1}%",
            kept_share * 100.0
        ))?;
        let hit_ratio = self.workload.hit_ratio(&self.server, self.key_count)?;
        if kept_share.min(hit_ratio / self.hit_ratio) < KEPT_SHARE_MIN {
            return Err(io::Error::other(format!(
                "the restart lost items, and the hit ratio is now {:.1}%",
                hit_ratio * 100.0
            )));
        }
        Ok(())
    }
}
