//! The requests that a rebalance makes of the cluster.
//!
//! [`Rebalance`](super::phases::Rebalance) makes the decisions and does no I/O. It runs as a future that
//! suspends only in [`RequestChannel::ask`], and resumes once the reply has been filled in.
//!
//! There are two drivers. `client/rebalance/nodes/driver.rs` executes the requests on real nodes. The simulation in
//! `tests` lets clients, failures and other operators act between any two requests.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::super::detect_placement::Certainty;
use super::node_memory::NodeMemory;
use super::routes::Routes;
use crate::client::ClientResult;
use crate::client::rebalance::nodes::change_feed::{Change, Changes};
use crate::protocol::client::archive::ListedItem;

/// Index of a node in [`Routes::nodes`].
pub(crate) type NodeIndex = usize;

/// Receives the reply to a request.
pub(crate) struct ReplySlot<T>(Rc<Cell<Option<T>>>);

impl<T> ReplySlot<T> {
    pub(crate) fn set(&self, reply: T) {
        self.0.set(Some(reply));
    }
}

/// Defines the request enum, and a method of [`RequestChannel`] for each request.
macro_rules! requests {
    ($($(#[$about:meta])* $name:ident, $ask:ident($($field:ident: $kind:ty),*) -> $reply:ty;)*) => {
        pub(in crate::client::rebalance) enum ClusterRequest {
            $($(#[$about])* $name($($kind,)* ReplySlot<$reply>),)*
        }

        impl RequestChannel {
            $(
                $(#[$about])*
                pub(in crate::client::rebalance) async fn $ask(&self, $($field: $kind),*) -> $reply {
                    self.ask(|reply| ClusterRequest::$name($($field,)* reply)).await
                }
            )*
        }
    };
}

requests! {
    Info, info(node: NodeIndex) -> CacheNodeInfo;
    /// Returns the next items of a node's listing, without larder's own keys. Empty at the end.
    List, list(node: NodeIndex, from: ListFrom) -> Vec<ListedItem>;
    /// Returns the CAS value of each key, or `None` if the key does not exist.
    CasValues, cas_values(node: NodeIndex, keys: Vec<Vec<u8>>) -> Vec<Option<u64>>;
    /// Migrates items from one node to another.
    Migrate, migrate(from: NodeIndex, to: NodeIndex, items: Vec<MigrationItem>) -> Vec<MigrationResult>;
    /// Changes the CAS values of items, and nothing else.
    SetCas, set_cas(node: NodeIndex, updates: Vec<CasUpdate>) -> ();
    /// Turns replicas into ordinary items, without changing their values or CAS values.
    Promote, promote(node: NodeIndex, keys: Vec<Vec<u8>>) -> ();
    /// Deletes each item if its CAS value still matches. Returns how many were deleted.
    Delete, delete(node: NodeIndex, items: Vec<(Vec<u8>, u64)>) -> u64;
    /// Deletes the items, whatever their CAS values.
    Discard, discard(node: NodeIndex, keys: Vec<Vec<u8>>) -> ();
    /// Returns the CAS value and the value of an item.
    Get, get(node: NodeIndex, key: Vec<u8>) -> Option<(u64, Vec<u8>)>;
    /// Stores one of larder's own items, which never expires if `ttl_s` is 0. Returns its CAS value, or `None` if
    /// `condition` is not met.
    Store, store(node: NodeIndex, key: &'static [u8], value: Vec<u8>, condition: StoreIf, ttl_s: u32) -> Option<u64>;
    /// Stores an entry of `config set`.
    SetEntry, set_entry(node: NodeIndex, name: &'static [u8], bytes: Vec<u8>) -> ();
    Entry, entry(node: NodeIndex, name: &'static [u8]) -> Option<Vec<u8>>;
    /// Returns the name by which the node knows this coordinator's connection; empty if it is unknown.
    Connection, connection(node: NodeIndex) -> Vec<u8>;
    /// Whether the node still has the named connection. If not, the process that opened it has exited.
    IsConnected, is_connected(node: NodeIndex, connection: Vec<u8>) -> bool;
    /// Whether the node is still replicating (`--copies`). When it sees the rebalance lock, it pauses, and drops the
    /// replicas of running primaries. The driver sleeps briefly before it replies true, so the caller can poll in a
    /// loop.
    HasReplicas, has_replicas(node: NodeIndex) -> bool;
    /// Flushes the keys with this prefix.
    FlushPrefix, flush_prefix(node: NodeIndex, prefix: Vec<u8>) -> FlushResult;
    /// Returns the client writes since the last call. Waits up to `wait` for the first write; with `None`, waits until
    /// all writes made so far have been reported.
    Changes, changes(wait: Option<Duration>) -> Changes;
    /// Returns the next part of those writes, if they did not all fit in memory. Empty at the end.
    SpilledChanges, spilled_changes() -> Vec<Change>;
    /// Starts publishing the new list, or polls a publication in progress. Publishing does not start once the deadline
    /// `until` has passed.
    Publish, publish(until: Duration) -> PublishState;
    /// Aborts the rebalance if another client has changed the list, or if a node has failed and not come back.
    CheckList, check_list() -> ();
    /// Detects the clients' hashing schemes again, under the new list. Returns the updated mapping of keys to nodes, or
    /// `None` if the previous mapping still applies. Aborts the rebalance if clients still use the old list.
    DetectSchemes, detect_schemes() -> (Certainty, Option<Routes>);
    Wait, wait(time: Duration) -> ();
}

impl ClusterRequest {
    /// The nodes to which this request is addressed.
    pub(crate) fn nodes(&self) -> Vec<NodeIndex> {
        match self {
            Self::Info(node, _)
            | Self::List(node, ..)
            | Self::CasValues(node, ..)
            | Self::SetCas(node, ..)
            | Self::Promote(node, ..)
            | Self::Delete(node, ..)
            | Self::Discard(node, ..)
            | Self::Get(node, ..)
            | Self::Store(node, ..)
            | Self::SetEntry(node, ..)
            | Self::Entry(node, ..)
            | Self::Connection(node, _)
            | Self::IsConnected(node, ..)
            | Self::HasReplicas(node, _)
            | Self::FlushPrefix(node, ..) => vec![*node],
            Self::Migrate(from, to, ..) => vec![*from, *to],
            Self::Changes(..)
            | Self::SpilledChanges(_)
            | Self::Publish(..)
            | Self::CheckList(_)
            | Self::DetectSchemes(_)
            | Self::Wait(..) => Vec::new(),
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ListFrom {
    /// Take a new listing.
    NewListing,
    /// Rewind the previous listing.
    Start,
    /// Continue after the items that were returned last.
    Cursor,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct CacheNodeInfo {
    /// The node's clock, in Unix time.
    pub(crate) time_s: u64,
    pub(crate) memory: NodeMemory,
}

#[derive(Clone, Debug)]
pub(crate) struct MigrationItem {
    pub(crate) key: Vec<u8>,
    /// The CAS value of the item to replace on the target; `None` if the key must not exist there.
    pub(crate) replaces_cas: Option<u64>,
    pub(crate) cas: u64,
}

/// A new CAS value for an item, to be set only if the item has not changed.
#[derive(Clone, Debug)]
pub(crate) struct CasUpdate {
    pub(crate) key: Vec<u8>,
    pub(crate) expected_cas: u64,
    pub(crate) new_cas: u64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum FlushResult {
    Flushed,
    Rejected,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum PublishState {
    /// The deadline for starting had passed, so no node has been sent the new list.
    NotStarted,
    /// Some nodes may already serve the new list.
    InProgress,
    /// All running nodes serve the new list.
    Done,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum MigrationResult {
    /// The item was stored. The number is the CAS value of the source item.
    Stored(u64),
    /// The item was stored, but the original has memcached's stale flag set. The original must keep its CAS value,
    /// because setting a new one would clear that flag.
    StoredStale,
    /// The source item no longer exists.
    Gone,
    /// The item on the target changed in the meantime, or the value was read too long ago. The key must be retried.
    Retry,
    /// The target is out of memory.
    Full,
    /// The target rejected the item with this error.
    Refused(String),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum StoreIf {
    Always,
    Absent,
    CasMatches(u64),
}

/// The channel between the state machine and the driver that executes its requests.
#[derive(Default)]
pub(crate) struct RequestChannel {
    request: RefCell<Option<ClusterRequest>>,
    /// The reachable nodes. Set by the driver when a node has failed or come back.
    reachable: Cell<Option<Vec<NodeIndex>>>,
    /// True while the new list is being published. A node failure then does not abort the rebalance: the state machine
    /// continues with the reachable nodes.
    pub(crate) is_interruptible: Cell<bool>,
    /// The time since an arbitrary fixed point, including any time that the machine was suspended.
    pub(crate) now: Cell<Duration>,
}

impl RequestChannel {
    async fn ask<T>(&self, request: impl FnOnce(ReplySlot<T>) -> ClusterRequest) -> T {
        let reply = Rc::new(Cell::new(None));
        *self.request.borrow_mut() = Some(request(ReplySlot(Rc::clone(&reply))));
        poll_fn(|_| reply.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    /// Runs `future`, but cancels it when a node fails or comes back. The error then lists the reachable nodes.
    pub(crate) async fn until_nodes_change<T>(
        &self,
        future: impl Future<Output = T>,
    ) -> Result<T, Vec<NodeIndex>> {
        let mut future = pin!(future);
        self.is_interruptible.set(true);
        let result = poll_fn(|context| match self.reachable.take() {
            Some(reachable) => Poll::Ready(Err(reachable)),
            None => future.as_mut().poll(context).map(Ok),
        });
        let result = result.await;
        self.is_interruptible.set(false);
        result
    }

    /// Abandons the pending request without a reply, because a node has failed or come back.
    pub(crate) fn interrupt(&self, reachable: Vec<NodeIndex>) {
        self.reachable.set(Some(reachable));
    }

    pub(crate) fn take_request(&self) -> Option<ClusterRequest> {
        self.request.borrow_mut().take()
    }

    /// Runs `future` to completion, with `serve` executing each request. The first error from `serve` aborts the run.
    pub(crate) fn drive<T>(
        &self,
        future: impl Future<Output = ClientResult<T>>,
        mut serve: impl FnMut(ClusterRequest) -> ClientResult<()>,
    ) -> ClientResult<T> {
        self.is_interruptible.set(false);
        let mut future = pin!(future);
        let mut context = Context::from_waker(Waker::noop());
        loop {
            if let Poll::Ready(result) = future.as_mut().poll(&mut context) {
                return result;
            }
            if let Some(request) = self.take_request() {
                serve(request)?;
            }
        }
    }
}
