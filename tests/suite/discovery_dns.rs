//! `--cluster-source dns`, with a name server in the test.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use larder::cluster::NodeList;
use larder::cluster::nodes_file::encode_state;
use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use simple_dns::rdata::{A, AAAA, RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};

use crate::connections::Ipv4Network;
use crate::flash::faults::start_traced;
use crate::support::process::wait_until;
use crate::support::server::{free_port, run};
use crate::support::third_party::needs;
use crate::support::{Client, Server, fresh_address};
use crate::thread_shortage::refuse;

const SERVICE: &str = "_memcache._tcp.cache.lan";

/// Hosts and their addresses. All use the same port.
type Hosts = Vec<(&'static str, Ipv4Addr)>;

/// Address of a host that has an SRV record and no address record.
const NO_ADDRESS: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

/// Address of a host whose name server fails.
const FAILURE: Ipv4Addr = Ipv4Addr::BROADCAST;

/// Largest reply over UDP without EDNS, in bytes.
const PLAIN_SIZE_MAX: usize = 512;

#[derive(Clone, Debug)]
enum DnsAnswer {
    Hosts(Hosts),
    /// A random sample of this size over UDP, as Consul gives, or also over TCP, as Route 53 does.
    Sample {
        hosts: Hosts,
        size: usize,
        is_whole_over_tcp: bool,
    },
    NoSuchName,
    Nothing,
}

/// Replies over UDP.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Style {
    /// As large as the client accepts.
    Edns,
    /// Refuses queries with EDNS.
    WithoutEdns,
    /// Does not answer queries with EDNS.
    SilentForEdns,
    /// Queries for the service must be repeated over TCP.
    Truncated,
    /// SRV responses include the IPv6 addresses of the hosts, and no others.
    WithIpv6,
}

/// A name server with one service. Runs until the process ends.
struct NameServer {
    address: SocketAddr,
    /// Received datagrams.
    asked: Arc<AtomicUsize>,
    /// Received queries over TCP.
    asked_tcp: Arc<AtomicUsize>,
    answer: Arc<Mutex<DnsAnswer>>,
}

impl NameServer {
    fn start(answer: DnsAnswer) -> Self {
        Self::with_style(answer, Style::Edns)
    }

    fn with_style(answer: DnsAnswer, style: Style) -> Self {
        Self::at(0, answer, style)
    }

    fn at(port: u16, answer: DnsAnswer, style: Style) -> Self {
        // The same port for UDP and TCP.
        let (udp, tcp) = loop {
            let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).expect("a free port");
            let address = udp.local_addr().expect("an address");
            if let Ok(tcp) = TcpListener::bind(address) {
                break (udp, tcp);
            }
        };
        let address = udp.local_addr().expect("an address");
        let answer = Arc::new(Mutex::new(answer));
        let [asked, asked_tcp] = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
        let (here, count) = (Arc::clone(&answer), Arc::clone(&asked));
        thread::spawn(move || {
            let mut bytes = [0; 512];
            while let Ok((size, from)) = udp.recv_from(&mut bytes) {
                count.fetch_add(1, Ordering::SeqCst);
                let answer_now = here.lock().expect("no panic").clone();
                if let Some(reply) = reply(&bytes[..size], &answer_now, Some(style)) {
                    // The client may have given up.
                    let _gone = udp.send_to(&reply, from);
                }
            }
        });
        let (here, count) = (Arc::clone(&answer), Arc::clone(&asked_tcp));
        thread::spawn(move || {
            for mut stream in tcp.incoming().flatten() {
                count.fetch_add(1, Ordering::SeqCst);
                let mut size = [0; 2];
                stream.read_exact(&mut size).expect("a size");
                let mut bytes = vec![0; usize::from(u16::from_be_bytes(size))];
                stream.read_exact(&mut bytes).expect("a question");
                let answer_now = here.lock().expect("no panic").clone();
                let reply = reply(&bytes, &answer_now, None).expect("something to say");
                let size = u16::try_from(reply.len()).expect("a small reply");
                let whole = [&size.to_be_bytes()[..], &reply].concat();
                stream.write_all(&whole).expect("a reader");
            }
        });
        Self {
            address,
            asked,
            asked_tcp,
            answer,
        }
    }

    /// Waits for `count` more lookups. All but the last have been processed then.
    #[track_caller]
    fn await_lookups(&self, count: usize, ask: impl Fn()) {
        // Three queries for the service, and one per host.
        let wanted = self.asked.load(Ordering::SeqCst) + count * 7;
        let done = wait_until(|| {
            ask();
            self.asked.load(Ordering::SeqCst) >= wanted
        });
        assert!(done, "no more queries");
    }

    fn set_answer(&self, answer: DnsAnswer) {
        *self.answer.lock().expect("no panic") = answer;
    }
}

/// `style` is `None` over TCP.
fn reply(question: &[u8], answer: &DnsAnswer, style: Option<Style>) -> Option<Vec<u8>> {
    let query = Packet::parse(question).expect("a question");
    let size_max = query.opt().map(|opt| usize::from(opt.udp_packet_size));
    if style == Some(Style::SilentForEdns) && size_max.is_some() {
        return None;
    }
    if style == Some(Style::WithoutEdns) && size_max.is_some() {
        // Only a header.
        let mut packet = Packet::new_reply(query.id());
        *packet.rcode_mut() = RCODE::FormatError;
        return Some(packet.build_bytes_vec().expect("a reply"));
    }
    let mut packet = query.into_reply();
    let asked = packet.questions[0].clone();
    let name = asked.qname.to_string();
    match answer {
        DnsAnswer::Nothing => return None,
        DnsAnswer::Sample {
            hosts,
            size,
            is_whole_over_tcp,
        } => {
            let mut hosts = hosts.clone();
            if [SERVICE, "cache.lan"].contains(&&*name) && (style.is_some() || !is_whole_over_tcp) {
                let order = RandomState::new();
                hosts.sort_by_key(|host| order.hash_one(host));
                hosts.truncate(*size);
            }
            return reply(question, &DnsAnswer::Hosts(hosts), style);
        }
        DnsAnswer::NoSuchName => *packet.rcode_mut() = RCODE::NameError,
        DnsAnswer::Hosts(hosts) if hosts.contains(&(&name, FAILURE)) => {
            *packet.rcode_mut() = RCODE::ServerFailure;
        }
        DnsAnswer::Hosts(hosts) => {
            for (host, ip) in hosts {
                let address = RData::A(A {
                    address: (*ip).into(),
                });
                let service = RData::SRV(SRV {
                    priority: 0,
                    weight: 0,
                    port: 11311,
                    target: Name::new_unchecked(host),
                });
                if style == Some(Style::WithIpv6) && name == SERVICE {
                    let address = Ipv6Addr::LOCALHOST.into();
                    let data = RData::AAAA(AAAA { address });
                    let record = ResourceRecord::new(Name::new_unchecked(host), CLASS::IN, 1, data);
                    packet.additional_records.push(record);
                }
                let data = match &asked.qtype {
                    QTYPE::TYPE(TYPE::SRV) if name == SERVICE => service,
                    QTYPE::TYPE(TYPE::A) if *ip == NO_ADDRESS => continue,
                    QTYPE::TYPE(TYPE::A) if name == *host || name == "cache.lan" => address,
                    _ => continue,
                };
                let owner = asked.qname.clone();
                packet
                    .answers
                    .push(ResourceRecord::new(owner, CLASS::IN, 1, data));
            }
            if packet.answers.is_empty() && name != SERVICE {
                *packet.rcode_mut() = RCODE::NameError;
            }
        }
    }
    let reply = packet.build_bytes_vec().expect("a reply");
    let is_truncated = match style {
        None => false,
        Some(Style::Truncated) => name == SERVICE,
        Some(_) => reply.len() > size_max.unwrap_or(PLAIN_SIZE_MAX),
    };
    if !is_truncated {
        return Some(reply);
    }
    packet.answers.clear();
    packet.set_flags(PacketFlag::TRUNCATION);
    Some(packet.build_bytes_vec().expect("a reply"))
}

fn hosts(count: u8) -> Hosts {
    let host = |number| {
        let name = format!("cache-{number}.cache.lan");
        (&*name.leak(), Ipv4Addr::new(10, 0, 0, number))
    };
    (0..count).map(host).collect()
}

/// Nodes and version of the served list.
fn listed(client: &mut Client) -> (String, u64) {
    client.send("config get cluster\r\n");
    let _header = client.line();
    let version = client.line().parse().expect("a version");
    let nodes = client.line();
    assert_eq!(
        (client.line(), client.line()),
        (String::new(), "END".to_owned())
    );
    (nodes, version)
}

fn node(number: u8) -> String {
    format!("cache-{number}.cache.lan|10.0.0.{number}|11311")
}

fn flags<'a>(name: &'a str, server: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let mut flags = vec!["-v", "--cluster-dns", name, "--cluster-dns-server", server];
    flags.extend(["--cluster-dns-interval", "1", "-m", "8"]);
    flags.extend(more);
    flags
}

#[test]
fn nodes_follow_srv_records_and_errors_change_nothing() {
    let dns = NameServer::start(DnsAnswer::Hosts(hosts(2)));
    let address = dns.address.to_string();
    let more = ["--cluster-min-nodes", "2"];
    let server = Server::start(&flags(SERVICE, &address, &more));
    let mut client = server.connect();
    // Listed before the first client is served.
    let (nodes, first) = listed(&mut client);
    assert_eq!(nodes, format!("{} {}", node(0), node(1)));
    assert_eq!(
        client.find_stat("stats cluster", "source").as_deref(),
        Some("dns")
    );
    client.ask(
        "config set cluster 0 7\r\n9\na||1\n\r\n",
        "CLIENT_ERROR the nodes of this cluster are declared by its operator\r\n",
    );

    dns.set_answer(DnsAnswer::Hosts(hosts(4)));
    let mut version = first;
    assert!(wait_until(|| {
        let (nodes, now) = listed(&mut client);
        version = now;
        nodes.contains(&node(3))
    }));
    assert!(version > first, "{version} after {first}");
    let server_address = dns.address.to_string();
    for (answer, message) in [
        (DnsAnswer::NoSuchName, "NameError"),
        (
            DnsAnswer::Hosts(hosts(1)),
            "fewer than --cluster-min-nodes 2",
        ),
        (DnsAnswer::Hosts(hosts(0)), "no nodes"),
        (DnsAnswer::Nothing, &server_address),
    ] {
        dns.set_answer(answer);
        server.signal(Signal::HUP);
        assert!(wait_until(|| server.log().contains(message)), "{message}");
        assert_eq!(listed(&mut client).1, version);
        // A successful lookup in between, so that the next error is logged. The order of hosts does not
        // matter.
        let mut again = hosts(4);
        again.reverse();
        dns.set_answer(DnsAnswer::Hosts(again));
        dns.await_lookups(2, || server.signal(Signal::HUP));
        assert_eq!(listed(&mut client).1, version);
    }
}

#[test]
fn samples_of_the_records_give_a_stable_list_that_a_removed_node_leaves() {
    for (name, size, is_whole_over_tcp) in [("cache.lan:11311", 3, true), (SERVICE, 8, false)] {
        // The daemon asks the listed nodes for their lists.
        let all: Hosts = (1..)
            .zip(hosts(12))
            .map(|(last, (name, _))| (name, Ipv4Addr::new(127, 0, 2, last)))
            .collect();
        let sample = |count: usize| DnsAnswer::Sample {
            hosts: all[..count].to_vec(),
            size,
            is_whole_over_tcp,
        };
        let dns = NameServer::start(sample(12));
        let server = Server::start(&flags(name, &dns.address.to_string(), &[]));
        let mut client = server.connect();
        let count = |nodes: &str| nodes.split(' ').count();
        assert!(wait_until(|| count(&listed(&mut client).0) == 12), "{name}");
        let whole = listed(&mut client);
        dns.await_lookups(30, || server.signal(Signal::HUP));
        assert_eq!(listed(&mut client), whole);

        dns.set_answer(sample(11));
        assert!(wait_until(|| listed(&mut client) != whole), "{name}");
        let (nodes, _) = listed(&mut client);
        assert!(
            count(&nodes) == 11 && !nodes.contains("127.0.2.12"),
            "{nodes}"
        );
    }
}

#[test]
fn a_truncated_reply_is_fetched_over_tcp() {
    let dns = NameServer::with_style(DnsAnswer::Hosts(hosts(5)), Style::Truncated);
    let address = dns.address.to_string();
    let server = Server::start(&flags(SERVICE, &address, &[]));
    let (nodes, _) = listed(&mut server.connect());
    assert_eq!(nodes.split(' ').count(), 5, "{nodes}");
}

#[test]
fn ten_hosts_need_no_tcp_and_a_server_without_edns_is_asked_again() {
    for (style, tcp_count) in [
        (Style::Edns, 0),
        (Style::WithoutEdns, 3),
        (Style::SilentForEdns, 3),
    ] {
        let dns = NameServer::with_style(DnsAnswer::Hosts(hosts(10)), style);
        let address = dns.address.to_string();
        let more = ["--cluster-dns-interval=3600"];
        let server = Server::start(&flags(SERVICE, &address, &more));
        let (nodes, _) = listed(&mut server.connect());
        assert_eq!(nodes.split(' ').count(), 10, "{style:?}: {nodes}");
        let asked = dns.asked_tcp.load(Ordering::SeqCst);
        assert_eq!(asked, tcp_count, "{style:?}");
    }
}

#[test]
fn hosts_are_listed_by_ipv4_although_the_srv_response_has_only_ipv6() {
    let dns = NameServer::with_style(DnsAnswer::Hosts(hosts(2)), Style::WithIpv6);
    let server = Server::start(&flags(SERVICE, &dns.address.to_string(), &[]));
    let (nodes, _) = listed(&mut server.connect());
    assert_eq!(nodes, [0, 1].map(node).join(" "));
}

#[test]
fn a_host_without_an_address_keeps_its_last_one_and_blocks_no_change() {
    let dns = NameServer::start(DnsAnswer::Hosts(hosts(2)));
    let address = dns.address.to_string();
    let server = Server::start(&flags(SERVICE, &address, &[]));
    let mut client = server.connect();
    assert_eq!(listed(&mut client).0, format!("{} {}", node(0), node(1)));
    // The first host has lost its address, the last one never had one.
    let mut changed = hosts(4);
    (changed[0].1, changed[3].1) = (NO_ADDRESS, NO_ADDRESS);
    dns.set_answer(DnsAnswer::Hosts(changed));
    let nodes = [0, 1, 2].map(node).join(" ");
    let is_listed = wait_until(|| listed(&mut client).0 == nodes);
    assert!(is_listed, "{:?}\n{}", listed(&mut client), server.log());
    dns.await_lookups(2, || server.signal(Signal::HUP));
    assert_eq!(listed(&mut client).0, nodes);
    let warning = "2 of 4 hosts have no address";
    assert_eq!(server.log().matches(warning).count(), 1, "{}", server.log());
}

#[test]
fn a_failed_first_lookup_is_repeated_before_the_interval_is_over() {
    let dns = NameServer::start(DnsAnswer::NoSuchName);
    let address = dns.address.to_string();
    let more = ["--cluster-dns-interval=86400"];
    let server = Server::start(&flags(SERVICE, &address, &more));
    assert!(wait_until(|| server.log().contains("with this node only")));
    dns.set_answer(DnsAnswer::Hosts(hosts(2)));
    let mut client = server.connect();
    let nodes = format!("{} {}", node(0), node(1));
    assert!(wait_until(|| listed(&mut client).0 == nodes));
}

#[test]
fn a_records_become_nodes_named_by_address() {
    let dns = NameServer::start(DnsAnswer::Hosts(hosts(2)));
    let address = dns.address.to_string();
    let server = Server::start(&flags("cache.lan:7", &address, &[]));
    let (nodes, _) = listed(&mut server.connect());
    assert_eq!(nodes, "10.0.0.0|10.0.0.0|7 10.0.0.1|10.0.0.1|7");
}

#[test]
fn without_a_dns_server_the_system_resolver_is_used() {
    let server = Server::start(&["--cluster-dns", "localhost:7"]);
    let (nodes, _) = listed(&mut server.connect());
    assert_eq!(nodes, "127.0.0.1|127.0.0.1|7");
}

#[test]
fn a_name_whose_lookup_fails_is_listed_without_an_address() {
    let Some(network) = Ipv4Network::new("d") else {
        return;
    };
    let name = network.run("echo $0").expect("a name");
    let name = name.trim();
    let namespace = File::open(format!("/run/netns/{name}")).expect("a namespace");
    let one_fails = vec![hosts(1)[0], (hosts(2)[1].0, FAILURE)];
    let dns = thread::spawn(move || {
        let kind = Some(LinkNameSpaceType::Network);
        move_into_link_name_space(namespace.as_fd(), kind).expect("the namespace");
        NameServer::at(53, DnsAnswer::Hosts(one_fails), Style::Edns)
    });
    let dns = dns.join().expect("a name server");
    let folder = tempfile::tempdir().expect("a folder");
    let [list, settings] = ["names", "settings"].map(|name| folder.path().join(name));
    std::fs::write(&list, names(2, 11311)).expect("a file");
    std::fs::write(&settings, "nameserver 127.0.0.1\n").expect("a file");
    let mount = format!("mount --bind {} /etc/resolv.conf", settings.display());
    let enter = format!("set -- ip netns exec {name} sh -c '{mount}; exec \"$@\"' sh \"$@\"");
    let list = list.display().to_string();
    let words = ["--cluster-dns-interval=1", "-v", "-l", "FOLDER/socket"];
    let server = Server::start_after(
        &enter,
        &[&["--cluster-dns-names", &list], &words[..]].concat(),
    );
    let is_logged = wait_until(|| server.log().contains("1 of 2 hosts have no address"));
    assert!(is_logged, "{}", server.log());
    let mut client = Client::unix(&server.socket());
    assert_eq!(
        listed(&mut client).0,
        format!("{} cache-1.cache.lan||11311", node(0))
    );
    dns.set_answer(DnsAnswer::Hosts(hosts(2)));
    let nodes = [0, 1].map(node).join(" ");
    assert!(
        wait_until(|| listed(&mut client).0 == nodes),
        "{}",
        server.log()
    );
}

#[test]
fn the_state_file_is_served_when_dns_fails_at_start() {
    let dns = NameServer::start(DnsAnswer::Hosts(hosts(3)));
    let address = dns.address.to_string();
    let folder = tempfile::tempdir().expect("a folder");
    let state = folder.path().join("state");
    let state = state.to_string_lossy();
    let more = ["--cluster-state", &state];
    let before = listed(&mut Server::start(&flags(SERVICE, &address, &more)).connect());
    dns.set_answer(DnsAnswer::NoSuchName);
    let server = Server::start(&flags(SERVICE, &address, &more));
    assert_eq!(listed(&mut server.connect()), before);
    assert!(server.log().contains("NameError"), "{}", server.log());
    // Without a state file the daemon lists only itself.
    let server = Server::start(&flags(SERVICE, &address, &[]));
    let alone = format!("127.0.0.1|127.0.0.1|{}", server.address().port());
    assert_eq!(listed(&mut server.connect()), (alone.clone(), 1));
    dns.set_answer(DnsAnswer::Hosts(hosts(3)));
    let mut client = server.connect();
    assert!(wait_until(|| listed(&mut client).0 != alone));
    assert!(listed(&mut client).1 > 1);
}

#[test]
fn servers_agree_on_a_version_although_one_clock_was_ahead() {
    let port = free_port();
    let all: Hosts = hosts(3)
        .into_iter()
        .map(|(name, _)| (name, fresh_address()))
        .collect();
    let dns = NameServer::start(DnsAnswer::Hosts(all.clone()));
    let (name, address) = (format!("cache.lan:{port}"), dns.address.to_string());
    let start = |ip: Ipv4Addr, more: &[&str]| {
        let (ip, port) = (format!("-l{ip}"), format!("-p{port}"));
        let mut all = flags(&name, &address, &[&ip, &port, "-U0", "-t1"]);
        all.extend(more);
        Server::start_bare(&all)
    };
    let mut servers = vec![start(all[0].1, &[])];
    let (_, first) = listed(&mut Client::tcp((all[0].1, port).into()));

    // State file of a daemon whose clock was one hour ahead.
    let folder = tempfile::tempdir().expect("a folder");
    let state = folder.path().join("state");
    let ahead = u32::try_from(first + 3600).expect("a version");
    let old = NodeList::new(ahead, vec!["old.lan||1".parse().expect("a node")]);
    std::fs::write(&state, encode_state(&old.expect("a list"), "")).expect("a file");
    let state = format!("--cluster-state={}", state.display());
    servers.push(start(all[1].1, &[&state]));
    servers.push(start(all[2].1, &[]));

    let mut version = u64::from(ahead);
    for count in [3, 2, 3] {
        dns.set_answer(DnsAnswer::Hosts(all[..count].to_vec()));
        let mut lists = Vec::new();
        let agreed = wait_until(|| {
            let list = |(_, ip): &(_, Ipv4Addr)| listed(&mut Client::tcp((*ip, port).into()));
            lists = all.iter().map(list).collect();
            let (nodes, now) = &lists[0];
            let is_new = nodes.split(' ').count() == count && *now > version;
            is_new && lists.iter().all(|list| *list == lists[0])
        });
        assert!(agreed, "{count} nodes after version {version}: {lists:?}");
        version = lists[0].1;
    }
}

/// A ConfigMap volume with one file. The kubelet replaces a symbolic link when the content changes.
struct ConfigMap {
    folder: tempfile::TempDir,
    revision: u32,
}

impl ConfigMap {
    fn new(text: &str) -> Self {
        let mut volume = Self {
            folder: tempfile::tempdir().expect("a folder"),
            revision: 0,
        };
        volume.write(text);
        symlink("..data/names", volume.file()).expect("a link");
        volume
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join("names")
    }

    fn write(&mut self, text: &str) {
        self.revision += 1;
        let path = |name: &str| self.folder.path().join(name);
        let revision = format!("..{}", self.revision);
        std::fs::create_dir(path(&revision)).expect("a folder");
        std::fs::write(path(&revision).join("names"), text).expect("a file");
        symlink(&revision, path("..data_tmp")).expect("a link");
        std::fs::rename(path("..data_tmp"), path("..data")).expect("a link");
    }

    /// Options of a daemon with these names.
    fn flags<'a>(&self, server: &'a str, more: &[&'a str]) -> Vec<String> {
        let mut flags = vec![format!("--cluster-dns-names={}", self.file().display())];
        let all = [
            "-v",
            "--cluster-dns-interval=1",
            "-m8",
            "--cluster-dns-server",
        ];
        flags.extend(
            all.iter()
                .chain([&server])
                .chain(more)
                .map(ToString::to_string),
        );
        flags
    }
}

fn names(count: u8, port: u16) -> String {
    let lines = hosts(count).into_iter();
    lines.map(|(name, _)| format!("{name}:{port}\n")).collect()
}

#[test]
fn a_forming_cluster_refuses_only_the_writes_that_it_would_lose() {
    const REFUSED: &str = "SERVER_ERROR the cluster is still starting, try again";
    // A third of the keys have neither their primary nor their failover node on the first of three nodes. Without any
    // address, the node has no list and knows of no others.
    for (existing, failing, expected) in [
        (0, 0, 0..=0),
        (1, 0, 30..=110),
        (2, 1, 30..=110),
        (3, 0, 0..=0),
    ] {
        let port = free_port();
        let on_loopback = |(name, _)| (name, fresh_address());
        let all: Hosts = hosts(3).into_iter().map(on_loopback).collect();
        let failures = all[existing..][..failing]
            .iter()
            .map(|(name, _)| (*name, FAILURE));
        let answers = all[..existing].iter().copied().chain(failures);
        let dns = NameServer::start(DnsAnswer::Hosts(answers.collect()));
        let volume = ConfigMap::new(&names(3, port));
        let (name, ip) = all[0];
        let own = format!("-l{ip} -p{port} -U0 -t1 --advertise={name} --copies=s:=dalli");
        let own: Vec<&str> = own.split(' ').collect();
        let flags = volume.flags(&dns.address.to_string(), &own);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let _server = Server::start_unready(&flags);
        let mut client = Client::tcp((ip, port).into());
        let mut refused = 0;
        for number in 0..200 {
            // A large value is still incomplete when its request is refused.
            let size = [1, 100_000][number % 2];
            let set = format!("set s:{number} 0 0 {size}\r\n{}\r\n", "x".repeat(size));
            client.send(format!(
                "set other 0 0 1\r\nx\r\n{set}delete s:{number}\r\n"
            ));
            client.expect("STORED\r\n");
            if client.line().trim_end() == REFUSED {
                client.expect("NOT_FOUND\r\n");
                client.ask(set, format!("{REFUSED}\r\n"));
                refused += 1;
            } else {
                client.expect("DELETED\r\n");
            }
        }
        assert!(
            expected.contains(&refused),
            "{refused} with {existing} nodes"
        );
        if existing > 0 {
            assert_eq!(
                client.find_stat("stats cluster", "nodes").as_deref(),
                Some("3")
            );
        }
        if refused > 0 {
            let output =
                crate::support::cli::larder(&format!("{ip}:{port}"), &["--json", "doctor"], b"");
            let seen = format!("{} replicated writes were refused", 2 * refused);
            assert!(
                String::from_utf8_lossy(&output.stdout).contains(&seen),
                "{output:?}"
            );
        }
    }
}

#[test]
fn a_replaced_pod_stays_listed_and_new_names_need_no_restart() {
    let dns = NameServer::start(DnsAnswer::Hosts(hosts(3)));
    let address = dns.address.to_string();
    let mut volume = ConfigMap::new(&names(3, 11311));
    let flags = volume.flags(&address, &[]);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let server = Server::start(&flags);
    let mut client = server.connect();
    let (nodes, mut version) = listed(&mut client);
    assert_eq!(nodes, [0, 1, 2].map(node).join(" "));
    let mut await_nodes = |expected: &str| {
        let is_listed = wait_until(|| listed(&mut client).0 == expected);
        assert!(
            is_listed,
            "{expected}: {:?}\n{}",
            listed(&mut client),
            server.log()
        );
        let old = std::mem::replace(&mut version, listed(&mut client).1);
        version > old
    };

    // The pod is gone, and comes back with another address.
    dns.set_answer(DnsAnswer::Hosts(hosts(2)));
    dns.await_lookups(2, || server.signal(Signal::HUP));
    assert!(!await_nodes(&nodes), "a new version for the same list");
    let mut moved = hosts(3);
    moved[2].1 = Ipv4Addr::new(10, 0, 0, 9);
    dns.set_answer(DnsAnswer::Hosts(moved.clone()));
    let nodes = nodes.replace("10.0.0.2", "10.0.0.9");
    assert!(await_nodes(&nodes));

    // The new pod has no address at first.
    volume.write(&names(4, 11311));
    assert!(wait_until(|| server
        .log()
        .contains("1 of 4 hosts have no address")));
    assert!(!await_nodes(&nodes), "a new version for the same list");
    moved.push(hosts(4)[3]);
    dns.set_answer(DnsAnswer::Hosts(moved));
    let nodes = format!("{nodes} {}", node(3));
    assert!(await_nodes(&nodes));

    volume.write("cache-0.cache.lan\ntwo words\n");
    let error = format!("{}: line 2", volume.file().display());
    assert!(
        wait_until(|| server.log().contains(&error)),
        "{}",
        server.log()
    );
    std::fs::remove_file(volume.file()).expect("a file");
    assert!(
        wait_until(|| server.log().contains("No such file")),
        "{}",
        server.log()
    );
    dns.await_lookups(2, || server.signal(Signal::HUP));
    assert!(!await_nodes(&nodes), "a new version for the same list");
}

#[test]
fn nodes_are_looked_up_although_the_system_refuses_threads() {
    needs!("strace");
    let dns = NameServer::start(DnsAnswer::Hosts(hosts(4)));
    let address = dns.address.to_string();
    let mut volume = ConfigMap::new(&names(3, 11311));
    let flags = volume.flags(&address, &["-t1"]);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    // Enough for the start and the first lookups.
    let Some(server) = start_traced(&refuse("20+"), &flags) else {
        return;
    };
    dns.await_lookups(20, || server.signal(Signal::HUP));
    volume.write(&names(4, 11311));
    let mut client = server.connect();
    let all = [0, 1, 2, 3].map(node).join(" ");
    assert!(
        wait_until(|| listed(&mut client).0 == all),
        "{}",
        server.log()
    );
}

#[test]
fn without_its_file_a_daemon_keeps_the_saved_names() {
    let dns = NameServer::start(DnsAnswer::Hosts(hosts(2)));
    let address = dns.address.to_string();
    let volume = ConfigMap::new(&names(2, 11311));
    let state = volume.folder.path().join("state");
    let state = format!("--cluster-state={}", state.display());
    let saved = volume.flags(&address, &[&state]);
    let saved: Vec<&str> = saved.iter().map(String::as_str).collect();
    let list = listed(&mut Server::start(&saved).connect());
    std::fs::remove_file(volume.file()).expect("a file");
    let server = Server::start(&saved);
    assert_eq!(listed(&mut server.connect()), list);
    // The addresses are still followed.
    let mut moved = hosts(2);
    moved[1].1 = Ipv4Addr::new(10, 0, 0, 9);
    dns.set_answer(DnsAnswer::Hosts(moved));
    let nodes = list.0.replace("10.0.0.1", "10.0.0.9");
    let mut client = server.connect();
    assert!(wait_until(|| listed(&mut client).0 == nodes));

    let mut flags = vec!["-uroot", "-p-1"];
    flags.extend(saved.iter().filter(|flag| **flag != state));
    let ended = run(&flags, &[]);
    assert_eq!(ended.code, Some(1), "{}", ended.stderr);
    let error = format!("--cluster-dns-names: {}: No such", volume.file().display());
    assert!(ended.stderr.contains(&error), "{}", ended.stderr);
}

#[test]
fn an_unreachable_replication_peer_is_looked_up_before_the_interval_ends() {
    let port = free_port();
    let mut pods: Hosts = hosts(2);
    pods.iter_mut().for_each(|pod| pod.1 = fresh_address());
    let dns = NameServer::start(DnsAnswer::Hosts(pods.clone()));
    let volume = ConfigMap::new(&names(2, port));
    let (name, ip) = pods[0];
    let own = [
        &*format!("-l{ip}"),
        &format!("-p{port}"),
        &format!("--advertise={name}|{ip}|{port}"),
        "--cluster-dns-interval=86400",
        "--copies=s:=gomemcache",
    ];
    let address = dns.address.to_string();
    let flags = volume.flags(&address, &own);
    let server = Server::start_unready(&flags.iter().map(String::as_str).collect::<Vec<_>>());
    let mut client = Client::tcp((ip, port).into());
    let mut await_address = |ip: Ipv4Addr| {
        let is_listed = wait_until(|| listed(&mut client).0.contains(&format!("|{ip}|")));
        assert!(is_listed, "{}", server.log());
    };
    await_address(pods[1].1);
    pods[1].1 = fresh_address();
    dns.set_answer(DnsAnswer::Hosts(pods.clone()));
    await_address(pods[1].1);
}

#[test]
fn new_pods_continue_with_the_version_of_the_only_state_file() {
    let port = free_port();
    let mut pods: Hosts = hosts(3);
    pods.iter_mut().for_each(|pod| pod.1 = fresh_address());
    let dns = NameServer::start(DnsAnswer::Hosts(pods.clone()));
    let address = dns.address.to_string();
    let volume = ConfigMap::new(&names(3, port));
    let start = |ip: Ipv4Addr, more: &[&str]| {
        let listen = [format!("-l{ip}"), format!("-p{port}")];
        let mut flags = volume.flags(&address, &["-U0", "-t1"]);
        flags.extend(
            listen
                .into_iter()
                .chain(more.iter().map(ToString::to_string)),
        );
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        Server::start_bare(&flags)
    };
    let agreed = |pods: &[(&str, Ipv4Addr)], running: &[usize], above: u64| {
        let node = |(name, ip): &(&str, Ipv4Addr)| format!("{name}|{ip}|{port}");
        let nodes: Vec<String> = pods.iter().map(node).collect();
        let mut lists = Vec::new();
        let is_agreed = wait_until(|| {
            let list = |index: &usize| listed(&mut Client::tcp((pods[*index].1, port).into()));
            lists = running.iter().map(list).collect();
            let is_same = lists.iter().all(|list| *list == lists[0]);
            is_same && lists[0].0 == nodes.join(" ") && lists[0].1 > above
        });
        assert!(is_agreed, "{nodes:?} above {above}: {lists:?}");
        lists[0].1
    };

    // Far above the versions that the clocks give, and with the addresses of the old pods.
    let ahead = i32::MAX as u32 / 2;
    let folder = tempfile::tempdir().expect("a folder");
    let state = folder.path().join("state");
    let old = hosts(3).into_iter();
    let old = old.map(|(name, ip)| format!("{name}|{ip}|{port}").parse().expect("a node"));
    let old = NodeList::new(ahead, old.collect()).expect("a list");
    std::fs::write(&state, encode_state(&old, "")).expect("a file");
    let state = format!("--cluster-state={}", state.display());
    let mut servers = vec![start(pods[1].1, &[]), start(pods[2].1, &[])];
    servers.push(start(pods[0].1, &[&state]));
    let version = agreed(&pods, &[0, 1, 2], ahead.into());

    // A new pod without a state file starts while another one is gone.
    servers.pop();
    servers.remove(0);
    let mut resolved = pods.clone();
    resolved[0].1 = NO_ADDRESS;
    dns.set_answer(DnsAnswer::Hosts(resolved));
    servers.push(start(pods[1].1, &[]));
    assert_eq!(agreed(&pods, &[1, 2], version - 1), version);
}

#[test]
fn invalid_dns_settings_are_refused_at_start() {
    for (flags, message) in [
        (&["--cluster-dns", "a b"][..], "expected NAME or NAME:PORT"),
        (&["--cluster-source", "dns"], "needs --cluster-dns"),
        (&["--cluster-dns", "_a._tcp.b:5"], "no port"),
        (
            &["--cluster-dns", "cache.lan", "--cluster-dns-names", "names"],
            "--cluster-dns-names: cannot be combined with --cluster-dns",
        ),
        (
            &["--cluster-dns", "cache.lan", "-o", "drop_privileges"],
            "drop_privileges",
        ),
    ] {
        let ended = run(flags, &[]);
        assert_eq!(ended.code, Some(64), "{flags:?}: {}", ended.stderr);
        assert!(ended.stderr.contains(message), "{}", ended.stderr);
    }
}

#[test]
fn a_replicating_node_serves_no_client_before_it_has_its_list() {
    let dns = NameServer::start(DnsAnswer::NoSuchName);
    let address = dns.address.to_string();
    // The only listed node is this one, so it connects to no peer.
    let ip = fresh_address();
    let listen = format!("-l{ip}:11311");
    let more = ["--copies=s:=dalli", &listen];
    let server = Server::start_unready(&flags(SERVICE, &address, &more));
    let mut client = Client::tcp((ip, 11311).into());
    client.send("stats cluster\r\n");
    let is_waiting = || server.log().contains("waiting for the node list");
    assert!(wait_until(is_waiting), "{}", server.log());
    dns.set_answer(DnsAnswer::Hosts(vec![("cache-0.cache.lan", ip)]));
    let lines = std::iter::repeat_with(|| client.line());
    let stats: String = lines.take_while(|line| line != "END").collect();
    assert!(stats.contains("cache-0.cache.lan"), "{stats}");
}
