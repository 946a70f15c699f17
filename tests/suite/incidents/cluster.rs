//! Incidents in a cluster whose node list comes from a file.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use rustix::process::Signal;
use socket2::{Domain, Socket, Type};
use tempfile::NamedTempFile;

use super::Site;
use crate::support::cli::larder_ok;
use crate::support::process::wait_until;
use crate::support::server::free_port;
use crate::support::{Authority, Server, path_text, text_file};

/// Starts a node and its peers, and waits until the node has found them.
pub(super) fn start_nodes(peer_count: usize, flags: &[&str]) -> (Site, Vec<Server>, NamedTempFile) {
    let ports: Vec<u16> = (0..=peer_count).map(|_| free_port()).collect();
    let entries = ports
        .iter()
        .map(|port| format!("n{port}|127.0.0.1|{port}\n"));
    let nodes = text_file(&entries.collect::<String>());
    let file = format!("--cluster-file={}", path_text(nodes.path()));
    let start = |port| {
        Server::start_bare(&[&["-l127.0.0.1", &format!("-p{port}"), "-U0", &file], flags].concat())
    };
    let peers = ports[1..].iter().map(start).collect();
    let mut site = Site::start(&[&[format!("-p{}", ports[0]).as_str(), &file], flags].concat());
    for index in 1..=peer_count {
        assert!(wait_until(|| peer_state(&mut site, index) == "reachable"));
    }
    (site, peers, nodes)
}

fn start_cluster() -> (Site, Server, NamedTempFile) {
    let (site, mut peers, nodes) = start_nodes(1, &[]);
    (site, peers.remove(0), nodes)
}

fn peer_state(site: &mut Site, index: usize) -> String {
    let state = site
        .client
        .find_stat("stats cluster", &format!("node:{index}:state"));
    state.expect("a listed node")
}

#[test]
fn a_frozen_node_is_unreachable_until_it_resumes() {
    let (mut site, peer, _nodes) = start_cluster();
    peer.pause();
    site.pass_ten_seconds();
    assert!(wait_until(|| peer_state(&mut site, 1) == "unreachable"));
    peer.signal(Signal::CONT);
    assert!(wait_until(|| peer_state(&mut site, 1) == "reachable"));
}

#[test]
fn the_probes_of_a_node_are_no_failures_even_with_tls() {
    let authority = Authority::new();
    let [first, second] = [free_port(), free_port()];
    let nodes = text_file(&format!("a|127.0.0.1|{first}\nb|127.0.0.1|{second}\n"));
    let file = format!("--cluster-file={}", path_text(nodes.path()));
    let mut site = Site::start(&[&format!("-p{first}"), &file]);
    let listen = format!("-l127.0.0.1:{second}");
    let mut peer = Site::start(&[&listen, "-Z", "-o", &authority.words()]);
    let opened = peer.client.stat("total_connections");
    assert!(wait_until(|| {
        site.pass_ten_seconds();
        peer.client.stat("total_connections") >= opened + 2
    }));
    assert_eq!(peer_state(&mut site, 1), "reachable");
    assert_eq!(peer.client.stat("ssl_handshake_errors"), 0);
    let failures = peer.client.list("stats failures").concat();
    assert!(!failures.contains("kind:"), "{failures}");
}

#[test]
fn clients_that_cannot_reach_one_node() {
    let (mut site, peers, _nodes) = start_nodes(2, &["--copies=s:=gomemcache"]);
    // The first node is the failover node of the third.
    let write = |site: &mut Site, owners: &[u32]| {
        let keys = (0..300).map(|number| format!("s:{number}"));
        for key in keys.filter(|key| owners.contains(&(crc32fast::hash(key.as_bytes()) % 3))) {
            site.client
                .ask(format!("set {key} 0 0 1\r\nx\r\n"), "STORED\r\n");
        }
        site.client.find_stat("stats cluster", "copies_misplaced")
    };
    assert!(wait_until(|| {
        let links = site.client.list("stats cluster");
        links
            .iter()
            .filter(|line| line.ends_with(":copies current"))
            .count()
            == 2
    }));
    assert!(wait_until(|| write(&mut site, &[0, 2]).is_some()));
    let text = String::from_utf8(site.doctor(&["--json"]).stdout).expect("text");
    assert!(
        text.contains(&format!("failing over from {}", peers[1].address())),
        "{text}"
    );
    assert!(!text.contains("hashing scheme"), "{text}");
}

#[test]
fn a_node_that_has_crashed() {
    let (mut site, peer, _nodes) = start_cluster();
    let address = peer.address().to_string();
    drop(peer);
    let words = [
        "1 of 2 nodes is unreachable",
        &address,
        "connection refused",
        "start larderd",
    ];
    site.expect_cause(&words, |_| ());
    let nodes = larder_ok(&site.server.address().to_string(), &["cluster", "nodes"]);
    assert!(nodes.contains("unreachable"), "{nodes}");
    let logged = format!("node unreachable  node={address}");
    assert!(wait_until(|| site.server.log().contains(&logged)));
}

/// Reads keys over a connection from 127.0.0.`host`.
fn read_from_host(host: u8, server: SocketAddr, keys: &[&str]) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    let source = SocketAddr::from((Ipv4Addr::new(127, 0, 0, host), 0));
    socket.bind(&source.into()).expect("a loopback address");
    socket.connect(&server.into()).expect("a connection");
    let mut stream = TcpStream::from(socket);
    let request = format!("get {}\r\n", keys.join(" "));
    stream.write_all(request.as_bytes()).expect("a request");
    let mut lines = BufReader::new(stream).lines();
    assert!(lines.any(|line| line.expect("a reply") == "END"));
}

#[test]
fn a_client_that_uses_a_single_node() {
    let (mut site, _peer, _nodes) = start_cluster();
    let server = site.server.address();
    let keys: Vec<String> = (0..120)
        .map(|number| format!("user:{}", number * 7919))
        .collect();
    let all: Vec<&str> = keys.iter().map(String::as_str).collect();
    // gomemcache's hashing scheme.
    let is_local = |key: &&str| crc32fast::hash(key.as_bytes()).is_multiple_of(2);
    let local: Vec<&str> = all.iter().copied().filter(is_local).collect();
    assert!(wait_until(|| {
        read_from_host(11, server, &local);
        read_from_host(12, server, &all[..50]);
        site.client
            .find_stat("stats cluster", "misrouting:0:address")
            .is_some()
    }));
    let found = site.expect_cause(&["127.0.0.12", "outdated node list", "gomemcache"], |_| ());
    assert!(!found.contains("127.0.0.11"), "{found}");
}
