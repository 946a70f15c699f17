//! Real client libraries, which must find their sessions during and after a node failure.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::process::Signal;

use crate::cluster::rebalance::name;
use crate::support::Cluster;
use crate::support::cli::larder_ok;
use crate::support::process::{TIMEOUT_VARIABLE, test_timeout_s, wait_until};
use crate::support::scale::scaled;
use crate::support::third_party::{needs, python, root};

fn session_count() -> usize {
    scaled(1000, 3000, 10_000)
}

/// A program whose arguments are the number of sessions and the servers. For each line `write VERSION` or
/// `read VERSION` it prints the number of misses and that of other versions. `LARDER_TEST_CA` enables TLS, and
/// `LARDER_TEST_KEY_PREFIX` replaces `session:`, for dalli and pymemcache.
pub(crate) struct Sessions {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Sessions {
    /// `words` are a script in `tests/clients` and its first arguments.
    pub(crate) fn start(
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
    pub(crate) fn ask(&mut self, line: &str) -> (usize, usize) {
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

/// Starts a client of `tests/clients/sessions.*`.
fn sessions_on(cluster: &Cluster, command: Command, words: &[&str]) -> Sessions {
    Sessions::start(
        command,
        words,
        session_count(),
        cluster.servers().into_iter().map(name),
    )
}

/// Kills one of three nodes, changes all sessions without it, and starts it again.
fn lose_a_node(client: &str, command: fn() -> Command, words: &[&str], misses_max: usize) {
    let mut cluster = Cluster::replicated(3, &[&format!("--copies=session:={client}")]);
    let mut sessions = sessions_on(&cluster, command(), words);
    sessions.ask("write 1");
    cluster.await_current();
    cluster[1].stop(Signal::KILL);
    let (misses, old) = sessions.ask("read 1");
    assert!(
        misses <= misses_max && old == 0,
        "{misses} misses, {old} old"
    );
    sessions.ask("write 2");
    cluster.resume_until_ready(1);
    // One that has not given the node up.
    assert_eq!(
        sessions_on(&cluster, command(), words).ask("read 2"),
        (0, 0)
    );
    assert!(wait_until(|| cluster[1].log().contains("resynced items")));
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
    let mut cluster = Cluster::replicated(
        3,
        &[
            "--copies=memc.sess.key.=ketama",
            "--snapshot=FILES.snapshot",
            "--snapshot-interval=1h",
        ],
    );
    let mut sessions = sessions_on(&cluster, Command::new("php"), &["sessions.php"]);
    sessions.ask("write 1");
    // The node will start with these old sessions.
    larder_ok(&name(&cluster[1]), &["snapshot"]);
    sessions.ask("write 2");
    cluster.await_current();
    cluster[1].stop(Signal::KILL);
    cluster.resume_until_ready(1);
    let items = cluster[1].connect().stat("curr_items");
    assert!(items > session_count() as u64 / 5, "{items} items");
    assert_eq!(sessions.ask("read 2"), (0, 0));
}
