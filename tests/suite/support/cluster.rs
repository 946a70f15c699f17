//! Several [`Host`]s with one node list. `cluster[index]` is a host, and through it a server.
//!
//! A test creates the hosts, chooses the source of their list, and starts them:
//!
//! ```ignore
//! let cluster = Cluster::new(3, &[STATE]).with_file(&[0, 1]).start();
//! let cluster = Cluster::new(3, &[STATE]).with_etcd(Etcd::start(fresh_address(), 1)).start();
//! let cluster = Cluster::new(3, &[STATE]).start();
//! cluster.join(&[1, 2]);
//! ```
//!
//! `cluster/replication/nodes.rs` adds what tests of `--copies` need. The nodes of `--pair` are a `Pair`.

use std::ops::{Index, IndexMut};
use std::time::{Duration, Instant};

use larder::cluster::NodeList;
use larder::cluster::nodes_file::encode_state;
use rustix::process::Signal;

use super::cli::larder_ok;
use super::host::fresh_address;
use super::list_history::ListHistory;
use super::process::wait_until;
use super::scale::scaled;
use super::{Etcd, Host, Server};

/// Maximum time until all nodes on etcd serve the same list. Checked with default settings only.
const AGREEMENT_MAX: Duration = Duration::from_secs(3);

/// Soak tests run with the default intervals of larderd, and check [`AGREEMENT_MAX`].
pub(crate) fn has_default_times() -> bool {
    scaled(false, true, true)
}

pub(crate) struct Cluster {
    pub(crate) hosts: Vec<Host>,
    etcd: Option<Etcd>,
    history: ListHistory,
}

impl Cluster {
    /// Creates hosts on 127.0.0.1 in the order of a node list, without starting their servers.
    pub(crate) fn new(count: usize, flags: &[&str]) -> Self {
        let mut hosts: Vec<_> = (0..count).map(|_| Host::new(flags)).collect();
        hosts.sort_by_key(|host| host.port);
        Self {
            hosts,
            etcd: None,
            history: ListHistory::default(),
        }
    }

    /// Gives each host a loopback address of its own, which is also its name.
    pub(crate) fn with_own_addresses(mut self) -> Self {
        for host in &mut self.hosts {
            host.ip = fresh_address();
            host.name = host.ip.to_string();
        }
        self
    }

    /// Each host follows its file `nodes`, which lists these hosts as version 1.
    pub(crate) fn with_file(mut self, indices: &[usize]) -> Self {
        self.declare(&self.file_text(1, indices));
        self.add_flags(&["--cluster-file=FILES.nodes"]);
        self
    }

    /// Each host registers in etcd when it starts. All lists that they serve are checked by a [`ListHistory`].
    pub(crate) fn with_etcd(mut self, etcd: Etcd) -> Self {
        for host in &mut self.hosts {
            host.flags.extend(etcd.flags());
            host.history = Some(self.history.clone());
        }
        self.etcd = Some(etcd);
        self
    }

    /// Each host has a [`STATE`](super::host::STATE) file that lists all hosts, as after a join.
    pub(crate) fn with_saved_list(self, version: u32) -> Self {
        let state = encode_state(&self.node_list().with_version(version), "");
        self.hosts.iter().for_each(|it| it.write("state", &state));
        self
    }

    /// Starts the hosts one after the other, and waits until each is ready.
    #[track_caller]
    pub(crate) fn start(mut self) -> Self {
        self.hosts.iter_mut().for_each(|host| host.start(&[]));
        self
    }

    /// Adds these hosts to the list of the first one, without migration.
    #[track_caller]
    pub(crate) fn join(&self, indices: &[usize]) {
        let nodes = self.nodes(indices);
        let mut words = vec!["cluster", "join", "--no-move"];
        words.extend(nodes.split(' '));
        larder_ok(&self[0].address().to_string(), &words);
    }

    /// Replaces the file `nodes` of each host, and makes the running servers read it.
    pub(crate) fn declare(&self, text: &str) {
        self.hosts.iter().for_each(|it| it.write("nodes", text));
        let running = self.hosts.iter().filter(|host| host.is_up);
        running.for_each(|host| host.signal(Signal::HUP));
    }

    #[track_caller]
    pub(crate) const fn etcd(&mut self) -> &mut Etcd {
        self.etcd.as_mut().expect("a cluster on etcd")
    }

    /// Applies to the next start of each host.
    pub(crate) fn add_flags(&mut self, flags: &[&str]) {
        self.hosts.iter_mut().for_each(|it| it.add_flags(flags));
    }

    /// The servers of the hosts that have been started, including the stopped ones.
    pub(crate) fn servers(&self) -> Vec<&Server> {
        self.hosts.iter().filter_map(Host::server).collect()
    }

    pub(crate) fn logs(&self) -> String {
        let logs: Vec<_> = self.servers().into_iter().map(Server::log).collect();
        logs.join("\n")
    }

    /// A list of all hosts.
    pub(crate) fn node_list(&self) -> NodeList {
        list_of(self.hosts.iter())
    }

    /// These hosts as a server lists them.
    pub(crate) fn nodes(&self, indices: &[usize]) -> String {
        let list = list_of(indices.iter().map(|index| &self[*index]));
        let entries: Vec<_> = list.nodes().iter().map(ToString::to_string).collect();
        entries.join(" ")
    }

    /// The text of a `--cluster-file` with these hosts.
    pub(crate) fn file_text(&self, version: u32, indices: &[usize]) -> String {
        let lines = self.nodes(indices).replace(' ', "\n");
        format!("version {version}\n{lines}\n")
    }

    /// A `config set cluster` request for these hosts.
    pub(crate) fn list_request(&self, version: u32, indices: &[usize]) -> String {
        let body = format!("{version}\n{}\n", self.nodes(indices));
        format!("config set cluster 0 {}\r\n{body}\r\n", body.len())
    }

    /// Waits until these hosts, if they are up, serve a list of themselves under one version, and returns it. On etcd,
    /// the other running hosts must serve it too.
    #[track_caller]
    pub(crate) fn await_list(&self, indices: &[usize]) -> u32 {
        let nodes = self.nodes(indices);
        let follows = |index: &usize| self.etcd.is_some() || indices.contains(index);
        let hosts = (0..self.hosts.len()).filter(follows).map(|it| &self[it]);
        let hosts: Vec<_> = hosts.filter(|host| host.is_up).collect();
        let start = Instant::now();
        let mut lists = Vec::new();
        let mut version = 0;
        let is_agreed = wait_until(|| {
            lists = hosts.iter().map(|host| host.try_list()).collect();
            version = lists[0].as_ref().map_or(0, |(version, _)| *version);
            let wanted = Some((version, nodes.clone()));
            lists.iter().all(|list| *list == wanted)
        });
        let time = start.elapsed();
        let is_late = self.etcd.is_some() && has_default_times() && time > AGREEMENT_MAX;
        assert!(
            is_agreed && !is_late,
            "{nodes} after {time:?}: {lists:#?}\n{}",
            self.logs()
        );
        version
    }

    /// Waits until each node replicates to all others, and no change is waiting.
    #[track_caller]
    pub(crate) fn await_current(&self) {
        let count = self.hosts.len() * (self.hosts.len() - 1);
        let mut seen = Vec::new();
        let is_current = wait_until(|| {
            seen = self.servers().into_iter().flat_map(link_states).collect();
            let is_idle = |(state, waiting): &(String, u64)| state == "current" && *waiting == 0;
            seen.len() == count && seen.iter().all(is_idle)
        });
        assert!(is_current, "{seen:?}: {}", self.logs());
    }
}

impl Index<usize> for Cluster {
    type Output = Host;

    fn index(&self, index: usize) -> &Host {
        &self.hosts[index]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, index: usize) -> &mut Host {
        &mut self.hosts[index]
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(report) = self.history.violations()
            && !std::thread::panicking()
        {
            panic!("{report}\n{}", self.logs());
        }
    }
}

fn list_of<'h>(hosts: impl Iterator<Item = &'h Host>) -> NodeList {
    let nodes = hosts.map(|host| host.entry().parse().expect("a node"));
    NodeList::new(1, nodes.collect()).expect("a list")
}

/// The state of replication with each peer, and the number of waiting changes.
pub(crate) fn link_states(server: &Server) -> Vec<(String, u64)> {
    let stats = server.connect().list("stats cluster");
    let values = |field: &'static str| {
        let lines = stats.iter();
        lines.filter_map(move |line| Some(line.split_once(field)?.1))
    };
    let waiting = values(":copies_waiting ").map(|count| count.parse().expect("a number"));
    values(":copies ").map(str::to_owned).zip(waiting).collect()
}
