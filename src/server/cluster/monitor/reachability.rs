//! Tracks which nodes of the list are up, from the state of replication and from probes.
//!
//! The results are visible in `stats cluster`, so whoever controls the list could use the daemon as a port scanner.
//! [`ProbePolicy`] therefore limits the probes of a list that clients can store.
//!
//! If clients can store the list, only peers with a listed IP address and this node's own port are probed, unless the
//! node replicates. With `-o drop_privileges`, no peer is probed. A peer that is not probed has the state `unknown`.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use super::tcp_probe::{Probe, Responder, probe_all};
use crate::cluster::replication::{CopyState, CopyStatus};
use crate::cluster::{Node, NodeHealth, NodeState};
use crate::config::Config;
use crate::config::cluster::ClusterSource;
use crate::server::replication::is_timeout_message;
use crate::session::Shared;

/// Maximum number of nodes that are probed in one tick. They take turns, so a list of 300 nodes takes 20 seconds.
const BATCH_COUNT_MAX: usize = 4;

/// Addresses that are probed for a node without an IP address in the list, usually one for IPv4 and one for IPv6.
const ADDRESS_COUNT_MAX: usize = 2;

/// Minimum time between two probes of a node.
const PROBE_INTERVAL: Duration = Duration::from_millis(700);

/// Seconds between two probes of a peer's process: a minimum, and a time for each peer. The peer counts these probes as
/// connections, so all nodes together send it at most one in two seconds.
const PROCESS_INTERVAL_MIN_S: u32 = 5;
const PROCESS_INTERVAL_PER_PEER_S: u32 = 2;

/// How long the addresses of a name are cached.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);

/// A peer whose replication requests have timed out for this long is considered hung.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Which addresses may be probed.
#[derive(Clone, Copy, Debug)]
struct ProbePolicy {
    /// Set if clients can store the list. Only entries with an IP address and this port, the node's own, are probed
    /// then, and the cause of a failure is not disclosed. Replication connects to every listed node anyway.
    only_port: Option<u16>,
    /// A node that listens only on loopback has no peers on other hosts.
    is_loopback_only: bool,
}

impl ProbePolicy {
    /// `None` if nothing is probed: etcd reports which nodes run, and the seccomp filter blocks outgoing connections.
    fn of(config: &Config, own_port: u16) -> Option<Self> {
        let only_port = match config.cluster.source() {
            _ if config.drop_privileges => return None,
            ClusterSource::Etcd => return None,
            ClusterSource::None if !config.cluster.replicates() => Some(own_port),
            ClusterSource::None | ClusterSource::File | ClusterSource::Dns => None,
        };
        Some(Self {
            only_port,
            is_loopback_only: config.tcp_listen().iter().all(|listen| listen.is_local()),
        })
    }

    fn allows(self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        let is_link_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        let is_host = !is_link_local && !ip.is_multicast() && !ip.is_unspecified();
        is_host
            && (ip.is_loopback() || !self.is_loopback_only)
            && self.only_port.is_none_or(|port| port == address.port())
    }

    /// The addresses to probe, or `None` if the node's name does not resolve.
    fn addresses(self, node: &Node) -> Option<Vec<SocketAddr>> {
        let may_resolve =
            self.only_port.is_none() && (!self.is_loopback_only || node.name() == "localhost");
        let mut addresses = match node.ip().or_else(|| node.name().parse().ok()) {
            Some(ip) => vec![SocketAddr::new(ip, node.port())],
            None if may_resolve => (node.name(), node.port()).to_socket_addrs().ok()?.collect(),
            None => Vec::new(),
        };
        addresses.retain(|address| self.allows(*address));
        addresses.truncate(ADDRESS_COUNT_MAX);
        Some(addresses)
    }
}

#[derive(Default)]
struct Peer {
    /// `None` until a result is conclusive.
    outcome: Option<Probe>,
    since_unix_s: i64,
    probed_at: Option<Instant>,
    /// The uptime at the last probe of the process, or else at the first probe.
    process_probed_s: Option<u32>,
    addresses: Option<Vec<SocketAddr>>,
    resolved_at: Option<Instant>,
}

impl Peer {
    /// Chooses the next probe. Only its process can show that a hung peer has recovered.
    fn next_responder(&mut self, interval_s: u32, now_s: u32) -> Responder {
        let probed_s = self.process_probed_s.get_or_insert(now_s);
        let is_listening = self.outcome == Some(Probe::Listening);
        if is_listening && now_s.saturating_sub(*probed_s) >= interval_s
            || self.outcome == Some(Probe::Hung)
        {
            *probed_s = now_s;
            Responder::Process
        } else {
            Responder::Kernel
        }
    }

    fn health(&self) -> NodeHealth {
        match self.outcome {
            None => NodeHealth::Unknown,
            Some(Probe::Listening) => NodeHealth::Reachable,
            Some(_) => NodeHealth::Unreachable,
        }
    }
}

#[derive(Default)]
pub(super) struct Reachability {
    peers: HashMap<Node, Peer>,
    /// Whether any peer has ever been reachable. Until then, silence may be a firewall between the nodes, which is
    /// harmless to clients.
    has_reached_any: bool,
}

impl Reachability {
    /// Probes the nodes that are due, and publishes the state of all.
    pub(super) fn update(&mut self, shared: &Shared, nodes: &[Node]) {
        let Some(policy) =
            ProbePolicy::of(shared.settings.at_startup(), shared.endpoint.node().port())
        else {
            return;
        };
        // Without an entry of its own, a node on loopback is not part of this cluster, and the list describes other
        // programs on this host.
        let is_listed = nodes.iter().any(|node| shared.endpoint.is_this_node(node));
        let nodes = if policy.is_loopback_only && !is_listed {
            &[]
        } else {
            nodes
        };
        let mut previous = std::mem::take(&mut self.peers);
        for node in nodes
            .iter()
            .filter(|node| !shared.endpoint.is_this_node(node))
        {
            let peer = previous.remove(node).unwrap_or_default();
            self.peers.insert(node.clone(), peer);
        }
        let mut outcomes = Vec::new();
        let mut unknown = Vec::new();
        for node in self.due_nodes() {
            match known_from_replication(shared, &node) {
                Some(outcome) => outcomes.push((node, outcome)),
                None => unknown.push(node),
            }
        }
        outcomes.extend(self.probe(policy, unknown, shared.clock.now().uptime_s));
        let now_unix_s = shared.clock.now().unix_s;
        for (node, outcome) in outcomes {
            self.record(&node, outcome, now_unix_s);
        }
        self.publish(shared, policy, nodes);
    }

    /// The nodes that have waited longest for a probe.
    fn due_nodes(&self) -> Vec<Node> {
        let is_due = |peer: &Peer| {
            peer.probed_at
                .is_none_or(|at| at.elapsed() >= PROBE_INTERVAL)
        };
        let mut due: Vec<_> = self.peers.iter().filter(|(_, peer)| is_due(peer)).collect();
        due.sort_by_key(|(_, peer)| peer.probed_at);
        due.truncate(BATCH_COUNT_MAX);
        due.into_iter().map(|(node, _)| node.clone()).collect()
    }

    /// Returns the best outcome among the addresses of each node.
    fn probe(&mut self, policy: ProbePolicy, nodes: Vec<Node>, now_s: u32) -> Vec<(Node, Probe)> {
        let peer_count = u32::try_from(self.peers.len()).expect("the node list is bounded");
        let interval_s = PROCESS_INTERVAL_MIN_S.max(peer_count * PROCESS_INTERVAL_PER_PEER_S);
        let mut outcomes = Vec::new();
        let mut owners = Vec::new();
        let mut addresses = Vec::new();
        for node in nodes {
            let peer = self.peers.get_mut(&node).expect("a due node is a peer");
            if peer
                .resolved_at
                .is_none_or(|at| at.elapsed() >= LOOKUP_INTERVAL)
            {
                // If the name server fails, clients keep using the previous addresses too.
                peer.addresses = policy.addresses(&node).or(peer.addresses.take());
                peer.resolved_at = Some(Instant::now());
            }
            let responder = peer.next_responder(interval_s, now_s);
            for address in peer.addresses.iter().flatten() {
                owners.push(outcomes.len());
                addresses.push((*address, responder));
            }
            let outcome = peer
                .addresses
                .as_ref()
                .map_or(Probe::Unresolved, |_| Probe::NotSent);
            outcomes.push((node, outcome));
        }
        for (owner, outcome) in owners.into_iter().zip(probe_all(&addresses)) {
            outcomes[owner].1 = outcomes[owner].1.max(outcome);
        }
        outcomes
    }

    fn record(&mut self, node: &Node, outcome: Probe, now_unix_s: i64) {
        let peer = self.peers.get_mut(node).expect("a due node is a peer");
        peer.probed_at = Some(Instant::now());
        self.has_reached_any |= outcome == Probe::Listening;
        let is_conclusive = match outcome {
            Probe::NotSent => false,
            Probe::Unresolved | Probe::NoRoute | Probe::TimedOut | Probe::Unresponsive => {
                self.has_reached_any
            }
            Probe::Refused | Probe::Hung | Probe::Listening => true,
        };
        if !is_conclusive {
            return;
        }
        let before = peer.health();
        peer.outcome = Some(outcome);
        if peer.health() == before {
            return;
        }
        peer.since_unix_s = now_unix_s;
        let address = node.address();
        match (before, outcome.failure()) {
            (NodeHealth::Reachable, Some(error)) => {
                log::warn!("cluster: node unreachable  node={address} error={error}");
            }
            (NodeHealth::Unreachable, None) => {
                log::info!("cluster: node reachable  node={address}")
            }
            _ => {}
        }
    }

    fn publish(&self, shared: &Shared, policy: ProbePolicy, nodes: &[Node]) {
        let mut states = Vec::new();
        let mut errors = Vec::new();
        for node in nodes {
            let Some(peer) = self.peers.get(node) else {
                continue;
            };
            let reach = peer.health();
            let failure = peer.outcome.and_then(Probe::failure);
            if let (Some(failure), None) = (failure, policy.only_port) {
                errors.push((node.clone(), failure));
            }
            if reach != NodeHealth::Unknown {
                states.push(NodeState {
                    name: node.name().to_owned(),
                    port: node.port(),
                    admin_url: String::new(),
                    reach,
                    since_unix_s: peer.since_unix_s,
                    load: None,
                });
            }
        }
        shared.endpoint.set_probe_errors(errors);
        shared.endpoint.set_states(states);
    }
}

/// What replication knows about the node, if that makes a probe unnecessary.
fn known_from_replication(shared: &Shared, node: &Node) -> Option<Probe> {
    let replication = shared.replication()?;
    let status = replication
        .engine
        .peer_status(node, shared.clock.uptime())?;
    let errors = replication.errors.lock();
    let error = errors.iter().find(|(peer, _)| peer == node);
    outcome_of_replication(&status, error.map(|(_, error)| error.as_str()))
}

fn outcome_of_replication(status: &CopyStatus, error: Option<&str>) -> Option<Probe> {
    match status.state {
        CopyState::Current => Some(Probe::Listening),
        // Other errors, such as wrong credentials, do not mean that the node fails its clients.
        CopyState::Apart
            if status.behind >= SILENCE_MAX && error.is_some_and(is_timeout_message) =>
        {
            Some(Probe::Unresponsive)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(entry: &str) -> Node {
        entry.parse().unwrap()
    }

    /// Only evaluates the policy; nothing is sent or resolved.
    fn is_probed(config: &Config, entry: &str) -> bool {
        let policy = ProbePolicy::of(config, 11211);
        policy.is_some_and(|policy| !policy.addresses(&node(entry)).unwrap().is_empty())
    }

    fn listening_on(address: &str) -> Config {
        let words = ["larderd", "-l", address].map(std::ffi::OsString::from);
        match crate::config::parse::parse(words, &[]) {
            Ok(crate::config::parse::StartAction::Run(loaded)) => loaded.config,
            _ => panic!("invalid address: {address}"),
        }
    }

    #[test]
    fn a_list_from_a_client_is_probed_only_on_the_own_port() {
        let config = listening_on("192.0.2.1");
        assert!(is_probed(&config, "b|192.0.2.2|11211"));
        for entry in [
            "b|192.0.2.2|22",
            "b|127.0.0.1|5432",
            "b|fe80::1|11211",
            "b||11211",
        ] {
            assert!(!is_probed(&config, entry), "{entry}");
        }
    }

    #[test]
    fn a_list_from_the_operator_is_probed_where_this_node_can_have_peers() {
        for (address, has_remote_peers) in [("192.0.2.1", true), ("127.0.0.1", false)] {
            let mut config = listening_on(address);
            config.cluster.file = Some("nodes".into());
            assert!(is_probed(&config, "b|127.0.0.1|11212"));
            assert_eq!(is_probed(&config, "b|192.0.2.2|11212"), has_remote_peers);
            config.drop_privileges = true;
            assert!(!is_probed(&config, "b|127.0.0.1|11212"));
        }
    }

    fn with_peers(count: usize) -> (Reachability, Vec<Node>) {
        let nodes: Vec<_> = (0..count)
            .map(|number| node(&format!("n{number}||11211")))
            .collect();
        let reachability = Reachability {
            peers: nodes
                .iter()
                .map(|node| (node.clone(), Peer::default()))
                .collect(),
            has_reached_any: false,
        };
        (reachability, nodes)
    }

    #[test]
    fn silence_counts_only_after_some_peer_was_reachable() {
        let (mut reachability, nodes) = with_peers(2);
        for (index, outcome, health) in [
            (0, Probe::TimedOut, NodeHealth::Unknown),
            (1, Probe::Listening, NodeHealth::Reachable),
            (1, Probe::NotSent, NodeHealth::Reachable),
            (0, Probe::TimedOut, NodeHealth::Unreachable),
            (0, Probe::Listening, NodeHealth::Reachable),
        ] {
            reachability.record(&nodes[index], outcome, 1);
            assert_eq!(reachability.peers[&nodes[index]].health(), health);
        }
    }

    #[test]
    fn the_process_of_a_peer_is_probed_seldom_unless_it_hangs() {
        let mut peer = Peer::default();
        for (outcome, now_s, responder) in [
            (Probe::Listening, 1, Responder::Kernel),
            (Probe::Listening, 6, Responder::Process),
            (Probe::Listening, 10, Responder::Kernel),
            (Probe::Hung, 10, Responder::Process),
            (Probe::Refused, 20, Responder::Kernel),
        ] {
            peer.outcome = Some(outcome);
            assert_eq!(peer.next_responder(5, now_s), responder, "{now_s}");
        }
    }

    #[test]
    fn only_lasting_timeouts_of_replication_mean_that_a_node_hangs() {
        let timeout = Some("no answer in time");
        for (state, lag_s, error, outcome) in [
            (CopyState::Current, 0, None, Some(Probe::Listening)),
            (CopyState::Apart, 3, timeout, None),
            (CopyState::Apart, 30, timeout, Some(Probe::Unresponsive)),
            (CopyState::Apart, 30, Some("it requires TLS"), None),
            (CopyState::Filling, 30, None, None),
        ] {
            let status = CopyStatus {
                state,
                behind: Duration::from_secs(lag_s),
                waiting_count: 0,
            };
            assert_eq!(outcome_of_replication(&status, error), outcome);
        }
    }

    #[test]
    fn the_nodes_of_a_large_list_take_turns() {
        let (mut reachability, _) = with_peers(10 * BATCH_COUNT_MAX);
        for _ in 0..10 {
            let due = reachability.due_nodes();
            assert_eq!(due.len(), BATCH_COUNT_MAX);
            for node in due {
                reachability.record(&node, Probe::Listening, 1);
            }
        }
        assert!(
            reachability
                .peers
                .values()
                .all(|peer| peer.outcome.is_some())
        );
    }
}
