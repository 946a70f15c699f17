//! A [`Cluster`] whose nodes replicate, and have their node list in a state file.

use larder::cluster::NodeList;
use larder::cluster::placement::{Client as HashingScheme, Placement};
use rustix::process::Signal;

use super::set;
use crate::admin::{admin_address, get};
use crate::support::cluster::link_states;
use crate::support::host::STATE;
use crate::support::process::wait_until;
use crate::support::proxy::Network;
use crate::support::{Cluster, Host, Server};

const FLAGS: [&str; 5] = [
    "--advertise=ENTRY",
    "-t1",
    "-v",
    "--admin=127.0.0.1:0",
    STATE,
];

const LIST_VERSION: u32 = 7;

impl Cluster {
    /// Starts the nodes, and waits until all links are current.
    #[track_caller]
    pub(super) fn replicated(count: usize, flags: &[&str]) -> Self {
        Self::prepare(count, flags).start_together()
    }

    /// Like [`Self::replicated`], but the nodes reach each other through proxies. Clients connect directly.
    #[track_caller]
    pub(super) fn replicated_over(network: Network, count: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::prepare(count, flags);
        (0..count).for_each(|index| cluster[index].put_behind(network));
        cluster.start_together()
    }

    /// Writes the state files, without starting a node.
    pub(super) fn prepare(count: usize, flags: &[&str]) -> Self {
        Self::new(count, &[&FLAGS, flags].concat()).with_saved_list(LIST_VERSION)
    }

    #[track_caller]
    fn start_together(mut self) -> Self {
        self.hosts.iter_mut().for_each(|it| it.start_unready(&[]));
        self.await_current();
        self
    }

    /// Starts a host with the flags of the others. It is neither on their list nor part of this cluster.
    #[track_caller]
    pub(super) fn start_unlisted(&self) -> Host {
        let mut host = Host::new(&[]);
        host.flags.clone_from(&self[0].flags);
        host.start_unready(&[]);
        host
    }

    /// Starts a stopped node, and waits for `/readyz`.
    #[track_caller]
    pub(super) fn resume_until_ready(&mut self, index: usize) {
        self[index].start_unready(&[]);
        self.await_ready(index);
    }

    /// Kills a node and starts it without its state file, as on a new host. Clients avoid it until [`Self::admit`].
    #[track_caller]
    pub(super) fn replace_host(&mut self, index: usize) {
        let host = &mut self[index];
        host.stop(Signal::KILL);
        std::fs::remove_file(host.file("state")).expect("a state file");
        host.start_unready(&[]);
        host.is_up = false;
    }

    /// Gives a new host the node list, and waits for `/readyz`.
    #[track_caller]
    pub(super) fn admit(&mut self, index: usize) {
        let all: Vec<_> = (0..self.hosts.len()).collect();
        let request = self.list_request(LIST_VERSION, &all);
        self[index].connect().ask(request, "STORED\r\n");
        assert!(wait_until(|| !link_states(&self[index]).is_empty()));
        self[index].is_up = true;
        self.await_ready(index);
    }

    /// Readiness does not wait for a peer that has not answered within a second, which can happen to a healthy peer on
    /// a busy machine. The node logs that, and only then does this function also wait for the links.
    #[track_caller]
    fn await_ready(&self, index: usize) {
        let server = &self[index];
        let is_ready = wait_until(|| readiness(server) == "ready");
        assert!(is_ready, "{:?}: {}", link_states(server), server.log());
        if has_timed_out(server) {
            self.await_current();
        }
    }

    pub(super) fn keys_of(&self, index: usize) -> Vec<String> {
        keys_in(&self.node_list(), index)
    }

    /// Stores 200 keys where gomemcache would. Returns those of the first node.
    pub(super) fn fill(&self, value: &str) -> Vec<String> {
        for (index, server) in self.hosts.iter().enumerate() {
            let mut client = server.connect();
            for key in self.keys_of(index) {
                set(&mut client, &key, value);
            }
        }
        self.keys_of(0)
    }
}

/// The keys among `s:0` to `s:199` that gomemcache stores on a node.
pub(super) fn keys_in(list: &NodeList, index: usize) -> Vec<String> {
    let placement = Placement::new(HashingScheme::Gomemcache, list.nodes(), &[]);
    let keys = (0..200).map(|number| format!("s:{number}"));
    keys.filter(|key| placement.owner(key.as_bytes()) == Some(index))
        .collect()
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
