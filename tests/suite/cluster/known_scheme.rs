//! Commands for keys in a cluster, without `--placement`.

use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use larder::cluster::placement::Client as Rules;
use rustix::process::Signal;

use super::rebalance::{cluster, connect, name, node, owner};
use super::sampling::sampled;
use crate::support::cli::{larder, larder_fails, larder_ok};
use crate::support::server::free_port;
use crate::support::{Server, path_text};

const QUESTION: &str = "name your client library with --placement";

fn keys(prefix: &str) -> impl Iterator<Item = String> {
    (0..12).map(move |number| format!("{prefix}{number}"))
}

fn archive(keys: impl Iterator<Item = String>) -> Vec<u8> {
    let server = Server::start(&[]);
    for key in keys {
        (server.connect()).ask(format!("set {key} 0 0 1\r\nv\r\n"), "STORED\r\n");
    }
    larder(&name(&server), &["dump"], b"").stdout
}

/// Loads, reads and deletes keys, which must be where these clients look for them.
#[track_caller]
fn assert_is_known(servers: &[&Server], prefix: &str, rules: Rules) {
    let first = name(servers[0]);
    let loaded = larder(&first, &["--cluster", "load"], &archive(keys(prefix)));
    assert!(loaded.status.success(), "{loaded:?}");
    for key in keys(prefix) {
        let mut client = owner(rules, servers, &key).connect();
        assert_eq!(client.command(&format!("mg {key} s")), "HD s1", "{key}");
        assert_eq!(larder_ok(&first, &["--cluster", "get", &key]), "v");
        larder_ok(&first, &["--cluster", "delete", &key]);
        assert_eq!(client.command(&format!("mg {key}")), "EN", "{key}");
    }
}

#[test]
fn a_replication_rule_tells_the_node_of_its_keys_only() {
    let rules = ["--copies=s:=dalli", "--copies=s:x:=pymemcache"];
    let servers = [(); 2].map(|()| Server::start_node(&rules));
    connect(&servers);
    let first = name(&servers[0]);
    assert_is_known(&servers.each_ref(), "s:", Rules::Dalli);
    assert_is_known(&servers.each_ref(), "s:x:", Rules::Pymemcache);
    larder_ok(&first, &["--cluster", "set", "s:1", "v"]);
    larder_fails(&first, &["--cluster", "delete", "s:1", "k"], 2, QUESTION);
    assert_eq!(larder_ok(&first, &["--cluster", "get", "s:1"]), "v");
    let loaded = larder(&first, &["--cluster", "load"], &archive(keys("k")));
    assert_eq!(loaded.status.code(), Some(2), "{loaded:?}");
    assert!(String::from_utf8_lossy(&loaded.stderr).contains(QUESTION));
}

#[test]
fn nodes_remember_the_scheme_of_the_last_rebalance_across_a_restart() {
    let directory = tempfile::tempdir().expect("a directory");
    let state = directory.path().join("state");
    let port = format!("-p{}", free_port());
    let flags = ["-l127.0.0.1", &port, "--cluster-state", path_text(&state)];
    let mut first = Server::start_bare(&flags);
    let second = Server::start_node(&[]);
    larder_ok(&name(&first), &["set", "k", "v"]);
    let join = ["cluster", "join", &node(&second), "--refresh=0.1"];
    larder_ok(&name(&first), &[&join[..], &["--placement=dalli"]].concat());
    assert_is_known(&[&second, &first], "a", Rules::Dalli);
    first.signal(Signal::TERM);
    first.await_exit();
    // Later releases must read this format too.
    assert_eq!(
        std::fs::read_to_string(state.with_extension("scheme")).expect("a file"),
        "larder scheme 1\n{\"client\":\"dalli\",\"unhashed\":[],\"replicated\":[]}\n"
    );
    let first = Server::start_bare(&flags);
    assert_is_known(&[&first, &second], "b", Rules::Dalli);
}

#[test]
fn a_command_for_keys_refuses_two_schemes() {
    let server = Server::start_node(&[]);
    let schemes = ["--placement=dalli", "--placement=gomemcache"];
    for command in [&["dump"][..], &["load"], &["delete", "key"]] {
        let words = [&schemes[..], command].concat();
        larder_fails(&name(&server), &words, 2, "only one --placement");
    }
}

#[test]
fn a_dump_reports_the_items_that_its_scheme_leaves_out() {
    let servers = cluster(2);
    let listed: Vec<_> = servers.iter().collect();
    let dump = || {
        let words = ["--cluster", "--placement=dalli", "dump"];
        let output = larder(&name(&servers[0]), &words, b"");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let set = |server: &Server, key: &str| {
        (server.connect()).ask(format!("set {key} 0 0 1\r\nv\r\n"), "STORED\r\n");
    };
    keys("a").for_each(|key| set(owner(Rules::Dalli, &listed, &key), &key));
    assert!(!dump().contains("left out"));
    for server in &servers {
        keys("b").for_each(|key| set(server, &key));
    }
    assert!(dump().contains("12 items left out"));
}

/// Stores each key on the node with that index.
fn store(servers: &[Server], keys: impl IntoIterator<Item = (usize, String)>, value: &str) {
    let mut clients: Vec<_> = servers.iter().map(Server::connect).collect();
    for (index, key) in keys {
        let request = format!("set {key} 0 0 {}\r\n{value}\r\n", value.len());
        clients[index].ask(request, "STORED\r\n");
    }
}

/// Keys with this prefix, each with the index of its node.
fn placed(servers: &[Server], rules: Rules, prefix: &str) -> Vec<(usize, String)> {
    let listed: Vec<_> = servers.iter().collect();
    let place = |key: String| {
        let address = owner(rules, &listed, &key).address();
        let index = servers.iter().position(|it| it.address() == address);
        (index.unwrap(), key)
    };
    let keys = (0..500).map(|number| format!("{prefix}{number}"));
    keys.map(place).collect()
}

/// Stores stale values for a hundred of the keys on the other of two nodes.
fn orphan(servers: &[Server], keys: &[(usize, String)]) {
    let misplace = |(index, key): &(usize, String)| (1 - index, key.clone());
    store(servers, keys[..100].iter().map(misplace), "stale");
}

fn dump_during_writes(servers: &[Server], keys: &[(usize, String)]) -> Output {
    let is_done = AtomicBool::new(false);
    store(servers, keys.to_vec(), "live");
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                store(servers, keys.to_vec(), "live");
            }
        });
        let output = sampled(&name(&servers[0]), &["--cluster", "dump"]);
        is_done.store(true, Ordering::Relaxed);
        output
    })
}

fn live_and_stale(archive: &[u8]) -> [usize; 2] {
    ["live", "stale"].map(|value| String::from_utf8_lossy(archive).matches(value).count())
}

#[test]
fn a_dump_has_the_keys_of_two_schemes_and_can_select_one() {
    let servers = cluster(2);
    let schemes = [(Rules::Dalli, "a"), (Rules::Gomemcache, "b")];
    let keys = schemes.map(|(rules, prefix)| placed(&servers, rules, prefix));
    let keys = keys.concat();
    let health_checks = (0..5).flat_map(|number| [0, 1].map(|it| (it, format!("ping{number}"))));
    store(&servers, health_checks, "ok");
    let whole = dump_during_writes(&servers, &keys);
    assert!(whole.status.success(), "{whole:?}");
    assert_eq!(live_and_stale(&whole.stdout), [1000, 0]);

    orphan(&servers, &keys);
    let words = ["--cluster", "--placement=dalli", "dump", "--prefix=a"];
    let named = larder_ok(&name(&servers[0]), &words);
    assert_eq!(live_and_stale(named.as_bytes()), [500, 0]);
}

#[test]
fn a_dump_takes_the_versions_of_one_library_for_one_scheme() {
    let servers = cluster(2);
    let keys = placed(&servers, Rules::PythonMemcached, "a");
    orphan(&servers, &keys);
    let output = dump_during_writes(&servers, &keys);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(live_and_stale(&output.stdout), [500, 0]);
}

#[test]
fn a_command_on_one_node_says_that_there_are_more() {
    let hint = "this covered only 1 of the cluster's 2 nodes; --cluster";
    let errors = |server: &Server, words: &[&str]| {
        String::from_utf8(larder(&name(server), words, b"").stderr).expect("text")
    };
    let (servers, alone) = (cluster(2), Server::start(&[]));
    for words in [
        &["get", "k"][..],
        &["delete", "k", "l"],
        &["touch", "k", "1"],
        &["gat", "k", "1"],
        &["incr", "k"],
        &["inspect", "k"],
        &["dump"],
    ] {
        assert!(errors(&servers[0], words).contains(hint), "{words:?}");
        assert!(!errors(&alone, words).contains("--cluster"), "{words:?}");
    }
    assert_eq!(errors(&servers[0], &["set", "k", "v"]), "");
    assert_eq!(errors(&servers[0], &["get", "k"]), "");
    assert!(errors(&servers[0], &["--cluster", "get", "k"]).contains(QUESTION));
}
