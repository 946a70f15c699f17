//! Tests of the replication engine of release 0.5.0 on two nodes, with real stores and sessions, but no sockets.
//!
//! Time is simulated. A link discards a batch that arrives long after the previous message, so with the real clock a
//! large batch would never be accepted on a busy machine.

#![expect(deprecated, reason = "the engine of release 0.5.0")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::super::testing::{TestServer, packet};
use crate::cluster::Node;
use crate::cluster::compat::replication::{CopyReply, CopyState};
use crate::cluster::placement::{Client, Placement};
use crate::cluster::{ConfigEndpoint, NodeList};
use crate::config::Config;
use crate::limits::{COPIED_VALUE_SIZE_MAX, COPY_MESSAGE_SIZE_MAX, COPY_SIZE_MAX};
use crate::protocol::ProtocolError;
use crate::protocol::text::replication;
use crate::session::replication::command::UPLOAD_COUNT_MAX;
use crate::store::PrefixTimes;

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
}

#[test]
fn a_value_that_cannot_be_copied_deletes_the_old_copy() {
    let both = TwoNodes::new();
    let key = owned_keys().next().unwrap();
    let size = COPIED_VALUE_SIZE_MAX + 1;
    for request in [
        format!("md {key} I\r\n"),
        format!("set {key} 0 0 {size}\r\n{}\r\n", "v".repeat(size)),
    ] {
        both.0[0]
            .client(1)
            .send(format!("set {key} 0 0 3\r\nold\r\n").as_bytes());
        both.settle();
        assert!(both.items(&key)[1].contains("old"));
        both.0[0].client(1).send(request.as_bytes());
        both.settle();
        let [original, copy] = both.items(&key);
        assert!(original.starts_with("VA") && copy == "EN\r\n", "{copy}");
    }
    assert_eq!(
        both.0[0]
            .shared
            .copies
            .get()
            .unwrap()
            .skipped
            .load(Ordering::Relaxed),
        1
    );
}

#[test]
fn the_longest_batch_fits_into_a_message() {
    let both = TwoNodes::new();
    let long = |key: String| format!("{key:0<250}");
    let placement = Placement::new(Client::Gomemcache, &nodes(), &[]);
    let mut keys: Vec<_> = (1000..1400)
        .map(|number| long(format!("s:{number}")))
        .collect();
    keys.retain(|key| placement.owner(key.as_bytes()) == Some(0));
    // The first batch is already nearly full when the largest value is added to it.
    for (index, key) in keys.iter().take(64).enumerate() {
        let size = if index == 63 {
            COPIED_VALUE_SIZE_MAX
        } else {
            4161
        };
        both.0[0]
            .client(1)
            .send(format!("set {key} 0 0 {size}\r\n{}\r\n", "v".repeat(size)).as_bytes());
    }
    both.settle();
    assert_eq!(both.0[1].shared.store.totals().curr_items, 64);
}

#[test]
fn a_flush_of_the_owner_removes_the_copies_and_one_of_the_holder_renews_them() {
    let both = TwoNodes::new();
    let key = owned_keys().next().unwrap();
    let set = format!("set {key} 0 0 1\r\nv\r\n");
    for (at, flush, is_kept) in [
        (0, "flush_all\r\n", false),
        (0, "flush_prefix s\r\n", false),
        (0, &format!("flush_prefix {key}\r\n"), false),
        (0, "flush_prefix t\r\n", true),
        (1, "flush_all\r\n", true),
        (0, "flush_all 30\r\n", false),
    ] {
        both.0[0].client(1).send(set.as_bytes());
        both.settle();
        both.0[at].client(1).expect_reply(flush, "OK\r\n");
        if flush.contains("30\r") {
            both.settle();
            assert!(both.items(&key)[1].starts_with("VA"));
            both.0[0].advance(40);
            both.0[0].shared.clock.shift(40);
        }
        both.settle();
        assert_eq!(
            both.items(&key).map(|item| item.starts_with("VA")),
            [is_kept; 2],
            "{flush}"
        );
    }
}

#[test]
fn no_deleted_value_stays_while_threads_change_one_key() {
    let both = TwoNodes::new();
    let key = owned_keys().next().unwrap();
    for round in 0..30 {
        let has_ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let both = &both;
            let key = &key;
            scope.spawn(|| {
                while !has_ended.load(Ordering::Relaxed) {
                    both.exchange();
                }
            });
            let work = move |number: usize| {
                let mut client = both.0[(round + number / 4) % 2].client(1);
                for _ in 0..50 {
                    client.send(format!("set {key} 0 0 1\r\nv\r\ndelete {key}\r\n").as_bytes());
                }
            };
            let threads: Vec<_> = (0..8)
                .map(|number| scope.spawn(move || work(number)))
                .collect();
            let results: Vec<_> = threads
                .into_iter()
                .map(|thread| thread.join().is_ok())
                .collect();
            has_ended.store(true, Ordering::Relaxed);
            assert_eq!(results, [true; 8]);
        });
        both.settle();
        assert_eq!(both.items(&key), ["EN\r\n"; 2]);
    }
}

#[test]
fn a_wrong_message_gets_an_error_and_is_not_executed() {
    let long = format!(
        "copies {0}\r\n{1}\r\n",
        COPY_MESSAGE_SIZE_MAX + 1,
        "\n".repeat(COPY_MESSAGE_SIZE_MAX + 1)
    );
    let with = node(0);
    let without = TestServer::new(Config::default());
    for (server, request, reply) in [
        (&with, "copies\r\n", "COPIES 0\r\n\r\n"),
        (
            &with,
            "copies 11\r\nflush_all\r\n\r\n",
            "CLIENT_ERROR bad data chunk\r\n",
        ),
        (&with, "copies 0\r\n\r\n", "CLIENT_ERROR bad data chunk\r\n"),
        (&with, "copies x\r\n", "ERROR\r\n"),
        (&with, &long, "SERVER_ERROR object too large for cache\r\n"),
        (&without, "copies\r\n", "ERROR\r\n"),
        (&without, "copies 11\r\nflush_all\r\n\r\n", "ERROR\r\n"),
    ] {
        server
            .client(1)
            .expect_reply(&format!("{request}mn\r\n"), &format!("{reply}MN\r\n"));
    }
    assert!(with.client(1).datagram(b"copies\r\n").is_empty());
}

#[test]
fn only_a_limited_number_of_long_messages_can_be_arriving() {
    let server = node(0);
    let begin = |id| {
        let mut client = server.client(id);
        client.send(b"copies 5000\r\n");
        client
    };
    let mut clients: Vec<_> = (1..=UPLOAD_COUNT_MAX as u64 + 1).map(begin).collect();
    let block = format!("{}\r\n", "\n".repeat(5000));
    clients[UPLOAD_COUNT_MAX].expect_reply(&block, "SERVER_ERROR Out of memory during read\r\n");
    clients.truncate(UPLOAD_COUNT_MAX - 1);
    begin(1).expect_reply(&block, "CLIENT_ERROR bad data chunk\r\n");
}

#[test]
fn messages_need_all_permissions_for_all_keys() {
    let users = "node:x\napp:x\nuser app +@all ~s:*\nreader:x\nuser reader +@read +@admin\n";
    let server = TestServer::with_users(users, |it| it.cluster = config().cluster);
    server.shared.start_copies(1);
    server
        .client_of("node")
        .expect_reply("copies\r\n", "COPIES 0\r\n\r\n");
    let denied = str::from_utf8(ProtocolError::PermissionDenied.reply()).unwrap();
    for user in ["app", "reader"] {
        server
            .client_of(user)
            .expect_reply("copies 4\r\nmn\r\n\r\n", denied);
    }
}

#[test]
fn a_write_from_the_other_node_wakes_waiting_clients_and_is_logged_to_watchers() {
    let both = TwoNodes::new();
    let [primary, failover] = &both.0;
    let mut rules = PrefixTimes::default();
    rules.set(b"s:", 60_000).unwrap();
    primary.shared.set_wait(&rules);
    let mut watcher = primary.client(3);
    watcher.expect_reply("watch changes\r\n", "OK\r\n");
    for (key, size) in owned_keys().zip([1, COPY_SIZE_MAX + 1]) {
        let get = format!("get {key}\r\n");
        let mut computing = [primary.client(4), primary.client(5)];
        for client in &mut computing {
            client.expect_reply(&get, "END\r\n");
        }
        let mut waiter = primary.client(6);
        waiter.expect_reply(&get, "");
        assert_eq!(primary.shared.miss_lock_counts().waiting_clients, 1);

        let value = "v".repeat(size);
        let set = format!("set {key} 0 0 {size}\r\n{value}\r\n");
        failover.client(1).expect_reply(&set, "STORED\r\n");
        both.settle();
        assert_eq!(primary.shared.miss_lock_counts().waiting_clients, 0);
        waiter.expect_reply("", &format!("VALUE {key} 0 {size}\r\n{value}\r\nEND\r\n"));

        let delete = format!("delete {key}\r\n");
        failover.client(1).expect_reply(&delete, "DELETED\r\n");
        both.settle();
        let log = String::from_utf8(watcher.send(b"")).unwrap();
        let changes: Vec<_> = log
            .lines()
            .filter_map(|line| line.split_once(" key="))
            .collect();
        let key = key.replace(':', "%3A");
        let expected =
            ["stored", "deleted"].map(|it| format!("{key} cmd=copies action={it} cfd=0"));
        assert_eq!(changes.iter().map(|it| it.1).collect::<Vec<_>>(), expected);
    }
}
