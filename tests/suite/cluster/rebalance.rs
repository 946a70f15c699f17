//! `larder cluster join`, `leave` and `replace` under reads and writes.

use std::cell::RefCell;
use std::process::{Child, ChildStderr, Output, Stdio};
use std::time::{Duration, Instant};

use larder::cluster::placement::{Client as Rules, Placement};
use larder::cluster::{Node, NodeList};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::application::Application;
use super::sampling::{sampled_fails, sampled_json};
use crate::support::cli::{command, larder_fails, larder_json, larder_ok};
use crate::support::process::wait_until;
use crate::support::random::SeededRandom;
use crate::support::scale::everyday_or;
use crate::support::server::{NODE_STATE, free_port};
use crate::support::{Client, Server};

fn key_count() -> usize {
    everyday_or(3000, 6000)
}

/// Longer than clients keep a list.
pub(super) const REFRESH: &str = "2";

pub(super) fn node(server: &Server) -> String {
    format!("127.0.0.1|127.0.0.1|{}", server.address().port())
}

/// The name of a node in commands.
pub(super) fn name(server: &Server) -> String {
    server.address().to_string()
}

/// Gives the servers one list.
pub(super) fn connect(servers: &[Server]) {
    for other in &servers[1..] {
        larder_ok(
            &name(&servers[0]),
            &["cluster", "join", &node(other), "--no-move"],
        );
    }
}

/// With [`free_port`], no other test gets the port while this server is down.
pub(super) fn start_on(port: u16) -> Server {
    Server::start_bare(&[
        "-l127.0.0.1",
        &format!("-p{port}"),
        "-U0",
        "-m64",
        NODE_STATE,
    ])
}

/// Servers with one list.
pub(super) fn cluster(count: usize) -> Vec<Server> {
    let servers: Vec<Server> = (0..count).map(|_| start_on(free_port())).collect();
    connect(&servers);
    servers
}

/// The server on which clients look for a key.
pub(super) fn owner<'s>(rules: Rules, servers: &[&'s Server], key: &str) -> &'s Server {
    thread_local! {
    /// Tests look up thousands of keys, and building a ring takes far longer than a lookup.
    static PLACEMENTS: RefCell<Vec<(Rules, NodeList, Placement)>> = const { RefCell::new(Vec::new()) };
    }
    let nodes: Vec<Node> = servers
        .iter()
        .map(|it| node(it).parse().expect("a node"))
        .collect();
    // Sorted as clients get them.
    let list = NodeList::new(1, nodes).expect("a list");
    let owner = PLACEMENTS.with_borrow_mut(|known| {
        let found = known
            .iter()
            .position(|it| it.0 == rules && it.1.nodes() == list.nodes());
        let index = found.unwrap_or_else(|| {
            known.push((
                rules,
                list.clone(),
                Placement::new(rules, list.nodes(), &[]),
            ));
            known.len() - 1
        });
        known[index].2.owner(key.as_bytes()).expect("a node")
    });
    let port = list.nodes()[owner].port();
    servers
        .iter()
        .find(|it| it.address().port() == port)
        .expect("a server")
}

/// A node change that runs in the background.
pub(super) struct RunningChange(Child);

impl RunningChange {
    pub(super) fn start(server: &Server, words: &[&str]) -> Self {
        let mut command = command();
        command
            .arg("cluster")
            .args(words)
            .env("LARDER_SERVER", name(server));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Self(command.spawn().expect("the client program to start"))
    }

    pub(super) fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.0.id()).ok().and_then(Pid::from_raw);
        kill_process(pid.expect("a process"), signal).expect("a signal to be sent");
    }

    /// Its standard error, which [`Self::succeed`] does not have then.
    pub(super) fn errors(&mut self) -> ChildStderr {
        self.0.stderr.take().expect("a pipe")
    }

    pub(super) fn has_ended(&mut self) -> bool {
        self.0.try_wait().expect("a child").is_some()
    }

    pub(super) fn end(self) -> Output {
        self.0.wait_with_output().expect("the program to end")
    }

    #[track_caller]
    pub(super) fn succeed(self) -> String {
        let output = self.end();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{text} {errors}");
        text
    }
}

/// Waits until some items, but not all, are on a server.
#[track_caller]
pub(super) fn await_items(server: &Server) {
    server
        .connect()
        .await_stat("curr_items", |count| count >= 100);
}

/// Waits until a server lists this number of nodes.
#[track_caller]
pub(super) fn await_nodes(server: &Server, count: usize) {
    let mut client = server.connect();
    let served = wait_until(|| {
        client.send("config get cluster\r\n");
        let lines = [(); 5].map(|()| client.line());
        lines[2].split(' ').count() == count
    });
    assert!(served, "{}", server.log());
}

/// Runs a node change under load, which clients hardly notice.
#[track_caller]
pub(super) fn change(mut application: Application, server: &str, words: &[&str]) -> Application {
    application.rewrite();
    let running = application.start();
    let words = [&["cluster"], words, &["--refresh", REFRESH]].concat();
    let result = larder_json(server, &words);
    let mut application = running.stop();
    assert_eq!(result["moved"]["certain"], true, "{result}");
    assert!(result["moved"]["copied"].as_u64() > Some(500), "{result}");
    let live = application.counts;
    // Without copies it would be a fifth or more.
    let is_noticed = live.misses + live.old > live.reads / 100;
    assert!(!is_noticed, "{result}\n{live:?}");
    check(&mut application, &result);
    application
}

/// No value is old or missing, except for keys that were changed on both nodes.
#[track_caller]
pub(super) fn check(application: &mut Application, result: &Value) {
    let live = application.counts;
    let after = application.sweep();
    let count = |name: &str| result["moved"][name].as_u64().expect("a number");
    let known = count("conflicts") + count("unsure");
    assert!(
        (after.old + after.misses) as u64 <= known,
        "{result}\nlive {live:?}\nafter {after:?}"
    );
}

#[test]
fn a_node_that_would_forget_the_list_cannot_join() {
    let [lasting, volatile] = [Server::start_node(&[]), Server::start(&[])];
    for (first, second) in [(&lasting, &volatile), (&volatile, &lasting)] {
        let words = ["cluster", "join", &node(second), "--no-move"];
        let cause = format!("{} would lose the node list", name(&volatile));
        larder_fails(&name(first), &words, 2, &cause);
    }
}

#[test]
fn clients_with_a_ring_notice_no_node_change() {
    larder_test_support::long_running!();
    let servers = cluster(3);
    let new = Server::start_node(&["-m", "64"]);
    let first = &servers[0];
    let mut application = Application::new(Rules::MemcachedProxy, first.address(), key_count());
    application = change(application, &name(first), &["join", &node(&new)]);
    change(application, &name(first), &["leave", &name(&servers[1])]);
}

#[test]
fn clients_by_list_order_notice_no_node_change() {
    larder_test_support::long_running!();
    let servers = cluster(3);
    let new = Server::start_node(&["-m", "64"]);
    let first = &servers[0];
    let mut application = Application::new(Rules::Gomemcache, first.address(), key_count());
    application = change(application, &name(first), &["leave", &name(&servers[1])]);
    change(application, &name(first), &["join", &node(&new)]);
}

#[test]
fn pymemcache_notices_no_replaced_node() {
    larder_test_support::long_running!();
    let servers = cluster(3);
    let new = Server::start_node(&["-m", "64"]);
    let application = Application::new(Rules::Pymemcache, servers[0].address(), key_count());
    let replace = ["replace", &name(&servers[2]), &node(&new)];
    change(application, &name(&servers[0]), &replace);
}

/// Keeps a writer within the rate that a running join can migrate on this machine.
///
/// A join refuses to publish the new list while its migration lags, so no fixed rate works on every machine. The lag is
/// measured with a marker key. The writer rewrites all keys in each step unless the lag is high, and never pauses.
struct WritePacer {
    marker: String,
    source: Client,
    target: Client,
    version: u64,
    /// The version of the node list when the first marker was written.
    list_version: Option<String>,
    /// When this version of the marker was written; `None` until the join has begun.
    written: Option<Instant>,
    batch_size: usize,
}

impl WritePacer {
    const KEY_COUNT: usize = 1000;

    /// The lag up to which a join publishes the new list.
    const LAG_MAX: Duration = Duration::from_millis(500);

    fn new(rules: Rules, old: [&Server; 2], new: &Server) -> Self {
        let all = [old[0], old[1], new];
        let marker = (0..)
            .map(|number| format!("marker:{number}"))
            .find(|key| owner(rules, &all, key).address() == new.address())
            .expect("a key that migrates");
        Self {
            source: owner(rules, &old, &marker).connect(),
            target: new.connect(),
            marker,
            version: 0,
            list_version: None,
            written: None,
            batch_size: Self::KEY_COUNT,
        }
    }

    fn next_batch_size(&mut self) -> usize {
        match self.written {
            // The first item on the new node is the lock of the join.
            None if self.target.stat("curr_items") == 0 => {}
            None => self.write_marker(),
            Some(written) if written.elapsed() > Self::LAG_MAX => {
                self.batch_size = self.batch_size.div_ceil(4);
                self.write_marker();
            }
            Some(_) => {
                if value(&mut self.target, &self.marker) == Some(self.version.to_string()) {
                    self.batch_size = (self.batch_size * 2).min(Self::KEY_COUNT);
                    self.write_marker();
                }
            }
        }
        self.batch_size
    }

    fn write_marker(&mut self) {
        // Once the list is published, a write to the old node would be that of a late client.
        let version = self.source.find_stat("stats cluster", "config_version");
        let version = version.expect("a version");
        if *self.list_version.get_or_insert_with(|| version.clone()) != version {
            self.written = Some(Instant::now());
            return;
        }
        self.version += 1;
        let value = self.version.to_string();
        let set = format!("set {} 0 0 {}\r\n{value}\r\n", self.marker, value.len());
        self.source.ask(set, "STORED\r\n");
        self.written = Some(Instant::now());
    }
}

#[test]
fn a_change_ends_while_clients_write_all_items_all_the_time() {
    larder_test_support::long_running!();
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let rules = Rules::Pymemcache;
    let application = Application::new(rules, servers[0].address(), WritePacer::KEY_COUNT);
    let mut pacer = WritePacer::new(rules, [&servers[0], &servers[1]], &new);
    let running = application.start_writing(move || pacer.next_batch_size());
    let words = ["cluster", "join", &node(&new), "--refresh", REFRESH];
    let result = larder_json(&name(&servers[0]), &words);
    check(&mut running.stop(), &result);
}

#[test]
fn clients_with_an_old_list_prevent_the_next_change_until_they_are_restarted() {
    larder_test_support::long_running!();
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let first = name(&servers[0]);
    let mut application = Application::new(Rules::Pymemcache, servers[0].address(), key_count());
    application.keep_some_lists();
    let running = application.start();
    let join = ["cluster", "join", &node(&new), "--refresh", REFRESH];
    let late = ["clients still use the old node list"];
    sampled_fails(&first, &join, &late);
    let leave = ["cluster", "leave", &name(&new), "--refresh", REFRESH];
    sampled_fails(&first, &leave, &late);
    let mut application = running.stop();

    // All clients read the new list here. Nothing that the old one has left returns.
    application.sweep();
    application.rewrite();
    let running = application.start();
    larder_ok(&first, &join);
    let mut application = running.stop();
    assert_eq!(application.sweep().old, 0);
    application.rewrite();
    let running = application.start();
    let result = sampled_json(&first, &leave);
    check(&mut running.stop(), &result);
}

/// Stores items of 1000 bytes on the server on which clients look for them.
pub(super) fn fill(rules: Rules, servers: &[&Server], prefix: &str, count: usize) -> Vec<String> {
    fill_with(rules, servers, prefix, count, |size| "v".repeat(size))
}

/// Like [`fill`], with values that `value_of_size` generates.
pub(super) fn fill_with(
    rules: Rules,
    servers: &[&Server],
    prefix: &str,
    count: usize,
    mut value_of_size: impl FnMut(usize) -> String,
) -> Vec<String> {
    let keys: Vec<String> = (0..count)
        .map(|number| format!("{prefix}:{number}"))
        .collect();
    let mut clients: Vec<(u16, Client)> = servers
        .iter()
        .map(|it| (it.address().port(), it.connect()))
        .collect();
    for key in &keys {
        let port = owner(rules, servers, key).address().port();
        let (_, client) = clients
            .iter_mut()
            .find(|it| it.0 == port)
            .expect("a client");
        client.send(format!(
            "set {key} 0 0 1000 noreply\r\n{}\r\n",
            value_of_size(1000)
        ));
    }
    clients.iter_mut().for_each(|(_, client)| client.sync());
    keys
}

/// The number of keys that a server has.
pub(super) fn count(server: &Server, keys: &[String]) -> usize {
    let mut client = server.connect();
    let mut found = 0;
    for batch in keys.chunks(100) {
        let requests: Vec<_> = batch.iter().map(|key| format!("mg {key}\r\n")).collect();
        client.send(requests.concat());
        found += batch.iter().filter(|_| client.line() == "HD").count();
    }
    found
}

#[test]
fn a_nearly_full_node_gets_only_items_that_are_used_more_than_its_own() {
    let rules = Rules::Ketama;
    // Compressible values would all fit.
    let mut random = SeededRandom::from_seed(1);
    let servers = [
        Server::start_node(&["-m", "64"]),
        Server::start_node(&["-m", "4"]),
    ];
    connect(&servers);
    let both = [&servers[0], &servers[1]];
    // 4 MB in all, for 3.7.
    let cold = fill_with(rules, &both, "cold", 2000, |size| random.text(size));
    for server in both {
        server.connect().ask("debugtime +1000\r\n", "OK\r\n");
    }
    let hot = fill_with(rules, &both, "hot", 2000, |size| random.text(size));
    let words = [
        "cluster",
        "leave",
        &name(&servers[0]),
        "--placement",
        "ketama",
        "--refresh",
        "0.1",
    ];
    let result = larder_json(&name(&servers[1]), &words);
    let (hot, cold) = (count(&servers[1], &hot), count(&servers[1], &cold));
    assert_eq!(hot, 2000, "{cold} {result}");
    let left_out = result["moved"]["cold"].as_u64().expect("a number");
    assert!(left_out > 500 && cold > 500, "{cold} {result}");
}

#[test]
fn clients_with_the_old_and_the_new_list_see_the_changes_of_each_other() {
    let servers = cluster(1);
    let new = Server::start_node(&["-m", "64"]);
    let both = [&servers[0], &new];
    let keys = fill(Rules::Ketama, &[&servers[0]], "key", 1000);
    let moving = keys
        .iter()
        .find(|key| owner(Rules::Ketama, &both, key).address() == new.address());
    let key = moving.expect("a moving key");
    let words = ["join", &node(&new), "--placement", "ketama"];
    let change = RunningChange::start(&servers[0], &words);
    await_nodes(&new, 2);
    let (mut old, mut new) = (servers[0].connect(), new.connect());
    // A session that a client with the new list renews, and one with the old list ends.
    new.ask(format!("set {key} 0 0 1\r\nw\r\n"), "STORED\r\n");
    assert!(wait_until(|| value(&mut old, key).as_deref() == Some("w")));
    old.ask(format!("delete {key}\r\n"), "DELETED\r\n");
    assert!(wait_until(|| new.command(&format!("mg {key}")) == "EN"));
    // A lock that is free on both nodes is given once.
    new.ask(format!("add {key} 0 60 1\r\na\r\n"), "STORED\r\n");
    assert!(wait_until(|| value(&mut old, key).as_deref() == Some("a")));
    old.ask(format!("add {key} 0 60 1\r\nb\r\n"), "NOT_STORED\r\n");
    // A limit counts the requests of both.
    old.ask(format!("set {key} 0 0 1\r\n7\r\n"), "STORED\r\n");
    assert!(wait_until(|| value(&mut new, key).as_deref() == Some("7")));
    new.ask(format!("incr {key} 1\r\n"), "8\r\n");
    assert!(wait_until(|| value(&mut old, key).as_deref() == Some("8")));
    // It follows the clients for 90 seconds.
    change.signal(Signal::TERM);
    change.end();
}

/// A node that gets half of these items, slowly.
pub(super) fn start_join(old: &Server, new: &Server, more: &[&str]) -> RunningChange {
    let words = ["join", &node(new), "--placement", "ketama", "--rate", "400"];
    RunningChange::start(old, &[&words, more].concat())
}

#[test]
fn flushed_items_do_not_return_with_a_copy() {
    larder_test_support::long_running!();
    let servers = cluster(1);
    let (old, new) = (&servers[0], Server::start_node(&["-m", "64"]));
    let keys = fill(Rules::Ketama, &[old], "key", 3000);
    let change = start_join(old, &new, &["--refresh", "4"]);
    await_items(&new);
    // One after the other, as the protocol recommends.
    new.connect().ask("flush_all\r\n", "OK\r\n");
    old.connect().ask("flush_all 1\r\n", "OK\r\n");
    let result = change.succeed();
    assert_eq!((count(old, &keys), count(&new, &keys)), (0, 0), "{result}");
}

#[test]
fn items_of_a_flushed_prefix_do_not_return_with_a_copy() {
    larder_test_support::long_running!();
    let servers = cluster(1);
    let (old, new) = (&servers[0], Server::start_node(&["-m", "64"]));
    let flushed = fill(Rules::Ketama, &[old], "flushed:", 1500);
    let kept = fill(Rules::Ketama, &[old], "kept:", 1500);
    let change = start_join(old, &new, &["--refresh", "4"]);
    await_items(&new);
    old.connect().ask("flush_prefix flushed:\r\n", "OK\r\n");
    let result = change.succeed();
    assert_eq!(
        (count(old, &flushed), count(&new, &flushed)),
        (0, 0),
        "{result}"
    );
    assert_eq!(
        count(old, &kept) + count(&new, &kept),
        kept.len(),
        "{result}"
    );
}

/// Writes until the log of a server drops lines.
fn overflow_log(server: &Server, keys: &[String], value: &str) {
    let mut client = server.connect();
    let sets = keys
        .iter()
        .map(|key| format!("set {key} 0 0 {} noreply\r\n{value}\r\n", value.len()));
    let sets: String = sets.collect();
    let has_dropped = wait_until(|| {
        client.send(&sets);
        client.sync();
        client.stat("log_watcher_skipped") > 0
    });
    assert!(has_dropped);
}

/// Keys of 200 bytes, with three times as many in the log.
fn long_prefix(word: &str) -> String {
    word.to_owned() + &"\u{e9}".repeat(100)
}

fn value(client: &mut Client, key: &str) -> Option<String> {
    let lines = client.list(&format!("get {key}"));
    lines.into_iter().nth(1)
}

#[test]
fn changes_that_the_log_has_dropped_are_copied() {
    larder_test_support::long_running!();
    let servers = cluster(1);
    let (old, new) = (&servers[0], Server::start_node(&["-m", "64"]));
    let keys = fill(Rules::Ketama, &[old], &long_prefix("key"), 3000);
    let change = start_join(old, &new, &["--refresh", "0.1"]);
    await_items(&new);
    change.signal(Signal::STOP);
    overflow_log(old, &keys, "new");
    let mut client = old.connect();
    let (deleted, kept) = keys.split_at(1000);
    for key in deleted {
        client.ask(format!("delete {key}\r\n"), "DELETED\r\n");
    }
    change.signal(Signal::CONT);
    let result = change.succeed();
    assert_eq!(
        (count(old, deleted), count(&new, deleted)),
        (0, 0),
        "{result}"
    );
    let mut new_client = new.connect();
    for key in kept {
        let is_old = owner(Rules::Ketama, &[old, &new], key).address() == old.address();
        let client = if is_old { &mut client } else { &mut new_client };
        assert_eq!(value(client, key).as_deref(), Some("new"), "{result}");
    }
}

#[test]
fn changes_that_the_log_of_the_new_node_has_dropped_are_not_undone() {
    larder_test_support::long_running!();
    let servers = cluster(1);
    let (old, new) = (&servers[0], Server::start_node(&["-m", "64"]));
    let keys = fill(Rules::Ketama, &[old], &long_prefix("key"), 3000);
    let both = [old, &new];
    let moving = keys
        .into_iter()
        .filter(|key| owner(Rules::Ketama, &both, key).address() == new.address());
    let moving: Vec<String> = moving.collect();
    let words = [
        "join",
        &node(&new),
        "--placement",
        "ketama",
        "--refresh",
        "2",
    ];
    let change = RunningChange::start(old, &words);
    await_nodes(&new, 2);
    change.signal(Signal::STOP);
    let (written, unchanged) = moving.split_at(moving.len() / 2);
    overflow_log(&new, written, "new");
    let (deleted, written) = written.split_at(written.len() / 2);
    let mut client = new.connect();
    for key in deleted {
        client.ask(format!("delete {key}\r\n"), "DELETED\r\n");
    }
    change.signal(Signal::CONT);
    let result = change.succeed();
    assert_eq!(count(&new, deleted), 0, "{result}");
    assert_eq!(count(&new, unchanged), unchanged.len(), "{result}");
    // Nothing shows whether the old node had a newer value.
    for key in written {
        let value = value(&mut client, key);
        assert!(value.is_none_or(|value| value == "new"), "{result}");
    }
    assert_eq!(count(old, &moving), 0, "{result}");
}
