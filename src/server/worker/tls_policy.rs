//! Moves connections to TLS, and closes those that a reload no longer admits.
//!
//! With `tls preferred`, a connection begins in a worker like any plain one. TLS starts with a byte that no request
//! starts with, so the first read decides. A handshake thread could not wait for that byte, because it closes silent
//! connections, and those of a pool are often silent for long.
//!
//! **Invariant:** a worker serves no connection that the policy does not admit. It checks each connection that it is
//! given, and all of them after a change, which covers one that was moving between threads at that moment.

use super::Worker;
use super::connection::{Connection, Scheduling};
use super::connection_table::ThreadKind;
use crate::config::tls::verify;
use crate::session::CloseReason;

impl Worker {
    /// Sends a plain connection that has executed nothing to its handshake thread, with the input that it holds.
    #[cold]
    pub(super) fn start_tls(&mut self, key: usize) {
        if let Err(reason) = self.inbox.disown(&self.connections[key].info) {
            return self.close(key, reason);
        }
        let mut connection = self.remove_connection(key);
        connection.session.close(&self.thread.context(self.now));
        // The session may have been admitted as an anonymous client.
        let table = &self.thread.connection_table;
        table.set_user(connection.descriptor(), None);
        let received = connection.inbound.leftover().to_vec();
        let Connection { stream, info, .. } = connection;
        if let Some(stream) = self.thread.begin_tls(stream, &info, received, self.now) {
            self.thread
                .server
                .assign(stream, info, ThreadKind::Handshake);
        }
    }

    #[cold]
    pub(super) fn enforce_tls_policy_for_all(&mut self) {
        let keys: Vec<usize> = self.connections.iter().map(|(key, _)| key).collect();
        for key in keys {
            self.enforce_tls_policy(key);
        }
    }

    pub(super) fn enforce_tls_policy(&mut self, key: usize) {
        let connection = &self.connections[key];
        let tls = self
            .thread
            .server
            .tls_of(&connection.info.accepted.listener);
        let Some(verify_mode) = tls.required() else {
            return;
        };
        let stream = &connection.stream;
        let is_admitted =
            stream.is_secured() && (verify_mode < verify::REQUIRE || stream.has_certificate());
        if is_admitted || connection.registration.scheduling == Scheduling::Closing {
            return;
        }
        if stream.is_secured() || connection.was_used() {
            self.close(key, CloseReason::Killed);
        } else {
            // Its handshake may be on the way.
            self.start_tls(key);
        }
    }
}
