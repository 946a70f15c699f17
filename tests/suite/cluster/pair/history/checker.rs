//! A client that sends each request to the pair and to a plain node, and demands the same reply.
//!
//! The pair promises less than a plain node in five ways, and the checker makes no other allowance:
//!
//! * Replication is asynchronous. After a burst of requests, a key rests for as long as a `current` peer may lag.
//! * A write may be lost if its connection breaks, or if the primary fails right after it. The key is then in doubt,
//!   and its next request overwrites it.
//! * The write in doubt may still reach the primary, where it conflicts with the overwrite. Until the episode ends,
//!   the key may therefore miss, but it must never have a stale value.
//! * A node that has not recovered a key yet accepts a delete, but cannot tell whether the item exists. Clients reach
//!   such a node if it is a standby that has started alone, or a primary on a new host.
//! * A primary that has started without its standby lacks the writes that the standby took last. Those keys rest until
//!   both nodes are back.

use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::pages::{AGING_TIME, Pages};
use super::request::{Protocol, Request, TTL_STEP, Verb, binary_serving_pid, is_miss, key_name};
use crate::cluster::pair::application::{Application, exchange_lines, serving_pid};
use crate::cluster::pair::haproxy::Endpoint;
use crate::cluster::pair::{Pair, Role};
use crate::support::process::wait_until;
use crate::support::random::SeededRandom;
use crate::support::{Client, Server};

/// The other keys are idle sessions, which are written once.
const ACTIVE_KEYS: Range<usize> = 0..400;
const ALL_KEYS: Range<usize> = 0..600;

/// The replication lag up to which a peer is `current`.
const REST: Duration = Duration::from_secs(2);

/// How long a pooled connection may stay away from the primary of a healthy pair.
const RETURN_TIME: Duration = Duration::from_secs(10);

const BURSTS_PER_ROUND: usize = 4;

/// A batch with `noreply` ends with this many keys. The other sets before them keep a node busy.
const BATCH_KEY_COUNT: usize = 12;
const BATCH_FILLER_COUNT: usize = 3000;

const ROUND_INTERVAL: Duration = Duration::from_millis(60);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Certainty {
    Certain,
    InDoubt,
    MayConflict,
}

struct Key {
    certainty: Certainty,
    written_at: Option<Instant>,
    /// The latest write, for failure messages.
    last_write: String,
}

impl Key {
    fn has_rested(&self) -> bool {
        self.written_at.is_none_or(|time| time.elapsed() > REST)
    }
}

/// What has happened in an episode.
#[derive(Default)]
pub(super) struct Report {
    pub(super) wrong: Vec<String>,
    compared_count: usize,
    broken_count: usize,
    /// Keys that were in doubt, and then missed although they had been set.
    conflict_count: usize,
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} wrong, {} requests, {} broken connections, {} conflicts",
            self.wrong.len(),
            self.compared_count,
            self.broken_count,
            self.conflict_count
        )
    }
}

/// One connection to each side. A burst uses a single one to the pair, which keeps its requests in order.
struct Connections {
    protocol: Protocol,
    pair: Client,
    oracle: Client,
}

/// An application process on one host.
struct Worker {
    endpoint: Endpoint,
    /// A pooled connection is kept until it breaks.
    is_pooled: bool,
    connections: Option<Connections>,
}

/// The state of all keys at the time of a snapshot.
pub(super) struct Checkpoint(Vec<(Option<Item>, Certainty)>);

pub(super) struct Checker {
    oracle: Server,
    workers: Vec<Worker>,
    /// The index of the worker that sends the current round.
    worker: usize,
    /// Present if the cache is kept full.
    pages: Option<Pages>,
    pub(super) may_delete_blindly: bool,
    /// Keys that were last written in this period get no requests.
    pub(super) avoided_writes: Option<Range<Instant>>,
    keys: Vec<Key>,
    random: SeededRandom,
    serial: u64,
    report: Report,
    episode_start: Instant,
}

impl Checker {
    /// Starts the plain node, and sets all keys.
    pub(super) fn start(pair: &Pair, seed: u64, pages: Option<Pages>) -> Self {
        let new_worker = |endpoint: &Endpoint, is_pooled| Worker {
            endpoint: endpoint.clone(),
            is_pooled,
            connections: None,
        };
        let mut workers = Vec::new();
        for haproxy in pair.haproxies() {
            workers.push(new_worker(&haproxy.endpoint, false));
            if pair.haproxies().len() > 1 {
                workers.push(new_worker(&haproxy.endpoint, true));
            }
        }
        let new_key = |_| Key {
            certainty: Certainty::InDoubt,
            written_at: None,
            last_write: String::new(),
        };
        let mut checker = Self {
            oracle: Server::start(&["-m16", "-t1"]),
            workers,
            worker: 0,
            pages,
            may_delete_blindly: false,
            avoided_writes: None,
            keys: ALL_KEYS.map(new_key).collect(),
            random: SeededRandom::from_seed(!seed),
            serial: 0,
            report: Report::default(),
            episode_start: Instant::now(),
        };
        checker.fill_cache(pair);
        checker.set_keys_in_doubt();
        checker.start_episode();
        checker
    }

    /// Sends requests until `is_done`. Returns false after the timeout.
    pub(super) fn run_until(&mut self, mut is_done: impl FnMut() -> bool) -> bool {
        wait_until(|| {
            if is_done() {
                return true;
            }
            self.run_round();
            std::thread::sleep(ROUND_INTERVAL);
            false
        })
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let begun = Instant::now();
        self.run_until(|| begun.elapsed() >= duration);
    }

    /// Sends writes that may be lost, because the primary fails next. All earlier writes must survive.
    pub(super) fn enter_loss_window(&mut self, pair: &Pair) {
        pair.await_current();
        let begun = Instant::now();
        self.run_round();
        for key in &mut self.keys {
            if key.written_at.is_some_and(|time| time >= begun) {
                key.certainty = Certainty::InDoubt;
            }
        }
    }

    /// Both nodes have lost their memory, so the plain node does too.
    pub(super) fn expect_empty_cache(&mut self) {
        self.oracle.connect().ask("flush_all\r\n", "OK\r\n");
        if let Some(pages) = &mut self.pages {
            pages.forget();
        }
    }

    /// Fills a cache that should be full but is not, which may evict any key.
    fn fill_cache(&mut self, pair: &Pair) {
        if let Some(pages) = &mut self.pages
            && pages.is_empty()
        {
            pages.fill(pair);
            for key in &mut self.keys {
                key.certainty = Certainty::InDoubt;
            }
        }
    }

    /// An archive has no access times, so a load gives the whole cache the same idle time, and a resync passes on
    /// nothing finer. On a new standby, the retention rule therefore covers only the sessions that were used later.
    pub(super) fn use_sessions_after_load(&self, pair: &Pair) {
        std::thread::sleep(AGING_TIME);
        read_all(|requests| pair.exchange(Role::Primary, requests));
    }

    fn expected_items(&self) -> Vec<Option<Item>> {
        read_all(|requests| Application::new(self.oracle.address()).exchange(requests))
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        let certainties = self.keys.iter().map(|key| key.certainty);
        Checkpoint(self.expected_items().into_iter().zip(certainties).collect())
    }

    /// The pair returns to a snapshot, so the plain node does too.
    pub(super) fn roll_back(&mut self, checkpoint: Checkpoint) {
        let mut requests = String::new();
        for (number, (item, certainty)) in checkpoint.0.into_iter().enumerate() {
            self.keys[number].certainty = certainty;
            let key = key_name(number);
            requests += &match item {
                Some(Item {
                    value,
                    flags,
                    ttl_steps,
                }) => {
                    let ttl = ttl_steps * i64::from(TTL_STEP);
                    format!("ms {key} {} F{flags} T{ttl} q\r\n{value}\r\n", value.len())
                }
                None => format!("delete {key} noreply\r\n"),
            };
        }
        Application::new(self.oracle.address()).send_quiet(&requests);
    }

    /// Demands that all open connections get to the primary. Clients on different nodes would share no locks.
    pub(super) fn expect_clients_on_primary(&mut self, pair: &Pair) {
        let primary = pair.server(Role::Primary).pid();
        let deadline = Instant::now() + RETURN_TIME;
        let is_elsewhere = |worker: &mut Worker| {
            let Some(connections) = &mut worker.connections else {
                return false;
            };
            if connections.protocol == Protocol::Binary {
                // A connection cannot change its protocol.
                return binary_serving_pid(&mut connections.pair).is_some_and(|pid| pid != primary);
            }
            serving_pid(&mut connections.pair).is_some_and(|pid| pid != primary)
        };
        while self.workers.iter_mut().any(is_elsewhere) {
            if Instant::now() > deadline {
                let failure = "a pooled connection has not returned to the primary";
                self.report.wrong.push(failure.to_owned());
                return;
            }
            self.run_for(5 * ROUND_INTERVAL);
        }
    }

    pub(super) fn close_connections(&mut self) {
        for worker in &mut self.workers {
            worker.connections = None;
        }
    }

    fn run_round(&mut self) {
        self.worker = self.random.below(self.workers.len());
        let worker = &mut self.workers[self.worker];
        // Some connections are as short as a page view, and others outlive a failover.
        if !worker.is_pooled && self.random.below(8) == 0 {
            worker.connections = None;
        }
        if let Some(pages) = &mut self.pages
            && self.random.below(6) == 0
        {
            pages.trickle(&worker.endpoint);
        }
        if self.pages.is_some() && self.random.below(8) == 0 {
            self.send_batch();
        }
        for _ in 0..BURSTS_PER_ROUND {
            let Some(key) = self.choose_key() else { return };
            for _ in 0..=self.random.below(3) {
                let verbs = match self.keys[key].certainty {
                    Certainty::Certain => Verb::ALL,
                    Certainty::InDoubt => Verb::OVERWRITING,
                    Certainty::MayConflict => &[Verb::Get],
                };
                let verb = verbs[self.random.below(verbs.len())];
                if !self.check(verb, key) {
                    return;
                }
            }
        }
    }

    /// Sets some keys with `noreply`. They are in doubt unless the request after them gets its reply.
    fn send_batch(&mut self) {
        self.serial += 1;
        let value = self.serial.to_string();
        let mut numbers = Vec::new();
        let mut requests = String::new();
        for _ in 0..BATCH_KEY_COUNT {
            let number = self.random.below(ACTIVE_KEYS.end);
            let key = &self.keys[number];
            if key.certainty == Certainty::Certain && key.has_rested() && !self.is_avoided(number) {
                numbers.push(number);
                let (name, size) = (key_name(number), value.len());
                requests += &format!("set {name} 0 0 {size} noreply\r\n{value}\r\n");
            }
        }
        let filler = "set filler 0 0 1 noreply\r\nx\r\n".repeat(BATCH_FILLER_COUNT);
        let mut client = (self.workers[self.worker].endpoint.connect()).expect("HAProxy");
        let is_executed = exchange_lines(&mut client, &(filler + &requests)).is_some();
        if is_executed {
            Application::new(self.oracle.address()).send_quiet(&requests);
        } else {
            self.report.broken_count += 1;
        }
        let time = self.episode_start.elapsed();
        for number in numbers {
            let key = &mut self.keys[number];
            key.written_at = Some(Instant::now());
            key.last_write = format!("batch {value} of worker {} at {time:.2?}", self.worker);
            if !is_executed {
                key.certainty = Certainty::InDoubt;
            }
        }
    }

    /// Prefers a key in doubt, so that its overwrite can meet the earlier write.
    fn choose_key(&mut self) -> Option<usize> {
        let rested: Vec<_> = ACTIVE_KEYS
            .filter(|&key| self.keys[key].has_rested() && !self.is_avoided(key))
            .collect();
        let is_in_doubt = |key: &&usize| self.keys[**key].certainty == Certainty::InDoubt;
        let any = rested.get(self.random.below(rested.len().max(1)));
        rested.iter().find(is_in_doubt).or(any).copied()
    }

    fn is_avoided(&self, key: usize) -> bool {
        match (&self.avoided_writes, self.keys[key].written_at) {
            (Some(period), Some(time)) => period.contains(&time),
            _ => false,
        }
    }

    fn connect(&mut self) -> Connections {
        Connections {
            protocol: Protocol::ALL[self.random.below(Protocol::ALL.len())],
            pair: self.workers[self.worker]
                .endpoint
                .connect()
                .expect("HAProxy"),
            oracle: self.oracle.connect(),
        }
    }

    /// Sends one request. Returns false if there is no reply, or a wrong one.
    fn check(&mut self, verb: Verb, number: usize) -> bool {
        self.serial += 1;
        let request = Request::new(verb, number, self.serial, &mut self.random);
        let connections = self.workers[self.worker].connections.take();
        let mut connections = connections.unwrap_or_else(|| self.connect());
        let protocol = connections.protocol;
        let reply = request.send(protocol, &mut connections.pair);
        let description = format!(
            "{protocol:?} {request:?} of worker {} at {:.2?}",
            self.worker,
            self.episode_start.elapsed()
        );

        let key = &mut self.keys[number];
        let previous_write = key.last_write.clone();
        if verb != Verb::Get {
            key.written_at = Some(Instant::now());
            key.last_write.clone_from(&description);
        }
        let Some(reply) = reply else {
            self.report.broken_count += 1;
            if verb != Verb::Get {
                key.certainty = Certainty::InDoubt;
            }
            return false;
        };
        let expected = request.send(protocol, &mut connections.oracle);
        let expected = expected.expect("a reply of the plain node");
        self.workers[self.worker].connections = Some(connections);
        self.report.compared_count += 1;

        let has_deleted = verb == Verb::Delete && !reply.contains("ERROR");
        let is_right = match key.certainty {
            Certainty::Certain => reply == expected || (has_deleted && self.may_delete_blindly),
            Certainty::MayConflict => reply == expected || is_miss(&reply),
            Certainty::InDoubt => {
                key.certainty = Certainty::MayConflict;
                // A delete may or may not find an item.
                reply == expected || has_deleted
            }
        };
        if !is_right {
            key.certainty = Certainty::InDoubt;
            self.report.wrong.push(format!(
                "{description}: `{reply:.60}` instead of `{expected:.60}`, after {previous_write}"
            ));
        }
        is_right
    }

    /// Compares all keys with the plain node, through HAProxy and on both nodes of a healthy pair. Removes all doubt.
    pub(super) fn finish_episode(&mut self, pair: &Pair) -> Report {
        if let Some(pages) = &mut self.pages {
            self.report.wrong.extend(pages.write_and_check(pair));
        }
        pair.await_current();
        let expected = self.expected_items();
        let served = read_all(|requests| Application::new(pair.endpoint()).exchange(requests));
        let [primary, standby] =
            Role::BOTH.map(|role| read_all(|requests| pair.exchange(role, requests)));
        for (number, key) in self.keys.iter_mut().enumerate() {
            let expected = &expected[number];
            let found = [&served[number], &primary[number], &standby[number]];
            let is_right = match key.certainty {
                Certainty::Certain => found == [expected; 3],
                Certainty::MayConflict => found == [expected; 3] || found == [&None; 3],
                Certainty::InDoubt => found == [found[0]; 3],
            };
            if !is_right {
                self.report.wrong.push(format!(
                    "{} at the end: {found:?} instead of {expected:?}, {:?} after {}",
                    key_name(number),
                    key.certainty,
                    key.last_write
                ));
            } else if key.certainty == Certainty::MayConflict && found[0] != expected {
                self.report.conflict_count += 1;
            }
            // An idle session is missing only if both nodes have lost their memory.
            let is_lost = !ACTIVE_KEYS.contains(&number) && expected.is_none();
            if found != [expected; 3] || is_lost {
                key.certainty = Certainty::InDoubt;
            }
        }
        self.fill_cache(pair);
        self.set_keys_in_doubt();
        pair.await_current();
        self.start_episode()
    }

    fn set_keys_in_doubt(&mut self) {
        for key in ALL_KEYS {
            if self.keys[key].certainty == Certainty::InDoubt {
                assert!(
                    wait_until(|| self.check(Verb::Set, key)),
                    "{:?}",
                    self.report.wrong.last()
                );
            }
        }
    }

    /// Returns the report of the previous episode.
    fn start_episode(&mut self) -> Report {
        for key in &mut self.keys {
            key.certainty = Certainty::Certain;
        }
        self.episode_start = Instant::now();
        std::mem::take(&mut self.report)
    }
}

#[derive(Eq, PartialEq)]
struct Item {
    value: String,
    flags: String,
    /// The TTL that the item was given, in multiples of [`TTL_STEP`].
    ttl_steps: i64,
}

impl fmt::Debug for Item {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:.20} f{} t{}",
            self.value, self.flags, self.ttl_steps
        )
    }
}

fn read_all(exchange: impl FnOnce(&str) -> Vec<String>) -> Vec<Option<Item>> {
    let request = |key| format!("mg {} v f t\r\n", key_name(key));
    let mut lines = exchange(&ALL_KEYS.map(request).collect::<String>()).into_iter();
    let read_one = |_| {
        let header = lines.next().expect("a reply");
        let words: Vec<_> = header.split(' ').collect();
        let ["VA", _, flags, ttl] = words[..] else {
            assert_eq!(header, "EN");
            return None;
        };
        let ttl: i64 = ttl[1..].parse().expect("a TTL");
        let step = i64::from(TTL_STEP);
        Some(Item {
            value: lines.next().expect("a value"),
            flags: flags[1..].to_owned(),
            ttl_steps: (ttl + step / 2) / step,
        })
    };
    ALL_KEYS.map(read_one).collect()
}
