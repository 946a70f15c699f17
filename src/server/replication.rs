//! Replication threads (`--copies`).
//!
//! One thread tracks the node list and scans the items. It starts one more thread per peer, which sends that peer's
//! requests. The replication logic itself is in `src/cluster/replication`.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, Read};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Builder, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use parking_lot::Mutex;
use zeroize::Zeroizing;

use super::auth::credentials::CredentialFiles;
use super::threads::{POLL_INTERVAL, join, pause_and_receive, spawn};
use crate::cluster::Node;
use crate::compat::replication::{CopyReply, CopyRequest};
use crate::config::Config;
use crate::config::cluster::ClientCredentials;
use crate::net::outgoing::{OutgoingStream, OutgoingTls};
use crate::protocol::ProtocolError;
use crate::protocol::text::{replication, reply};
use crate::protocol::tokens::CRLF;
use crate::session::{NodeCopies, Shared};
use crate::start_error::StartError;

/// Interval between requests to a peer, and between checks of the node list.
const INTERVAL: Duration = Duration::from_millis(10);

/// Request interval while a peer is unreachable or has nothing to replicate. The requests double as heartbeats, so this
/// interval must stay below the timeout after which the peer considers this node unreachable.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for connecting to a peer, and for a request. It is short because a node does not answer requests while it is
/// starting. With a long timeout, nodes that start at the same time would hold each other up.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Request timeout during the initial sync. It is longer, because a failed request would leave items missing.
const INITIAL_SYNC_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Deadline for the initial sync. After it, clients are served even if items are still missing.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// How long shutdown waits for peers to receive the last changes.
const FINAL_SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// Longest reply line, in bytes.
const LINE_SIZE_MAX: u64 = 200;

/// Credentials and TLS configuration for connections to peers.
#[derive(Clone)]
pub(super) struct ReplicationCredentials {
    /// `NAME PASSWORD`.
    login: Option<Zeroizing<String>>,
    tls: Option<OutgoingTls>,
}

impl ReplicationCredentials {
    /// Must be called before privileges are dropped.
    pub(super) fn load(config: &Config) -> Result<Self, StartError> {
        let settings = &config.cluster.copies_credentials;
        credential_files(settings).check_modes("other nodes");
        Self::read(settings)
    }

    fn read(settings: &ClientCredentials) -> Result<Self, StartError> {
        let files = credential_files(settings);
        let user = settings.user.as_ref();
        let password = files.password()?;
        Ok(Self {
            login: user.map(|user| Zeroizing::new([user, " ", &password].concat())),
            tls: match settings.ca_file {
                Some(_) => Some(files.tls()?),
                None => None,
            },
        })
    }
}

const fn credential_files(settings: &ClientCredentials) -> CredentialFiles<'_> {
    CredentialFiles {
        settings,
        option: "--copies",
    }
}

/// Handle to the replication threads. Dropping it stops them.
pub(super) struct ReplicationThreads {
    replicator: Arc<Replicator>,
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

struct Replicator {
    shared: Arc<Shared>,
    /// The credentials that were last read successfully. The files may be unreadable once privileges are dropped.
    credentials: Mutex<ReplicationCredentials>,
    is_starting: AtomicBool,
}

impl ReplicationThreads {
    /// Starts replication. Returns `None` without `--copies`.
    pub(super) fn start(
        shared: &Arc<Shared>,
        credentials: ReplicationCredentials,
    ) -> Result<Option<Self>, StartError> {
        if shared
            .start_copies(RandomState::new().hash_one(0))
            .is_none()
        {
            return Ok(None);
        }
        let replicator = Arc::new(Replicator {
            shared: Arc::clone(shared),
            credentials: Mutex::new(credentials),
            is_starting: AtomicBool::new(true),
        });
        let (stop, stopped) = crossbeam_channel::bounded(0);
        let own = Arc::clone(&replicator);
        let thread = spawn("larder-copies".to_owned(), move || own.run(&stopped))?;
        Ok(Some(Self {
            replicator,
            stop: Some(stop),
            thread: Some(thread),
        }))
    }

    /// Waits for the initial sync from the peers, or for its deadline. `may_continue` can abort the wait.
    pub(super) fn await_initial_sync(&self, may_continue: &dyn Fn() -> bool) -> ControlFlow<()> {
        let shared = &self.replicator.shared;
        let begun = Instant::now();
        let Some(replication) = shared.copies.get() else {
            return ControlFlow::Continue(());
        };
        while !replication.links.is_filled() && begun.elapsed() < INITIAL_SYNC_TIMEOUT {
            if !may_continue() {
                return ControlFlow::Break(());
            }
            thread::sleep(INTERVAL);
        }
        self.replicator.is_starting.store(false, Ordering::Relaxed);
        let items = replication.links.taken_count();
        let seconds = begun.elapsed().as_secs_f64();
        if !replication.links.is_filled() {
            log::warn!(
                "replication: serving clients before the resync is complete  items={items} seconds={seconds:.1}"
            );
        } else if items > 0 {
            log::info!(
                "replication: resynced items from peers  items={items} seconds={seconds:.1}"
            );
        }
        ControlFlow::Continue(())
    }

    /// Gives the peers time to receive the last changes. Call it after the last client request has been executed.
    pub(super) fn finish(self) {
        let shared = &self.replicator.shared;
        let begun = Instant::now();
        let is_pending =
            |replication: &NodeCopies| !replication.links.is_confirmed(shared.clock.uptime());
        while shared.copies.get().is_some_and(is_pending) && begun.elapsed() < FINAL_SYNC_TIMEOUT {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for ReplicationThreads {
    fn drop(&mut self) {
        self.stop = None;
        join(self.thread.take());
    }
}

/// Sleeps for `time`. Breaks as soon as the thread is told to exit.
fn pause(stopped: &Receiver<()>, time: Duration) -> ControlFlow<()> {
    match pause_and_receive(stopped, time) {
        Err(RecvTimeoutError::Timeout) => ControlFlow::Continue(()),
        Ok(()) | Err(RecvTimeoutError::Disconnected) => ControlFlow::Break(()),
    }
}

impl Replicator {
    fn run(&self, stopped: &Receiver<()>) {
        let Some(replication) = self.shared.copies.get() else {
            return;
        };
        thread::scope(|scope| {
            // A peer's thread exits when its sender is dropped.
            let mut threads: Vec<(Node, Sender<()>)> = Vec::new();
            let mut time = Duration::ZERO;
            while pause(stopped, time).is_continue() {
                let has_more = self.shared.maintain_copies(replication);
                time = if has_more { Duration::ZERO } else { INTERVAL };
                if threads
                    .iter()
                    .map(|(node, _)| node)
                    .eq(replication.links.other_nodes().iter())
                {
                    continue;
                }
                let mut before = std::mem::take(&mut threads);
                for node in replication.links.other_nodes() {
                    if let Some(index) = before.iter().position(|(other, _)| *other == node) {
                        threads.push(before.swap_remove(index));
                        continue;
                    }
                    let (stop, stopped) = crossbeam_channel::bounded(0);
                    let other = node.clone();
                    let thread = Builder::new().name("larder-link".to_owned());
                    match thread.spawn_scoped(scope, move || {
                        self.sync_with_peer(replication, &other, &stopped)
                    }) {
                        Ok(_) => threads.push((node, stop)),
                        Err(error) => record_peer_error(
                            replication,
                            &node,
                            Some(format!("no thread: {error}")),
                        ),
                    }
                }
            }
        });
    }

    /// Body of a peer's thread: sends that peer the requests for every replication rule.
    fn sync_with_peer(&self, replication: &NodeCopies, node: &Node, stopped: &Receiver<()>) {
        let shared = &*self.shared;
        let links = &replication.links;
        let mut connection = None;
        let mut time = Duration::ZERO;
        while pause(stopped, time).is_continue() {
            time = IDLE_INTERVAL;
            for rule in 0..links.rules().len() {
                let Some(request) = links.request(rule, node, shared) else {
                    // There is nothing to send. Close the connection now, before the peer's idle timeout closes it.
                    connection = None;
                    break;
                };
                let reply = self.send_request(&mut connection, node, &request);
                record_peer_error(
                    replication,
                    node,
                    reply.as_ref().err().map(ToString::to_string),
                );
                if reply.as_ref().is_ok_and(CopyReply::is_sharing) {
                    time = time.min(INTERVAL);
                }
                if links.take_reply(&request, reply.ok(), shared) {
                    time = Duration::ZERO;
                }
            }
        }
        replication.errors.lock().retain(|(other, _)| other != node);
    }

    /// Sends one request, connecting first if necessary. The connection is closed after an error.
    fn send_request(
        &self,
        open: &mut Option<PeerConnection>,
        node: &Node,
        request: &CopyRequest,
    ) -> io::Result<CopyReply> {
        let mut connection = match open.take() {
            Some(connection) => connection,
            None => self.connect(node)?,
        };
        connection.has_replication =
            connection.has_replication || connection.exchange(&[], PEER_TIMEOUT)?.is_some();
        let mut reply = CopyReply::OtherSettings;
        if connection.has_replication {
            let is_starting = self.is_starting.load(Ordering::Relaxed);
            let time = if is_starting {
                INITIAL_SYNC_REQUEST_TIMEOUT
            } else {
                PEER_TIMEOUT
            };
            let message = postcard::to_allocvec(request).map_err(io::Error::other)?;
            let message = connection.exchange(&message, time)?.unwrap_or_default();
            reply = postcard::from_bytes(&message)
                .map_err(|_| io::Error::other("its reply is invalid"))?;
        }
        *open = Some(connection);
        Ok(reply)
    }

    fn connect(&self, node: &Node) -> io::Result<PeerConnection> {
        if let Ok(credentials) =
            ReplicationCredentials::read(&self.shared.start_config.cluster.copies_credentials)
        {
            *self.credentials.lock() = credentials;
        }
        let credentials = self.credentials.lock().clone();
        let host = node
            .ip()
            .map_or_else(|| node.name().to_owned(), |ip| ip.to_string());
        let tls = credentials.tls.as_ref().map(|tls| (tls, node.name()));
        let stream =
            OutgoingStream::connect(&host, node.port(), tls, Instant::now() + PEER_TIMEOUT)?;
        let mut connection = PeerConnection {
            stream: BufReader::new(stream),
            has_replication: false,
        };
        // Authenticate only if the peer demands it. The credentials are sent as a `set`, so a peer without
        // authentication would store the password as an item.
        match (connection.exchange(&[], PEER_TIMEOUT), &credentials.login) {
            (Err(error), Some(login)) if error.kind() == io::ErrorKind::PermissionDenied => {
                let mut request = Zeroizing::new(Vec::with_capacity(login.len() + 32));
                replication::login(&mut request, login.as_bytes());
                let line = connection.line_after(&request, INITIAL_SYNC_REQUEST_TIMEOUT)?;
                if line != reply::STORED {
                    return Err(refusal(&line));
                }
            }
            (greeting, _) => connection.has_replication = greeting?.is_some(),
        }
        Ok(connection)
    }
}

/// Records a peer's current error, and logs when the peer starts failing and when it recovers.
fn record_peer_error(replication: &NodeCopies, node: &Node, error: Option<String>) {
    let mut errors = replication.errors.lock();
    let name = node.name();
    let port = node.port();
    match (errors.iter().position(|(other, _)| other == node), error) {
        (None, None) => {}
        (None, Some(error)) => {
            log::warn!("replication: cannot sync with peer  node={name}:{port} error={error}");
            errors.push((node.clone(), error));
        }
        (Some(index), Some(error)) => errors[index].1 = error,
        (Some(index), None) => {
            log::info!("replication: peer reconnected  node={name}:{port}");
            errors.swap_remove(index);
        }
    }
}

struct PeerConnection {
    stream: BufReader<OutgoingStream>,
    /// The peer has answered the empty probe message, which shows that it has replication enabled.
    has_replication: bool,
}

impl PeerConnection {
    fn line_after(&mut self, request: &[u8], time: Duration) -> io::Result<Vec<u8>> {
        self.stream.get_mut().set_deadline(Instant::now() + time);
        self.stream.get_mut().send(request)?;
        let mut line = Vec::new();
        match (&mut self.stream)
            .take(LINE_SIZE_MAX)
            .read_until(b'\n', &mut line)?
        {
            0 => Err(io::Error::other("it has closed the connection")),
            _ => Ok(line),
        }
    }

    /// Sends a message and returns the reply. `None` if the peer does not know the command or has replication disabled.
    fn exchange(&mut self, message: &[u8], time: Duration) -> io::Result<Option<Vec<u8>>> {
        let mut request = Vec::with_capacity(message.len() + 32);
        replication::request(&mut request, message);
        let line = self.line_after(&request, time)?;
        if line == ProtocolError::Unknown.reply() {
            return Ok(None);
        }
        let size = replication::reply_size(&line).ok_or_else(|| refusal(&line))?;
        let mut block = vec![0; size + CRLF.len()];
        self.stream.read_exact(&mut block)?;
        block.truncate(size);
        Ok(Some(block))
    }
}

fn refusal(line: &[u8]) -> io::Error {
    let kind = match line == ProtocolError::Unauthenticated.reply() {
        true => io::ErrorKind::PermissionDenied,
        false => io::ErrorKind::Other,
    };
    io::Error::new(
        kind,
        format!("it replies {}", line.trim_ascii_end().escape_ascii()),
    )
}
