//! Accepting connections: the acceptor thread accepts each one and assigns it to the least loaded worker.
//!
//! Listeners are edge-triggered. The acceptor remembers that a listener is `ready` until `accept` finds its queue
//! empty. While the acceptor is paused, by the connection limit or for lack of descriptors, connections that are
//! already queued raise no further events, so a pause cannot cause a busy loop.
//!
//! Start reading at `Acceptor::run`. `listener.rs` binds the sockets, unless `socket_activation.rs` gets them from
//! systemd. `connection_limit.rs` enforces `-c`, and `operator_access.rs` lets operators in above that limit. TLS
//! connections pass through `tls_handshake.rs` on their way to a worker.

pub(super) mod connection_limit;
pub(super) mod listener;
pub(super) mod operator_access;
pub(super) mod socket_activation;
pub(super) mod tls_handshake;

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Token};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::{SendFlags, SocketFlags};

use super::control::RunningServer;
use super::worker::connection_table::{AcceptInfo, BoundAddress, ThreadKind};
use super::worker::mailbox::Inbox;
use crate::limits::{ACCEPT_COUNT_MAX, ACCEPT_PAUSE_MS};
use crate::net::stream::Stream;
use crate::session::{REFUSAL, Shared};
use connection_limit::LogLimit;
use listener::Listener;
use operator_access::{CHECK_INTERVAL, OperatorAccess};

pub(super) struct Acceptor {
    /// The acceptor receives only one kind of message, which tells it to stop.
    inbox: Inbox,
    shared: Arc<Shared>,
    server: Arc<RunningServer>,
    listeners: Vec<Listener>,
    /// For each listener, whether there may be connections to accept.
    ready: Vec<bool>,
    /// A reserved descriptor. When descriptors run out, closing it makes room to accept a client and send it an error.
    spare: Option<File>,
    /// The worker that gets the next connection if all have the same load.
    next_worker: usize,
    warnings: LogLimit,
    /// `-o maxconns_fast`: reject clients above the limit instead of leaving them in the accept queue.
    rejects: bool,
    operators: OperatorAccess,
}

/// What to do with a connection that its client closed while it was still in the accept queue.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Abandoned {
    /// Execute the requests that the client sent before it closed the connection.
    Serve,
    Discard,
}

/// Why accepting stopped.
enum Halt {
    /// The accept queue is empty.
    Empty,
    /// `ACCEPT_COUNT_MAX` connections were accepted from this listener, so the other listeners are served first.
    BatchLimit,
    /// The connection limit is reached.
    Full,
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
    ) -> io::Result<Self> {
        for (index, listener) in listeners.iter().enumerate() {
            let descriptor = listener.descriptor();
            let registry = inbox.poll.registry();
            registry.register(&mut SourceFd(&descriptor), Token(index), Interest::READABLE)?;
            // Same wording as memcached, because test harnesses wait for this line.
            let protocol = listener.info.dialect.name();
            log::debug!("<{descriptor} server listening ({protocol})");
        }
        Ok(Self {
            rejects: shared.start_config.maxconns_fast,
            inbox,
            shared,
            server,
            ready: vec![false; listeners.len()],
            listeners,
            spare: spare().ok(),
            next_worker: 0,
            warnings: LogLimit::default(),
            operators: OperatorAccess::default(),
        })
    }

    /// Accepts connections until the stop message arrives, then closes the listeners.
    pub(super) fn run(mut self) {
        let mut events = Events::with_capacity(64);
        let mut poll_timeout = self.accept_backlog();
        while self.inbox.messages.is_empty() {
            if let Err(error) = self.inbox.wait(&mut events, poll_timeout) {
                log::error!("cannot wait for connections, stopping: {error}");
                self.shared.server.shutdown(false);
                break;
            }
            for event in &events {
                if let Some(ready) = self.ready.get_mut(event.token().0) {
                    *ready = true;
                }
            }
            self.server.connection_limit.acceptor.begin_reading();
            poll_timeout = self.accept_all(Abandoned::Serve);
            let now_s = self.shared.clock.now().uptime_s;
            self.operators.close_idle(&self.server, now_s);
            if self.operators.has_clients() {
                poll_timeout = poll_timeout.or(Some(CHECK_INTERVAL));
            }
        }
        for listener in &self.listeners {
            let table = &self.server.connection_table;
            table.remove(listener.descriptor());
        }
    }

    /// With replication, drops the queued connections that clients abandoned during startup. Those clients have failed
    /// over to another node, so their old requests would overwrite newer values. Returns the timeout of the first poll.
    fn accept_backlog(&mut self) -> Option<Duration> {
        self.shared.copies.get()?;

        self.ready.fill(true);
        for _ in 0..=self.shared.start_config.backlog as usize / ACCEPT_COUNT_MAX {
            self.accept_all(Abandoned::Discard);
        }
        Some(Duration::ZERO)
    }

    /// Accepts from all ready listeners. Returns the timeout of the next poll.
    fn accept_all(&mut self, abandoned: Abandoned) -> Option<Duration> {
        let mut poll_timeout = None;
        for index in 0..self.listeners.len() {
            if !self.ready[index] {
                continue;
            }
            match self.accept_some(index, abandoned) {
                Halt::Empty => self.ready[index] = false,
                Halt::BatchLimit => poll_timeout = Some(Duration::ZERO),
                Halt::Full => return None,
                Halt::Failed => return Some(Duration::from_millis(ACCEPT_PAUSE_MS)),
            }
        }
        poll_timeout
    }

    fn accept_some(&mut self, index: usize, abandoned: Abandoned) -> Halt {
        let server = Arc::clone(&self.server);
        let limit = &server.connection_limit;
        for _ in 0..ACCEPT_COUNT_MAX {
            if !self.rejects && !limit.has_room() {
                limit.pause_until_release();
                if !limit.has_room() {
                    self.warn("connection limit reached (-c), new connections wait");
                    return Halt::Full;
                }
            }
            // Reserve the spare descriptor before accepting, so that a client cannot take the last one.
            if self.spare.is_none() {
                match spare() {
                    Ok(file) => self.spare = Some(file),
                    Err(error) => return self.pause(&error),
                }
            }
            let listener = &self.listeners[index].socket;
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            match rustix::net::acceptfrom_with(listener, flags) {
                Ok((socket, _)) if abandoned == Abandoned::Discard && is_closed(&socket) => {}
                Ok((socket, peer)) => {
                    limit.resume();
                    let peer = peer.and_then(|peer| SocketAddr::try_from(peer).ok());
                    self.admit(index, socket, peer);
                }
                Err(Errno::AGAIN) => {
                    limit.resume();
                    return Halt::Empty;
                }
                Err(Errno::MFILE | Errno::NFILE) if self.rejects => {
                    if let Some(halt) = self.reject_without_descriptor(index) {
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
    fn reject_without_descriptor(&mut self, index: usize) -> Option<Halt> {
        self.spare = None;
        let listener = &self.listeners[index].socket;
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let halt = match rustix::net::accept_with(listener, flags) {
            // No client was waiting. The earlier `accept` reported a lack of descriptors anyway, because the kernel
            // allocates a descriptor before it checks the accept queue.
            Err(Errno::AGAIN) => Some(Halt::Empty),
            Err(error) => Some(self.pause(&error.into())),
            // The socket is closed at the end of this arm, which frees its descriptor for the spare again.
            Ok(socket) => {
                self.reject(index, &socket);
                None
            }
        };
        self.spare = spare().ok();
        halt
    }

    fn pause(&self, error: &io::Error) -> Halt {
        self.warn(&accept_warning(error));
        self.server.connection_limit.pause();
        Halt::Failed
    }

    fn reject(&self, index: usize, socket: &OwnedFd) {
        self.server.connection_limit.reject();
        if self.listeners[index].info.tls.is_some() {
            // A TLS client cannot read a plaintext error, and a handshake would need a free connection slot.
            return;
        }
        // If sending fails, the client just sees the connection close.
        let _ = rustix::net::send(socket, REFUSAL, SendFlags::NOSIGNAL);
    }

    fn admit(&mut self, index: usize, socket: OwnedFd, peer: Option<SocketAddr>) {
        let server = Arc::clone(&self.server);
        let above_limit = self.rejects && !server.connection_limit.has_room();
        if above_limit {
            self.warn("connection limit reached (-c), rejecting clients");
            self.operators.make_room(&server);
            if !self.operators.has_room() {
                return self.reject(index, &socket);
            }
            server.connection_limit.reject();
        } else {
            server.connection_limit.admit();
        }
        let listener = Arc::clone(&self.listeners[index].info);
        let local = match &listener.bound_address {
            // The listener has a wildcard address, so ask the kernel for this connection's local address.
            BoundAddress::Tcp(address) if address.ip().is_unspecified() => {
                rustix::net::getsockname(&socket).ok()
            }
            BoundAddress::Tcp(_) | BoundAddress::Udp(_) | BoundAddress::Unix(_) => None,
        };
        let local = local.and_then(|local| SocketAddr::try_from(local).ok());
        let first_thread = match listener.tls {
            Some(_) => ThreadKind::Handshake,
            None => ThreadKind::Worker,
        };
        let worker = self.least_loaded();
        server.workers[worker].load_up();
        let accepted = AcceptInfo {
            peer: peer.map(|peer| (peer.ip(), peer.port())),
            local: local.map(|local| local.ip()),
            listener,
            worker: u16::try_from(worker).unwrap_or(u16::MAX),
            above_limit,
            now_s: self.shared.clock.now().uptime_s,
        };
        let table = &server.connection_table;
        let info = table.insert_client(socket.as_raw_fd(), accepted);
        if above_limit {
            self.operators.add(Arc::clone(&info));
        }
        server.assign(Stream::plain(socket), info, first_thread);
    }

    fn least_loaded(&mut self) -> usize {
        let workers = &self.server.workers;
        let count = workers.len();
        let mut best = self.next_worker % count;
        for step in 1..count {
            let index = (self.next_worker + step) % count;
            if workers[index].load() < workers[best].load() {
                best = index;
            }
        }
        self.next_worker = best + 1;
        best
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

/// Whether the client has closed its side of the connection.
fn is_closed(socket: &OwnedFd) -> bool {
    let mut sockets = [PollFd::new(socket, PollFlags::RDHUP)];
    rustix::event::poll(&mut sockets, Some(&Timespec::default())).is_ok_and(|count| count > 0)
}

fn spare() -> io::Result<File> {
    File::open("/dev/null")
}

/// Whether the error concerns only one connection, which is already gone. See accept(2), "Error handling".
fn is_connection_error(error: Errno) -> bool {
    matches!(
        error,
        Errno::CONNABORTED
            | Errno::HOSTDOWN
            | Errno::HOSTUNREACH
            | Errno::INTR
            | Errno::NETDOWN
            | Errno::NETUNREACH
            | Errno::NONET
            | Errno::NOPROTOOPT
            | Errno::OPNOTSUPP
            | Errno::PROTO
    )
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
