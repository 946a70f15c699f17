//! The report thread: runs every request that may be slow, so that the I/O thread is free for health checks.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{Builder, JoinHandle};

use crossbeam_channel::{Receiver, Sender};
use log::Level;
use mio::{Token, Waker};

use crate::admin::auth::AdminAuth;
use crate::admin::http::{self, HttpRequest, HttpStatus, Method, Response};
use crate::admin::routes;
use crate::admin::state::AdminState;
use crate::limits::ADMIN_QUEUED_REQUEST_COUNT_MAX;

/// An authorized request.
pub(super) struct Job {
    pub(super) connection: Token,
    /// `None` for unix sockets.
    pub(super) client: Option<SocketAddr>,
    /// The request as it was received.
    pub(super) head: Vec<u8>,
}

/// The I/O thread's end of the queues. No method blocks. Dropping it stops the report thread.
pub(super) struct ReportQueue {
    jobs: Sender<Job>,
    responses: Receiver<(Token, Response)>,
}

pub(super) struct QueueFull;

impl ReportQueue {
    pub(super) fn submit(&self, job: Job) -> Result<(), QueueFull> {
        self.jobs.try_send(job).map_err(|_| QueueFull)
    }

    /// Takes the finished responses, each with the connection that has asked for it.
    pub(super) fn responses(&self) -> impl Iterator<Item = (Token, Response)> {
        self.responses.try_iter()
    }
}

/// Starts the report thread, which uses `waker` to announce each response.
pub(super) fn spawn(
    state: Arc<AdminState>,
    auth: AdminAuth,
    waker: Arc<Waker>,
) -> io::Result<(JoinHandle<()>, ReportQueue)> {
    let (jobs, queued) = crossbeam_channel::bounded::<Job>(ADMIN_QUEUED_REQUEST_COUNT_MAX);
    let (finished, responses) = crossbeam_channel::bounded(ADMIN_QUEUED_REQUEST_COUNT_MAX);
    let run = move || {
        for job in queued {
            if state.stopping.load(Ordering::Acquire) {
                return;
            }
            let response = answer(&state, &auth, &job);
            if finished.send((job.connection, response)).is_err() {
                return;
            }
            // If the wake-up fails, the I/O thread finds the response at its next tick.
            let _ = waker.wake();
        }
    };
    let thread = Builder::new().name("larder-reports".to_owned());
    Ok((thread.spawn(run)?, ReportQueue { jobs, responses }))
}

fn answer(state: &AdminState, auth: &AdminAuth, job: &Job) -> Response {
    let parsed = http::parse(&job.head).ok().flatten();
    let (request, _) = parsed.expect("the I/O thread has parsed the same bytes");
    let response = routes::answer(state, auth, &request);
    if request.method == Method::Post && response.status == HttpStatus::Ok {
        log_change(state.shared.command_log.level(), &request, job.client);
    }
    response
}

/// Logs a successful POST request. `client` is `None` for unix sockets.
fn log_change(level: Level, request: &HttpRequest<'_>, client: Option<SocketAddr>) {
    let client = client.map_or_else(|| "unix:".to_owned(), |address| address.to_string());
    // Do not log the query string if it has a `prefix` parameter, because that reveals part of a cache key.
    let is_key = request.bytes("prefix").is_some();
    let path = request.path;
    let query = if is_key { "" } else { request.query };
    log::log!(
        level,
        "changed through the admin listener  path={path} query={query:?} client={client}"
    );
}
