//! Executes the requests of the rebalancing state machine on the real nodes.
//!
//! This file has the connections, threads and clocks. The migration logic is in `rules/`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::thread::{Builder, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use super::super::detect_placement::{Certainty, KnownClients, sample_requests};
use super::super::late_clients;
use super::cache_node::{CacheNode, now};
use super::change_feed::ChangeFeed;
use super::replication;
use crate::client::connection::text;
use crate::client::key::shown;
use crate::client::node_lists;
use crate::client::node_lists::Published;
use crate::client::rebalance::record::RebalanceRecord;
use crate::client::rebalance::rules::channel::{
    ClusterRequest, FlushResult, NodeIndex, PublishState, RequestChannel,
};
use crate::client::rebalance::rules::routes::Routes;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::cluster::{Node, NodeList};
use crate::report::units;

/// The keepalive interval for idle connections, and the delay between attempts to reconnect.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// How often a node is polled to see whether it has dropped its replicas.
const PAUSE_INTERVAL: Duration = Duration::from_millis(20);

/// The coordinator gives up after more than this many connection failures.
const FAILURE_COUNT_MAX: u32 = 20;

const LATE_CLIENTS: &str = "clients still use the old node list, so do not stop any node yet. Their writes are no \
    longer forwarded: restart them or give them the new list, then repeat this command";

/// The connections to the nodes, by index; `None` for an unreachable node.
pub(crate) struct CacheNodes<'c> {
    context: &'c CliContext,
    all: Vec<Option<CacheNode>>,
    /// When the last keepalive was sent.
    kept_alive: Instant,
    /// The number of items and bytes migrated so far, for the progress display.
    migrated_count: u64,
    migrated_size: u64,
}

impl<'c> CacheNodes<'c> {
    /// Connects to the nodes. An unreachable node is not an error; it is left out of [`Self::reachable`].
    pub(crate) fn open(context: &'c CliContext, nodes: &[Node]) -> ClientResult<Self> {
        context.accept_names_of(nodes);
        let mut all = Vec::new();
        for node in nodes {
            match CacheNode::open(context, node_lists::address(node)) {
                Ok(opened) => all.push(Some(opened)),
                Err(ClientError::Connect { cause, .. }) => {
                    // Our own errors, such as a rejected certificate, are about a node that is running.
                    if cause.kind() == std::io::ErrorKind::Other {
                        context.warn(&format!("cannot connect to {node}: {cause}"));
                    }
                    all.push(None);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Self {
            context,
            all,
            kept_alive: Instant::now(),
            migrated_count: 0,
            migrated_size: 0,
        })
    }

    /// The indices of the reachable nodes.
    pub(crate) fn reachable(&self) -> Vec<NodeIndex> {
        let indices = 0..self.all.len();
        indices.filter(|index| self.all[*index].is_some()).collect()
    }

    fn each(&mut self) -> impl Iterator<Item = (NodeIndex, &mut CacheNode)> {
        let indices = self.all.iter_mut().enumerate();
        indices.filter_map(|(index, node)| Some((index, node.as_mut()?)))
    }

    /// The number of items that the nodes have evicted since they began to receive migrated items.
    pub(crate) fn count_evictions(&mut self) -> u64 {
        self.each().map(|(_, node)| node.count_evictions()).sum()
    }

    /// Fails if a node has settings with which the migration could lose items.
    pub(crate) fn check_settings(&mut self, routes: &Routes) -> ClientResult<()> {
        let refuse = |index: NodeIndex, why: &str| {
            let node = &routes.nodes[index];
            Err(ClientError::unsupported(format!("{node} {why}")))
        };
        let mut sizes = Vec::new();
        for (index, node) in self.each() {
            let settings = node.connection.stats(&[b"settings"])?;
            if settings.word("cas_enabled") != "yes" {
                let why = "runs without cas (-C): migration could overwrite newer values";
                return refuse(index, why);
            }
            if settings.word("dump_enabled") != "yes" {
                let why = "lists no keys (-X): restart it without -X, which empties memcached";
                return refuse(index, why);
            }
            sizes.push((settings.number("item_size_max"), index));
        }
        let old = sizes.iter().filter(|it| routes.is_in_old_list(it.1));
        let new = sizes.iter().filter(|it| routes.is_in_new_list(it.1));
        let largest = old.map(|(size, _)| *size).max();
        match new.min() {
            Some((size, index)) if Some(*size) < largest => {
                let why = "has a smaller item size limit (-I) than another node";
                refuse(*index, why)
            }
            _ => Ok(()),
        }
    }

    /// Fails if an added node is a listed server under a second address, whose items a migration would all delete.
    pub(crate) fn check_distinct(&mut self, routes: &Routes) -> ClientResult<()> {
        let (mut listed, added): (Vec<_>, Vec<_>) =
            self.each().partition(|it| routes.is_in_old_list(it.0));
        for (added_index, added) in added {
            for (index, node) in &mut listed {
                if added.is_same_server(node)? {
                    return Err(ClientError::refused(format!(
                        "{} is the same server as {}: change its entry with --no-move",
                        routes.nodes[added_index], routes.nodes[*index]
                    )));
                }
            }
        }
        Ok(())
    }

    fn node(&mut self, index: NodeIndex) -> ClientResult<&mut CacheNode> {
        let node = self.all.get_mut(index).and_then(Option::as_mut);
        node.ok_or(ClientError::NotFound)
    }

    /// Executes a request that needs only the node connections. Any other request is handed back to the caller.
    pub(crate) fn serve(
        &mut self,
        request: ClusterRequest,
    ) -> ClientResult<Option<ClusterRequest>> {
        if self.kept_alive.elapsed() >= KEEPALIVE_INTERVAL {
            // Servers with `idle_timeout` would close idle connections.
            self.kept_alive = Instant::now();
            for (_, node) in self.each() {
                node.cas_values(&[])?;
            }
        }
        let context = self.context;
        match request {
            ClusterRequest::Info(index, reply) => reply.set(self.node(index)?.info()?),
            ClusterRequest::List(index, from, reply) => {
                let node = self.node(index)?;
                let words = format!("{}: listing keys", node.address);
                context.progress.show(words);
                reply.set(node.list(context, from)?);
            }
            ClusterRequest::CasValues(index, keys, reply) => {
                reply.set(self.node(index)?.cas_values(&keys)?);
            }
            ClusterRequest::Migrate(from, to, items, reply) => {
                let Ok([Some(source), Some(target)]) = self.all.get_disjoint_mut([from, to]) else {
                    return Err(ClientError::NotFound);
                };
                let (results, size) = source.migrate(target, &items)?;
                self.migrated_count += items.len() as u64;
                self.migrated_size += size;

                context.progress.show(format!(
                    "{} migrated, {}",
                    units::counted(self.migrated_count, "item"),
                    units::size(self.migrated_size as f64)
                ));
                reply.set(results);
            }
            ClusterRequest::SetCas(index, updates, reply) => {
                reply.set(self.node(index)?.set_cas(&updates)?)
            }
            ClusterRequest::Promote(index, keys, reply) => {
                reply.set(self.node(index)?.promote(&keys)?);
            }
            ClusterRequest::Delete(index, items, reply) => {
                reply.set(self.node(index)?.delete(&items)?);
            }
            ClusterRequest::Discard(index, keys, reply) => {
                reply.set(self.node(index)?.discard(&keys)?);
            }
            ClusterRequest::Get(index, key, reply) => {
                let item = self.node(index)?.connection.get(&key)?;
                reply.set(item.map(|item| (item.cas, item.value)));
            }
            ClusterRequest::Store(index, key, value, condition, ttl_s, reply) => {
                reply.set(self.node(index)?.store(key, &value, condition, ttl_s)?);
            }
            ClusterRequest::SetEntry(index, name, bytes, reply) => {
                reply.set(self.node(index)?.connection.set_config(name, &bytes)?);
            }
            ClusterRequest::Entry(index, name, reply) => {
                reply.set(self.node(index)?.connection.config(name)?);
            }
            ClusterRequest::Connection(index, reply) => {
                reply.set(self.node(index)?.own_address());
            }
            ClusterRequest::IsConnected(index, name, reply) => {
                let address = text(&name).parse();
                let node = self.node(index)?;
                // If the lock item does not contain its holder's address, assume that the holder is alive, and wait for
                // the lock to expire.
                reply.set(address.map_or(Ok(true), |address| node.is_connected(address))?);
            }
            ClusterRequest::HasReplicas(index, reply) => {
                let node = self.node(index)?;
                let report = node.connection.stats_if_any(&[b"cluster"])?;
                let has_replicas = replication::is_running(&report);
                if has_replicas {
                    context
                        .progress
                        .show(format!("{}: dropping replicas", node.address));
                    std::thread::sleep(PAUSE_INTERVAL);
                }
                reply.set(has_replicas);
            }
            ClusterRequest::FlushPrefix(index, prefix, reply) => {
                let flushed = self.node(index)?.connection.flush_prefix(&prefix, 0);
                match flushed {
                    Err(error) if error.is_connection_lost() => return Err(error),
                    Err(_) => reply.set(FlushResult::Rejected),
                    Ok(()) => reply.set(FlushResult::Flushed),
                }
            }
            ClusterRequest::Wait(time, reply) => {
                let words = "waiting for the lock of another rebalance";
                context.progress.show(words);
                std::thread::sleep(time);
                reply.set(());
            }
            other => return Ok(Some(other)),
        }
        Ok(None)
    }
}

pub(crate) enum Work {
    DryRun,
    Migrate,
    Resume(RebalanceRecord),
    /// Deletes the migrated items of a change whose list no node serves, and replaces its record with this one.
    Abandon(RebalanceRecord),
    DryRunClean,
    Clean,
}

pub(crate) struct RebalanceOperation<'c> {
    pub(crate) context: &'c CliContext,
    /// The time within which every client picks up a new list.
    pub(crate) refresh: Duration,
    pub(crate) old: &'c NodeList,
    pub(crate) new: &'c NodeList,
    /// The list that was being served when the coordinator started.
    pub(crate) listed: &'c NodeList,
    pub(crate) known: KnownClients,
    pub(crate) work: Work,
}

/// A thread that publishes the new list. Dropping the sender cancels its wait for a list from a file or DNS.
type Publication<'s> = (
    mpsc::Sender<()>,
    ScopedJoinHandle<'s, ClientResult<Published>>,
);

/// A thread that keeps trying to connect to a node. Dropping the sender cancels it.
type Reconnection<'s> = (mpsc::Sender<()>, ScopedJoinHandle<'s, Option<CacheNode>>);

/// The I/O state of a running rebalance.
pub(crate) struct ClusterDriver<'c, 's> {
    scope: &'s Scope<'s, 'c>,
    operation: &'c RebalanceOperation<'c>,
    pub(crate) nodes: CacheNodes<'c>,
    pub(crate) known: KnownClients,
    feed: ChangeFeed,
    routes: Arc<Routes>,
    /// The reconnection attempts for unreachable nodes, by index.
    reconnections: BTreeMap<NodeIndex, Reconnection<'s>>,
    /// The nodes that have failed during this rebalance and not come back, and the last error.
    lost: BTreeSet<NodeIndex>,
    failure: Option<ClientError>,
    failure_count: u32,
    publication: Option<Publication<'s>>,
    pub(crate) published: Option<Published>,
    /// The requests under the new list do not match the hashing schemes for which the keys were migrated.
    pub(crate) has_unexplained_requests: bool,
}

impl<'c, 's> ClusterDriver<'c, 's> {
    pub(crate) fn new(
        scope: &'s Scope<'s, 'c>,
        operation: &'c RebalanceOperation<'c>,
        nodes: CacheNodes<'c>,
        routes: Arc<Routes>,
    ) -> Self {
        Self {
            routes,
            reconnections: BTreeMap::new(),
            lost: BTreeSet::new(),
            failure: None,
            failure_count: 0,
            scope,
            operation,
            nodes,
            known: operation.known.clone(),
            feed: ChangeFeed::new(),
            publication: None,
            published: None,
            has_unexplained_requests: false,
        }
    }

    /// Subscribes to the change feeds of all reachable nodes.
    pub(crate) fn subscribe_all(&mut self) -> ClientResult<()> {
        let indices = self.nodes.reachable();
        indices
            .into_iter()
            .try_for_each(|index| self.subscribe(index))
    }

    fn subscribe(&mut self, index: NodeIndex) -> ClientResult<()> {
        let context = self.nodes.context;
        let routes = Arc::clone(&self.routes);
        let is_migrating = move |key: &[u8]| routes.linked(key, index).len() > 1;
        let node = self.nodes.node(index)?;
        let address = &node.address;
        let own = &mut node.connection;
        self.feed
            .subscribe(context, index, address, own, is_migrating)
    }

    /// Executes a request. While clients may be using both lists, a node that fails or comes back interrupts the state
    /// machine, which then continues with the reachable nodes.
    pub(crate) fn serve(
        &mut self,
        channel: &RequestChannel,
        request: ClusterRequest,
    ) -> ClientResult<()> {
        let is_published = self.publication.is_some()
            || self.published.is_some()
            || self.operation.listed.nodes() == self.operation.new.nodes();
        if !channel.is_interruptible.get() || !is_published {
            return self.execute(channel, request);
        }
        if self.reconnect().is_empty() {
            let indices = request.nodes();
            match self.execute(channel, request) {
                Err(error) if error.is_connection_lost() => self.disconnect(&indices, error)?,
                other => return other,
            }
        }
        channel.interrupt(self.nodes.reachable());
        channel.now.set(now());
        Ok(())
    }

    /// Closes the connections that a failed request was using, and those to any other node that does not respond.
    fn disconnect(&mut self, indices: &[NodeIndex], error: ClientError) -> ClientResult<()> {
        self.failure_count += 1;
        let mut failed = Vec::new();
        for (index, node) in self.nodes.each() {
            let is_lost = indices.contains(&index) || self.feed.has_failed(index);
            if is_lost || node.cas_values(&[]).is_err() {
                failed.push(index);
            }
        }
        if failed.is_empty() || self.failure_count > FAILURE_COUNT_MAX {
            return Err(error);
        }
        for index in failed {
            self.nodes.all[index] = None;
            self.lost.insert(index);
            let node = &self.routes.nodes[index];
            let words =
                format!("{node} does not answer. Changes on the other nodes are still migrated");
            self.nodes.context.warn(&words);
        }
        self.failure = Some(error);
        Ok(())
    }

    /// Starts or polls the reconnection of each unreachable node. Returns the nodes that have come back.
    fn reconnect(&mut self) -> Vec<NodeIndex> {
        let mut returned = Vec::new();
        for index in 0..self.nodes.all.len() {
            if self.nodes.all[index].is_some() {
                continue;
            }
            match self.reconnections.remove(&index) {
                None => {
                    let begun = self.spawn_reconnect(index);
                    self.reconnections.extend(begun.map(|begun| (index, begun)));
                }
                Some((_, thread)) if thread.is_finished() => {
                    self.nodes.all[index] = thread.join().ok().flatten();
                    match self.resubscribe(index) {
                        Ok(()) => returned.push(index),
                        Err(_) => self.nodes.all[index] = None,
                    }
                }
                Some(waiting) => drop(self.reconnections.insert(index, waiting)),
            }
        }
        returned
    }

    fn spawn_reconnect(&self, index: NodeIndex) -> Option<Reconnection<'s>> {
        let context = self.nodes.context;
        let address = node_lists::address(&self.routes.nodes[index]);
        let (end, ended) = mpsc::channel();
        let connect = move || loop {
            if let Ok(node) = CacheNode::open(context, address.clone()) {
                return Some(node);
            }
            if ended.recv_timeout(KEEPALIVE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return None;
            }
        };
        let thread = Builder::new().spawn_scoped(self.scope, connect);
        Some((end, thread.ok()?))
    }

    /// Resubscribes to the change feed of a node that has come back.
    fn resubscribe(&mut self, index: NodeIndex) -> ClientResult<()> {
        self.subscribe(index)?;
        let served = node_lists::served(&mut self.nodes.node(index)?.connection);
        if served.is_ok_and(|served| served.nodes() != self.operation.new.nodes()) {
            // The node has restarted without the new list, which must be published again.
            self.published = None;
        }
        self.lost.remove(&index);
        let words = format!("{} is reachable again", self.routes.nodes[index]);
        self.nodes.context.print_status(&words);
        Ok(())
    }

    fn execute(&mut self, channel: &RequestChannel, request: ClusterRequest) -> ClientResult<()> {
        let request = self.nodes.serve(request)?;
        channel.now.set(now());
        match request {
            Some(ClusterRequest::Changes(wait, reply)) => {
                if wait.is_none() {
                    self.sync_feed()?;
                }
                reply.set(self.feed.take(wait.unwrap_or_default())?);
                if let Some(cause) = self.feed.take_buffer_error() {
                    self.nodes.context.warn(&format!(
                        "cannot buffer the writes of clients, so all keys are compared again: {cause}"
                    ));
                }
                channel.now.set(now());
            }
            Some(ClusterRequest::SpilledChanges(reply)) => reply.set(self.feed.take_spilled()?),
            Some(ClusterRequest::Publish(until, reply)) => {
                // Once the list is published, recovering from a node failure deletes recently written keys.
                self.feed.check()?;
                let has_begun = self.publication.is_some() || self.published.is_some();
                if has_begun || now() < until {
                    self.publish()?;
                    reply.set(match self.published {
                        Some(_) => PublishState::Done,
                        None => PublishState::InProgress,
                    });
                } else {
                    reply.set(PublishState::NotStarted);
                }
            }
            Some(ClusterRequest::CheckList(reply)) => {
                let published = self.published.as_ref();
                let listed =
                    published.map_or(self.operation.listed, |published| &published.node_list);
                if node_lists::node_list(self.nodes.context)?.nodes() != listed.nodes() {
                    return Err(ClientError::ConditionFailed(
                        "another client has changed the node list meanwhile; repeat the command",
                    ));
                }
                if !self.lost.is_empty()
                    && let Some(error) = self.failure.take()
                {
                    let lost = self.lost.iter().map(|index| &self.routes.nodes[*index]);
                    return Err(node_lists::error_at(lost, error));
                }
                reply.set(());
            }
            Some(ClusterRequest::DetectSchemes(reply)) => {
                let routes = self.detect_schemes()?;
                reply.set((self.known.certainty, routes));
            }
            _ => {}
        }
        Ok(())
    }

    /// Waits until the nodes have reported all writes so far.
    fn sync_feed(&mut self) -> ClientResult<()> {
        for (index, node) in self.nodes.each() {
            self.feed.sync(index, &node.address, &mut node.connection)?;
        }
        Ok(())
    }

    /// Whether a node of the new list is unreachable, as it already was for the coordinator that was interrupted.
    fn has_absent_node(&self) -> bool {
        let Work::Resume(record) = &self.operation.work else {
            return false;
        };
        self.nodes.all.iter().enumerate().any(|(index, node)| {
            node.is_none()
                && self.routes.is_in_new_list(index)
                && record.start_cas(index).is_none_or(|cas| cas == 0)
        })
    }

    /// Starts publishing the new list in a thread, or collects the result if that thread has finished.
    fn publish(&mut self) -> ClientResult<()> {
        let operation = self.operation;
        let context = operation.context;
        let old = operation.old;
        let new = operation.new;
        if self.publication.is_none() && self.published.is_none() {
            let (end, ended) = mpsc::channel();
            let listed = operation.listed;
            let was_published = listed.nodes() == new.nodes() && !self.has_absent_node();
            let publish = move || {
                if let Some(source) = node_lists::declared_in(context)? {
                    return node_lists::wait_until_declared(context, source, old, new, &ended);
                }
                if was_published && node_lists::is_served_by_all(context, new)? {
                    return Ok(Published::complete(new.clone()));
                }
                node_lists::publish(context, listed, new.nodes().to_vec())
            };
            let thread = Builder::new().spawn_scoped(self.scope, publish)?;
            self.publication = Some((end, thread));
        }
        let publication = &mut self.publication;
        if let Some((_, thread)) = publication.take_if(|(_, thread)| thread.is_finished()) {
            let failed = |_| ClientError::local("a thread has failed");
            self.published = Some(thread.join().map_err(failed)??);
            context.print_status(&format!(
                "the new node list is published, clients follow within {}",
                units::duration_us(operation.refresh.as_secs_f64() * 1e6)
            ));
        }
        Ok(())
    }

    /// Checks that all clients have the new list. Also detects the hashing schemes again, because that list may tell
    /// apart schemes that were indistinguishable under the old one.
    fn detect_schemes(&mut self) -> ClientResult<Option<Routes>> {
        // A new watcher also gets the events that are still queued, and the last forwarded writes would look like those
        // of a client with the old list.
        self.sync_feed()?;
        let context = self.nodes.context;
        let [old, new] = [self.operation.old, self.operation.new].map(NodeList::nodes);
        let all = &self.routes.nodes;
        let sample = sample_requests(context, all)?;
        let in_use = late_clients::nodes_in_use(&self.routes, &sample, &self.nodes.reachable());
        if !in_use.is_empty() {
            for (&index, key) in &in_use {
                context.warn(&format!(
                    "{} still gets requests for the key {}",
                    all[index],
                    shown(key)
                ));
            }
            let in_use = in_use.into_keys().map(|index| &all[index]);
            return Err(node_lists::failure_of(in_use, LATE_CLIENTS));
        }
        let sample = sample.renumbered(|index| new.iter().position(|node| *node == all[index]));
        self.known.certainty = match KnownClients::from_requests(context, new, &sample) {
            Ok(now) if now.certainty != Certainty::Seen => return Ok(None),
            Ok(now) => self.known.restrict(&now),
            // The requests made sense under the old list, so not all clients have switched.
            Err(_) if self.known.certainty == Certainty::Seen => {
                return Err(node_lists::failure_of(old, LATE_CLIENTS));
            }
            Err(_) => Certainty::Unknown,
        };
        self.has_unexplained_requests = self.known.certainty == Certainty::Unknown;
        let failover = self.routes.failover.clone();
        Ok(Some(Routes::new(&self.known.rules, old, new, failover)))
    }
}
