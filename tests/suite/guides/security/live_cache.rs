//! Follows the guide on running nodes, while an application uses them.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::{
    Host, REPLICATION_STEP, SAME_PORT_STEPS, SECOND_PORT_STEPS, TUTORIAL, USERS_STEP, section,
    shell_block, tls_steps,
};
use crate::support::Client;
use crate::support::code_block::CodeBlock;
use crate::support::process::{test_timeout, wait_until};
use crate::support::server::free_port;
use crate::support::third_party::needs;

const PERSISTENCE: &str = "snapshot /etc/larder/snapshot";
const PAIR: &str = "pair 127.0.0.2,127.0.0.3";
const NODE_LIST: &str = "cluster-file /etc/larder/nodes\ncluster-state /etc/larder/state";
const RULE: &str = "copies session:=pymemcache";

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

struct Cache {
    hosts: Vec<Host>,
    replicates: bool,
    /// Restores the operator's shell, because each step runs in a new one.
    profile: String,
}

impl Cache {
    /// Starts nodes without authentication, and stores an item.
    fn start(node_count: u8, settings: &[&str]) -> Self {
        let port = free_port();
        let tls_port = free_port();
        let cache = Self {
            hosts: (0..node_count)
                .map(|index| Host::node(index, port, tls_port))
                .collect(),
            replicates: settings.contains(&PAIR) || settings.contains(&RULE),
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
                std::fs::copy(from, to).expect("a file");
            }
        }
    }

    fn keep_variables(&mut self, blocks: &[CodeBlock]) {
        let lines = blocks.iter().flat_map(|block| block.text.lines());
        let lines = lines.filter(|line| line.starts_with("export ") || line.starts_with("PORT="));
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
        let mut blocks = section(TUTORIAL, USERS_STEP);
        blocks.extend(section(TUTORIAL, "1. Enable authentication"));
        blocks.retain(|block| self.replicates || !block.text.starts_with("replication-user"));
        self.configure(
            blocks,
            &["users", "operator.password", "replication.password"],
        );
        self.roll_out("2. Restart one node at a time");

        let login = format!("shop {}", self.first().read("shop.password").trim_end());
        let shop = Traffic::start(self.first().address(), &login);
        anonymous.finish();
        for step in [
            "3. Give the applications their passwords",
            "4. Require the passwords",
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

    fn add_tls(&mut self, other_port: &[&str]) {
        let restart = "6. Restart the nodes";
        self.run_everywhere("sed -i '/^listen /d' larderd.conf");
        let mut blocks = tls_steps(other_port);
        self.keep_variables(&blocks);
        blocks.retain(|block| self.replicates || block.section != REPLICATION_STEP);
        let blocks = blocks
            .into_iter()
            .take_while(|block| block.section != restart);
        self.configure(
            blocks.collect(),
            &[
                "ca.pem",
                "server.pem",
                "server.key",
                "users",
                "operator.password",
            ],
        );
        for block in section(TUTORIAL, restart)
            .iter()
            .filter(|it| it.language == "sh")
        {
            self.run_everywhere(&block.text);
        }
        self.assert_item_and_replication_survived();
    }

    fn add_tls_on_a_second_port(mut self) {
        let anonymous = Traffic::start(self.first().address(), "anonymous");
        self.add_tls(&SAME_PORT_STEPS);
        anonymous.finish();
        self.roll_out(SECOND_PORT_STEPS[1]);
        self.assert_item_and_replication_survived();
        for host in &self.hosts {
            TcpStream::connect(host.address()).expect_err("the old port is closed");
        }
    }
}

#[test]
fn a_node_gets_passwords() {
    larder_test_support::long_running!();
    needs!("openssl");
    Cache::start(1, &[PERSISTENCE]).add_passwords();
}

#[test]
fn a_pair_gets_passwords_and_needs_no_persistence() {
    larder_test_support::long_running!();
    needs!("openssl");
    Cache::start(2, &[PAIR]).add_passwords();
}

#[test]
fn a_replicated_cluster_gets_passwords() {
    larder_test_support::long_running!();
    needs!("openssl");
    Cache::start(2, &[NODE_LIST, RULE, PERSISTENCE]).add_passwords();
}

#[test]
fn a_node_gets_tls_on_a_second_port() {
    larder_test_support::long_running!();
    needs!("openssl");
    Cache::start(1, &[PERSISTENCE]).add_tls_on_a_second_port();
}

#[test]
fn a_pair_gets_tls_on_a_second_port() {
    larder_test_support::long_running!();
    needs!("openssl");
    Cache::start(2, &[PAIR, PERSISTENCE]).add_tls_on_a_second_port();
}

#[test]
fn a_replicated_cluster_gets_tls_on_the_same_port() {
    larder_test_support::long_running!();
    needs!("openssl");
    Cache::start(2, &[NODE_LIST, RULE, PERSISTENCE]).add_tls(&SECOND_PORT_STEPS);
}
