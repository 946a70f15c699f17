//! A round trip through the replication engine of release 0.5.0, on two nodes with real stores and sessions, but no
//! sockets. The daemon does not run that engine, so this only guards its hooks in the writes and flushes.
//!
//! Time is simulated. A link discards a batch that arrives long after the previous message, so with the real clock a
//! large batch would never be accepted on a busy machine.

#![expect(deprecated, reason = "the engine of release 0.5.0")]

use std::time::Duration;

use super::super::testing::{TestServer, packet};
use crate::cluster::Node;
use crate::cluster::compat::replication::{CopyReply, CopyState};
use crate::cluster::placement::{Client, Placement};
use crate::cluster::{ConfigEndpoint, NodeList};
use crate::config::Config;
use crate::protocol::text::replication;

/// Simulated time between two requests of the primary.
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

fn node(index: usize) -> TestServer {
    let mut server = TestServer::new(config());
    server.shared.endpoint = ConfigEndpoint::new(nodes().swap_remove(index));
    server
        .shared
        .endpoint
        .publish(&NodeList::new(2, nodes()).unwrap())
        .unwrap();
    server.shared.clock.advance_manually(Duration::ZERO);
    server.shared.start_copies(index as u64 * 1000 + 1000);
    // Align the shared clock with the time of test requests, so that both agree as they do in the daemon.
    server.shared.clock.pause(true);
    server.shared.clock.shift(10);
    server
}

/// Keys for which the first node is the primary.
fn owned_keys() -> impl Iterator<Item = String> {
    let placement = Placement::new(Client::Gomemcache, &nodes(), &[]);
    let keys = (0..).map(|number| format!("s:{number}"));
    keys.filter(move |key| placement.owner(key.as_bytes()) == Some(0))
}

/// The first node is the primary for all keys that the tests use.
struct TwoNodes([TestServer; 2]);

impl TwoNodes {
    fn new() -> Self {
        let both = Self([node(0), node(1)]);
        for key in owned_keys().take(30) {
            both.0[0]
                .client(1)
                .send(format!("delete {key}\r\n").as_bytes());
        }
        both.settle();
        both
    }

    /// Sends one replication request from the first node through a session on the second.
    fn exchange(&self) {
        let ([owner, holder], other) = (&self.0, nodes().swap_remove(1));
        for server in &self.0 {
            server.shared.clock.advance_manually(EXCHANGE_INTERVAL);
            while server
                .shared
                .maintain_copies(server.shared.copies.get().unwrap())
            {}
        }
        let links = &owner.shared.copies.get().unwrap().links;
        let request = links.request(0, &other, &owner.shared).unwrap();
        let mut bytes = Vec::new();
        replication::request(&mut bytes, &postcard::to_allocvec(&request).unwrap());
        let mut client = holder.client(2);
        let reply: Vec<u8> = bytes
            .chunks(10_000)
            .flat_map(|part| client.send(part))
            .collect();
        let (line, block) = reply.split_at(memchr::memchr(b'\n', &reply).unwrap() + 1);
        let reply: CopyReply =
            postcard::from_bytes(&block[..replication::reply_size(line).unwrap()]).unwrap();
        links.take_reply(&request, Some(reply), &owner.shared);
    }

    /// Exchanges messages until nothing is left.
    fn settle(&self) {
        let owner = &self.0[0].shared;
        let other = nodes().swap_remove(1);
        let begun = owner.clock.uptime();
        loop {
            self.exchange();
            let now = owner.clock.uptime();
            let status = owner
                .copies
                .get()
                .unwrap()
                .links
                .status(&other, now)
                .unwrap();
            if status.state == CopyState::Current
                && status.behind < now - begun
                && status.waiting_count == 0
            {
                return;
            }
            assert!(now - begun < Duration::from_secs(1), "{status:?}");
        }
    }

    /// Value, flags and time to live on each node.
    fn items(&self, key: &str) -> [String; 2] {
        let request = format!("mg {key} v f t u\r\n");
        self.0
            .each_ref()
            .map(|server| String::from_utf8(server.client(1).send(request.as_bytes())).unwrap())
    }
}

#[test]
fn each_command_that_changes_an_item_changes_its_copy_in_both_directions() {
    let both = TwoNodes::new();
    let key = owned_keys().next().unwrap();
    let large = "v".repeat(300_000);
    let large_item = format!("VA 300000 f0 t-1\r\n{large}\r\n");
    let text = |request: &str| request.replace("KEY", &key).into_bytes();
    let table = [
        (text("add KEY 7 60 1\r\n1\r\n"), "VA 1 f7 t60\r\n1\r\n"),
        (text("append KEY 0 0 1\r\n2\r\n"), "VA 2 f7 t60\r\n12\r\n"),
        (text("incr KEY 3\r\n"), "VA 2 f7 t60\r\n15\r\n"),
        (text("ma KEY MD T70\r\n"), "VA 2 f7 t70\r\n14\r\n"),
        (text("touch KEY 80\r\n"), "VA 2 f7 t80\r\n14\r\n"),
        (text("gat 90 KEY\r\n"), "VA 2 f7 t90\r\n14\r\n"),
        (text("gat 91 other KEY\r\n"), "VA 2 f7 t91\r\n14\r\n"),
        (text("mg KEY T92\r\n"), "VA 2 f7 t92\r\n14\r\n"),
        (
            packet(0x1c, &[0, 0, 0, 93], key.as_bytes(), b""),
            "VA 2 f7 t93\r\n14\r\n",
        ),
        (
            packet(0x01, &[0; 8], key.as_bytes(), b"b"),
            "VA 1 f0 t-1\r\nb\r\n",
        ),
        (text("md KEY x\r\n"), "VA 0 f0 t-1\r\n\r\n"),
        (text("delete KEY\r\n"), "EN\r\n"),
        (
            text(&format!("set KEY 0 0 300000\r\n{large}\r\n")),
            &large_item,
        ),
        // Refused as too large, which deletes the old value.
        (text("set KEY 0 0 3000000\r\n"), "EN\r\n"),
        (text("set KEY 0 0 1\r\nv\r\n"), "VA 1 f0 t-1\r\nv\r\n"),
        (text("touch KEY -1\r\n"), "EN\r\n"),
    ];
    for server in &both.0 {
        for (request, item) in &table {
            let mut client = server.client(1);
            request
                .chunks(10_000)
                .for_each(|part| drop(client.send(part)));
            both.settle();
            let shown = request[..request.len().min(40)].escape_ascii();
            assert!(both.items(&key) == [*item; 2], "{shown}");
        }
    }
    for flush in ["flush_all\r\n", "flush_prefix s\r\n"] {
        for request in [text("set KEY 0 0 1\r\nv\r\n"), text(flush)] {
            both.0[0].client(1).send(&request);
            both.settle();
        }
        assert_eq!(both.items(&key), ["EN\r\n"; 2], "{flush}");
    }
}
