//! Replication (`--copies`): real nodes that are killed, hang and restart, and real clients.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use larder::cluster::placement::Client as Rules;
use rustix::process::Signal;

use super::application::Application;
use super::rebalance::{change, connect, name, node, owner};
use crate::admin::{admin_address, get, scrape};
use crate::support::authority::Authority;
use crate::support::cli::{larder, larder_fails, larder_json, larder_ok};
use crate::support::process::{TIMEOUT_VARIABLE, test_timeout_s, thread_count, wait_until};
use crate::support::server::free_port;
use crate::support::third_party::{needs, python, root};
use crate::support::{Client, Server};

const SESSION_COUNT: usize = 10_000;

/// Nodes that keep their port and their list over a restart.
struct CopyCluster {
    servers: Vec<Server>,
    flags: Vec<String>,
    folder: tempfile::TempDir,
}

impl CopyCluster {
    /// `FILES` in a flag is the begin of the names of files of one node.
    fn unconnected(count: usize, flags: &[&str]) -> Self {
        let mut cluster = Self {
            servers: Vec::new(),
            flags: flags.iter().map(ToString::to_string).collect(),
            folder: tempfile::tempdir().expect("a folder"),
        };
        cluster.servers = (0..count).map(|_| cluster.launch(free_port())).collect();
        // As in the list.
        cluster
            .servers
            .sort_by_key(|server| server.address().port());
        cluster
    }

    fn new(count: usize, flags: &[&str]) -> Self {
        let cluster = Self::unconnected(count, flags);
        connect(&cluster.servers);
        cluster.await_states("unproven");
        // A node saves its list a moment after it has got it.
        let is_saved = |server: &Server| {
            let file = cluster
                .folder
                .path()
                .join(format!("{}.state", server.address().port()));
            let text = std::fs::read_to_string(file).unwrap_or_default();
            cluster
                .servers
                .iter()
                .all(|listed| text.contains(&node(listed)))
        };
        assert!(wait_until(|| cluster.servers.iter().all(is_saved)));
        cluster
    }

    fn launch(&self, port: u16) -> Server {
        let files = format!("{}/{port}", self.folder.path().display());
        let own = [
            "-l127.0.0.1",
            &format!("-p{port}"),
            "-t1",
            "-v",
            "--admin=127.0.0.1:0",
            "--cluster-state=FILES.state",
        ];
        let flags = own.into_iter().chain(self.flags.iter().map(String::as_str));
        let flags: Vec<_> = flags.map(|flag| flag.replace("FILES", &files)).collect();
        Server::start_bare(&flags.iter().map(String::as_str).collect::<Vec<_>>())
    }

    fn stop(&mut self, index: usize, signal: Signal) {
        self.servers[index].signal(signal);
        self.servers[index].await_exit();
    }

    /// Returns when the port is open. Requests wait until the node has its items.
    fn start(&mut self, index: usize) {
        self.servers[index] = self.launch(self.servers[index].address().port());
    }

    /// Starts a killed node, and waits until it serves clients.
    ///
    /// A starting node skips a peer that does not answer within a second, and waits 30 seconds at most for its items.
    /// On a busy machine either can happen with healthy peers. The node logs that, and is then restarted.
    #[track_caller]
    fn recover(&mut self, index: usize) {
        let has_reached_all_peers = wait_until(|| {
            self.start(index);
            self.servers[index].connect().sync();
            let log = self.servers[index].log();
            let startup = log.split("resynced items").next().unwrap_or_default();
            let has_timed_out = ["cannot sync with peer", "before the resync is complete"]
                .iter()
                .any(|warning| startup.contains(warning));
            if has_timed_out {
                self.stop(index, Signal::KILL);
            }
            !has_timed_out
        });
        assert!(has_reached_all_peers, "{}", self.servers[index].log());
    }

    /// State and waiting changes of the copies with each other node.
    fn states(server: &Server) -> Vec<(String, u64)> {
        let json = larder_json(&name(server), &["cluster", "nodes"]);
        let nodes = json["nodes"].as_array().expect("nodes").iter();
        let state = |node: &serde_json::Value| {
            Some((
                node["copies"].as_str()?.to_owned(),
                node["copies_waiting"].as_u64()?,
            ))
        };
        nodes.filter_map(state).collect()
    }

    /// Waits until all links have this state, and no change waits on those in use.
    #[track_caller]
    fn await_states(&self, wanted: &str) {
        let mut seen = Vec::new();
        let is_reached = wait_until(|| {
            seen = self.servers.iter().flat_map(Self::states).collect();
            let count = self.servers.len() * (self.servers.len() - 1);
            seen.len() == count
                && seen.iter().all(|(state, waiting)| {
                    state == wanted && (*waiting == 0 || state == "unproven")
                })
        });
        assert!(is_reached, "{seen:?}: {}", self.servers[0].log());
    }

    /// A client of `tests/clients/sessions.*`.
    fn sessions(&self, command: Command, words: &[&str]) -> Sessions {
        Sessions::start(command, words, SESSION_COUNT, self.servers.iter().map(name))
    }

    fn owner(&self, key: &str) -> &Server {
        owner(
            Rules::Gomemcache,
            &self.servers.iter().collect::<Vec<_>>(),
            key,
        )
    }

    /// Stores 200 keys where gomemcache would. Returns those of the first node.
    fn fill(&self, value: &str) -> Vec<String> {
        let mut keys: Vec<_> = (0..200).map(|number| format!("s:{number}")).collect();
        for key in &keys {
            set(&mut self.owner(key).connect(), key, value);
        }
        keys.retain(|key| self.owner(key).address() == self.servers[0].address());
        keys
    }
}

fn set(client: &mut Client, key: &str, value: &str) {
    client.ask(
        format!("set {key} 0 0 {}\r\n{value}\r\n", value.len()),
        "STORED\r\n",
    );
}

fn thread_names(pid: u32) -> String {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("a process");
    let name = |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("comm")).ok();
    threads.flatten().filter_map(name).collect()
}

fn value(server: &Server, key: &str) -> Option<String> {
    server.connect().list(&format!("get {key}")).get(1).cloned()
}

/// A program whose arguments are the number of sessions and the servers. For each line `write VERSION` or
/// `read VERSION` it prints the number of misses and that of other versions.
pub(super) struct Sessions {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Sessions {
    /// `words` are a script in `tests/clients` and its first arguments.
    pub(super) fn start(
        mut command: Command,
        words: &[&str],
        count: usize,
        servers: impl Iterator<Item = String>,
    ) -> Self {
        command
            .arg(root().join("tests/clients").join(words[0]))
            .args(&words[1..]);
        command.arg(count.to_string()).args(servers);
        let mut child = command
            .env(TIMEOUT_VARIABLE, test_timeout_s())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a client");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        Self { child, output }
    }

    #[track_caller]
    pub(super) fn ask(&mut self, line: &str) -> (usize, usize) {
        writeln!(self.child.stdin.as_ref().expect("a pipe"), "{line}").expect("a running client");
        let mut reply = String::new();
        self.output.read_line(&mut reply).expect("a reply");
        let Some((misses, old)) = reply.trim_end().split_once(' ') else {
            panic!("the client has failed at `{line}`, see its standard error: {reply:?}");
        };
        (misses.parse().expect(&reply), old.parse().expect(&reply))
    }
}

impl Drop for Sessions {
    fn drop(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Kills one of three nodes, changes all sessions without it, and starts it again.
fn lose_a_node(client: &str, command: fn() -> Command, words: &[&str], misses_max: usize) {
    let mut cluster = CopyCluster::new(3, &[&format!("--copies=session:={client}")]);
    let mut sessions = cluster.sessions(command(), words);
    sessions.ask("write 1");
    cluster.await_states("current");
    cluster.stop(1, Signal::KILL);
    let (misses, old) = sessions.ask("read 1");
    assert!(
        misses <= misses_max && old == 0,
        "{misses} misses, {old} old"
    );
    sessions.ask("write 2");
    cluster.recover(1);
    // One that has not given the node up.
    assert_eq!(cluster.sessions(command(), words).ask("read 2"), (0, 0));
    assert!(cluster.servers[1].log().contains("resynced items"));
    assert_eq!(sessions.ask("read 2"), (0, 0));
}

#[test]
fn dalli_loses_no_session_with_a_node() {
    needs!("Ruby client");
    lose_a_node("dalli", || Command::new("ruby"), &["sessions.rb"], 0);
}

#[test]
fn pymemcache_misses_three_reads_at_most() {
    needs!("Python clients");
    lose_a_node("pymemcache", python, &["sessions.py", "pymemcache"], 3);
}

#[test]
fn pylibmc_misses_three_reads_at_most() {
    needs!("Python clients");
    lose_a_node("ketama", python, &["sessions.py", "pylibmc"], 3);
}

#[test]
fn sessions_of_php_are_back_with_their_node() {
    needs!("PHP client");
    let mut cluster = CopyCluster::new(
        3,
        &[
            "--copies=memc.sess.key.=ketama",
            "--snapshot=FILES.snapshot",
        ],
    );
    let mut sessions = cluster.sessions(Command::new("php"), &["sessions.php"]);
    sessions.ask("write 1");
    // The node will start with these old sessions.
    larder_ok(&name(&cluster.servers[1]), &["snapshot"]);
    sessions.ask("write 2");
    cluster.await_states("current");
    cluster.stop(1, Signal::KILL);
    cluster.recover(1);
    assert!(cluster.servers[1].connect().stat("curr_items") > 2000);
    assert_eq!(sessions.ask("read 2"), (0, 0));
}

#[test]
fn requests_that_have_waited_in_a_hanging_node_bring_no_old_values() {
    let cluster = CopyCluster::new(2, &["--copies=s:=gomemcache"]);
    let keys = cluster.fill("1");
    cluster.await_states("current");
    let [first, second] = [0, 1].map(|index| &cluster.servers[index]);
    let mut given_up = first.connect();
    given_up.sync();
    first.pause();
    given_up.send(format!("set {} 0 0 4\r\nlate\r\n", keys[0]));
    set(&mut second.connect(), &keys[0], "2");
    set(&mut second.connect(), &keys[1], "2");
    second
        .connect()
        .ask(format!("delete {}\r\n", keys[2]), "DELETED\r\n");
    assert!(wait_until(|| CopyCluster::states(second)[0].0 == "apart"));
    first.signal(Signal::CONT);
    given_up.expect("STORED\r\n");
    cluster.await_states("current");
    for server in [first, second] {
        let values: Vec<_> = keys[..4].iter().map(|key| value(server, key)).collect();
        assert_eq!(
            values,
            [None, Some("2".to_owned()), None, Some("1".to_owned())]
        );
    }
}

#[test]
fn a_request_that_its_client_has_given_up_during_a_start_is_not_executed() {
    let mut cluster = CopyCluster::new(3, &["--copies=s:=gomemcache"]);
    let keys = cluster.fill("1");
    cluster.await_states("current");
    // The start waits a second for this node, which has no copy of its keys.
    cluster.servers[2].pause();
    assert!(wait_until(|| {
        cluster.stop(0, Signal::KILL);
        cluster.start(0);
        cluster.servers[0].pause();
        !cluster.servers[0].log().contains("resynced items")
    }));
    cluster.servers[0]
        .connect()
        .send(format!("set {} 0 0 4\r\nlate\r\n", keys[0]));
    cluster.servers[0].signal(Signal::CONT);
    cluster.servers[2].signal(Signal::CONT);
    cluster.await_states("current");
    assert_eq!(value(&cluster.servers[0], &keys[0]).as_deref(), Some("1"));
}

#[test]
fn a_warm_restart_keeps_its_items_and_takes_what_has_changed_meanwhile() {
    let mut cluster = CopyCluster::new(2, &["--copies=s:=gomemcache", "-eFILES.memory"]);
    let keys = cluster.fill("1");
    cluster.await_states("current");
    cluster.stop(0, Signal::TERM);
    set(&mut cluster.servers[1].connect(), &keys[0], "2");
    cluster.servers[1]
        .connect()
        .ask(format!("delete {}\r\n", keys[1]), "DELETED\r\n");
    // A start that waits for the other node is interrupted.
    cluster.servers[1].pause();
    cluster.start(0);
    assert!(wait_until(
        || thread_names(cluster.servers[0].pid()).contains("larder-link")
    ));
    cluster.stop(0, Signal::TERM);
    cluster.servers[1].signal(Signal::CONT);
    // Both are down for a time.
    cluster.stop(1, Signal::TERM);
    cluster.start(0);
    cluster.start(1);
    cluster.await_states("current");
    for server in &cluster.servers {
        let values: Vec<_> = keys[..3].iter().map(|key| value(server, key)).collect();
        assert_eq!(values, [Some("2".to_owned()), None, Some("1".to_owned())]);
        assert_eq!(server.connect().stat("curr_items"), 199);
        assert!(!server.log().contains("resynced items"), "{}", server.log());
    }
}

#[test]
fn a_node_change_loses_no_item_and_copies_begin_again() {
    let mut cluster = CopyCluster::new(2, &["--copies=user:=pymemcache"]);
    let application = Application::new(Rules::Pymemcache, cluster.servers[0].address(), 3000);
    cluster.await_states("current");
    cluster.servers.push(cluster.launch(free_port()));
    let words = ["join", &node(&cluster.servers[2])];
    let mut application = change(application, &name(&cluster.servers[0]), &words);
    application.rewrite();
    cluster.await_states("current");
    let items = cluster
        .servers
        .iter()
        .map(|server| server.connect().list("lru_crawler metadump all"));
    assert_eq!(
        items
            .flatten()
            .filter(|line| line.starts_with("key=user%3A"))
            .count(),
        2 * 3000
    );
}

#[test]
fn nodes_use_logins_and_tls() {
    let authority = Authority::new();
    let [users, password, nodes] =
        ["users", "password", "nodes"].map(|name| authority.path(name, "txt"));
    let ports = [free_port(), free_port()];
    std::fs::write(&users, "node:s3cret\n").expect("a file");
    std::fs::write(&password, "wrong\n").expect("a file");
    std::fs::write(
        &nodes,
        ports
            .map(|port| format!("127.0.0.1|127.0.0.1|{port}\n"))
            .concat(),
    )
    .expect("a file");
    let [ca, cert, key] =
        [("ca", "pem"), ("server", "pem"), ("server", "key")].map(|it| authority.path(it.0, it.1));
    let files = [
        ("auth-file", &users),
        ("cluster-file", &nodes),
        ("copies-password-file", &password),
        ("copies-ca", &ca),
        ("copies-cert", &cert),
        ("copies-key", &key),
    ];
    let files = files.map(|(option, path)| format!("--{option}={}", path.display()));
    let tls = format!("-o{},ssl_verify_mode=2", authority.words());
    let mut flags = vec!["--copies=s:=gomemcache", "--copies-user=node", "-Z", &tls];
    flags.extend(files.iter().map(String::as_str));
    let cluster = CopyCluster::unconnected(0, &flags);
    let servers = ports.map(|port| cluster.launch(port));
    let await_page = |text: &str| {
        let page = || get(admin_address(&servers[0]), "/api/v1/cluster").body;
        assert!(wait_until(|| page().contains(text)), "{}", page());
    };
    await_page("authentication failure");
    std::fs::write(&password, "s3cret\n").expect("a file");
    // The other node has answered a message.
    await_page("unproven");
    assert!(!servers[0].log().contains("s3cret") && !servers[1].log().contains("s3cret"));
}

/// Waits until doctor, the page and a metric show a problem.
#[track_caller]
fn await_report(server: &Server, finding: &str, metric: &str, above: f64) {
    let doctor =
        || String::from_utf8_lossy(&larder(&name(server), &["doctor"], b"").stdout).into_owned();
    let words = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        wait_until(|| words(doctor()).contains(finding)),
        "{}",
        doctor()
    );
    let admin = admin_address(server);
    assert!(get(admin, "/").body.contains(finding));
    assert!(scrape(admin).value(metric) > above);
}

#[test]
fn a_lost_node_and_one_without_copies_are_reported() {
    let mut cluster = CopyCluster::new(2, &["--copies=s:=gomemcache"]);
    let keys = cluster.fill("1");
    cluster.await_states("current");
    let table = larder_ok(&name(&cluster.servers[0]), &["cluster", "nodes"]);
    assert!(
        table.contains("COPIES") && table.contains("current"),
        "{table}"
    );
    cluster.stop(1, Signal::KILL);
    set(&mut cluster.servers[0].connect(), &keys[0], "2");
    let clean = ["cluster", "clean", "--placement", "gomemcache"];
    larder_fails(
        &name(&cluster.servers[0]),
        &clean,
        1,
        "replicas of a node that is down",
    );
    assert_eq!(cluster.servers[0].connect().stat("curr_items"), 200);
    let metric = "larder_copies_behind_seconds";
    await_report(&cluster.servers[0], ", with 1 changes pending", metric, 5.0);
    cluster.flags.clear();
    cluster.start(1);
    await_report(
        &cluster.servers[0],
        "have differed from this node",
        metric,
        5.0,
    );
    let [with, without] = [0, 1].map(|index| thread_count(cluster.servers[index].pid()));
    assert_eq!(with - without, 2);
    assert_eq!(cluster.servers[1].connect().stat("curr_items"), 0);
}

#[test]
fn a_wrong_client_name_is_reported_and_deletes_nothing() {
    let cluster = CopyCluster::new(3, &["--copies=s:=libmemcached"]);
    let keys = cluster.fill("1");
    let (first, finding) = (
        &cluster.servers[0],
        "do not use the hashing scheme that --copies s:=libmemcached names",
    );
    await_report(first, finding, "larder_copies_misplaced_rules", 0.0);
    assert!(
        larder_ok(&name(first), &["cluster", "nodes"])
            .contains("Clients do not use the hashing scheme")
    );
    cluster.await_states("unproven");
    assert_eq!(first.connect().stat("curr_items"), keys.len() as u64);
}
