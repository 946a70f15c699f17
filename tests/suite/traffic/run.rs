//! Runs one server with all its clients.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::connections::port_of;
use crate::support::process::{resident_size, test_timeout};
use crate::support::random::SeededRandom;
use crate::support::{Authority, Client, Server};

use super::connection::{Address, Connection, Turn};
use super::coverage::{Coverage, Tally};
use super::datagrams::Datagrams;
use super::generate::Generator;
use super::{COLD_CLIENT_COUNT, Setting, text};

const THREAD_COUNT: usize = 2;

/// Clients per thread in mixed traffic.
const CONNECTION_COUNT: usize = 40;

/// Client numbers per server process. Numbers and private keys are never reused.
const CLIENT_COUNT_MAX: u32 = 1 << 24;

/// Resident memory above `-m`, in MiB: program and connection buffers.
const OTHER_MEMORY_MIB: usize = 64;

/// When a run ends.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    Time(Duration),
    /// Answered commands of cold traffic, not counting those that fill the cache.
    Commands(u64),
}

/// Shared state of all clients.
struct Run<'a> {
    setting: &'a Setting,
    seed: u64,
    address: Address,
    udp_port: Option<u16>,
    limit: Limit,
    started: Instant,
    over: AtomicBool,
    /// Number of clients so far.
    opened: AtomicU32,
    answered: AtomicU64,
    tally: Mutex<Tally>,
    /// Clients start no new batch while this is set.
    awaits_compression: AtomicBool,
    failure: Mutex<Option<String>>,
}

impl Run<'_> {
    /// Runs the clients of one thread until the limit is reached or a reply is wrong.
    fn drive(&self) {
        let mut buffer = vec![0; 128 << 10];
        let mut slots: Vec<Option<Connection>> = Vec::new();
        let connection_count = match self.setting.is_cold() {
            true => COLD_CLIENT_COUNT / THREAD_COUNT,
            false => CONNECTION_COUNT,
        };
        slots.resize_with(connection_count, || None);
        let random = SeededRandom::from_seed(self.seed);
        let generator = Generator::new(random, 1, self.setting);
        // A datagram cannot wait for a value on flash, and cold traffic has no shared keys for it to read.
        let has_datagrams = !self.setting.flags.contains("ext_path") && !self.setting.is_cold();
        let mut datagrams = match self.udp_port {
            Some(port) if has_datagrams => Some(Datagrams::new(port, generator).expect("a port")),
            _ => None,
        };
        while !self.over.load(Ordering::Relaxed) && !self.is_at_limit() {
            let mut has_moved = false;
            if let Some(datagrams) = &mut datagrams
                && let Err(cause) = datagrams.turn(&mut buffer)
            {
                return self.fail(cause);
            }
            for slot in &mut slots {
                match self.turn(slot, &mut buffer) {
                    Ok(Turn::Moved) => has_moved = true,
                    Ok(Turn::Idle) => {}
                    Ok(Turn::Left) => *slot = None,
                    Err(cause) => return self.fail(cause),
                }
            }
            if !has_moved {
                std::thread::sleep(Duration::from_micros(500));
            }
        }
    }

    fn tally(&self) -> Tally {
        *self.tally.lock().expect("no panic")
    }

    fn is_at_limit(&self) -> bool {
        match self.limit {
            Limit::Time(time) => self.started.elapsed() >= time,
            Limit::Commands(count) => self.tally().commands >= count,
        }
    }

    fn turn(&self, slot: &mut Option<Connection>, buffer: &mut [u8]) -> Result<Turn, String> {
        let connection = match slot {
            Some(connection) => connection,
            None => {
                let number = self.opened.fetch_add(1, Ordering::Relaxed);
                let next = Connection::open(&self.address, self.setting, self.seed, number)?;
                slot.insert(next)
            }
        };
        if connection.is_between_batches() && self.awaits_compression.load(Ordering::Relaxed) {
            return Ok(Turn::Idle);
        }
        let turn = connection.turn(buffer);
        if let Some(tally) = connection.take_tally() {
            *self.tally.lock().expect("no panic") += tally;
        }
        let answered = std::mem::take(&mut connection.answered);
        self.answered.fetch_add(answered, Ordering::Relaxed);
        turn
    }

    /// Ends the run. Only the first cause is kept.
    fn fail(&self, cause: String) {
        self.failure.lock().expect("no panic").get_or_insert(cause);
        self.over.store(true, Ordering::Relaxed);
    }

    /// Holds the clients back until compression has caught up with them.
    fn pace(&self, coverage: &mut Coverage) -> Result<(), String> {
        let since = Instant::now();
        while !self.over.load(Ordering::Relaxed) {
            let sample = coverage.sample(self.tally())?;
            let is_behind = sample.is_compression_behind();
            self.awaits_compression.store(is_behind, Ordering::Relaxed);
            if !is_behind {
                break;
            }
            if since.elapsed() > test_timeout() {
                return Err(format!("compression does not catch up: {sample:?}"));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Checks memory and log of the server until all threads are done. Returns the maximum resident memory, in MiB.
    fn watch(
        &self,
        server: &Server,
        mut coverage: Option<&mut Coverage>,
        is_done: impl Fn() -> bool,
    ) -> usize {
        let size_max = self.setting.memory_mib() + OTHER_MEMORY_MIB;
        let mut largest = 0;
        while !is_done() {
            let size = usize::try_from(resident_size(server.pid()) >> 20).unwrap_or(usize::MAX);
            largest = largest.max(size);
            if size > size_max {
                self.fail(format!("{size} MiB are resident, more than {size_max}"));
            }
            // A debug build continues without the thread.
            if has_panicked(server) {
                self.fail("a thread of the daemon panicked".to_owned());
            }
            if let Some(coverage) = &mut coverage
                && let Err(cause) = self.pace(coverage)
            {
                self.fail(cause);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        largest
    }
}

fn has_panicked(server: &Server) -> bool {
    server.log().contains("panicked")
}

/// Runs traffic up to `limit`. Returns a summary.
pub(super) fn run(setting: &Setting, seed: u64, limit: Limit) -> Result<String, String> {
    // Memory files belong on a tmpfs.
    let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let folder = folder.expect("a temporary folder");
    let flags = setting
        .flags
        .replace("FOLDER", &folder.path().to_string_lossy());
    // With a file, a second server restores the items of the first.
    let process_count = if setting.flags.contains("FOLDER") {
        2
    } else {
        1
    };
    let limit = match limit {
        Limit::Time(time) => Limit::Time(time / process_count),
        Limit::Commands(count) => Limit::Commands(count.div_ceil(process_count.into())),
    };
    let mut report = String::new();
    for process in 0..process_count {
        report = run_process(setting, &flags, seed, process * CLIENT_COUNT_MAX, limit)?;
    }
    Ok(report)
}

/// Fills most of the memory, so that evictions start early.
fn fill(client: &mut Client, setting: &Setting, seed: u64) {
    let mut generator = Generator::new(SeededRandom::from_seed(seed), 1, setting);
    let mut size = 0;
    while size < setting.memory_mib() << 20 {
        let mut requests = Vec::new();
        while requests.len() < 1 << 20 {
            let filler = generator.filler();
            text::write(&mut generator, &filler, &mut requests);
        }
        size += requests.len();
        // Some of them have replies.
        client.send(&requests);
        client.send("mg filled O4711\r\n");
        while client.line() != "EN O4711" {}
    }
}

/// Runs one server process.
fn run_process(
    setting: &Setting,
    flags: &str,
    seed: u64,
    first_client: u32,
    limit: Limit,
) -> Result<String, String> {
    let mut flags: Vec<&str> = flags.split(' ').collect();
    let authority = setting.has_tls.then(Authority::new);
    let (mut server, tcp) = if let Some(authority) = &authority {
        Server::start_with_tls_port(authority, &flags)
    } else {
        flags.extend(["-l", "FOLDER/socket", "-U", "-1"]);
        let server = Server::start(&flags);
        let address = server.address();
        (server, address)
    };
    // Clients of cold traffic fill the cache with their own keys.
    let mut coverage = setting.is_cold().then(|| Coverage::new(server.address()));
    if !setting.is_cold() {
        fill(&mut server.connect(), setting, seed);
    }
    let run = Run {
        setting,
        seed,
        address: Address {
            tcp,
            unix: server.socket(),
            tls: authority.as_ref().map(|authority| authority.client(None)),
        },
        udp_port: (!setting.has_tls).then(|| port_of(&server, "UDP INET:")),
        limit,
        started: Instant::now(),
        over: AtomicBool::new(false),
        opened: AtomicU32::new(first_client),
        answered: AtomicU64::new(0),
        tally: Mutex::default(),
        awaits_compression: AtomicBool::new(false),
        failure: Mutex::new(None),
    };
    let size = std::thread::scope(|scope| {
        let threads = [(); THREAD_COUNT].map(|()| scope.spawn(|| run.drive()));
        run.watch(&server, coverage.as_mut(), || {
            threads.iter().all(|thread| thread.is_finished())
        })
    });
    let tally = run.tally();
    let opened = run.opened.into_inner() - first_client;
    let answered = run.answered.into_inner();
    let mut failure = run.failure.into_inner().expect("no panic");
    if failure.is_none()
        && let Some(coverage) = &mut coverage
    {
        failure = coverage.sample(tally).and_then(|_| coverage.check()).err();
    }
    let mut state = String::new();
    if failure.is_none() {
        state = match &coverage {
            Some(coverage) => coverage.to_string(),
            None => {
                let count = server
                    .connect()
                    .find_stat("stats larder", "compressed_items");
                format!("{} compressed items", count.unwrap_or_default())
            }
        };
        server.signal(Signal::TERM);
        let status = server.await_exit();
        failure = match (status.success(), has_panicked(&server)) {
            (true, false) => None,
            (_, true) => Some("a thread panicked while the daemon stopped".to_owned()),
            (false, _) => Some(format!("the daemon did not stop well: {status}")),
        };
    }
    match failure {
        None => Ok(format!(
            "{opened} clients, {answered} replies, {size} MiB, {state}"
        )),
        Some(cause) => {
            // An abort takes a moment.
            std::thread::sleep(Duration::from_millis(200));
            let status = server.exited();
            Err(format!(
                "{cause}\n  {answered} replies, daemon: {status:?}\n{}",
                server.log()
            ))
        }
    }
}
