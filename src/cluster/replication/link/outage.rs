//! Finds the writes on the primary of a pair that precede a failover.
//!
//! A key that has changed on both nodes normally becomes a miss, because the order of the changes is unknown. That
//! would log out the users who were active when the primary hung or lost its network. A load balancer needs time to
//! fail over, however, so the primary's writes in the first moment without contact are older than those on the standby.
//! So are the requests that waited in its sockets during a hang.

use std::time::Duration;

use crate::replication::items::Stamp;
use crate::replication::limits::Limits;

/// A shorter time without synchronization is ordinary replication lag.
const OUTAGE_MIN: Duration = Duration::from_millis(500);

/// After a hang of this length, every load balancer has failed over. After a shorter one, some clients may still be on
/// the primary, and their writes can be newer than those on the standby.
const HANG_MIN: Duration = Duration::from_millis(1200);

#[derive(Debug, Default)]
pub(super) struct Outage {
    /// When the nodes last had all of each other's changes.
    synced_at: Duration,
    ticked_at: Duration,
    /// How much longer the process may run before its writes can be newer than those on the standby.
    time_left: Duration,
    /// Items up to this serial number were written before then.
    serial: Option<u64>,
}

impl Outage {
    /// Must be called whenever the nodes are in sync.
    pub(super) fn since(synced_at: Duration, limits: &Limits) -> Self {
        Self {
            synced_at,
            ticked_at: synced_at,
            time_left: limits.failover_min,
            serial: None,
        }
    }

    /// Must be called every few milliseconds. `serial` locks all shards, so it is not called while the link keeps up.
    pub(super) fn tick(&mut self, now: Duration, limits: &Limits, serial: impl FnOnce() -> u64) {
        let interval = now.saturating_sub(std::mem::replace(&mut self.ticked_at, now));
        if interval < HANG_MIN {
            self.time_left = self.time_left.saturating_sub(interval);
        }
        if !self.time_left.is_zero() && now >= self.synced_at + limits.simultaneous {
            self.serial = Some(serial());
        }
    }

    /// Whether an item is older than any change that the standby has yet to deliver.
    pub(super) fn is_earlier(&self, now: Duration, stamp: impl FnOnce() -> Option<Stamp>) -> bool {
        now >= self.synced_at + OUTAGE_MIN
            && (self.serial).is_some_and(|serial| stamp().is_some_and(|it| it.serial <= serial))
    }
}
