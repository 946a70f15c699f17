//! An application that keeps sessions behind one address, and repeats a request whose connection breaks.

use std::net::SocketAddr;
use std::ops::{AddAssign, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::{Pair, Role};
use crate::support::Client;
use crate::support::process::wait_until;

const BATCH_SIZE: usize = 250;

/// A pair replicates every key, so the sessions have no common prefix.
const PREFIXES: [&str; 4] = ["memc.sess.key.", "shop:_session_id:", ":1:django.", ""];

pub(super) fn key(number: usize) -> String {
    format!("{}{number:08}", PREFIXES[number % PREFIXES.len()])
}

fn value(number: usize, version: u32) -> String {
    let token = number.wrapping_mul(2_654_435_761);
    format!(
        r#"{{"user":{number},"version":{version},"token":"{token:016x}","locale":"en_GB","cart":[],"flash":null}}"#
    )
}

pub(super) fn set_requests(numbers: Range<usize>, version: u32) -> String {
    let request = |number| {
        let value = value(number, version);
        format!("ms {} {} q\r\n{value}\r\n", key(number), value.len())
    };
    numbers.map(request).collect()
}

pub(super) fn batches(numbers: Range<usize>) -> impl Iterator<Item = Range<usize>> + Clone {
    let end = numbers.end;
    let starts = numbers.step_by(BATCH_SIZE);
    starts.map(move |start| start..end.min(start + BATCH_SIZE))
}

/// Returns the lines of the replies, or `None` if the connection breaks.
pub(super) fn exchange_lines(client: &mut Client, requests: &str) -> Option<Vec<String>> {
    if !client.try_send(format!("{requests}mn\r\n")) {
        return None;
    }
    let mut lines = Vec::new();
    loop {
        match client.line() {
            line if line.is_empty() => return None,
            line if line == "MN" => return Some(lines),
            line => lines.push(line),
        }
    }
}

/// The ID of the process that answers on a connection, or `None` if the connection breaks.
pub(super) fn serving_pid(client: &mut Client) -> Option<u32> {
    let lines = exchange_lines(client, "stats\r\n")?;
    let pid = lines.iter().find_map(|line| line.strip_prefix("STAT pid "));
    Some(pid.expect("a field").parse().expect("a number"))
}

/// The outcome of reading sessions.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Reads {
    pub(crate) hits: usize,
    pub(crate) misses: usize,
    /// Values of another version than the expected one.
    pub(crate) stale: usize,
}

impl AddAssign for Reads {
    fn add_assign(&mut self, other: Self) {
        self.hits += other.hits;
        self.misses += other.misses;
        self.stale += other.stale;
    }
}

impl Reads {
    pub(crate) const fn are_all_hits(self) -> bool {
        self.hits > 0 && self.misses == 0 && self.stale == 0
    }
}

pub(crate) struct Application {
    address: SocketAddr,
    connection: Option<Client>,
    /// Attempts that ended with a broken connection.
    pub(super) failure_count: usize,
    /// The longest time for a batch of requests, including its repetitions.
    pub(super) longest_wait: Duration,
}

impl Application {
    pub(crate) const fn new(address: SocketAddr) -> Self {
        Self {
            address,
            connection: None,
            failure_count: 0,
            longest_wait: Duration::ZERO,
        }
    }

    /// Connects to a node past HAProxy, also if the pair requires TLS and a password.
    #[track_caller]
    pub(crate) fn on_node(pair: &Pair, role: Role) -> Self {
        Self {
            connection: Some(pair.connect(role)),
            ..Self::new(pair.address(role))
        }
    }

    /// Sends a batch of requests once. Returns the lines of the replies, or `None` if the connection breaks.
    pub(super) fn try_exchange(&mut self, requests: &str) -> Option<Vec<String>> {
        let connect = || Client::try_tcp(self.address).ok();
        let mut connection = self.connection.take().or_else(connect)?;
        let lines = exchange_lines(&mut connection, requests)?;
        self.connection = Some(connection);
        Some(lines)
    }

    /// Repeats a batch of requests until it is answered.
    #[track_caller]
    pub(super) fn exchange(&mut self, requests: &str) -> Vec<String> {
        let begun = Instant::now();
        let mut replies = None;
        wait_until(|| {
            replies = self.try_exchange(requests);
            self.failure_count += usize::from(replies.is_none());
            replies.is_some()
        });
        self.longest_wait = self.longest_wait.max(begun.elapsed());
        replies.expect("a node that answers")
    }

    /// Sends requests that reply only if they fail.
    #[track_caller]
    pub(super) fn send_quiet(&mut self, requests: &str) {
        let errors = self.exchange(requests);
        assert!(errors.is_empty(), "{errors:?}");
    }

    #[track_caller]
    pub(crate) fn write(&mut self, numbers: Range<usize>, version: u32) {
        for batch in batches(numbers) {
            self.send_quiet(&set_requests(batch, version));
        }
    }

    #[track_caller]
    pub(crate) fn delete(&mut self, numbers: Range<usize>) {
        for batch in batches(numbers) {
            let request = |number| format!("delete {} noreply\r\n", key(number));
            self.send_quiet(&batch.map(request).collect::<String>());
        }
    }

    #[track_caller]
    pub(crate) fn read(&mut self, numbers: Range<usize>, version: u32) -> Reads {
        let mut reads = Reads::default();
        for batch in batches(numbers) {
            let request = |number| format!("mg {} v\r\n", key(number));
            let requests: String = batch.clone().map(request).collect();
            let mut replies = self.exchange(&requests).into_iter();
            for number in batch {
                let header = replies.next().expect("a reply");
                if header == "EN" {
                    reads.misses += 1;
                    continue;
                }
                assert!(header.starts_with("VA "), "{header}");
                if replies.next() == Some(value(number, version)) {
                    reads.hits += 1;
                } else {
                    reads.stale += 1;
                }
            }
        }
        reads
    }
}

/// A thread that reads sessions in turn until it is finished or dropped.
pub(crate) struct Reader {
    must_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<(Reads, Application)>>,
}

impl Reader {
    pub(crate) fn start(address: SocketAddr, numbers: Range<usize>, version: u32) -> Self {
        const PAUSE: Duration = Duration::from_millis(20);
        let must_stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&must_stop);
        let thread = std::thread::spawn(move || {
            let mut application = Application::new(address);
            let mut reads = Reads::default();
            for batch in batches(numbers).cycle() {
                reads += application.read(batch, version);
                if is_stopped.load(Ordering::Relaxed) {
                    break;
                }
                std::thread::sleep(PAUSE);
            }
            (reads, application)
        });
        Self {
            must_stop,
            thread: Some(thread),
        }
    }

    #[track_caller]
    pub(crate) fn finish(mut self) -> Reads {
        self.must_stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("a thread");
        let (reads, application) = thread.join().expect("a reader");
        println!(
            "continuous reader: {reads:?}, {} broken connections, longest wait {:.2?}",
            application.failure_count, application.longest_wait
        );
        reads
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.must_stop.store(true, Ordering::Relaxed);
    }
}
