//! Accepting connections: the listeners, the connection limit and the acceptor thread.
//!
//! Workers poll the listeners and accept connections themselves, see `worker/accept.rs`. A worker that cannot empty an
//! accept queue defers to the acceptor thread, which otherwise sleeps. The acceptor handles everything that needs
//! state or a timer: the connection limit, a lack of descriptors, and the connections that were queued during startup.
//!
//! The acceptor remembers that a listener is `ready` until `accept` finds its queue empty. Listeners are
//! edge-triggered, so connections that are already queued raise no further events, and a pause cannot cause a busy
//! loop.
//!
//! Start reading at `Acceptor::run`. `listener.rs` binds the sockets, unless `socket_activation.rs` gets them from
//! systemd, and `shared_listeners.rs` lends them to the workers. `new_client.rs` accepts one connection.
//! `connection_limit.rs` enforces `-c`, and `operator_access.rs` lets operators and peers in above that limit. TLS
//! connections pass through `tls_handshake.rs` on their way to a worker. `startup_queue.rs` keeps the connections that
//! were queued during startup in order, and `kept_connections.rs` adds those of the previous process.

pub(super) mod connection_limit;
mod kept_connections;
pub(super) mod listener;
pub(super) mod new_client;
pub(super) mod operator_access;
pub(super) mod port_file;
pub(super) mod shared_listeners;
pub(super) mod socket_activation;
mod startup_queue;
pub(super) mod tls_handshake;

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mio::Events;
use rustix::io::Errno;
use rustix::net::SendFlags;

use super::control::RunningServer;
use super::worker::balance::Assignment;
use super::worker::mailbox::Inbox;
use crate::limits::{ACCEPT_COUNT_MAX, ACCEPT_PAUSE_MS};
use crate::net::kept_connections::Parcel;
use crate::session::{REFUSAL, Shared};
use connection_limit::{LogLimit, Reservation};
use listener::Listener;
use new_client::{NewClient, is_connection_error};
use operator_access::{CHECK_INTERVAL, OperatorAccess};

/// How long the acceptor waits for a worker to use or cancel its reservation of the last free slot.
const RESERVATION_PAUSE: Duration = Duration::from_millis(1);

pub(super) struct Acceptor {
    /// The acceptor receives only one kind of message, which tells it to stop.
    inbox: Inbox,
    shared: Arc<Shared>,
    server: Arc<RunningServer>,
    listeners: Arc<[Listener]>,
    /// For each listener, whether there may be connections to accept.
    ready: Vec<bool>,
    /// A reserved descriptor. When descriptors run out, closing it makes room to accept a client and send it an error.
    spare: Option<File>,
    warnings: LogLimit,
    /// `-o maxconns_fast`: reject clients above the limit instead of leaving them in the accept queue.
    rejects: bool,
    operators: OperatorAccess,
    /// When the startup ended.
    opened_at: Instant,
}

/// Why accepting stopped.
enum Halt {
    /// The accept queue is empty.
    Empty,
    /// `ACCEPT_COUNT_MAX` connections were accepted from this listener, so the other listeners are served first.
    BatchLimit,
    /// The connection limit is reached.
    Full,
    /// Workers have reserved the remaining slots and may not need them, or are about to close their connections.
    Reserved,
    /// `accept` failed, for example for lack of descriptors. No event reports the recovery, so it is retried on a
    /// timer.
    Failed,
}

impl Acceptor {
    pub(super) fn new(
        inbox: Inbox,
        listeners: Vec<Listener>,
        shared: Arc<Shared>,
        server: Arc<RunningServer>,
    ) -> Self {
        for listener in &listeners {
            let descriptor = listener.descriptor();
            // Same wording as memcached, because test harnesses wait for this line.
            let protocol = listener.info.dialect.name();
            log::debug!("<{descriptor} server listening ({protocol})");
        }
        Self {
            opened_at: Instant::now(),
            rejects: shared.settings.at_startup().maxconns_fast,
            operators: OperatorAccess::new(&shared.settings.at_startup().cluster),
            inbox,
            shared,
            server,
            ready: vec![true; listeners.len()],
            listeners: listeners.into(),
            spare: spare().ok(),
            warnings: LogLimit::default(),
        }
    }

    /// Accepts connections until the stop message arrives, then closes the listeners.
    pub(super) fn run(mut self, kept: Option<Parcel>) {
        let mut events = Events::with_capacity(1);
        self.serve_startup_queue(kept);
        let mut poll_timeout = Some(Duration::ZERO);
        while self.inbox.messages.is_empty() {
            // Without the spare descriptor, a worker could give the last free one to a client.
            if self.spare.is_some() {
                self.server.listeners.share(&self.listeners);
            }
            if let Err(error) = self.inbox.wait(&mut events, poll_timeout) {
                log::error!("cannot wait for connections, stopping: {error}");
                self.shared.server.shutdown(false);
                break;
            }
            self.server.connection_limit.acceptor.begin_reading();
            if self.server.listeners.take_deferred() {
                self.ready.fill(true);
            }
            poll_timeout = self.accept_all();
            let now_s = self.shared.clock.now().uptime_s;
            self.operators.close_idle(&self.server, now_s);
            if self.operators.has_clients() {
                poll_timeout = poll_timeout.or(Some(CHECK_INTERVAL));
            }
        }
        self.server.listeners.withdraw();
        for listener in self.listeners.iter() {
            let table = &self.server.connection_table;
            table.remove(listener.descriptor());
        }
    }

    /// Accepts from all ready listeners. Returns the timeout of the next poll.
    fn accept_all(&mut self) -> Option<Duration> {
        let mut poll_timeout = None;
        for index in 0..self.listeners.len() {
            if !self.ready[index] {
                continue;
            }
            match self.accept_some(index) {
                Halt::Empty => self.ready[index] = false,
                Halt::BatchLimit => poll_timeout = Some(Duration::ZERO),
                Halt::Full => return None,
                Halt::Reserved => return Some(RESERVATION_PAUSE),
                Halt::Failed => return Some(Duration::from_millis(ACCEPT_PAUSE_MS)),
            }
        }
        poll_timeout
    }

    fn accept_some(&mut self, index: usize) -> Halt {
        let server = Arc::clone(&self.server);
        let limit = &server.connection_limit;
        let listeners = Arc::clone(&self.listeners);
        let listener = &listeners[index];
        for _ in 0..ACCEPT_COUNT_MAX {
            let slot = limit.reserve();
            if slot.is_none() && limit.has_room() {
                return Halt::Reserved;
            }
            if slot.is_none() && !self.rejects {
                limit.pause_until_release();
                if limit.has_room() {
                    continue;
                }
                self.warn("connection limit reached (-c), new connections wait");
                return Halt::Full;
            }
            // Reserve the spare descriptor before accepting, so that a client cannot take the last one.
            if self.spare.is_none() {
                match spare() {
                    Ok(file) => self.spare = Some(file),
                    Err(error) => return self.pause(&error),
                }
            }
            match listener.accept() {
                Ok(client) => {
                    limit.resume();
                    // Another connection may have closed in the meantime.
                    self.admit(client, slot.or_else(|| limit.reserve_for_accepted()));
                }
                Err(Errno::AGAIN) => {
                    limit.resume();
                    return Halt::Empty;
                }
                Err(Errno::MFILE | Errno::NFILE) if self.rejects => {
                    if let Some(halt) = self.reject_without_descriptor(listener) {
                        return halt;
                    }
                }
                Err(error) if is_connection_error(error) => {}
                Err(error) => return self.pause(&error.into()),
            }
        }
        Halt::BatchLimit
    }

    /// Closes the spare descriptor, so that one client can be accepted and sent an error although descriptors have run
    /// out. Returns the reason to stop accepting, if any.
    fn reject_without_descriptor(&mut self, listener: &Listener) -> Option<Halt> {
        self.server.listeners.withdraw();
        self.spare = None;
        let halt = match listener.accept() {
            // No client was waiting. The earlier `accept` reported a lack of descriptors anyway, because the kernel
            // allocates a descriptor before it checks the accept queue.
            Err(Errno::AGAIN) => Some(Halt::Empty),
            Err(error) => Some(self.pause(&error.into())),
            // The socket is closed at the end of this arm, which frees its descriptor for the spare again.
            Ok(client) => {
                self.server.connection_limit.count_descriptor_shortage();
                self.reject(&client);
                None
            }
        };
        self.spare = spare().ok();
        halt
    }

    fn pause(&self, error: &io::Error) -> Halt {
        self.warn(&accept_warning(error));
        if let Some(Errno::MFILE | Errno::NFILE) = Errno::from_io_error(error) {
            self.server.connection_limit.count_descriptor_shortage();
        }
        self.server.connection_limit.pause();
        Halt::Failed
    }

    fn reject(&self, client: &NewClient<'_>) {
        self.server.connection_limit.reject();
        if self
            .server
            .tls_of(&client.listener.info)
            .offered()
            .is_some()
        {
            // A TLS client cannot read a plaintext error, and a handshake would need a free connection slot.
            return;
        }
        // If sending fails, the client just sees the connection close.
        let _ = rustix::net::send(&client.socket, REFUSAL, SendFlags::NOSIGNAL);
    }

    /// Sends a client to a worker. A client without a `slot` is above the connection limit.
    fn admit(&mut self, mut client: NewClient<'_>, slot: Option<Reservation<'_>>) {
        let server = &self.server;
        if let Some(slot) = slot {
            slot.admit();
        } else {
            self.warn("connection limit reached (-c), rejecting clients");
            self.operators.make_room(server);
            if !self.operators.has_room() {
                return self.reject(&client);
            }
            server.connection_limit.reject();
            client.above_limit = true;
        }
        let assignment = Assignment::least_loaded(&server.workers, 0);
        let now_s = self.shared.clock.now().uptime_s;
        let (stream, info) = client.register(&server.connection_table, assignment, now_s);
        if info.accepted.above_limit {
            self.operators.add(Arc::clone(&info));
        }
        server.dispatch(stream, info);
    }

    fn warn(&self, warning: &str) {
        self.warnings.run(self.shared.clock.now().uptime_s, || {
            let limit = &self.server.connection_limit;
            let open = limit.open();
            let limit = limit.limit();
            log::warn!("{warning}  open={open} limit={limit}");
        });
    }
}

fn spare() -> io::Result<File> {
    File::open("/dev/null")
}

fn accept_warning(error: &io::Error) -> String {
    match Errno::from_io_error(error) {
        Some(Errno::MFILE | Errno::NFILE) => {
            "no free file descriptors, new connections wait; raise LimitNOFILE or fs.file-max"
                .to_owned()
        }
        _ => format!("cannot accept connections, trying again: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_accept_is_reported_as_what_it_is() {
        for (error, message) in [
            (Errno::MFILE, "raise LimitNOFILE"),
            (Errno::NFILE, "raise LimitNOFILE"),
            (Errno::NOMEM, "Cannot allocate memory"),
            (Errno::NOBUFS, "No buffer space available"),
            (Errno::PERM, "Operation not permitted"),
        ] {
            assert!(!is_connection_error(error));
            let warning = accept_warning(&error.into());
            assert!(warning.contains(message), "{warning}");
            let is_about_files = matches!(error, Errno::MFILE | Errno::NFILE);
            assert_eq!(warning.contains("file descriptors"), is_about_files);
        }
        assert!(is_connection_error(Errno::HOSTUNREACH));
    }
}
