//! The servers of a cluster, and a thread for each that reads its list.
//!
//! **Invariant:** the version of a node never decreases, and a version belongs to one list only. The test
//! fails at its end if this was violated.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::fresh_address;
use crate::support::process::wait_until;
use crate::support::scale::scaled;
use crate::support::server::{free_port, run};
use crate::support::{Client, Etcd, Server};

const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum time until all nodes serve the same list. Checked with default settings only.
const AGREEMENT_MAX: Duration = Duration::from_secs(3);

/// Soak tests run with the default intervals of larderd, and check [`AGREEMENT_MAX`].
pub(super) fn has_default_times() -> bool {
    scaled(false, true, true)
}

/// An etcd cluster and the hosts of a larderd cluster.
pub(super) struct Fleet {
    pub(super) hosts: Vec<Host>,
    pub(super) etcd: Etcd,
    folder: tempfile::TempDir,
    history: Arc<Mutex<History>>,
}

pub(super) struct Host {
    name: String,
    pub(super) ip: Ipv4Addr,
    port: u16,
    daemon: Option<Daemon>,
}

/// A server whose list is checked until this is dropped.
struct Daemon {
    server: Server,
    watched: Arc<AtomicBool>,
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.watched.store(false, Ordering::Relaxed);
    }
}

impl Host {
    pub(super) fn address(&self) -> SocketAddr {
        (self.ip, self.port).into()
    }

    #[track_caller]
    pub(super) fn server(&mut self) -> &mut Server {
        &mut self.daemon.as_mut().expect("a daemon").server
    }

    /// Ends the daemon by SIGKILL, if it still runs.
    pub(super) fn kill(&mut self) {
        self.daemon = None;
    }

    pub(super) fn log(&self) -> String {
        let daemon = self.daemon.as_ref();
        daemon.map(|d| d.server.log()).unwrap_or_default()
    }
}

impl Fleet {
    /// Creates the hosts without starting their servers.
    pub(super) fn new(etcd: Etcd, count: usize) -> Self {
        let host = |number| Host {
            name: format!("cache-{number:02}.example"),
            ip: fresh_address(),
            port: free_port(),
            daemon: None,
        };
        Self {
            hosts: (1..=count).map(host).collect(),
            etcd,
            folder: tempfile::tempdir().expect("a folder"),
            history: Arc::default(),
        }
    }

    /// Starts three etcd members and `count` servers, and waits until all servers are listed.
    #[track_caller]
    pub(super) fn running(count: usize) -> Self {
        let mut fleet = Self::new(Etcd::start(fresh_address(), 3), count);
        (0..count).for_each(|index| fleet.start(index, &[]));
        fleet.await_list(&(0..count).collect::<Vec<_>>());
        fleet
    }

    /// Starts the server of a host, with its state file. Returns before the server has a list.
    #[track_caller]
    pub(super) fn start(&mut self, index: usize, flags: &[&str]) {
        let state = self.state_file(index);
        self.start_without_state(index, &[&[&*state], flags].concat());
    }

    /// Like [`Self::start`], for a server that remembers no list.
    #[track_caller]
    pub(super) fn start_without_state(&mut self, index: usize, flags: &[&str]) {
        let host = &mut self.hosts[index];
        let mut all = vec![
            format!("-l{}", host.ip),
            format!("-p{}", host.port),
            format!("--advertise={}", host.name),
        ];
        all.extend(["-U0", "-m8", "-t1", "-v"].map(str::to_owned));
        all.extend(self.etcd.flags());
        if !has_default_times() {
            all.push("--cluster-etcd-interval=100".to_owned());
        }
        all.extend(flags.iter().map(ToString::to_string));
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        let daemon = Daemon {
            server: Server::start_unready(&all),
            watched: Arc::new(AtomicBool::new(true)),
        };
        let (address, history) = (host.address(), Arc::clone(&self.history));
        let watched = Arc::clone(&daemon.watched);
        std::thread::spawn(move || watch(index, address, &history, &watched));
        host.daemon = Some(daemon);
    }

    /// Starts a server that is no host of the fleet and must fail. Returns its errors.
    #[track_caller]
    pub(super) fn refused_start(&self, flags: &[&str]) -> String {
        let etcd = self.etcd.flags();
        let mut all = vec!["-uroot", "-p-1"];
        all.extend(etcd.iter().map(String::as_str).chain(flags.iter().copied()));
        let refused = run(&all, &[]);
        assert_eq!(refused.code, Some(1));
        refused.stderr
    }

    /// A file of a host. It outlives the server.
    pub(super) fn file(&self, index: usize, ending: &str) -> PathBuf {
        let name = format!("{}.{ending}", self.hosts[index].name);
        self.folder.path().join(name)
    }

    pub(super) fn state_file(&self, index: usize) -> String {
        format!("--cluster-state={}", self.file(index, "state").display())
    }

    #[track_caller]
    pub(super) fn connect(&self, index: usize) -> Client {
        Client::tcp(self.hosts[index].address())
    }

    #[track_caller]
    pub(super) fn list(&self, index: usize) -> (u32, String) {
        let asked = Instant::now();
        let (version, nodes) = read_list(&mut self.connect(index)).expect("a list");
        self.history.lock().note(index, version, &nodes, asked);
        (version, nodes)
    }

    /// A `config set cluster` request for these hosts and this version.
    pub(super) fn replacement(&self, version: u32, indices: &[usize]) -> String {
        let body = format!("{version}\n{}\n", self.nodes(indices));
        format!("config set cluster 0 {}\r\n{body}\r\n", body.len())
    }

    pub(super) fn nodes(&self, indices: &[usize]) -> String {
        let node = |&index: &usize| {
            let Host { name, ip, port, .. } = &self.hosts[index];
            format!("{name}|{ip}|{port}")
        };
        indices.iter().map(node).collect::<Vec<_>>().join(" ")
    }

    /// Waits until all running servers serve these hosts under one version.
    #[track_caller]
    pub(super) fn await_list(&self, indices: &[usize]) -> u32 {
        let nodes = self.nodes(indices);
        let hosts = self.hosts.iter().enumerate();
        let running: Vec<usize> = hosts
            .filter_map(|(index, host)| host.daemon.as_ref().map(|_| index))
            .collect();
        let start = Instant::now();
        let mut version = None;
        let is_agreed = wait_until(|| {
            version = self.history.lock().agreed(&running, start, &nodes);
            version.is_some()
        });
        let time = start.elapsed();
        let is_late = has_default_times() && time > AGREEMENT_MAX;
        let report = || format!("{:#?}\n{}", self.history.lock(), self.logs());
        assert!(
            is_agreed && !is_late,
            "{nodes} after {time:?}: {}",
            report()
        );
        version.expect("a version")
    }

    #[track_caller]
    pub(super) fn await_log(&self, index: usize, words: &str) {
        let is_logged = wait_until(|| self.hosts[index].log().contains(words));
        assert!(is_logged, "{words}: {}", self.hosts[index].log());
    }

    pub(super) fn logs(&self) -> String {
        let logs = self.hosts.iter().map(Host::log);
        logs.collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        let history = self.history.lock();
        if !std::thread::panicking() && !history.faults.is_empty() {
            panic!("{:#?}\n{}", history, self.logs());
        }
    }
}

/// The last list of a host.
#[derive(Debug)]
struct Served {
    version: u32,
    asked: Instant,
    answered: Instant,
}

/// All lists that were served.
#[derive(Debug, Default)]
struct History {
    /// Nodes by version.
    lists: BTreeMap<u32, String>,
    served: BTreeMap<usize, Served>,
    faults: Vec<String>,
}

impl History {
    fn note(&mut self, index: usize, version: u32, nodes: &str, asked: Instant) {
        let known = self
            .lists
            .entry(version)
            .or_insert_with(|| nodes.to_owned());
        if known != nodes {
            let fault = format!("version {version} of host {index} is {nodes}, not {known}");
            self.faults.push(fault);
        }
        let last = self.served.get(&index);
        if last.is_some_and(|last| asked < last.answered) {
            // Two reads overlapped, so their order is unknown.
            return;
        }
        if let Some(last) = last.filter(|last| version < last.version) {
            let fault = format!("host {index} went from {} to {version}", last.version);
            self.faults.push(fault);
        }
        let answered = Instant::now();
        let served = Served {
            version,
            asked,
            answered,
        };
        self.served.insert(index, served);
    }

    /// The version, if all these hosts have served these nodes since `start`.
    fn agreed(&self, indices: &[usize], start: Instant, nodes: &str) -> Option<u32> {
        let version = self.served.get(indices.first()?)?.version;
        let served = indices.iter().all(|index| {
            let last = self.served.get(index);
            last.is_some_and(|last| last.version == version && last.asked >= start)
        });
        let is_wanted = self.lists.get(&version).is_some_and(|list| list == nodes);
        (served && is_wanted).then_some(version)
    }
}

/// Reads the list of a server periodically. The server may stop or hang.
fn watch(index: usize, address: SocketAddr, history: &Mutex<History>, watched: &AtomicBool) {
    let mut client = None;
    while watched.load(Ordering::Relaxed) {
        let asked = Instant::now();
        client = client.or_else(|| Client::try_tcp(address).ok());
        match client.as_mut().and_then(read_list) {
            Some((version, nodes)) => {
                let mut history = history.lock();
                if watched.load(Ordering::Relaxed) {
                    history.note(index, version, &nodes, asked);
                }
            }
            None => client = None,
        }
        std::thread::sleep(WATCH_INTERVAL);
    }
}

/// Version and nodes that a server serves. `None` if the connection was closed.
pub(super) fn read_list(client: &mut Client) -> Option<(u32, String)> {
    if !client.try_send("config get cluster\r\n") {
        return None;
    }
    let [head, version, nodes, _, end] = [(); 5].map(|()| client.line());
    let is_list = head.starts_with("CONFIG cluster 0 ") && end == "END";
    is_list.then(|| (version.parse().expect("a version"), nodes))
}
