//! Node list from DNS, looked up at startup, periodically, and on SIGHUP. A lookup that fails or returns too few nodes
//! leaves the list unchanged. `crate::cluster::version` describes how daemons agree on the list's version, and
//! `crate::cluster::dns_roster` when they drop a node that the records lack.
//!
//! The names can come from a file (`--cluster-dns-names`), such as the pod names of a StatefulSet. A node then stays on
//! the list until its name is removed from the file, even while the name does not resolve. Otherwise clients would
//! remap the node's keys twice: when it disappears, and when it returns. A new name is listed only once it resolves.
//!
//! After each lookup, a node reads the lists of its peers to agree on the version. That does not work if they require
//! TLS or authentication, and the version then comes from the clock. SRV records and lookups with
//! `--cluster-dns-server` need fully qualified names. Other lookups apply the search list of `/etc/resolv.conf`, unless
//! the name ends with a dot.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::dns_client::{FoundHost, FoundHosts, LookupError, look_up};
use super::node_lists::request_lists;
use super::node_source::{CHECK_INTERVAL, NodeSource};
use super::served_list::ServedList;
use super::watched_file::WatchedFile;
use crate::cluster::dns::{DnsHost, DnsSubject, parse_names};
use crate::cluster::dns_roster::Roster;
use crate::cluster::version::{is_listed, last_address, newest_list, next_document};
use crate::cluster::{Node, NodeList};
use crate::config::Config;
use crate::config::cluster::ClusterConfig;
use crate::session::Shared;
use crate::start_error::StartError;
use crate::time::unix_us;

/// Retry delay after a lookup that failed or lacked addresses, unless the configured interval is shorter.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Retry delay while there is no list yet, a listed node has no address, or replication cannot reach a peer. It is
/// short because clients with auto-discovery send their keys to the wrong node in the meantime.
const FIRST_RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct DnsSource {
    subject: DnsSubject,
    /// The file that lists the names to look up (`--cluster-dns-names`).
    names: Option<WatchedFile>,
    config: ClusterConfig,
    /// Error of the last lookup, which is already logged.
    problem: Option<String>,
    next_lookup: Instant,
    /// `None` until the first successful lookup, and always with a file of names.
    roster: Option<Roster>,
}

impl DnsSource {
    /// Reads the file with the names, if there is one.
    pub(super) fn open(config: &Config, last: Option<&NodeList>) -> Result<Self, StartError> {
        let cluster = &config.cluster;
        let mut names = None;
        let subject = match &cluster.dns {
            Some(subject) => subject.clone(),
            None => {
                // Validation of the configuration guarantees that this is set.
                let path = cluster.dns_names.clone().unwrap_or_default();
                let file = names.insert(WatchedFile::new("--cluster-dns-names", path));
                DnsSubject::Hosts(match (file.read_first(|text, _| parse_names(text)), last) {
                    (Err(error), Some(last)) => {
                        log::error!("cluster: keeping the old names: {error}");
                        last.nodes().iter().map(DnsHost::of).collect()
                    }
                    (hosts, _) => hosts?,
                })
            }
        };
        Ok(Self {
            subject,
            names,
            config: cluster.clone(),
            problem: None,
            next_lookup: Instant::now(),
            roster: None,
        })
    }

    /// Time until the next lookup.
    fn pause(&self, last: Option<&NodeList>) -> Duration {
        let interval = Duration::from_secs(self.config.dns_interval_s.into());
        interval.min(match (&self.problem, last) {
            (None, _) => interval,
            (Some(_), Some(last)) if last.nodes().iter().all(|node| node.ip().is_some()) => {
                RETRY_INTERVAL
            }
            (Some(_), _) => FIRST_RETRY_INTERVAL,
        })
    }

    /// Looks up the nodes and returns their list, plus a warning if some hosts did not resolve. Fails if there are too
    /// few nodes.
    /// A host that does not resolve keeps its last known address. A host without any known address is listed only if
    /// the names come from `--cluster-dns-names`, and [`is_listed`] is true for it.
    fn look_up(
        &mut self,
        last: Option<&NodeList>,
        shared: &Shared,
    ) -> Result<(NodeList, Option<String>), String> {
        let own = shared.endpoint.node();
        let now = shared.clock.uptime();
        let FoundHosts {
            hosts: mut found,
            ttl_s,
        } = look_up(&self.subject, self.config.dns_server).map_err(|error| error.to_string())?;
        for (host, ip) in &mut found {
            // A host that is named by its IP address keeps that address.
            if host.name.parse::<IpAddr>().is_err() {
                *ip = ip.clone().map(|ip| public_address(ip, own));
            }
        }
        // This request has no TLS, so the other nodes would refuse it, or report this host as one that still lacks TLS.
        let others = if shared.settings.effective().tls.is_enabled() {
            Vec::new()
        } else {
            request_lists(addresses(&found, own))
        };
        let count = found.len();
        let mut nodes = Vec::new();
        let mut missing = Vec::new();
        for (host, ip) in found {
            let node = match host.node(None) {
                Ok(node) => node,
                Err(error) => {
                    missing.push(error.to_string());
                    continue;
                }
            };
            let ip = match ip {
                Ok(ip) => Some(ip),
                Err(error) => {
                    let old = last_address(&node, last, &others);
                    // Without a file of names, the list would lack a node that may well exist.
                    let is_failure = matches!(error, LookupError::Failure(_));
                    if is_failure && old.is_none() && self.names.is_none() {
                        return Err(error.to_string());
                    }
                    missing.push(format!("{}: {error}", host.name));
                    old
                }
            };
            match ip {
                Some(ip) => nodes.push(node.with_ip(ip)),
                None if self.names.is_some() && is_listed(&node, last, &others) => {
                    nodes.push(node);
                }
                // A new host that is not running yet.
                None => {}
            }
        }
        missing.sort();
        let problem = missing.first().map(|first| {
            let missing = missing.len();
            format!(
                "{missing} of {count} hosts have no address, listing those with a known one: {first}"
            )
        });
        if nodes.iter().all(|node| node.ip().is_none()) {
            let first = missing.into_iter().next();
            return Err(first.unwrap_or_else(|| "no nodes".to_owned()));
        }
        if nodes.len() < self.config.nodes_min {
            return Err(format!(
                "{} nodes, fewer than --cluster-min-nodes {}",
                nodes.len(),
                self.config.nodes_min
            ));
        }
        if self.names.is_none() {
            let roster = (self.roster)
                .get_or_insert_with(|| Roster::new(newest_list(last, &others), &nodes));
            let had_absent = roster.absent_count() > 0;
            nodes = roster.update(&nodes, ttl_s, now);
            if !had_absent && roster.absent_count() > 0 {
                log::info!(
                    "cluster: DNS omits listed nodes, keeping them until further lookups confirm that they are gone  omitted={}",
                    roster.absent_count()
                );
            }
        }
        let now_unix_s = unix_us() / 1_000_000;
        let node_list = next_document(nodes, last, &others, now_unix_s);
        Ok((node_list.map_err(|error| error.to_string())?, problem))
    }
}

impl NodeSource for DnsSource {
    fn poll(&mut self, list: &mut ServedList, shared: &Shared) -> Duration {
        let endpoint = &shared.endpoint;
        let names = self.names.as_mut();
        match names.and_then(|file| file.read_changed(|text, _| parse_names(text))) {
            None => {}
            Some(Ok(hosts)) => {
                self.subject = DnsSubject::Hosts(hosts);
                self.next_lookup = Instant::now();
            }
            Some(Err(error)) => log::error!("cluster: keeping the old names: {error}"),
        }
        if Instant::now() >= self.next_lookup {
            let problem = match self.look_up(list.last.as_ref(), shared) {
                Ok((new, problem)) => {
                    list.publish(new, endpoint);
                    problem
                }
                Err(error) => Some(format!("no new list: {}: {error}", self.subject)),
            };
            // Log an error only when it first occurs or changes.
            if problem != self.problem
                && let Some(problem) = &problem
            {
                log::warn!("cluster: {problem}; will retry");
            }
            self.problem = problem;
            self.next_lookup = Instant::now() + self.pause(list.last.as_ref());
        }
        let left = self.next_lookup.saturating_duration_since(Instant::now());
        left.min(CHECK_INTERVAL)
    }

    fn suspect_addresses(&mut self) {
        // If the records decide which nodes exist, an early lookup would drop a node that is only restarting.
        if matches!(self.subject, DnsSubject::Hosts(_)) {
            self.next_lookup = self.next_lookup.min(Instant::now() + FIRST_RETRY_INTERVAL);
        }
    }

    fn reload(&mut self) {
        self.names.as_mut().map(WatchedFile::forget);
        self.next_lookup = Instant::now();
    }
}

/// Replaces a loopback address with this node's own address. Debian's installer maps the host name to a loopback
/// address in `/etc/hosts`, which is useless to other hosts.
fn public_address(found: IpAddr, own: &Node) -> IpAddr {
    match own.ip() {
        Some(own) if found.is_loopback() && !own.is_loopback() => own,
        _ => found,
    }
}

/// Addresses of the nodes that were found, except this daemon.
fn addresses(found: &[FoundHost], own: &Node) -> Vec<SocketAddr> {
    let found = found.iter().filter_map(|(host, ip)| {
        let ip = ip.as_ref().ok()?;
        Some(SocketAddr::new(*ip, host.port))
    });
    let own = own.ip().map(|ip| SocketAddr::new(ip, own.port()));
    found.filter(|address| Some(*address) != own).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_names_itself_loopback_is_listed_with_its_own_address() {
        let [loopback, public, other] =
            ["127.0.1.1", "10.0.0.1", "10.0.0.2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let own = |ip| Node::new("cache-1", Some(ip), 1).unwrap();
        assert_eq!(public_address(loopback, &own(public)), public);
        assert_eq!(public_address(other, &own(public)), other);
        // If this node's own address is loopback too, the whole cluster runs on one host, so nothing is replaced.
        assert_eq!(
            public_address(loopback, &own("127.0.0.1".parse().unwrap())),
            loopback
        );
    }
}
