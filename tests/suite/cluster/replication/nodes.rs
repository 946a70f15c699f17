//! A cluster of daemons that keep their ports and their node list across restarts.

use larder::cluster::nodes_file::encode_state;
use larder::cluster::placement::{Client as HashingScheme, Placement};
use larder::cluster::{Node, NodeList};
use rustix::process::Signal;

use super::proxy::{Network, Proxy};
use super::set;
use crate::admin::{admin_address, get};
use crate::support::Server;
use crate::support::process::wait_until;
use crate::support::server::free_port;

pub(super) struct Cluster {
    /// In the order of the node list.
    pub(super) servers: Vec<Server>,
    /// Used for every start. `FILES` in a flag is replaced by a path prefix for the files of that node.
    pub(super) flags: Vec<String>,
    pub(super) environment: Vec<(&'static str, String)>,
    pub(super) list: NodeList,
    /// The nodes that have been stopped, and not started again.
    pub(super) stopped: Vec<usize>,
    /// The port of each node for clients. Behind a proxy, it differs from the listed one.
    ports: Vec<u16>,
    _proxies: Vec<Proxy>,
    directory: tempfile::TempDir,
}

impl Cluster {
    /// Starts the nodes, and waits until all links are current.
    #[track_caller]
    pub(super) fn start(count: usize, flags: &[&str]) -> Self {
        Self::prepare(count, flags, None).start_all()
    }

    /// Like [`Self::start`], but the nodes reach each other through proxies. Clients connect directly.
    #[track_caller]
    pub(super) fn start_over(network: Network, count: usize, flags: &[&str]) -> Self {
        Self::prepare(count, flags, Some(network)).start_all()
    }

    /// Chooses the ports and writes the state files, without starting a node.
    pub(super) fn prepare(count: usize, flags: &[&str], network: Option<Network>) -> Self {
        let list = NodeList::new(7, (0..count).map(|_| node_at(free_port())).collect());
        let list = list.expect("a list");
        let mut ports: Vec<u16> = list.nodes().iter().map(Node::port).collect();
        let mut proxies = Vec::new();
        if let Some(network) = network {
            for port in &mut ports {
                let listed = std::mem::replace(port, free_port());
                proxies.push(Proxy::start(listed, *port, network));
            }
        }
        let cluster = Self {
            servers: Vec::new(),
            flags: flags.iter().map(ToString::to_string).collect(),
            environment: Vec::new(),
            list,
            stopped: Vec::new(),
            ports,
            _proxies: proxies,
            directory: tempfile::tempdir().expect("a directory"),
        };
        for index in 0..count {
            let state = encode_state(&cluster.list, "");
            std::fs::write(cluster.state_file(index), state).expect("a state file");
        }
        cluster
    }

    #[track_caller]
    fn start_all(mut self) -> Self {
        self.servers = (0..self.ports.len()).map(|it| self.launch(it)).collect();
        self.await_current();
        self
    }

    fn files(&self, port: u16) -> String {
        format!("{}/{port}", self.directory.path().display())
    }

    fn state_file(&self, index: usize) -> String {
        self.files(self.ports[index]) + ".state"
    }

    /// Starts a listed node, without adding it to `servers`.
    #[track_caller]
    pub(super) fn launch(&self, index: usize) -> Server {
        self.launch_as(&self.list.nodes()[index], self.ports[index])
    }

    /// Starts a node that is not on the list.
    #[track_caller]
    pub(super) fn launch_unlisted(&self) -> Server {
        let port = free_port();
        self.launch_as(&node_at(port), port)
    }

    #[track_caller]
    fn launch_as(&self, node: &Node, port: u16) -> Server {
        let own = [
            "-l127.0.0.1",
            &format!("-p{port}"),
            &format!("--advertise={node}"),
            "-t1",
            "-v",
            "--admin=127.0.0.1:0",
            "--cluster-state=FILES.state",
        ];
        let files = self.files(port);
        let flags = own.into_iter().chain(self.flags.iter().map(String::as_str));
        let flags: Vec<_> = flags.map(|flag| flag.replace("FILES", &files)).collect();
        let flags: Vec<_> = flags.iter().map(String::as_str).collect();
        let environment = self.environment.iter();
        let environment: Vec<_> = environment.map(|(name, value)| (*name, &**value)).collect();
        Server::start_unready_with(&flags, &environment)
    }

    #[track_caller]
    pub(super) fn stop(&mut self, index: usize, signal: Signal) {
        self.servers[index].signal(signal);
        self.servers[index].await_exit();
        self.stopped.push(index);
    }

    /// Starts a stopped node. Returns when its port is open, which is before it is ready.
    #[track_caller]
    pub(super) fn resume(&mut self, index: usize) {
        self.servers[index] = self.launch(index);
        self.stopped.retain(|stopped| *stopped != index);
    }

    /// Starts a stopped node, and waits for `/readyz`.
    #[track_caller]
    pub(super) fn resume_until_ready(&mut self, index: usize) {
        self.resume(index);
        self.await_ready(index);
    }

    /// Kills a node and starts it without its state file, as on a new host. Returns before it has a node list.
    #[track_caller]
    pub(super) fn replace_host(&mut self, index: usize) {
        self.stop(index, Signal::KILL);
        std::fs::remove_file(self.state_file(index)).expect("a state file");
        self.servers[index] = self.launch(index);
    }

    /// Gives a new host the node list, and waits for `/readyz`.
    #[track_caller]
    pub(super) fn admit(&mut self, index: usize) {
        let list = String::from_utf8(self.list.encode().to_vec()).expect("text");
        let request = format!("config set cluster 0 {}\r\n{list}\r\n", list.len());
        self.servers[index].connect().ask(request, "STORED\r\n");
        assert!(wait_until(|| !link_states(&self.servers[index]).is_empty()));
        self.stopped.retain(|stopped| *stopped != index);
        self.await_ready(index);
    }

    /// Readiness does not wait for a peer that has not answered within a second, which can happen to a healthy peer on
    /// a busy machine. The node logs that, and only then does this function also wait for the links.
    #[track_caller]
    fn await_ready(&self, index: usize) {
        let server = &self.servers[index];
        let is_ready = wait_until(|| readiness(server) == "ready");
        assert!(is_ready, "{:?}: {}", link_states(server), server.log());
        if has_timed_out(server) {
            self.await_current();
        }
    }

    /// Waits until all links are current, and no change is waiting.
    #[track_caller]
    pub(super) fn await_current(&self) {
        let count = self.servers.len() * (self.servers.len() - 1);
        let mut seen = Vec::new();
        let is_current = wait_until(|| {
            seen = self.servers.iter().flat_map(link_states).collect();
            let is_idle = |(state, waiting): &(String, u64)| state == "current" && *waiting == 0;
            seen.len() == count && seen.iter().all(is_idle)
        });
        assert!(is_current, "{seen:?}: {}", self.logs());
    }

    pub(super) fn logs(&self) -> String {
        let logs: Vec<_> = self.servers.iter().map(Server::log).collect();
        logs.join("\n")
    }

    /// The keys among `s:0` to `s:199` that gomemcache stores on a node.
    pub(super) fn keys_of(&self, index: usize) -> Vec<String> {
        let placement = Placement::new(HashingScheme::Gomemcache, self.list.nodes(), &[]);
        let keys = (0..200).map(|number| format!("s:{number}"));
        keys.filter(|key| placement.owner(key.as_bytes()) == Some(index))
            .collect()
    }

    /// Stores 200 keys where gomemcache would. Returns those of the first node.
    pub(super) fn fill(&self, value: &str) -> Vec<String> {
        for (index, server) in self.servers.iter().enumerate() {
            let mut client = server.connect();
            for key in self.keys_of(index) {
                set(&mut client, &key, value);
            }
        }
        self.keys_of(0)
    }
}

fn node_at(port: u16) -> Node {
    let text = format!("127.0.0.1|127.0.0.1|{port}");
    text.parse().expect("a node")
}

/// The phase that `/readyz` reports.
pub(super) fn readiness(server: &Server) -> String {
    let response = get(admin_address(server), "/readyz");
    assert_eq!(response.status == 200, response.body == "ready\n");
    response.body.trim_end().to_owned()
}

/// Whether the node has ever found a peer unreachable because of a timeout.
pub(super) fn has_timed_out(server: &Server) -> bool {
    let log = server.log();
    log.contains("no answer in time") || log.contains("timed out")
}

/// The state of replication with each peer, and the number of waiting changes.
pub(super) fn link_states(server: &Server) -> Vec<(String, u64)> {
    let stats = server.connect().list("stats cluster");
    let values = |field: &'static str| {
        let lines = stats.iter();
        lines.filter_map(move |line| Some(line.split_once(field)?.1))
    };
    let waiting = values(":copies_waiting ").map(|count| count.parse().expect("a number"));
    values(":copies ").map(str::to_owned).zip(waiting).collect()
}
