//! Executes the connections that were queued during startup, one after the other. `accept/startup_queue.rs` says why.
//!
//! The worker does not poll meanwhile, so a client that has got its reply cannot overtake the rest of the queue. Each
//! connection has one turn, for the input that had arrived when it was accepted, and the worker never waits for it.
//!
//! **Invariant:** a write that was sent during a load is executed in its connection's turn, or stores nothing. After
//! the turn, a connection that may have more old input continues as a late session, see `session/overdue.rs`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Worker;
use super::connection::{Scheduling, Step};
use super::connection_table::ConnectionInfo;
use super::request_batch::{ReadOutcome, read_into_scratch};
use crate::net::stream::Stream;
use crate::session::UnseenInput;

/// A long request, such as a key listing, holds up the queue for at most this long.
const EXECUTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The kernel can overstate the age of a connection by one tick of its clock, which takes at most this long.
const KERNEL_TICK: Duration = Duration::from_millis(10);

/// What a socket shows of its client. The connections are executed in this order.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Arrival {
    /// The client has closed its side, so all of its input has arrived.
    Closed,
    /// The socket may be full. Further requests and the client's close may be stuck in the client's kernel.
    Congested,
    Waiting,
}

pub(crate) struct QueuedClient {
    pub(crate) stream: Stream,
    /// Its assignment to this worker is provisional.
    pub(crate) info: Arc<ConnectionInfo>,
    pub(crate) arrival: Arrival,
    /// To a tick of the kernel. `None` for a Unix socket.
    pub(crate) last_input_at: Option<Instant>,
    arrived_size: usize,
    /// The client has connected before startup ended, so it may have given up and left input in its kernel. The input
    /// of a Unix socket arrives at once.
    has_waited: bool,
}

impl QueuedClient {
    pub(crate) fn new(stream: Stream, info: Arc<ConnectionInfo>, opened_at: Instant) -> Self {
        let age = stream.time_without_output();
        let has_waited = age.is_some_and(|age| age > opened_at.elapsed() + KERNEL_TICK);
        let is_closed = stream.has_peer_closed();
        let arrived_size = stream.waiting();
        let arrival = if is_closed {
            Arrival::Closed
        } else if arrived_size >= stream.receive_buffer_size() / 4 {
            // Linux first offers half of the buffer, and the overhead of small packets can take a part of that.
            Arrival::Congested
        } else {
            Arrival::Waiting
        };
        let input_age = stream.time_without_input();
        Self {
            last_input_at: input_age.and_then(|age| Instant::now().checked_sub(age)),
            stream,
            info,
            arrival,
            arrived_size,
            has_waited,
        }
    }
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
        let has_waited = client.has_waited && self.can_startup_be_long();
        let is_closed = client.stream.has_peer_closed();
        let key = self.connections.vacant_key();
        self.add_connection(client.stream, client.info);
        let Some(connection) = self.connections.get_mut(key) else {
            return;
        };
        let context = self.thread.context(self.now);
        if is_closed {
            connection.inbound.mark_ended();
            connection.info.ended.store(true, Ordering::Relaxed);
            if context.shared.replication().is_some() {
                connection.session.abandon(&context);
            } else if client.arrival == Arrival::Waiting && has_waited {
                // The client has given up just now, so its retry may be among the connections before this one.
                let unseen = UnseenInput::FurtherRequests;
                connection.session.mark_late(&context, unseen, false);
            }
        }
        let arrived_size = client.arrived_size as u64;
        connection.session.begin_turn(&context);
        self.run_turn(key, if is_closed { u64::MAX } else { arrived_size });
        let Some(connection) = self.connections.get_mut(key) else {
            return;
        };
        connection.session.end_turn();
        if !has_waited || connection.session.is_abandoned() {
            return;
        }
        let is_unread = connection.info.bytes_read.get() < arrived_size;
        // A large multiget or set, whose client has waited for the reply. A full socket rarely cuts between requests.
        let has_waited_for_reply = client.arrival == Arrival::Congested
            && !is_unread
            && !connection.is_within_request()
            && connection.info.bytes_written.get() > 0;
        let arrival = if has_waited_for_reply {
            Arrival::Waiting
        } else {
            client.arrival
        };
        let unseen = match arrival {
            // A recovery waits only for as long as the client does.
            Arrival::Waiting if connection.session.awaits_recovery() => return,
            Arrival::Waiting if !is_unread && connection.is_idle() => return,
            Arrival::Waiting if !is_unread => UnseenInput::RestOfRequest,
            Arrival::Waiting | Arrival::Congested | Arrival::Closed => UnseenInput::FurtherRequests,
        };
        let is_idle = !is_unread && connection.is_idle();
        let context = self.thread.context(self.now);
        connection.session.mark_late(&context, unseen, is_idle);
    }

    /// Whether clients can have waited for a load or a restart. Otherwise none has had the time to give up.
    fn can_startup_be_long(&self) -> bool {
        let config = self.thread.shared.settings.at_startup();
        config.snapshot_file.is_some()
            || config.memory_file.is_some()
            || config.keep_memory
            || config.keep_listeners
    }

    /// Executes the first `input_size` bytes of a connection, as far as that needs no waiting.
    fn run_turn(&mut self, key: usize, input_size: u64) {
        let deadline = Instant::now() + EXECUTION_TIMEOUT;
        while let Some(connection) = self.connections.get_mut(key)
            && connection.registration.scheduling != Scheduling::Closing
            && Instant::now() < deadline
        {
            let unread_size = input_size.saturating_sub(connection.info.bytes_read.get());
            if unread_size > 0 {
                connection.inbound.mark_readable();
            }
            let read = match connection.next_step(&self.thread.context(self.now)) {
                Step::Execute | Step::Abandon => ReadOutcome::Unread,
                Step::Read if unread_size > 0 => {
                    let room = usize::try_from(unread_size).unwrap_or(usize::MAX);
                    let end = room.saturating_add(connection.inbound.leftover().len());
                    let end = end.min(self.scratch.len());
                    read_into_scratch(connection, &mut self.scratch[..end], 0)
                }
                _ => return,
            };
            self.unschedule(key);
            self.run_batch(key, read, None);
        }
    }
}
