//! A simulated command: the real state machine, with a stand-in for `nodes/shell.rs`.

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
use crate::client::ClientResult;
use crate::client::rebalance::detect_placement::Certainty;
use crate::client::rebalance::nodes::change_feed::{Changes, Effect};
use crate::client::rebalance::nodes::lock::READ_AGE_MAX;
use crate::client::rebalance::rules::node_change::{NodeChange, RebalanceOptions};
use crate::client::rebalance::rules::node_memory::NodeMemory;
use crate::client::rebalance::rules::port::{
    CacheNodeInfo, Copied, FlushResult, ListFrom, MoveRequest, Port, PublishState, StoreOver,
};
use crate::client::rebalance::rules::routes::Routes;
use crate::cluster::own_keys::is_own_key;
use crate::cluster::placement::{Client, PlacementRules};
use crate::cluster::replication::CopySafeguard;
use crate::protocol::client::archive::ListedItem;

/// Time after which a node reports a change.
const LOG_DELAY: Duration = Duration::from_millis(10);

pub(super) enum Ended {
    Well,
    Refused(String),
}

/// The progress of the current request. Other actors can run between any two of its items.
#[derive(Default)]
struct Progress {
    index: usize,
    versions: Vec<Option<u64>>,
    read: Vec<Option<SimulatedItem>>,
    copied: Vec<Copied>,
    begun: Duration,
    deleted: u64,
}

pub(super) struct SimulatedCommand {
    pub(super) number: usize,
    pub(super) wakes: Duration,
    pub(super) is_suspended: bool,
    /// No other command has run since this one began.
    pub(super) is_alone: bool,
    /// The command is forwarding client writes in both directions.
    pub(super) is_syncing: bool,
    port: Rc<Port>,
    rules: Pin<Box<dyn Future<Output = ClientResult<()>>>>,
    request: Option<Rc<MoveRequest>>,
    progress: Progress,
    /// Maps the state machine's node indices (`Place`) to the nodes of the simulation.
    places: Vec<usize>,
    /// For each node in `places`, the start time of the process to which the command is connected. A different start
    /// time reveals a restart.
    connections: Vec<Option<Duration>>,
    /// The nodes that were reachable when the command began.
    answered: Vec<usize>,
    new: Vec<usize>,
    /// The node list that the command expects the cluster to be serving.
    listed: Vec<usize>,
    certainty: Certainty,
    lists: Vec<Vec<ListedItem>>,
    /// For each node, how many lines of its change log the command has read.
    read: [usize; NODE_COUNT],
    about: String,
}

fn text(list: &[usize]) -> String {
    list.iter().map(ToString::to_string).collect()
}

fn parse(text: &str) -> Vec<usize> {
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

/// Looks up the rebalance record in the same way as the real command.
fn found_record(cluster: &SimulatedCluster) -> Option<Vec<u8>> {
    let port = Port::default();
    let mut running = cluster.list.clone();
    running.retain(|node| cluster.nodes[*node].started(cluster.now).is_some());
    let find = async { Ok(RebalanceRecord::find(&port, &running).await) };
    let found = port.drive(find, |request| {
        match request {
            MoveRequest::Entry(node, name, reply) => {
                reply.set(cluster.nodes[node].entries.get(name).cloned());
            }
            MoveRequest::Get(node, key, reply) => {
                let item = cluster.nodes[node].get(&key, cluster.now);
                reply.set(item.map(|item| (item.cas, item.value.clone())));
            }
            _ => unreachable!("another request"),
        }
        Ok(())
    });
    found.unwrap()
}

impl SimulatedCommand {
    /// Starts a command that changes the node list to `target`. Returns `None` if a node is down, unless the command
    /// resumes an interrupted rebalance whose list is already published.
    pub(super) fn begin(
        cluster: &SimulatedCluster,
        number: usize,
        target: &[usize],
        certainty: Certainty,
    ) -> Option<Self> {
        let found = found_record(cluster);
        // Vary the clock between commands, as if they ran on different operators' machines.
        let unix_us = 1_766_000_000_000_000 + number as u64 * 7_000_000 % 50_000_000;
        let listed = cluster.list.clone();
        let record = found.as_deref();
        let record = record.map(|bytes| RebalanceRecord::parse(bytes, unix_us));
        let unfinished = record.filter(RebalanceRecord::is_unfinished);
        let lists = unfinished.as_ref().map(|record| {
            let lists = String::from_utf8(record.lists.clone()).unwrap();
            let (old, new) = lists.split_once('|').unwrap();
            (parse(old), parse(new))
        });
        let lists = lists.filter(|(old, new)| *old == listed || *new == listed);
        let is_resumed = lists.is_some();
        let (old, new) = lists.unwrap_or_else(|| (listed.clone(), target.to_vec()));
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
        let routes = Arc::new(Routes::new(&rules, &nodes(&old), &nodes(&new)));
        let mut places = old.clone();
        places.extend(new.iter().filter(|node| !old.contains(node)));
        let connections = connections(cluster, &places);
        let is_answering = |place: &usize| connections[*place].is_some();
        let answered: Vec<usize> = (0..places.len()).filter(is_answering).collect();
        if answered.len() < places.len() && !(is_resumed && new == listed) {
            return None;
        }
        let place = |node: &usize| places.iter().position(|other| other == node);
        let port = Rc::new(Port::default());
        port.now.set(cluster.now);
        let options = RebalanceOptions {
            refresh: REFRESH,
            rate: None,
            unix_us,
            lists: format!("{}|{}", text(&old), text(&new)).into_bytes(),
            places: answered.clone(),
            listed: listed
                .iter()
                .filter_map(place)
                .filter(is_answering)
                .collect(),
            found,
        };
        let is_published = new == listed;
        let about = format!("{old:?} to {new:?}, resumed: {is_resumed}");
        let own_port = Rc::clone(&port);
        let rules = async move {
            let mut change = NodeChange::new(&own_port, routes, certainty, options);
            let result = match unfinished {
                Some(record) if is_resumed => change.resume(&record, is_published).await,
                _ => change.run().await,
            };
            if result.is_err() {
                change.release().await;
            }
            result
        };
        Some(Self {
            number,
            wakes: cluster.now,
            is_suspended: false,
            is_alone: true,
            is_syncing: false,
            port,
            rules: Box::pin(rules),
            request: None,
            progress: Progress::default(),
            lists: vec![Vec::new(); places.len()],
            read: std::array::from_fn(|node| cluster.nodes[node].log.len()),
            places,
            connections,
            answered,
            new,
            listed,
            certainty,
            about,
        })
    }

    pub(super) fn about(&self) -> &str {
        &self.about
    }

    /// Whether the command may be between a lock check and the write that relies on it. A long suspension at that point
    /// is not simulated.
    pub(super) fn is_storing(&self) -> bool {
        matches!(
            self.request.as_deref(),
            Some(MoveRequest::Store(..) | MoveRequest::SetEntry(..) | MoveRequest::Get(..))
        )
    }

    /// Executes the next step of the current request, or polls the state machine for a new one.
    pub(super) fn step(&mut self, cluster: &mut SimulatedCluster) -> Option<Ended> {
        self.port.now.set(cluster.now);
        if let Some(request) = self.request.clone() {
            let connections = connections(cluster, &self.places);
            if cluster.defect == Some(Defect::UnnoticedRestart) {
                self.connections = connections;
            } else if connections != self.connections {
                let is_lost = |place: &usize| connections[*place] != self.connections[*place];
                let has_failed = request.places().iter().any(is_lost)
                    || matches!(*request, MoveRequest::Changes(..));
                if !self.port.is_interruptible.get() || cluster.list != self.new {
                    if has_failed {
                        return Some(Ended::Refused("a node has failed".to_owned()));
                    }
                } else if has_failed || self.progress.index == 0 {
                    self.reconnect(cluster, connections);
                    return None;
                }
            }
            match self.serve(cluster, &request) {
                Ok(ControlFlow::Break(())) => self.request = None,
                Ok(ControlFlow::Continue(())) => self.progress.index += 1,
                Err(reason) => return Some(Ended::Refused(reason)),
            }
            return None;
        }
        let mut context = Context::from_waker(Waker::noop());
        match self.rules.as_mut().poll(&mut context) {
            Poll::Ready(Ok(())) => Some(Ended::Well),
            Poll::Ready(Err(error)) => Some(Ended::Refused(error.to_string())),
            Poll::Pending => {
                self.request = self.port.take_request().map(Rc::new);
                self.progress = Progress {
                    begun: cluster.now,
                    ..Progress::default()
                };
                None
            }
        }
    }

    /// Does what `nodes/shell.rs` does when a node has failed or come back.
    fn reconnect(
        &mut self,
        cluster: &mut SimulatedCluster,
        mut connections: Vec<Option<Duration>>,
    ) {
        for (place, &node) in self.places.iter().enumerate() {
            if connections[place] != self.connections[place] {
                self.read[node] = cluster.nodes[node].log.len();
                // If the node has restarted, the command first loses its connection, and only reconnects on a later
                // call.
                if self.connections[place].is_some() {
                    connections[place] = None;
                }
            }
        }
        self.connections = connections;
        let places = 0..self.places.len();
        let answering = places.filter(|place| self.connections[*place].is_some());
        self.port.interrupt(answering.collect());
        self.request = None;
        let number = self.number;
        cluster.narrate(|| format!("command {number} goes on with other connections"));
    }

    /// Executes the next part of the request. Breaks once the request is complete.
    #[expect(clippy::too_many_lines, reason = "one arm for each request")]
    fn serve(
        &mut self,
        cluster: &mut SimulatedCluster,
        request: &MoveRequest,
    ) -> Result<ControlFlow<()>, String> {
        let now = cluster.now;
        let defect = cluster.defect;
        let index = self.progress.index;
        match request {
            MoveRequest::Facts(_, reply) => {
                reply.set(CacheNodeInfo {
                    time_s: now.as_secs(),
                    memory: NodeMemory {
                        limit: 1 << 30,
                        ..NodeMemory::default()
                    },
                });
            }
            MoveRequest::List(place, from, reply) => {
                if *from == ListFrom::Now {
                    let items = cluster.nodes[self.places[*place]].items();
                    let items = items.filter(|(key, _)| !is_own_key(key));
                    let items = items.map(|(key, item)| ListedItem {
                        key: key.clone(),
                        cas: item.cas,
                        size: 50,
                        ..ListedItem::default()
                    });
                    self.lists[*place] = items.collect();
                }
                reply.set(match from {
                    ListFrom::Here => Vec::new(),
                    _ => self.lists[*place].clone(),
                });
            }
            MoveRequest::Versions(place, keys, reply) => {
                let item = cluster.nodes[self.places[*place]].get(&keys[index], now);
                self.progress.versions.push(item.map(|item| item.cas));
                if index + 1 < keys.len() {
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(std::mem::take(&mut self.progress.versions));
            }
            MoveRequest::Copy(from, to, copies, reply) => {
                let [source, target] = [*from, *to].map(|place| self.places[place]);
                if let Some(copy) = copies.get(index) {
                    let item = cluster.nodes[source].get(&copy.key, now).cloned();
                    self.progress.read.push(item);
                    return Ok(ControlFlow::Continue(()));
                }
                let index = index - copies.len();
                let (copy, read) = (&copies[index], self.progress.read[index].take());
                let is_late = now > self.progress.begun + READ_AGE_MAX;
                let node = &mut cluster.nodes[target];
                let present = node.get(&copy.key, now).map(|item| item.cas);
                let is_backward = self.is_syncing && !self.new.contains(&target);
                self.progress.copied.push(match read {
                    None => Copied::Gone,
                    Some(item) if defect == Some(Defect::OneDirection) && is_backward => {
                        Copied::Stored(item.cas)
                    }
                    Some(_) if present != copy.over || is_late => Copied::Lost,
                    Some(item) => {
                        node.put(&copy.key, item.value, Some(copy.cas), item.expires);
                        self.log(cluster, target, &copy.key, Effect::Stored);
                        Copied::Stored(item.cas)
                    }
                });
                if index + 1 < copies.len() {
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(std::mem::take(&mut self.progress.copied));
            }
            MoveRequest::Mark(place, marks, reply) => {
                let node = self.places[*place];
                let mark = &marks[index];
                let key = &mark.key;
                let item = cluster.nodes[node].get(key, now).cloned();
                if let Some(item) = item.filter(|item| item.cas == mark.expected_cas) {
                    cluster.nodes[node].put(key, item.value, Some(mark.new_cas), item.expires);
                    self.log(cluster, node, key, Effect::Stored);
                }
                if index + 1 < marks.len() {
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(());
            }
            MoveRequest::Delete(place, items, reply) => {
                let node = self.places[*place];
                let (key, cas) = &items[index];
                let item = cluster.nodes[node].get(key, now);
                let is_unchecked = defect == Some(Defect::UncheckedDelete);
                if item.is_some_and(|item| item.cas == *cas || is_unchecked) {
                    cluster.nodes[node].remove(key);
                    self.progress.deleted += 1;
                    self.log(cluster, node, key, Effect::Deleted);
                }
                if index + 1 < items.len() {
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(self.progress.deleted);
            }
            MoveRequest::Get(place, key, reply) => {
                let item = cluster.nodes[self.places[*place]].get(key, now);
                reply.set(item.map(|item| (item.cas, item.value.clone())));
            }
            MoveRequest::Store(place, key, value, over, ttl_s, reply) => {
                let number = self.places[*place];
                let node = &mut cluster.nodes[number];
                let present = node.get(key, now).map(|item| item.cas);
                let is_met = match over {
                    StoreOver::Any => true,
                    StoreOver::Nothing => present.is_none(),
                    StoreOver::Cas(cas) => {
                        present == Some(*cas) || defect == Some(Defect::SharedLock)
                    }
                };
                let expires = (*ttl_s > 0).then(|| end_of_ttl(number, now, *ttl_s));
                let stored = is_met.then(|| node.put(key, value.clone(), None, expires));
                reply.set(stored);
            }
            MoveRequest::SetEntry(place, name, bytes, reply) => {
                let node = &mut cluster.nodes[self.places[*place]];
                node.entries.insert(name, bytes.clone());
                reply.set(());
            }
            MoveRequest::Entry(place, name, reply) => {
                let node = &cluster.nodes[self.places[*place]];
                reply.set(node.entries.get(name).cloned());
            }
            MoveRequest::Connection(_, reply) => reply.set(self.number.to_string().into_bytes()),
            MoveRequest::IsConnected(_, connection, reply) => {
                let number = std::str::from_utf8(connection).unwrap().parse().unwrap();
                reply.set(number != self.number && cluster.is_connected(number));
            }
            MoveRequest::HasReplicas(place, reply) => {
                let is_pausing = defect != Some(Defect::Without(CopySafeguard::Pause));
                let has_copies = is_pausing && cluster.has_copies(self.places[*place]);
                self.wakes = now + LOG_DELAY * u32::from(has_copies);
                reply.set(has_copies);
            }
            MoveRequest::FlushPrefix(place, _, reply) => {
                cluster.nodes[self.places[*place]].raise_counters();
                reply.set(FlushResult::Flushed);
            }
            MoveRequest::Changes(None, _) if index == 0 => {
                self.wakes = now + LOG_DELAY;
                return Ok(ControlFlow::Continue(()));
            }
            MoveRequest::Changes(wait, reply) => {
                let changes = self.changes(cluster, now.saturating_sub(LOG_DELAY));
                let wait = wait.unwrap_or_default();
                let is_over = wait.is_zero() || index > 0;
                if changes.items.is_empty() && !is_over {
                    self.wakes = now + wait / 4;
                    return Ok(ControlFlow::Continue(()));
                }
                reply.set(changes);
            }
            MoveRequest::Publish(until, reply) => {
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
            MoveRequest::CheckList(reply) => {
                let expected = match self.is_syncing {
                    true => &self.new,
                    false => &self.listed,
                };
                if cluster.list != *expected {
                    return Err("another client has changed the list".to_owned());
                }
                if self
                    .answered
                    .iter()
                    .any(|place| self.connections[*place].is_none())
                {
                    return Err("a node has not returned".to_owned());
                }
                reply.set(());
            }
            MoveRequest::Rules(reply) => reply.set((self.certainty, None)),
            MoveRequest::Wait(time, _) if index == 0 => {
                self.wakes = now + *time;
                return Ok(ControlFlow::Continue(()));
            }
            MoveRequest::Wait(_, reply) => reply.set(()),
        }
        Ok(ControlFlow::Break(()))
    }

    fn log(&self, cluster: &mut SimulatedCluster, node: usize, key: &[u8], effect: Effect) {
        cluster.mark_dirty_for_replication(node, key);
        let (at, key) = (cluster.now, key.to_vec());
        cluster.narrate(|| {
            let (number, key) = (self.number, String::from_utf8_lossy(&key));
            format!("command {number}: {effect:?} {key} on node {node}")
        });
        cluster.nodes[node].log.push(LoggedChange {
            at,
            key,
            effect,
            command: Some(self.number),
        });
    }

    fn changes(&mut self, cluster: &SimulatedCluster, until: Duration) -> Changes {
        let mut changes = Changes::default();
        for (place, &node) in self.places.iter().enumerate() {
            let read = &mut self.read[node];
            while let Some(line) = cluster.nodes[node]
                .log
                .get(*read)
                .filter(|line| line.at <= until)
            {
                *read += 1;
                if line.command != Some(self.number) && !is_own_key(&line.key) {
                    changes.items.push((place, line.key.clone(), line.effect));
                }
            }
        }
        changes
    }
}
