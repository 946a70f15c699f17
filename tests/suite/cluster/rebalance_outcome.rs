//! What a rebalance does on a quiet cluster, and when it reports success.

use std::process::Output;
use std::time::Duration;

use larder::cluster::placement::Client as Rules;

use super::rebalance::{
    RunningChange, cluster, connect, count, fill, fill_with, name, node, owner, start_on,
};
use crate::support::Server;
use crate::support::cli::{larder, larder_fails, larder_json, larder_ok};
use crate::support::random::SeededRandom;
use crate::support::server::free_port;

const RULES: Rules = Rules::Gomemcache;

/// For a change that should not spend time on detection.
const NAMED: [&str; 2] = ["--placement=gomemcache", "--refresh=0.1"];

fn value(servers: &[&Server], key: &str) -> Option<String> {
    let mut client = owner(RULES, servers, key).connect();
    client.list(&format!("get {key}")).into_iter().nth(1)
}

fn stored_count(servers: &[&Server], keys: &[String]) -> usize {
    servers.iter().map(|server| count(server, keys)).sum()
}

/// Runs a command, and sends each request to its server over and over until the command exits.
fn run_with_requests(first: &Server, words: &[&str], requests: &[(&Server, String)]) -> Output {
    let mut clients: Vec<_> = requests.iter().map(|it| it.0.connect()).collect();
    let mut change = RunningChange::start(first, &[words, &NAMED].concat());
    while !change.has_ended() {
        for (client, (_, request)) in clients.iter_mut().zip(requests) {
            // Not `Client::list`, which rejects the empty line of a node list.
            client.send(format!("{request}\r\n"));
            while client.line() != "END" {}
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    change.end()
}

#[track_caller]
fn expect_late_clients(output: &Output, server: &Server) {
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{text} {errors}");
    let expected = format!("{}: clients still use the old node list", name(server));
    assert!(errors.contains(&expected), "{errors}");
    assert!(!text.contains("can be stopped"), "{text}");
}

#[test]
fn the_stored_keys_of_a_quiet_cluster_show_the_hashing_scheme() {
    larder_test_support::long_running!();
    let servers = cluster(2);
    let new = Server::start_node(&[]);
    let all = [&servers[0], &servers[1], &new];
    let keys = fill(RULES, &all[..2], "key", 100);
    let join = ["cluster", "join", &node(&new), "--refresh=0.1"];
    let result = larder_json(&name(all[0]), &join);
    assert_eq!(result["moved"]["clients"], "gomemcache", "{result}");
    assert_eq!(stored_count(&all, &keys), keys.len(), "{result}");
    assert!(keys.iter().all(|key| value(&all, key).is_some()));
}

#[test]
fn a_nearly_empty_cluster_can_be_changed_repeatedly_without_a_placement() {
    larder_test_support::long_running!();
    let servers = cluster(2);
    let new = Server::start_node(&[]);
    let all = [&servers[0], &servers[1], &new];
    let keys = fill(RULES, &all[..2], "key", 30);
    let first = name(all[0]);
    let joined = larder_json(&first, &["cluster", "join", &node(&new), "--refresh=0.1"]);
    assert_eq!(joined["moved"]["certain"], false, "{joined}");
    assert!(joined["moved"]["copied"].as_u64() <= Some(30), "{joined}");

    let mut expected = Vec::new();
    for (number, key) in keys.iter().enumerate() {
        let mut client = owner(RULES, &all, key).connect();
        match number % 3 {
            0 => client.ask(format!("set {key} 0 0 3\r\nnew\r\n"), "STORED\r\n"),
            1 => client.ask(format!("delete {key}\r\n"), "DELETED\r\n"),
            _ => assert!(value(&all, key).is_some(), "{joined}"),
        };
        expected.push(value(&all, key));
    }
    let left = larder_ok(&first, &["cluster", "leave", &name(&new), "--refresh=0.1"]);
    let found: Vec<_> = keys.iter().map(|key| value(&all[..2], key)).collect();
    assert_eq!(found, expected, "{left}");

    larder_ok(&first, &["cluster", "clean", NAMED[0]]);
    assert_eq!(stored_count(&all[..2], &keys), 20);
}

#[test]
fn a_rebalance_warns_if_it_keeps_keys_for_schemes_that_disagree() {
    larder_test_support::long_running!();
    let servers = cluster(2);
    fill(RULES, &[&servers[0], &servers[1]], "key", 30);
    let new = Server::start_node(&[]);
    let warns = |words: &[&str]| {
        let join = ["cluster", "join", &node(&new)];
        let output = larder(
            &name(&servers[0]),
            &[&join, &NAMED[..], words].concat(),
            b"",
        );
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{errors}");
        errors.contains("stale values")
    };
    assert!(!warns(&["--dry-run"]));
    assert!(warns(&["--placement=dalli", "--dry-run"]));
    assert!(warns(&["--placement=dalli"]));
}

/// Three nodes, of which the last has joined for all hashing schemes, and their keys.
fn cluster_with_duplicates() -> (Vec<Server>, Vec<String>) {
    let mut servers = cluster(2);
    let keys = fill(RULES, &[&servers[0], &servers[1]], "key", 30);
    servers.push(start_on(free_port()));
    let join = ["cluster", "join", &node(&servers[2]), "--refresh=0.1"];
    let joined = larder_json(&name(&servers[0]), &join);
    assert_eq!(joined["moved"]["certain"], false, "{joined}");
    (servers, keys)
}

/// Removes the last node after `lose_items`, and checks that the keys of the other nodes are kept.
fn leave_with_incomplete_duplicates(lose_items: fn(&mut Vec<Server>)) {
    let (mut servers, mut keys) = cluster_with_duplicates();
    let (first, last) = (name(&servers[0]), name(&servers[2]));
    let all: Vec<_> = servers.iter().collect();
    keys.retain(|key| name(owner(RULES, &all, key)) != last);
    lose_items(&mut servers);

    let leave = ["cluster", "leave", &last, "--refresh=0.1"];
    larder_fails(&first, &leave, 1, "name the clients with --placement");
    larder_ok(&first, &[&leave[..], &NAMED[..1]].concat());
    let rest = [&servers[0], &servers[1]];
    assert!(keys.iter().all(|key| value(&rest, key).is_some()));
}

#[test]
fn the_duplicates_of_a_failed_node_do_not_count_as_deleted() {
    larder_test_support::long_running!();
    leave_with_incomplete_duplicates(|servers| drop(servers.pop()));
}

#[test]
fn the_duplicates_of_a_flushed_node_do_not_count_as_deleted() {
    larder_test_support::long_running!();
    leave_with_incomplete_duplicates(|servers| servers[2].connect().ask("flush_all\r\n", "OK\r\n"));
}

#[test]
fn unrecorded_orphans_are_not_migrated_for_all_hashing_schemes() {
    larder_test_support::long_running!();
    for (count, is_rewritten) in [(20, true), (150, false)] {
        let servers = cluster(2);
        let new = Server::start_node(&[]);
        fill(RULES, &[&servers[0]], "key", count);
        if is_rewritten {
            fill(RULES, &[&servers[0], &servers[1]], "key", count);
        }
        let join = ["cluster", "join", &node(&new), "--refresh=0.1"];
        larder_fails(
            &name(&servers[0]),
            &join,
            1,
            "name the clients with --placement",
        );
    }
}

#[test]
fn a_wrong_placement_deletes_nothing_after_a_change_without_migration() {
    larder_test_support::long_running!();
    let servers = [(); 3].map(|()| Server::start_node(&[]));
    let all = servers.each_ref();
    fill(RULES, &all[..2], "key", 300);
    connect(&servers);
    let keys = fill(RULES, &all, "key", 300);
    let clean = ["cluster", "clean", "--placement=ketama"];
    larder_fails(&name(all[0]), &clean, 1, "the stored keys show: gomemcache");
    larder_ok(&name(all[0]), &["cluster", "clean", NAMED[0]]);
    assert_eq!(stored_count(&all, &keys), keys.len());
}

#[test]
fn a_join_for_all_hashing_schemes_stops_if_the_items_do_not_fit() {
    larder_test_support::long_running!();
    // The keys of a single node fit every scheme.
    let old = Server::start_node(&["-m", "64"]);
    let new = Server::start_node(&["-m", "4"]);
    let mut random = SeededRandom::from_seed(1);
    let keys = fill_with(RULES, &[&old], "key", 5000, |size| random.text(size));
    let join = ["cluster", "join", &node(&new), "--refresh=0.1"];
    larder_fails(&name(&old), &join, 1, "name the clients with --placement");
    assert_eq!(count(&new, &keys), 0);
    let list = larder_json(&name(&old), &["cluster", "nodes"]);
    assert_eq!(list["nodes"].as_array().map(Vec::len), Some(1), "{list}");
}

#[test]
fn a_quiet_cluster_can_be_cleaned_after_a_change_without_migration() {
    larder_test_support::long_running!();
    let servers = [(); 3].map(|()| Server::start_node(&[]));
    connect(&servers[..2]);
    let all = servers.each_ref();
    let keys = fill(RULES, &all[..2], "key", 300);
    let first = name(all[0]);
    larder_ok(&first, &["cluster", "join", &node(all[2]), "--no-move"]);
    let reachable = keys.iter().filter(|key| value(&all, key).is_some()).count();

    let output = larder(&first, &["cluster", "leave", &name(all[2])], b"");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{errors}");
    assert!(errors.contains("--placement"), "{errors}");
    assert!(!errors.contains("--no-move"), "{errors}");

    larder_ok(&first, &["cluster", "clean", NAMED[0]]);
    assert_eq!(stored_count(&all, &keys), reachable);
}

#[test]
fn leave_fails_until_clients_have_left_the_node_but_ignores_monitoring() {
    larder_test_support::long_running!();
    let servers = cluster(2);
    let all = [&servers[0], &servers[1]];
    let keys = fill(RULES, &all, "key", 100);
    let is_leaving = |key: &&String| name(owner(RULES, &all, key)) == name(all[1]);
    let hot = keys.iter().find(is_leaving).expect("a key");
    let leave = ["leave", &name(all[1])];
    let output = run_with_requests(all[0], &leave, &[(all[1], format!("get {hot}"))]);
    expect_late_clients(&output, all[1]);

    let late_write = format!("set {hot} 0 0 4\r\nlate\r\n");
    all[1].connect().ask(late_write, "STORED\r\n");
    let monitoring = ["stats", "config get cluster", "get health"];
    let monitoring = monitoring.map(|request| all.map(|server| (server, request.to_owned())));
    let output = run_with_requests(all[0], &leave, monitoring.as_flattened());
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(text.contains("can be stopped now"), "{text}");
    assert_eq!(value(&all[..1], hot).as_deref(), Some("late"));
    assert_eq!(count(all[0], &keys), keys.len());
}

#[test]
fn join_fails_and_keeps_the_items_of_clients_with_the_old_list() {
    let (old, new) = (Server::start_node(&[]), Server::start_node(&[]));
    let keys = fill(RULES, &[&old], "key", 20);
    let requests = [(&old, format!("get {}", keys.join(" ")))];
    let output = run_with_requests(&old, &["join", &node(&new)], &requests);
    expect_late_clients(&output, &old);
    assert_eq!(count(&old, &keys), keys.len());
}

#[test]
fn a_change_fails_until_every_node_has_the_list() {
    let servers = cluster(2);
    let first = name(&servers[0]);
    let port = free_port();
    let entry = format!("127.0.0.1|127.0.0.1|{port}");
    let missed = format!("127.0.0.1:{port}: did not get the new node list");
    let replace = ["cluster", "replace", &name(&servers[1]), &entry];
    larder_fails(&first, &replace, 1, &missed);
    larder_fails(&first, &["cluster", "join", &entry], 1, &missed);

    let new = start_on(port);
    larder_ok(&first, &replace);
    let list = larder_json(&name(&new), &["cluster", "nodes"]);
    assert_eq!(list["nodes"].as_array().map(Vec::len), Some(2), "{list}");
}

#[test]
fn a_repeated_change_still_fails_for_a_node_that_never_got_the_list() {
    larder_test_support::long_running!();
    let mut servers = Vec::from([(); 3].map(|()| start_on(free_port())));
    connect(&servers);
    fill(RULES, &Vec::from_iter(&servers), "key", 100);
    let missed = format!("{}: did not get the new node list", name(&servers[2]));
    servers.pop();
    let leave = ["leave", &name(&servers[1])];
    let output = run_with_requests(
        &servers[0],
        &leave,
        &[(&servers[1], "get probe".to_owned())],
    );
    expect_late_clients(&output, &servers[1]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("requests for the key probe"), "{errors}");

    let leave = [&["cluster"], &leave[..], &NAMED].concat();
    larder_fails(&name(&servers[0]), &leave, 1, &missed);
}

#[test]
fn items_for_a_node_that_is_down_are_not_blamed_on_its_memory() {
    let mut servers = Vec::from([(); 3].map(|()| start_on(free_port())));
    connect(&servers);
    fill(RULES, &Vec::from_iter(&servers), "key", 100);
    servers.pop();
    let output = run_with_requests(&servers[0], &["leave", &name(&servers[1])], &[]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("its new node does not answer"), "{text}");
    assert!(!text.contains("is full"), "{text}");
}
