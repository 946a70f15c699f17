//! The configuration endpoint of `docs/clusters.md`: HAProxy with `packaging/haproxy/larder-discovery.cfg`.
//!
//! The guide shows what root types on a Debian host. Here, a temporary directory stands in for `/etc` and `/run`, and
//! shell functions for `apt`, `scp` and systemd.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;

use rustix::process::Signal;

use super::{Application, GUIDE_ENDPOINT, KEY_COUNT, Library, guide_blocks, leave};
use crate::support::cli::larder_ok;
use crate::support::host::STATE;
use crate::support::process::{Running, wait_until};
use crate::support::server::free_port;
use crate::support::third_party::{in_path, needs, root};
use crate::support::{Client, Cluster, path_text};

/// `systemctl` starts HAProxy in place of the shell, after it has made the edits that the guide asks for.
const HARNESS: &str = r#"
set -e
apt() {
  mkdir -p /etc/haproxy /etc/default /run/
  printf 'defaults\n mode http\n timeout client 50s\n' > /etc/haproxy/haproxy.cfg
}
scp() { cp "$PACKAGING/${1#cache-1.example:/usr/share/larder/}" "$2"; }
systemctl() {
  [ "$*" = 'restart haproxy' ]
  sed -i "$EDITS" /etc/haproxy/larder-discovery.cfg
  . /etc/default/haproxy
  exec "$HAPROXY" -W -db -n 512 -f /etc/haproxy/haproxy.cfg $EXTRAOPTS
}
"#;

struct Endpoint {
    // Fields are dropped in order, so the process exits before its directory is removed.
    haproxy: Option<Running>,
    directory: tempfile::TempDir,
    address: SocketAddr,
}

impl Endpoint {
    fn start(cluster: &Cluster, indices: [usize; 3]) -> Self {
        let mut endpoint = Self {
            haproxy: None,
            directory: tempfile::tempdir().expect("a directory"),
            address: (Ipv4Addr::LOCALHOST, free_port()).into(),
        };
        endpoint.restart(cluster, indices);
        endpoint
    }

    /// Runs the commands of the guide, with these nodes in the `setenv` lines.
    fn restart(&mut self, cluster: &Cluster, indices: [usize; 3]) {
        self.haproxy = None;
        let mut edits = format!("s/{GUIDE_ENDPOINT}/{}/", self.address);
        for (number, index) in (1..).zip(indices) {
            edits += &format!(";s/ 10.0.0.{number}:11211$/ {}/", cluster[index].address());
        }
        let directory = path_text(self.directory.path());
        let commands = guide_blocks("Auto discovery", "console").replace("# ", "");
        let script = format!("{HARNESS}{commands}")
            .replace(" /etc/", &format!(" {directory}/etc/"))
            .replace(" /run/", &format!(" {directory}/run/"));
        let log = File::create(self.directory.path().join("log")).expect("a log file");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).stderr(log);
        shell.env("EDITS", edits);
        shell.env("HAPROXY", in_path("haproxy"));
        shell.env("PACKAGING", root().join("packaging"));
        let mut haproxy = Running::start_parent(&mut shell);
        let is_listening = || TcpStream::connect(self.address).is_ok();
        wait_until(|| is_listening() || !matches!(haproxy.try_wait(), Ok(None)));
        assert!(is_listening(), "{}", self.log());
        self.haproxy = Some(haproxy);
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// Waits until HAProxy has given up the first node and uses the other two.
    #[track_caller]
    fn await_first_node_down(&self) {
        let is_down = |log: &str, node: &str| {
            log.rfind(&format!("/{node} is DOWN")) > log.rfind(&format!("/{node} is UP"))
        };
        let is_settled = wait_until(|| {
            let log = self.log();
            ["node-1", "node-2", "node-3"].map(|node| is_down(&log, node)) == [true, false, false]
        });
        assert!(is_settled, "{}", self.log());
    }

    /// Asserts that every node in the rotation serves a list with this many entries.
    #[track_caller]
    fn assert_node_count(&self, count: usize) {
        for _ in 0..3 {
            let mut client = Client::tcp(self.address);
            client.command("config get cluster");
            let _version = client.line();
            assert_eq!(client.line().split(' ').count(), count, "{}", self.log());
        }
    }
}

/// Nodes that have joined no cluster. Their names are their addresses, because some clients resolve them.
fn start_nodes(count: usize) -> Cluster {
    let cluster = Cluster::new(count, &["-m8", "-t1", STATE]);
    cluster.with_own_addresses().start()
}

fn start_cluster() -> Cluster {
    let cluster = start_nodes(3);
    cluster.join(&[1]);
    cluster.join(&[2]);
    cluster
}

#[test]
fn all_clients_get_one_list_before_the_first_join() {
    needs!("haproxy");
    let cluster = start_nodes(3);
    let endpoint = Endpoint::start(&cluster, [0, 1, 2]);
    let is_checked = wait_until(|| endpoint.log().matches(" is DOWN").count() >= 3);
    assert!(is_checked, "{}", endpoint.log());
    for _ in 0..3 {
        let mut client = Client::tcp(endpoint.address);
        client.command("config get cluster");
        let _version = client.line();
        let (list, port) = (client.line(), cluster[0].port);
        assert!(list.trim().ends_with(&format!("|{port}")), "{list}");
    }
}

#[test]
fn django_serves_the_keys_of_the_other_nodes_when_the_first_is_killed_and_removed() {
    needs!("haproxy", "Python clients");
    let mut cluster = start_cluster();
    let endpoint = Endpoint::start(&cluster, [0, 1, 2]);
    let mut running = Application::start(Library::Django, endpoint.address);
    running.stores();
    let mut first = cluster[0].connect();
    let is_elsewhere = |number: &usize| first.command(&format!("mg :1:key:{number}")) == "EN";
    let surviving = (0..KEY_COUNT).filter(is_elsewhere).count();
    assert!((KEY_COUNT / 2..KEY_COUNT).contains(&surviving));
    let assert_serves_surviving_keys = |running: &mut Application| {
        let mut started = Application::start(Library::Django, endpoint.address);
        assert_eq!(running.command("find", KEY_COUNT), surviving.to_string());
        assert_eq!(started.command("find", KEY_COUNT), surviving.to_string());
    };

    cluster[0].stop(Signal::KILL);
    assert_serves_surviving_keys(&mut running);

    let name = cluster[0].ip.to_string();
    let leave = [
        "cluster",
        "leave",
        &name,
        "--placement=pymemcache",
        "--refresh=1",
    ];
    larder_ok(&cluster[1].address().to_string(), &leave);
    running.assert_nodes(&cluster, &[1, 2]);
    assert_serves_surviving_keys(&mut running);
    running.stores();
}

/// Kills the first node, and removes it as the guide says. The restart closes the connections that clients keep.
fn run_with_a_failed_node(library: Library) {
    let mut cluster = start_cluster();
    let mut endpoint = Endpoint::start(&cluster, [0, 1, 2]);
    let mut running = Application::start(library, endpoint.address);
    running.assert_nodes(&cluster, &[0, 1, 2]);

    cluster[0].stop(Signal::KILL);
    Application::start(library, endpoint.address).assert_nodes(&cluster, &[0, 1, 2]);

    endpoint.restart(&cluster, [1, 1, 2]);
    leave(&cluster, 0, &[1, 2]);
    running.assert_nodes(&cluster, &[1, 2]);
    if library.stores() {
        running.stores();
    }
}

#[test]
#[ignore = "slow: make test-frameworks"]
fn python_clients_follow_the_list_without_the_first_node() {
    needs!("haproxy", "Python clients");
    run_with_a_failed_node(Library::Pymemcache);
    run_with_a_failed_node(Library::ElasticacheAutoDiscovery);
    run_with_a_failed_node(Library::Emcache);
}

#[test]
#[ignore = "slow: make test-frameworks"]
fn node_clients_follow_the_list_without_the_first_node() {
    needs!("haproxy", "Node.js clients");
    run_with_a_failed_node(Library::Ecad);
    run_with_a_failed_node(Library::MemcachedElasticache);
}

#[test]
#[ignore = "slow: make test-frameworks"]
fn dalli_follows_the_list_without_the_first_node() {
    needs!("haproxy", "Ruby client");
    run_with_a_failed_node(Library::Dalli);
}

#[test]
fn a_hung_node_loses_its_connections_and_gets_no_new_ones() {
    needs!("haproxy");
    let cluster = start_cluster();
    let mut endpoint = Endpoint::start(&cluster, [0, 1, 2]);
    cluster[0].pause();
    endpoint.await_first_node_down();
    endpoint.assert_node_count(3);

    cluster[0].signal(Signal::CONT);
    endpoint.restart(&cluster, [0, 0, 0]);
    let mut kept = Client::tcp(endpoint.address);
    kept.sync();
    cluster[0].pause();
    kept.expect_close();
}

#[test]
fn a_host_that_has_not_joined_gives_no_client_its_own_list() {
    needs!("haproxy");
    let mut cluster = start_cluster();
    cluster.hosts.append(&mut start_nodes(1).hosts);
    let endpoint = Endpoint::start(&cluster, [3, 1, 2]);
    endpoint.await_first_node_down();
    endpoint.assert_node_count(3);
}

#[test]
fn a_cluster_of_one_node_is_served_although_it_fails_the_check() {
    needs!("haproxy");
    let cluster = start_nodes(1);
    let endpoint = Endpoint::start(&cluster, [0, 0, 0]);
    let is_unchecked = wait_until(|| endpoint.log().contains("Running on backup"));
    assert!(is_unchecked, "{}", endpoint.log());
    endpoint.assert_node_count(1);
}
