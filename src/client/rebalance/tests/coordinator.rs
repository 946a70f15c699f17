//! A simulated coordinator: the real state machine, with a stand-in for `nodes/driver.rs`.

use std::future::Future;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::super::record::RebalanceRecord;
use super::cluster::{
    Defect, LoggedChange, NODE_COUNT, REFRESH, SimulatedCluster, SimulatedItem, nodes,
};
use super::replication::replication_rules;
use crate::client::rebalance::detect_placement::Certainty;
use crate::client::rebalance::nodes::change_feed::{Changes, Effect};
use crate::client::rebalance::rules::channel::{
    CacheNodeInfo, ClusterRequest, FlushResult, ListFrom, MigrationResult, PublishState,
    RequestChannel, StoreIf,
};
use crate::client::rebalance::rules::lock::READ_AGE_MAX;
use crate::client::rebalance::rules::node_memory::NodeMemory;
use crate::client::rebalance::rules::phases::{Rebalance, RebalanceOptions};
use crate::client::rebalance::rules::routes::{Failover, Routes};
use crate::client::{ClientError, ClientResult};
use crate::cluster::own_keys::{NODE_CHANGE_OWNER, is_own_key};
use crate::cluster::placement::{Client, PlacementRules};
use crate::cluster::replication::Safeguard;
use crate::protocol::client::archive::ListedItem;

/// Time after which a node reports a change.
const LOG_DELAY: Duration = Duration::from_millis(10);

pub(super) enum Exit {
    Finished,
    Failed(String),
}

/// The progress of the current request. Other actors can run between any two of its items.
#[derive(Default)]
struct Progress {
    index: usize,
    cas_values: Vec<Option<u64>>,
    read: Vec<Option<SimulatedItem>>,
    results: Vec<MigrationResult>,
    begun: Duration,
    deleted: u64,
}

pub(super) struct SimulatedCoordinator {
    pub(super) number: usize,
    /// How the nodes name this coordinator as the holder of the lock.
    token: Vec<u8>,
    pub(super) wakes: Duration,
    pub(super) is_suspended: bool,
    /// No other coordinator has run since this one began.
    pub(super) is_alone: bool,
    /// The coordinator is forwarding client writes in both directions.
    pub(super) is_syncing: bool,
    channel: Rc<RequestChannel>,
    future: Pin<Box<dyn Future<Output = ClientResult<()>>>>,
    request: Option<Rc<ClusterRequest>>,
    progress: Progress,
    /// Maps the state machine's node indices (`NodeIndex`) to the nodes of the simulation.
    simulated_nodes: Vec<usize>,
    /// For each node in `simulated_nodes`, the start time of the process to which the coordinator is connected. A
    /// different start time reveals a restart.
    connections: Vec<Option<Duration>>,
    /// The nodes that were reachable when the coordinator began.
    initially_reachable: Vec<usize>,
    new: Vec<usize>,
    /// The node list that the coordinator expects the cluster to be serving.
    listed: Vec<usize>,
    certainty: Certainty,
    lists: Vec<Vec<ListedItem>>,
    /// For each node, how many lines of its change log the coordinator has read.
    read: [usize; NODE_COUNT],
    about: String,
}

fn text(list: &[usize]) -> String {
    list.iter().map(ToString::to_string).collect()
}

pub(super) fn parse(text: &str) -> Vec<usize> {
    text.bytes().map(|byte| usize::from(byte - b'0')).collect()
}

/// The expiry time for a TTL. Nodes count whole seconds, and their clocks tick at different moments.
fn end_of_ttl(node: usize, now: Duration, ttl_s: u32) -> Duration {
    let part = Duration::from_secs(1) * u32::try_from(node).unwrap() / 4;
    Duration::from_secs((now + part).as_secs() + u64::from(ttl_s)) - part
}

/// For each of these nodes, when it last started; `None` if it is down.
fn connections(cluster: &SimulatedCluster, nodes: &[usize]) -> Vec<Option<Duration>> {
    let start = |node: &usize| cluster.nodes[*node].started(cluster.now);
    nodes.iter().map(start).collect()
}

/// Looks up the rebalance record in the same way as the real coordinator.
fn found_record(cluster: &SimulatedCluster) -> Option<Vec<u8>> {
    let channel = RequestChannel::default();
    let mut running = cluster.list.clone();
    running.retain(|node| cluster.nodes[*node].started(cluster.now).is_some());
    let find = async { Ok(RebalanceRecord::find(&channel, &running).await) };
    let found = channel.drive(find, |request| {
        match request {
            ClusterRequest::Entry(node, name, reply) => {
                reply.set(cluster.nodes[node].entries.get(name).cloned());
            }
            ClusterRequest::Get(node, key, reply) => {
                let item = cluster.nodes[node].get(&key, cluster.now);
                reply.set(item.map(|item| (item.cas, item.value.clone())));
            }
            _ => unreachable!("another request"),
        }
        Ok(())
    });
    found.unwrap()
}

/// Determines the failed nodes of the list `old` in the same way as the real coordinator.
fn failover(
    cluster: &SimulatedCluster,
    old: &[usize],
    resumed: Option<&RebalanceRecord>,
) -> Failover {
    if cluster.links.is_empty() || cluster.defect == Some(Defect::NoStandIns) {
        return Failover::default();
    }
    let failed = match resumed {
        Some(record) => record.failed_nodes(old.len()),
        None => Vec::from_iter(old.iter().position(|node| cluster.lost == Some(*node))),
    };
    let rules = replication_rules();
    Failover { failed, rules }
}

/// What becomes of an unfinished rebalance.
enum Sequel {
    Resume { old: Vec<usize>, new: Vec<usize> },
    Abandon(RebalanceRecord),
    None,
}

/// Decides in the same way as the real coordinator.
fn sequel(unfinished: Option<&RebalanceRecord>, listed: &[usize], target: &[usize]) -> Sequel {
    let Some(record) = unfinished else {
        return Sequel::None;
    };
    let lists = String::from_utf8(record.lists.clone()).unwrap();
    let [old, new, is_known] = lists.split('|').collect::<Vec<_>>()[..] else {
        unreachable!("three parts");
    };
    let (old, new) = (parse(old), parse(new));
    if new == listed || old == listed && new == target {
        return Sequel::Resume { old, new };
    }
    if old != listed {
        return Sequel::None;
    }
    Sequel::Abandon(record.clone().abandoned(match is_known {
        "true" => Certainty::Seen,
        _ => Certainty::Unknown,
    }))
}

impl SimulatedCoordinator {
    /// Starts a coordinator that changes the node list to `target`. Returns `None` if a node is restarting, unless
    /// the coordinator resumes an interrupted rebalance whose list is already published.
    pub(super) fn begin(
        cluster: &SimulatedCluster,
        number: usize,
        target: &[usize],
        certainty: Certainty,
    ) -> Option<Self> {
        let found = found_record(cluster);
        // Vary the clock between coordinators, as if they ran on different operators' machines.
        let unix_us = 1_766_000_000_000_000 + number as u64 * 7_000_000 % 50_000_000;
        let listed = cluster.list.clone();
        let record = found.as_deref();
        let record = record.map(|bytes| RebalanceRecord::parse(bytes, unix_us));
        let unfinished = record.filter(RebalanceRecord::is_unfinished);
        let (old, new, is_resumed, abandoned) = match sequel(unfinished.as_ref(), &listed, target) {
            Sequel::Resume { old, new } => (old, new, true, None),
            Sequel::Abandon(record) => (listed.clone(), listed.clone(), false, Some(record)),
            Sequel::None => (listed.clone(), target.to_vec(), false, None),
        };
        let is_known = certainty != Certainty::Unknown;
        let clients: &[Client] = match certainty {
            Certainty::Unknown => &[
                Client::Gomemcache,
                Client::PythonMemcached,
                Client::Libmemcached,
            ],
            _ => &[Client::Gomemcache],
        };
        let rules = PlacementRules {
            clients: clients.to_vec(),
            unhashed: Vec::new(),
        };
        let failover = failover(cluster, &old, unfinished.as_ref().filter(|_| is_resumed));
        let routes = Routes::new(&rules, &nodes(&old), &nodes(&new), failover);
        let routes = Arc::new(match certainty {
            Certainty::Unknown => routes.with_duplicates(),
            Certainty::Named | Certainty::Seen => routes,
        });
        let mut simulated_nodes = old.clone();
        simulated_nodes.extend(new.iter().filter(|node| !old.contains(node)));
        let connections = connections(cluster, &simulated_nodes);
        let is_reachable = |node_index: &usize| connections[*node_index].is_some();
        let initially_reachable: Vec<usize> =
            (0..simulated_nodes.len()).filter(is_reachable).collect();
        let expected = simulated_nodes
            .iter()
            .filter(|node| cluster.lost != Some(**node));
        if initially_reachable.len() < expected.count() && !(is_resumed && new == listed) {
            return None;
        }
        let node_index = |node: &usize| simulated_nodes.iter().position(|other| other == node);
        let channel = Rc::new(RequestChannel::default());
        channel.now.set(cluster.now);
        let options = RebalanceOptions {
            refresh: REFRESH,
            rate: None,
            unix_us,
            lists: format!("{}|{}|{is_known}", text(&old), text(&new)).into_bytes(),
            reachable: initially_reachable.clone(),
            listed: listed
                .iter()
                .filter_map(node_index)
                .filter(is_reachable)
                .collect(),
            found,
        };
        let is_published = new == listed;
        let about = format!("{old:?} to {new:?}, resumed: {is_resumed}");
        let own_channel = Rc::clone(&channel);
        let future = async move {
            let mut rebalance = Rebalance::new(&own_channel, routes, certainty, options);
            let result = match (abandoned, unfinished) {
                // The rest of the command is another coordinator.
                (Some(record), _) => (rebalance.abandon(&record).await)
                    .and(Err(ClientError::ConditionFailed("a change was abandoned"))),
                (None, Some(record)) if is_resumed => rebalance.resume(&record, is_published).await,
                _ => rebalance.run().await,
            };
            if result.is_err() {
                rebalance.release().await;
            }
            result
        };
        Some(Self {
            number,
            token: unix_us.to_string().into_bytes(),
            wakes: cluster.now,
            is_suspended: false,
            is_alone: true,
            is_syncing: false,
            channel,
            future: Box::pin(future),
            request: None,
            progress: Progress::default(),
            lists: vec![Vec::new(); simulated_nodes.len()],
            read: std::array::from_fn(|node| cluster.nodes[node].log.len()),
            simulated_nodes,
            connections,
            initially_reachable,
            new,
            listed,
            certainty,
            about,
        })
    }

    pub(super) fn about(&self) -> &str {
        &self.about
    }

    /// Whether the coordinator is running, and would continue if this node failed now. For that, another node must
    /// confirm its lock.
    pub(super) fn survives_failure_of(&self, failed: usize, cluster: &SimulatedCluster) -> bool {
        let confirms = |node: &usize| {
            *node != failed && cluster.nodes[*node].entries.contains_key(NODE_CHANGE_OWNER)
        };
        !self.is_suspended
            && self.channel.is_interruptible.get()
            && self.simulated_nodes.iter().any(confirms)
    }

    /// Whether the coordinator may be between a lock check and the write that relies on it. A long suspension at that
    /// point is not simulated.
    pub(super) fn is_storing(&self) -> bool {
        matches!(
            self.request.as_deref(),
            Some(
                ClusterRequest::Store(..) | ClusterRequest::SetEntry(..) | ClusterRequest::Get(..)
            )
        )
    }

    /// Whether another coordinator has locked this node since this one did.
    fn has_successor(&self, cluster: &SimulatedCluster, node: usize) -> bool {
        let holder = cluster.nodes[node].entries.get(NODE_CHANGE_OWNER);
        holder.is_some_and(|holder| *holder != self.token)
    }

    /// Executes the next step of the current request, or polls the state machine for a new one.
    pub(super) fn step(&mut self, cluster: &mut SimulatedCluster) -> Option<Exit> {
        self.channel.now.set(cluster.now);
        if let Some(request) = self.request.clone() {
            let connections = connections(cluster, &self.simulated_nodes);
            if cluster.defect == Some(Defect::UnnoticedRestart) {
                self.connections = connections;
            } else if connections != self.connections {
                let is_lost =
                    |node_index: &usize| connections[*node_index] != self.connections[*node_index];
                let has_failed = request.nodes().iter().any(is_lost)
                    || matches!(
                        *request,
                        ClusterRequest::Changes(..) | ClusterRequest::Publish(..)
                    );
                if !self.channel.is_interruptible.get() || cluster.list != self.new {
                    if has_failed {
                        return Some(Exit::Failed("a node has failed".to_owned()));
                    }
                } else if has_failed || self.progress.index == 0 {
                    self.reconnect(cluster, connections);
                    return None;
                }
            }
            match self.serve(cluster, &request) {
                Ok(ControlFlow::Break(())) => self.request = None,
                Ok(ControlFlow::Continue(())) => self.progress.index += 1,
                Err(reason) => return Some(Exit::Failed(reason)),
            }
            return None;
        }
        let mut context = Context::from_waker(Waker::noop());
        match self.future.as_mut().poll(&mut context) {
            Poll::Ready(Ok(())) => Some(Exit::Finished),
            Poll::Ready(Err(error)) => Some(Exit::Failed(error.to_string())),
            Poll::Pending => {
                self.request = self.channel.take_request().map(Rc::new);
                self.progress = Progress {
                    begun: cluster.now,
                    ..Progress::default()
                };
                None
            }
        }
    }

    /// Does what `nodes/driver.rs` does when a node has failed or come back.
    fn reconnect(
        &mut self,
        cluster: &mut SimulatedCluster,
        mut connections: Vec<Option<Duration>>,
    ) {
        for (node_index, &node) in self.simulated_nodes.iter().enumerate() {
            if connections[node_index] != self.connections[node_index] {
                self.read[node] = cluster.nodes[node].log.len();
                // If the node has restarted, the coordinator first loses its connection, and only reconnects on a later
                // call.
                if self.connections[node_index].is_some() {
                    connections[node_index] = None;
                }
            }
        }
        self.connections = connections;
        let simulated_nodes = 0..self.simulated_nodes.len();
        let reachable =
            simulated_nodes.filter(|node_index| self.connections[*node_index].is_some());
        self.channel.interrupt(reachable.collect());
        self.request = None;
        let number = self.number;
        cluster.trace_event(|| format!("coordinator {number} goes on with other connections"));
    }

    /// Executes the next part of the request. Breaks once the request is complete.
    #[expect(clippy::too_many_lines, reason = "one arm for each request")]
    fn serve(
        &mut self,
        cluster: &mut SimulatedCluster,
        request: &ClusterRequest,
    ) -> Result<ControlFlow<()>, String> {
        let now = cluster.now;
        let defect = cluster.defect;
        let index = self.progress.index;
        match request {
            ClusterRequest::Info(_, reply) => {
                reply.set(CacheNodeInfo {
                    time_s: now.as_secs(),
                    memory: NodeMemory {
                        limit: 1 << 30,
                        ..NodeMemory::default()
                    },
                });
            }
            ClusterRequest::List(node_index, from, reply) => {
                if *from == ListFrom::NewListing {
                    let node = self.simulated_nodes[*node_index];
                    let items = cluster.nodes[node].items.iter();
                    let items = items.filter(|(key, item)| {
                        !is_own_key(key)
                            && (!item.stamp.is_replica || cluster.lists_replica(node, key))
                    });
                    let items = items.map(|(key, item)| ListedItem {
                        key: key.clone(),
                        cas: item.cas,
                        size: 50,
                        ..ListedItem::default()
                    });
                    self.lists[*node_index] = items.collect();
                }
                reply.set(match from {
                    ListFrom::Cursor => Vec::new(),
                    _ => self.lists[*node_index].clone(),
                });
            }
            ClusterRequest::CasValues(node_index, keys, reply) => {
                let item = cluster.nodes[self.simulated_nodes[*node_index]].get(&keys[index], now);
                self.progress.cas_values.push(item.map(|item| item.cas));
                if index + 1 < keys.len() {
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(std::mem::take(&mut self.progress.cas_values));
            }
            ClusterRequest::Migrate(from, to, items, reply) => {
                let [source, target] =
                    [*from, *to].map(|node_index| self.simulated_nodes[node_index]);
                if let Some(migration) = items.get(index) {
                    let item = cluster.nodes[source].get(&migration.key, now).cloned();
                    self.progress.read.push(item);
                    return Ok(ControlFlow::Continue(()));
                }
                let index = index - items.len();
                let migration = &items[index];
                let read = self.progress.read[index].take();
                let is_late = now > self.progress.begun + READ_AGE_MAX;
                let node = &mut cluster.nodes[target];
                let present = node.get(&migration.key, now).map(|item| item.cas);
                let is_backward = self.is_syncing && !self.new.contains(&target);
                self.progress.results.push(match read {
                    None => MigrationResult::Gone,
                    Some(item) if defect == Some(Defect::OneDirection) && is_backward => {
                        MigrationResult::Stored(item.cas)
                    }
                    Some(_) if present != migration.replaces_cas || is_late => {
                        MigrationResult::Retry
                    }
                    Some(item) => {
                        node.put(
                            &migration.key,
                            item.value,
                            Some(migration.cas),
                            item.expires,
                        );
                        self.log(cluster, target, &migration.key, Effect::Stored);
                        MigrationResult::Stored(item.cas)
                    }
                });
                if index + 1 < items.len() {
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(std::mem::take(&mut self.progress.results));
            }
            ClusterRequest::SetCas(node_index, updates, reply) => {
                let node = self.simulated_nodes[*node_index];
                let update = &updates[index];
                let key = &update.key;
                let item = cluster.nodes[node].get(key, now).cloned();
                if let Some(item) = item.filter(|item| item.cas == update.expected_cas) {
                    cluster.nodes[node].put(key, item.value, Some(update.new_cas), item.expires);
                    self.log(cluster, node, key, Effect::Stored);
                }
                if index + 1 < updates.len() {
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(());
            }
            ClusterRequest::Promote(node_index, keys, reply) => {
                let node = self.simulated_nodes[*node_index];
                let key = &keys[index];
                if let Some(item) = cluster.nodes[node].get(key, now).cloned() {
                    cluster.nodes[node].put(key, item.value, Some(item.cas), item.expires);
                    self.log(cluster, node, key, Effect::Stored);
                }
                if index + 1 < keys.len() {
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(());
            }
            ClusterRequest::Delete(node_index, items, reply) => {
                let node = self.simulated_nodes[*node_index];
                let (key, cas) = &items[index];
                let item = cluster.nodes[node].get(key, now);
                let is_unchecked = defect == Some(Defect::UncheckedDelete);
                let is_unchanged = item.is_some_and(|item| item.cas == *cas);
                if is_unchanged || is_unchecked && item.is_some() {
                    cluster.nodes[node].remove(key);
                    self.progress.deleted += 1;
                    self.log(cluster, node, key, Effect::Deleted);
                    if is_unchanged && self.has_successor(cluster, node) {
                        cluster.record_late_deletion(key);
                    }
                }
                if index + 1 < items.len() {
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(self.progress.deleted);
            }
            ClusterRequest::Discard(node_index, keys, reply) => {
                let node = self.simulated_nodes[*node_index];
                let key = &keys[index];
                if cluster.nodes[node].get(key, now).is_some() {
                    cluster.nodes[node].remove(key);
                    self.log(cluster, node, key, Effect::Deleted);
                }
                if index + 1 < keys.len() {
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(());
            }
            ClusterRequest::Get(node_index, key, reply) => {
                let item = cluster.nodes[self.simulated_nodes[*node_index]].get(key, now);
                reply.set(item.map(|item| (item.cas, item.value.clone())));
            }
            ClusterRequest::Store(node_index, key, value, condition, ttl_s, reply) => {
                let number = self.simulated_nodes[*node_index];
                let node = &mut cluster.nodes[number];
                let present = node.get(key, now).map(|item| item.cas);
                let is_met = match condition {
                    StoreIf::Always => true,
                    StoreIf::Absent => present.is_none(),
                    StoreIf::CasMatches(cas) => {
                        present == Some(*cas) || defect == Some(Defect::SharedLock)
                    }
                };
                let expires = (*ttl_s > 0).then(|| end_of_ttl(number, now, *ttl_s));
                let stored = is_met.then(|| node.put(key, value.clone(), None, expires));
                reply.set(stored);
            }
            ClusterRequest::SetEntry(node_index, name, bytes, reply) => {
                let node = &mut cluster.nodes[self.simulated_nodes[*node_index]];
                node.entries.insert(name, bytes.clone());
                reply.set(());
            }
            ClusterRequest::Entry(node_index, name, reply) => {
                let node = &cluster.nodes[self.simulated_nodes[*node_index]];
                reply.set(node.entries.get(name).cloned());
            }
            ClusterRequest::Connection(_, reply) => reply.set(self.number.to_string().into_bytes()),
            ClusterRequest::IsConnected(_, connection, reply) => {
                let number = std::str::from_utf8(connection).unwrap().parse().unwrap();
                reply.set(number != self.number && cluster.is_connected(number));
            }
            ClusterRequest::HasReplicas(node_index, reply) => {
                let is_pausing = defect != Some(Defect::Without(Safeguard::Pause));
                let has_replicas =
                    is_pausing && cluster.has_replicas(self.simulated_nodes[*node_index]);
                self.wakes = now + LOG_DELAY * u32::from(has_replicas);
                reply.set(has_replicas);
            }
            ClusterRequest::FlushPrefix(node_index, _, reply) => {
                cluster.nodes[self.simulated_nodes[*node_index]].raise_counters();
                reply.set(FlushResult::Flushed);
            }
            ClusterRequest::Changes(None, _) if index == 0 => {
                self.wakes = now + LOG_DELAY;
                return Ok(ControlFlow::Continue(()));
            }
            ClusterRequest::Changes(wait, reply) => {
                let changes = self.changes(cluster, now.saturating_sub(LOG_DELAY));
                let wait = wait.unwrap_or_default();
                let is_over = wait.is_zero() || index > 0;
                if changes.items.is_empty() && !is_over {
                    self.wakes = now + wait / 4;
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(changes);
            }
            ClusterRequest::Publish(until, reply) => {
                if cluster.list != self.new && now < *until {
                    if cluster.list != self.listed {
                        return Err("the list has changed".to_owned());
                    }
                    self.is_syncing = true;
                    cluster.publish(&self.new);
                }
                self.is_syncing |= cluster.list == self.new;
                reply.set(if cluster.list == self.new {
                    PublishState::Done
                } else {
                    PublishState::NotStarted
                });
            }
            ClusterRequest::SpilledChanges(reply) => reply.set(Vec::new()),
            ClusterRequest::CheckList(reply) => {
                let expected = match self.is_syncing {
                    true => &self.new,
                    false => &self.listed,
                };
                if cluster.list != *expected {
                    return Err("another client has changed the list".to_owned());
                }
                if self
                    .initially_reachable
                    .iter()
                    .any(|node_index| self.connections[*node_index].is_none())
                {
                    return Err("a node has not returned".to_owned());
                }
                reply.set(());
            }
            ClusterRequest::DetectSchemes(_) if cluster.is_split() => {
                return Err("clients still use the old list".to_owned());
            }
            ClusterRequest::DetectSchemes(reply) => reply.set((self.certainty, None)),
            ClusterRequest::Wait(time, _) if index == 0 => {
                self.wakes = now + *time;
                return Ok(ControlFlow::Continue(()));
            }
            ClusterRequest::Wait(_, reply) => reply.set(()),
        }
        Ok(ControlFlow::Break(()))
    }

    fn log(&self, cluster: &mut SimulatedCluster, node: usize, key: &[u8], effect: Effect) {
        if !cluster.is_left_to_rebalance(node, key) {
            cluster.mark_dirty_for_replication(node, key, effect);
        }
        let at = cluster.now;
        let key = key.to_vec();
        cluster.trace_event(|| {
            let number = self.number;
            let key = String::from_utf8_lossy(&key);
            format!("coordinator {number}: {effect:?} {key} on node {node}")
        });
        cluster.nodes[node].log.push(LoggedChange {
            at,
            key,
            effect,
            coordinator: Some(self.number),
        });
    }

    fn changes(&mut self, cluster: &SimulatedCluster, until: Duration) -> Changes {
        let mut changes = Changes::default();
        for (node_index, &node) in self.simulated_nodes.iter().enumerate() {
            let read = &mut self.read[node];
            while let Some(line) = cluster.nodes[node]
                .log
                .get(*read)
                .filter(|line| line.at <= until)
            {
                *read += 1;
                if line.coordinator != Some(self.number) && !is_own_key(&line.key) {
                    changes
                        .items
                        .push((node_index, line.key.clone(), line.effect));
                }
            }
        }
        changes
    }
}
