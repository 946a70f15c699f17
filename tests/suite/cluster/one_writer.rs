//! Real clients with the old and the new node list share sessions, counters and locks through a join, a leave and a
//! replace. Every reply must be the one of a single cache, except that a read may be [`LAG`] behind.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::rebalance::{REFRESH, RunningChange, name};
use crate::support::cli::larder_ok;
use crate::support::host::STATE;
use crate::support::process::{TIMEOUT_VARIABLE, test_timeout_s};
use crate::support::proxy::Network;
use crate::support::random::SeededRandom;
use crate::support::scale::scaled;
use crate::support::third_party::{needs, python, root};
use crate::support::{Cluster, Etcd, fresh_address};

const LAG: Duration = Duration::from_millis(100);

/// For how long one of the clients keeps the old list. It is less than [`REFRESH`].
const BOTH_LISTS_TIME: Duration = Duration::from_secs(1);

/// Of each kind.
const KEY_COUNT: usize = 40;

#[derive(Clone, Copy, PartialEq)]
enum Setup {
    File,
    Etcd,
    Replication,
    NetworkDelay,
}

/// A script in `tests/clients`. For each line `SERVER,... COMMAND KEY VALUE` it prints the reply: a value, `-` for a
/// miss, `true` or `false`. It exits on an error.
struct Library {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Library {
    fn start(library: &str) -> Self {
        let (mut command, script) = match library {
            "dalli" => (Command::new("ruby"), "one_writer.rb"),
            _ => (python(), "one_writer.py"),
        };
        let mut child = command
            .arg(root().join("tests/clients").join(script))
            .env(TIMEOUT_VARIABLE, test_timeout_s())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a client");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        Self { child, output }
    }

    fn ask(&mut self, servers: &str, request: &str) -> String {
        let mut input = self.child.stdin.as_ref().expect("a pipe");
        writeln!(input, "{servers} {request}").expect("a running client");
        let mut reply = String::new();
        self.output.read_line(&mut reply).expect("a reply");
        assert!(!reply.is_empty(), "the client has failed at `{request}`");
        reply.trim_end().to_owned()
    }
}

impl Drop for Library {
    fn drop(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// The requests of an application, and the single cache with which it compares the replies.
struct Application {
    library: Library,
    random: SeededRandom,
    /// The values of each key, with the time at which the write was acknowledged. `-` stands for no item.
    history: HashMap<String, Vec<(String, Instant)>>,
}

impl Application {
    fn value(&self, key: &str) -> &str {
        let last = self.history.get(key).and_then(|values| values.last());
        last.map_or("-", |(value, _)| value)
    }

    fn write(&mut self, servers: &str, command: &str, key: String, argument: &str) {
        let old = self.value(&key);
        let (reply, value) = match command {
            "incr" => {
                let sum = (old.parse::<u64>().expect("a counter") + 1).to_string();
                (sum.clone(), sum)
            }
            "delete" => ((old != "-").to_string(), "-".to_owned()),
            "add" if old != "-" => (false.to_string(), old.to_owned()),
            _ => (true.to_string(), argument.to_owned()),
        };
        let request = format!("{command} {key} {argument}");
        assert_eq!(self.library.ask(servers, &request), reply, "{request}");
        let values = self.history.entry(key).or_default();
        values.push((value, Instant::now()));
    }

    fn read(&mut self, servers: &str, key: &str, lag: Duration) {
        let began = Instant::now();
        let reply = self.library.ask(servers, &format!("get {key} -"));
        let values = &self.history[key];
        let oldest = values.iter().rposition(|(_, at)| *at + lag <= began);
        let allowed = &values[oldest.unwrap_or(0)..];
        let is_allowed = allowed.iter().any(|(value, _)| *value == reply);
        assert!(is_allowed, "{key} is {reply}, and not in {allowed:?}");
    }

    fn fill(&mut self, servers: &str) {
        for number in 0..KEY_COUNT {
            for kind in ["session", "counter", "lock"] {
                self.write(servers, "set", format!("s:{kind}:{number}"), "0");
            }
        }
        thread::sleep(LAG);
    }

    fn step(&mut self, lists: [&str; 2]) {
        let servers = lists[self.random.below(2)];
        let number = self.random.below(KEY_COUNT);
        let [session, counter, lock] =
            ["session", "counter", "lock"].map(|kind| format!("s:{kind}:{number}"));
        let value = self.random.below(1_000_000).to_string();
        match self.random.below(8) {
            0 => self.write(servers, "set", session, &value),
            1 => self.write(servers, "delete", session, "-"),
            2 | 3 => self.write(servers, "incr", counter, "1"),
            4 => self.write(servers, "add", lock, &value),
            5 => self.write(servers, "delete", lock, "-"),
            _ => self.read(servers, &session, LAG),
        }
    }

    fn read_all(&mut self, servers: &str) {
        for key in self.history.keys().cloned().collect::<Vec<_>>() {
            self.read(servers, &key, Duration::ZERO);
        }
    }
}

/// Four servers, of which the first three are listed. The first always stays.
fn start_cluster(setup: Setup, library: &str) -> Cluster {
    let mut cluster = Cluster::new(4, &["-U0", "-m64", "-t2", STATE, "--advertise=ENTRY"]);
    match setup {
        Setup::File => cluster = cluster.with_file(&[0, 1, 2]),
        Setup::Etcd => {
            cluster = cluster.with_etcd(Etcd::start(fresh_address(), 1));
            cluster.add_flags(&["--cluster-etcd-interval=100"]);
        }
        Setup::Replication => cluster.add_flags(&[&format!("--copies=s:={library}")]),
        Setup::NetworkDelay => {
            let network = Network {
                round_trip: Duration::from_millis(2),
                bytes_per_second: 100 << 20,
            };
            (0..4).for_each(|index| cluster[index].put_behind(network));
        }
    }
    let cluster = cluster.start();
    if setup == Setup::Etcd {
        cluster.await_list(&[0, 1, 2, 3]);
        let leave = ["cluster", "leave", &name(&cluster[3]), "--no-move"];
        larder_ok(&name(&cluster[0]), &leave);
    } else if setup != Setup::File {
        cluster.join(&[1, 2]);
    }
    cluster.await_list(&[0, 1, 2]);
    cluster
}

/// The servers of the first node's list, as a client is given them.
fn listed(cluster: &Cluster) -> String {
    let (_, nodes) = cluster[0].list();
    nodes.replace("|127.0.0.1|", ":").replace(' ', ",")
}

/// Runs the command, while one client follows the list at once, and the other one late.
fn change(cluster: &Cluster, application: &mut Application, words: &[&str], node_count: usize) {
    let old = listed(cluster);
    let mut change = RunningChange::start(&cluster[0], words);
    let errors = BufReader::new(change.errors());
    thread::scope(|scope| {
        let operator = scope.spawn(|| follow_instructions(cluster, errors, node_count));
        let (mut published, mut overlap_count) = (None, 0);
        while !change.has_ended() {
            let new = listed(cluster);
            if new != old {
                published.get_or_insert_with(Instant::now);
            }
            let has_both = published.is_some_and(|at| at.elapsed() < BOTH_LISTS_TIME);
            overlap_count += usize::from(has_both);
            for _ in 0..4 {
                application.step([if has_both { &old } else { &new }, &new]);
            }
            thread::sleep(Duration::from_millis(5));
        }
        let errors = operator.join().expect("the output of the command");
        assert!(change.end().status.success(), "{errors}");
        assert!(overlap_count > 0, "{errors}");
    });
    application.read_all(&listed(cluster));
}

/// Copies a list of `count` nodes that the command prints to the file. Returns the other lines.
fn follow_instructions(cluster: &Cluster, errors: impl BufRead, count: usize) -> String {
    let mut text = String::new();
    let mut lines = errors.lines().map_while(Result::ok);
    while let Some(line) = lines.next() {
        text += &format!("{line}\n");
        if line.contains("Now change the list") {
            let list: Vec<_> = lines.by_ref().take(1 + count).collect();
            cluster.declare(&list.join("\n"));
        }
    }
    text
}

/// Beyond the everyday scale, each setup also runs with the other library.
fn join_leave_and_replace(setup: Setup, libraries: [&str; 2]) {
    for library in &libraries[..scaled(1, 2, 2)] {
        let cluster = start_cluster(setup, library);
        let mut application = Application {
            library: Library::start(library),
            random: SeededRandom::from_seed(1),
            history: HashMap::new(),
        };
        application.fill(&listed(&cluster));
        let options = ["--placement", library, "--refresh", REFRESH];
        let [second, fourth] = [1, 3].map(|index| cluster[index].entry());
        let address = |index: usize| format!("127.0.0.1:{}", cluster[index].port);
        for (words, indices) in [
            (&["join", &fourth][..], &[0, 1, 2, 3][..]),
            (&["leave", &address(1)], &[0, 2, 3]),
            (&["replace", &address(2), &second], &[0, 1, 3]),
        ] {
            change(
                &cluster,
                &mut application,
                &[words, &options].concat(),
                indices.len(),
            );
            cluster.await_list(indices);
        }
    }
}

#[test]
fn replies_are_right_with_a_list_in_a_file() {
    needs!("Python clients", "Ruby client");
    join_leave_and_replace(Setup::File, ["pymemcache", "dalli"]);
}

#[test]
fn replies_are_right_with_etcd() {
    needs!("Python clients", "Ruby client", "etcd");
    join_leave_and_replace(Setup::Etcd, ["dalli", "pymemcache"]);
}

#[test]
fn replies_are_right_with_replication() {
    needs!("Python clients", "Ruby client");
    join_leave_and_replace(Setup::Replication, ["dalli", "pymemcache"]);
}

#[test]
fn replies_are_right_with_network_delay() {
    needs!("Python clients", "Ruby client");
    join_leave_and_replace(Setup::NetworkDelay, ["pymemcache", "dalli"]);
}
