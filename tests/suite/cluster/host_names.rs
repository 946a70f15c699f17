//! Nodes that are known by host name: `HOST:PORT` in place of a full entry, and pymemcache's `HashClient`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::rebalance::name;
use super::replication::Sessions;
use super::sampling::sampled_json;
use crate::support::cli::{larder_json, larder_ok};
use crate::support::third_party::{needs, python};
use crate::support::{Server, path_text, text_file};

const KEY_COUNT: usize = 600;

fn by_name(server: &Server) -> String {
    format!("localhost:{}", server.address().port())
}

/// The node list of a server, one `NAME|IP|PORT` per node.
fn entries(server: &Server) -> Vec<String> {
    let listed = larder_json(&name(server), &["cluster", "nodes"]);
    let entry = |node: &Value| format!("{}|{}|{}", node["name"], node["ip"], node["port"]);
    let nodes = listed["nodes"].as_array().expect("nodes").iter();
    nodes.map(|node| entry(node).replace('"', "")).collect()
}

fn pymemcache(servers: &[Server]) -> Sessions {
    let servers = servers.iter().map(by_name);
    Sessions::start(python(), &["sessions.py", "pymemcache"], KEY_COUNT, servers)
}

#[test]
fn a_node_file_can_have_host_and_port() {
    let file = text_file("cache-1.example:11211\n10.0.0.2:11212\n");
    let server = Server::start_node(&["--cluster-file", path_text(file.path())]);
    let expected = ["10.0.0.2|10.0.0.2|11212", "cache-1.example||11211"];
    assert_eq!(entries(&server), expected);
}

#[test]
fn join_accepts_host_and_port_and_lists_no_server_twice() {
    let [first, second] = [(); 2].map(|()| Server::start_node(&[]));
    for address in [by_name(&second), name(&second), by_name(&first)] {
        larder_ok(&name(&first), &["cluster", "join", &address]);
    }
    let expected = [
        format!("127.0.0.1|127.0.0.1|{}", first.address().port()),
        format!("localhost|127.0.0.1|{}", second.address().port()),
    ];
    assert_eq!(entries(&first), expected);
}

#[test]
fn pymemcache_with_host_names_is_detected_and_keeps_its_items() {
    needs!("Python clients");
    let servers = [(); 3].map(|()| Server::start_node(&["--advertise", "localhost"]));
    let first = name(&servers[0]);
    let entry = |server: &Server| format!("localhost|127.0.0.1|{}", server.address().port());
    larder_ok(&first, &["cluster", "join", &entry(&servers[1])]);
    let mut application = pymemcache(&servers[..2]);
    application.ask("write 1");

    let join = ["cluster", "join", &entry(&servers[2])];
    let is_done = AtomicBool::new(false);
    let plan = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                application.ask("read 1");
                thread::sleep(Duration::from_millis(300));
            }
        });
        let plan = scope.spawn(|| sampled_json(&first, &[&join[..], &["--dry-run"]].concat()));
        let plan = plan.join();
        is_done.store(true, Ordering::Relaxed);
        plan.expect("a plan")
    });
    assert_eq!(plan["clients"], "pymemcache-names", "{plan}");

    let options = ["--placement", "pymemcache-names", "--refresh", "0.1"];
    let moved = larder_json(&first, &[&join[..], &options].concat());
    assert!(moved["moved"]["copied"].as_u64() > Some(100), "{moved}");
    assert_eq!(pymemcache(&servers).ask("read 1"), (0, 0));
}
