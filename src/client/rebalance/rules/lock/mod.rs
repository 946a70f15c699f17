//! The cluster-wide lock that allows one rebalance at a time. It is an item with a TTL on every node.
//!
//! A coordinator renews its lock periodically, and checks it before each batch of writes. A coordinator that was
//! suspended or disconnected continues only if the nodes still name it as the last holder.
//!
//! The lock's value names the connection of its coordinator. If the node has closed that connection, the coordinator
//! has exited, and the next coordinator takes over the lock immediately. In all other cases, the next coordinator has
//! to wait for the lock to expire.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::channel::{NodeIndex, RequestChannel, StoreIf};
use crate::client::{ClientError, ClientResult};
use crate::cluster::own_keys::{NODE_CHANGE, NODE_CHANGE_OWNER};

/// The TTL of the lock, in seconds.
const LOCK_TTL_S: u32 = 10;

/// Items that were read longer ago than this are not written to their target, because another coordinator may have held
/// the lock since.
pub(crate) const READ_AGE_MAX: Duration = Duration::from_secs(5);

/// A lock check that took longer than this is repeated, because the coordinator may have been suspended during it.
const REPLY_AGE_MAX: Duration = Duration::from_secs(2);

/// How often in a row a lock check is attempted.
const CHECK_COUNT_MAX: u32 = 60;

/// How long a node may take to pause replication and drop its replicas.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(600);

const RENEW_INTERVAL: Duration = Duration::from_secs(2);

const BUSY: ClientError =
    ClientError::ConditionFailed("another rebalance of this cluster is running");

const LOST: ClientError = ClientError::ConditionFailed(
    "another rebalance of this cluster started while this one was suspended",
);

const UNCONFIRMED: ClientError = ClientError::ConditionFailed(
    "no reachable node confirms that this rebalance is still the current one; repeat the command unless another has finished it",
);

const UNVERIFIABLE: ClientError = ClientError::ConditionFailed(
    "cannot verify the rebalance lock: a node answers too slowly, or keeps losing the lock's item",
);

const NOT_PAUSED: ClientError = ClientError::ConditionFailed(
    "a node has not paused replication within ten minutes; `larder --cluster doctor` may show why",
);

/// The reason why a node could not be locked.
enum LockConflict {
    /// Another coordinator holds the lock, which has this CAS value.
    Held { node: NodeIndex, cas: u64 },
    /// Another coordinator held the lock, which has disappeared since.
    Vanished,
}

pub(crate) struct RebalanceLock<'p> {
    channel: &'p RequestChannel,
    token: Vec<u8>,
    /// The CAS value of the lock item on each node.
    held: Vec<(NodeIndex, u64)>,
    /// The nodes that have recorded this coordinator as the last holder, including those that are now unreachable.
    claimed: BTreeSet<NodeIndex>,
    renewed: Duration,
}

impl<'p> RebalanceLock<'p> {
    pub(crate) fn new(channel: &'p RequestChannel, token: Vec<u8>) -> Self {
        Self {
            channel,
            token,
            held: Vec::new(),
            claimed: BTreeSet::new(),
            renewed: Duration::ZERO,
        }
    }

    /// Acquires the lock on these nodes. Waits for the lock of an unresponsive coordinator to expire, but fails if that
    /// lock is being renewed.
    pub(crate) async fn acquire(&mut self, nodes: &[NodeIndex]) -> ClientResult<()> {
        // The last CAS value seen for another coordinator's lock; a new value means that the lock was renewed. It is
        // tracked per node, because the lock expires at a different moment on each.
        let mut seen = BTreeMap::new();
        for _ in 0..LOCK_TTL_S + 2 {
            let Err(conflict) = self.try_acquire(nodes).await else {
                for &node in nodes {
                    self.channel
                        .set_entry(node, NODE_CHANGE_OWNER, self.token.clone())
                        .await;
                    self.claimed.insert(node);
                }
                return self.wait_for_replicas_to_drop(nodes).await;
            };
            if let LockConflict::Held { node, cas } = conflict
                && seen.insert(node, cas).is_some_and(|earlier| earlier != cas)
            {
                break;
            }
            self.channel.wait(Duration::from_secs(1)).await;
        }
        Err(BUSY)
    }

    /// Waits until the nodes have dropped their replicas, which would otherwise be mistaken for items written by
    /// clients.
    async fn wait_for_replicas_to_drop(&mut self, nodes: &[NodeIndex]) -> ClientResult<()> {
        for &node in nodes {
            let until = self.channel.now.get() + PAUSE_TIMEOUT;
            while self.channel.has_replicas(node).await {
                if self.channel.now.get() > until {
                    return Err(NOT_PAUSED);
                }
                self.renew_if_due().await?;
            }
        }
        Ok(())
    }

    /// Tries to lock all of these nodes. After a conflict, none of them remains locked.
    async fn try_acquire(&mut self, nodes: &[NodeIndex]) -> Result<(), LockConflict> {
        self.renewed = self.channel.now.get();
        for &node in nodes {
            match self.take(node).await {
                Ok(cas) => self.held.push((node, cas)),
                Err(conflict) => {
                    self.release(nodes).await;
                    return Err(conflict);
                }
            }
        }
        Ok(())
    }

    /// Locks one node, and returns the lock's CAS value.
    async fn take(&self, node: NodeIndex) -> Result<u64, LockConflict> {
        if let Some(cas) = self.store(node, StoreIf::Absent).await {
            return Ok(cas);
        }
        let (cas, value) = self
            .channel
            .get(node, NODE_CHANGE.to_vec())
            .await
            .ok_or(LockConflict::Vanished)?;
        let (token, connection) = value.split_at(value.len().min(self.token.len()));
        let has_ended =
            token == self.token || !self.channel.is_connected(node, connection.to_vec()).await;
        let taken = match has_ended {
            true => self.store(node, StoreIf::CasMatches(cas)).await,
            false => None,
        };
        taken.ok_or(LockConflict::Held { node, cas })
    }

    /// Updates the set of locked nodes after some have failed or come back. Fails if another coordinator may have held
    /// the lock in the meantime, because that one may have finished the rebalance.
    pub(crate) async fn update_nodes(&mut self, nodes: &[NodeIndex]) -> ClientResult<()> {
        self.held.retain(|(node, _)| nodes.contains(node));
        let is_new = |node: &NodeIndex| !self.held.iter().any(|(held, _)| held == node);
        let new: Vec<NodeIndex> = nodes.iter().copied().filter(is_new).collect();
        self.confirm_last_holder(nodes).await?;
        self.acquire(&new).await?;
        // Another coordinator may have run during `acquire`. Only the locks that were already held reveal that.
        for &node in nodes {
            self.check(node).await?;
        }
        Ok(())
    }

    /// Requires that one of these nodes names this coordinator as the last holder, and that none names a later one. A
    /// node that names nobody proves nothing: it forgets the holder when it restarts, or when replication resumes.
    async fn confirm_last_holder(&self, nodes: &[NodeIndex]) -> ClientResult<()> {
        let mut result = Err(UNCONFIRMED);
        for &node in nodes.iter().filter(|node| self.claimed.contains(node)) {
            match self.channel.entry(node, NODE_CHANGE_OWNER).await {
                Some(holder) if holder == self.token => result = Ok(()),
                Some(_) => return Err(LOST),
                None => {}
            }
        }
        result
    }

    async fn store(&self, node: NodeIndex, condition: StoreIf) -> Option<u64> {
        let value = [&self.token[..], &self.channel.connection(node).await].concat();
        self.channel
            .store(node, NODE_CHANGE, value, condition, LOCK_TTL_S)
            .await
    }

    /// Verifies that the lock is still held. Must be called before each batch of writes to a node.
    pub(crate) async fn check(&mut self, node: NodeIndex) -> ClientResult<()> {
        for _ in 0..CHECK_COUNT_MAX {
            let asked = self.channel.now.get();
            let held = self.held.iter().find(|(other, _)| *other == node);
            let Some((_, cas)) = held.copied() else {
                return Ok(());
            };
            let found = self
                .channel
                .cas_values(node, vec![NODE_CHANGE.to_vec()])
                .await;
            if found != [Some(cas)] {
                self.renew().await?;
            } else if self.channel.now.get() < asked + REPLY_AGE_MAX {
                return Ok(());
            }
        }
        Err(UNVERIFIABLE)
    }

    /// Renews the lock when it is due. Must be called at least every few seconds.
    pub(crate) async fn renew_if_due(&mut self) -> ClientResult<()> {
        match self.channel.now.get().saturating_sub(self.renewed) < RENEW_INTERVAL {
            true => Ok(()),
            false => self.renew().await,
        }
    }

    async fn renew(&mut self) -> ClientResult<()> {
        self.renewed = self.channel.now.get();
        for index in 0..self.held.len() {
            let (node, cas) = self.held[index];
            if let Some(renewed) = self.store(node, StoreIf::CasMatches(cas)).await {
                self.held[index].1 = renewed;
                continue;
            }
            self.require_last_holder(node).await?;
            self.held[index].1 = self.store(node, StoreIf::Absent).await.ok_or(LOST)?;
            // Another coordinator may have run since the first answer, if this one was suspended.
            self.require_last_holder(node).await?;
        }
        Ok(())
    }

    /// Requires that this coordinator was the last to hold the lock. If so, a missing lock was only flushed or has
    /// expired, and can safely be taken again.
    async fn require_last_holder(&self, node: NodeIndex) -> ClientResult<()> {
        match self.channel.entry(node, NODE_CHANGE_OWNER).await {
            Some(holder) if holder == self.token => Ok(()),
            _ => Err(LOST),
        }
    }

    pub(crate) async fn release(&mut self, nodes: &[NodeIndex]) {
        for (node, cas) in self.held.extract_if(.., |(node, _)| nodes.contains(node)) {
            self.channel
                .delete(node, vec![(NODE_CHANGE.to_vec(), cas)])
                .await;
        }
    }
}

#[cfg(test)]
mod tests;
