//! Detects clients that send keys to the wrong node, because they have an outdated node list, use another hashing
//! scheme than the other clients, or know only one node.
//!
//! A node sees only the requests that reach it, so it asks of each sampled read which hashing schemes would have sent
//! the key here. Matching no scheme is harmless by itself: the scheme may be unknown, or the application may have keys
//! of its own. A host is reported only if other hosts read keys with the same prefix and provably follow a scheme that
//! this host contradicts. Start reading at [`RoutingWindow::misrouting_clients`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering};

use ahash::RandomState;
use crossbeam_channel::{Receiver, Sender};

use super::node_list::Node;
use super::placement::{Client, Placement};

/// How many reads the workers may submit between two calls of [`ReadSamples::take`].
const SAMPLE_BUDGET: u32 = 128;

/// Bounds of the window of samples that show which scheme the clients follow.
const WINDOW_S: u32 = 300;
const WINDOW_COUNT_MAX: usize = 8192;

/// A host is judged only by its latest reads, so that its correct past does not hide a change.
const RECENT_S: u32 = 60;

/// Distinct keys needed to identify a scheme. With two nodes, they match by chance with a probability of 2^-30.
const REFERENCE_COUNT_MIN: u32 = 30;

/// The share of those keys that may contradict the scheme.
const OUTLIER_PERCENT_MAX: u32 = 2;

/// A host needs this many recent keys to serve as the only reference. An idle one says nothing about a failover.
const ACTIVE_COUNT_MIN: u32 = 4;

/// Thresholds for reporting a host. Health checks read a few fixed keys from every node.
const MISROUTED_COUNT_MIN: u32 = 6;
const MISROUTED_PERCENT_MIN: u32 = 5;

/// The highest accepted probability that a host differs from the others by chance.
const CHANCE_MAX: f64 = 1e-5;

/// Keys without a prefix count as one key space only if the host shares this many of them with other hosts.
const SHARED_COUNT_MIN: u32 = 2;

const SCHEME_COUNT: usize = Client::ALL.len();

/// A read that a worker has sampled.
#[derive(Debug)]
pub struct SampledRead {
    pub host: String,
    pub key: Box<[u8]>,
    pub uptime_s: u32,
}

/// Carries sampled reads from the workers to the thread that evaluates them. It accepts none until that thread asks.
#[derive(Debug)]
pub struct ReadSamples {
    budget: AtomicU32,
    sender: Sender<SampledRead>,
    receiver: Receiver<SampledRead>,
}

impl Default for ReadSamples {
    fn default() -> Self {
        let (sender, receiver) = crossbeam_channel::bounded(SAMPLE_BUDGET as usize);
        Self {
            budget: AtomicU32::new(0),
            sender,
            receiver,
        }
    }
}

impl ReadSamples {
    /// Submits a read if the budget allows it. Never blocks, and writes no shared memory once the budget is spent.
    /// Returns true if there was budget left.
    pub fn offer(&self, read: impl FnOnce() -> SampledRead) -> bool {
        let spend = |left: u32| left.checked_sub(1);
        let spent = self
            .budget
            .try_update(Ordering::Relaxed, Ordering::Relaxed, spend);
        if spent.is_ok() {
            let _ = self.sender.try_send(read());
        }
        spent.is_ok()
    }

    /// Returns the submitted reads, and renews the budget.
    pub fn take(&self) -> Vec<SampledRead> {
        let reads = self.receiver.try_iter().collect();
        self.budget.store(SAMPLE_BUDGET, Ordering::Relaxed);
        reads
    }
}

/// A host that reads keys from this node which the other hosts keep on another one.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MisroutingClient {
    pub host: String,
    /// The number of such keys in the sample, and their share of the host's keys with the same prefix.
    pub(crate) keys: u32,
    pub percent: u32,
    /// The hashing scheme of the other hosts.
    pub scheme: Client,
    /// The node on which all those keys belong, if this node has other peers too. The host may be unable to reach it.
    pub failover_from: Option<Node>,
}

/// A sampled read, reduced to hashes.
struct Observation {
    host: String,
    /// `None` for a key without a prefix.
    prefix: Option<u64>,
    key: u64,
    /// For each scheme of [`Client::ALL`], the index of the key's node if that is not this one.
    foreign_owners: [Option<u16>; SCHEME_COUNT],
    uptime_s: u32,
}

/// The recent sampled reads of one node, for one node list.
pub struct RoutingWindow {
    nodes: Vec<Node>,
    placements: Vec<Placement>,
    own_index: usize,
    delimiter: u8,
    hasher: RandomState,
    observations: VecDeque<Observation>,
}

impl RoutingWindow {
    /// `unhashed` has the key prefixes that clients leave out of the hash, and `delimiter` ends a key's prefix.
    pub fn new(nodes: &[Node], own_index: usize, unhashed: &[Vec<u8>], delimiter: u8) -> Self {
        let placement = |client: &Client| Placement::new(*client, nodes, unhashed);
        Self {
            nodes: nodes.to_vec(),
            placements: Client::ALL.iter().map(placement).collect(),
            own_index,
            delimiter,
            hasher: RandomState::new(),
            observations: VecDeque::new(),
        }
    }

    pub fn add(&mut self, read: SampledRead) {
        if self.observations.len() == WINDOW_COUNT_MAX {
            self.observations.pop_front();
        }
        let foreign_owner = |scheme: usize| {
            let owner = self.placements[scheme].owner(&read.key);
            u16::try_from(owner.filter(|owner| *owner != self.own_index)?).ok()
        };
        let prefix = prefix_of(&read.key, self.delimiter);
        let observation = Observation {
            prefix: prefix.map(|prefix| self.hasher.hash_one(prefix)),
            key: self.hasher.hash_one(&read.key),
            foreign_owners: std::array::from_fn(foreign_owner),
            uptime_s: read.uptime_s,
            host: read.host,
        };
        self.observations.push_back(observation);
    }

    pub fn clear(&mut self) {
        self.observations.clear();
    }

    /// Returns each host once, starting with the one that misroutes the most keys.
    pub fn misrouting_clients(&mut self, now_s: u32) -> Vec<MisroutingClient> {
        self.observations
            .retain(|seen| now_s.saturating_sub(seen.uptime_s) < WINDOW_S);
        let mut spaces: BTreeMap<Option<u64>, KeySpace<'_>> = BTreeMap::new();
        for seen in &self.observations {
            let readers = spaces
                .entry(seen.prefix)
                .or_default()
                .entry(seen.key)
                .or_default();
            readers.insert(&seen.host, seen);
        }
        let mut found = Vec::new();
        for (prefix, keys) in &spaces {
            let shared_min = if prefix.is_some() {
                0
            } else {
                SHARED_COUNT_MIN
            };
            found.extend(compare_hosts(keys, &self.nodes, shared_min, now_s));
        }
        found.sort_by_key(|client| (client.host.clone(), Reverse(client.keys)));
        found.dedup_by(|one, other| one.host == other.host);
        found.sort_by_key(|client| Reverse(client.keys));
        found
    }
}

/// The part of a key up to the first delimiter that follows a letter. This skips leading version numbers such as
/// Django's `:1:`, which unrelated applications have in common.
fn prefix_of(key: &[u8], delimiter: u8) -> Option<&[u8]> {
    let start = key.iter().position(u8::is_ascii_alphabetic)?;
    let size = key[start..].iter().position(|byte| *byte == delimiter)?;
    Some(&key[..start + size])
}

/// The keys with one prefix, each with the latest read by each host.
type KeySpace<'a> = BTreeMap<u64, BTreeMap<&'a str, &'a Observation>>;

/// A number of distinct keys, and how many of them each scheme maps to another node.
#[derive(Clone, Copy, Default)]
struct Tally {
    keys: u32,
    foreign: [u32; SCHEME_COUNT],
}

impl Tally {
    fn add(&mut self, seen: &Observation) {
        self.keys += 1;
        for (foreign, owner) in self.foreign.iter_mut().zip(seen.foreign_owners) {
            *foreign += u32::from(owner.is_some());
        }
    }

    fn without(&self, part: &Self) -> Self {
        Self {
            keys: self.keys - part.keys,
            foreign: std::array::from_fn(|scheme| self.foreign[scheme] - part.foreign[scheme]),
        }
    }

    /// The schemes that these keys evidently follow.
    fn schemes(&self) -> impl Iterator<Item = usize> {
        (0..SCHEME_COUNT).filter(|scheme| {
            self.keys >= REFERENCE_COUNT_MIN
                && self.foreign[*scheme] * 100 <= self.keys * OUTLIER_PERCENT_MAX
        })
    }
}

#[derive(Default)]
struct HostKeys {
    all: Tally,
    recent: Tally,
    /// The keys that no other host has read.
    exclusive: Tally,
}

fn compare_hosts(
    keys: &KeySpace<'_>,
    nodes: &[Node],
    shared_min: u32,
    now_s: u32,
) -> Vec<MisroutingClient> {
    let mut total = Tally::default();
    let mut hosts: BTreeMap<&str, HostKeys> = BTreeMap::new();
    for readers in keys.values() {
        for (index, (host, seen)) in readers.iter().enumerate() {
            if index == 0 {
                total.add(seen);
            }
            let host = hosts.entry(host).or_default();
            host.all.add(seen);
            if now_s.saturating_sub(seen.uptime_s) < RECENT_S {
                host.recent.add(seen);
            }
            if readers.len() == 1 {
                host.exclusive.add(seen);
            }
        }
    }
    // If several hosts misroute, the remaining keys follow no scheme. The best single host is the reference then.
    let consistent = hosts
        .values()
        .filter(|host| host.recent.keys >= ACTIVE_COUNT_MIN && host.all.schemes().next().is_some());
    let best = consistent.map(|host| host.all).max_by_key(|all| all.keys);
    let judge = |(name, host): (&&str, &HostKeys)| {
        if host.all.keys - host.exclusive.keys < shared_min {
            return None;
        }
        let others = total.without(&host.exclusive);
        let scheme = contradicted_scheme(&host.recent, &others)
            .or_else(|| contradicted_scheme(&host.recent, &best?))?;
        let reads = keys.values().filter_map(|readers| readers.get(name));
        let recent = reads.filter(|seen| now_s.saturating_sub(seen.uptime_s) < RECENT_S);
        let mut owners = recent.filter_map(|seen| seen.foreign_owners[scheme]);
        let first = owners.next()?;
        let is_failover = nodes.len() > 2 && owners.all(|owner| owner == first);
        let keys = host.recent.foreign[scheme];
        Some(MisroutingClient {
            host: (*name).to_owned(),
            keys,
            percent: keys * 100 / host.recent.keys,
            scheme: Client::ALL[scheme],
            failover_from: is_failover.then(|| nodes[usize::from(first)].clone()),
        })
    };
    hosts.iter().filter_map(judge).collect()
}

/// Returns the scheme that `reference` follows, if `suspect` contradicts it beyond doubt.
fn contradicted_scheme(suspect: &Tally, reference: &Tally) -> Option<usize> {
    // Similar schemes can be indistinguishable in the reference. Assume the one that fits the suspect best.
    let scheme = reference
        .schemes()
        .min_by_key(|scheme| suspect.foreign[*scheme])?;
    let foreign = suspect.foreign[scheme];
    if foreign < MISROUTED_COUNT_MIN || foreign * 100 < suspect.keys * MISROUTED_PERCENT_MIN {
        return None;
    }
    // All hosts may share an unknown scheme that resembles this one. Their foreign keys would then be spread evenly, so
    // bound the probability that this many of them fall to the suspect.
    let share = f64::from(suspect.keys) / f64::from(suspect.keys + reference.keys);
    let outliers = reference.foreign[scheme];
    let ways = (1..=outliers).map(|count| (f64::from(foreign + count) / f64::from(count)).ln());
    let log_chance = ways.sum::<f64>() + f64::from(foreign) * share.ln();
    (log_chance < CHANCE_MAX.ln()).then_some(scheme)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Maps a key to the index of a node.
    type Route = Box<dyn Fn(&[u8]) -> usize>;

    fn nodes(count: usize) -> Vec<Node> {
        let node = |number| format!("cache-{number}|192.0.2.{number}|11211").parse();
        (1..=count).map(|number| node(number).unwrap()).collect()
    }

    fn route(client: Client, node_count: usize) -> Route {
        let placement = Placement::new(client, &nodes(node_count), &[]);
        Box::new(move |key| placement.owner(key).unwrap())
    }

    /// The first of three nodes.
    struct Simulation {
        window: RoutingWindow,
        now_s: u32,
        random: u64,
    }

    impl Simulation {
        fn new() -> Self {
            Self {
                window: RoutingWindow::new(&nodes(3), 0, &[], b':'),
                now_s: 0,
                random: 1,
            }
        }

        /// Samples two reads a second from each host, over all nodes. Returns the reported hosts.
        fn run(&mut self, seconds: u32, hosts: &[(&str, Route)]) -> Vec<String> {
            for _ in 0..seconds {
                self.now_s += 1;
                for (index, (prefix, route)) in
                    hosts.iter().enumerate().cycle().take(2 * hosts.len())
                {
                    self.random = self
                        .random
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1);
                    let key = format!("{prefix}{}", (self.random >> 33) % 3000).into_bytes();
                    if route(&key) == 0 {
                        self.window.add(SampledRead {
                            host: format!("host{index}"),
                            key: key.into(),
                            uptime_s: self.now_s,
                        });
                    }
                }
            }
            let found = self.window.misrouting_clients(self.now_s);
            let mut names: Vec<_> = found.into_iter().map(|client| client.host).collect();
            names.sort();
            names
        }
    }

    fn dalli_hosts(prefix: &str) -> Vec<(&str, Route)> {
        (0..4).map(|_| (prefix, route(Client::Dalli, 3))).collect()
    }

    #[test]
    fn a_misrouting_host_is_reported_within_a_minute_and_only_while_it_lasts() {
        for prefix in ["user:", "user"] {
            let shorter_list = route(Client::Dalli, 2);
            let other_scheme = route(Client::Gomemcache, 3);
            let single_node = route(Client::Dalli, 1);
            for wrong in [shorter_list, other_scheme, single_node] {
                let mut simulation = Simulation::new();
                let mut hosts = dalli_hosts(prefix);
                assert_eq!(simulation.run(400, &hosts), [""; 0]);
                hosts[2].1 = wrong;
                assert_eq!(simulation.run(50, &hosts), ["host2"]);
                assert_eq!(simulation.run(60, &dalli_hosts(prefix)), [""; 0]);
            }
        }
    }

    #[test]
    fn a_host_that_avoids_one_node_is_told_from_one_that_hashes_differently() {
        for (wrong, avoided) in [
            (route(Client::Pymemcache, 2), nodes(3).pop()),
            (route(Client::Gomemcache, 3), None),
        ] {
            let mut hosts: Vec<_> = (0..4)
                .map(|_| ("user:", route(Client::Pymemcache, 3)))
                .collect();
            hosts[2].1 = wrong;
            let mut simulation = Simulation::new();
            assert_eq!(simulation.run(300, &hosts), ["host2"]);
            let found = simulation.window.misrouting_clients(simulation.now_s);
            assert_eq!(found[0].failover_from, avoided);
        }
    }

    #[test]
    fn several_misrouting_hosts_are_all_reported() {
        let mut hosts = dalli_hosts("user:");
        hosts[0].1 = route(Client::Dalli, 1);
        hosts[1].1 = route(Client::Gomemcache, 3);
        assert_eq!(Simulation::new().run(300, &hosts), ["host0", "host1"]);
    }

    #[test]
    fn applications_with_their_own_keys_may_hash_as_they_like() {
        for (prefix, other) in [("user:", "job:"), ("user", "job"), (":1:user:", ":1:job:")] {
            let mut hosts = dalli_hosts(prefix);
            hosts[0] = (other, route(Client::Gomemcache, 1));
            assert_eq!(Simulation::new().run(300, &hosts), [""; 0]);
        }
    }

    #[test]
    fn a_scheme_or_failover_that_all_hosts_share_is_not_reported() {
        // One in this many keys moves to the first node, from a slightly different hash ring to a node failure.
        for one_in in [1, 2, 10, 40] {
            let similar = || -> (&str, Route) {
                let dalli = route(Client::Dalli, 3);
                let is_moved = move |key: &[u8]| crc32fast::hash(key).is_multiple_of(one_in);
                (
                    "user:",
                    Box::new(move |key| if is_moved(key) { 0 } else { dalli(key) }),
                )
            };
            let hosts: Vec<_> = (0..4).map(|_| similar()).collect();
            let mut simulation = Simulation::new();
            simulation.run(300, &dalli_hosts("user:"));
            for _ in 0..40 {
                assert_eq!(simulation.run(10, &hosts), [""; 0], "{one_in}");
            }
        }
    }

    #[test]
    fn workers_submit_reads_only_within_the_budget() {
        let samples = ReadSamples::default();
        let submit = || {
            for _ in 0..1000 {
                samples.offer(|| SampledRead {
                    host: String::new(),
                    key: Box::default(),
                    uptime_s: 0,
                });
            }
            samples.take().len()
        };
        assert_eq!([submit(), submit()], [0, SAMPLE_BUDGET as usize]);
    }
}
