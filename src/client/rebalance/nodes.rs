//! The real nodes, clock and terminal of a coordinator. Each link has a thread while the relay runs.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{late_clients, summary};
use crate::client::connection::{ConnectOptions, reply_error};
use crate::client::node_lists;
use crate::client::suspension::{DeferredSuspension, DeferredTermination};
use crate::client::{CliContext, ClientConnection, ClientError, ClientResult};
use crate::cluster::rebalance::{
    Cluster, Event, Limits, Next, NodeIndex, PROTOCOL_VERSION, Relay, Reply, Request, Routes,
    Unreachable,
};
use crate::cluster::{Node, NodeList};
use crate::protocol::text::messages;

/// A connection to a node that knows the messages of this release.
pub(super) struct NodeConnection(pub(super) ClientConnection);

impl NodeConnection {
    pub(super) fn open(context: &CliContext, node: &Node) -> ClientResult<Self> {
        Self::open_with(node, &context.access)
    }

    /// A link must not give up on a node before the node would give up on it.
    fn open_link(context: &CliContext, node: &Node) -> ClientResult<Self> {
        let mut access = context.access.clone();
        access.timeout = access.timeout.max(Limits::default().silence);
        Self::open_with(node, &access)
    }

    fn open_with(node: &Node, access: &ConnectOptions) -> ClientResult<Self> {
        let mut connection = ClientConnection::open(&node_lists::address(node), access)?;
        // A server that does not know the command would execute the bytes of a message.
        let line = connection.ask("move", b"")?;
        let mut connection = Self(connection);
        let other_release = || {
            ClientError::unsupported(
                "migrating keys needs this release of larderd on all nodes; --no-move changes only the list",
            )
        };
        match connection.message(&line) {
            Ok(version) if version == PROTOCOL_VERSION => {}
            Ok(_) | Err(ClientError::Unsupported(_)) => return Err(other_release()),
            Err(error) => return Err(error),
        }
        connection.0.expect_admitted()?;
        Ok(connection)
    }

    fn message(&mut self, line: &[u8]) -> ClientResult<Vec<u8>> {
        self.0
            .block(messages::move_reply_size(line).ok_or_else(|| reply_error(line))?)
    }

    pub(super) fn call(&mut self, request: &Request) -> ClientResult<Reply> {
        let mut bytes = Vec::new();
        let message = postcard::to_vec(request).expect("all lengths are known");
        messages::move_request(&mut bytes, &message);
        self.0.send(&bytes)?;
        let line = self.0.line()?;
        postcard::from_bytes(&self.message(&line)?).map_err(|_| ClientError::unexpected(&line))
    }
}

fn unreachable(error: ClientError) -> Unreachable {
    Unreachable(match error {
        ClientError::Connect { cause, .. } => cause.to_string(),
        other => other.to_string(),
    })
}

struct SharedRelay {
    /// `None` once the links must close.
    relay: Mutex<Option<Relay>>,
    /// Signals that a link may have something to send.
    changed: Condvar,
    origin: Instant,
}

impl SharedRelay {
    fn drive(&self, index: NodeIndex, mut connection: NodeConnection) {
        let mut guard = self.relay.lock();
        while let Some(relay) = guard.as_mut() {
            let request = match relay.next(index, self.origin.elapsed()) {
                Next::Stop => return,
                Next::Wait(until) => {
                    self.changed.wait_until(&mut guard, self.origin + until);
                    continue;
                }
                Next::Send(exchange) => Request::Exchange(exchange),
            };
            let reply = MutexGuard::unlocked(&mut guard, || connection.call(&request));
            let Some(relay) = guard.as_mut() else { return };
            match reply {
                Ok(Reply::Exchanged(reply)) => {
                    if !relay.take_reply(index, reply, self.origin.elapsed()) {
                        continue;
                    }
                }
                Ok(_) => relay.lose(index, "it has given up waiting for this command".to_owned()),
                Err(error) => relay.lose(index, unreachable(error).0),
            }
            self.changed.notify_all();
        }
    }
}

pub(super) struct Nodes<'c> {
    context: &'c CliContext,
    /// See [`node_lists::declared_in`].
    declared_in: Option<&'static str>,
    refresh: Duration,
    connections: HashMap<Node, NodeConnection>,
    links: BTreeMap<NodeIndex, NodeConnection>,
    shared: Arc<SharedRelay>,
    threads: Vec<JoinHandle<()>>,
    // A stopped process would hold up clients, and a terminated one would lose the items. The threads inherit these.
    termination: DeferredTermination,
    _suspension: DeferredSuspension,
}

impl<'c> Nodes<'c> {
    pub(super) fn new(context: &'c CliContext, refresh: Duration) -> ClientResult<Self> {
        Ok(Self {
            context,
            declared_in: node_lists::declared_in(context)?,
            refresh,
            connections: HashMap::new(),
            links: BTreeMap::new(),
            shared: Arc::new(SharedRelay {
                relay: Mutex::new(None),
                changed: Condvar::new(),
                origin: Instant::now(),
            }),
            threads: Vec::new(),
            _suspension: DeferredSuspension::begin(),
            termination: DeferredTermination::begin()?,
        })
    }

    fn call(&mut self, node: &Node, request: &Request) -> ClientResult<Reply> {
        // The node may have closed an idle connection, or restarted. Every request may be repeated.
        if let Some(connection) = self.connections.get_mut(node) {
            match connection.call(request) {
                Ok(reply) => return Ok(reply),
                Err(_) => drop(self.connections.remove(node)),
            }
        }
        self.context.accept_names_of(std::slice::from_ref(node));
        let mut connection = NodeConnection::open(self.context, node)?;
        let reply = connection.call(request)?;
        self.connections.insert(node.clone(), connection);
        Ok(reply)
    }
}

impl Drop for Nodes<'_> {
    fn drop(&mut self) {
        self.close_links();
    }
}

impl Cluster for Nodes<'_> {
    fn now(&self) -> Duration {
        self.shared.origin.elapsed()
    }

    fn sleep(&mut self, time: Duration) {
        thread::sleep(time);
    }

    fn is_interrupted(&self) -> bool {
        self.termination.is_pending()
    }

    fn ask(&mut self, node: &Node, request: &Request) -> Result<Reply, Unreachable> {
        self.call(node, request).map_err(unreachable)
    }

    fn ask_on_link(
        &mut self,
        index: NodeIndex,
        node: &Node,
        request: &Request,
    ) -> Result<Reply, Unreachable> {
        let mut link = match self.links.remove(&index) {
            Some(link) => link,
            None => NodeConnection::open_link(self.context, node).map_err(unreachable)?,
        };
        let reply = link.call(request).map_err(unreachable)?;
        self.links.insert(index, link);
        Ok(reply)
    }

    fn start_relay(&mut self, relay: Relay) {
        *self.shared.relay.lock() = Some(relay);
        for (index, link) in std::mem::take(&mut self.links) {
            let shared = Arc::clone(&self.shared);
            match thread::Builder::new().spawn(move || shared.drive(index, link)) {
                Ok(thread) => self.threads.push(thread),
                Err(error) => self.with_relay(|relay| relay.lose(index, error.to_string())),
            }
        }
    }

    fn with_relay<R>(&mut self, visit: impl FnOnce(&mut Relay) -> R) -> R {
        visit(
            self.shared
                .relay
                .lock()
                .as_mut()
                .expect("the relay has been started"),
        )
    }

    fn close_links(&mut self) {
        self.links.clear();
        *self.shared.relay.lock() = None;
        self.shared.changed.notify_all();
        for thread in self.threads.drain(..) {
            // A thread that has panicked has reported that.
            drop(thread.join());
        }
    }

    fn store_list(&mut self, list: &NodeList) -> Result<(), Unreachable> {
        let stored =
            (self.context.connect()).and_then(|mut it| it.set_config(b"cluster", &list.encode()));
        stored.map_err(unreachable)
    }

    fn find_late_clients(
        &mut self,
        routes: &Routes,
    ) -> Result<Vec<(NodeIndex, Vec<u8>)>, Unreachable> {
        late_clients::find(self.context, routes).map_err(unreachable)
    }

    fn report(&mut self, event: Event<'_>) {
        summary::report(self.context, event, self.declared_in, self.refresh);
    }
}
