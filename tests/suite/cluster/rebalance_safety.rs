//! Rebalancing keeps concurrent writes and never brings back stale values, even with two node lists in use, little
//! traffic, two operators, skewed clocks, or the wrong hashing scheme.

use std::net::SocketAddr;

use larder::cluster::placement::{Client as Rules, Placement};
use larder::cluster::{Node, NodeList};
use rustix::process::Signal;

use super::application::Application;
use super::rebalance::{
    RunningChange, await_items, await_nodes, cluster, connect, count, fill, name, node, owner,
};
use super::sampling::sampled_fails;
use crate::support::cli::{larder_fails, larder_ok};
use crate::support::packet::{Packet, Reply, opcode};
use crate::support::process::wait_until;
use crate::support::server::free_port;
use crate::support::{Client, Server};

/// For clusters without requests, whose clients need no time to follow the list.
const QUICK: [&str; 4] = ["--placement", "ketama", "--refresh", "0.1"];

/// The values of [`fill`].
fn filled() -> String {
    "v".repeat(1000)
}

/// Adds a node to a cluster without requests.
#[track_caller]
fn join(server: &Server, new: &Server) -> String {
    let new = node(new);
    let words = [&["cluster", "join", &new], &QUICK[..]].concat();
    larder_ok(&name(server), &words)
}

/// A client that never asks for another node list.
struct ListClient {
    placement: Placement,
    connections: Vec<Client>,
}

impl ListClient {
    fn new(servers: &[&Server]) -> Self {
        let nodes: Vec<Node> = servers
            .iter()
            .map(|it| node(it).parse().expect("a node"))
            .collect();
        let list = NodeList::new(1, nodes).expect("a list");
        let connect = |node: &Node| {
            let ip = node.ip().expect("an address");
            Client::tcp(SocketAddr::new(ip, node.port()))
        };
        Self {
            placement: Placement::new(Rules::Ketama, list.nodes(), &[]),
            connections: list.nodes().iter().map(connect).collect(),
        }
    }

    fn owner(&self, key: &str) -> usize {
        self.placement.owner(key.as_bytes()).expect("a node")
    }

    fn connection(&mut self, key: &str) -> &mut Client {
        let owner = self.owner(key);
        &mut self.connections[owner]
    }

    fn set(&mut self, key: &str, value: &str) {
        let request = format!("set {key} 0 0 {}\r\n{value}\r\n", value.len());
        self.connection(key).ask(request, "STORED\r\n");
    }

    fn get(&mut self, key: &str) -> Option<String> {
        let lines = self.connection(key).list(&format!("get {key}"));
        lines.into_iter().nth(1)
    }

    /// All keys have this value. `result` explains a failure.
    #[track_caller]
    fn expect(&mut self, keys: &[String], value: &str, result: &str) {
        let values: Vec<String> = keys.iter().filter_map(|key| self.get(key)).collect();
        let old = values.iter().filter(|found| *found != value).count();
        let misses = keys.len() - values.len();
        assert_eq!((misses, old), (0, 0), "misses and old values: {result}");
    }
}

/// Keys that clients with the new list look for on this server.
fn keys_on(server: &Server, all: &[&Server], prefix: &str, count: usize) -> Vec<String> {
    let keys = (0..).map(|number| format!("{prefix}:{number}"));
    let is_there = |key: &String| owner(Rules::Ketama, all, key).address() == server.address();
    keys.filter(is_there).take(count).collect()
}

#[test]
fn sessions_locks_and_counters_are_the_same_for_clients_with_the_old_and_the_new_list() {
    larder_test_support::long_running!();
    const ROUNDS: usize = 6;
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let (first, second) = (&servers[0], &servers[1]);
    let all = [first, second, &new];
    let mut clients = [ListClient::new(&[first, second]), ListClient::new(&all)];
    let keys = |prefix| keys_on(&new, &all, prefix, 100);
    let (sessions, locks, counters) = (keys("session"), keys("lock"), keys("counter"));
    for key in &counters {
        clients[0].set(key, "0");
    }
    let join = ["join", &node(&new), "--placement", "ketama"];
    let change = RunningChange::start(first, &join);
    all.iter().for_each(|server| await_nodes(server, 3));

    // Changes are copied in their order, so the last one of each old node shows that all have arrived.
    let last = keys("~last");
    let last = [0, 1].map(|owner| last.iter().find(|key| clients[0].owner(key) == owner));
    let last = last.map(|key| key.expect("a key").clone());
    for round in 1..=ROUNDS {
        let value = round.to_string();
        let [writer, reader] = &mut clients;
        for key in &sessions {
            writer.set(key, &value);
        }
        for key in &locks {
            let request = format!("add {key} 0 60 1\r\nw\r\n");
            writer.connection(key).ask(request, "STORED\r\n");
        }
        for key in &counters {
            let request = format!("incr {key} 1\r\n");
            writer.connection(key).ask(request, format!("{value}\r\n"));
        }
        for key in &last {
            writer.set(key, &value);
            assert!(wait_until(|| reader.get(key).as_ref() == Some(&value)));
        }
        reader.expect(&sessions, &value, "sessions");
        reader.expect(&counters, &value, "counters");
        for key in &locks {
            let connection = reader.connection(key);
            connection.ask(format!("add {key} 0 60 1\r\nr\r\n"), "NOT_STORED\r\n");
            connection.ask(format!("delete {key}\r\n"), "DELETED\r\n");
        }
        for key in &last {
            reader.set(key, "released");
            assert!(wait_until(|| writer.get(key).as_deref() == Some("released")));
        }
        // Each client takes a lock again that the other one has released.
        if round % 2 == 0 {
            clients.reverse();
        }
    }

    // It would follow the clients for 90 seconds.
    change.signal(Signal::TERM);
    change.end();
}

/// Server with a fixed port, whose items and node list outlive a restart.
struct LastingServer {
    folder: tempfile::TempDir,
    port: u16,
}

impl LastingServer {
    fn new() -> Self {
        Self {
            folder: tempfile::tempdir().expect("a temporary folder"),
            port: free_port(),
        }
    }

    fn start(&self) -> Server {
        let file = |name| self.folder.path().join(name).display().to_string();
        let port = format!("-p{}", self.port);
        let (memory, state) = (file("memory"), format!("--cluster-state={}", file("state")));
        Server::start_bare(&["-l127.0.0.1", &port, "-U0", "-m16", "-e", &memory, &state])
    }
}

#[test]
fn changes_reach_all_clients_while_another_node_restarts() {
    larder_test_support::long_running!();
    let lasting = LastingServer::new();
    let mut servers = vec![lasting.start(), Server::start_node(&["-m", "64"])];
    connect(&servers);
    let new = Server::start_node(&["-m", "64"]);
    let (old, all) = ([&servers[0], &servers[1]], [&servers[0], &servers[1], &new]);
    fill(Rules::Ketama, &old, "key", 300);
    let mut keys = keys_on(&new, &all, "session", 100);
    keys.retain(|key| owner(Rules::Ketama, &old, key).address() == old[1].address());
    let mut clients = [ListClient::new(&old), ListClient::new(&all)];
    let join = ["join", &node(&new), "--placement", "ketama"];
    let change = RunningChange::start(old[1], &join);
    all.iter().for_each(|server| await_nodes(server, 3));

    let mut exchange = |value: &str| {
        let [writer, reader] = &mut clients;
        keys.iter().for_each(|key| writer.set(key, value));
        for key in &keys {
            let is_copied = wait_until(|| {
                if writer.get(key).is_none() {
                    // Written in the moment of the failure: its order is unknown, so it is deleted.
                    writer.set(key, value);
                }
                reader.get(key).as_deref() == Some(value)
            });
            assert!(is_copied, "{key}: {value}");
            let connection = reader.connection(key);
            connection.command(&format!("delete {key}"));
        }
        for key in &keys {
            assert!(wait_until(|| writer.get(key).is_none()));
        }
        clients.reverse();
    };
    exchange("before");
    servers[0].signal(Signal::USR1);
    assert!(servers[0].await_exit().success(), "{}", servers[0].log());
    exchange("without the node");
    exchange("without the node, from the new list");
    let restarted = lasting.start();
    exchange("with the node");
    await_nodes(&restarted, 3);
    exchange("at the end");

    // It would follow the clients for 90 seconds.
    change.signal(Signal::TERM);
    change.end();
}

#[test]
fn without_requests_old_copies_prevent_the_next_change_also_after_a_restart() {
    larder_test_support::long_running!();
    let lasting = [(); 3].map(|()| LastingServer::new());
    let mut servers = lasting.each_ref().map(LastingServer::start);
    connect(&servers[..2]);
    // Too few to show the hashing scheme.
    let keys = fill(Rules::Ketama, &[&servers[0], &servers[1]], "key", 15);
    let (first, last) = (name(&servers[0]), name(&servers[2]));
    let new = node(&servers[2]);
    larder_ok(&first, &["cluster", "join", &new, "--no-move"]);
    let mut client = ListClient::new(&servers.each_ref());
    keys.iter().for_each(|key| client.set(key, "new"));

    let leave = ["cluster", "leave", &last, "--refresh", "0.1"];
    let refused = "an earlier rebalance left orphaned keys, and there are too few requests to detect the hashing \
                   scheme: name the clients with --placement";
    larder_fails(&first, &leave, 1, refused);
    for server in &mut servers {
        server.signal(Signal::USR1);
        assert!(server.await_exit().success(), "{}", server.log());
    }
    let servers = lasting.each_ref().map(LastingServer::start);
    larder_fails(&first, &leave, 1, refused);
    ListClient::new(&servers.each_ref()).expect(&keys, "new", refused);
}

#[test]
fn without_requests_no_value_is_old_after_changes_with_named_clients() {
    larder_test_support::long_running!();
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let old = [&servers[0], &servers[1]];
    let all = [old[0], old[1], &new];
    let keys = fill(Rules::Ketama, &old, "key", 300);
    let last = name(&new);
    let leave = [&["cluster", "leave", &last], &QUICK[..]].concat();
    // The node that has left keeps its items, which are old when it joins again.
    for value in ["first", "second"] {
        let joined = join(old[0], &new);
        let mut client = ListClient::new(&all);
        keys.iter().for_each(|key| client.set(key, value));
        let left = larder_ok(&name(old[0]), &leave);
        ListClient::new(&old).expect(&keys, value, &(joined + &left));
    }
}

#[test]
fn a_suspended_change_ends_if_another_operator_has_changed_the_nodes() {
    larder_test_support::long_running!();
    let servers = cluster(1);
    let new = [(); 2].map(|()| Server::start_node(&["-m", "64"]));
    let first = &servers[0];
    let keys = fill(Rules::Ketama, &[first], "key", 3000);
    let words = [
        "join",
        &node(&new[0]),
        "--placement",
        "ketama",
        "--rate",
        "20",
    ];
    let suspended = RunningChange::start(first, &words);
    await_items(&new[0]);
    let same = [&["cluster"], &words[..]].concat();
    let refused = "another rebalance of this cluster is running";
    larder_fails(&name(first), &same, 1, refused);
    suspended.signal(Signal::STOP);
    // It waits until the lock has ended.
    join(first, &new[1]);
    let mut client = ListClient::new(&[first, &new[1]]);
    for key in &keys {
        client.set(key, "new");
    }
    suspended.signal(Signal::CONT);
    let output = suspended.end();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{errors}");
    assert!(
        errors.contains("another rebalance of this cluster started"),
        "{errors}"
    );
    client.expect(&keys, "new", &errors);

    let result = join(first, &new[0]);
    ListClient::new(&[first, &new[0], &new[1]]).expect(&keys, "new", &result);
}

#[test]
fn a_join_that_is_finished_later_keeps_what_clients_have_written_meanwhile() {
    larder_test_support::long_running!();
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let all = [&servers[0], &servers[1], &new];
    let keys = fill(Rules::Ketama, &all[..2], "key", 2000);
    let join = ["join", &node(&new), "--placement", "ketama"];
    let change = RunningChange::start(all[0], &join);
    all.iter().for_each(|server| await_nodes(server, 3));
    change.signal(Signal::KILL);
    change.end();
    let mut client = ListClient::new(&all);
    let (written, unchanged) = keys.split_at(1000);
    for key in written {
        client.set(key, "new");
    }
    let words = [&["cluster"], &join[..], &["--refresh", "0.1"]].concat();
    let result = larder_ok(&name(all[0]), &words);
    client.expect(written, "new", &result);
    client.expect(unchanged, &filled(), &result);
    assert!(!result.contains("changed on two nodes at once"), "{result}");
    let left = all.map(|server| count(server, &keys));
    assert_eq!(left.iter().sum::<usize>(), keys.len(), "{result}");
}

#[test]
fn moved_items_keep_their_time_to_live_if_the_clocks_differ() {
    const DAY_S: u64 = 24 * 60 * 60;
    let servers = cluster(1);
    let new = Server::start_node(&["-m", "64"]);
    let both = [&servers[0], &new];
    // Both are ahead of the operator's computer.
    let (mut old_client, mut new_client) = (servers[0].connect(), new.connect());
    old_client.ask("debugtime +5000\r\n", "OK\r\n");
    new_client.ask("debugtime +90000\r\n", "OK\r\n");
    let times_s = [1000, 29 * DAY_S, 40 * DAY_S];
    let keys = keys_on(&new, &both, "key", times_s.len());
    for (key, ttl_s) in keys.iter().zip(times_s) {
        // Servers take a longer time for a date.
        let is_date = ttl_s > 30 * DAY_S;
        let begin_s = if is_date { old_client.stat("time") } else { 0 };
        let request = format!("set {key} 0 {} 1\r\nv\r\n", begin_s + ttl_s);
        old_client.ask(request, "STORED\r\n");
    }
    let result = join(&servers[0], &new);
    for (key, ttl_s) in keys.iter().zip(times_s) {
        let head = new_client.command(&format!("mg {key} t"));
        let left_s = head.strip_prefix("HD t").map(str::parse);
        let left_s: u64 = left_s.and_then(Result::ok).unwrap_or_default();
        assert!((ttl_s - 500..=ttl_s).contains(&left_s), "{head} {result}");
    }
}

#[test]
fn a_wrong_placement_is_refused_while_clients_are_active() {
    larder_test_support::long_running!();
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let application = Application::new(Rules::Pymemcache, servers[0].address(), 2000);
    let running = application.start();
    let join = ["cluster", "join", &node(&new), "--placement", "ketama"];
    for more in [&[][..], &["--dry-run"]] {
        let words = [&join[..], more].concat();
        let refused = "the requests show: pymemcache";
        sampled_fails(&name(&servers[0]), &words, &[refused]);
    }
    let after = running.stop().sweep();
    assert_eq!((after.misses, after.old), (0, 0));
}

#[test]
fn without_requests_a_placement_is_refused_if_most_items_are_elsewhere() {
    larder_test_support::long_running!();
    let servers = [(); 3].map(|()| Server::start_node(&["-m", "64"]));
    connect(&servers);
    let all = servers.each_ref();
    let keys = fill(Rules::Ketama, &all, "key", 1000);
    let new = Server::start_node(&["-m", "64"]);
    let first = name(&servers[0]);
    let join = [
        "cluster",
        "join",
        &node(&new),
        "--refresh",
        "0.1",
        "--placement",
    ];
    let refused = "most items are not where the clients of --placement would look";
    for more in [&["pymemcache"][..], &["pymemcache", "--dry-run"]] {
        larder_fails(&first, &[&join[..], more].concat(), 1, refused);
    }
    ListClient::new(&all).expect(&keys, &filled(), refused);

    // Left by an earlier change.
    let mut client = servers[0].connect();
    for key in keys_on(&servers[1], &all, "left", 100) {
        client.ask(format!("set {key} 0 0 1\r\nv\r\n"), "STORED\r\n");
    }
    let plan = larder_ok(&first, &[&join[..], &["ketama", "--dry-run"]].concat());
    assert!(plan.contains("100 items would be deleted first"), "{plan}");
    let result = larder_ok(&first, &[&join[..], &["ketama"]].concat());
    let all = [&servers[0], &servers[1], &servers[2], &new];
    ListClient::new(&all).expect(&keys, &filled(), &result);
}

#[test]
fn cas_numbers_of_moved_items_are_exact_in_a_double() {
    larder_test_support::long_running!();
    let servers = cluster(1);
    let new = Server::start_node(&["-m", "64"]);
    let keys = fill(Rules::Ketama, &[&servers[0]], "key", 500);
    let result = join(&servers[0], &new);
    let mut client = ListClient::new(&[&servers[0], &new]);
    assert!(count(&new, &keys) > 100, "{result}");
    for key in &keys {
        let lines = client.connection(key).list(&format!("gets {key}"));
        let cas = lines[0].rsplit(' ').next().map(str::parse::<u64>);
        let cas = cas.and_then(Result::ok).expect("a number");
        assert!(cas < 1 << 53, "{cas} {result}");
        // Clients can use it.
        let request = format!("cas {key} 0 0 1 {cas}\r\nw\r\n");
        client.connection(key).ask(request, "STORED\r\n");
    }
}

#[test]
fn named_clients_end_the_refusal_because_of_old_copies() {
    larder_test_support::long_running!();
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let old = [&servers[0], &servers[1]];
    let keys = fill(Rules::Ketama, &old, "key", 300);
    let (first, node, last) = (name(old[0]), node(&new), name(&new));
    larder_ok(&first, &["cluster", "join", &node, "--no-move"]);
    let mut client = ListClient::new(&[old[0], old[1], &new]);
    keys.iter().for_each(|key| client.set(key, "new"));
    let leave = [&["cluster", "leave", &last], &QUICK[..]].concat();
    let left = larder_ok(&first, &leave);
    ListClient::new(&old).expect(&keys, "new", &left);
}

#[test]
fn items_with_long_binary_keys_stay_and_are_named() {
    let servers = cluster(1);
    let new = Server::start_node(&["-m", "64"]);
    let both = [&servers[0], &new];
    let mut client = servers[0].connect();
    // The longest key that fits a request as base64 has 186 bytes.
    let keys = [186, 187, 250].map(|size| {
        let prefix = format!("{} {size}", "k".repeat(size - 10));
        let key = |number| format!("{prefix}{number:0width$}", width = size - prefix.len());
        let moves = |key: &String| owner(Rules::Ketama, &both, key).address() == new.address();
        (0..).map(key).find(moves).expect("a moving key")
    });
    for key in &keys {
        client.send(Packet::store(opcode::SET, key, "value").bytes(1));
        assert_eq!(Reply::take(&mut client).expect("a reply").status, 0);
    }
    let result = join(&servers[0], &new);
    assert!(
        result.contains("2 items cannot move, such as base64:"),
        "{result}"
    );
    let is_on = |server: &Server, key: &String| {
        let mut client = server.connect();
        client.send(Packet::new(opcode::GET, key).bytes(1));
        Reply::take(&mut client).expect("a reply").value == b"value"
    };
    let places = keys
        .each_ref()
        .map(|key| both.map(|server| is_on(server, key)));
    assert_eq!(
        places,
        [[false, true], [true, false], [true, false]],
        "{result}"
    );
}
