//! Executes the connections that were queued during startup, one after the other. `accept/startup_queue.rs` says why.
//!
//! The worker does not poll meanwhile, so a client that has got its reply cannot overtake the rest of the queue. It
//! never waits for a connection: one with a partial or a suspended request continues later, like any other.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Worker;
use super::connection::{Scheduling, Step, schedule};
use super::connection_table::ConnectionInfo;
use crate::net::stream::Stream;

/// A long request, such as a key listing, holds up the queue for at most this long.
const EXECUTION_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct QueuedClient {
    pub(crate) stream: Stream,
    /// Its assignment to this worker is provisional.
    pub(crate) info: Arc<ConnectionInfo>,
    /// The client has closed its side of the connection.
    pub(crate) is_closed: bool,
}

impl Worker {
    /// The acceptor must wait for this call, which keeps a shutdown from stopping the other workers.
    #[cold]
    pub(super) fn add_queued(&mut self, clients: Vec<QueuedClient>) {
        for client in clients {
            self.now = self.thread.shared.clock.now();
            self.execute_queued(client);
        }
        let keys: Vec<usize> = self.connections.iter().map(|(key, _)| key).collect();
        for key in keys {
            self.move_to_final_worker(key);
        }
    }

    fn execute_queued(&mut self, client: QueuedClient) {
        let arrived_size = client.stream.waiting() as u64;
        // The end of a large value has had no room in the socket, and may follow at once.
        let value_end = arrived_size + u64::from(self.thread.shared.store.item_size_max());
        let deadline = Instant::now() + EXECUTION_TIMEOUT;
        let key = self.connections.vacant_key();
        self.add_connection(client.stream, client.info);
        if client.is_closed
            && let Some(connection) = self.connections.get_mut(key)
        {
            connection.inbound.mark_ended();
            connection.info.ended.store(true, Ordering::Relaxed);
        }
        while let Some(connection) = self.connections.get_mut(key)
            && connection.registration.scheduling != Scheduling::Closing
        {
            let wanted_size = if connection.session.receives_value() {
                value_end
            } else {
                arrived_size
            };
            let has_input = client.is_closed
                || (connection.info.bytes_read.get() < wanted_size
                    && connection.stream.waiting() > 0);
            if has_input {
                connection.inbound.mark_readable();
            }
            match connection.next_step(&self.thread.context(self.now)) {
                Step::Execute | Step::Send => {}
                Step::Read if has_input => {}
                _ => return,
            }
            schedule(&mut self.ready, connection, key);
            self.serve_ready();
            if Instant::now() >= deadline {
                return;
            }
        }
    }
}
