//! `larder cluster join`, `leave` and `replace` under reads and writes.

use std::cell::RefCell;
use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{ChildStderr, Command, Output, Stdio};
use std::sync::mpsc::{self, Receiver};

use larder::cluster::placement::{Client as Rules, Placement};
use larder::cluster::{Node, NodeList};
use rustix::process::Signal;
use serde_json::Value;

use super::application::{Application, KEY_IS_MOVING};
use super::sampling::sampled_json;
use crate::support::cli::{command, larder_fails, larder_json, larder_ok};
use crate::support::host::STATE;
use crate::support::process::{Running, test_timeout, wait_until};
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

/// A rebalance that runs in the background, and is killed if its test fails.
pub(super) struct RunningChange {
    process: Running,
    /// The lines of its standard error, once a test has waited for one, and those that have been received.
    lines: Option<Receiver<String>>,
    messages: String,
}

impl RunningChange {
    pub(super) fn start(server: &Server, words: &[&str]) -> Self {
        Self::spawn(command(), server, words)
    }

    /// Like a job of an interactive shell, it heeds all signals, also if the tests run in the background.
    pub(super) fn start_job(server: &Server, words: &[&str]) -> Self {
        let (larder, mut job) = (command(), Command::new("env"));
        job.arg("--default-signal").process_group(0);
        job.arg(larder.get_program()).args(larder.get_args());
        Self::spawn(job, server, words)
    }

    fn spawn(mut command: Command, server: &Server, words: &[&str]) -> Self {
        command
            .arg("cluster")
            .args(words)
            .env("LARDER_SERVER", name(server));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Self {
            process: Running::start(&mut command),
            lines: None,
            messages: String::new(),
        }
    }

    pub(super) fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    pub(super) fn is_suspended(&self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id()));
        status.expect("a process").contains("State:\tT")
    }

    /// Its standard error, which [`Self::succeed`] does not have then.
    pub(super) fn errors(&mut self) -> ChildStderr {
        self.process.stderr.take().expect("a pipe")
    }

    /// Waits until its standard error has this text.
    #[track_caller]
    pub(super) fn await_message(&mut self, text: &str) {
        let lines = self.lines.take().unwrap_or_else(|| {
            let (sender, receiver) = mpsc::channel();
            let mut lines = BufReader::new(self.errors()).lines().map_while(Result::ok);
            std::thread::spawn(move || lines.try_for_each(|line| sender.send(line + "\n")));
            receiver
        });
        while !self.messages.contains(text) {
            let line = lines.recv_timeout(test_timeout());
            assert!(line.is_ok(), "no `{text}` in: {}", self.messages);
            self.messages.extend(line);
        }
        self.lines = Some(lines);
    }

    /// Waits until all nodes serve the new list.
    #[track_caller]
    pub(super) fn await_publication(&mut self) {
        self.await_message("the new node list is published");
    }

    pub(super) fn has_ended(&mut self) -> bool {
        self.process.try_wait().expect("a child").is_some()
    }

    #[track_caller]
    pub(super) fn end(mut self) -> Output {
        assert!(wait_until(|| self.has_ended()), "{}", self.messages);
        self.messages.extend(self.lines.into_iter().flatten());
        let (mut stdout, mut stderr) = (Vec::new(), self.messages.into_bytes());
        if let Some(pipe) = &mut self.process.stdout {
            pipe.read_to_end(&mut stdout).expect("its output");
        }
        if let Some(pipe) = &mut self.process.stderr {
            pipe.read_to_end(&mut stderr).expect("its messages");
        }
        let status = self.process.wait().expect("a child");
        Output {
            status,
            stdout,
            stderr,
        }
    }

    /// Waits for an unsuccessful end with this message.
    #[track_caller]
    pub(super) fn fail(self, message: &str) {
        let output = self.end();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && errors.contains(message),
            "{output:?}"
        );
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
    let served = wait_until(|| client.node_list().expect("a list").1.split(' ').count() == count);
    assert!(served, "{}", server.log());
}

/// Runs a rebalance under load, which clients do not notice.
#[track_caller]
pub(super) fn change(mut application: Application, server: &str, words: &[&str]) -> Application {
    application.rewrite();
    let running = application.start();
    let words = [&["cluster"], words, &["--refresh", REFRESH]].concat();
    let result = sampled_json(server, &words);
    let mut application = running.stop();
    assert!(result["moved"]["copied"].as_u64() > Some(500), "{result}");
    check(&mut application, &result);
    application
}

/// The application has had no miss, stale value or error, and now finds exactly what it has written.
#[track_caller]
pub(super) fn check(application: &mut Application, result: &Value) {
    let live = application.counts;
    let after = application.sweep();
    assert!(
        live.is_faultless() && after.is_faultless(),
        "{result}\nlive {live:?}\nafter {after:?}"
    );
    assert_eq!(result["moved"]["interrupted"], false, "{result}");
}

/// The values of [`fill`].
pub(super) fn filled() -> String {
    "v".repeat(1000)
}

/// A client that never asks for another node list.
pub(super) struct ListClient {
    placement: Placement,
    connections: Vec<Client>,
}

impl ListClient {
    pub(super) fn new(servers: &[&Server]) -> Self {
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

    pub(super) fn connection(&mut self, key: &str) -> &mut Client {
        let owner = self.owner(key);
        &mut self.connections[owner]
    }

    pub(super) fn set(&mut self, key: &str, value: &str) {
        let request = format!("set {key} 0 0 {}\r\n{value}\r\n", value.len());
        self.connection(key).ask(request, "STORED\r\n");
    }

    pub(super) fn set_all(&mut self, keys: &[String], value: &str) {
        keys.iter().for_each(|key| self.set(key, value));
    }

    /// These keys are misses, and cannot be written.
    #[track_caller]
    pub(super) fn expect_closed(&mut self, keys: &[String]) {
        for key in keys {
            assert_eq!(self.get(key), None, "{key}");
            let reply = self
                .connection(key)
                .command(&format!("set {key} 0 0 1\r\nx"));
            assert_eq!(reply, KEY_IS_MOVING, "{key}");
        }
    }

    pub(super) fn get(&mut self, key: &str) -> Option<String> {
        let lines = self.connection(key).list(&format!("get {key}"));
        lines.into_iter().nth(1)
    }

    /// All keys have this value. `result` explains a failure.
    #[track_caller]
    pub(super) fn expect(&mut self, keys: &[String], value: &str, result: &str) {
        let values: Vec<String> = keys.iter().filter_map(|key| self.get(key)).collect();
        let old = values.iter().filter(|found| *found != value).count();
        let misses = keys.len() - values.len();
        assert_eq!((misses, old), (0, 0), "misses and old values: {result}");
    }
}

/// Keys that clients with the new list look for on this server.
pub(super) fn keys_on(server: &Server, all: &[&Server], prefix: &str, count: usize) -> Vec<String> {
    let keys = (0..).map(|number| format!("{prefix}:{number}"));
    let is_there = |key: &String| owner(Rules::Ketama, all, key).address() == server.address();
    keys.filter(is_there).take(count).collect()
}

/// The flags of a host whose items and node list outlive a restart.
pub(super) const LASTING: [&str; 4] = ["-U0", "-m16", "-eFILES.memory", STATE];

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
    let servers = cluster(3);
    let new = Server::start_node(&["-m", "64"]);
    let first = &servers[0];
    let mut application = Application::new(Rules::MemcachedProxy, first.address(), key_count());
    application = change(application, &name(first), &["join", &node(&new)]);
    change(application, &name(first), &["leave", &name(&servers[1])]);
}

#[test]
fn clients_by_list_order_notice_no_node_change() {
    let servers = cluster(3);
    let new = Server::start_node(&["-m", "64"]);
    let first = &servers[0];
    let mut application = Application::new(Rules::Gomemcache, first.address(), key_count());
    application = change(application, &name(first), &["leave", &name(&servers[1])]);
    change(application, &name(first), &["join", &node(&new)]);
}

#[test]
fn pymemcache_notices_no_replaced_node() {
    let servers = cluster(3);
    let new = Server::start_node(&["-m", "64"]);
    let application = Application::new(Rules::Pymemcache, servers[0].address(), key_count());
    let replace = ["replace", &name(&servers[2]), &node(&new)];
    change(application, &name(&servers[0]), &replace);
}

#[test]
fn a_change_ends_while_clients_write_all_items_all_the_time() {
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let running = Application::new(Rules::Pymemcache, servers[0].address(), 1000).start_writing();
    let words = ["cluster", "join", &node(&new), "--refresh", REFRESH];
    let result = sampled_json(&name(&servers[0]), &words);
    check(&mut running.stop(), &result);
}

#[test]
fn late_clients_are_named_and_forwarded_until_they_stop() {
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let mut application = Application::new(Rules::Pymemcache, servers[0].address(), key_count());
    application.keep_some_lists();
    let running = application.start();
    let join = [
        "join",
        &node(&new),
        "--placement=pymemcache",
        "--refresh",
        REFRESH,
        "--json",
    ];
    let mut change = RunningChange::start(&servers[0], &join);
    for server in &servers {
        change.await_message(&format!(
            "{}: clients still use the old node list",
            name(server)
        ));
    }
    assert!(!change.has_ended());
    let mut application = running.stop();
    let result = serde_json::from_str(&change.succeed()).expect("JSON");
    check(&mut application, &result);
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
fn a_nearly_full_node_keeps_the_most_recently_used_items_of_both_nodes() {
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
    assert!(cold > 500, "{cold} {result}");
}

/// A node that gets half of these items, slowly.
pub(super) fn start_join(old: &Server, new: &Server, more: &[&str]) -> RunningChange {
    let words = ["join", &node(new), "--placement", "ketama", "--rate", "400"];
    RunningChange::start(old, &[&words, more].concat())
}

#[test]
fn flushed_items_do_not_return_with_a_copy() {
    let servers = cluster(1);
    let (old, new) = (&servers[0], Server::start_node(&["-m", "64"]));
    let keys = fill(Rules::Ketama, &[old], "key", 1000);
    let change = start_join(old, &new, &["--refresh", REFRESH]);
    await_items(&new);
    // One after the other, as the protocol recommends.
    new.connect().ask("flush_all\r\n", "OK\r\n");
    old.connect().ask("flush_all 1\r\n", "OK\r\n");
    let result = change.succeed();
    assert_eq!((count(old, &keys), count(&new, &keys)), (0, 0), "{result}");
}

#[test]
fn items_of_a_flushed_prefix_do_not_return_with_a_copy() {
    let servers = cluster(1);
    let (old, new) = (&servers[0], Server::start_node(&["-m", "64"]));
    let flushed = fill(Rules::Ketama, &[old], "flushed:", 500);
    let kept = fill(Rules::Ketama, &[old], "kept:", 500);
    let change = start_join(old, &new, &["--refresh", "0.1"]);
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

#[test]
fn writes_during_a_short_stall_of_the_command_are_migrated() {
    let servers = cluster(1);
    let (old, new) = (&servers[0], Server::start_node(&["-m", "64"]));
    let keys = fill(Rules::Ketama, &[old], "key", 1000);
    let change = start_join(old, &new, &["--refresh", "0.1"]);
    await_items(&new);
    change.signal(Signal::STOP);
    let (deleted, written) = keys.split_at(500);
    let delete = |key| (format!("delete {key}\r\n"), "DELETED\r\n".to_owned());
    old.connect().ask_all(deleted.iter().map(delete));
    ListClient::new(&[old]).set_all(written, "new");
    change.signal(Signal::CONT);
    let result = change.succeed();
    assert_eq!(count(old, deleted) + count(&new, deleted), 0, "{result}");
    ListClient::new(&[old, &new]).expect(written, "new", &result);
}
