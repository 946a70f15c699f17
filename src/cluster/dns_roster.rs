//! Decides which nodes exist when a name server may answer with only a sample of the records.
//!
//! Consul returns three random addresses over UDP, and Route 53 (AWS Cloud Map) eight over any transport. Neither marks
//! its answer as truncated. A list that followed each answer would move keys back and forth, and expose stale values.
//!
//! * Within one lookup, [`collect_hosts`] repeats the query and merges the answers. That completes the samples, unless
//!   a cache repeats one of them.
//! * Across lookups, the [`Roster`] drops a node only after several have lacked it. If nodes take turns in being
//!   absent, the lookups are samples themselves, and it waits until chance no longer explains the absence.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::dns::DnsHost;
use super::node_list::{Node, NodeList};

/// Number of answers that must agree before they count as complete, and of lookups that must lack a node.
const CONFIRMATION_COUNT: u32 = 3;

/// Maximum number of queries for the samples of one lookup.
const SAMPLE_COUNT_MAX: u32 = 200;

/// Accepted probability that the samples of one lookup miss a node, which then merely counts as absent once.
const OVERLOOK_CHANCE: f64 = 1e-4;

/// Accepted probability that samples miss a node for so long that it is dropped.
const DROP_CHANCE: f64 = 1e-9;

/// Samples do not stay the same for this many independent lookups. The limit keeps a node that has returned during a
/// scale-down from delaying the removal of all others for long.
const REPEAT_COUNT_MAX: u32 = 10;

/// A longer TTL counts as this many seconds, so that complete answers drop a node within five minutes.
const TTL_MAX_S: u32 = 150;

/// The TTL of samples from the system resolver, which reports none, in seconds. It is the default of Amazon ECS.
const SAMPLE_TTL_S: u32 = 60;

/// How long an absent node is remembered after it was dropped, to recognize samples by its return.
const MEMORY_TIME: Duration = Duration::from_hours(1);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Transport {
    /// UDP, or TCP after a truncated answer.
    Any,
    Tcp,
}

/// Whether the probability that `count` samples of `size` among `total` nodes all miss one node is below `chance`.
fn is_beyond_chance(count: u32, size: usize, total: usize, chance: f64) -> bool {
    (1.0 - size as f64 / total as f64).powf(count.into()) < chance
}

/// Completes the `first` answer to a query. `ask` repeats the query, and returns `None` if that fails.
pub fn collect_hosts(
    first: Vec<DnsHost>,
    mut ask: impl FnMut(Transport) -> Option<Vec<DnsHost>>,
) -> Vec<DnsHost> {
    let mut hosts = BTreeSet::from_iter(first);
    let mut size = hosts.len();
    for _ in 1..CONFIRMATION_COUNT {
        let Some(answer) = ask(Transport::Any) else {
            break;
        };
        size = size.min(answer.len());
        hosts.extend(answer);
    }
    if hosts.len() == size {
        return Vec::from_iter(hosts);
    }
    // An answer that lacks a known host is another sample, or comes from a server for which the name means something
    // else than for the system resolver.
    if let Some(answer) = ask(Transport::Tcp)
        && hosts.iter().all(|host| answer.contains(host))
    {
        return answer;
    }
    let mut fruitless_count = 0;
    for _ in 0..SAMPLE_COUNT_MAX {
        let known_count = hosts.len();
        if is_beyond_chance(fruitless_count, size, known_count + 1, OVERLOOK_CHANCE) {
            break;
        }
        let Some(answer) = ask(Transport::Any) else {
            break;
        };
        hosts.extend(answer);
        fruitless_count = if hosts.len() == known_count {
            fruitless_count + 1
        } else {
            0
        };
    }
    Vec::from_iter(hosts)
}

#[derive(Debug)]
struct Entry {
    node: Node,
    is_listed: bool,
    /// Number of independent lookups in a row that have lacked the node.
    absent_count: u32,
    seen_at: Duration,
}

/// The nodes that lookups have found.
#[derive(Debug, Default)]
pub struct Roster {
    entries: BTreeMap<DnsHost, Entry>,
    /// An absent node has returned while a listed one was absent, and no lookup has found all nodes since.
    is_sampled: bool,
    /// Number of independent lookups in a row that have found the same nodes as the one before.
    repeat_count: u32,
    /// Until this time, a cache may repeat the last independent lookup.
    cached_until: Duration,
}

impl Roster {
    /// Continues with the list that the cluster has served before this process started, unless the first lookup shares
    /// no node with it, as after a restart of all nodes with new addresses.
    pub fn new(served: Option<&NodeList>, found: &[Node]) -> Self {
        let served = served.filter(|list| found.iter().any(|node| list.entry_of(node).is_some()));
        let mut roster = Self::default();
        roster.update(served.map_or(&[], NodeList::nodes), None, Duration::ZERO);
        roster
    }

    /// Number of listed nodes that the last lookup lacked.
    pub fn absent_count(&self) -> usize {
        let entries = self.entries.values();
        entries
            .filter(|it| it.is_listed && it.absent_count > 0)
            .count()
    }

    /// Takes the nodes that a lookup has found, and returns those to list.
    pub fn update(&mut self, found: &[Node], ttl_s: Option<u32>, now: Duration) -> Vec<Node> {
        self.record(found, ttl_s, now);
        let total = found.len() + self.absent_count();
        let mut has_dropped = false;
        for entry in self.entries.values_mut().filter(|it| it.is_listed) {
            let count = entry.absent_count;
            if count >= CONFIRMATION_COUNT
                && (!self.is_sampled || is_beyond_chance(count, found.len(), total, DROP_CHANCE))
            {
                entry.is_listed = false;
                has_dropped = true;
            }
        }
        // A new node waits for the verdict on an absent one, so that a replacement changes the list only once.
        if self.is_sampled || has_dropped || self.absent_count() == 0 {
            for entry in self.entries.values_mut() {
                entry.is_listed |= entry.absent_count == 0;
            }
        }
        self.entries
            .retain(|_, it| it.is_listed || now < it.seen_at + MEMORY_TIME);
        let listed = self.entries.values().filter(|it| it.is_listed);
        listed.map(|it| it.node.clone()).collect()
    }

    fn record(&mut self, found: &[Node], ttl_s: Option<u32>, now: Duration) {
        let found: BTreeMap<_, _> = found.iter().map(|node| (DnsHost::of(node), node)).collect();
        let previous = self.entries.iter().filter(|(_, it)| it.absent_count == 0);
        let is_repeat = previous.map(|(host, _)| host).eq(found.keys());
        let is_independent = !is_repeat || now >= self.cached_until;
        self.repeat_count = if is_repeat {
            self.repeat_count + u32::from(is_independent)
        } else {
            0
        };
        let mut has_returned = false;
        for (host, entry) in &mut self.entries {
            if found.contains_key(host) {
                has_returned |= entry.absent_count > 0;
            } else if is_independent {
                entry.absent_count += 1;
            }
        }
        for (host, node) in found {
            let entry = Entry {
                node: node.clone(),
                is_listed: self.entries.get(&host).is_some_and(|it| it.is_listed),
                absent_count: 0,
                seen_at: now,
            };
            self.entries.insert(host, entry);
        }
        self.is_sampled = (self.is_sampled || has_returned)
            && self.absent_count() > 0
            && self.repeat_count < REPEAT_COUNT_MAX;
        if is_independent {
            let ttl_s = ttl_s.unwrap_or(if self.is_sampled { SAMPLE_TTL_S } else { 0 });
            self.cached_until = now + Duration::from_secs(ttl_s.min(TTL_MAX_S).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use larder_test_support::random::SeededRandom;

    use super::*;

    const INTERVAL_S: u32 = 30;

    fn nodes(numbers: impl IntoIterator<Item = u32>) -> Vec<Node> {
        let node = |number| Node::new(&format!("n{number:03}"), None, 1).unwrap();
        numbers.into_iter().map(node).collect()
    }

    /// A name server behind a cache, and a daemon that looks up its records at the default interval.
    struct Simulation {
        random: SeededRandom,
        records: Vec<Node>,
        /// The most records in an answer over UDP, and over TCP.
        limits: [usize; 2],
        ttl_s: u32,
        is_ttl_known: bool,
        cached: (Vec<DnsHost>, u32),
        now_s: u32,
        roster: Roster,
    }

    impl Simulation {
        fn new(seed: u64, count: u32, limits: [usize; 2], ttl_s: u32) -> Self {
            Self {
                random: SeededRandom::from_seed(seed),
                records: nodes(0..count),
                limits,
                ttl_s,
                is_ttl_known: seed.is_multiple_of(2),
                cached: (Vec::new(), 0),
                now_s: 0,
                roster: Roster::default(),
            }
        }

        fn ask(&mut self, transport: Transport) -> Vec<DnsHost> {
            if self.now_s >= self.cached.1 {
                let mut hosts: Vec<_> = self.records.iter().map(DnsHost::of).collect();
                hosts.sort_by_cached_key(|_| self.random.below(1 << 30));
                hosts.truncate(self.limits[usize::from(transport == Transport::Tcp)]);
                self.cached = (hosts, self.now_s + self.ttl_s);
            }
            self.cached.0.clone()
        }

        fn look_up(&mut self) -> Vec<Node> {
            self.now_s += INTERVAL_S;
            let hosts = collect_hosts(self.ask(Transport::Any), |transport| {
                Some(self.ask(transport))
            });
            let found: Vec<_> = hosts.iter().map(|host| host.node(None).unwrap()).collect();
            let ttl_s = self.is_ttl_known.then(|| self.cached.1 - self.now_s);
            self.roster
                .update(&found, ttl_s, Duration::from_secs(self.now_s.into()))
        }

        /// Changes the records, and returns the seconds until the list has followed. No other node may leave it.
        fn change(&mut self, numbers: Range<u32>) -> u32 {
            let old = std::mem::replace(&mut self.records, nodes(numbers));
            for count in 1..1000 {
                let listed = self.look_up();
                assert!(
                    old.iter()
                        .all(|it| listed.contains(it) || !self.records.contains(it))
                );
                if listed == self.records {
                    return count * INTERVAL_S;
                }
            }
            panic!("the list has not followed");
        }
    }

    #[test]
    fn samples_never_drop_a_live_node_and_a_removed_one_leaves_in_time() {
        for (server, count, limits, ttl_s, removal_max_s) in [
            ("complete", 5, [999; 2], 0, 90),
            ("Kubernetes", 5, [999; 2], 30, 90),
            ("Consul", 5, [3, 999], 0, 600),
            ("Consul, large", 40, [3, 999], 0, 90),
            ("Consul without TCP", 12, [3; 2], 0, 120),
            ("Route 53", 9, [8; 2], 0, 600),
            ("Route 53", 12, [8; 2], 0, 120),
            ("Route 53, cached", 9, [8; 2], 60, 720),
            ("Route 53, cached", 12, [8; 2], 10, 720),
            ("Route 53, cached", 12, [8; 2], 60, 1200),
            ("Route 53, cached", 24, [8; 2], 60, 3300),
        ] {
            for seed in 0..20 {
                let case = format!("{server}, {count} nodes, TTL {ttl_s}, seed {seed}");
                let mut simulation = Simulation::new(seed, count, limits, ttl_s);
                for _ in 0..100 {
                    simulation.look_up();
                }
                for _ in 0..500 {
                    assert_eq!(simulation.look_up(), simulation.records, "{case}");
                }
                let removal_s = simulation.change(1..count);
                assert!(removal_s <= removal_max_s, "{case}: {removal_s} s");
            }
        }
    }

    /// The lists after each of these lookups. A digit is a node.
    fn lists(served: &str, lookups: &str, ttl_s: u32) -> String {
        let parse = |digits: &str| nodes(digits.chars().map(|it| it.to_digit(10).unwrap()));
        let served = NodeList::new(2, parse(served)).unwrap();
        let mut roster = None;
        let lists = (0..)
            .zip(lookups.split(' ').map(parse))
            .map(|(count, found)| {
                let roster = roster.get_or_insert_with(|| Roster::new(Some(&served), &found));
                let now = Duration::from_secs(count * u64::from(INTERVAL_S));
                let listed = roster.update(&found, Some(ttl_s), now);
                listed
                    .iter()
                    .map(|node| &node.name()[3..])
                    .collect::<String>()
            });
        lists.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn complete_answers_are_followed() {
        for (case, lookups, expected) in [
            ("addition", "1234", "1234"),
            ("replacement", "124 124 124", "123 123 124"),
            ("scaling down", "12 1 1 1", "123 123 12 1"),
            (
                "rolling restart",
                "12 13 23 123 12 12 12",
                "123 123 123 123 123 123 12",
            ),
            (
                "rolling restart with new addresses",
                "124 145 456 456 456",
                "123 123 12456 1456 456",
            ),
            ("restart of all with new addresses", "456", "456"),
        ] {
            assert_eq!(lists("123", lookups, 5), expected, "{case}");
        }
    }

    #[test]
    fn a_node_that_returns_during_a_scale_down_delays_it_by_ten_lookups() {
        let lookups = format!("1 {}", ["12"; 11].join(" "));
        assert!(lists("0123456789", &lookups, 5).ends_with("0123456789 12"));
    }

    #[test]
    fn a_cached_answer_counts_once() {
        assert_eq!(lists("12", "1 1 1 1 1", 60), "12 12 12 12 1");
        assert!(lists("12", &["1"; 11].join(" "), 86_400).ends_with("12 1"));
    }
}
