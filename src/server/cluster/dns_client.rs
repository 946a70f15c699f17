//! DNS client: queries name servers for the nodes of a cluster, over UDP, or TCP after a partial reply.

use std::cell::Cell;
use std::collections::HashMap;
use std::fmt;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use dns_lookup::LookupErrorKind::{NoData, NoName};

use super::node_lists::random;
use crate::cluster::dns::{self, AnswerError, DnsAnswer, DnsHost, DnsSubject, RecordType};
use crate::cluster::dns_roster::{Transport, collect_hosts};

/// Timeout for one query to one server.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of queries sent to each server before the lookup fails.
const ATTEMPT_COUNT: usize = 3;

/// Deadline for repeating a query, and again for resolving all hosts. A query in progress still completes.
const HOSTS_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of concurrent lookups.
const THREAD_COUNT: usize = 16;

/// Maximum number of SRV targets that are resolved. An ElastiCache cluster has at most 300 nodes.
const HOST_COUNT_MAX: usize = 1000;

/// Buffer size for a UDP reply, in bytes. It is larger than the reply size that larderd advertises, because some
/// servers exceed that size.
const DATAGRAM_SIZE_MAX: usize = 4096;

const PORT: u16 = 53;

const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Why a lookup failed. The message omits the queried name. A failing name server thus produces the same message for
/// every name, and that message is logged only once.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum LookupError {
    /// The name does not exist or has no address.
    #[error("{0}")]
    Answer(String),
    /// A name server has failed.
    #[error("{0}")]
    Failure(String),
}

/// The name servers used for one lookup.
struct NameServers {
    addresses: Vec<SocketAddr>,
    /// Whether to try EDNS first. EDNS allows longer UDP replies, which matters because some servers omit addresses
    /// from a short reply. Other servers and some firewalls drop EDNS queries, so this flag is cleared when a retry
    /// without EDNS succeeds.
    have_edns: Cell<bool>,
}

impl NameServers {
    const fn new(addresses: Vec<SocketAddr>) -> Self {
        Self {
            addresses,
            have_edns: Cell::new(true),
        }
    }
}

/// A host and its address.
pub(super) type FoundHost = (DnsHost, Result<IpAddr, LookupError>);

/// The result of a lookup.
pub(super) struct FoundHosts {
    pub(super) hosts: Vec<FoundHost>,
    /// See [`DnsAnswer::ttl_s`].
    pub(super) ttl_s: Option<u32>,
}

/// Looks up the nodes, using `server` or else the system's resolver configuration. May block for many seconds.
pub(super) fn look_up(
    subject: &DnsSubject,
    server: Option<SocketAddr>,
) -> Result<FoundHosts, LookupError> {
    let mut servers = NameServers::new(server.into_iter().collect());
    let answer = match subject {
        DnsSubject::Addresses(host) => query_repeatedly(|transport| {
            let mut answer = match transport {
                Transport::Tcp => query_over_tcp(&servers, &host.name, RecordType::A)?,
                Transport::Any => address_records(&host.name, &servers)?,
            };
            for (host, ip) in dns::hosts_of(&answer.addresses, host.port) {
                answer.known.insert(host.name.clone(), vec![ip]);
                answer.hosts.push(host);
            }
            Ok(answer)
        })?,
        DnsSubject::Hosts(hosts) => DnsAnswer {
            hosts: hosts.clone(),
            ..DnsAnswer::default()
        },
        DnsSubject::Service { name } => {
            if servers.addresses.is_empty() {
                servers = NameServers::new(system_servers()?);
            }
            query_repeatedly(|transport| match transport {
                Transport::Tcp => query_over_tcp(&servers, name, RecordType::SRV),
                Transport::Any => query(&servers, name, RecordType::SRV),
            })?
        }
    };
    let count = answer.hosts.len().min(HOST_COUNT_MAX);
    Ok(FoundHosts {
        hosts: find_hosts(&answer.hosts[..count], &answer.known, &servers),
        ttl_s: answer.ttl_s,
    })
}

/// Merges the answers to a repeated query, because each may be only a sample. Only the first query must succeed.
fn query_repeatedly(
    ask: impl Fn(Transport) -> Result<DnsAnswer, LookupError>,
) -> Result<DnsAnswer, LookupError> {
    let mut merged = ask(Transport::Any)?;
    let until = Instant::now() + HOSTS_TIMEOUT;
    merged.hosts = collect_hosts(merged.hosts, |transport| {
        if Instant::now() >= until {
            return None;
        }
        let answer = ask(transport).ok()?;
        merged.known.extend(answer.known);
        Some(answer.hosts)
    });
    Ok(merged)
}

/// Resolves the hosts whose addresses are not already `known`. The lookups run in parallel, because a name server that
/// is down delays every one of them.
fn find_hosts(
    hosts: &[DnsHost],
    known: &HashMap<String, Vec<IpAddr>>,
    servers: &NameServers,
) -> Vec<FoundHost> {
    let part_size = hosts.len().div_ceil(THREAD_COUNT).max(1);
    let servers = &servers.addresses;
    let until = Instant::now() + HOSTS_TIMEOUT;
    thread::scope(|scope| {
        let parts = hosts.chunks(part_size).map(|part| {
            let find = move || find_part(part, known, &NameServers::new(servers.clone()), until);
            let thread = thread::Builder::new().spawn_scoped(scope, find);
            thread.map_err(|_| find)
        });
        let parts: Vec<_> = parts.collect();
        let found = parts.into_iter().map(|part| match part {
            Ok(thread) => thread.join().unwrap_or_default(),
            // No thread could be spawned, so resolve this part here.
            Err(find) => find(),
        });
        found.flatten().collect()
    })
}

fn find_part(
    hosts: &[DnsHost],
    known: &HashMap<String, Vec<IpAddr>>,
    servers: &NameServers,
    until: Instant,
) -> Vec<FoundHost> {
    let mut failure = LookupError::Failure("the name servers are too slow".to_owned());
    let mut find = |host: &DnsHost| {
        let known = known.get(&host.name).and_then(|known| dns::best(known));
        if let Some(ip) = known {
            return Ok(ip);
        }
        if Instant::now() >= until {
            return Err(failure.clone());
        }
        let found = addresses_of(&host.name, servers).inspect_err(|error| {
            if let LookupError::Failure(_) = error {
                failure = error.clone();
            }
        });
        dns::best(&found?).ok_or_else(|| LookupError::Answer("no address".to_owned()))
    };
    // Start at a random host. With a fixed order, the hosts after a slow one would miss the deadline every time.
    let first = random() % hosts.len().max(1);
    let hosts = hosts[first..].iter().chain(&hosts[..first]);
    hosts.map(|host| (host.clone(), find(host))).collect()
}

fn addresses_of(name: &str, servers: &NameServers) -> Result<Vec<IpAddr>, LookupError> {
    Ok(address_records(name, servers)?.addresses)
}

/// Resolves a name using `servers`. If there are none, uses the system resolver, including its search
/// list and `/etc/hosts`.
fn address_records(name: &str, servers: &NameServers) -> Result<DnsAnswer, LookupError> {
    let without_ttl = |addresses| DnsAnswer {
        addresses,
        ..DnsAnswer::default()
    };
    if servers.addresses.is_empty() {
        return match dns_lookup::lookup_host(name) {
            Ok(found) => Ok(without_ttl(found.collect())),
            Err(error) => match error.kind() {
                NoData => after_no_data(name, &NameServers::new(system_servers()?), &error)
                    .map(without_ttl),
                NoName => Err(LookupError::Answer(error.to_string())),
                _ => Err(LookupError::Failure(error.to_string())),
            },
        };
    }
    if let Ok(ip) = name.parse() {
        return Ok(without_ttl(vec![ip]));
    }
    let answer = query(servers, name, RecordType::A)?;
    if !answer.addresses.is_empty() {
        return Ok(answer);
    }
    query(servers, name, RecordType::AAAA)
}

/// Sends an A query directly to the name servers after the system resolver has reported "no data". That result is
/// ambiguous: the resolver also gives it when the IPv4 query failed and the name has no IPv6 address.
fn after_no_data(
    name: &str,
    servers: &NameServers,
    error: &dyn fmt::Display,
) -> Result<Vec<IpAddr>, LookupError> {
    match query(servers, name, RecordType::A) {
        Ok(answer) if !answer.addresses.is_empty() => Ok(answer.addresses),
        Err(failure @ LookupError::Failure(_)) => Err(failure),
        Ok(_) | Err(LookupError::Answer(_)) => Err(LookupError::Answer(error.to_string())),
    }
}

fn system_servers() -> Result<Vec<SocketAddr>, LookupError> {
    match std::fs::read_to_string(RESOLV_CONF) {
        Ok(text) => Ok(servers_in(&text)),
        Err(error) => Err(LookupError::Failure(format!("{RESOLV_CONF}: {error}"))),
    }
}

fn servers_in(text: &str) -> Vec<SocketAddr> {
    let mut servers = Vec::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        if words.next() == Some("nameserver") {
            servers.extend(words.next().and_then(name_server));
        }
    }
    if servers.is_empty() {
        // As in resolv.conf(5).
        servers.push((Ipv4Addr::LOCALHOST, PORT).into());
    }
    servers
}

/// Parses an IP address, which can have a zone, such as `fe80::1%eth0`.
fn name_server(text: &str) -> Option<SocketAddr> {
    let (ip, _) = text.split_once('%').unwrap_or((text, ""));
    ip.parse::<IpAddr>().ok()?;
    // This converts the zone name to an interface index. It sends no query, because the text is an IP address.
    (text, PORT).to_socket_addrs().ok()?.next()
}

/// Queries these servers until one answers.
fn query(servers: &NameServers, name: &str, kind: RecordType) -> Result<DnsAnswer, LookupError> {
    let mut last = LookupError::Failure("no name server".to_owned());
    for attempt in 0..ATTEMPT_COUNT {
        let has_edns = attempt == 0 && servers.have_edns.get();
        for server in &servers.addresses {
            let mut answer = query_one(*server, name, kind, has_edns);
            if let Err(QueryError::Answer(AnswerError::NeedsPlainQuery)) = answer {
                answer = query_one(*server, name, kind, false);
            }
            match answer {
                Ok(answer) => {
                    servers
                        .have_edns
                        .set(servers.have_edns.get() && attempt == 0);
                    return Ok(answer);
                }
                Err(QueryError::Answer(error @ AnswerError::NoSuchName)) => {
                    return Err(LookupError::Answer(error.to_string()));
                }
                Err(error) => last = LookupError::Failure(format!("{server}: {error}")),
            }
        }
    }
    Err(last)
}

/// Queries each of these servers, or else those of the system, once over TCP until one answers.
fn query_over_tcp(
    servers: &NameServers,
    name: &str,
    kind: RecordType,
) -> Result<DnsAnswer, LookupError> {
    let addresses = match &servers.addresses[..] {
        [] => system_servers()?,
        addresses => addresses.to_vec(),
    };
    let ask = |server| {
        let id = query_id().ok()?;
        let reply = query_tcp(server, &dns::question(id, name, kind, false).ok()?).ok()?;
        dns::answer(&reply, id, name, kind).ok()
    };
    let answer = addresses.into_iter().find_map(ask);
    answer.ok_or_else(|| LookupError::Failure("no answer over TCP".to_owned()))
}

fn query_id() -> io::Result<u16> {
    let mut id = [0; 2];
    getrandom::fill(&mut id).map_err(io::Error::other)?;
    Ok(u16::from_ne_bytes(id))
}

#[derive(Debug, thiserror::Error)]
enum QueryError {
    #[error(transparent)]
    Answer(#[from] AnswerError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn query_one(
    server: SocketAddr,
    name: &str,
    kind: RecordType,
    has_edns: bool,
) -> Result<DnsAnswer, QueryError> {
    let id = query_id()?;
    let question = dns::question(id, name, kind, has_edns).map_err(QueryError::Answer)?;
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Use a new source port for each query, which a spoofed reply would have to guess.
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    socket.send(&question)?;
    let until = Instant::now() + QUERY_TIMEOUT;
    let mut bytes = vec![0; DATAGRAM_SIZE_MAX];
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::Error::from(io::ErrorKind::TimedOut).into());
        }
        socket.set_read_timeout(Some(left))?;
        let size = match socket.recv(&mut bytes) {
            Ok(size) => size,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error.into()),
        };
        match dns::answer(&bytes[..size], id, name, kind) {
            Ok(answer) if answer.truncated => break,
            Ok(answer) => return Ok(answer),
            // Ignore the datagram, which may be spoofed, and keep waiting.
            Err(AnswerError::NotOurs | AnswerError::Malformed) => {}
            Err(error) => return Err(QueryError::Answer(error)),
        }
    }
    let reply = query_tcp(server, &question)?;
    dns::answer(&reply, id, name, kind).map_err(QueryError::Answer)
}

/// Queries over TCP, where each message is prefixed with its length.
fn query_tcp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&server, QUERY_TIMEOUT)?;
    stream.set_read_timeout(Some(QUERY_TIMEOUT))?;
    stream.set_write_timeout(Some(QUERY_TIMEOUT))?;
    let size = u16::try_from(question.len()).unwrap_or(u16::MAX);
    stream.write_all(&[&size.to_be_bytes(), question].concat())?;
    let mut size = [0; 2];
    stream.read_exact(&mut size)?;
    let mut reply = vec![0; usize::from(u16::from_be_bytes(size))];
    stream.read_exact(&mut reply)?;
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use simple_dns::rdata::{A, RData};
    use simple_dns::{CLASS, Packet, RCODE, ResourceRecord};

    use super::*;

    /// Starts a fake name server that answers every query with `code`. For `NoError`, the reply includes an address.
    fn serve(code: RCODE) -> SocketAddr {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = socket.local_addr().unwrap();
        thread::spawn(move || {
            let mut bytes = [0; 512];
            while let Ok((size, from)) = socket.recv_from(&mut bytes) {
                let mut packet = Packet::parse(&bytes[..size]).unwrap().into_reply();
                *packet.rcode_mut() = code;
                if code == RCODE::NoError {
                    let name = packet.questions[0].qname.clone();
                    let address = Ipv4Addr::new(10, 0, 0, 1).into();
                    let data = RData::A(A { address });
                    let record = ResourceRecord::new(name, CLASS::IN, 1, data);
                    packet.answers.push(record);
                }
                let _gone = socket.send_to(&packet.build_bytes_vec().unwrap(), from);
            }
        });
        address
    }

    #[test]
    fn the_next_server_is_asked_after_a_failure_but_not_after_an_answer() {
        let second = serve(RCODE::NoError);
        for code in [
            RCODE::ServerFailure,
            RCODE::Refused,
            RCODE::NotImplemented,
            RCODE::FormatError,
        ] {
            let found = addresses_of("cache.lan", &NameServers::new(vec![serve(code), second]));
            assert_eq!(found.unwrap(), [IpAddr::from([10, 0, 0, 1])], "{code:?}");
        }
        let error = addresses_of(
            "cache.lan",
            &NameServers::new(vec![serve(RCODE::NameError), second]),
        );
        assert_matches!(error, Err(LookupError::Answer(_)));
        let error = addresses_of("cache.lan", &NameServers::new(vec![serve(RCODE::Refused)]));
        assert_matches!(error, Err(LookupError::Failure(_)));
    }

    #[test]
    fn no_data_is_an_answer_only_if_the_query_for_the_ipv4_address_succeeds() {
        let ask = |code| after_no_data("cache.lan", &NameServers::new(vec![serve(code)]), &"none");
        assert_eq!(ask(RCODE::NoError).unwrap(), [IpAddr::from([10, 0, 0, 1])]);
        assert_matches!(ask(RCODE::ServerFailure), Err(LookupError::Failure(_)));
        assert_matches!(ask(RCODE::NameError), Err(LookupError::Answer(_)));
    }

    #[test]
    fn all_hosts_are_found_although_the_first_name_server_is_silent() {
        let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let servers = NameServers::new(vec![silent.local_addr().unwrap(), serve(RCODE::NoError)]);
        let host = |number| DnsHost {
            name: format!("cache-{number}.lan"),
            port: 11211,
        };
        let hosts: Vec<DnsHost> = (0..12).map(host).collect();
        let found = find_hosts(&hosts, &HashMap::new(), &servers);
        assert!(
            found.iter().all(|(_, address)| address.is_ok()),
            "{found:?}"
        );
    }

    #[test]
    fn name_servers_are_read_from_resolv_conf() {
        let text = "# ours\nsearch lan\nnameserver 10.0.0.1\n nameserver ::1 # x\nnameserver x\n";
        let servers: Vec<String> = servers_in(text).iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["10.0.0.1:53", "[::1]:53"]);
        assert_eq!(
            servers_in("search lan\n"),
            [SocketAddr::from(([127, 0, 0, 1], 53))]
        );
    }

    #[test]
    fn a_name_server_can_have_a_link_local_address() {
        // The zone becomes the interface index, which is 1 for `lo`.
        let servers = servers_in("nameserver fe80::1%lo\nnameserver fe80::1%none\n");
        let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["[fe80::1%1]:53"]);
    }
}
