//! A web site as `docs/reference/replicated-clusters.md` builds it: three nodes, an application behind its web server,
//! and users.
//!
//! All files and commands come from the manual and its examples. Only addresses, ports and `/etc/larder` are replaced.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::Signal;

use super::copy_application;
use crate::admin::{admin_address, get};
use crate::support::cli::LARDER;
use crate::support::code_block::{CodeBlock, code_blocks};
use crate::support::process::{Running, test_timeout, wait_until};
use crate::support::server::{NODE_STATE, free_port};
use crate::support::third_party::{root, run};
use crate::support::{Server, path_text};

pub(super) const NODE_COUNT: usize = 3;
pub(super) const USER_COUNT: usize = 300;

const CONFIG_FILE: &str = "/etc/larder/larderd.conf";

/// The code blocks under a heading of a page.
#[track_caller]
pub(super) fn section(page: &str, heading: &str) -> Vec<CodeBlock> {
    let mut blocks = code_blocks(page);
    blocks.retain(|block| block.section == heading);
    assert!(!blocks.is_empty(), "{page} has no code under {heading}");
    blocks
}

/// The code blocks under a heading of the guide to replicated clusters.
#[track_caller]
pub(super) fn recipe(heading: &str) -> Vec<CodeBlock> {
    section("docs/reference/replicated-clusters.md", heading)
}

/// The `sh` block that begins with these words.
#[track_caller]
pub(super) fn command<'a>(blocks: &'a [CodeBlock], start: &str) -> &'a str {
    let is_wanted = |block: &&CodeBlock| block.language == "sh" && block.text.starts_with(start);
    &blocks.iter().find(is_wanted).expect(start).text
}

pub(super) struct Site {
    // Fields are dropped in order, so the processes exit before their directory is removed.
    web_server: Option<Running>,
    nodes: Vec<Server>,
    directory: tempfile::TempDir,
    cache_port: u16,
    web_port: u16,
    /// Path of the page that counts the visits of a session.
    page: &'static str,
    users: Vec<User>,
}

#[derive(Clone, Default)]
struct User {
    cookie: String,
    visits: u32,
}

impl Site {
    /// Creates the configuration of the nodes, without a rule, and copies an example application. Nothing runs yet.
    pub(super) fn new(application: &str, page: &'static str) -> Self {
        let site = Self {
            web_server: None,
            nodes: Vec::new(),
            directory: tempfile::tempdir().expect("a directory"),
            cache_port: free_port(),
            web_port: free_port(),
            page,
            users: Vec::new(),
        };
        site.add_files(&recipe("Configure the nodes"));
        copy_application(application, site.directory.path(), |text| {
            site.localize(text)
        });
        site
    }

    /// Replaces the addresses, ports and directory of the manual with those of this test.
    fn localize(&self, text: &str) -> String {
        // A port can contain the digits of the other one, and the directory those of both.
        let replace_web_port = |part: &str| part.replace("8000", &self.web_port.to_string());
        let parts: Vec<_> = text.split("11211").map(replace_web_port).collect();
        parts
            .join(&self.cache_port.to_string())
            .replace("10.0.0.", "127.0.0.")
            .replace("/etc/larder", path_text(self.directory.path()))
    }

    fn path(&self, file: &str) -> PathBuf {
        self.directory.path().join(self.localize(file))
    }

    /// Appends each block to the file that the manual names for it.
    pub(super) fn add_files(&self, blocks: &[CodeBlock]) {
        for block in blocks {
            if let Some(file) = &block.file {
                self.append(file, &block.text);
            }
        }
    }

    pub(super) fn append(&self, file: &str, text: &str) {
        let mut options = OpenOptions::new();
        let opened = options.create(true).append(true).open(self.path(file));
        let text = self.localize(text);
        opened.expect(file).write_all(text.as_bytes()).expect(file);
    }

    pub(super) fn remove(&self, file: &str) {
        std::fs::remove_file(self.path(file)).expect(file);
    }

    /// Changes a recipe into one of the setups that the manual warns of.
    #[track_caller]
    pub(super) fn edit(&self, file: &str, from: &str, to: &str) {
        let text = std::fs::read_to_string(self.path(file)).expect(file);
        assert!(text.contains(from), "{file} lacks {from}");
        std::fs::write(self.path(file), text.replace(from, to)).expect(file);
    }

    pub(super) fn edit_config(&self, from: &str, to: &str) {
        self.edit(CONFIG_FILE, from, to);
    }

    fn shell(&self, script: &str) -> Command {
        let programs = Path::new(LARDER).parent().expect("a directory");
        let path = format!(
            "{}:{}:{}",
            programs.display(),
            root().join(".venv/bin").display(),
            std::env::var("PATH").unwrap_or_default()
        );
        let mut shell = Command::new("sh");
        shell.args(["-ec", &self.localize(script)]);
        shell.current_dir(self.directory.path()).env("PATH", path);
        shell.env("HOME", self.directory.path());
        shell
    }

    /// Runs a shell script in the directory of the application, and returns its output.
    #[track_caller]
    pub(super) fn run(&self, script: &str) -> String {
        let (code, output) = run(&mut self.shell(script), "");
        assert_eq!(code, Some(0), "{script}: {output}");
        output
    }

    /// Starts the nodes and the web server, and gives each user a session that has a replica.
    #[track_caller]
    pub(super) fn open(&mut self, web_server: &str) {
        self.nodes = (0..NODE_COUNT).map(|index| self.launch(index)).collect();
        self.nodes.iter().for_each(await_ready);
        self.start_web_server(web_server);
        self.users = vec![User::default(); USER_COUNT];
        assert_eq!(self.visit(), 0, "{}", self.web_log());
        assert_eq!(self.visit(), 0, "{}", self.web_log());
        self.await_current();
    }

    fn launch(&self, index: usize) -> Server {
        let config = std::fs::read_to_string(self.path(CONFIG_FILE)).expect("a configuration");
        // All nodes share this host, so they cannot also listen on 127.0.0.1.
        let listen = format!("-l 127.0.0.{}", index + 1);
        let config = config.replace("-l 127.0.0.1,127.0.0.1", &listen);
        let file = self.path(&format!("node-{index}.conf"));
        std::fs::write(&file, config).expect("a file");
        let port = format!("-p{}", self.cache_port);
        let config = format!("--config={}", file.display());
        let admin = "--admin=127.0.0.1:0";
        Server::start_unready(&[&config, &port, NODE_STATE, "-t1", "-v", admin])
    }

    /// Adds a node as the guide to rebalancing says, while the users keep visiting. Returns their failed pages.
    #[track_caller]
    pub(super) fn join_node(&mut self, refresh_s: u32) -> usize {
        self.nodes.push(self.launch(self.nodes.len()));
        let added = format!("10.0.0.{}:11211", self.nodes.len());
        let options = format!("--placement pymemcache --refresh {refresh_s}");
        let script =
            format!("exec larder -s 10.0.0.1:11211 cluster join {added} {options} 2> join.log");
        let mut join = Running::start(self.shell(&script).stdout(Stdio::null()));
        let path = self.path("join.log");
        let log = || std::fs::read_to_string(&path).unwrap_or_default();
        assert!(wait_until(|| log().contains("version 2")), "{}", log());
        self.run(&format!(
            "sed -i 's/version 1/version 2\\n{added}/' /etc/larder/nodes"
        ));
        let mut failures = 0;
        wait_until(|| {
            failures += self.visit();
            !matches!(join.try_wait(), Ok(None))
        });
        let status = join.try_wait().expect("a child");
        assert!(status.is_some_and(|it| it.success()), "{}", log());
        failures
    }

    pub(super) fn stop_node(&mut self, index: usize, signal: Signal) {
        self.nodes[index].signal(signal);
        self.nodes[index].await_exit();
    }

    /// Starts a stopped node, empty, and waits for `/readyz`.
    #[track_caller]
    pub(super) fn start_node(&mut self, index: usize) {
        self.nodes[index] = self.launch(index);
        await_ready(&self.nodes[index]);
    }

    /// Waits until every node has delivered its changes to all others.
    #[track_caller]
    pub(super) fn await_current(&self) {
        for node in &self.nodes {
            let mut report = String::new();
            let is_current = wait_until(|| {
                report = get(admin_address(node), "/api/v1/cluster").body;
                let json: serde_json::Value = serde_json::from_str(&report).unwrap_or_default();
                let peers = json["nodes"].as_array().into_iter().flatten();
                let current =
                    peers.filter(|peer| peer["copies"] == "current" && peer["copies_waiting"] == 0);
                current.count() == self.nodes.len() - 1
            });
            assert!(is_current, "{report}\n{}", node.log());
        }
    }

    /// Starts or restarts the web server. Its new clients know nothing of earlier failures.
    #[track_caller]
    pub(super) fn start_web_server(&mut self, command: &str) {
        self.web_server = None;
        let log = File::create(self.path("web.log")).expect("a log file");
        let mut shell = self.shell(&format!("exec {command}"));
        shell.stdout(log.try_clone().expect("a descriptor"));
        let mut web_server = Running::start_parent(shell.stderr(log));
        let is_listening = || TcpStream::connect((Ipv4Addr::LOCALHOST, self.web_port)).is_ok();
        wait_until(|| is_listening() || !matches!(web_server.try_wait(), Ok(None)));
        assert!(is_listening(), "{command}: {}", self.web_log());
        self.web_server = Some(web_server);
    }

    /// The end of the web server's output.
    pub(super) fn web_log(&self) -> String {
        let log = std::fs::read_to_string(self.path("web.log")).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    /// Lets each user request the page. Returns how many of them did not find their latest session.
    pub(super) fn visit(&mut self) -> usize {
        let mut failures = 0;
        for user in &mut self.users {
            if !user.visit(self.web_port, self.page) {
                failures += 1;
            }
        }
        failures
    }

    /// Lets new users request the page twice, and discards their sessions. Returns the number of failed pages.
    pub(super) fn visit_with_disposable_sessions(&mut self) -> usize {
        let users = std::mem::replace(&mut self.users, vec![User::default(); USER_COUNT]);
        let failures = self.visit() + self.visit();
        self.users = users;
        failures
    }
}

fn await_ready(node: &Server) {
    let admin = admin_address(node);
    let is_ready = wait_until(|| get(admin, "/readyz").status == 200);
    assert!(is_ready, "{}", node.log());
}

impl User {
    /// Requests the page as a browser would. Returns whether it continued the count of this user's session.
    fn visit(&mut self, port: u16, page: &str) -> bool {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("a web server");
        let timeout = Some(test_timeout());
        stream.set_read_timeout(timeout).expect("a socket");
        let request = format!(
            "GET {page} HTTP/1.0\r\nHost: localhost\r\nCookie: {}\r\n\r\n",
            self.cookie
        );
        stream.write_all(request.as_bytes()).expect("a request");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");

        let cookie = response.lines().find_map(|line| {
            let (name, value) = line.split_once(": ")?;
            let cookie = value.split(';').next()?;
            name.eq_ignore_ascii_case("set-cookie").then_some(cookie)
        });
        let visits = response
            .lines()
            .find_map(|line| line.strip_prefix("Visit ")?.parse::<u32>().ok());
        let has_continued = visits == Some(self.visits + 1);
        let is_new_session = cookie.is_some_and(|cookie| cookie != self.cookie);
        // A page that failed without replacing the cookie has left the old session as it was.
        if has_continued || is_new_session {
            self.visits = visits.unwrap_or(0);
        }
        if let Some(cookie) = cookie {
            cookie.clone_into(&mut self.cookie);
        }
        has_continued
    }
}
