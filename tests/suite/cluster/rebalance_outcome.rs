//! What a rebalance does on a quiet cluster, and when it reports success.

use std::sync::atomic::{AtomicBool, Ordering};

use larder::cluster::placement::Client as Rules;

use super::rebalance::{RunningChange, cluster, connect, count, fill, name, node, owner, start_on};
use crate::support::cli::{larder_fails, larder_json, larder_ok};
use crate::support::process::wait_until;
use crate::support::server::free_port;
use crate::support::{Server, path_text, text_file};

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

fn node_count(server: &Server) -> usize {
    let list = larder_json(&name(server), &["cluster", "nodes"]);
    list["nodes"].as_array().expect("nodes").len()
}

#[test]
fn the_stored_keys_of_a_quiet_cluster_show_the_hashing_scheme() {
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
fn several_nodes_join_in_one_rebalance() {
    let servers = cluster(2);
    let new = [(); 2].map(|()| Server::start_node(&[]));
    let all = [&servers[0], &servers[1], &new[0], &new[1]];
    let keys = fill(RULES, &all[..2], "key", 100);
    let join = ["cluster", "join", &node(&new[0]), &node(&new[1])];
    let result = larder_json(&name(all[0]), &[&join[..], &NAMED].concat());
    assert_eq!(result["moved"]["items"], keys.len(), "{result}");
    assert_eq!(all.map(node_count), [4; 4]);
    assert_eq!(stored_count(&all, &keys), keys.len(), "{result}");
    assert!(keys.iter().all(|key| value(&all, key).is_some()));
}

/// Lets a node join servers with these numbers of keys, which is refused with this message.
#[track_caller]
fn expect_refused_join(listed_count: usize, key_count: usize, words: &[&str], message: &str) {
    let servers = cluster(listed_count);
    let old = Vec::from_iter(&servers);
    let keys = fill(RULES, &old, "key", key_count);
    let new = Server::start_node(&[]);
    let join = ["cluster", "join", &node(&new), "--refresh=0.1"];
    larder_fails(&name(old[0]), &[&join, words].concat(), 1, message);
    assert_eq!(node_count(old[0]), listed_count);
    assert_eq!(stored_count(&old, &keys), key_count);
}

#[test]
fn a_nearly_empty_cluster_needs_a_placement_and_names_the_likely_one() {
    expect_refused_join(
        2,
        30,
        &[],
        "name the clients with --placement, probably gomemcache",
    );
}

#[test]
fn a_single_node_needs_a_placement_because_its_keys_fit_every_scheme() {
    expect_refused_join(1, 100, &[], "name the clients with --placement");
}

#[test]
fn schemes_that_disagree_are_refused() {
    expect_refused_join(
        2,
        30,
        &[NAMED[0], "--placement=dalli"],
        "use --no-move if clients use several",
    );
}

#[test]
fn a_wrong_placement_deletes_nothing_after_a_change_without_migration() {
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
fn a_quiet_cluster_can_be_cleaned_after_a_change_without_migration() {
    let servers = [(); 3].map(|()| Server::start_node(&[]));
    connect(&servers[..2]);
    let all = servers.each_ref();
    let keys = fill(RULES, &all[..2], "key", 300);
    let first = name(all[0]);
    larder_ok(&first, &["cluster", "join", &node(all[2]), "--no-move"]);
    let reachable = keys.iter().filter(|key| value(&all, key).is_some()).count();

    let leave = ["cluster", "leave", &name(all[2])];
    larder_fails(&first, &leave, 1, "name the clients with --placement");

    larder_ok(&first, &["cluster", "clean", NAMED[0]]);
    assert_eq!(stored_count(&all, &keys), reachable);
}

#[test]
fn leave_waits_until_clients_have_left_the_node_but_ignores_monitoring() {
    let servers = cluster(2);
    let all = [&servers[0], &servers[1]];
    let keys = fill(RULES, &all, "key", 100);
    let is_leaving = |key: &&String| name(owner(RULES, &all, key)) == name(all[1]);
    let hot = keys.iter().find(is_leaving).expect("a key");
    let mut change = RunningChange::start(all[0], &["leave", &name(all[1]), NAMED[0], NAMED[1]]);

    let is_named = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = all[1].connect();
            wait_until(|| {
                client.ask(format!("mg {hot}\r\n"), "HD\r\n");
                is_named.load(Ordering::Relaxed)
            });
            client.ask(format!("set {hot} 0 0 4\r\nlate\r\n"), "STORED\r\n");
        });
        let late = "clients still use the old node list, and request the key";
        change.await_message(&format!("{}: {late} {hot}", name(all[1])));
        is_named.store(true, Ordering::Relaxed);
    });

    let mut clients = all.map(Server::connect);
    assert!(wait_until(|| {
        for client in &mut clients {
            for request in ["stats", "config get cluster", "get health"] {
                // Not `Client::list`, which rejects the empty line of a node list.
                client.send(format!("{request}\r\n"));
                while client.line() != "END" {}
            }
        }
        change.has_ended()
    }));
    let text = change.succeed();
    assert!(text.contains("can be stopped now"), "{text}");
    assert_eq!(value(&all[..1], hot).as_deref(), Some("late"));
    assert_eq!(all.map(|server| count(server, &keys)), [keys.len(), 0]);
}

#[test]
fn a_change_fails_until_every_node_has_the_list() {
    let servers = cluster(2);
    let first = name(&servers[0]);
    let port = free_port();
    let entry = format!("127.0.0.1|127.0.0.1|{port}");
    let missed = format!("127.0.0.1:{port}: did not get the new node list");
    let replace = ["cluster", "replace", &name(&servers[1]), &entry];
    larder_fails(&first, &replace, 1, "Start it first");
    larder_fails(&first, &[&replace[..], &["--no-move"]].concat(), 1, &missed);
    larder_fails(&first, &["cluster", "join", &entry], 1, &missed);

    let new = start_on(port);
    larder_ok(&first, &replace);
    assert_eq!(node_count(&new), 2);
}

#[test]
fn a_migration_is_refused_while_a_remaining_node_is_down() {
    let mut servers = cluster(3);
    let keys = fill(RULES, &Vec::from_iter(&servers), "key", 100);
    let down = node(&servers.remove(2));
    let new = Server::start_node(&[]);
    let rest = [&servers[0], &servers[1]];
    let before = stored_count(&rest, &keys);
    for change in [["leave", &name(rest[1])], ["join", &node(&new)]] {
        let words = [&["cluster"], &change[..], &NAMED].concat();
        for message in [&format!("{down} does not answer"), "--no-move"] {
            larder_fails(&name(rest[0]), &words, 1, message);
        }
    }
    assert_eq!(rest.map(node_count), [3; 2]);
    assert_eq!(stored_count(&rest, &keys), before);
}

#[test]
fn a_migration_is_refused_if_a_node_has_no_state_file() {
    let port = free_port();
    let file = text_file(&format!("127.0.0.1|127.0.0.1|{port}\n"));
    let flag = format!("--cluster-file={}", path_text(file.path()));
    let old = Server::start_bare(&["-l127.0.0.1", &format!("-p{port}"), "-U0", &flag]);
    let new = Server::start_node(&[&flag]);
    let keys = fill(RULES, &[&old], "key", 10);
    let join = ["cluster", "join", &node(&new), NAMED[0]];
    let message = "it would forget a rebalance in a restart: start it with --cluster-state FILE";
    larder_fails(&name(&old), &join, 2, &format!("{}: {message}", node(&old)));
    assert_eq!(count(&old, &keys), keys.len());
}
