//! Several servers as one: `larder status`, merged reports, and servers that fail. Replication is in `cluster/`.

use rustix::process::Signal;
use serde_json::Value;

use crate::support::cli::{larder, larder_fails, larder_json, larder_ok, larder_with};
use crate::support::process::wait_until;
use crate::support::server::free_port;
use crate::support::third_party::needs;
use crate::support::{Authority, Cluster, Server};

/// Runs `larder status --json`, and returns its output and exit code.
#[track_caller]
pub(crate) fn status(server: &str, options: &[&str]) -> (Value, Option<i32>) {
    let output = larder(server, &[&["status", "--json"], options].concat(), b"");
    let nodes = serde_json::from_slice(&output.stdout);
    (nodes.expect("JSON"), output.status.code())
}

/// A text field of each node in the JSON of `larder status`.
pub(crate) fn column<'a>(status: &'a Value, field: &str) -> Vec<&'a str> {
    let nodes = status["nodes"].as_array().expect("nodes").iter();
    nodes.map(|it| it[field].as_str().unwrap_or("-")).collect()
}

/// A word of the only line that ends in `key`.
#[track_caller]
pub(crate) fn cell<'a>(table: &'a str, key: &str, index: usize) -> &'a str {
    let ending = format!("  {key}");
    let lines: Vec<_> = table.lines().filter(|it| it.ends_with(&ending)).collect();
    assert_eq!(lines.len(), 1, "{key}: {table}");
    lines[0].split_whitespace().nth(index).expect("a cell")
}

/// Standard output and the exit code.
fn run(server: &str, words: &[&str]) -> (String, Option<i32>) {
    let output = larder(server, words, b"");
    let text = String::from_utf8(output.stdout).expect("text");
    (text, output.status.code())
}

/// Three nodes without replication and their names, in the order of their list.
fn start_shards(last_flags: &[&str]) -> (Cluster, [String; 3]) {
    let flags = ["-t1", "-ohot_key_sample=1", "--silence=stalls,latency"];
    let mut cluster = Cluster::new(3, &flags).with_file(&[0, 1, 2]);
    cluster[2].add_flags(last_flags);
    let cluster = cluster.start();
    let names = [0, 1, 2].map(|index| cluster[index].address().to_string());
    for name in &names {
        let nodes = || larder_ok(name, &["cluster", "nodes"]);
        assert!(wait_until(|| nodes().matches(" reachable ").count() == 2));
    }
    (cluster, names)
}

#[test]
fn a_single_server_or_a_memcached_has_one_row() {
    needs!("memcached");
    for server in [Server::start(&["-m32"]), Server::memcached(&["-m32"])] {
        let address = server.address().to_string();
        let nodes = larder_json(&address, &["status", "--wait"]);
        assert_eq!(column(&nodes, "server"), [&address]);
        assert_eq!(column(&nodes, "role"), ["single"]);
        assert_eq!(column(&nodes, "restart"), ["unreplicated"]);
        assert_eq!(nodes["nodes"][0]["memory_limit_bytes"], 32 << 20);
        assert!(nodes["nodes"][0]["requests_per_s"].is_u64(), "{nodes}");
    }
}

#[test]
fn nodes_that_differ_are_marked_and_doctor_names_each_difference_once() {
    let (_cluster, names) = start_shards(&["-m32", "-I2m", "--lru-policy=s3fifo"]);
    let [first, _, last] = &names;
    let nodes = larder_json(first, &["status"]);
    assert_eq!(column(&nodes, "server"), names);
    let differs = ["memory_limit", "item_size_max", "lru_policy"];
    assert_eq!(nodes["nodes"][2]["differs"], serde_json::json!(differs));
    assert_eq!(nodes["nodes"][0]["differs"], serde_json::json!([]));
    let table = larder_ok(first, &["status"]);
    assert!(table.contains(&format!("\n{last}*")), "{table}");
    assert!(table.lines().all(|line| line.len() <= 80), "{table}");

    let (text, code) = run(first, &["--cluster", "doctor"]);
    let headline = format!("WARNING: 1 of 3 servers: {last}\n");
    assert!(text.starts_with(&headline), "{text}");
    assert_eq!(code, Some(7));
    for difference in ["-m differs: 32 MiB", "-I differs: 2 MiB", "differs: s3fifo"] {
        assert_eq!(text.matches(difference).count(), 1, "{text}");
    }
    assert!(!text.contains("\nfine "), "{text}");
    let text = larder_ok(
        first,
        &["--cluster", "doctor", "--all", "--silence=settings"],
    );
    assert!(text.starts_with("SILENCED"), "{text}");
    assert_eq!(text.matches("fine      access: ").count(), 1, "{text}");
}

#[test]
fn a_dead_node_is_shown_by_every_command_and_fails_it() {
    let (mut cluster, names) = start_shards(&[]);
    cluster[2].stop(Signal::KILL);
    let [first, _, dead] = &names;
    for servers in [first.clone(), format!("{dead},{first}")] {
        let (nodes, code) = status(&servers, &[]);
        assert_eq!(column(&nodes, "state"), ["up", "up", "down"]);
        assert_eq!(column(&nodes, "restart"), ["no", "no", "unknown"]);
        assert_ne!(column(&nodes, "verdict")[0], "critical");
        assert_eq!(code, Some(3));
    }
    let (nodes, code) = status(dead, &[]);
    assert_eq!((column(&nodes, "state"), code), (vec!["down"], Some(3)));

    let (text, code) = run(first, &["--cluster", "doctor"]);
    let headline = format!("CRITICAL: 1 of 3 servers is down: {dead}\n");
    assert!(text.starts_with(&headline), "{text}");
    assert_eq!((text.matches("\ncritical ").count(), code), (1, Some(3)));
    for words in [
        &["info"][..],
        &["info", "--json"],
        &["top", "--count=1", "--interval=0.1"],
    ] {
        let (text, code) = run(first, &[&["--cluster"], words].concat());
        assert!(text.contains(dead), "{text}");
        assert_eq!(code, Some(3), "{words:?}");
    }
    let (text, code) = run(first, &["--cluster", "bigkeys"]);
    assert!(text.contains("only 2 of 3 servers"), "{text}");
    assert_eq!(code, Some(3));
}

#[test]
fn a_frozen_node_gets_a_row() {
    let (cluster, names) = start_shards(&[]);
    cluster[2].pause();
    // A busy machine can make the other nodes miss the short timeout too.
    assert!(wait_until(|| {
        let (nodes, code) = status(&names[0], &["--timeout=1"]);
        column(&nodes, "state") == ["up", "up", "timeout"] && code == Some(4)
    }));
}

#[test]
fn reports_on_keys_are_merged_and_cluster_nodes_has_the_load_of_all() {
    let (cluster, names) = start_shards(&[]);
    for (index, server) in cluster.hosts.iter().enumerate() {
        let mut client = server.connect();
        for _ in 0..10 {
            client.ask(format!("set user:{index} 0 0 1\r\nv\r\n"), "STORED\r\n");
            client.ask("get everywhere\r\n", "END\r\n");
        }
    }
    let merged = |words: &[&str]| larder_ok(&names[0], &[&["--cluster"], words].concat());
    let hot = merged(&["hotkeys"]);
    assert_eq!(cell(&hot, "everywhere", 4), "+2");
    assert_eq!(cell(&hot, "user:1", 3), names[1]);
    assert_eq!(cell(&merged(&["bigkeys"]), "user:2", 4), names[2]);
    assert_eq!(cell(&merged(&["size", "--by-prefix"]), "user:", 4), "3");
    assert_eq!(merged(&["hotkeys", "--json"]).lines().count(), 3);

    let has_all_loads = || {
        let table = larder_ok(&names[0], &["cluster", "nodes"]);
        let rows = table.lines().filter(|it| it.starts_with("127.0.0.1"));
        rows.filter(|row| row.contains(" %")).count() == 3
    };
    assert!(wait_until(has_all_loads));
}

#[test]
fn with_json_errors_are_json_too() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    let nowhere = format!("127.0.0.1:{}", free_port());
    for (servers, words, input, code) in [
        (address.clone(), &["get", "k", "--json"][..], "", 1),
        (address.clone(), &["--json", "frob"], "", 2),
        (address.clone(), &["--json"], "incr k\n", 1),
        (nowhere.clone(), &["--json", "ping"], "", 3),
        (format!("{address},{nowhere}"), &["--json", "info"], "", 3),
    ] {
        let output = larder(&servers, words, input.as_bytes());
        let errors = String::from_utf8(output.stderr).expect("text");
        assert!(!errors.is_empty(), "{words:?}");
        for line in errors.lines() {
            let error: Value = serde_json::from_str(line).expect(line);
            assert!(error["error"].is_string(), "{line}");
            assert_eq!(error["exit_code"], code, "{line}");
        }
        assert_eq!(output.status.code(), Some(code));
    }
}

#[test]
fn completions_need_no_server_and_no_password() {
    for shell in ["bash", "zsh", "fish"] {
        let output = larder_with("", &["completions", shell], b"", &[("LARDER_USER", "op")]);
        assert!(output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains("hotkeys"));
    }
}

#[test]
fn wait_gives_up_on_a_server_that_needs_tls() {
    let authority = Authority::new();
    let (_server, address) = Server::start_with_tls_port(&authority, &[]);
    larder_fails(&address.to_string(), &["status", "--wait"], 4, "add --tls");
}
