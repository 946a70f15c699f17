//! Hits and CPU time in a full cache, with default options. `workloads.rs` has the rows.
//!
//! Both servers get the same requests, in turns of a few milliseconds. They share one core with the client, and do not
//! preempt it, so a worker finds requests on many connections in each poll, as it does under load.

mod workloads;

use std::io::{self, Write};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use larder::client::loadgen::random::{Random, Zipf};

use crate::client::Client;
use crate::load::cores;
use crate::load::server::Server;
use crate::options::Options;
use crate::statistics::median;
use workloads::{MixedItems, WORKLOADS, Workload};

const CONNECTION_COUNT: usize = 32;

/// Batches that each connection sends to one server before the other has its turn.
const TURN_BATCHES: usize = 8;

/// With this many more MiB, memcached has about the same resident size as larderd.
const PEER_EXTRA_MIB: u64 = 8;

pub(crate) fn compare(options: &Options, cores: &[usize]) -> io::Result<()> {
    let is_selected = |it: &&Workload| options.selects(&format!("full cache: {}", it.name));
    let selected: Vec<_> = WORKLOADS.iter().filter(is_selected).collect();
    if selected.is_empty() {
        return Ok(());
    }
    let mut out = io::stdout();
    writeln!(
        out,
        "\nFull caches with `-m {}` (four times that for chunks and thumbnails) and one worker. \
         CPU time is per operation in pipelines, and speed is memcached's \
         CPU time divided by larderd's:\n\n\
         | Workload | Hits, memcached | Hits, larderd | CPU time, memcached | CPU time, larderd | Speed in pipelines | \
         Speed, one at a time |\n|---|---|---|---|---|---|---|",
        options.values_memory_mib
    )?;
    on_shared_core(cores, || {
        selected
            .iter()
            .try_for_each(|it| writeln!(out, "{}", row(options, it)?))
    })
}

/// Runs `work`, and the servers that it starts, on one core and without preemption.
fn on_shared_core<T>(cores: &[usize], work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    set_scheduling("--batch")?;
    let result = cores::with(&cores[cores.len() - 1..], work);
    set_scheduling("--other")?;
    result
}

/// Sets the scheduling policy of this process, which the servers inherit.
fn set_scheduling(policy: &str) -> io::Result<()> {
    let pid = std::process::id().to_string();
    match Command::new("chrt")
        .args([policy, "--pid", "0", &pid])
        .status()
    {
        Ok(status) if status.success() => Ok(()),
        _ => Err(io::Error::other(
            "cannot run `chrt`, which is part of util-linux",
        )),
    }
}

fn row(options: &Options, workload: &Workload) -> io::Result<String> {
    let memory_mib = if options.quick {
        8
    } else {
        options.values_memory_mib * workload.memory_factor
    };
    let mut run = Run::start(options, workload, memory_mib)?;
    let batches = run.rounds_in_batches(options.pairs)?;
    let single = (0..options.pairs)
        .map(|_| run.round(workload.operations_per_s.min(15_000), 1))
        .collect::<io::Result<Vec<_>>>()?;
    if run.caches[1].server.stat("evictions")? == 0 {
        return Err(io::Error::other(format!(
            "{}: the cache did not fill up",
            workload.name
        )));
    }
    let column = |figure: fn(&Outcome) -> f64| {
        [0, 1].map(|at| {
            median(&Vec::from_iter(
                batches.iter().map(|round| figure(&round[at])),
            ))
            .value
        })
    };
    let hits = column(|it| it.hit_percent).map(|percent| match percent.is_nan() {
        true => "-".to_owned(),
        false => format!("{percent:.0}%"),
    });
    let times = column(|it| it.cpu_us).map(|time| format!("{time:.1} \u{b5}s"));
    let speeds = [&batches, &single].map(|rounds| {
        let ratios = rounds
            .iter()
            .map(|[peer, larderd]| peer.cpu_us / larderd.cpu_us);
        let speed = median(&Vec::from_iter(ratios));
        format!(
            "**{:.2}** ({:.2} to {:.2})",
            speed.value, speed.low, speed.high
        )
    });
    Ok(format!(
        "| {} | {} |",
        workload.name,
        [hits, times, speeds].concat().join(" | ")
    ))
}

struct Batch {
    is_write: bool,
    keys: Vec<u64>,
}

/// One server's result in one round.
#[derive(Clone, Copy)]
struct Outcome {
    /// Not a number if there were no lookups.
    hit_percent: f64,
    cpu_us: f64,
}

struct Run<'w> {
    workload: &'w Workload,
    items: MixedItems,
    /// memcached and larderd.
    caches: [Cache; 2],
    popularity: Option<Zipf>,
    random: Random,
    operations: u64,
}

impl<'w> Run<'w> {
    /// Starts both servers, and warms them up.
    fn start(options: &Options, workload: &'w Workload, memory_mib: u64) -> io::Result<Self> {
        let scaled = |count: u64| count * memory_mib / 64;
        let mut run = Self {
            workload,
            items: workload.items()?,
            caches: [
                Cache::start(&options.peer, workload, memory_mib + PEER_EXTRA_MIB)?,
                Cache::start(&options.larderd, workload, memory_mib)?,
            ],
            popularity: workload
                .zipf_exponent
                .map(|exponent| Zipf::new(scaled(workload.key_count), exponent)),
            random: Random::new(1),
            operations: 0,
        };
        run.round(scaled(workload.warm_up_operations), workload.batch_size)?;
        Ok(run)
    }

    /// Runs `count` rounds of about a second each.
    fn rounds_in_batches(&mut self, count: usize) -> io::Result<Vec<[Outcome; 2]>> {
        (0..count)
            .map(|_| self.round(self.workload.operations_per_s, self.workload.batch_size))
            .collect()
    }

    /// Sends at least `count` operations to both servers.
    fn round(&mut self, count: u64, batch_size: usize) -> io::Result<[Outcome; 2]> {
        let began = Instant::now();
        let first = self.operations;
        let mut order = [0, 1];
        while self.operations - first < count {
            let turn: Vec<_> = (0..TURN_BATCHES * CONNECTION_COUNT)
                .map(|_| self.draw(batch_size))
                .collect();
            for at in order {
                for batches in turn.chunks(CONNECTION_COUNT) {
                    self.caches[at].exchange(&self.items, batches)?;
                }
            }
            order.reverse();
            let due_s = (self.operations - first) as f64 / self.workload.operations_per_s as f64;
            std::thread::sleep(Duration::from_secs_f64(due_s).saturating_sub(began.elapsed()));
        }
        let [peer, larderd] = self
            .caches
            .each_mut()
            .map(|cache| cache.end_round(self.operations - first));
        Ok([peer?, larderd?])
    }

    fn draw(&mut self, size: usize) -> Batch {
        let is_write = self.random.fraction() < self.workload.write_share;
        let key = |_| {
            self.operations += 1;
            match &self.popularity {
                Some(zipf) => zipf.draw(&mut self.random),
                None => self.operations,
            }
        };
        Batch {
            is_write,
            keys: (0..size).map(key).collect(),
        }
    }
}

/// A server, and its counts in the current round.
struct Cache {
    server: Server,
    clients: Vec<Client>,
    lookups: usize,
    hits: usize,
    cpu_before: Duration,
}

impl Cache {
    fn start(program: &Path, workload: &Workload, memory_mib: u64) -> io::Result<Self> {
        let server = Server::start_with(
            "127.0.0.1",
            program,
            &["-t", "1", "-m", &memory_mib.to_string()],
            workload.variables,
        )?;
        let clients = (0..CONNECTION_COUNT).map(|_| Client::connect(&server));
        Ok(Self {
            clients: clients.collect::<io::Result<_>>()?,
            server,
            lookups: 0,
            hits: 0,
            cpu_before: Duration::ZERO,
        })
    }

    /// Sends one batch on each connection, and stores the values that were missing.
    fn exchange(&mut self, items: &MixedItems, batches: &[Batch]) -> io::Result<()> {
        let store = |client: &mut Client, keys: &[u64]| {
            for &key in keys {
                client.queue_set(items, key)?;
            }
            client.flush()
        };
        for (client, batch) in self.clients.iter_mut().zip(batches) {
            if batch.is_write {
                store(client, &batch.keys)?;
            } else {
                client.queue_get(items, &batch.keys);
                client.flush()?;
            }
        }
        for (client, batch) in self.clients.iter_mut().zip(batches) {
            if !batch.is_write {
                let missed = client.receive_values(items, &batch.keys)?;
                self.lookups += batch.keys.len();
                self.hits += batch.keys.len() - missed.len();
                store(client, &missed)?;
            }
        }
        self.clients.iter_mut().try_for_each(Client::send_queued)
    }

    fn end_round(&mut self, operations: u64) -> io::Result<Outcome> {
        let cpu = self.server.run_time()?;
        let outcome = Outcome {
            hit_percent: 100.0 * self.hits as f64 / self.lookups as f64,
            cpu_us: cpu.saturating_sub(self.cpu_before).as_secs_f64() * 1e6 / operations as f64,
        };
        self.lookups = 0;
        self.hits = 0;
        self.cpu_before = cpu;
        Ok(outcome)
    }
}
