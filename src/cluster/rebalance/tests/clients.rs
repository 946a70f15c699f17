//! Clients that follow the node list, and send one request at a time.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::oracle::{Entry, Verdict};
use super::world::{Fault, KEY_COUNT, KEYS, POLL_MAX, REPLICATED_PREFIX, World, ticks};
use crate::NodeList;
use crate::placement::Placement;
use crate::rebalance::{Access, Admission, KeyAccess, ListOrigin, Permit, Reply, Request};
use crate::replication::{Change, Items, Mark};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Operation {
    Get,
    /// A value, and its time to live in seconds.
    Set(u64, Option<u32>),
    Replace(u64),
    Add(u64),
    Delete,
    Count(i64),
    Touch(u32),
}

impl Operation {
    const fn access(self) -> Access {
        match self {
            Self::Get => Access::Read,
            Self::Set(..) | Self::Replace(_) | Self::Delete => Access::Overwrite,
            Self::Add(_) | Self::Count(_) | Self::Touch(_) => Access::Update,
        }
    }
}

#[derive(Default)]
enum Task {
    #[default]
    Idle,
    Send(usize, Operation),
    /// A node has admitted the request, and its worker is slow.
    Run(usize, Operation, (usize, u64), Option<Permit>),
    /// The nodes that have yet to acknowledge a flush, and since when the last of them has been executing it.
    Flush(&'static [u8], Vec<usize>, Option<Duration>),
}

pub(super) struct SimulatedClient {
    pub(super) list: NodeList,
    placement: Placement,
    /// When the client reads the list again.
    pub(super) polls_at: Duration,
    task: Task,
}

fn waker() -> Option<Waker> {
    Some(Waker::noop().clone())
}

impl World {
    pub(super) fn add_client(&mut self) {
        let client = SimulatedClient {
            list: self.source.clone(),
            placement: Placement::new(self.scheme, self.source.nodes(), &[]),
            polls_at: self.later(0, POLL_MAX),
            task: Task::Idle,
        };
        self.clients.push(client);
    }

    pub(super) fn is_replicated(&self, key: usize) -> bool {
        self.replicates && KEYS[key].starts_with(REPLICATED_PREFIX.as_bytes())
    }

    pub(super) fn step_clients(&mut self) {
        for client in 0..self.clients.len() {
            if self.now >= self.clients[client].polls_at && !self.is_flushing(client) {
                self.follow_list(client);
            }
            let task = match std::mem::take(&mut self.clients[client].task) {
                Task::Idle => self.choose_task(client),
                task => task,
            };
            self.clients[client].task = self.continue_task(client, task);
        }
    }

    /// Most clients ask a node. The last one reads DNS itself, and can be ahead of all nodes.
    fn follow_list(&mut self, client: usize) {
        self.clients[client].polls_at = self.later(5, POLL_MAX);
        let listed = self.clients[client]
            .list
            .nodes()
            .iter()
            .map(|node| self.index_of(node));
        let running: Vec<_> = listed.filter(|node| self.is_running(*node)).collect();
        let list = match running.len() {
            _ if self.origin == ListOrigin::Declared && client + 1 == self.clients.len() => {
                self.source.clone()
            }
            0 => return,
            count => {
                let node = running[self.pick(count)];
                self.nodes[node].list.borrow().clone()
            }
        };
        if list.version() > self.clients[client].list.version() {
            self.trace(|| format!("client {client} uses version {}", list.version()));
            self.clients[client].placement = Placement::new(self.scheme, list.nodes(), &[]);
            self.clients[client].list = list;
        }
    }

    fn choose_task(&mut self, client: usize) -> Task {
        if self.one_in(150) {
            let prefix: &[u8] = if self.replicates || self.one_in(2) {
                b"p:"
            } else {
                b""
            };
            let nodes = self.clients[client].list.nodes().iter();
            return Task::Flush(
                prefix,
                nodes.map(|node| self.index_of(node)).collect(),
                None,
            );
        }
        // A few keys are hot, so that both nodes want to write them. Others are seldom written, so that a stale value
        // stays long enough to be seen.
        let count = if self.one_in(2) { 4 } else { KEY_COUNT };
        let key = self.pick(count);
        let value = self.below(1 << 40) + (1 << 20);
        let is_cold = key >= KEY_COUNT / 2 && !self.one_in(5);
        let operation = match (KEYS[key][0], self.pick(10)) {
            (_, 0..4) => Operation::Get,
            _ if is_cold => Operation::Get,
            (b's' | b'p', 4) | (b'l', 4..7) => Operation::Delete,
            (b's', 5) => Operation::Replace(value),
            (b'p', 5) => Operation::Touch(5),
            (b'p', 6..8) => Operation::Set(value, Some(4)),
            (b'c', _) if self.oracle.current[key].is_none() => Operation::Add(value),
            (b'c', 4..6) => Operation::Count(-1),
            (b'c', _) => Operation::Count(1),
            (b'l', _) => Operation::Add(value),
            _ => Operation::Set(value, None),
        };
        Task::Send(key, operation)
    }

    /// The node to which a client sends a key. It fails over for replicated keys, and from a node that is gone.
    pub(super) fn node_for(&self, client: usize, key: usize) -> Option<usize> {
        let SimulatedClient {
            list, placement, ..
        } = &self.clients[client];
        let position = placement.owner(KEYS[key]).unwrap();
        let owner = self.index_of(&list.nodes()[position]);
        if self.is_running(owner) {
            return Some(owner);
        }
        let is_down = self.machines[owner].starts_at.is_some();
        let fails_over = is_down && self.is_replicated(key) || self.dead == Some(owner);
        let next = placement
            .next(KEYS[key], position)
            .filter(|_| fails_over && self.scheme.can_fail_over())?;
        Some(self.index_of(&list.nodes()[next])).filter(|node| self.is_running(*node))
    }

    fn continue_task(&mut self, client: usize, task: Task) -> Task {
        match task {
            Task::Idle => Task::Idle,
            Task::Send(key, operation) => self.send(client, key, operation),
            Task::Run(key, operation, (node, start_count), _permit) => {
                if self.is_running(node) && self.machines[node].start_count == start_count {
                    self.execute(client, node, key, operation);
                }
                Task::Idle
            }
            Task::Flush(prefix, nodes, began) => self.flush(client, prefix, nodes, began),
        }
    }

    fn send(&mut self, client: usize, key: usize, operation: Operation) -> Task {
        let Some(index) = self.node_for(client, key) else {
            return Task::Idle;
        };
        let node = &self.nodes[index];
        if node
            .replication
            .as_ref()
            .is_some_and(|it| it.must_wait(KEYS[key]))
        {
            return Task::Send(key, operation);
        }
        let request = KeyAccess {
            key: KEYS[key],
            access: operation.access(),
            client: client as u64,
        };
        let admission = match node.is_gated.get() {
            true => node.shares.admit(request, node, &waker),
            false => Admission::Serve(None),
        };
        match admission {
            Admission::Serve(permit @ Some(_)) if self.one_in(4) => {
                return Task::Run(
                    key,
                    operation,
                    (index, self.machines[index].start_count),
                    permit,
                );
            }
            Admission::Serve(_permit) => self.execute(client, index, key, operation),
            Admission::Hold => return Task::Send(key, operation),
            Admission::Refuse if !self.may_fail => {
                self.fail(format!("node {index} refuses {operation:?} of {key}"))
            }
            Admission::Refuse => {
                self.trace(|| format!("key {key} on node {index}: {operation:?} is refused"));
                if self.fault == Fault::Stall
                    && operation.access() == Access::Overwrite
                    && KEYS[key][0] != b'c'
                    // It may have been refused at once, as a write to a failover node.
                    && !self.is_replicated(key)
                {
                    self.doomed
                        .extend(self.oracle.current[key].map(|entry| (key, entry.value)));
                }
            }
        }
        Task::Idle
    }

    pub(super) fn execute(
        &mut self,
        client: usize,
        index: usize,
        key: usize,
        operation: Operation,
    ) {
        let (now, node) = (self.now, &self.nodes[index]);
        let item = node.get(key);
        let found = item.map(|item| item.value);
        self.trace(|| format!("key {key} on node {index}: {operation:?} finds {found:?}"));
        let after = |ttl_s: u32| {
            (
                Some(node.now_s() + i64::from(ttl_s)),
                Some(now + Duration::from_secs(ttl_s.into())),
            )
        };
        let content = match (operation, item) {
            (Operation::Get, _) | (Operation::Add(_), Some(_)) => None,
            (Operation::Set(value, ttl_s), _) => {
                Some(Some((value, ttl_s.map_or((None, None), after))))
            }
            (Operation::Add(value), None) | (Operation::Replace(value), Some(_)) => {
                Some(Some((value, (None, None))))
            }
            (Operation::Count(step), Some(item)) => {
                Some(Some((item.value.saturating_add_signed(step), (None, None))))
            }
            (Operation::Touch(ttl_s), Some(item)) => Some(Some((item.value, after(ttl_s)))),
            // The client now believes that no old value is left.
            (Operation::Delete, _)
            | (Operation::Replace(_) | Operation::Count(_) | Operation::Touch(_), None) => {
                Some(None)
            }
        };
        if let Some(content) = content {
            let change = content.map_or(Change::Deleted, |_| Change::Stored);
            let put = || {
                node.put(key, content.map(|(value, (at, _))| (value, at)), Mark::None);
                ((), Some(change))
            };
            match &node.replication {
                Some(replication) => replication.change(KEYS[key], change, node, put),
                None => put().0,
            }
            if node.is_gated.get() {
                node.shares.note_write(KEYS[key], client as u64, node);
            }
        }
        if !matches!(operation, Operation::Set(..) | Operation::Delete) {
            let verdict = self
                .oracle
                .judge(key, found, operation == Operation::Get, now);
            if verdict == Verdict::Wrong || verdict == Verdict::Miss && !self.may_miss(index, key) {
                let expected = self.oracle.current[key];
                self.fail(format!(
                    "{operation:?} of {key} on node {index} finds {found:?} instead of {expected:?}"
                ));
            }
        }
        if let Some(content) = content {
            let may_be_flushed = self.is_being_flushed(key);
            let entry = content.map(|(value, (_, expires_at))| Entry {
                value,
                expires_at,
                written_at: now,
                may_be_flushed,
            });
            self.oracle.write(key, entry, now);
        }
    }

    fn may_miss(&self, node: usize, key: usize) -> bool {
        let is_lost = self.dead.is_some() && !self.is_replicated(key);
        self.may_lose || is_lost || self.may_fail && self.has_closed_share(node)
    }

    fn has_closed_share(&self, node: usize) -> bool {
        let Reply::Status(status) = self.nodes[node].answer(0, Request::Status) else {
            unreachable!()
        };
        status.change.is_some_and(|change| {
            change.link_silence.is_none() && !change.closed.is_empty()
                || self.may_fail && !change.closed.is_empty()
        })
    }

    fn is_being_flushed(&self, key: usize) -> bool {
        let flushes = |client: &SimulatedClient| matches!(client.task, Task::Flush(prefix, ..) if KEYS[key].starts_with(prefix));
        self.clients.iter().any(flushes)
    }

    fn flush(
        &mut self,
        client: usize,
        prefix: &'static [u8],
        mut nodes: Vec<usize>,
        began: Option<Duration>,
    ) -> Task {
        let keys = || (0..KEY_COUNT).filter(|key| KEYS[*key].starts_with(prefix));
        for key in keys() {
            if let Some(entry) = &mut self.oracle.current[key] {
                entry.may_be_flushed = true;
            }
        }
        let Some(index) = nodes.pop().filter(|node| self.is_running(*node)) else {
            return Task::Idle;
        };
        let node = &self.nodes[index];
        let began = began.unwrap_or_else(|| {
            self.trace(|| format!("client {client} flushes {prefix:?} on node {index}"));
            let flush = || (node.flush_where(prefix, None, Arc::new(|_, _| true)), true);
            node.shares.flush(prefix, flush);
            self.now
        });
        match node.shares.await_flush(node.now(), &waker) {
            Admission::Hold => {
                nodes.push(index);
                return Task::Flush(prefix, nodes, Some(began));
            }
            Admission::Refuse if !self.may_fail => {
                self.fail(format!("node {index} refuses a flush"))
            }
            // The flush still takes place, but nobody knows when.
            Admission::Refuse => self.may_lose = true,
            // A flush, unlike other writes, succeeds on a closed share.
            Admission::Serve(_) if self.has_closed_share(index) => {}
            Admission::Serve(_) => {
                for key in keys() {
                    let is_old = self.oracle.current[key]
                        .is_some_and(|entry| entry.written_at + ticks(1) <= began);
                    if is_old && self.node_for(client, key) == Some(index) {
                        self.oracle.write(key, None, self.now);
                    }
                }
            }
        }
        Task::Flush(prefix, nodes, None)
    }

    fn is_flushing(&self, client: usize) -> bool {
        matches!(self.clients[client].task, Task::Flush(..))
    }
}
