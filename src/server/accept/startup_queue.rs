//! Accepts the connections that were queued during startup, and decides the order in which they are executed.
//!
//! A client that has timed out leaves its request in the accept queue, and retries on another connection, which may be
//! an older one from its pool. If the workers served those connections concurrently, an abandoned `set` could undo a
//! later `delete`. So one worker executes them (see `worker/startup_queue.rs`), and no other connection is accepted
//! until it is done.
//!
//! Closed connections go first, in the order of their arrival, and then those whose close may be stuck behind their
//! input. The others have had no reply, so their requests may take effect at any later time.
//!
//! A connection that the previous process has kept is older than its requests, so it arrives with its last input.
//! That does not order its earlier requests, see `session/queued.rs`.

use super::Acceptor;
use super::listener::Listener;
use super::new_client::{NewClient, is_connection_error};
use crate::net::kept_connections::Parcel;
use crate::server::worker::balance::Assignment;
use crate::server::worker::mailbox::WorkerMessage;
use crate::server::worker::startup_queue::{Arrival, QueuedClient};

/// Clients may connect as fast as they are accepted. No usual accept queue is longer than this.
const QUEUED_COUNT_MAX: usize = 1 << 16;

impl Acceptor {
    pub(super) fn serve_startup_queue(&self, kept: Option<Parcel>) {
        let kept = kept.map_or_else(Vec::new, |parcel| self.take_over(parcel));
        *self.shared.queued_writes.lock() = (!kept.is_empty()).then(Default::default);
        self.accept_and_execute(kept);
        *self.shared.queued_writes.lock() = None;
    }

    fn accept_and_execute(&self, mut kept: Vec<QueuedClient>) {
        let mut budget = QUEUED_COUNT_MAX;
        let mut waiting = Vec::new();
        loop {
            let mut clients = Vec::new();
            // A client sends no request before its TLS handshake.
            let admits_plain = |it: &&Listener| self.server.tls_of(&it.info).required().is_none();
            for listener in self.listeners.iter().filter(admits_plain) {
                clients.extend(self.accept_queued(listener, &mut budget));
            }
            let mut clients = merge(std::mem::take(&mut kept), clients);
            waiting.extend(clients.extract_if(.., |client| client.arrival != Arrival::Closed));
            // Closed connections can take all slots, which they free once they are executed. More may be behind them.
            if clients.is_empty() || self.server.connection_limit.has_room() {
                waiting.sort_by_key(|client| client.arrival);
                clients.append(&mut waiting);
                return self.execute_queued(clients);
            }
            self.execute_queued(clients);
        }
    }

    fn execute_queued(&self, clients: Vec<QueuedClient>) {
        if clients.is_empty() {
            return;
        }
        let (done, is_done) = crossbeam_channel::bounded(0);
        // The message drops `done` in any case, also if the worker has exited.
        let _ = self.server.workers[0].post(WorkerMessage::AddQueued(clients, done));
        let _ = is_done.recv();
    }

    /// Leaves errors and the clients above the connection limit to the acceptor's loop.
    fn accept_queued(&self, listener: &Listener, budget: &mut usize) -> Vec<QueuedClient> {
        let mut queued = Vec::new();
        while *budget > 0
            && let Some(slot) = self.server.connection_limit.reserve()
        {
            *budget -= 1;
            let client = match listener.accept() {
                Ok(client) => client,
                Err(error) if is_connection_error(error) => continue,
                Err(_) => break,
            };
            slot.admit();
            queued.push(self.queue(client));
        }
        queued
    }

    /// The client must have a slot under the connection limit.
    pub(super) fn queue(&self, client: NewClient<'_>) -> QueuedClient {
        let table = &self.server.connection_table;
        let now_s = self.shared.clock.now().uptime_s;
        let (stream, info) = client.register(table, Assignment::provisional(0), now_s);
        QueuedClient::new(stream, info, self.opened_at)
    }
}

/// Preserves the order within each list. That of an accept queue is more exact than the times of its connections.
fn merge(kept: Vec<QueuedClient>, accepted: Vec<QueuedClient>) -> Vec<QueuedClient> {
    let mut merged = Vec::with_capacity(kept.len() + accepted.len());
    let mut kept = kept.into_iter().peekable();
    for client in accepted {
        while let Some(earlier) = kept.next_if(|it| it.last_input_at <= client.last_input_at) {
            merged.push(earlier);
        }
        merged.push(client);
    }
    merged.extend(kept);
    merged
}
