//! A client that sends each request to the pair and to a plain node, and demands the same reply.
//!
//! The pair promises less than a plain node in three ways, and the checker makes no other allowance:
//!
//! * Replication is asynchronous. After a burst of requests, a key rests for as long as a `current` peer may lag.
//! * A write may be lost if its connection breaks, or if the primary fails right after it. The key is then in doubt,
//!   and its next request overwrites it.
//! * The write in doubt may still reach the primary, where it conflicts with the overwrite. Until the episode ends,
//!   the key may therefore miss, but it must never have a stale value.

use std::fmt;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::request::{Protocol, Request, TTL_STEP, Verb, exchange_lines, is_miss, key_name};
use crate::cluster::pair::{Pair, Role};
use crate::support::process::wait_until;
use crate::support::random::SeededRandom;
use crate::support::{Client, Server};

/// The other keys are idle sessions, which are written once.
const ACTIVE_KEYS: Range<usize> = 0..400;
const ALL_KEYS: Range<usize> = 0..600;

/// The replication lag up to which a peer is `current`.
const REST: Duration = Duration::from_secs(2);

const BURSTS_PER_ROUND: usize = 4;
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

/// One connection to each side. A single one to the pair keeps the requests in order.
struct Connections {
    protocol: Protocol,
    pair: Client,
    oracle: Client,
}

pub(super) struct Checker {
    endpoint: SocketAddr,
    oracle: Server,
    connections: Option<Connections>,
    keys: Vec<Key>,
    random: SeededRandom,
    serial: u64,
    report: Report,
    episode_start: Instant,
}

impl Checker {
    /// Starts the plain node, and sets all keys.
    pub(super) fn start(endpoint: SocketAddr, seed: u64) -> Self {
        let new_key = |_| Key {
            certainty: Certainty::InDoubt,
            written_at: None,
            last_write: String::new(),
        };
        let mut checker = Self {
            endpoint,
            oracle: Server::start(&["-m16", "-t1"]),
            connections: None,
            keys: ALL_KEYS.map(new_key).collect(),
            random: SeededRandom::from_seed(!seed),
            serial: 0,
            report: Report::default(),
            episode_start: Instant::now(),
        };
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
    }

    fn run_round(&mut self) {
        // Some connections are as short as a page view, and others outlive a failover.
        if self.random.below(8) == 0 {
            self.connections = None;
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

    /// Prefers a key in doubt, so that its overwrite can meet the earlier write.
    fn choose_key(&mut self) -> Option<usize> {
        let rested: Vec<_> = ACTIVE_KEYS
            .filter(|&key| self.keys[key].has_rested())
            .collect();
        let is_in_doubt = |key: &&usize| self.keys[**key].certainty == Certainty::InDoubt;
        let any = rested.get(self.random.below(rested.len().max(1)));
        rested.iter().find(is_in_doubt).or(any).copied()
    }

    fn connect(&mut self) -> Connections {
        Connections {
            protocol: Protocol::ALL[self.random.below(Protocol::ALL.len())],
            pair: Client::tcp(self.endpoint),
            oracle: self.oracle.connect(),
        }
    }

    /// Sends one request. Returns false if there is no reply, or a wrong one.
    fn check(&mut self, verb: Verb, number: usize) -> bool {
        self.serial += 1;
        let request = Request::new(verb, number, self.serial, &mut self.random);
        let mut connections = self.connections.take().unwrap_or_else(|| self.connect());
        let protocol = connections.protocol;
        let reply = request.send(protocol, &mut connections.pair);
        let description = format!(
            "{protocol:?} {request:?} at {:.2?}",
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
        self.connections = Some(connections);
        self.report.compared_count += 1;

        let is_right = match key.certainty {
            Certainty::Certain => reply == expected,
            Certainty::MayConflict => reply == expected || is_miss(&reply),
            Certainty::InDoubt => {
                key.certainty = Certainty::MayConflict;
                // A delete may or may not find an item.
                reply == expected || (verb == Verb::Delete && !reply.contains("ERROR"))
            }
        };
        if !is_right {
            key.certainty = Certainty::InDoubt;
            self.report.wrong.push(format!(
                "{description}: {reply:?} instead of {expected:?}, after {previous_write}"
            ));
        }
        is_right
    }

    /// Compares all keys on both nodes of a healthy pair with the plain node, and removes all doubt.
    pub(super) fn finish_episode(&mut self, pair: &Pair) -> Report {
        pair.await_current();
        let expected = read_all(&mut self.oracle.connect());
        let [primary, standby] = Role::BOTH.map(|role| read_all(&mut pair.connect(role)));
        for (number, key) in self.keys.iter_mut().enumerate() {
            let expected = &expected[number];
            let found = [&primary[number], &standby[number]];
            let is_right = match key.certainty {
                Certainty::Certain => found == [expected; 2],
                Certainty::MayConflict => found == [expected; 2] || found == [&None; 2],
                Certainty::InDoubt => found[0] == found[1],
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
            if found != [expected; 2] || is_lost {
                key.certainty = Certainty::InDoubt;
            }
        }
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

#[derive(Debug, Eq, PartialEq)]
struct Item {
    value: String,
    flags: String,
    /// The TTL that the item was given, in multiples of [`TTL_STEP`].
    ttl_steps: i64,
}

fn read_all(client: &mut Client) -> Vec<Option<Item>> {
    let request = |key| format!("mg {} v f t\r\n", key_name(key));
    let lines = exchange_lines(client, &ALL_KEYS.map(request).collect::<String>());
    let mut lines = lines.expect("a running node").into_iter();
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
            flags: flags.to_owned(),
            ttl_steps: (ttl + step / 2) / step,
        })
    };
    ALL_KEYS.map(read_one).collect()
}
