//! An application that reads and writes through clients which learn of a new node list late. It is the only writer, so
//! it can count misses and stale values exactly.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use std::sync::Arc;

use larder::cluster::placement::{Client as Rules, Placement};
use larder::cluster::{Node, NodeList};

use crate::support::Client;
use crate::support::random::SeededRandom;
use crate::support::scale::everyday_or;

const CLIENT_COUNT: u32 = 10;

/// Time between two reads of the node list by a client.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Longest time for which a client may use a node list: the `--refresh` of the tests.
const LIST_AGE_MAX: Duration = Duration::from_secs(2);

/// How far a read may be behind a write through the other list.
const LAG_MAX: Duration = Duration::from_millis(100);

/// The reply to a write while no node can accept it.
pub(super) const KEY_IS_MOVING: &str = "SERVER_ERROR the key is moving to another node, try again";

/// Pause between two steps: a cache is rarely the busiest part.
fn pause() {
    thread::sleep(Duration::from_millis(everyday_or(40, 10)));
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadCounts {
    pub(super) reads: usize,
    pub(super) misses: usize,
    /// Stale values, and wrong results of increments.
    pub(super) old: usize,
    /// Reads that were less than [`LAG_MAX`] behind. They count neither as misses nor as stale.
    pub(super) lagging: usize,
    /// Refused writes.
    pub(super) errors: usize,
}

impl ReadCounts {
    pub(super) const fn is_faultless(self) -> bool {
        self.misses + self.old + self.errors == 0
    }
}

pub(super) struct Application {
    rules: Rules,
    /// Last version written of each key; `None` after a deletion.
    written: Vec<Option<u64>>,
    /// The versions that each key has lately had, each with the time at which the next write was acknowledged.
    replaced: Vec<Vec<(Option<u64>, Instant)>>,
    last_version: u64,
    /// Nodes that each client knows, and when it asks again.
    clients: Vec<(Arc<[Node]>, Instant)>,
    /// The client of the next step.
    next_client: usize,
    placements: HashMap<Arc<[Node]>, Placement>,
    connections: HashMap<SocketAddr, Client>,
    random: SeededRandom,
    pub(super) counts: ReadCounts,
}

impl Application {
    /// Stores all keys.
    pub(super) fn new(rules: Rules, server: SocketAddr, key_count: usize) -> Self {
        let nodes = served(&mut Client::tcp(server));
        let now = Instant::now();
        let client = |number| {
            (
                Arc::clone(&nodes),
                now + REFRESH_INTERVAL * number / CLIENT_COUNT,
            )
        };
        let mut application = Self {
            rules,
            written: vec![None; key_count],
            replaced: vec![Vec::new(); key_count],
            last_version: 0,
            clients: (0..CLIENT_COUNT).map(client).collect(),
            next_client: 0,
            placements: HashMap::new(),
            connections: HashMap::new(),
            random: SeededRandom::from_seed(7),
            counts: ReadCounts::default(),
        };
        application.rewrite();
        application
    }

    /// Stores all keys with new versions.
    pub(super) fn rewrite(&mut self) {
        let nodes = Arc::clone(&self.clients[0].0);
        for begin in (0..self.written.len()).step_by(200) {
            let keys: Vec<usize> = (begin..self.written.len().min(begin + 200)).collect();
            self.write(&nodes, &keys, true);
        }
    }

    /// Runs until the handle is stopped.
    pub(super) fn start(self) -> RunningApplication {
        self.repeat(|application| {
            application.step();
            pause();
        })
    }

    /// Stores all keys again and again until the handle is stopped.
    pub(super) fn start_writing(self) -> RunningApplication {
        self.repeat(|application| {
            let keys: Vec<usize> = (0..application.written.len()).collect();
            application.as_client(0, |application, nodes| {
                application.write(nodes, &keys, true);
                keys
            });
            pause();
        })
    }

    /// Every second client keeps its node list until it is restarted, so that even a few steps show old lists.
    pub(super) fn keep_some_lists(&mut self) {
        for (_, next) in self.clients.iter_mut().step_by(2) {
            *next += Duration::from_secs(3600);
        }
    }

    fn repeat(mut self, mut step: impl FnMut(&mut Self) + Send + 'static) -> RunningApplication {
        let stopped = Arc::new(AtomicBool::new(false));
        let until = Arc::clone(&stopped);
        self.counts = ReadCounts::default();
        let thread = thread::spawn(move || {
            while !until.load(Ordering::Relaxed) {
                step(&mut self);
            }
            self
        });
        RunningApplication { thread, stopped }
    }

    /// One client reads 100 keys, stores what is missing, and changes some.
    fn step(&mut self) {
        let index = self.next_client;
        self.next_client = (index + 1) % self.clients.len();
        self.as_client(index, Self::read_and_change);
    }

    /// Returns the keys that it has written.
    fn read_and_change(&mut self, nodes: &Arc<[Node]>) -> Vec<usize> {
        let keys: Vec<usize> = (0..100)
            .map(|_| self.random.below(self.written.len()))
            .collect();
        let missing = self.read(nodes, &keys);
        self.write(nodes, &missing, true);
        let mut changed: Vec<usize> = (0..15)
            .map(|_| self.random.below(self.written.len()))
            .collect();
        changed.sort_unstable();
        changed.dedup();
        let (stored, others) = changed.split_at(changed.len() / 3);
        let (counted, deleted) = others.split_at(others.len() / 2);
        self.write(nodes, stored, true);
        self.increment(nodes, counted);
        self.write(nodes, deleted, false);
        [missing, changed].concat()
    }

    /// Runs requests with the node list of a client. `requests` returns the keys that it has written.
    ///
    /// A stall can make the client use an outdated list for longer than `--refresh` allows, and nothing is guaranteed
    /// for such requests. Their reads are not counted, and their keys are written again with the current list.
    fn as_client(
        &mut self,
        client: usize,
        requests: impl FnOnce(&mut Self, &Arc<[Node]>) -> Vec<usize>,
    ) {
        if self.clients[client].1 <= Instant::now() {
            self.refresh(client);
        }
        let (used, refresh_due) = self.clients[client].clone();
        let counts = self.counts;
        let written = requests(self, &used);
        if Instant::now() + REFRESH_INTERVAL < refresh_due + LIST_AGE_MAX {
            return;
        }
        self.refresh(client);
        let current = Arc::clone(&self.clients[client].0);
        if current != used {
            self.counts = counts;
            self.write(&current, &written, true);
        }
    }

    fn refresh(&mut self, client: usize) {
        let address = address(&self.clients[client].0[0]);
        let asked = Instant::now();
        let nodes = served(self.connection(address));
        self.clients[client] = (nodes, asked + REFRESH_INTERVAL);
    }

    fn connection(&mut self, address: SocketAddr) -> &mut Client {
        self.connections
            .entry(address)
            .or_insert_with(|| Client::tcp(address))
    }

    fn groups(&mut self, nodes: &Arc<[Node]>, keys: &[usize]) -> BTreeMap<SocketAddr, Vec<usize>> {
        let rules = self.rules;
        let placement = self.placements.entry(Arc::clone(nodes));
        let placement = placement.or_insert_with(|| Placement::new(rules, nodes, &[]));
        let mut groups: BTreeMap<SocketAddr, Vec<usize>> = BTreeMap::new();
        for &key in keys {
            let owner = placement.owner(name(key).as_bytes()).expect("a node");
            groups.entry(address(&nodes[owner])).or_default().push(key);
        }
        groups
    }

    /// Reads keys and counts the results. Returns the missing ones.
    fn read(&mut self, nodes: &Arc<[Node]>, keys: &[usize]) -> Vec<usize> {
        let mut missing = Vec::new();
        for (address, keys) in self.groups(nodes, keys) {
            let names: Vec<String> = keys.iter().map(|key| name(*key)).collect();
            let client = self.connection(address);
            let asked = Instant::now();
            client.send(format!("get {}\r\n", names.join(" ")));
            let mut found = HashMap::new();
            loop {
                let line = client.line();
                let mut words = line.split(' ');
                match (words.next(), words.next()) {
                    (Some("VALUE"), Some(key)) => {
                        let version: u64 = client.line().trim_end().parse().expect("a version");
                        found.insert(key.to_owned(), version);
                    }
                    _ => break assert_eq!(line, "END"),
                }
            }
            self.counts.reads += keys.len();
            for (key, name) in keys.into_iter().zip(names) {
                let version = found.get(&name).copied();
                let is_recent =
                    |(old, until): &(_, Instant)| *old == version && asked < *until + LAG_MAX;
                match version {
                    _ if version == self.written[key] => {}
                    _ if self.replaced[key].iter().any(is_recent) => self.counts.lagging += 1,
                    Some(_) => self.counts.old += 1,
                    None => self.counts.misses += 1,
                }
                if version.is_none() {
                    missing.push(key);
                }
            }
        }
        missing.sort_unstable();
        missing.dedup();
        missing
    }

    /// Records a write that has just been acknowledged.
    fn note_write(&mut self, key: usize, version: Option<u64>) {
        let now = Instant::now();
        let before = std::mem::replace(&mut self.written[key], version);
        self.replaced[key].retain(|(_, until)| now < *until + LAG_MAX);
        self.replaced[key].push((before, now));
    }

    /// Stores a new version of each key, or deletes it.
    fn write(&mut self, nodes: &Arc<[Node]>, keys: &[usize], stores: bool) {
        for (address, keys) in self.groups(nodes, keys) {
            self.last_version += 1;
            let version = stores.then_some(self.last_version);
            let request = |key: &usize| match version.map(|it| it.to_string()) {
                Some(value) => format!("set {} 0 0 {}\r\n{value}\r\n", name(*key), value.len()),
                None => format!("delete {}\r\n", name(*key)),
            };
            self.connection(address)
                .send(keys.iter().map(request).collect::<String>());
            for key in keys {
                match self.connection(address).line().as_str() {
                    "STORED" | "DELETED" | "NOT_FOUND" => self.note_write(key, version),
                    KEY_IS_MOVING => self.counts.errors += 1,
                    line => panic!("{line}"),
                }
            }
        }
    }

    /// Raises each key to a new version by `incr`, and stores what is missing. Unlike a read, this must never lag.
    fn increment(&mut self, nodes: &Arc<[Node]>, keys: &[usize]) {
        let mut missing = Vec::new();
        for (address, keys) in self.groups(nodes, keys) {
            self.last_version += 1;
            let version = self.last_version;
            let request = |key: &usize| {
                let step = version - self.written[*key].unwrap_or(0);
                format!("incr {} {step}\r\n", name(*key))
            };
            let requests: String = keys.iter().map(request).collect();
            self.connection(address).send(requests);
            self.counts.reads += keys.len();
            for key in keys {
                match self.connection(address).line().as_str() {
                    "NOT_FOUND" => {
                        self.counts.misses += usize::from(self.written[key].is_some());
                        missing.push(key);
                    }
                    KEY_IS_MOVING => self.counts.errors += 1,
                    line => {
                        self.counts.old += usize::from(line.trim_end() != version.to_string());
                        self.note_write(key, Some(version));
                    }
                }
            }
        }
        self.write(nodes, &missing, true);
    }

    /// Reads all keys once, with the current list. No read may lag.
    pub(super) fn sweep(&mut self) -> ReadCounts {
        for client in 0..self.clients.len() {
            self.refresh(client);
        }
        self.counts = ReadCounts::default();
        self.replaced.iter_mut().for_each(Vec::clear);
        let nodes = Arc::clone(&self.clients[0].0);
        for begin in (0..self.written.len()).step_by(200) {
            let keys: Vec<usize> = (begin..self.written.len().min(begin + 200)).collect();
            self.read(&nodes, &keys);
        }
        self.counts
    }
}

pub(super) struct RunningApplication {
    thread: JoinHandle<Application>,
    stopped: Arc<AtomicBool>,
}

impl RunningApplication {
    pub(super) fn stop(self) -> Application {
        self.stopped.store(true, Ordering::Relaxed);
        self.thread.join().expect("an application without errors")
    }
}

fn name(key: usize) -> String {
    format!("user:{key}")
}

fn address(node: &Node) -> SocketAddr {
    SocketAddr::new(node.ip().expect("an address"), node.port())
}

/// The nodes that a server lists.
fn served(client: &mut Client) -> Arc<[Node]> {
    client.send("config get cluster\r\n");
    let head = client.line();
    let size = head.rsplit(' ').next().and_then(|size| size.parse().ok());
    let list = client.take(size.expect("a size"));
    client.expect("\r\nEND\r\n");
    NodeList::parse(&list).expect("a node list").nodes().into()
}
