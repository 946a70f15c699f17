//! Which items remain after a join that is abandoned, refused, or has nothing to migrate.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;

use larder::cluster::placement::Client as Rules;
use rustix::process::Signal;
use tempfile::TempDir;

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
    let output = larder(&name(server), &[&["cluster"], words, &NAMED].concat(), b"");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{errors}");
    assert!(errors.contains(message), "{errors}");
    assert!(!errors.contains("flush"), "{errors}");
}

fn is_paused(server: &Server) -> bool {
    let paused = server.connect().find_stat("stats cluster", "copies_paused");
    paused.expect("a field") != "0"
}

/// Two listed nodes with items and a new node, each with its own list file.
struct FileCluster {
    servers: Vec<Server>,
    ports: [u16; 3],
    directory: TempDir,
    keys: Vec<String>,
}

impl FileCluster {
    fn start(flags: &[&str]) -> Self {
        let ports = [(); 3].map(|()| free_port());
        let mut cluster = Self {
            servers: Vec::new(),
            ports,
            directory: tempfile::tempdir().expect("a directory"),
            keys: Vec::new(),
        };
        for index in 0..3 {
            std::fs::write(cluster.file(index), list(1, &ports[..2])).expect("a file");
            let server = cluster.launch(Server::start_bare, index, flags);
            cluster.servers.push(server);
        }
        cluster.keys = fill(
            RULES,
            &[&cluster.servers[0], &cluster.servers[1]],
            "key",
            300,
        );
        cluster
    }

    fn file(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("nodes-{index}"))
    }

    fn launch(&self, start: fn(&[&str]) -> Server, index: usize, flags: &[&str]) -> Server {
        let port = format!("-p{}", self.ports[index]);
        let source = format!("--cluster-file={}", self.file(index).display());
        let state = format!("--cluster-state={}.state", self.file(index).display());
        start(&[&["-l127.0.0.1", &port, "-U0", &source, &state], flags].concat())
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
    // Any other change abandons the join, although this one fails afterwards.
    expect(&servers[0], &["join", &node(&servers[1])], 1, "abandoning");
    let counts = [0, 1, 2].map(|index| count(&servers[index], &cluster.keys));
    assert_eq!((counts[0] + counts[1], counts[2]), (cluster.keys.len(), 0));
}

#[test]
fn an_abandoned_join_deletes_nothing_on_a_node_of_another_cluster() {
    larder_test_support::long_running!();
    let cluster = FileCluster::with_killed_join();
    let new = &cluster.servers[2];
    let other = list(2, &[new.address().port(), free_port(), free_port()]);
    std::fs::write(cluster.file(2), other).expect("a file");
    new.signal(Signal::HUP);
    await_nodes(new, 3);
    assert_eq!(count(new, &cluster.keys), 0);
    // The node refuses the keys that it would have gained, until the join is abandoned.
    let own = fill(RULES, &[new], "own", 50);
    let before = count(new, &own);
    assert!((1..own.len()).contains(&before), "{before}");
    expect(&cluster.servers[0], &["clean"], 0, "abandoning");
    assert_eq!(count(new, &own), before);
    assert_eq!(count(new, &fill(RULES, &[new], "own", 50)), own.len());
}

#[test]
fn a_join_is_abandoned_although_the_new_node_is_unreachable() {
    larder_test_support::long_running!();
    let mut cluster = FileCluster::with_killed_join();
    cluster.servers.pop();
    expect(&cluster.servers[0], &["clean"], 0, "abandoning");
    let counts = cluster.servers.iter().map(|it| count(it, &cluster.keys));
    assert_eq!(counts.sum::<usize>(), cluster.keys.len());
    for server in &cluster.servers {
        assert_eq!(
            server.connect().find_stat("stats cluster", "rebalance"),
            None
        );
    }
}

#[test]
fn replication_pauses_during_a_join_and_resumes_by_itself_after_a_killed_one() {
    larder_test_support::long_running!();
    let cluster = FileCluster::replicated();
    let listed = [&cluster.servers[0], &cluster.servers[1]];
    let mut were_paused = [false; 2];
    cluster.stop_join(|join| {
        were_paused = listed.map(is_paused);
        join.signal(Signal::KILL);
    });
    assert_eq!(were_paused, [true; 2]);
    assert!(wait_until(|| !listed.into_iter().any(is_paused)));
    let keys = [cluster.keys.clone(), fill(RULES, &listed, "key:later", 50)].concat();
    assert!(wait_until(|| listed
        .iter()
        .all(|it| count(it, &keys) == keys.len())));
}

#[test]
fn a_record_of_release_0_13_is_reported_until_clean_removes_it() {
    larder_test_support::long_running!();
    let [old, new] = [(); 2].map(|()| Server::start_node(&[]));
    let keys = fill(RULES, &[&old], "key", 50);
    let left = ["larder:node-change", "larder:node-change-record"].map(str::to_owned);
    for key in &left {
        old.connect().ask(format!("ms {key} 1\r\nx\r\n"), "HD\r\n");
    }
    let warning = "an earlier release has left a rebalance unfinished";
    expect(&old, &["join", &node(&new), "--dry-run"], 0, warning);
    assert_eq!(count(&old, &left), left.len());
    expect(&old, &["clean"], 0, "");
    assert_eq!((count(&old, &left), count(&old, &keys)), (0, keys.len()));
}

#[test]
fn only_a_migrating_join_of_an_empty_cluster_deletes_the_items_of_the_new_node() {
    larder_test_support::long_running!();
    for (option, kept) in [("--json", 0), ("--no-move", 50), ("--dry-run", 50)] {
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
    expect(&empty, &["join", &node(&servers[0])], 0, "");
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
    expect(
        &first,
        &["join", &before, "--no-move"],
        1,
        "did not get the new node list",
    );
    let keys = fill(RULES, &[&moved], "key", 50);
    expect(&first, &["join", &node(&moved)], 0, "");
    assert_eq!(count(&moved, &keys), keys.len());
}

#[test]
fn an_unreachable_node_is_not_taken_for_empty() {
    let mut servers = cluster(3);
    let failed = node(&servers.remove(2));
    let leave = ["leave", &name(&servers[1])];
    expect(&servers[0], &leave, 1, &format!("{failed} does not answer"));
    await_nodes(&servers[0], 3);
}

#[test]
fn a_new_node_that_refuses_connections_is_not_listed_without_its_items() {
    larder_test_support::long_running!();
    let old = Server::start_node(&[]);
    fill(RULES, &[&old], "key", 50);
    expect(&old, &["join", &entry(free_port())], 1, "Start it first");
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
    let replace = ["replace", &gone, &node(&moved), "--no-move"];
    expect(
        &servers[0],
        &replace[..3],
        1,
        "has items that may be in use",
    );
    expect(&servers[0], &replace, 0, "");
    assert_eq!(count(&moved, &keys), keys.len());
}

#[test]
fn a_join_between_a_declared_list_and_a_single_server_deletes_nothing() {
    for (empty, full, refusal) in [
        (0, 1, "has items that may be in use"),
        (1, 0, "declared by its operator"),
    ] {
        let port = free_port();
        let file = text_file(&list(1, &[port]));
        let source = format!("--cluster-file={}", file.path().display());
        let declared = Server::start_bare(&[&format!("-l127.0.0.1:{port}"), &source, NODE_STATE]);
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
    let own: Vec<_> = cluster.keys.iter().filter(is_own).cloned().collect();
    cluster.servers.remove(1);
    expect(&cluster.servers[0], &["clean"], 0, "abandoning");
    assert_eq!(count(&cluster.servers[0], &own), own.len());
    assert_eq!(count(&cluster.servers[1], &cluster.keys), 0);
}

#[test]
fn a_failed_node_that_returns_gets_its_items_although_its_replacement_is_abandoned() {
    larder_test_support::long_running!();
    let mut cluster = FileCluster::replicated();
    let failed = cluster.servers.remove(1);
    let failed_name = name(&failed);
    drop(failed);
    let replace = ["replace", &failed_name, &node(&cluster.servers[1])];
    cluster.stop_change(&replace, |replace| replace.signal(Signal::KILL));
    let returned = cluster.launch(Server::start_unready, 1, &[REPLICATED]);
    expect(&cluster.servers[0], &["clean"], 0, "abandoning");
    let has_all = || count(&returned, &cluster.keys) == cluster.keys.len();
    assert!(wait_until(has_all));
}

/// Stops a node of a replicated cluster, and starts it again with these options.
fn restart(cluster: &mut FileCluster, index: usize, flags: &[&str]) {
    let mut server = cluster.servers.remove(index);
    server.signal(Signal::TERM);
    assert!(server.await_exit().success());
    let server = cluster.launch(Server::start_unready, index, flags);
    cluster.servers.insert(index, server);
}

#[test]
fn a_restart_loses_nothing_once_replication_has_resumed_after_a_killed_join() {
    larder_test_support::long_running!();
    for has_snapshot in [false, true] {
        let mut cluster = FileCluster::replicated();
        let snapshot = format!("--snapshot={}.items", cluster.file(1).display());
        let flags = &[REPLICATED, &snapshot][..1 + usize::from(has_snapshot)];
        let await_replicas = |cluster: &FileCluster, keys: &[String]| {
            let has_all = |server| count(server, keys) == keys.len();
            assert!(wait_until(|| cluster.servers[..2].iter().all(has_all)));
        };
        restart(&mut cluster, 1, flags);
        await_replicas(&cluster, &cluster.keys);
        cluster.stop_join(|join| join.signal(Signal::KILL));
        await_replicas(&cluster, &cluster.keys);
        restart(&mut cluster, 1, flags);
        await_replicas(&cluster, &cluster.keys);
        let listed = [&cluster.servers[0], &cluster.servers[1]];
        await_replicas(&cluster, &fill(RULES, &listed, "key:later", 50));
    }
}

#[test]
fn a_restart_that_adds_a_rule_after_a_killed_join_keeps_the_replicated_items() {
    larder_test_support::long_running!();
    let mut cluster = FileCluster::replicated();
    let snapshot = format!("--snapshot={}.items", cluster.file(1).display());
    let is_replicated = |cluster: &FileCluster| {
        let has_all = |server| count(server, &cluster.keys) == cluster.keys.len();
        wait_until(|| cluster.servers[..2].iter().all(has_all))
    };
    restart(&mut cluster, 1, &[REPLICATED, &snapshot]);
    assert!(is_replicated(&cluster));
    cluster.stop_join(|join| join.signal(Signal::KILL));
    assert!(is_replicated(&cluster));

    let flags = [REPLICATED, &snapshot, "--copies=cart=gomemcache"];
    restart(&mut cluster, 1, &flags);
    assert!(is_replicated(&cluster));
    let log = cluster.servers[1].log();
    assert!(!log.contains("dropping the replicated items"), "{log}");
}

#[test]
fn a_node_that_was_down_when_a_late_list_arrived_drops_its_replicated_items() {
    larder_test_support::long_running!();
    let mut cluster = FileCluster::replicated();
    let snapshot = format!("--snapshot={}.items", cluster.file(1).display());
    let flags = [REPLICATED, &snapshot];
    let is_replicated = |cluster: &FileCluster| {
        let has_all = |server| count(server, &cluster.keys) == cluster.keys.len();
        wait_until(|| cluster.servers[..2].iter().all(has_all))
    };
    restart(&mut cluster, 1, &flags);
    assert!(is_replicated(&cluster));
    cluster.stop_join(|join| join.signal(Signal::KILL));
    assert!(is_replicated(&cluster));
    let mut stopped = cluster.servers.remove(1);
    stopped.signal(Signal::TERM);
    assert!(stopped.await_exit().success());

    std::fs::write(cluster.file(0), list(2, &cluster.ports)).expect("a file");
    cluster.servers[0].signal(Signal::HUP);
    assert!(wait_until(|| is_paused(&cluster.servers[0])));
    let returned = cluster.launch(Server::start_unready, 1, &flags);
    let has_dropped = || returned.log().contains("dropping the replicated items");
    assert!(wait_until(has_dropped), "{}", returned.log());
    assert_eq!(count(&returned, &cluster.keys), 0);

    // What it stores afterwards is current, so its own pause must not drop that.
    let nodes = [&cluster.servers[0], &returned, &cluster.servers[1]];
    let is_own =
        |nodes: &[&Server], key: &str| owner(RULES, nodes, key).address() == returned.address();
    let stays = |key: &&String| is_own(&nodes[..2], key) && is_own(&nodes, key);
    let key = cluster.keys.iter().find(stays).expect("a key");
    let set = format!("set {key} 0 0 1\r\nx");
    assert!(wait_until(|| returned.connect().command(&set) == "STORED"));
    std::fs::write(cluster.file(1), list(2, &cluster.ports)).expect("a file");
    returned.signal(Signal::HUP);
    assert!(wait_until(|| is_paused(&returned)));
    assert_eq!(count(&returned, &cluster.keys), 1);
}

#[test]
fn a_node_that_was_frozen_when_a_late_list_arrived_drops_the_keys_of_its_failover_during_its_pause()
{
    larder_test_support::long_running!();
    let cluster = FileCluster::replicated();
    cluster.stop_join(|join| join.signal(Signal::KILL));
    let [failover, frozen, new] = [0, 1, 2].map(|index| &cluster.servers[index]);
    assert!(wait_until(
        || count(failover, &cluster.keys) == cluster.keys.len()
    ));
    let stays = |key: &&String| {
        let owners = [&[failover, frozen][..], &[failover, frozen, new]];
        owners
            .iter()
            .all(|nodes| owner(RULES, nodes, key).address() == frozen.address())
    };
    let own: Vec<String> = cluster.keys.iter().filter(stays).cloned().collect();
    let (deleted, unchanged) = own.split_at(own.len() / 2);
    frozen.pause();
    let mut client = failover.connect();
    for key in deleted {
        client.ask(format!("delete {key}\r\n"), "DELETED\r\n");
    }
    for (index, server) in cluster.servers.iter().enumerate() {
        std::fs::write(cluster.file(index), list(2, &cluster.ports)).expect("a file");
        server.signal(Signal::HUP);
    }
    assert!(wait_until(|| is_paused(failover)));
    frozen.signal(Signal::CONT);
    assert!(wait_until(|| count(frozen, deleted) == 0));
    assert!(is_paused(failover));
    assert_eq!(count(frozen, unchanged), unchanged.len());
}

/// When the failover node restarts.
#[derive(Clone, Copy, PartialEq)]
enum Restart {
    Never,
    AtOnce,
    AfterThePause,
}

/// A failed node returns with its snapshot, after an interrupted command has begun to replace it.
fn return_after_a_killed_replace(failover_restart: Restart) {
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
    let failed_name = name(&failed);
    let listed = [&cluster.servers[0], &failed];
    let is_own = |key: &&String| name(owner(RULES, &listed, key)) == failed_name;
    let own: Vec<String> = cluster.keys.iter().filter(is_own).cloned().collect();
    failed.signal(Signal::TERM);
    assert!(failed.await_exit().success());

    let replace = ["replace", &failed_name, &node(&cluster.servers[1])];
    cluster.stop_change(&replace, |replace| replace.signal(Signal::KILL));
    let [deleted, updated] = [&own[0], &own[1]];
    let mut failover = cluster.servers[0].connect();
    failover.ask(format!("delete {deleted}\r\n"), "DELETED\r\n");
    failover.ask(format!("ms {updated} 3\r\nnew\r\n"), "HD\r\n");
    if failover_restart == Restart::AfterThePause {
        assert!(wait_until(|| !is_paused(&cluster.servers[0])));
    }
    if failover_restart != Restart::Never {
        restart(&mut cluster, 0, &flags[0]);
    }

    let returned = cluster.launch(Server::start_unready, 1, &flags[1]);
    expect(&cluster.servers[0], &["clean"], 0, "abandoning");
    let mut client = returned.connect();
    // A paused peer withholds its changes.
    let is_current = |server: &Server| {
        let lines = server.connect().list("stats cluster");
        let has = |ending| lines.iter().any(|line| line.ends_with(ending));
        has(":copies current") && has(":copies_waiting 0")
    };
    assert!(wait_until(
        || is_current(&cluster.servers[0]) && is_current(&returned)
    ));
    client.ask(format!("mg {deleted} v\r\n"), "EN\r\n");
    let log = cluster.servers[0].log();
    if failover_restart == Restart::AtOnce && log.contains("stopped during a rebalance") {
        // A restart within the pause has cost the moving items.
        client.ask(format!("mg {updated} v\r\n"), "EN\r\n");
    } else {
        client.ask(format!("mg {updated} v\r\n"), "VA 3\r\nnew\r\n");
        assert_eq!(count(&returned, &own), own.len() - 1);
    }
}

#[test]
fn a_failed_node_that_returns_with_its_snapshot_gets_the_changes_since_a_killed_replace() {
    larder_test_support::long_running!();
    return_after_a_killed_replace(Restart::Never);
}

#[test]
fn a_failover_node_that_restarts_after_a_killed_replace_causes_no_stale_value() {
    larder_test_support::long_running!();
    return_after_a_killed_replace(Restart::AtOnce);
}

#[test]
fn a_failover_node_that_restarts_after_the_pause_keeps_the_changes_since_a_killed_replace() {
    larder_test_support::long_running!();
    return_after_a_killed_replace(Restart::AfterThePause);
}

#[test]
fn a_change_without_migration_warns_of_the_items_that_it_orphans() {
    let servers = [(); 3].map(|()| Server::start_node(&[]));
    let join = |added: &Server| {
        let words = ["cluster", "join", &node(added), "--no-move"];
        let output = larder(&name(&servers[0]), &words, b"");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).expect("text")
    };
    assert_eq!(join(&servers[1]), "");
    servers[0]
        .connect()
        .ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    assert!(join(&servers[2]).contains("`larder cluster clean` deletes them"));
}
