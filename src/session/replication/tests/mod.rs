//! Tests of replication between two nodes, with real stores, sessions and messages, but no sockets. Time is simulated.

mod changes;
mod command;
mod held;
mod saved_state;
mod stored_forms;

use std::time::Duration;

use crate::cluster::placement::{Client, Placement};
use crate::cluster::replication::{CopyState, Failure, ScanStep};
use crate::cluster::{ConfigEndpoint, Node, NodeList};
use crate::config::Config;
use crate::protocol::text::messages;
use crate::session::testing::TestServer;

/// Simulated time between two requests of a primary.
const EXCHANGE_INTERVAL: Duration = Duration::from_millis(10);

fn nodes() -> Vec<Node> {
    ["a|10.0.0.1|11211", "b|10.0.0.2|11211"]
        .map(|node| node.parse().unwrap())
        .into()
}

fn config() -> Config {
    let mut config = Config::default();
    config.store.item_size_max = 2 << 20;
    config.cluster.copies = vec!["s:=gomemcache".parse().unwrap()];
    config
}

/// A node that has its node list, but has not started replication.
fn unstarted(index: usize, config: Config) -> TestServer {
    let mut server = TestServer::new(config);
    let shared = &mut server.shared;
    shared.endpoint = ConfigEndpoint::new(nodes().swap_remove(index));
    let list = NodeList::new(2, nodes()).unwrap();
    shared.endpoint.publish(&list).unwrap();
    shared.clock.advance_manually(Duration::ZERO);
    // Align the shared clock with the time of test requests, so that both agree as they do in the daemon.
    shared.clock.pause(true);
    shared.clock.shift(10);
    server
}

fn started(server: TestServer) -> TestServer {
    let seed = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0);
    server.shared.start_replication(None, seed).unwrap();
    server
}

fn node(index: usize) -> TestServer {
    started(unstarted(index, config()))
}

/// Keys whose primary is the node with this index.
fn keys_of(index: usize) -> impl Iterator<Item = String> {
    let placement = Placement::new(Client::Gomemcache, &nodes(), &[]);
    let keys = (0..).map(|number| format!("s:{number}"));
    keys.filter(move |key| placement.owner(key.as_bytes()) == Some(index))
}

/// A key whose primary is the first node.
fn first_key() -> String {
    keys_of(0).next().unwrap()
}

#[track_caller]
fn set(server: &TestServer, key: &str, value: &str) {
    let request = format!("set {key} 0 0 {}\r\n{value}\r\n", value.len());
    server.client(1).expect_reply(&request, "STORED\r\n");
}

fn maintain(server: &TestServer) {
    server.shared.clock.advance_manually(EXCHANGE_INTERVAL);
    while server.shared.maintain_replication() == ScanStep::More {}
}

/// Sends the requests of a primary through a session on its peer. They fail if there is no peer.
fn send_requests(primary: &TestServer, peer: Option<&TestServer>) {
    let shared = &primary.shared;
    let engine = &shared.replication().unwrap().engine;
    for link in engine.outgoing_links() {
        let Some(request) = engine.request(&link, shared) else {
            continue;
        };
        let reply = peer.map(|peer| {
            let mut bytes = Vec::new();
            messages::replicate_request(&mut bytes, &postcard::to_vec(&request).unwrap());
            let mut client = peer.client(2);
            let parts = bytes.chunks(10_000);
            let reply: Vec<u8> = parts.flat_map(|part| client.send(part)).collect();
            let (line, block) = reply.split_at(memchr::memchr(b'\n', &reply).unwrap() + 1);
            let size = messages::replicate_reply_size(line).unwrap();
            postcard::from_bytes(&block[..size]).unwrap()
        });
        shared.take_replication_reply(&link, &request, reply.ok_or(Failure::Silence));
    }
}

/// Lets a node find that its peer is unreachable.
fn lose_peer(server: &TestServer) {
    for _ in 0..5 {
        maintain(server);
        send_requests(server, None);
    }
}

struct TwoNodes([TestServer; 2]);

impl TwoNodes {
    fn new() -> Self {
        Self::of([node(0), node(1)])
    }

    fn of(servers: [TestServer; 2]) -> Self {
        let both = Self(servers);
        both.settle();
        both
    }

    fn exchange(&self) {
        let [first, second] = &self.0;
        maintain(first);
        maintain(second);
        send_requests(first, Some(second));
        send_requests(second, Some(first));
    }

    /// Exchanges messages until nothing is left.
    fn settle(&self) {
        let begun = self.0.each_ref().map(|server| server.shared.clock.uptime());
        let status = |index: usize| {
            let shared = &self.0[index].shared;
            let now = shared.clock.uptime();
            let engine = &shared.replication().unwrap().engine;
            let status = engine.peer_status(&nodes()[1 - index], now).unwrap();
            let is_settled = status.state == CopyState::Current
                && status.behind + 3 * EXCHANGE_INTERVAL < now - begun[index]
                && status.waiting_count == 0;
            (is_settled, status)
        };
        for _ in 0..2000 {
            self.exchange();
            if status(0).0 && status(1).0 {
                return;
            }
        }
        panic!("{:?}, {:?}", status(0).1, status(1).1);
    }

    /// Value, flags and time to live on each node.
    fn items(&self, key: &str) -> [String; 2] {
        let request = format!("mg {key} v f t u\r\n");
        self.0
            .each_ref()
            .map(|server| server.client(1).request(&request))
    }

    /// Whether each node has the key.
    fn has(&self, key: &str) -> [bool; 2] {
        self.items(key).map(|item| item.starts_with("VA"))
    }
}
