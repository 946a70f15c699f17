//! The two threads of the admin listener.
//!
//! The I/O thread, in this file, owns all sockets. It authorizes requests, answers health checks, and runs the
//! watchdog. It never locks the store, so a load balancer gets its answer however long a report takes. All other
//! requests go to the report thread through a bounded queue. A connection has at most one request there and reads
//! nothing meanwhile, which keeps its responses in order.

mod connection;
mod connection_table;
mod report_thread;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};
use socket2::Socket;

use super::auth::AdminAuth;
use super::http::{HttpStatus, Response};
use super::routes;
use super::state::AdminState;
use crate::limits::{ADMIN_CONNECTION_COUNT_MAX, ADMIN_PAIR_CONNECTION_COUNT_MAX};
use crate::net::stream::Stream;
use crate::net::tls::ServerTls;
use connection::{AdminConnection, Answer, ConnectionFate};
use connection_table::ConnectionTable;
use report_thread::{Job, QueueFull, ReportQueue};

const LISTENER: Token = Token(0);
const WAKER: Token = Token(1);

/// Maximum number of connections accepted per event loop iteration. At the connection limit, accepting a connection
/// closes another. Accepting too many at once could therefore close new connections before they have been served.
const ACCEPT_COUNT: usize = ADMIN_CONNECTION_COUNT_MAX / 8;

/// Interval of the watchdog.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval of the watchdog while a thread is stuck, so that health checks soon report its recovery.
const STUCK_TICK_INTERVAL: Duration = Duration::from_millis(250);

/// The running threads. Dropping this stops and joins them.
pub(super) struct ListenerThreads {
    state: Arc<AdminState>,
    waker: Arc<Waker>,
    threads: Vec<JoinHandle<()>>,
}

impl ListenerThreads {
    pub(super) fn spawn(
        listener: Socket,
        state: Arc<AdminState>,
        auth: AdminAuth,
        tls: Arc<ServerTls>,
    ) -> io::Result<Self> {
        let poll = Poll::new()?;
        let registry = poll.registry();
        let descriptor = listener.as_raw_fd();
        registry.register(&mut SourceFd(&descriptor), LISTENER, Interest::READABLE)?;
        let waker = Arc::new(Waker::new(registry, WAKER)?);
        let (report_thread, reports) =
            report_thread::spawn(Arc::clone(&state), auth.clone(), Arc::clone(&waker))?;
        let capacity = if state.is_pair_member() {
            ADMIN_PAIR_CONNECTION_COUNT_MAX
        } else {
            ADMIN_CONNECTION_COUNT_MAX
        };
        let io_thread = IoThread {
            poll,
            listener,
            state: Arc::clone(&state),
            auth,
            tls,
            connections: ConnectionTable::new(capacity),
            last_token: WAKER,
            reports,
            next_tick_at: Instant::now(),
        };
        let builder = Builder::new().name("larder-admin".to_owned());
        let io_thread = builder.spawn(move || io_thread.run())?;
        Ok(Self {
            state,
            waker,
            threads: vec![io_thread, report_thread],
        })
    }
}

impl Drop for ListenerThreads {
    fn drop(&mut self) {
        self.state.stopping.store(true, Ordering::Release);
        // A failed wake-up is harmless, because the I/O thread also checks `stopping` at each tick.
        let _ = self.waker.wake();
        for thread in self.threads.drain(..) {
            let name = thread.thread().name().unwrap_or_default().to_owned();
            if thread.join().is_err() {
                log::error!("thread {name} has panicked");
            }
        }
    }
}

/// Whether the thread has work that no poll event will announce.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Work {
    Pending,
    Done,
}

struct IoThread {
    poll: Poll,
    listener: Socket,
    state: Arc<AdminState>,
    auth: AdminAuth,
    tls: Arc<ServerTls>,
    connections: ConnectionTable,
    /// Tokens are not reused, so a late response cannot reach another connection than the one that asked for it.
    last_token: Token,
    reports: ReportQueue,
    next_tick_at: Instant,
}

impl IoThread {
    fn run(mut self) {
        let mut events = Events::with_capacity(ADMIN_PAIR_CONNECTION_COUNT_MAX);
        let mut has_work = true;
        while !self.state.stopping.load(Ordering::Acquire) {
            let timeout = if has_work {
                Duration::ZERO
            } else {
                self.next_tick_at.saturating_duration_since(Instant::now())
            };
            if let Err(error) = self.poll.poll(&mut events, Some(timeout))
                && error.kind() != io::ErrorKind::Interrupted
            {
                log::error!("admin listener stopped: cannot poll: {error}");
                break;
            }
            for event in &events {
                if let Some(connection) = self.connections.open.get_mut(&event.token()) {
                    connection.wake();
                }
            }
            let now = Instant::now();
            self.deliver_reports(now);
            let accepting = self.accept(now);
            let serving = self.serve(now);
            has_work = accepting == Work::Pending || serving == Work::Pending;
            self.tick(now);
        }
    }

    fn deliver_reports(&mut self, now: Instant) {
        for (token, response) in self.reports.responses() {
            if let Some(connection) = self.connections.open.get_mut(&token) {
                connection.deliver(&response, now);
            }
        }
    }

    /// Accepts up to [`ACCEPT_COUNT`] new connections.
    fn accept(&mut self, now: Instant) -> Work {
        for _ in 0..ACCEPT_COUNT {
            match self.listener.accept() {
                Ok((socket, client)) => self.register(socket, client.as_socket(), now),
                // The client has left before it was accepted.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                // The backlog is empty, or we are out of file descriptors. The next tick retries.
                Err(_) => return Work::Done,
            }
        }
        Work::Pending
    }

    fn register(&mut self, socket: Socket, client: Option<SocketAddr>, now: Instant) {
        if socket.set_nonblocking(true).is_err() {
            return;
        }
        // Fails only for unix sockets, which do not need it.
        let _ = socket.set_tcp_nodelay(true);
        let stream = Stream::plain(socket.into());
        let token = Token(self.last_token.0.wrapping_add(1));
        self.last_token = token;
        let descriptor = stream.descriptor();
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registry = self.poll.registry();
        if registry
            .register(&mut SourceFd(&descriptor), token, interest)
            .is_ok()
        {
            let mut connection = AdminConnection::new(stream, client, now);
            // A unix socket needs no TLS, because it is reachable only from this host.
            if client.is_some() {
                let tls = Arc::clone(&self.tls);
                if !self.state.shared.settings.at_startup().admin_tls {
                    connection.offer_tls(tls);
                } else if connection.begin_tls(&tls) == ConnectionFate::Close {
                    return;
                }
            }
            self.connections.insert(token, connection);
        }
    }

    /// Serves each connection once, and closes those that have timed out.
    fn serve(&mut self, now: Instant) -> Work {
        let mut work = Work::Done;
        self.connections.open.retain(|token, connection| {
            let client = connection.client;
            let is_exposed = connection.is_exposed();
            let fate = connection.serve(now, &|request, head| {
                if let Some(response) =
                    routes::answer_at_once(&self.state, &self.auth, request, is_exposed)
                {
                    return Answer::Now(response);
                }
                let job = Job {
                    connection: *token,
                    client,
                    head: head.to_vec(),
                };
                match self.reports.submit(job) {
                    Ok(()) => Answer::Later,
                    Err(QueueFull) => Answer::Now(Response::text(
                        HttpStatus::Unavailable,
                        "too many requests are waiting for reports\n",
                    )),
                }
            });
            if fate == ConnectionFate::Again {
                work = Work::Pending;
            }
            fate != ConnectionFate::Close && !connection.has_timed_out(now)
        });
        work
    }

    /// Runs the watchdog when it is due.
    fn tick(&mut self, now: Instant) {
        if now < self.next_tick_at {
            return;
        }
        self.state.check_threads(now);
        let interval = if self.state.stuck().is_empty() {
            TICK_INTERVAL
        } else {
            STUCK_TICK_INTERVAL
        };
        self.next_tick_at = now + interval;
    }
}
