//! Operator access: lets operators and replication peers in while the connection limit (`-c`) is reached.
//!
//! Every client above the limit is sent an error. A few of these connections are kept open briefly and accept only
//! operator commands, see `Session::serve_operators_only`. When too many of them are open, a new connection evicts one
//! that has sent no command. Clients that keep reconnecting therefore cannot lock operators out.
//!
//! A connection that sends `replicate` is a peer's link. Links are counted separately and have no timeout. Any client
//! with the right to replicate can pose as one, but gains nothing, because it still cannot send ordinary requests.

use std::sync::Arc;
use std::time::Duration;

use crate::config::cluster::ClusterConfig;
use crate::protocol::request::CommandName;
use crate::server::control::RunningServer;
use crate::server::worker::connection_table::ConnectionInfo;

/// Number of clients above the connection limit that stay connected. Once there are this many, each new one evicts a
/// client that has sent no command.
const KEPT_COUNT: usize = 4;

/// Replaces [`KEPT_COUNT`] on a node that replicates. A peer is silent during its TLS handshake, and must outlast the
/// clients that connect in that time.
const REPLICATING_KEPT_COUNT: usize = 32;

/// Links above the connection limit. A pair needs one, and the others are for connections that its peer has abandoned.
const PAIR_LINK_COUNT: usize = 4;

/// Links above the connection limit for each rule of `--copies`, which needs one for every peer.
const LINK_COUNT_PER_RULE: usize = 64;

/// Time in which a client above the connection limit must send its first command, in seconds. The clock counts whole
/// seconds, so a client gets at least one second.
const FIRST_COMMAND_TIMEOUT_S: u32 = 2;

/// Idle timeout of an operator, in seconds. `larder top` sends a command every second.
const IDLE_TIMEOUT_S: u32 = 10;

/// Interval at which the timeouts are checked.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct OperatorAccess {
    /// Oldest first.
    clients: Vec<Arc<ConnectionInfo>>,
    kept_count: usize,
    /// Oldest first.
    links: Vec<Arc<ConnectionInfo>>,
    link_count_max: usize,
}

impl OperatorAccess {
    pub(crate) fn new(cluster: &ClusterConfig) -> Self {
        Self {
            clients: Vec::new(),
            kept_count: match cluster.replicates() {
                true => REPLICATING_KEPT_COUNT,
                false => KEPT_COUNT,
            },
            links: Vec::new(),
            link_count_max: match cluster.pair {
                Some(_) => PAIR_LINK_COUNT,
                None => cluster.copies.len() * LINK_COUNT_PER_RULE,
            },
        }
    }

    /// The file descriptors that replication adds to those of the operators.
    pub(crate) const fn replication_descriptors(&self) -> u64 {
        (2 * (self.kept_count - KEPT_COUNT) + self.link_count_max) as u64
    }

    /// Evicts a client that has sent no command, if `kept_count` is reached.
    pub(crate) fn make_room(&mut self, server: &RunningServer) {
        self.update(server);
        if self.clients.len() >= self.kept_count {
            let mut silent = self.clients.iter().filter(|client| is_silent(client));
            if let Some(client) = silent.find(|client| !client.close_requested()) {
                server.close_client(client);
            }
        }
    }

    /// Whether one more client above the connection limit can stay connected. The hard limit includes evicted clients
    /// that are not closed yet.
    pub(crate) fn has_room(&self) -> bool {
        self.clients.len() < 2 * self.kept_count
    }

    pub(crate) fn has_clients(&self) -> bool {
        !self.clients.is_empty()
    }

    pub(crate) fn add(&mut self, client: Arc<ConnectionInfo>) {
        self.clients.push(client);
    }

    /// Closes clients that have timed out.
    pub(crate) fn close_idle(&mut self, server: &RunningServer, now_s: u32) {
        self.update(server);
        for client in &self.clients {
            let (since_s, timeout_s) = if is_silent(client) {
                (client.accepted.now_s, FIRST_COMMAND_TIMEOUT_S)
            } else {
                (client.active_s(), IDLE_TIMEOUT_S)
            };
            if now_s.saturating_sub(since_s) >= timeout_s && !client.close_requested() {
                server.close_client(client);
            }
        }
    }

    /// Forgets closed connections, and moves new links out of the operators' reserve.
    fn update(&mut self, server: &RunningServer) {
        self.clients.retain(is_open);
        self.links.retain(is_open);
        let is_link = |client: &mut Arc<ConnectionInfo>| {
            client.last_command() == CommandName::Replicate && !client.close_requested()
        };
        self.links.extend(self.clients.extract_if(.., is_link));
        while self.links.len() > self.link_count_max {
            // A working link sends a request ten times a second. Among equally active links, the newest has to go.
            let oldest_input = |index: &usize| self.links[*index].active_s();
            let index = (0..self.links.len()).rev().min_by_key(oldest_input);
            let link = self.links.remove(index.expect("there are links"));
            server.close_client(&link);
            // The connection counts against the hard limit until it is closed.
            self.clients.push(link);
        }
    }
}

/// A closed connection is recognized by its list holding the last `Arc`.
fn is_open(client: &Arc<ConnectionInfo>) -> bool {
    Arc::strong_count(client) > 1
}

/// The client has sent no command.
fn is_silent(client: &ConnectionInfo) -> bool {
    client.requests.get() == 0
}
