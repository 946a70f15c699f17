//! Operator access: lets operators in while the connection limit (`-c`) is reached.
//!
//! Every client above the limit is sent an error. A few of these connections are kept open briefly and accept only
//! operator commands, see `Session::serve_operators_only`. When too many of them are open, a new connection evicts one
//! that has sent no command. Clients that keep reconnecting therefore cannot lock operators out.

use std::sync::Arc;
use std::time::Duration;

use crate::server::control::RunningServer;
use crate::server::worker::connection_table::ConnectionInfo;

/// Number of clients above the connection limit that stay connected. Once there are this many, each new one evicts a
/// client that has sent no command.
const KEPT_COUNT: usize = 4;

/// Hard limit on the clients above the connection limit, including evicted ones that are not closed yet.
const KEPT_COUNT_MAX: usize = 2 * KEPT_COUNT;

/// Time in which a client above the connection limit must send its first command, in seconds. The clock counts whole
/// seconds, so a client gets at least one second.
const FIRST_COMMAND_TIMEOUT_S: u32 = 2;

/// Idle timeout of an operator, in seconds. `larder top` sends a command every second.
const IDLE_TIMEOUT_S: u32 = 10;

/// Interval at which the timeouts are checked.
pub(in crate::server) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(in crate::server) struct OperatorAccess {
    /// Oldest first.
    clients: Vec<Arc<ConnectionInfo>>,
}

impl OperatorAccess {
    /// Evicts a client that has sent no command, if `KEPT_COUNT` is reached.
    pub(in crate::server) fn make_room(&self, server: &RunningServer) {
        if self.clients.len() >= KEPT_COUNT {
            let mut silent = self.clients.iter().filter(|client| is_silent(client));
            if let Some(client) = silent.find(|client| !client.close_requested()) {
                server.close_client(client);
            }
        }
    }

    /// Whether one more client above the connection limit can stay connected.
    pub(in crate::server) fn has_room(&self) -> bool {
        self.clients.len() < KEPT_COUNT_MAX
    }

    pub(in crate::server) fn has_clients(&self) -> bool {
        !self.clients.is_empty()
    }

    pub(in crate::server) fn add(&mut self, client: Arc<ConnectionInfo>) {
        self.clients.push(client);
    }

    /// Closes clients that have timed out.
    pub(in crate::server) fn close_idle(&mut self, server: &RunningServer, now_s: u32) {
        // Forget closed connections, which are recognized by this list holding their last `Arc`.
        self.clients.retain(|client| Arc::strong_count(client) > 1);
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
}

/// The client has sent no command.
fn is_silent(client: &ConnectionInfo) -> bool {
    client.requests.get() == 0
}
