//! Accepts the connections that were queued during startup, and has them executed in the order of their arrival.
//!
//! A client that has timed out leaves its request in the accept queue, and retries on a new connection. If the workers
//! served those connections concurrently, an abandoned `set` could undo a later `delete`. So one worker executes them
//! (see `worker/startup_queue.rs`), and no other connection is accepted until it is done.

use super::Acceptor;
use super::listener::Listener;
use super::new_client::is_connection_error;
use crate::server::worker::balance::Assignment;
use crate::server::worker::mailbox::WorkerMessage;
use crate::server::worker::startup_queue::QueuedClient;

/// Clients may connect as fast as they are accepted. No usual accept queue is longer than this.
const QUEUED_COUNT_MAX: usize = 1 << 16;

impl Acceptor {
    pub(super) fn serve_startup_queue(&self) {
        let mut budget = QUEUED_COUNT_MAX;
        loop {
            let mut clients = Vec::new();
            let mut waiting = Vec::new();
            // A client sends no request before its TLS handshake.
            for listener in self.listeners.iter().filter(|it| it.info.tls.is_none()) {
                // The order among listeners is unknown, so the abandoned connections of all of them go first.
                let mut queued = self.accept_queued(listener, &mut budget);
                let last_closed = queued.iter().rposition(|client| client.is_closed);
                waiting.extend(queued.split_off(last_closed.map_or(0, |at| at + 1)));
                clients.extend(queued);
            }
            clients.extend(waiting);
            if clients.is_empty() {
                return;
            }
            // Abandoned connections can take all slots, which they free once they are executed.
            let is_complete = self.server.connection_limit.has_room();
            let (done, is_done) = crossbeam_channel::bounded(0);
            // The message drops `done` in any case, also if the worker has exited.
            let _ = self.server.workers[0].post(WorkerMessage::AddQueued(clients, done));
            let _ = is_done.recv();
            if is_complete {
                return;
            }
        }
    }

    /// Leaves errors and the clients above the connection limit to the acceptor's loop.
    fn accept_queued(&self, listener: &Listener, budget: &mut usize) -> Vec<QueuedClient> {
        let server = &self.server;
        let now_s = self.shared.clock.now().uptime_s;
        let mut queued = Vec::new();
        while *budget > 0
            && let Some(slot) = server.connection_limit.reserve()
        {
            *budget -= 1;
            let client = match listener.accept() {
                Ok(client) => client,
                Err(error) if is_connection_error(error) => continue,
                Err(_) => break,
            };
            let is_closed = client.is_closed();
            // That client has failed over to another node, so its old requests would overwrite newer values.
            if is_closed && self.shared.replication().is_some() {
                continue;
            }
            slot.admit();
            let table = &server.connection_table;
            let (stream, info) = client.register(table, Assignment::provisional(0), now_s);
            queued.push(QueuedClient {
                stream,
                info,
                is_closed,
            });
        }
        queued
    }
}
