//! The cluster-wide lock that allows one rebalance at a time. It is an item with a TTL on every node.
//!
//! A command renews its lock periodically, and checks it before each batch of writes. A command that was suspended
//! aborts if another command holds the lock, or has held it in the meantime.
//!
//! The lock's value names the connection of its command. If the node has closed that connection, the command has
//! exited, and the next command takes over the lock immediately. In all other cases, the next command has to wait for
//! the lock to expire.

use std::time::Duration;

use crate::client::rebalance::rules::port::{Place, Port, StoreOver};
use crate::client::{ClientError, ClientResult};
use crate::cluster::own_keys::{NODE_CHANGE, NODE_CHANGE_OWNER};

/// The TTL of the lock, in seconds.
const LOCK_TTL_S: u32 = 10;

/// Items that were read longer ago than this are not written to their target, because another command may have held the
/// lock since.
pub(in crate::client::rebalance) const READ_AGE_MAX: Duration = Duration::from_secs(5);

/// A lock check that took longer than this is repeated, because the command may have been suspended during it.
const REPLY_AGE_MAX: Duration = Duration::from_secs(2);

const RENEW_INTERVAL: Duration = Duration::from_secs(2);

const BUSY: ClientError =
    ClientError::ConditionFailed("another rebalance of this cluster is running");

const LOST: ClientError = ClientError::ConditionFailed(
    "another rebalance of this cluster started while this one was suspended",
);

/// The reason why a node could not be locked.
enum LockConflict {
    /// Another command holds the lock, which has this CAS value.
    Held { place: Place, cas: u64 },
    /// Another command held the lock, which has disappeared since.
    Vanished,
}

pub(in crate::client::rebalance) struct RebalanceLock<'p> {
    port: &'p Port,
    token: Vec<u8>,
    /// The cas of the lock on each node.
    held: Vec<(Place, u64)>,
    renewed: Duration,
}

impl<'p> RebalanceLock<'p> {
    pub(in crate::client::rebalance) fn new(port: &'p Port, token: Vec<u8>) -> Self {
        Self {
            port,
            token,
            held: Vec::new(),
            renewed: Duration::ZERO,
        }
    }

    /// Acquires the lock on these nodes. Waits for the lock of an unresponsive command to expire, but fails if that
    /// lock is being renewed.
    pub(in crate::client::rebalance) async fn acquire(
        &mut self,
        places: &[Place],
    ) -> ClientResult<()> {
        // The last CAS value seen for another command's lock; a new value means that the lock was renewed. It is
        // tracked per node, because the lock expires at a different moment on each.
        let mut seen = std::collections::BTreeMap::new();
        for _ in 0..LOCK_TTL_S + 2 {
            let Err(conflict) = self.try_acquire(places).await else {
                for &place in places {
                    self.port
                        .set_entry(place, NODE_CHANGE_OWNER, self.token.clone())
                        .await;
                }
                return self.await_pause(places).await;
            };
            if let LockConflict::Held { place, cas } = conflict
                && seen
                    .insert(place, cas)
                    .is_some_and(|earlier| earlier != cas)
            {
                break;
            }
            self.port.wait(Duration::from_secs(1)).await;
        }
        Err(BUSY)
    }

    /// Waits until the nodes have dropped their replicas, which would otherwise be mistaken for items written by
    /// clients.
    async fn await_pause(&mut self, places: &[Place]) -> ClientResult<()> {
        for &place in places {
            while self.port.has_copies(place).await {
                self.keep().await?;
            }
        }
        Ok(())
    }

    /// Tries to lock all of these nodes. After a conflict, none of them remains locked.
    async fn try_acquire(&mut self, places: &[Place]) -> Result<(), LockConflict> {
        self.renewed = self.port.now.get();
        for &place in places {
            match self.take(place).await {
                Ok(cas) => self.held.push((place, cas)),
                Err(conflict) => {
                    self.release(places).await;
                    return Err(conflict);
                }
            }
        }
        Ok(())
    }

    /// Locks one node, and returns the lock's CAS value.
    async fn take(&self, place: Place) -> Result<u64, LockConflict> {
        if let Some(cas) = self.store(place, StoreOver::Nothing).await {
            return Ok(cas);
        }
        let (cas, value) = self
            .port
            .get(place, NODE_CHANGE.to_vec())
            .await
            .ok_or(LockConflict::Vanished)?;
        let (token, connection) = value.split_at(value.len().min(self.token.len()));
        let has_ended =
            token == self.token || !self.port.is_connected(place, connection.to_vec()).await;
        let taken = match has_ended {
            true => self.store(place, StoreOver::Cas(cas)).await,
            false => None,
        };
        taken.ok_or(LockConflict::Held { place, cas })
    }

    /// Updates the set of locked nodes after some have failed or come back.
    pub(in crate::client::rebalance) async fn follow(
        &mut self,
        places: &[Place],
    ) -> ClientResult<()> {
        self.held.retain(|(place, _)| places.contains(place));
        let is_new = |place: &Place| !self.held.iter().any(|(held, _)| held == place);
        let new: Vec<Place> = places.iter().copied().filter(is_new).collect();
        self.acquire(&new).await
    }

    async fn store(&self, place: Place, over: StoreOver) -> Option<u64> {
        let value = [&self.token[..], &self.port.connection(place).await].concat();
        self.port
            .store(place, NODE_CHANGE, value, over, LOCK_TTL_S)
            .await
    }

    /// Verifies that the lock is still held. Must be called before each batch of writes to a node.
    pub(in crate::client::rebalance) async fn check(&mut self, place: Place) -> ClientResult<()> {
        loop {
            let asked = self.port.now.get();
            let held = self.held.iter().find(|(other, _)| *other == place);
            let Some((_, cas)) = held.copied() else {
                return Ok(());
            };
            let found = self.port.versions(place, vec![NODE_CHANGE.to_vec()]).await;
            if found != [Some(cas)] {
                self.renew().await?;
            } else if self.port.now.get() < asked + REPLY_AGE_MAX {
                return Ok(());
            }
        }
    }

    /// Renews the lock when it is due. Must be called at least every few seconds.
    pub(in crate::client::rebalance) async fn keep(&mut self) -> ClientResult<()> {
        match self.port.now.get().saturating_sub(self.renewed) < RENEW_INTERVAL {
            true => Ok(()),
            false => self.renew().await,
        }
    }

    async fn renew(&mut self) -> ClientResult<()> {
        self.renewed = self.port.now.get();
        for index in 0..self.held.len() {
            let (place, cas) = self.held[index];
            let renewed = match self.store(place, StoreOver::Cas(cas)).await {
                None if self.was_last_holder(place).await => {
                    self.store(place, StoreOver::Nothing).await
                }
                renewed => renewed,
            };
            self.held[index].1 = renewed.ok_or(LOST)?;
        }
        Ok(())
    }

    /// Whether this command was the last to hold the lock. If so, a missing lock was only flushed or has expired, and
    /// can safely be taken again.
    async fn was_last_holder(&self, place: Place) -> bool {
        self.port.entry(place, NODE_CHANGE_OWNER).await.as_ref() == Some(&self.token)
    }

    pub(in crate::client::rebalance) async fn release(&mut self, places: &[Place]) {
        for (place, cas) in self
            .held
            .extract_if(.., |(place, _)| places.contains(place))
        {
            self.port
                .delete(place, vec![(NODE_CHANGE.to_vec(), cas)])
                .await;
        }
    }
}
