//! Follows the guide on running nodes, while an application uses them.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::{Host, PEERS_STEP, TUTORIAL, section, shell_block};
use crate::cluster::replication::clients::Sessions;
use crate::support::code_block::CodeBlock;
use crate::support::process::{test_timeout, wait_until};
use crate::support::server::free_port;
use crate::support::third_party::{needs, python};
use crate::support::{Client, replace_with_copy};

const PERSISTENCE: &str = "snapshot /etc/larder/snapshot";
const PAIR: &str = "pair 127.0.0.2,127.0.0.3";
const NODE_LIST: &str = "cluster-file /etc/larder/nodes\ncluster-state /etc/larder/state";
const RULE: &str = "copies session:=pymemcache\ncopies rails:=dalli";
const SESSION_COUNT: usize = 200;

/// An application that keeps writing. It reconnects after a restart, but fails if a request is refused.
struct Traffic {
    /// The thread ends when it has the only reference.
    stored: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl Traffic {
    /// Each connection begins with a `set` of `first_value`, which may be a login.
    fn start(address: SocketAddr, first_value: &str) -> Self {
        let first = format!("set first 0 0 {}\r\n{first_value}\r\n", first_value.len());
        let stored = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&stored);
        let thread = thread::spawn(move || {
            while Arc::strong_count(&count) > 1 {
                if Self::visit(address, &first).is_ok() {
                    count.fetch_add(1, Ordering::Relaxed);
                }
                thread::sleep(Duration::from_millis(10));
            }
        });
        let traffic = Self { stored, thread };
        traffic.await_progress();
        traffic
    }

    fn visit(address: SocketAddr, first: &str) -> io::Result<()> {
        let mut stream = BufReader::new(TcpStream::connect(address)?);
        stream.get_ref().set_read_timeout(Some(test_timeout()))?;
        for request in [first, "set session:1 0 0 1\r\nx\r\n"] {
            stream.get_mut().write_all(request.as_bytes())?;
            let mut reply = String::new();
            if stream.read_line(&mut reply)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            assert_eq!(reply, "STORED\r\n");
        }
        Ok(())
    }

    fn await_progress(&self) {
        let count = || self.stored.load(Ordering::Relaxed);
        // The visit that is under way may have begun before the last step.
        let wanted = count() + 2;
        assert!(wait_until(|| count() >= wanted || self.thread.is_finished()));
    }

    fn finish(self) {
        self.await_progress();
        drop(self.stored);
        self.thread.join().expect("no request is refused");
    }
}

/// An application with a real client library. It keeps reading and changing all its sessions, and fails if one is lost.
struct Application {
    /// The version of the sessions. The thread ends when it has the only reference.
    version: Arc<AtomicU64>,
    thread: JoinHandle<u64>,
}

impl Application {
    /// Takes over the sessions of the previous deployment, which have this version. There are none before version 1.
    fn deploy(mut sessions: Sessions, version: u64) -> Self {
        let version = Arc::new(AtomicU64::new(version));
        let shared = Arc::clone(&version);
        let thread = thread::spawn(move || {
            loop {
                let current = shared.load(Ordering::Relaxed);
                if current > 0 {
                    assert_eq!(sessions.ask(&format!("read {current}")), (0, 0));
                }
                if Arc::strong_count(&shared) == 1 {
                    return current;
                }
                sessions.ask(&format!("write {}", current + 1));
                shared.store(current + 1, Ordering::Relaxed);
            }
        });
        let application = Self { version, thread };
        application.await_progress();
        application
    }

    fn await_progress(&self) {
        let version = || self.version.load(Ordering::Relaxed);
        let wanted = version() + 2;
        assert!(wait_until(
            || version() >= wanted || self.thread.is_finished()
        ));
    }

    /// Returns the version of the sessions.
    fn stop(self) -> u64 {
        self.await_progress();
        drop(self.version);
        self.thread.join().expect("no session is lost")
    }
}

struct Cache {
    hosts: Vec<Host>,
    replicates: bool,
    /// The number of nodes that applications use.
    serving_count: usize,
    /// Restores the operator's shell, because each step runs in a new one.
    profile: String,
}

impl Cache {
    /// Starts nodes without authentication, and stores an item.
    fn start(node_count: u8, settings: &[&str]) -> Self {
        let port = free_port();
        let cache = Self {
            hosts: (0..node_count)
                .map(|index| Host::node(index, port))
                .collect(),
            replicates: settings.contains(&PAIR) || settings.contains(&RULE),
            serving_count: if settings.contains(&PAIR) {
                1
            } else {
                node_count.into()
            },
            profile: "cd /etc/larder\nexport LARDER_SERVER=10.0.0.1:11211\n".to_owned(),
        };
        cache.run_everywhere(&format!(
            r"printf 'version 1\n127.0.0.2|127.0.0.2|11211\n127.0.0.3|127.0.0.3|11211\n' > nodes
            printf 'listen 10.0.0.1\n%s\n' '{}' >> larderd.conf
            systemctl restart larderd",
            settings.join("\n")
        ));
        cache.await_replication();
        cache.run(cache.first(), "larder set old kept");
        cache
    }

    fn first(&self) -> &Host {
        &self.hosts[0]
    }

    fn run(&self, host: &Host, script: &str) -> String {
        host.follow(&[shell_block(&format!("{}{script}", self.profile))])
            .remove(0)
    }

    fn run_everywhere(&self, script: &str) {
        thread::scope(|scope| {
            for host in &self.hosts {
                scope.spawn(move || self.run(host, script));
            }
        });
    }

    /// Runs the commands of a section on one node at a time.
    fn roll_out(&self, heading: &str) {
        for block in section(TUTORIAL, heading)
            .iter()
            .filter(|it| it.language == "sh")
        {
            for host in &self.hosts {
                self.run(host, &block.text);
                self.await_replication();
            }
        }
    }

    /// Follows the blocks on the first node, and gives the others its settings and these files.
    fn configure(&self, mut blocks: Vec<CodeBlock>, files: &[&str]) {
        self.first().follow(&blocks);
        blocks.retain(|block| block.file.as_deref() == Some("/etc/larder/larderd.conf"));
        for host in &self.hosts[1..] {
            host.follow(&blocks);
            for file in files {
                let [from, to] = [self.first(), host].map(|it| it.directory.path().join(file));
                replace_with_copy(from, to);
            }
        }
    }

    fn keep_variables(&mut self, blocks: &[CodeBlock]) {
        let lines = blocks.iter().flat_map(|block| block.text.lines());
        let lines = lines.filter(|line| line.starts_with("export "));
        self.profile.extend(lines.flat_map(|line| [line, "\n"]));
    }

    /// Errors are ignored, because a node refuses clients while it starts.
    fn await_output(&self, host: &Host, command: &str, text: &str) {
        let output = || self.run(host, &format!("{command} | sed 's/^larder: //'"));
        assert!(
            wait_until(|| output().contains(text)),
            "{}\n{}",
            output(),
            host.read("log")
        );
    }

    fn await_replication(&self) {
        if self.replicates {
            for host in &self.hosts {
                self.await_output(host, "larder cluster nodes", " current ");
            }
        }
    }

    fn assert_item_and_replication_survived(&self) {
        if self.replicates {
            self.await_output(&self.hosts[1], "larder clients", " replication");
        }
        self.await_replication();
        assert_eq!(self.run(self.first(), "larder get old").trim_end(), "kept");
    }

    fn add_passwords(mut self) {
        let anonymous = Traffic::start(self.first().address(), "anonymous");
        let mut blocks = section(TUTORIAL, "1. Create the users");
        blocks.extend(section(TUTORIAL, "2. Enable authentication"));
        blocks.retain(|block| self.replicates || !block.text.starts_with("replication-user"));
        self.configure(
            blocks,
            &["users", "operator.password", "replication.password"],
        );
        self.roll_out("3. Restart one node at a time");

        let login = format!("shop {}", self.first().read("shop.password").trim_end());
        let shop = Traffic::start(self.first().address(), &login);
        anonymous.finish();
        for step in [
            "4. Give the applications their passwords",
            "5. Require the passwords",
        ] {
            self.keep_variables(&section(TUTORIAL, step));
            self.roll_out(step);
            self.run(self.first(), "command larder dump > backup");
        }
        shop.finish();

        self.assert_item_and_replication_survived();
        assert_eq!(
            self.run(self.first(), "larder get first").trim_end(),
            "anonymous"
        );
        for host in &self.hosts {
            Client::tcp(host.address()).ask("mg old\r\n", "CLIENT_ERROR unauthenticated\r\n");
        }
    }

    /// Starts pymemcache and dalli, which take over the sessions with these versions.
    fn deploy(&self, has_tls: bool, versions: [u64; 2]) -> [Application; 2] {
        let start = |mut command: Command, words: &[&str], prefix, version| {
            command.env("LARDER_TEST_KEY_PREFIX", prefix);
            if has_tls {
                command.env(
                    "LARDER_TEST_CA",
                    self.first().directory.path().join("ca.pem"),
                );
            }
            let hosts = self.hosts[..self.serving_count].iter();
            let servers = hosts.map(|host| host.address().to_string());
            Application::deploy(
                Sessions::start(command, words, SESSION_COUNT, servers),
                version,
            )
        };
        [
            start(
                python(),
                &["sessions.py", "pymemcache"],
                "session:",
                versions[0],
            ),
            start(
                Command::new("ruby"),
                &["sessions.rb"],
                "rails:",
                versions[1],
            ),
        ]
    }

    fn add_tls(mut self) {
        let pids = |cache: &Self| -> Vec<_> {
            cache
                .hosts
                .iter()
                .map(|it| it.read("larderd.pid"))
                .collect()
        };
        let first_pids = pids(&self);
        let mut forgotten = Client::tcp(self.first().address());
        let applications = self.deploy(false, [0, 0]);
        let issue = section(TUTORIAL, "1. Issue the certificates");
        self.configure(issue, &["ca.pem", "server.pem", "server.key"]);
        let steps = ["2. Accept TLS", PEERS_STEP];
        for step in &steps[..=usize::from(self.replicates)] {
            for host in &self.hosts {
                host.follow(&section(TUTORIAL, step));
                self.await_replication();
                applications.iter().for_each(Application::await_progress);
            }
        }

        let applications = self.deploy(true, applications.map(Application::stop));
        self.keep_variables(&section(TUTORIAL, "4. Move the clients"));
        self.roll_out("4. Move the clients");
        forgotten.sync();
        self.roll_out("5. Require TLS");
        forgotten.expect_close();
        let _versions = applications.map(Application::stop);

        self.await_replication();
        assert_eq!(self.run(self.first(), "larder get old").trim_end(), "kept");
        assert_eq!(pids(&self), first_pids);
        for host in &self.hosts {
            let mut plain = Client::tcp(host.address());
            plain.send(
                "mn
",
            );
            assert!(!plain.rest().starts_with(b"MN"));
        }
    }
}

#[test]
fn a_node_gets_passwords() {
    needs!("openssl");
    Cache::start(1, &[PERSISTENCE]).add_passwords();
}

#[test]
fn a_pair_gets_passwords_and_needs_no_persistence() {
    needs!("openssl");
    Cache::start(2, &[PAIR]).add_passwords();
}

#[test]
fn a_replicated_cluster_gets_passwords() {
    needs!("openssl");
    Cache::start(2, &[NODE_LIST, RULE, PERSISTENCE]).add_passwords();
}

#[test]
fn a_node_gets_tls_without_a_restart_or_a_lost_session() {
    needs!("openssl", "Python clients", "Ruby client");
    Cache::start(1, &[]).add_tls();
}

#[test]
fn a_pair_gets_tls_without_a_restart_or_a_lost_session() {
    needs!("openssl", "Python clients", "Ruby client");
    Cache::start(2, &[PAIR]).add_tls();
}

#[test]
fn a_replicated_cluster_gets_tls_without_a_restart_or_a_lost_session() {
    needs!("openssl", "Python clients", "Ruby client");
    Cache::start(2, &[NODE_LIST, RULE]).add_tls();
}
