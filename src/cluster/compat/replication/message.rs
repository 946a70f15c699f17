//! The messages between a primary and its failover node. They are serialized with postcard.

use arrayvec::ArrayVec;
use serde::{Deserialize, Deserializer, Serialize};

use super::evidence::Verdict;

/// The maximum number of changes in a batch, and also of resync items. Client writes to the link's keys are blocked
/// while a batch is processed, which takes some tens of microseconds.
pub(super) const BATCH_KEY_COUNT: usize = 64;

/// The parts of an item that are replicated.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct CopiedItem {
    pub value: Vec<u8>,
    pub client_flags: u32,
    /// `None` if the item never expires.
    pub ttl_s: Option<u32>,
    /// The key was sent as base64.
    pub binary_key: bool,
}

/// The current state of a key that a client has changed.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct KeyChange {
    pub(super) key: Vec<u8>,
    pub(super) item: Option<CopiedItem>,
    /// The sender was in sync with its peer until just before the change.
    pub(super) is_fresh: bool,
}

/// The payload of one message. The peer's next message acknowledges all of it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct LinkBatch {
    #[serde(deserialize_with = "limited")]
    pub(super) changes: Vec<KeyChange>,
    /// Items of an initial sync or resync. They are stored only if the key does not exist.
    #[serde(deserialize_with = "limited")]
    pub(super) fills: Vec<(Vec<u8>, CopiedItem)>,
    /// The sender has discarded its dirty set, so any key may have changed. The receiver must drop all of the link's
    /// items and request a resync.
    pub(super) has_forgotten: bool,
    pub(super) wants_all: bool,
    /// Nothing else is left to send.
    pub(super) is_complete: bool,
}

/// The replication progress of a link.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct LinkPosition {
    /// The epoch: a number that the primary chooses anew whenever the link starts over. The failover node has the same
    /// number while its replicas belong to that epoch, and 0 if it has no replicas.
    pub(super) history: u64,
    /// The sequence number of the last request.
    pub(super) number: u64,
    /// The sequence number of the last request whose reply the primary has applied.
    pub(super) answered: u64,
}

/// A request from the primary.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct CopyRequest {
    /// Identifies the link: a hash of the replication rule, the node list, and both nodes.
    pub(super) link: u64,
    pub(super) position: LinkPosition,
    /// The primary has started without saved link state. Any replicas that the failover node still has are then newer
    /// than the primary's own items.
    pub(super) is_new: bool,
    pub(super) verdict: Verdict,
    pub(super) batch: LinkBatch,
}

/// The failover node's reply. Only `Batch` means that the batch in the request was applied.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum CopyReply {
    Batch(LinkBatch),
    /// The failover node is ahead of the primary, which must continue from this position.
    Position(LinkPosition),
    /// Contact has only just been restored. Batches are ignored for a moment, so that queued client requests run first.
    Settling,
    /// The observed client writes have not yet shown that the `--copies` rule names the right client library.
    Unproven,
    /// A rebalance is in progress.
    Paused,
    /// The peer has a different node list or rule, or does not have replication enabled.
    OtherSettings,
}

impl CopyReply {
    /// Whether the link is replicating, or is about to.
    pub const fn is_sharing(&self) -> bool {
        matches!(self, Self::Batch(_) | Self::Position(_) | Self::Settling)
    }
}

/// Deserializes a list, and rejects one that exceeds the batch limit.
fn limited<'d, D: Deserializer<'d>, T: Deserialize<'d>>(from: D) -> Result<Vec<T>, D::Error> {
    ArrayVec::<T, BATCH_KEY_COUNT>::deserialize(from).map(Vec::from_iter)
}
