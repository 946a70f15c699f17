//! Clients that add a prefix to their keys and do not hash it, as libmemcached and pymemcache do.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use larder::cluster::placement::Client as Rules;
use rustix::process::Signal;

use super::rebalance::{RunningChange, cluster, count, name, node, owner};
use super::sampling::{lacks_requests, sampled_fails, sampled_json, sampled_ok};
use crate::support::cli::{larder, larder_json, larder_ok};
use crate::support::process::wait_until;
use crate::support::{Client, Server};

const PREFIX: &str = "shop:";

const KEY_COUNT: usize = 1500;

const OPTIONS: [&str; 4] = ["--placement", "php-memcached", "--unhashed-prefix", "shop:"];

/// What the requests of [`PhpReader`] show.
const DETECTED: &str = "the requests show: libmemcached, --unhashed-prefix shop:";

/// The server on which PHP looks for `shop:key:NUMBER`.
fn php_server(servers: &[Server], number: usize) -> &Server {
    let servers: Vec<&Server> = servers.iter().collect();
    owner(Rules::Libmemcached, &servers, &format!("key:{number}"))
}

/// The keys that PHP looks for on one of the servers.
fn keys_on(servers: &[Server], server: &Server) -> Vec<String> {
    (0..KEY_COUNT)
        .filter(|number| php_server(servers, *number).address() == server.address())
        .map(|number| format!("{PREFIX}key:{number}"))
        .collect()
}

fn fill(servers: &[Server]) {
    for server in servers {
        let set = |key| format!("set {key} 0 0 1\r\nv\r\n");
        let sets: Vec<_> = keys_on(servers, server).into_iter().map(set).collect();
        server
            .connect()
            .ask(sets.concat(), "STORED\r\n".repeat(sets.len()));
    }
}

/// The number of items that PHP finds.
fn found(servers: &[Server]) -> usize {
    servers
        .iter()
        .map(|server| count(server, &keys_on(servers, server)))
        .sum()
}

/// Reads all items with one multi-get per server, so that a single round is a sufficient sample.
struct PhpReader(Vec<(Client, String)>);

impl PhpReader {
    fn new(servers: &[Server]) -> Self {
        let multi_get = |server: &Server| {
            let keys = keys_on(servers, server);
            (server.connect(), format!("get {}", keys.join(" ")))
        };
        Self(servers.iter().map(multi_get).collect())
    }

    fn read_all(&mut self) {
        for (client, request) in &mut self.0 {
            client.list(request);
        }
    }
}

/// Runs `run` while PHP reads the items.
fn while_php_reads(servers: &[Server], run: impl FnOnce()) {
    struct Stop<'s>(&'s AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let stopped = AtomicBool::new(false);
    let mut reader = PhpReader::new(servers);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stopped.load(Ordering::Relaxed) {
                reader.read_all();
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        // Also after a panic, which the scope would wait to report.
        let _stop = Stop(&stopped);
        run();
    });
}

#[test]
fn a_prefix_that_clients_do_not_hash_is_found_from_their_requests() {
    let servers = cluster(3);
    let new = Server::start_node(&[]);
    let first = name(&servers[0]);
    fill(&servers);
    while_php_reads(&servers, || {
        let join = ["cluster", "join", &node(&new), "--dry-run"];
        let result = sampled_json(&first, &join);
        let clients = result["clients"].as_str();
        assert_eq!(clients, Some("libmemcached, --unhashed-prefix shop:"));
        let archive = sampled_ok(&first, &["--cluster", "dump"]);
        assert_eq!(archive.matches("\nms ").count() + 1, KEY_COUNT);
        let clean = sampled_json(&first, &["cluster", "clean"]);
        assert_eq!(clean["removed"], 0, "{clean}");
    });
    assert_eq!(found(&servers), KEY_COUNT);
}

#[test]
fn an_option_names_a_prefix_that_clients_do_not_hash() {
    let mut servers = cluster(3);
    let first = name(&servers[0]);
    fill(&servers);
    let clean = larder_json(&first, &[&["cluster", "clean"], &OPTIONS[..]].concat());
    assert_eq!(clean["removed"], 0, "{clean}");
    for number in 0..10 {
        let key = format!("{PREFIX}key:{number}");
        let words = ["cluster", "owner", &key, "--client", "php-memcached"];
        let shown = larder_ok(&first, &[&words, &OPTIONS[2..]].concat());
        assert_eq!(shown.trim_end(), name(php_server(&servers, number)));
    }

    let archive = larder_ok(&first, &[&["--cluster", "dump"], &OPTIONS[..]].concat());
    assert_eq!(archive.matches("\nms ").count() + 1, KEY_COUNT);
    larder_ok(&first, &["--cluster", "flush", "--yes"]);
    assert_eq!(found(&servers), 0);
    let load = [&["--cluster", "load"], &OPTIONS[..]].concat();
    let output = larder(&first, &load, archive.as_bytes());
    assert!(output.status.success(), "{output:?}");
    assert_eq!(found(&servers), KEY_COUNT);

    servers.push(Server::start_node(&[]));
    let join = ["cluster", "join", &node(&servers[3]), "--refresh", "0.1"];
    let moved = larder_json(&first, &[&join, &OPTIONS[..]].concat());
    assert!(moved["moved"]["copied"].as_u64() > Some(500), "{moved}");
    assert_eq!(found(&servers), KEY_COUNT);
}

#[test]
fn a_placement_that_requests_contradict_is_refused() {
    let servers = cluster(3);
    let new = Server::start_node(&[]);
    let first = name(&servers[0]);
    fill(&servers);
    while_php_reads(&servers, || {
        let node = node(&new);
        for words in [&["clean"][..], &["join", &node], &["leave", &first]] {
            let words = [&["cluster"], words, &OPTIONS[..2]].concat();
            let refused = "--placement libmemcached explains only";
            sampled_fails(&first, &words, &[refused, DETECTED]);
        }
        let clean = [&["cluster", "clean"], &OPTIONS[..]].concat();
        assert_eq!(larder_json(&first, &clean)["removed"], 0);
    });
    assert_eq!(found(&servers), KEY_COUNT);
}

#[test]
fn requests_are_sampled_while_the_command_is_suspended() {
    /// Longer than a command with `--placement` samples requests.
    const SUSPENSION: Duration = Duration::from_millis(1100);
    let servers = cluster(3);
    fill(&servers);
    let mut reader = PhpReader::new(&servers);
    let words = [&["clean"], &OPTIONS[..2]].concat();
    let is_watched = |server: &Server| server.connect().stat("log_watchers") > 0;
    let mut errors = String::new();
    // On a busy machine, the command can finish its sample before the signal arrives.
    wait_until(|| {
        assert!(wait_until(|| !servers.iter().any(is_watched)));
        let mut command = RunningChange::start(&servers[0], &words);
        wait_until(|| command.has_ended() || servers.iter().all(is_watched));
        if command.has_ended() {
            return false;
        }
        command.signal(Signal::STOP);
        reader.read_all();
        std::thread::sleep(SUSPENSION);
        command.signal(Signal::CONT);
        let output = command.end();
        errors = String::from_utf8_lossy(&output.stderr).into_owned();
        !lacks_requests(&words, &output)
    });
    assert!(errors.contains(DETECTED), "{errors}");
}
