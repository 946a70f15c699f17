//! Runs one server with all its clients.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::connections::port_of;
use crate::support::process::resident_size;
use crate::support::random::SeededRandom;
use crate::support::{Client, Server};

use super::Setting;
use super::connection::{Address, Connection, Turn};
use super::datagrams::Datagrams;
use super::generate::Generator;
use super::text;

const THREAD_COUNT: usize = 2;

/// Clients per thread.
const CONNECTION_COUNT: usize = 40;

/// Client numbers per server process. Numbers and private keys are never reused.
const CLIENT_COUNT_MAX: u32 = 1 << 24;

/// Resident memory above `-m`, in MiB: program and connection buffers.
const OTHER_MEMORY_MIB: usize = 64;

/// Shared state of all clients.
struct Run<'a> {
    setting: &'a Setting,
    seed: u64,
    address: Address,
    udp_port: u16,
    ends_at: Instant,
    over: AtomicBool,
    /// Number of clients so far.
    opened: AtomicU32,
    answered: AtomicU64,
    failure: Mutex<Option<String>>,
}

impl Run<'_> {
    /// Runs the clients of one thread until the time is over or a reply is wrong.
    fn drive(&self) {
        let mut buffer = vec![0; 128 << 10];
        let mut slots: Vec<Option<Connection>> = Vec::new();
        slots.resize_with(CONNECTION_COUNT, || None);
        let random = SeededRandom::from_seed(self.seed);
        let generator = Generator::new(random, 1, self.setting);
        // A datagram cannot wait for a value on flash.
        let has_datagrams = !self.setting.flags.contains("ext_path");
        let mut datagrams =
            has_datagrams.then(|| Datagrams::new(self.udp_port, generator).expect("a port"));
        while !self.over.load(Ordering::Relaxed) && Instant::now() < self.ends_at {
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

    fn turn(&self, slot: &mut Option<Connection>, buffer: &mut [u8]) -> Result<Turn, String> {
        let connection = match slot {
            Some(connection) => connection,
            None => {
                let number = self.opened.fetch_add(1, Ordering::Relaxed);
                let next = Connection::open(&self.address, self.setting, self.seed, number)?;
                slot.insert(next)
            }
        };
        let turn = connection.turn(buffer);
        let answered = std::mem::take(&mut connection.answered);
        self.answered.fetch_add(answered, Ordering::Relaxed);
        turn
    }

    /// Ends the run. Only the first cause is kept.
    fn fail(&self, cause: String) {
        self.failure.lock().expect("no panic").get_or_insert(cause);
        self.over.store(true, Ordering::Relaxed);
    }

    /// Checks memory and log of the server until all threads are done. Returns the maximum resident memory, in MiB.
    fn watch(&self, server: &Server, is_done: impl Fn() -> bool) -> usize {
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
            std::thread::sleep(Duration::from_millis(20));
        }
        largest
    }
}

fn has_panicked(server: &Server) -> bool {
    server.log().contains("panicked")
}

/// Runs traffic for `time`. Returns a summary.
pub(super) fn run(setting: &Setting, seed: u64, time: Duration) -> Result<String, String> {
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
    let mut report = String::new();
    for process in 0..process_count {
        report = run_process(
            setting,
            &flags,
            seed,
            process * CLIENT_COUNT_MAX,
            time / process_count,
        )?;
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
    time: Duration,
) -> Result<String, String> {
    let mut all = vec!["-s", "FOLDER/socket", "-U", "-1"];
    all.extend(flags.split(' '));
    let mut server = Server::start(&all);
    fill(&mut Client::unix(&server.socket()), setting, seed);
    let run = Run {
        setting,
        seed,
        address: Address {
            tcp: server.address(),
            unix: server.socket(),
        },
        udp_port: port_of(&server, "UDP INET:"),
        ends_at: Instant::now() + time,
        over: AtomicBool::new(false),
        opened: AtomicU32::new(first_client),
        answered: AtomicU64::new(0),
        failure: Mutex::new(None),
    };
    let size = std::thread::scope(|scope| {
        let threads = [(); THREAD_COUNT].map(|()| scope.spawn(|| run.drive()));
        run.watch(&server, || {
            threads.iter().all(|thread| thread.is_finished())
        })
    });
    let opened = run.opened.into_inner() - first_client;
    let answered = run.answered.into_inner();
    let mut failure = run.failure.into_inner().expect("no panic");
    let mut compressed = String::new();
    if failure.is_none() {
        compressed = server
            .connect()
            .find_stat("stats larder", "compressed_items")
            .unwrap_or_default();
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
            "{opened} clients, {answered} replies, {size} MiB, {compressed} compressed items"
        )),
        Some(cause) => {
            // An abort takes a moment.
            std::thread::sleep(Duration::from_millis(200));
            let status = server.exited();
            Err(format!("{cause}\n  daemon: {status:?}\n{}", server.log()))
        }
    }
}
