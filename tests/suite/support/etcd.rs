//! An etcd cluster whose members share an address. It is stopped at the end of the test.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use super::process::{Running, wait_until};
use super::server::free_port;
use super::third_party::in_path;
use super::{Authority, Client};

/// User and password of larderd.
const LOGIN: (&str, &str) = ("larder", "correct horse");
const ADMIN_LOGIN: &str = "root:battery staple";

/// Members keep ports and data when they are restarted.
pub(crate) struct Etcd {
    ip: Ipv4Addr,
    members: Vec<Member>,
    folder: tempfile::TempDir,
    /// `Some`: the members use TLS.
    authority: Option<Authority>,
    login: bool,
}

struct Member {
    name: String,
    client_port: u16,
    peer_port: u16,
    /// Serves `/health` without TLS.
    health_port: u16,
    child: Option<Running>,
}

impl Etcd {
    /// Prepares the members without starting them.
    pub(crate) fn stopped(ip: Ipv4Addr, count: usize) -> Self {
        let member = |number| Member {
            name: format!("etcd-{number}"),
            client_port: free_port(),
            peer_port: free_port(),
            health_port: free_port(),
            child: None,
        };
        Self {
            ip,
            members: (1..=count).map(member).collect(),
            folder: tempfile::tempdir().expect("a folder"),
            authority: None,
            login: false,
        }
    }

    #[track_caller]
    pub(crate) fn start(ip: Ipv4Addr, count: usize) -> Self {
        let mut etcd = Self::stopped(ip, count);
        etcd.resume();
        etcd
    }

    /// Starts members that require TLS and a login. The user of larderd has access to `/larder/` only.
    #[track_caller]
    pub(crate) fn start_secured(count: usize) -> Self {
        let mut etcd = Self::stopped(Ipv4Addr::LOCALHOST, count);
        etcd.authority = Some(Authority::new());
        etcd.resume();
        let (user, password) = LOGIN;
        std::fs::write(etcd.password_file(), password).expect("a password file");
        etcd.control(&["role", "add", "larder"]);
        let grant = ["role", "grant-permission", "larder", "--prefix=true"];
        etcd.control(&[&grant[..], &["readwrite", "/larder/"]].concat());
        etcd.control(&["user", "add", &format!("{user}:{password}")]);
        etcd.control(&["user", "grant-role", user, "larder"]);
        etcd.control(&["user", "add", ADMIN_LOGIN]);
        etcd.control(&["auth", "enable"]);
        etcd.login = true;
        etcd
    }

    /// Options of larderd for this cluster.
    pub(crate) fn flags(&self) -> Vec<String> {
        let urls: Vec<String> = self.members.iter().map(|m| self.url(m)).collect();
        let mut flags = vec![format!("--cluster-etcd={}", urls.join(","))];
        if let Some(authority) = &self.authority {
            let ca = authority.path("ca", "pem");
            flags.push(format!("--cluster-etcd-ca={}", ca.display()));
        }
        if self.login {
            let file = self.password_file();
            flags.push(format!("--cluster-etcd-user={}", LOGIN.0));
            flags.push(format!("--cluster-etcd-password-file={}", file.display()));
        }
        flags
    }

    pub(crate) fn password_file(&self) -> PathBuf {
        self.folder.path().join("password")
    }

    fn url(&self, member: &Member) -> String {
        let scheme = self.authority.as_ref().map_or("http", |_| "https");
        format!("{scheme}://{}:{}", self.ip, member.client_port)
    }

    fn peer_url(&self, member: &Member) -> String {
        format!("http://{}:{}", self.ip, member.peer_port)
    }

    /// Options that start a member and restore its data have in common.
    fn membership(&self, member: &Member) -> Vec<String> {
        let entry = |m: &Member| format!("{}={}", m.name, self.peer_url(m));
        let all: Vec<String> = self.members.iter().map(entry).collect();
        let data = self.folder.path().join(&member.name);
        vec![
            format!("--name={}", member.name),
            format!("--data-dir={}", data.display()),
            format!("--initial-advertise-peer-urls={}", self.peer_url(member)),
            format!("--initial-cluster={}", all.join(",")),
        ]
    }

    /// Starts the stopped members with their data, and waits until all are healthy.
    #[track_caller]
    pub(crate) fn resume(&mut self) {
        for index in 0..self.members.len() {
            if self.members[index].child.is_none() {
                self.members[index].child = Some(self.spawn(&self.members[index]));
            }
        }
        self.await_health();
    }

    #[track_caller]
    pub(crate) fn await_health(&self) {
        let running = || self.members.iter().filter(|m| m.child.is_some());
        let is_ready = wait_until(|| running().all(|member| self.is_healthy(member)));
        assert!(is_ready, "etcd does not answer: {}", self.logs());
    }

    fn spawn(&self, member: &Member) -> Running {
        let (url, peer_url) = (self.url(member), self.peer_url(member));
        let health = format!("http://{}:{}", self.ip, member.health_port);
        let log = std::fs::File::create(self.log_file(member)).expect("a log file");
        let mut command = Command::new(in_path("etcd"));
        command.args(["--logger=zap", "--log-level=warn"]);
        command.args(self.membership(member));
        command.args(["--listen-client-urls", &url]);
        command.args(["--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", &peer_url]);
        command.args(["--listen-metrics-urls", &health]);
        if let Some(authority) = &self.authority {
            command
                .arg("--cert-file")
                .arg(authority.path("server", "pem"));
            command
                .arg("--key-file")
                .arg(authority.path("server", "key"));
        }
        command.stdin(Stdio::null()).stdout(Stdio::null());
        Running::start(command.stderr(log))
    }

    pub(crate) fn kill_member(&mut self, index: usize) {
        self.members[index].child = None;
    }

    pub(crate) fn kill(&mut self) {
        (0..self.members.len()).for_each(|index| self.kill_member(index));
    }

    #[track_caller]
    pub(crate) fn restart_empty(&mut self) {
        self.remove_data();
        self.resume();
    }

    fn remove_data(&mut self) {
        self.kill();
        for member in &self.members {
            let data = self.folder.path().join(&member.name);
            std::fs::remove_dir_all(data).expect("the data of etcd");
        }
    }

    #[track_caller]
    pub(crate) fn save(&self) {
        self.control(&["snapshot", "save", &self.snapshot()]);
    }

    /// Restarts all members with the data of the snapshot.
    #[track_caller]
    pub(crate) fn restore(&mut self) {
        self.remove_data();
        for member in &self.members {
            let membership = self.membership(member);
            let mut words = vec!["snapshot", "restore"];
            let snapshot = self.snapshot();
            words.push(&snapshot);
            words.extend(membership.iter().map(String::as_str));
            self.control(&words);
        }
        self.resume();
    }

    fn snapshot(&self) -> String {
        let path = self.folder.path().join("snapshot");
        path.to_string_lossy().into_owned()
    }

    /// The port of the first member.
    pub(crate) fn client_port(&self) -> u16 {
        self.members[0].client_port
    }

    /// Has the effect of an expiry, without the wait.
    #[track_caller]
    pub(crate) fn revoke_leases(&self) {
        for lease in self.control(&["lease", "list"]).lines().skip(1) {
            self.control(&["lease", "revoke", lease]);
        }
    }

    /// Runs etcdctl, and returns its output.
    #[track_caller]
    pub(crate) fn control(&self, words: &[&str]) -> String {
        let mut command = Command::new(in_path("etcdctl"));
        command.env("ETCDCTL_API", "3");
        command.env("ETCDCTL_ENDPOINTS", self.url(&self.members[0]));
        if let Some(authority) = &self.authority {
            command.env("ETCDCTL_CACERT", authority.path("ca", "pem"));
        }
        if self.login {
            command.env("ETCDCTL_USER", ADMIN_LOGIN);
        }
        let output = command.args(words).output().expect("etcdctl to start");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{words:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        for child in self.members.iter().filter_map(|m| m.child.as_ref()) {
            child.signal(signal);
        }
    }

    fn is_healthy(&self, member: &Member) -> bool {
        let address = SocketAddr::from((self.ip, member.health_port));
        if TcpStream::connect(address).is_err() {
            return false;
        }
        let mut client = Client::tcp(address);
        client.send("GET /health HTTP/1.0\r\n\r\n");
        String::from_utf8_lossy(&client.rest()).contains("\"health\":\"true\"")
    }

    fn log_file(&self, member: &Member) -> PathBuf {
        self.folder.path().join(format!("{}.log", member.name))
    }

    fn logs(&self) -> String {
        let log = |m| std::fs::read_to_string(self.log_file(m)).unwrap_or_default();
        self.members.iter().map(log).collect()
    }
}
