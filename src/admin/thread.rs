//! Thread of the admin listener: accepts and polls a few connections, and checks the other threads once a second.
//!
//! It never blocks a worker: it reads counters, and locks each shard only briefly, as `stats` does.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use log::Level;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};
use socket2::Socket;

use super::auth::AdminAuth;
use super::connection::{AdminConnection, ConnectionFate};
use super::http::{HttpRequest, HttpStatus, Method};
use super::routes;
use super::state::AdminState;
use crate::config::tls::verify;
use crate::limits::ADMIN_CONNECTION_COUNT_MAX;
use crate::net::stream::Stream;
use crate::net::tls::ServerTls;
use crate::time::FIRST_UPTIME_S;

/// The one poll token that all sockets share. There are so few connections that each wake-up simply serves all of them.
const ANY: Token = Token(0);

/// Maximum number of connections accepted per event loop iteration. At the connection limit, accepting a connection
/// closes the one that has been idle longest. Accepting too many at once could therefore close new connections before
/// they have been served.
const ACCEPT_COUNT: usize = ADMIN_CONNECTION_COUNT_MAX / 4;

/// Interval of the periodic work.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the admin thread. To stop it, set [`AdminState::stopping`] and use the returned waker.
pub(super) fn spawn(
    listener: Socket,
    state: Arc<AdminState>,
    auth: AdminAuth,
    tls: Option<Arc<ServerTls>>,
) -> io::Result<(JoinHandle<()>, Waker)> {
    let poll = Poll::new()?;
    let registry = poll.registry();
    let descriptor = listener.as_raw_fd();
    registry.register(&mut SourceFd(&descriptor), ANY, Interest::READABLE)?;
    let waker = Waker::new(registry, ANY)?;
    let thread = AdminThread {
        poll,
        listener,
        state,
        auth,
        tls,
        connections: Vec::new(),
        ticked_at: Instant::now(),
    };
    let builder = Builder::new().name("larder-admin".to_owned());
    Ok((builder.spawn(move || thread.run())?, waker))
}

/// Whether the thread has work that no poll event will announce.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Work {
    Pending,
    Done,
}

struct AdminThread {
    poll: Poll,
    listener: Socket,
    state: Arc<AdminState>,
    auth: AdminAuth,
    tls: Option<Arc<ServerTls>>,
    /// Ordered by the time they were accepted.
    connections: Vec<AdminConnection>,
    ticked_at: Instant,
}

impl AdminThread {
    fn run(mut self) {
        let mut events = Events::with_capacity(2 * ADMIN_CONNECTION_COUNT_MAX);
        let mut has_work = true;
        while !self.state.stopping.load(Ordering::Acquire) {
            let timeout = if has_work {
                Duration::ZERO
            } else {
                TICK_INTERVAL.saturating_sub(self.ticked_at.elapsed())
            };
            if let Err(error) = self.poll.poll(&mut events, Some(timeout))
                && error.kind() != io::ErrorKind::Interrupted
            {
                log::error!("admin listener stopped: cannot poll: {error}");
                break;
            }
            let now = Instant::now();
            let accepting = self.accept(now);
            let serving = self.serve(now);
            has_work = accepting == Work::Pending || serving == Work::Pending;
            self.tick(now);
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
        if self.connections.len() >= ADMIN_CONNECTION_COUNT_MAX {
            let all = self.connections.iter().enumerate();
            let idle_longest = all.min_by_key(|(_, connection)| connection.last_progress_at);
            if let Some((index, _)) = idle_longest {
                self.connections.remove(index);
            }
        }
        if socket.set_nonblocking(true).is_err() {
            return;
        }
        // Fails only for unix sockets, which do not need it.
        let _ = socket.set_tcp_nodelay(true);
        let mut stream = Stream::plain(socket.into());
        if let Some(tls) = &self.tls {
            match tls.begin(verify::NONE, FIRST_UPTIME_S) {
                Ok(tls) => stream = stream.secure(tls),
                Err(error) => {
                    log::error!("admin connection closed: cannot start TLS: {error}");
                    return;
                }
            }
        }
        let descriptor = stream.descriptor();
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registry = self.poll.registry();
        if registry
            .register(&mut SourceFd(&descriptor), ANY, interest)
            .is_ok()
        {
            self.connections
                .push(AdminConnection::new(stream, client, now));
        }
    }

    /// Serves each connection once, and closes those that have timed out.
    fn serve(&mut self, now: Instant) -> Work {
        let state = &self.state;
        let auth = &self.auth;
        let mut work = Work::Done;
        self.connections.retain_mut(|connection| {
            let client = connection.client;
            let fate = connection.serve(now, &|request| {
                let response = routes::answer(state, auth, request);
                if request.method == Method::Post && response.status == HttpStatus::Ok {
                    log_change(state.shared.command_log.level(), request, client);
                }
                response
            });
            if fate == ConnectionFate::Again {
                work = Work::Pending;
            }
            fate != ConnectionFate::Close && !connection.has_timed_out(now)
        });
        work
    }

    /// Checks once per tick whether any other thread is stuck.
    fn tick(&mut self, now: Instant) {
        if now.saturating_duration_since(self.ticked_at) >= TICK_INTERVAL {
            self.ticked_at = now;
            self.state.stuck(now);
        }
    }
}

/// Logs a successful POST request. `client` is `None` for unix sockets.
fn log_change(level: Level, request: &HttpRequest<'_>, client: Option<SocketAddr>) {
    let client = client.map_or_else(|| "unix:".to_owned(), |address| address.to_string());
    // Do not log the query string if it has a `prefix` parameter, because that reveals part of a cache key.
    let is_key = request.parameter("prefix").is_some();
    let path = request.path;
    let query = if is_key { "" } else { request.query };
    log::log!(
        level,
        "changed through the admin listener  path={path} query={query:?} client={client}"
    );
}
