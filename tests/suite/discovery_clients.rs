//! Third-party clients with auto discovery, while nodes join and leave.

mod endpoint;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ChildStdin, ChildStdout, Command, Stdio};

use larder::cluster::NodeList;
use larder::cluster::placement::{Client as Rules, Placement};
use rustix::process::Signal;

use crate::support::cli::larder_ok;
use crate::support::code_block::{CodeBlock, code_blocks};
use crate::support::process::{Running, TIMEOUT_VARIABLE, test_timeout_s};
use crate::support::third_party::{in_path, needs, python};
use crate::support::{Client, Cluster, Etcd, Host, fresh_address};

/// Keys that an application stores.
const KEY_COUNT: usize = 600;

/// The endpoint in the guide and in the packaged configuration of HAProxy.
const GUIDE_ENDPOINT: &str = "127.0.0.1:11210";

/// The code blocks in this language under a heading of the guide to clusters.
fn guide_blocks(heading: &str, language: &str) -> String {
    let blocks = code_blocks("docs/clusters.md").into_iter();
    let is_wanted = |block: &CodeBlock| block.section == heading && block.language == language;
    let text: String = blocks.filter(is_wanted).map(|block| block.text).collect();
    assert!(!text.is_empty(), "no {language} block under {heading}");
    text
}

/// Django's settings from the guide, with frequent polls, and with timeouts that suit a busy machine.
fn django_settings(endpoint: SocketAddr) -> String {
    guide_blocks("Auto discovery", "python")
        .replace("interval\": 60", "interval\": 0.1")
        .replace("timeout\": 1", &format!("timeout\": {}", test_timeout_s()))
        .replace(GUIDE_ENDPOINT, &endpoint.to_string())
}

/// A client library with an application in `tests/clients/discovery`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Library {
    Dalli,
    Django,
    Ecad,
    ElasticacheAutoDiscovery,
    Emcache,
    MemcachedElasticache,
    Pymemcache,
}

impl Library {
    const fn script(self) -> &'static str {
        match self {
            Self::Dalli => "dalli_application.rb",
            Self::Django => "django_application.py",
            Self::Ecad => "ecad_application.js",
            Self::ElasticacheAutoDiscovery => "elasticache_auto_discovery_application.py",
            Self::Emcache => "emcache_application.py",
            Self::MemcachedElasticache => "memcached_elasticache_application.js",
            Self::Pymemcache => "pymemcache_application.py",
        }
    }

    /// Some libraries only discover nodes.
    const fn stores(self) -> bool {
        !matches!(self, Self::Ecad | Self::ElasticacheAutoDiscovery)
    }

    /// Placement rules, if known, and the prefix that the library adds to keys.
    const fn rules(self) -> Option<(Rules, &'static str)> {
        match self {
            Self::Dalli => Some((Rules::Dalli, "")),
            Self::Django => Some((Rules::Pymemcache, ":1:")),
            Self::MemcachedElasticache => Some((Rules::NodeMemcached, "")),
            Self::Pymemcache => Some((Rules::Pymemcache, "")),
            Self::Ecad | Self::ElasticacheAutoDiscovery | Self::Emcache => None,
        }
    }

    fn interpreter(self) -> Command {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let script = root.join("tests/clients/discovery").join(self.script());
        let mut command = match self {
            Self::Dalli => Command::new(in_path("ruby")),
            Self::Ecad | Self::MemcachedElasticache => Command::new(in_path("node")),
            _ => python(),
        };
        command.arg(script);
        command
    }
}

struct Application {
    library: Library,
    _process: Running,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Application {
    fn start(library: Library, endpoint: SocketAddr) -> Self {
        let mut command = library.interpreter();
        command
            .arg(endpoint.to_string())
            .env(TIMEOUT_VARIABLE, test_timeout_s());
        if library == Library::Django {
            command.env("GUIDE_SETTINGS", django_settings(endpoint));
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Running::start(&mut command);
        let (input, output) = (process.stdin.take(), process.stdout.take());
        Self {
            library,
            _process: process,
            input: input.expect("a pipe"),
            output: BufReader::new(output.expect("a pipe")),
        }
    }

    /// Sends a command with a number of nodes or keys. Returns the reply.
    #[track_caller]
    fn command(&mut self, command: &str, count: usize) -> String {
        writeln!(self.input, "{command} {count}").expect("an application that listens");
        let mut line = String::new();
        self.output.read_line(&mut line).expect("text");
        let library = self.library;
        assert!(line.ends_with('\n'), "{library:?} has ended at: {command}");
        line.trim().to_owned()
    }

    #[track_caller]
    fn assert_nodes(&mut self, cluster: &Cluster, indices: &[usize]) {
        let address = |index: &usize| cluster[*index].address().to_string();
        let wanted: BTreeSet<String> = indices.iter().map(address).collect();
        let seen = self.command("nodes", indices.len());
        let seen: BTreeSet<String> = seen.split(',').map(str::to_owned).collect();
        assert_eq!(seen, wanted, "{:?}", self.library);
    }

    #[track_caller]
    fn stores(&mut self) {
        assert_eq!(self.command("store", KEY_COUNT), "stored");
        assert_eq!(self.command("find", KEY_COUNT), KEY_COUNT.to_string());
    }

    /// Checks the number of keys that are missing after a node change.
    #[track_caller]
    fn assert_lost_keys(&mut self, change: &str, expected: usize) {
        let found: usize = self.command("find", KEY_COUNT).parse().expect("a number");
        let lost = KEY_COUNT - found;
        let library = self.library;
        println!("{library:?}: {lost} of {KEY_COUNT} keys have another owner after a {change}");
        assert!(
            (expected / 3..expected * 2).contains(&lost),
            "{library:?} {change}: {lost} of {KEY_COUNT}"
        );
    }
}

/// Removes a node from the list, through the first of `others`, which clients query.
#[track_caller]
fn leave(cluster: &Cluster, index: usize, others: &[usize]) {
    let [first, address] = [others[0], index].map(|it| cluster[it].address().to_string());
    larder_ok(&first, &["cluster", "leave", &address, "--no-move"]);
    cluster.await_list(others);
}

/// Checks that every key is on the server that `larder cluster owner` names.
fn assert_placement(library: Library, hosts: &[Host]) {
    let Some((rules, before)) = library.rules() else {
        return;
    };
    let nodes = hosts
        .iter()
        .map(|host| host.entry().parse().expect("a node"));
    let list = NodeList::new(1, nodes.collect()).expect("a list");
    let placement = Placement::new(rules, list.nodes(), &[]);
    let mut clients: Vec<Client> = list
        .nodes()
        .iter()
        .map(|node| Client::tcp((node.ip().expect("an address"), node.port()).into()))
        .collect();
    for number in 0..KEY_COUNT {
        let key = format!("{before}key:{number}");
        let owner = placement.owner(key.as_bytes()).expect("an owner");
        let line = clients[owner].command(&format!("mg {key}"));
        assert_eq!(line, "HD", "{library:?}: {key} is not at {owner}");
    }
}

/// Runs an application while one node joins and one leaves.
fn run_with_node_changes(library: Library) {
    let cluster = Cluster::new(4, &["-m8", "-t1"]).with_own_addresses();
    let mut cluster = cluster.with_etcd(Etcd::start(fresh_address(), 1));
    (0..3).for_each(|index| cluster[index].start(&[]));
    let mut application = Application::start(library, cluster[0].address());
    application.assert_nodes(&cluster, &[0, 1, 2]);
    if library.stores() {
        application.stores();
        assert_placement(library, &cluster.hosts[..3]);
    }
    cluster[3].start(&[]);
    application.assert_nodes(&cluster, &[0, 1, 2, 3]);
    if library.stores() {
        application.assert_lost_keys("join", KEY_COUNT / 4);
        application.stores();
        assert_placement(library, &cluster.hosts);
    }
    leave(&cluster, 1, &[0, 2, 3]);
    application.assert_nodes(&cluster, &[0, 2, 3]);
    // Not earlier: clients with the old list would get errors.
    cluster[1].stop(Signal::TERM);
    if library.stores() {
        application.assert_lost_keys("leave", KEY_COUNT / 4);
        application.stores();
    }
}

#[test]
fn pymemcache_follows_the_cluster() {
    needs!("etcd", "Python clients");
    run_with_node_changes(Library::Pymemcache);
}

#[test]
fn django_follows_the_cluster() {
    needs!("etcd", "Python clients");
    run_with_node_changes(Library::Django);
}

#[test]
fn emcache_follows_the_cluster() {
    needs!("etcd", "Python clients");
    run_with_node_changes(Library::Emcache);
}

#[test]
fn elasticache_auto_discovery_finds_the_cluster() {
    needs!("etcd", "Python clients");
    run_with_node_changes(Library::ElasticacheAutoDiscovery);
}

#[test]
fn memcached_elasticache_follows_the_cluster() {
    needs!("etcd", "Node.js clients");
    run_with_node_changes(Library::MemcachedElasticache);
}

#[test]
fn ecad_finds_the_cluster() {
    needs!("etcd", "Node.js clients");
    run_with_node_changes(Library::Ecad);
}

#[test]
fn dalli_follows_the_cluster_found_by_its_application() {
    needs!("etcd", "Ruby client");
    run_with_node_changes(Library::Dalli);
}
