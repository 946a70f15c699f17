//! The limits and timeouts of replication, and the safeguards that simulations can disable.

use std::time::Duration;

use super::message::BATCH_KEY_COUNT;

/// The limits of replication. They are not constants because the simulation uses smaller values.
#[derive(Clone, Copy, Debug)]
pub struct CopyLimits {
    /// The capacity of a link's dirty set, in keys. A full set takes about 10 MB.
    pub(super) note_count: usize,
    pub(super) batch_count: usize,
    /// A failover node drops its replicas if it has seen neither a message from the primary nor a client write for this
    /// long, because the primary may have changed the keys meanwhile.
    pub(super) silence_max: Duration,
    /// How long replication stays paused after a rebalance was last seen. The delay is needed because a flush can
    /// delete the lock item of a running rebalance, which takes up to 10 seconds to store it again.
    pub(super) pause: Duration,
    #[cfg(test)]
    pub(crate) omitted: Option<CopySafeguard>,
}

impl Default for CopyLimits {
    fn default() -> Self {
        Self {
            note_count: 100_000,
            batch_count: BATCH_KEY_COUNT,
            silence_max: Duration::from_secs(600),
            pause: Duration::from_secs(12),
            #[cfg(test)]
            omitted: None,
        }
    }
}

/// The safeguards of the protocol. The simulations disable them one at a time, to show that they detect the failure
/// that each one prevents.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CopySafeguard {
    /// Replication starts only after requests have proven that the rule names the right client.
    Proof,
    /// Writes on the failover node are replicated back to the primary.
    WayBack,
    /// A key remains dirty until the peer has acknowledged it.
    Confirmation,
    /// If clients have changed a key on both nodes, it is deleted instead of being overwritten by the peer's value.
    Conflict,
    /// In a conflict, the primary's value is kept only if the two changes were simultaneous.
    Freshness,
    /// A request that arrives after a newer one from the same primary is ignored.
    Order,
    /// After a stall, queued client requests run before the peer's changes are applied.
    Settling,
    /// A node that has lost its link state drops the link's items.
    Restart,
    /// When one side discards its dirty set, the other side drops all of the link's items.
    Forgetting,
    /// An item received in a resync is not stored if a client may have deleted its key on this node.
    Filling,
    /// Replicas are dropped after their primary has been unreachable for a long time.
    Aging,
    /// Replication pauses during a rebalance.
    Pause,
    /// Replicas are dropped before a rebalance, and whenever the node list changes.
    Ending,
}

impl CopyLimits {
    #[cfg(not(test))]
    pub(super) const fn has(&self, _: CopySafeguard) -> bool {
        true
    }

    #[cfg(test)]
    pub(super) fn has(&self, safeguard: CopySafeguard) -> bool {
        self.omitted != Some(safeguard)
    }
}
