//! A share between two nodes, with real stores, sessions and messages, but no sockets. Time is simulated. The rules of
//! the turns are tested in `cluster/rebalance`, and these tests show that every kind of request obeys them.

use std::assert_matches;
use std::ops::RangeFrom;
use std::time::Duration;

use crate::cluster::placement::Client;
use crate::cluster::rebalance::{Limits, Next, Plan, Relay, Reply, Request, Routes, Scheme};
use crate::cluster::{ConfigEndpoint, Node, NodeList};
use crate::config::Config;
use crate::protocol::text::messages;
use crate::session::testing::{TestClient, TestServer, header};

const SOURCE: usize = 0;
const TARGET: usize = 1;

const REFUSAL: &str = "SERVER_ERROR the key is moving to another node, try again\r\n";

fn nodes() -> [Node; 2] {
    ["a|10.0.0.1|11211", "b|10.0.0.2|11211"].map(|node| node.parse().unwrap())
}

/// The second node replaces the first, so all keys move.
fn plan() -> Plan {
    let [old, new] = nodes();
    Plan {
        attempt: 1,
        old: NodeList::new(2, vec![old]).unwrap(),
        new: NodeList::new(3, vec![new]).unwrap(),
        scheme: Scheme {
            client: Client::Gomemcache,
            unhashed: Vec::new(),
            replicated: Vec::new(),
        },
        failed: Vec::new(),
        refresh: Duration::from_secs(90),
    }
}

fn servers() -> [TestServer; 2] {
    nodes().map(|node| {
        let mut config = Config::default();
        config.store.item_size_max = 2 << 20;
        // Only the daemon writes it.
        config.cluster.state_file = Some("state".into());
        let mut server = TestServer::new(config);
        let shared = &mut server.shared;
        shared.endpoint = ConfigEndpoint::new(node);
        shared.endpoint.publish(&plan().old).unwrap();
        shared.clock.advance_manually(Duration::ZERO);
        shared.clock.pause(true);
        shared.clock.shift(10);
        server
    })
}

fn call(link: &mut TestClient<'_>, request: &Request) -> Reply {
    let mut bytes = Vec::new();
    messages::move_request(&mut bytes, &postcard::to_vec(request).unwrap());
    let parts = bytes.chunks(10_000);
    let reply: Vec<u8> = parts.flat_map(|part| link.send(part)).collect();
    let (line, block) = reply.split_at(memchr::memchr(b'\n', &reply).unwrap() + 1);
    let size = messages::move_reply_size(line.trim_ascii_end()).unwrap();
    postcard::from_bytes(&block[..size]).unwrap()
}

struct Links<'s> {
    servers: &'s [TestServer; 2],
    links: [TestClient<'s>; 2],
    relay: Relay,
    now: Duration,
}

impl<'s> Links<'s> {
    /// Opens the share, and copies its items.
    fn open(servers: &'s [TestServer; 2]) -> Self {
        let mut links = servers.each_ref().map(|server| server.client(100));
        for (own, link) in links.iter_mut().enumerate() {
            let (plan, epoch_s) = (plan(), 0);
            let reply = call(link, &Request::Open { plan, own, epoch_s });
            assert_matches!(reply, Reply::Status(_));
        }
        let now = Duration::ZERO;
        let relay = Relay::new(&Routes::new(plan()), None, now, Limits::default());
        let mut opened = Self {
            servers,
            links,
            relay,
            now,
        };
        opened.carry();
        opened
    }

    fn wait(&mut self, time: Duration) {
        self.now += time;
        for server in self.servers {
            server.shared.clock.advance_manually(time);
            server.shared.rebalance.shares.tick(&server.shared);
        }
    }

    /// Runs the relay for long enough to pass a turn, or to send a large value.
    fn carry(&mut self) {
        for _ in 0..40 {
            self.wait(Duration::from_millis(1));
            for (node, link) in self.links.iter_mut().enumerate() {
                if let Next::Send(exchange) = self.relay.next(node, self.now) {
                    match call(link, &Request::Exchange(exchange)) {
                        Reply::Exchanged(reply) => self.relay.take_reply(node, reply, self.now),
                        other => panic!("{other:?}"),
                    };
                }
            }
        }
    }

    /// Sends a request that must wait, and returns the reply that it gets after the relay has run.
    #[track_caller]
    fn send_held(&mut self, client: &mut TestClient<'_>, request: &[u8]) -> Vec<u8> {
        assert_eq!(client.send(request), b"");
        self.carry();
        client.send(b"")
    }
}

const WRITES: [&str; 15] = [
    "set k 7 100 1\r\n1\r\n",
    "replace k 8 0 1\r\n2\r\n",
    "append k 0 0 1\r\n3\r\n",
    "prepend k 0 0 1\r\n4\r\n",
    "incr k 5\r\n",
    "decr k 2\r\n",
    "touch k 200\r\n",
    "gat 300 k\r\n",
    "mg k T400\r\n",
    "ma k D7\r\n",
    "delete k\r\n",
    "add k 0 0 1\r\n5\r\n",
    "md k\r\n",
    "ma k N500 J9\r\n",
    "flush_all\r\n",
];

#[test]
fn every_write_waits_for_the_turn_and_reaches_the_other_node() {
    let (servers, single) = (servers(), TestServer::new(Config::default()));
    let mut links = Links::open(&servers);
    let mut clients = servers.each_ref().map(|server| server.client(1));
    let mut single = single.client(1);
    for (write, node) in WRITES.iter().zip([TARGET, SOURCE].into_iter().cycle()) {
        let reply = links.send_held(&mut clients[node], write.as_bytes());
        assert_eq!(String::from_utf8(reply).unwrap(), single.request(write));
        links.carry();
        let item = single.request("mg k v f t\r\n");
        for client in &mut clients {
            assert_eq!(client.request("mg k v f t\r\n"), item, "{write}");
        }
    }
}

#[test]
fn a_binary_write_waits_too() {
    let servers = servers();
    servers[SOURCE].client(1).request("set k 0 0 1\r\n1\r\n");
    let mut links = Links::open(&servers);
    let delete = [header(4, 0, 1, 1), b"k".to_vec()].concat();
    let reply = links.send_held(&mut servers[TARGET].client(1), &delete);
    assert_eq!(reply[6..8], [0, 0]);
    links.carry();
    (servers[SOURCE].client(1)).expect_reply("get k\r\n", "END\r\n");
}

#[test]
fn reads_wait_for_a_recent_copy_and_then_fail() {
    let servers = servers();
    servers[SOURCE].client(1).request("set k 0 0 1\r\n1\r\n");
    let mut links = Links::open(&servers);
    let mut reader = servers[TARGET].client(1);
    for (read, value) in ["get k\r\n", "get other k\r\n", "mg k v\r\n"]
        .iter()
        .zip(2..)
    {
        let mut writer = servers[SOURCE].client(1);
        let write = format!("set k 0 0 1\r\n{value}\r\n");
        if writer.request(&write).is_empty() {
            links.carry();
            writer.expect_reply("", "STORED\r\n");
        }
        links.wait(Limits::default().lag);
        let reply = links.send_held(&mut reader, read.as_bytes());
        assert_eq!(String::from_utf8(reply).unwrap(), writer.request(read));
    }
    let mut writer = servers[SOURCE].client(1);
    writer.request("delete other\r\n");
    links.carry();
    writer.request("");
    links.wait(Limits::default().lag);
    reader.expect_reply("mg k v\r\n", "");
    links.wait(Limits::default().hold);
    reader.expect_reply("", REFUSAL);
}

#[test]
fn a_value_that_is_still_arriving_does_not_keep_the_turn() {
    let servers = servers();
    let mut links = Links::open(&servers);
    let [mut slow, mut other] = servers.each_ref().map(|server| server.client(1));
    let value = "v".repeat(1_500_000);
    let head = format!("set k 0 0 {}\r\n{value}", value.len() + 1);
    slow.expect_reply(&head, "");
    let reply = links.send_held(&mut other, b"add k 0 0 1\r\n1\r\n");
    assert_eq!(reply, b"STORED\r\n");
    assert_eq!(links.send_held(&mut slow, b"!\r\n"), b"STORED\r\n");
    links.carry();
    let expected = format!("VA {}\r\n{value}!\r\n", value.len() + 1);
    assert!(other.request("mg k v\r\n") == expected);
}

#[test]
fn a_refused_logout_still_takes_effect() {
    let servers = servers();
    let [mut old, mut new] = servers.each_ref().map(|server| server.client(1));
    old.request("set k 0 0 1\r\n1\r\n");
    let mut links = Links::open(&servers);
    new.expect_reply("delete k\r\n", "");
    links.wait(Limits::default().hold);
    new.expect_reply("", REFUSAL);
    links.carry();
    links.carry();
    old.expect_reply("get k\r\n", "END\r\n");
    new.expect_reply("get k\r\n", "END\r\n");
}

/// Sets new keys of the largest size until the client is held, and returns how many.
fn set_until_held(client: &mut TestClient<'_>, numbers: &mut RangeFrom<u32>, value: &str) -> usize {
    let set = |number| format!("set {number:0250} 0 0 {}\r\n{value}\r\n", value.len());
    let replies = numbers.take(100_000).map(|it| client.request(&set(it)));
    replies.take_while(|reply| !reply.is_empty()).count()
}

#[test]
fn a_bulk_writer_waits_for_the_link_and_delays_nobody_else() {
    let servers = servers();
    let mut links = Links::open(&servers);
    let [mut bulk, mut other] = [1, 2].map(|id| servers[SOURCE].client(id));
    let (mut numbers, value) = (0.., "v".repeat(100_000));
    other.expect_reply("set k 0 0 1\r\n0\r\n", "STORED\r\n");
    assert_eq!(set_until_held(&mut bulk, &mut numbers, &value), 6);
    other.expect_reply("set k 0 0 1\r\n1\r\n", "STORED\r\n");
    links.carry();
    bulk.expect_reply("", "STORED\r\n");
    // It also gets on while the command is stalled.
    set_until_held(&mut bulk, &mut numbers, &value);
    links.wait(Limits::default().lag);
    bulk.expect_reply("", "STORED\r\n");
}

#[test]
fn many_bulk_writers_share_one_quota() {
    let servers = servers();
    let _links = Links::open(&servers);
    let mut clients: Vec<_> = (1..=20).map(|id| servers[SOURCE].client(id)).collect();
    let value = "v".repeat(100_000);
    let set = |(number, client): (usize, &mut TestClient<'_>)| {
        client.request(&format!("set {number} 0 0 {}\r\n{value}\r\n", value.len()))
    };
    let replies = clients.iter_mut().enumerate().map(set);
    assert_eq!(replies.filter(|reply| !reply.is_empty()).count(), 6);
}

#[test]
fn a_flood_of_sets_during_a_stall_costs_no_other_item() {
    for node in [SOURCE, TARGET] {
        let servers = servers();
        servers[SOURCE].client(1).request("set k 0 0 1\r\n1\r\n");
        let mut links = Links::open(&servers);
        for server in &servers {
            server.shared.endpoint.publish(&plan().new).unwrap();
        }
        let (mut flood, mut numbers) = (servers[node].client(1), 0..);
        loop {
            set_until_held(&mut flood, &mut numbers, "");
            links.wait(Limits::default().lag);
            if flood.request("").is_empty() {
                links.wait(Limits::default().hold);
                if flood.request("").is_empty() {
                    break;
                }
            }
            assert!(numbers.start < 100_000, "the flood is not held");
        }
        (0..10).for_each(|_| links.carry());
        for server in &servers {
            (server.client(2)).expect_reply("mg k v\r\n", "VA 1\r\n1\r\n");
        }
    }
}

#[test]
fn a_lost_link_closes_the_target_and_leaves_the_source_alone() {
    let servers = servers();
    let [mut old, mut new] = servers.each_ref().map(|server| server.client(1));
    old.request("set k 0 0 1\r\n1\r\n");
    let links = Links::open(&servers);
    new.expect_reply("mg k v\r\n", "VA 1\r\n1\r\n");
    drop(links);
    new.expect_reply("mg k v\r\n", "EN\r\n");
    new.expect_reply("set k 0 0 1\r\n2\r\nmn\r\n", &format!("{REFUSAL}MN\r\n"));
    old.expect_reply("incr k 1\r\n", "2\r\n");
}

/// Otherwise a busy node reads a change more slowly than its clients write, and requests time out waiting for a turn.
#[test]
fn a_large_message_is_received_like_a_large_value() {
    let servers = servers();
    let mut client = servers[SOURCE].client(1);
    assert_eq!(client.request("move 500000\r\nzz"), "");
    assert_eq!(client.session.missing_value_size(), 499_998);
    let reply = client.request(&format!("{}\r\nmn\r\n", "z".repeat(499_998)));
    assert_eq!(reply, "CLIENT_ERROR bad data chunk\r\nMN\r\n");
}

#[test]
fn an_invalid_message_gets_an_error_and_changes_nothing() {
    let servers = servers();
    let mut client = servers[SOURCE].client(1);
    client.request("set k 0 0 1\r\n1\r\n");
    for message in ["move 2\r\nzz\r\n", "move 1\r\n\u{1}\r\n"] {
        let reply = client.request(message);
        assert!(reply.starts_with("CLIENT_ERROR"), "{message}: {reply}");
    }
    for own in [2, usize::MAX] {
        let (plan, epoch_s) = (plan(), i64::MIN);
        let reply = call(&mut client, &Request::Open { plan, own, epoch_s });
        assert_matches!(reply, Reply::Refused(_));
    }
    client.expect_reply("incr k 1\r\n", "2\r\n");
}
