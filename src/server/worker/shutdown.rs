//! Ends the connections at a shutdown: each is kept for the next process, or closed.
//!
//! A client does not notice that an idle connection was closed until it reads from it. Its next write with `noreply`
//! would succeed and be lost, and if the items are saved, a deleted one would return.
//!
//! `accept/kept_connections.rs` is the side of the next process.

use super::Worker;
use super::connection::Connection;
use crate::net::kept_connections::KeptConnection;
use crate::session::CloseReason;

impl Worker {
    #[cold]
    pub(super) fn shut_down_if(&mut self, is_due: impl Fn(&Connection) -> bool) {
        for key in self.keys_where(is_due) {
            self.keep_if_possible(key);
            self.close(key, CloseReason::Shutdown);
        }
    }

    /// Sets the socket aside for the next process, after which closing the connection does not affect its client.
    fn keep_if_possible(&mut self, key: usize) {
        let Some(kept) = &self.thread.server.kept_connections else {
            return;
        };
        let connection = &mut self.connections[key];
        // The poll would go on reporting a socket that is still open, also after its descriptor is closed.
        if !connection.can_be_kept() || self.inbox.disown(&connection.info).is_err() {
            return;
        }
        let Ok(socket) = connection.stream.detach() else {
            return;
        };
        let listener = connection.info.accepted.listener.id;
        kept.lock().push(KeptConnection { socket, listener });
    }
}
