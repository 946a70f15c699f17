//! Which items remain after a join that is abandoned, refused, or has nothing to migrate.

use std::io::{BufRead, BufReader};

use larder::cluster::placement::Client as Rules;
use rustix::process::Signal;
use tempfile::NamedTempFile;

use super::rebalance::{RunningChange, await_nodes, cluster, count, fill, name, node, owner};
use crate::support::cli::larder;
use crate::support::process::wait_until;
use crate::support::server::{NODE_STATE, free_port};
use crate::support::{Server, text_file};

/// With this scheme, a join also migrates keys between the listed nodes.
const RULES: Rules = Rules::Gomemcache;

const NAMED: [&str; 2] = ["--placement=gomemcache", "--refresh=0.1"];

const REPLICATED: &str = "--copies=key=gomemcache";

fn entry(port: u16) -> String {
    format!("127.0.0.1|127.0.0.1|{port}")
}

fn list(version: u32, ports: &[u16]) -> String {
    let entries: Vec<_> = ports.iter().copied().map(entry).collect();
    format!("version {version}\n{}\n", entries.join("\n"))
}

/// Runs `larder cluster`, and checks its exit code and a part of its standard error.
#[track_caller]
fn expect(server: &Server, words: &[&str], code: i32, message: &str) {
    let output = larder(
        &name(server),
        &[&["cluster", NAMED[0]], words].concat(),
        b"",
    );
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{errors}");
    assert!(errors.contains(message), "{errors}");
}

fn start_with_file(
    start: fn(&[&str]) -> Server,
    port: u16,
    file: &NamedTempFile,
    flags: &[&str],
) -> Server {
    let port = format!("-p{port}");
    let source = format!("--cluster-file={}", file.path().display());
    start(&[&["-l127.0.0.1", &port, "-U0", &source], flags].concat())
}

/// Two listed nodes with items and a new node, each with its own list file.
struct FileCluster {
    servers: Vec<Server>,
    files: [NamedTempFile; 3],
    keys: Vec<String>,
}

impl FileCluster {
    fn start(flags: &[&str]) -> Self {
        let ports = [(); 3].map(|()| free_port());
        let files = ports.map(|_| text_file(&list(1, &ports[..2])));
        let start =
            |(port, file): (&u16, _)| start_with_file(Server::start_bare, *port, file, flags);
        let servers: Vec<_> = ports.iter().zip(&files).map(start).collect();
        let keys = fill(RULES, &[&servers[0], &servers[1]], "key", 300);
        Self {
            servers,
            files,
            keys,
        }
    }

    /// Runs the join, calls `stop` when it asks for the new list, and returns what it prints afterwards.
    fn stop_join(&self, stop: impl FnOnce(&RunningChange)) -> String {
        self.stop_change(&["join", &node(&self.servers[2])], stop)
    }

    /// Like [`Self::stop_join`], for any command that adds the last server.
    fn stop_change(&self, words: &[&str], stop: impl FnOnce(&RunningChange)) -> String {
        let mut change = RunningChange::start(&self.servers[0], &[words, &NAMED].concat());
        let mut lines = BufReader::new(change.errors())
            .lines()
            .map_while(Result::ok);
        assert!(lines.any(|line| line.contains("Now change the list")));
        assert!(count(self.servers.last().expect("a new node"), &self.keys) > 0);
        stop(&change);
        let printed = lines.collect();
        assert!(!change.end().status.success());
        printed
    }

    /// Each listed node has all keys.
    fn replicated() -> Self {
        let cluster = Self::start(&[REPLICATED]);
        let has_all = |server| count(server, &cluster.keys) == cluster.keys.len();
        assert!(wait_until(|| cluster.servers[..2].iter().all(has_all)));
        cluster
    }

    fn with_killed_join() -> Self {
        let cluster = Self::start(&[]);
        cluster.stop_join(|join| join.signal(Signal::KILL));
        cluster
    }
}

#[test]
fn an_abandoned_join_leaves_no_migrated_item_for_a_late_list() {
    larder_test_support::long_running!();
    let cluster = FileCluster::with_killed_join();
    let servers = &cluster.servers;
    let own = fill(RULES, &[&servers[2]], "own", 10);
    // Unlike `clean`, this command deletes nothing after it has abandoned the join.
    expect(&servers[0], &["join", &node(&servers[1])], 1, "abandoning");
    let counts = [0, 1, 2].map(|index| count(&servers[index], &cluster.keys));
    assert_eq!((counts[0] + counts[1], counts[2]), (cluster.keys.len(), 0));
    assert_eq!(count(&servers[2], &own), own.len());
}

#[test]
fn an_abandoned_join_deletes_nothing_on_a_node_of_another_cluster() {
    larder_test_support::long_running!();
    let cluster = FileCluster::with_killed_join();
    let new = &cluster.servers[2];
    let other = list(2, &[new.address().port(), free_port(), free_port()]);
    std::fs::write(cluster.files[2].path(), other).expect("a file");
    new.signal(Signal::HUP);
    await_nodes(new, 3);
    let before = count(new, &cluster.keys);
    expect(
        &cluster.servers[0],
        &["clean"],
        0,
        "still has migrated items",
    );
    assert_eq!(count(new, &cluster.keys), before);
}

#[test]
fn an_abandoned_join_says_what_to_do_with_an_unreachable_new_node() {
    larder_test_support::long_running!();
    let mut cluster = FileCluster::with_killed_join();
    cluster.servers.pop();
    expect(
        &cluster.servers[0],
        &["clean"],
        0,
        "flush it or start it empty",
    );
}

#[test]
fn a_failed_join_says_that_replication_is_paused() {
    larder_test_support::long_running!();
    let cluster = FileCluster::start(&["--copies=s:=dalli"]);
    let mut client = cluster.servers[0].connect();
    // The command fails when it loses its lock.
    let printed =
        cluster.stop_join(|_| client.ask("set larder:node-change 0 10 1\r\nx\r\n", "STORED\r\n"));
    assert!(printed.contains("replication is paused"), "{printed}");
    assert!(printed.contains("larder cluster clean"), "{printed}");
}

#[test]
fn only_a_migrating_join_of_an_empty_cluster_deletes_the_items_of_the_new_node() {
    larder_test_support::long_running!();
    for (option, kept) in [(NAMED[1], 0), ("--no-move", 50), ("--dry-run", 50)] {
        let [old, new] = [(); 2].map(|()| Server::start_node(&[]));
        let keys = fill(RULES, &[&new], "key", 50);
        expect(&old, &["join", &node(&new), option], 0, "");
        assert_eq!(count(&new, &keys), kept, "{option}");
    }
}

#[test]
fn a_join_on_an_empty_node_keeps_the_items_of_a_running_cluster() {
    let servers = cluster(2);
    let keys = fill(RULES, &[&servers[0]], "key", 50);
    let empty = Server::start_node(&[]);
    expect(&empty, &["join", &node(&servers[0]), NAMED[1]], 0, "");
    assert_eq!(count(&servers[0], &keys), keys.len());
}

#[test]
fn the_only_node_with_items_keeps_them_under_a_new_address() {
    let [first, moved] = [(); 2].map(|()| Server::start_node(&[]));
    let before = format!(
        "127.0.0.1|{}|{}",
        super::fresh_address(),
        moved.address().port()
    );
    expect(&first, &["join", &before], 1, "may have stale items");
    let keys = fill(RULES, &[&moved], "key", 50);
    expect(&first, &["join", &node(&moved), NAMED[1]], 0, "");
    assert_eq!(count(&moved, &keys), keys.len());
}

#[test]
fn an_unreachable_node_is_not_taken_for_empty() {
    let mut servers = cluster(3);
    servers.pop();
    let leave = ["leave", &name(&servers[1])];
    expect(&servers[0], &leave, 1, "its items cannot move");
    let record = ["larder:node-change-record".to_owned()];
    assert_eq!(count(&servers[0], &record), 1);
}

#[test]
fn a_new_node_that_refuses_connections_is_not_listed_without_its_items() {
    larder_test_support::long_running!();
    let old = Server::start_node(&[]);
    fill(RULES, &[&old], "key", 50);
    expect(&old, &["join", &entry(free_port())], 1, "start it first");
    await_nodes(&old, 1);
}

#[test]
fn a_listed_server_keeps_its_items_if_it_joins_under_a_second_address() {
    larder_test_support::long_running!();
    let port = free_port();
    let ip = super::fresh_address();
    let listen = format!("-l127.0.0.1:{port},{ip}:{port}");
    let server = Server::start_bare(&[
        &listen,
        "-U0",
        NODE_STATE,
        &format!("--advertise={}", entry(port)),
    ]);
    let keys = fill(RULES, &[&server], "key", 50);
    let join = [
        "join",
        &format!("127.0.0.1|{ip}|{port}"),
        NAMED[0],
        NAMED[1],
    ];
    let output = RunningChange::start(&server, &join).end();
    assert_eq!(count(&server, &keys), keys.len(), "{output:?}");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("is the same server"), "{errors}");
}

#[test]
fn a_node_keeps_its_items_if_it_may_be_an_unreachable_one() {
    let mut servers = cluster(2);
    let gone = name(&servers.remove(1));
    let moved = Server::start_node(&[]);
    let keys = fill(RULES, &[&moved], "key", 50);
    expect(
        &servers[0],
        &["replace", &gone, &node(&moved)],
        0,
        "keeps its items",
    );
    assert_eq!(count(&moved, &keys), keys.len());
}

#[test]
fn a_join_between_a_declared_list_and_a_single_server_deletes_nothing() {
    for (empty, full, refusal) in [
        (0, 1, "change it there"),
        (1, 0, "declared by its operator"),
    ] {
        let port = free_port();
        let file = text_file(&list(1, &[port]));
        let source = format!("--cluster-file={}", file.path().display());
        let declared = Server::start_bare(&[&format!("-l127.0.0.1:{port}"), &source]);
        let servers = [declared, Server::start_node(&[])];
        let keys = fill(RULES, &[&servers[full]], "key", 50);
        expect(
            &servers[empty],
            &["join", &node(&servers[full])],
            1,
            refusal,
        );
        assert_eq!(count(&servers[full], &keys), keys.len());
    }
}

#[test]
fn abandoning_beside_a_failed_node_leaves_no_migrated_item() {
    larder_test_support::long_running!();
    let mut cluster = FileCluster::replicated();
    cluster.stop_join(|join| join.signal(Signal::KILL));
    let listed = [&cluster.servers[0], &cluster.servers[1]];
    let is_own = |key: &&String| name(owner(RULES, &listed, key)) == name(listed[0]);
    let own_count = cluster.keys.iter().filter(is_own).count();
    cluster.servers.remove(1);
    expect(&cluster.servers[0], &["clean"], 1, "start it empty");
    let counts = [0, 1].map(|index| count(&cluster.servers[index], &cluster.keys));
    assert_eq!(counts, [own_count, 0]);
}

#[test]
fn a_failed_node_that_returns_gets_its_items_although_its_replacement_is_abandoned() {
    larder_test_support::long_running!();
    let mut cluster = FileCluster::replicated();
    let failed = cluster.servers.remove(1);
    let (failed_name, port) = (name(&failed), failed.address().port());
    drop(failed);
    let replace = ["replace", &failed_name, &node(&cluster.servers[1])];
    cluster.stop_change(&replace, |replace| replace.signal(Signal::KILL));
    let returned = start_with_file(
        Server::start_unready,
        port,
        &cluster.files[1],
        &[REPLICATED],
    );
    expect(&cluster.servers[0], &["clean"], 0, "can have missed writes");
    let has_all = || count(&returned, &cluster.keys) == cluster.keys.len();
    assert!(wait_until(has_all));
}

/// Stops a node of a replicated cluster, and starts it again with these options.
fn restart(cluster: &mut FileCluster, index: usize, flags: &[&str]) {
    let mut server = cluster.servers.remove(index);
    let port = server.address().port();
    server.signal(Signal::TERM);
    assert!(server.await_exit().success());
    let server = start_with_file(Server::start_unready, port, &cluster.files[index], flags);
    cluster.servers.insert(index, server);
}

fn delete_by_cas(server: &Server, key: &str, prelude: Option<(&str, &str)>) {
    let mut client = server.connect();
    if let Some((request, reply)) = prelude {
        client.ask(request, reply);
    }
    let cas = client.command(&format!("mg {key} c"));
    let cas = cas.strip_prefix("HD c").expect("a hit");
    client.ask(format!("md {key} C{cas}\r\n"), "HD\r\n");
}

fn return_to_a_paused_cluster(restarts_failover_node: bool) {
    let directory = tempfile::tempdir().expect("a directory");
    let path = |name| directory.path().join(name).display().to_string();
    let memory_file = format!("--memory-file={}", path("memory"));
    let snapshot = format!("--snapshot={}", path("items"));
    let flags = [[REPLICATED, &memory_file], [REPLICATED, &snapshot]];
    let mut cluster = FileCluster::replicated();
    for (index, flags) in flags.iter().enumerate() {
        restart(&mut cluster, index, flags);
        let has_all = |server| count(server, &cluster.keys) == cluster.keys.len();
        assert!(wait_until(|| cluster.servers[..2].iter().all(has_all)));
    }
    let mut failed = cluster.servers.remove(1);
    let (failed_name, port) = (name(&failed), failed.address().port());
    let listed = [&cluster.servers[0], &failed];
    let is_own = |key: &&String| name(owner(RULES, &listed, key)) == failed_name;
    let own: Vec<String> = cluster.keys.iter().filter(is_own).cloned().collect();
    failed.signal(Signal::TERM);
    assert!(failed.await_exit().success());

    let replace = ["replace", &failed_name, &node(&cluster.servers[1])];
    cluster.stop_change(&replace, |replace| replace.signal(Signal::KILL));
    let [deleted, updated, released, orphan] = [0, 1, 2, 3].map(|index| &own[index]);
    // The lock of the killed command has yet to expire.
    delete_by_cas(&cluster.servers[0], released, None);
    let claim = "config set larder:node-change-owner 0 1\r\nx\r\n";
    delete_by_cas(&cluster.servers[0], orphan, Some((claim, "STORED\r\n")));
    if restarts_failover_node {
        restart(&mut cluster, 0, &flags[0]);
    }
    let mut failover = cluster.servers[0].connect();
    failover.command(&format!("delete {deleted}"));
    failover.ask(format!("ms {updated} 3\r\nnew\r\n"), "HD\r\n");

    let returned = start_with_file(Server::start_unready, port, &cluster.files[1], &flags[1]);
    expect(&cluster.servers[0], &["clean"], 0, "abandoning");
    let mut client = returned.connect();
    client.ask(format!("mg {deleted} v\r\n"), "EN\r\n");
    client.ask(format!("mg {updated} v\r\n"), "VA 3\r\nnew\r\n");
    let is_missing = |key: &&String| client.command(&format!("mg {key}")) == "EN";
    let missing: Vec<_> = own.iter().filter(is_missing).collect();
    assert_eq!(missing, [deleted, released]);
}

#[test]
fn a_failed_node_that_returns_with_its_snapshot_gets_the_changes_of_a_paused_cluster() {
    larder_test_support::long_running!();
    return_to_a_paused_cluster(false);
}

#[test]
fn a_failover_node_that_restarts_in_a_paused_cluster_still_records_changes() {
    larder_test_support::long_running!();
    return_to_a_paused_cluster(true);
}
