//! Ends the connections at a shutdown: each is kept for the next process, reset or closed.
//!
//! A client does not notice that an idle connection was closed until it reads from it. Its next write with `noreply`
//! would succeed and be lost, and if the items are saved, a deleted one would return. After a reset, that write fails.
//!
//! `accept/kept_connections.rs` is the side of the next process.

use super::Worker;
use super::connection::Connection;
use crate::net::kept_connections::KeptConnection;
use crate::session::{CloseReason, CommandName};

impl Worker {
    #[cold]
    pub(super) fn shut_down_if(&mut self, is_due: impl Fn(&Connection) -> bool) {
        for key in self.keys_where(is_due) {
            if !self.try_keep(key) && self.needs_reset(key) {
                self.connections[key].stream.end_with_reset_if_sent();
            }
            self.close(key, CloseReason::Shutdown);
        }
    }

    /// Sets the socket aside for the next process, after which closing the connection does not affect its client.
    fn try_keep(&mut self, key: usize) -> bool {
        let Some(kept) = &self.thread.server.kept_connections else {
            return false;
        };
        let connection = &mut self.connections[key];
        // The poll would go on reporting a socket that is still open, also after its descriptor is closed.
        if !connection.can_be_kept() || self.inbox.disown(&connection.info).is_err() {
            return false;
        }
        // In case no process takes it: after a stop, a failed start or a downgrade.
        connection.stream.end_with_reset_if_sent();
        let Ok(socket) = connection.stream.detach() else {
            return false;
        };
        let listener = connection.info.accepted.listener.id;
        kept.lock().push(KeptConnection { socket, listener });
        true
    }

    /// Watchers and replication links read all the time, so they notice an orderly close.
    fn needs_reset(&self, key: usize) -> bool {
        let config = self.thread.shared.settings.at_startup();
        let saves_items = config.has_memory_file() || config.snapshot_file.is_some();
        let connection = &self.connections[key];
        saves_items
            && !connection.is_watching()
            && connection.session.last_command() != CommandName::Replicate
    }
}
