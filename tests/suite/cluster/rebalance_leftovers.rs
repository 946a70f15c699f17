//! Which items remain after a join that is abandoned, refused, or has nothing to migrate.

use std::io::{BufRead, BufReader};
use std::sync::LazyLock;

use larder::cluster::placement::Client as Rules;
use rustix::process::Signal;

use super::rebalance::{RunningChange, await_nodes, cluster, count, fill, name, node, owner};
use crate::support::cli::larder;
use crate::support::host::STATE;
use crate::support::process::wait_until;
use crate::support::server::{NODE_STATE, free_port};
use crate::support::{Cluster, Server, fresh_address, text_file};

/// With this scheme, a join also migrates keys between the listed nodes.
const RULES: Rules = Rules::Gomemcache;

const NAMED: [&str; 2] = ["--placement=gomemcache", "--refresh=0.1"];

const REPLICATED: &str = "--copies=key=gomemcache";

const SNAPSHOT: &str = "--snapshot=FILES.items";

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

/// The keys that [`start`] stores.
static KEYS: LazyLock<Vec<String>> =
    LazyLock::new(|| (0..300).map(|number| format!("key:{number}")).collect());

/// Two listed nodes with items and a new node, each with its own list file.
fn start(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(3, &["-U0", STATE]).with_file(&[0, 1]);
    (0..3).for_each(|index| cluster[index].start(flags));
    fill(RULES, &listed(&cluster), "key", KEYS.len());
    cluster
}

fn listed(cluster: &Cluster) -> [&Server; 2] {
    [&cluster[0], &cluster[1]]
}

/// Waits until each listed node has all these keys.
#[track_caller]
fn await_replicas(cluster: &Cluster, keys: &[String]) {
    let has_all = |server| count(server, keys) == keys.len();
    assert!(wait_until(|| listed(cluster).into_iter().all(has_all)));
}

fn start_replicated() -> Cluster {
    let cluster = start(&[REPLICATED]);
    await_replicas(&cluster, &KEYS);
    cluster
}

/// Runs a command that adds the last host. When it asks for the new list, calls `inspect` and kills it.
fn kill_change(cluster: &Cluster, words: &[&str], inspect: impl FnOnce()) {
    let mut change = RunningChange::start(&cluster[0], &[words, &NAMED].concat());
    let mut lines = BufReader::new(change.errors())
        .lines()
        .map_while(Result::ok);
    assert!(lines.any(|line| line.contains("Now change the list")));
    assert!(count(&cluster[2], &KEYS) > 0);
    inspect();
    change.signal(Signal::KILL);
    assert!(!change.end().status.success());
}

fn kill_join(cluster: &Cluster) {
    kill_change(cluster, &["join", &node(&cluster[2])], || ());
}

fn kill_replace_of_second(cluster: &Cluster) {
    let replace = ["replace", &name(&cluster[1]), &node(&cluster[2])];
    kill_change(cluster, &replace, || ());
}

#[test]
fn an_abandoned_join_leaves_no_migrated_item_for_a_late_list() {
    let cluster = start(&[]);
    kill_join(&cluster);
    let servers = cluster.servers();
    // Any other change abandons the join, although this one fails afterwards.
    expect(servers[0], &["join", &node(servers[1])], 1, "abandoning");
    let counts = [0, 1, 2].map(|index| count(servers[index], &KEYS));
    assert_eq!((counts[0] + counts[1], counts[2]), (KEYS.len(), 0));
}

#[test]
fn an_abandoned_join_deletes_nothing_on_a_node_of_another_cluster() {
    let cluster = start(&[]);
    kill_join(&cluster);
    let new = &cluster[2];
    let other = list(2, &[new.address().port(), free_port(), free_port()]);
    new.write("nodes", other);
    new.signal(Signal::HUP);
    await_nodes(new, 3);
    assert_eq!(count(new, &KEYS), 0);
    // The node refuses the keys that it would have gained, until the join is abandoned.
    let own = fill(RULES, &[new], "own", 50);
    let before = count(new, &own);
    assert!((1..own.len()).contains(&before), "{before}");
    expect(&cluster[0], &["clean"], 0, "abandoning");
    assert_eq!(count(new, &own), before);
    assert_eq!(count(new, &fill(RULES, &[new], "own", 50)), own.len());
}

#[test]
fn a_join_is_abandoned_although_the_new_node_is_unreachable() {
    let mut cluster = start(&[]);
    kill_join(&cluster);
    cluster[2].stop(Signal::KILL);
    expect(&cluster[0], &["clean"], 0, "abandoning");
    let counts = listed(&cluster).map(|it| count(it, &KEYS));
    assert_eq!(counts.iter().sum::<usize>(), KEYS.len());
    for server in listed(&cluster) {
        assert_eq!(
            server.connect().find_stat("stats cluster", "rebalance"),
            None
        );
    }
}

#[test]
fn replication_pauses_during_a_join_and_resumes_by_itself_after_a_killed_one() {
    let cluster = start_replicated();
    let listed = listed(&cluster);
    let mut were_paused = [false; 2];
    let join = ["join", &node(&cluster[2])];
    kill_change(&cluster, &join, || were_paused = listed.map(is_paused));
    assert_eq!(were_paused, [true; 2]);
    assert!(wait_until(|| !listed.into_iter().any(is_paused)));
    let keys = [KEYS.clone(), fill(RULES, &listed, "key:later", 50)].concat();
    await_replicas(&cluster, &keys);
}

#[test]
fn a_record_of_release_0_13_is_reported_until_clean_removes_it() {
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
    let before = format!("127.0.0.1|{}|{}", fresh_address(), moved.address().port());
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
    let old = Server::start_node(&[]);
    fill(RULES, &[&old], "key", 50);
    expect(&old, &["join", &entry(free_port())], 1, "Start it first");
    await_nodes(&old, 1);
}

#[test]
fn a_listed_server_keeps_its_items_if_it_joins_under_a_second_address() {
    let port = free_port();
    let ip = fresh_address();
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
    let mut cluster = start_replicated();
    kill_join(&cluster);
    let listed = listed(&cluster);
    let is_own = |key: &&String| name(owner(RULES, &listed, key)) == name(listed[0]);
    let own: Vec<_> = KEYS.iter().filter(is_own).cloned().collect();
    cluster[1].stop(Signal::KILL);
    expect(&cluster[0], &["clean"], 0, "abandoning");
    assert_eq!(count(&cluster[0], &own), own.len());
    assert_eq!(count(&cluster[2], &KEYS), 0);
}

#[test]
fn a_failed_node_that_returns_gets_its_items_although_its_replacement_is_abandoned() {
    let mut cluster = start_replicated();
    cluster[1].stop(Signal::KILL);
    kill_replace_of_second(&cluster);
    cluster[1].start_unready(&[REPLICATED]);
    expect(&cluster[0], &["clean"], 0, "abandoning");
    assert!(wait_until(|| count(&cluster[1], &KEYS) == KEYS.len()));
}

#[test]
fn a_restart_loses_nothing_once_replication_has_resumed_after_a_killed_join() {
    for has_snapshot in [false, true] {
        let mut cluster = start_replicated();
        let flags = &[REPLICATED, SNAPSHOT][..1 + usize::from(has_snapshot)];
        cluster[1].restart(flags);
        await_replicas(&cluster, &KEYS);
        kill_join(&cluster);
        await_replicas(&cluster, &KEYS);
        cluster[1].restart(flags);
        await_replicas(&cluster, &KEYS);
        let listed = listed(&cluster);
        await_replicas(&cluster, &fill(RULES, &listed, "key:later", 50));
    }
}

#[test]
fn a_restart_that_adds_a_rule_after_a_killed_join_keeps_the_replicated_items() {
    let mut cluster = start_replicated();
    cluster[1].restart(&[REPLICATED, SNAPSHOT]);
    await_replicas(&cluster, &KEYS);
    kill_join(&cluster);
    await_replicas(&cluster, &KEYS);

    let flags = [REPLICATED, SNAPSHOT, "--copies=cart=gomemcache"];
    cluster[1].restart(&flags);
    await_replicas(&cluster, &KEYS);
    let log = cluster[1].log();
    assert!(!log.contains("dropping the replicated items"), "{log}");
}

#[test]
fn a_node_that_was_down_when_a_late_list_arrived_drops_its_replicated_items() {
    let mut cluster = start_replicated();
    let flags = [REPLICATED, SNAPSHOT];
    cluster[1].restart(&flags);
    await_replicas(&cluster, &KEYS);
    kill_join(&cluster);
    await_replicas(&cluster, &KEYS);
    cluster[1].stop(Signal::TERM);

    let late_list = cluster.file_text(2, &[0, 1, 2]);
    cluster[0].write("nodes", &late_list);
    cluster[0].signal(Signal::HUP);
    assert!(wait_until(|| is_paused(&cluster[0])));
    cluster[1].start_unready(&flags);
    let returned = &cluster[1];
    returned.await_log("dropping the replicated items");
    assert_eq!(count(returned, &KEYS), 0);

    // What it stores afterwards is current, so its own pause must not drop that.
    let nodes = cluster.servers();
    let is_own =
        |nodes: &[&Server], key: &str| owner(RULES, nodes, key).address() == returned.address();
    let stays = |key: &&String| is_own(&nodes[..2], key) && is_own(&nodes, key);
    let key = KEYS.iter().find(stays).expect("a key");
    let set = format!("set {key} 0 0 1\r\nx");
    assert!(wait_until(|| returned.connect().command(&set) == "STORED"));
    cluster[1].write("nodes", &late_list);
    returned.signal(Signal::HUP);
    assert!(wait_until(|| is_paused(returned)));
    assert_eq!(count(returned, &KEYS), 1);
}

#[test]
fn a_node_that_was_frozen_when_a_late_list_arrived_drops_the_keys_of_its_failover_during_its_pause()
{
    let cluster = start_replicated();
    kill_join(&cluster);
    let [failover, frozen, new] = [0, 1, 2].map(|index| &*cluster[index]);
    assert!(wait_until(|| count(failover, &KEYS) == KEYS.len()));
    let stays = |key: &&String| {
        let owners = [&[failover, frozen][..], &[failover, frozen, new]];
        owners
            .iter()
            .all(|nodes| owner(RULES, nodes, key).address() == frozen.address())
    };
    let own: Vec<String> = KEYS.iter().filter(stays).cloned().collect();
    let (deleted, unchanged) = own.split_at(own.len() / 2);
    frozen.pause();
    let mut client = failover.connect();
    for key in deleted {
        client.ask(format!("delete {key}\r\n"), "DELETED\r\n");
    }
    cluster.declare(&cluster.file_text(2, &[0, 1, 2]));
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
    let memory_file = "--memory-file=FILES.memory";
    let flags = [[REPLICATED, memory_file], [REPLICATED, SNAPSHOT]];
    let mut cluster = start_replicated();
    for (index, flags) in flags.iter().enumerate() {
        cluster[index].restart(flags);
        await_replicas(&cluster, &KEYS);
    }
    let is_own = |key: &&String| name(owner(RULES, &listed(&cluster), key)) == name(&cluster[1]);
    let own: Vec<String> = KEYS.iter().filter(is_own).cloned().collect();
    cluster[1].stop(Signal::TERM);

    kill_replace_of_second(&cluster);
    let [deleted, updated] = [&own[0], &own[1]];
    let mut failover = cluster[0].connect();
    failover.ask(format!("delete {deleted}\r\n"), "DELETED\r\n");
    failover.ask(format!("ms {updated} 3\r\nnew\r\n"), "HD\r\n");
    if failover_restart == Restart::AfterThePause {
        assert!(wait_until(|| !is_paused(&cluster[0])));
    }
    if failover_restart != Restart::Never {
        cluster[0].restart(&flags[0]);
    }

    cluster[1].start_unready(&flags[1]);
    let returned = &cluster[1];
    expect(&cluster[0], &["clean"], 0, "abandoning");
    let mut client = returned.connect();
    // A paused peer withholds its changes.
    let is_current = |server: &Server| {
        let lines = server.connect().list("stats cluster");
        let has = |ending| lines.iter().any(|line| line.ends_with(ending));
        has(":copies current") && has(":copies_waiting 0")
    };
    assert!(wait_until(
        || is_current(&cluster[0]) && is_current(returned)
    ));
    client.ask(format!("mg {deleted} v\r\n"), "EN\r\n");
    let log = cluster[0].log();
    if failover_restart == Restart::AtOnce && log.contains("stopped during a rebalance") {
        // A restart within the pause has cost the moving items.
        client.ask(format!("mg {updated} v\r\n"), "EN\r\n");
    } else {
        client.ask(format!("mg {updated} v\r\n"), "VA 3\r\nnew\r\n");
        assert_eq!(count(returned, &own), own.len() - 1);
    }
}

#[test]
fn a_failed_node_that_returns_with_its_snapshot_gets_the_changes_since_a_killed_replace() {
    return_after_a_killed_replace(Restart::Never);
}

#[test]
fn a_failover_node_that_restarts_after_a_killed_replace_causes_no_stale_value() {
    return_after_a_killed_replace(Restart::AtOnce);
}

#[test]
fn a_failover_node_that_restarts_after_the_pause_keeps_the_changes_since_a_killed_replace() {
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
