//! Executes the requests of the rebalancing state machine on the real nodes.
//!
//! This file has the connections, threads and clocks. The migration logic is in `rules/`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::thread::{Builder, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use super::super::detect_placement::{Certainty, KnownClients};
use super::cache_node::{CacheNode, now};
use super::change_feed::ChangeFeed;
use super::node_lists;
use super::node_lists::Published;
use crate::client::connection::text;
use crate::client::rebalance::record::RebalanceRecord;
use crate::client::rebalance::rules::port::{FlushResult, MoveRequest, Place, Port, PublishState};
use crate::client::rebalance::rules::routes::Routes;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::cluster::{Node, NodeList};
use crate::report::units;

/// The keepalive interval for idle connections, and the delay between attempts to reconnect.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// How often a node is polled to see whether it has dropped its replicas.
const PAUSE_INTERVAL: Duration = Duration::from_millis(20);

/// The command gives up after more than this many connection failures.
const FAILURE_COUNT_MAX: u32 = 20;

/// The connections to the nodes, by index; `None` for an unreachable node.
pub(in crate::client::rebalance) struct CacheNodes<'c> {
    context: &'c CliContext,
    all: Vec<Option<CacheNode>>,
    /// When the last keepalive was sent.
    kept_alive: Instant,
    /// The number of items and bytes migrated so far, for the progress display.
    migrated_count: u64,
    migrated_size: u64,
}

impl<'c> CacheNodes<'c> {
    /// Connects to the nodes. An unreachable node is not an error; it is left out of `places`.
    pub(in crate::client::rebalance) fn open(
        context: &'c CliContext,
        nodes: &[Node],
    ) -> ClientResult<Self> {
        let mut all = Vec::new();
        for node in nodes {
            match CacheNode::open(context, node_lists::address(node)) {
                Ok(opened) => all.push(Some(opened)),
                Err(ClientError::Connect { .. }) => all.push(None),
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
    pub(in crate::client::rebalance) fn places(&self) -> Vec<Place> {
        let places = 0..self.all.len();
        places.filter(|place| self.all[*place].is_some()).collect()
    }

    fn each(&mut self) -> impl Iterator<Item = (Place, &mut CacheNode)> {
        let places = self.all.iter_mut().enumerate();
        places.filter_map(|(place, node)| Some((place, node.as_mut()?)))
    }

    /// The number of items that the nodes have evicted since they began to receive migrated items.
    pub(in crate::client::rebalance) fn evicted(&mut self) -> u64 {
        self.each().map(|(_, node)| node.evicted()).sum()
    }

    /// Fails if a node has settings with which the migration could lose items.
    pub(in crate::client::rebalance) fn check_settings(
        &mut self,
        routes: &Routes,
    ) -> ClientResult<()> {
        let refuse = |place: Place, why: &str| {
            let node = &routes.nodes[place];
            Err(ClientError::unsupported(format!("{node} {why}")))
        };
        let mut sizes = Vec::new();
        for (place, node) in self.each() {
            let settings = node.connection.stats(&[b"settings"])?;
            if settings.word("cas_enabled") != "yes" {
                let why = "runs without cas (-C): migration could overwrite newer values";
                return refuse(place, why);
            }
            if settings.word("dump_enabled") != "yes" {
                let why = "lists no keys (-X): restart it without -X, which empties memcached";
                return refuse(place, why);
            }
            sizes.push((settings.number("item_size_max"), place));
        }
        let old = sizes.iter().filter(|it| routes.is_listed_before(it.1));
        let new = sizes.iter().filter(|it| routes.is_listed_after(it.1));
        let largest = old.map(|(size, _)| *size).max();
        match new.min() {
            Some((size, place)) if Some(*size) < largest => {
                let why = "has a smaller item size limit (-I) than another node";
                refuse(*place, why)
            }
            _ => Ok(()),
        }
    }

    /// Whether any node has replication enabled (`--copies`).
    pub(in crate::client::rebalance) fn is_replication_enabled(&mut self) -> ClientResult<bool> {
        for (_, node) in self.each() {
            if node
                .connection
                .stats_if_any(&[b"cluster"])?
                .get("copies")
                .is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn node(&mut self, place: Place) -> ClientResult<&mut CacheNode> {
        let node = self.all.get_mut(place).and_then(Option::as_mut);
        node.ok_or(ClientError::NotFound)
    }

    /// Executes a request that needs only the node connections. Any other request is handed back to the caller.
    pub(in crate::client::rebalance) fn serve(
        &mut self,
        request: MoveRequest,
    ) -> ClientResult<Option<MoveRequest>> {
        if self.kept_alive.elapsed() >= KEEPALIVE_INTERVAL {
            // Servers with `idle_timeout` would close idle connections.
            self.kept_alive = Instant::now();
            for (_, node) in self.each() {
                node.versions(&[])?;
            }
        }
        let context = self.context;
        match request {
            MoveRequest::Facts(place, reply) => reply.set(self.node(place)?.facts()?),
            MoveRequest::List(place, from, reply) => {
                let node = self.node(place)?;
                let words = format!("{}: listing keys", node.address);
                context.progress.show(words);
                reply.set(node.list(context, from)?);
            }
            MoveRequest::Versions(place, keys, reply) => {
                reply.set(self.node(place)?.versions(&keys)?);
            }
            MoveRequest::Copy(from, to, copies, reply) => {
                let Ok([Some(source), Some(target)]) = self.all.get_disjoint_mut([from, to]) else {
                    return Err(ClientError::NotFound);
                };
                let (results, size) = source.copy(target, &copies)?;
                self.migrated_count += copies.len() as u64;
                self.migrated_size += size;

                context.progress.show(format!(
                    "{} items migrated, {}",
                    units::count(self.migrated_count),
                    units::size(self.migrated_size as f64)
                ));
                reply.set(results);
            }
            MoveRequest::Mark(place, marks, reply) => reply.set(self.node(place)?.mark(&marks)?),
            MoveRequest::Delete(place, items, reply) => {
                reply.set(self.node(place)?.delete(&items)?);
            }
            MoveRequest::Get(place, key, reply) => {
                let item = self.node(place)?.connection.get(&key)?;
                reply.set(item.map(|item| (item.cas, item.value)));
            }
            MoveRequest::Store(place, key, value, over, ttl_s, reply) => {
                reply.set(self.node(place)?.store(key, &value, over, ttl_s)?);
            }
            MoveRequest::SetEntry(place, name, bytes, reply) => {
                reply.set(self.node(place)?.connection.set_config(name, &bytes)?);
            }
            MoveRequest::Entry(place, name, reply) => {
                reply.set(self.node(place)?.connection.config(name)?);
            }
            MoveRequest::Connection(place, reply) => {
                reply.set(self.node(place)?.own_address());
            }
            MoveRequest::IsConnected(place, name, reply) => {
                let address = text(&name).parse();
                let node = self.node(place)?;
                // If the lock does not name an address, assume that its command is alive and let the lock expire.
                reply.set(address.map_or(Ok(true), |address| node.is_connected(address))?);
            }
            MoveRequest::HasReplicas(place, reply) => {
                let node = self.node(place)?;
                let report = node.connection.stats_if_any(&[b"cluster"])?;
                let has_copies = report.word("copies_paused") == "no";
                if has_copies {
                    context
                        .progress
                        .show(format!("{}: dropping replicas", node.address));
                    std::thread::sleep(PAUSE_INTERVAL);
                }
                reply.set(has_copies);
            }
            MoveRequest::FlushPrefix(place, prefix, reply) => {
                let flushed = self.node(place)?.connection.flush_prefix(&prefix, 0);
                match flushed {
                    Err(error) if error.is_connection_lost() => return Err(error),
                    Err(_) => reply.set(FlushResult::Rejected),
                    Ok(()) => reply.set(FlushResult::Flushed),
                }
            }
            MoveRequest::Wait(time, reply) => {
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

pub(in crate::client::rebalance) enum Work {
    Look,
    Move,
    Resume(RebalanceRecord),
    DryRunClean,
    Clean,
}

pub(in crate::client::rebalance) struct MoveOperation<'c> {
    pub(in crate::client::rebalance) context: &'c CliContext,
    /// The time within which every client picks up a new list.
    pub(in crate::client::rebalance) refresh: Duration,
    pub(in crate::client::rebalance) old: &'c NodeList,
    pub(in crate::client::rebalance) new: &'c NodeList,
    /// The list that was being served when the command started.
    pub(in crate::client::rebalance) listed: &'c NodeList,
    pub(in crate::client::rebalance) known: KnownClients,
    pub(in crate::client::rebalance) work: Work,
}

/// A thread that publishes the new list. Dropping the sender cancels its wait for a list from a file or DNS.
type Publication<'s> = (
    mpsc::Sender<()>,
    ScopedJoinHandle<'s, ClientResult<Published>>,
);

/// A thread that keeps trying to connect to a node. Dropping the sender cancels it.
type Reconnection<'s> = (mpsc::Sender<()>, ScopedJoinHandle<'s, Option<CacheNode>>);

/// The I/O state of a running rebalance.
pub(in crate::client::rebalance) struct ChangingCluster<'c, 's> {
    scope: &'s Scope<'s, 'c>,
    operation: &'c MoveOperation<'c>,
    pub(in crate::client::rebalance) nodes: CacheNodes<'c>,
    pub(in crate::client::rebalance) known: KnownClients,
    feed: ChangeFeed,
    routes: Arc<Routes>,
    /// The reconnection attempts for unreachable nodes, by index.
    reconnections: BTreeMap<Place, Reconnection<'s>>,
    /// The nodes that have failed during this command and not come back, and the last error.
    lost: BTreeSet<Place>,
    failure: Option<ClientError>,
    failure_count: u32,
    publication: Option<Publication<'s>>,
    pub(in crate::client::rebalance) published: Option<Published>,
}

impl<'c, 's> ChangingCluster<'c, 's> {
    pub(in crate::client::rebalance) fn new(
        scope: &'s Scope<'s, 'c>,
        operation: &'c MoveOperation<'c>,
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
        }
    }

    /// Subscribes to the change feeds of all reachable nodes.
    pub(in crate::client::rebalance) fn follow_nodes(&mut self) -> ClientResult<()> {
        let places = self.nodes.places();
        places.into_iter().try_for_each(|place| self.follow(place))
    }

    fn follow(&mut self, place: Place) -> ClientResult<()> {
        let context = self.nodes.context;
        let routes = Arc::clone(&self.routes);
        let is_moving = move |key: &[u8]| routes.linked(key, place).len() > 1;
        let node = self.nodes.node(place)?;
        let (address, own) = (&node.address, &mut node.connection);
        self.feed.follow(context, place, address, own, is_moving)
    }

    /// Executes a request. While clients may be using both lists, a node that fails or comes back interrupts the state
    /// machine, which then continues with the reachable nodes.
    pub(in crate::client::rebalance) fn serve(
        &mut self,
        port: &Port,
        request: MoveRequest,
    ) -> ClientResult<()> {
        let is_published = self.publication.is_some()
            || self.published.is_some()
            || self.operation.listed.nodes() == self.operation.new.nodes();
        if !port.is_interruptible.get() || !is_published {
            return self.answer(port, request);
        }
        if self.reconnect().is_empty() {
            let places = request.places();
            match self.answer(port, request) {
                Err(error) if error.is_connection_lost() => self.disconnect(&places, error)?,
                other => return other,
            }
        }
        port.interrupt(self.nodes.places());
        port.now.set(now());
        Ok(())
    }

    /// Closes the connections that a failed request was using, and those to any other node that does not respond.
    fn disconnect(&mut self, places: &[Place], error: ClientError) -> ClientResult<()> {
        self.failure_count += 1;
        let mut failed = Vec::new();
        for (place, node) in self.nodes.each() {
            let is_lost = places.contains(&place) || self.feed.has_failed(place);
            if is_lost || node.versions(&[]).is_err() {
                failed.push(place);
            }
        }
        if failed.is_empty() || self.failure_count > FAILURE_COUNT_MAX {
            return Err(error);
        }
        for place in failed {
            self.nodes.all[place] = None;
            self.lost.insert(place);
            let node = &self.routes.nodes[place];
            let words =
                format!("{node} does not answer. Changes on the other nodes are still migrated");
            self.nodes.context.warn(&words);
        }
        self.failure = Some(error);
        Ok(())
    }

    /// Starts or polls the reconnection of each unreachable node. Returns the nodes that have come back.
    fn reconnect(&mut self) -> Vec<Place> {
        let mut returned = Vec::new();
        for place in 0..self.nodes.all.len() {
            if self.nodes.all[place].is_some() {
                continue;
            }
            match self.reconnections.remove(&place) {
                None => {
                    let begun = self.spawn_reconnect(place);
                    self.reconnections.extend(begun.map(|begun| (place, begun)));
                }
                Some((_, thread)) if thread.is_finished() => {
                    self.nodes.all[place] = thread.join().ok().flatten();
                    match self.resubscribe(place) {
                        Ok(()) => returned.push(place),
                        Err(_) => self.nodes.all[place] = None,
                    }
                }
                Some(waiting) => drop(self.reconnections.insert(place, waiting)),
            }
        }
        returned
    }

    fn spawn_reconnect(&self, place: Place) -> Option<Reconnection<'s>> {
        let context = self.nodes.context;
        let address = node_lists::address(&self.routes.nodes[place]);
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
    fn resubscribe(&mut self, place: Place) -> ClientResult<()> {
        self.follow(place)?;
        let served = node_lists::served(&mut self.nodes.node(place)?.connection);
        if served.is_ok_and(|served| served.nodes() != self.operation.new.nodes()) {
            // The node has restarted without the new list, which must be published again.
            self.published = None;
        }
        self.lost.remove(&place);
        let words = format!("{} is reachable again", self.routes.nodes[place]);
        self.nodes.context.print_status(&words);
        Ok(())
    }

    fn answer(&mut self, port: &Port, request: MoveRequest) -> ClientResult<()> {
        let request = self.nodes.serve(request)?;
        port.now.set(now());
        match request {
            Some(MoveRequest::Changes(wait, reply)) => {
                if wait.is_none() {
                    for (place, node) in self.nodes.each() {
                        let (address, own) = (&node.address, &mut node.connection);
                        self.feed.sync(place, address, own)?;
                    }
                }
                reply.set(self.feed.take(wait.unwrap_or_default())?);
                port.now.set(now());
            }
            Some(MoveRequest::Publish(until, reply)) => {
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
            Some(MoveRequest::CheckList(reply)) => {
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
                    return Err(error);
                }
                reply.set(());
            }
            Some(MoveRequest::Rules(reply)) => {
                let routes = self.rules()?;
                reply.set((self.known.certainty, routes));
            }
            _ => {}
        }
        Ok(())
    }

    /// Starts publishing the new list in a thread, or collects the result if that thread has finished.
    fn publish(&mut self) -> ClientResult<()> {
        let operation = self.operation;
        let (context, old, new) = (operation.context, operation.old, operation.new);
        if self.publication.is_none() && self.published.is_none() {
            let (end, ended) = mpsc::channel();
            let publish = move || {
                let listed = operation.listed;
                if let Some(source) = node_lists::declared_in(context)? {
                    return node_lists::wait_until_declared(context, source, old, new, &ended);
                }
                if listed.nodes() == new.nodes() && node_lists::is_served_by_all(context, new)? {
                    let node_list = new.clone();
                    return Ok(Published {
                        node_list,
                        missed: 0,
                    });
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

    /// Detects the hashing schemes again under the new list, which may tell apart schemes that were indistinguishable
    /// under the old one.
    fn rules(&mut self) -> ClientResult<Option<Routes>> {
        let (context, new) = (self.nodes.context, self.operation.new.nodes());
        let now = match KnownClients::find(context, new, &[]) {
            Err(error @ ClientError::Refused(_)) => {
                context.warn(&format!("{error}. Orphaned keys are kept"));
                None
            }
            now => Some(now?),
        };
        self.known.certainty = match now {
            Some(now) if now.certainty != Certainty::Seen => return Ok(None),
            Some(now) => self.known.restrict(&now),
            None => Certainty::Unknown,
        };
        let is_seen = self.known.certainty == Certainty::Seen;
        let old = self.operation.old.nodes();
        Ok(is_seen.then(|| Routes::new(&self.known.rules, old, new)))
    }
}
