//! Judges what the nodes serve, by comparison with the same history without replication.
//!
//! The oracle keeps a log of the clients' operations on each key. No two operations have the same time, so a time also
//! identifies a value. Three things are checked:
//!
//! * **No loss:** a node that would serve the newest value of a key without replication serves it with replication,
//!   unless clients have changed the key on the other node too, and the order of the changes is in doubt. A write
//!   is also lost for good if its node starts empty before it is delivered, even if a snapshot still has it.
//! * **No stale value:** a node that serves a superseded value would do so without replication, or a [`Limitation`]
//!   explains it.
//! * **Failback:** once a link is current, the primary has no value that a client has overwritten or deleted on the
//!   replica node, although it would without replication. The same limitations apply.
//!
//! The nodes of a pair mirror each other, so the first check covers only the writes on its running primary.

use super::layout::Layout;
use super::node::SimulatedNode;

/// The documented reasons for which replication may serve a superseded value.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Limitation {
    /// The change that superseded the value was lost with its node before it was delivered.
    LostChange,
    /// The change was made on the replica node while one of the nodes lacked the rule.
    MissingRule,
    /// The change was made on a replica node without a node list, while its dirty set was full.
    OverflowWithoutList,
    /// The primary has loaded the value from a snapshot.
    Snapshot,
    /// A standby has loaded the value from a file, or has promoted it.
    KeptByStandby,
}

/// What an operation is meant for. Only a flush on the replica node may not be meant for both nodes of a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Scope {
    /// A write or a deletion of one key.
    Key,
    /// A flush while the primary was serving clients, which flush it themselves.
    OwnNode,
    /// The replica node could not be sure of that, so the flush may or may not reach the primary.
    InDoubt,
    BothNodes,
    /// A promotion supersedes nothing. After an overflow, its item can look like a write, and conflicts like one.
    Promotion,
}

#[derive(Debug)]
struct Operation {
    time: u64,
    node: usize,
    scope: Scope,
    /// When the key's link was next current.
    delivered_at: Option<u64>,
    /// Why the value that this operation wrote may be served after it was superseded.
    excuse: Option<Limitation>,
    /// The primary would serve the value without replication, although it is stale. It replicates what it serves.
    is_served_by_primary: bool,
    /// The value has been lost in a conflict.
    was_in_conflict: bool,
    /// The node has started empty before it had delivered the value.
    is_abandoned: bool,
}

#[derive(Debug)]
pub(super) struct Oracle {
    /// For each key.
    logs: Vec<Vec<Operation>>,
    /// Of two writes that are at most this many milliseconds apart, either may win.
    simultaneous_ms: u64,
}

impl Oracle {
    pub(super) fn new(layout: &Layout, simultaneous_ms: u64) -> Self {
        Self {
            logs: layout.keys.iter().map(|_| Vec::new()).collect(),
            simultaneous_ms,
        }
    }

    pub(super) fn record(&mut self, key: usize, node: usize, time: u64, scope: Scope) {
        self.logs[key].push(Operation {
            time,
            node,
            scope,
            delivered_at: None,
            excuse: None,
            is_served_by_primary: false,
            was_in_conflict: false,
            is_abandoned: false,
        });
    }

    fn undelivered(&mut self, key: usize) -> impl Iterator<Item = &mut Operation> {
        let newest_first = self.logs[key].iter_mut().rev();
        newest_first.take_while(|operation| operation.delivered_at.is_none())
    }

    /// Records that the nodes have all of each other's changes of this key.
    pub(super) fn deliver(&mut self, key: usize, time: u64) {
        for operation in self.undelivered(key) {
            operation.delivered_at = Some(time);
        }
    }

    /// Records that a node has started empty. It recovers from the replicas, which lack its undelivered writes. From
    /// then on, the replicas take precedence over its snapshot, because the snapshot could undo newer writes.
    pub(super) fn abandon_undelivered(&mut self, key: usize, node: usize) {
        for write in self.undelivered(key).filter(|it| it.node == node) {
            write.is_abandoned = true;
        }
    }

    /// Records that the replica node has reason to doubt that clients have reached the primary with their flushes.
    pub(super) fn doubt_flushes(&mut self, key: usize) {
        for flush in self.undelivered(key) {
            if flush.scope == Scope::OwnNode {
                flush.scope = Scope::InDoubt;
            }
        }
    }

    /// Records that the primary has gone down, and knows nothing of the flushes after `time`.
    pub(super) fn extend_flushes(&mut self, key: usize, time: u64) {
        for flush in self.undelivered(key).filter(|it| it.time > time) {
            if matches!(flush.scope, Scope::OwnNode | Scope::InDoubt) {
                flush.scope = Scope::BothNodes;
            }
        }
    }

    /// The operations that make the value written at `time` stale.
    fn superseding(&self, key: usize, time: u64) -> impl Iterator<Item = &Operation> {
        let later = self.logs[key].iter().rev();
        let later = later.take_while(move |operation| operation.time > time);
        later.filter(|operation| matches!(operation.scope, Scope::Key | Scope::BothNodes))
    }

    pub(super) fn is_superseded(&self, key: usize, time: u64) -> bool {
        self.superseding(key, time).next().is_some()
    }

    fn write_at(&mut self, key: usize, time: u64) -> &mut Operation {
        let log = &mut self.logs[key];
        let position = log.binary_search_by_key(&time, |operation| operation.time);
        &mut log[position.expect("a client has written the value")]
    }

    pub(super) fn excuse(&mut self, key: usize, time: u64, reason: Limitation) {
        self.write_at(key, time).excuse.get_or_insert(reason);
    }

    /// Excuses the values that were written before `time`, on the given node or on any.
    pub(super) fn excuse_before(
        &mut self,
        key: usize,
        time: u64,
        node: Option<usize>,
        reason: Limitation,
    ) {
        for write in &mut self.logs[key] {
            if write.time < time && node.is_none_or(|node| node == write.node) {
                write.excuse.get_or_insert(reason);
            }
        }
    }

    /// The times of the operations on a node that may not have reached its peer yet.
    pub(super) fn undelivered_on(&mut self, key: usize, node: usize) -> Vec<u64> {
        let own = self.undelivered(key).filter(|it| it.node == node);
        own.map(|operation| operation.time).collect()
    }

    pub(super) fn check(&mut self, nodes: &[SimulatedNode], layout: &Layout) -> Result<(), String> {
        let running = || nodes.iter().enumerate().filter(|(_, node)| node.is_up());
        let mut served = vec![None; layout.keys.len()];
        for (index, node) in running() {
            served.fill(None);
            for item in node.store.items.borrow().values() {
                served[item.version.key] = Some(item.version.time);
            }
            for (&key, &time) in &node.baseline {
                if self.is_superseded(key, time) {
                    if index == layout.ends_of(key).primary {
                        self.write_at(key, time).is_served_by_primary = true;
                    }
                    if index == layout.ends_of(key).primary
                        && served[key] == Some(time)
                        && self.has_missed_failback(key, time, index)
                    {
                        return Err(format!("node {index} has kept the old key {key} = {time}"));
                    }
                } else if served[key] != Some(time)
                    && !(layout.is_pair && (index != 0 || time < node.started_at))
                    && !self.write_at(key, time).is_abandoned
                    && !self.is_conflict(key, time, index)
                {
                    return Err(format!("node {index} has lost key {key} = {time}"));
                }
            }
        }
        for (index, node) in running() {
            for item in node.store.items.borrow().values() {
                let key = item.version.key;
                let time = item.version.time;
                let replica = layout.ends_of(key).replica;
                if self.is_superseded(key, time)
                    && node.baseline.get(&key) != Some(&time)
                    && !self.is_tolerated(key, time, replica, nodes[replica].started_at)
                {
                    return Err(format!("node {index} serves the stale key {key} = {time}"));
                }
            }
        }
        Ok(())
    }

    /// Whether another node had a change that it had not delivered when this value was written.
    fn is_conflict(&mut self, key: usize, time: u64, node: usize) -> bool {
        let is_concurrent = self.logs[key].iter().any(|other| {
            other.node != node
                && other.scope != Scope::OwnNode
                && other.delivered_at.is_none_or(|delivered| delivered > time)
        });
        let write = self.write_at(key, time);
        write.was_in_conflict |= is_concurrent;
        write.was_in_conflict
    }

    /// Whether a change on the replica node should have replaced this value on the primary by now.
    fn has_missed_failback(&mut self, key: usize, time: u64, primary: usize) -> bool {
        self.write_at(key, time).excuse.is_none()
            && self.superseding(key, time).any(|later| {
                later.node != primary
                    && later.scope == Scope::Key
                    && later.delivered_at.is_some()
                    && later.time > time + self.simultaneous_ms
            })
    }

    fn is_tolerated(&mut self, key: usize, time: u64, replica: usize, started_at: u64) -> bool {
        let write = self.write_at(key, time);
        if write.excuse.is_some() || write.is_served_by_primary {
            return true;
        }
        let is_from_primary = write.node != replica;
        let delivered_at = write.delivered_at;
        self.superseding(key, time).all(|later| {
            let is_on_replica = later.node == replica;
            // A replica node that has started since a change cannot have replicas from before it.
            let is_under_way =
                later.delivered_at.is_none() && (is_on_replica || started_at < later.time);
            let is_simultaneous = later.time <= time + self.simultaneous_ms;
            // A flush on the replica node spares the writes that have yet to arrive there.
            let is_spared =
                later.scope != Scope::Key && delivered_at.is_none_or(|at| at > later.time);
            is_under_way || is_from_primary && is_on_replica && (is_simultaneous || is_spared)
        })
    }
}
