//! The requests of a coordinator, and the replies of a node.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::plan::{Listed, NodeIndex, Plan, ShareId};
use crate::replication::bytes;
use crate::{Node, NodeList};

/// The work of a node grows with its shares, and that of the coordinator with their square.
pub(super) const NODE_COUNT_MAX: usize = 256;

/// A node names this in its reply to the bare command. It must change with any type in this file.
pub const PROTOCOL_VERSION: &[u8] = b"1";

/// Every request but an exchange is answered with the node's [`Status`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum Request {
    Status,
    /// Makes this connection the node's link. No turn is given until the first exchange, which shows that all nodes
    /// have accepted the plan.
    Open {
        plan: Plan,
        own: NodeIndex,
        /// Expiry times travel as seconds since this time of the node's clock, which is the same moment on all nodes.
        /// A remaining time would be rounded anew with each turn.
        epoch_s: i64,
    },
    Exchange(Exchange),
    /// Tells a source that clients may have the new list from now on.
    Announce {
        plan: Plan,
        own: NodeIndex,
        /// Keeps a coordinator that was suspended from publishing its list.
        needs_link: bool,
    },
    /// Gives a newer list to a node that has no other source for it.
    Publish(NodeList),
    /// Lets a target serve these closed shares at once, because their sources are closed for good.
    Release {
        plan: Plan,
        shares: Vec<ShareId>,
    },
    End {
        plan: Plan,
        ending: Ending,
    },
    /// Drops the orphaned keys under the plan's old list.
    Clean {
        plan: Plan,
        own: NodeIndex,
    },
    /// Drops all items of a node that joins an empty cluster.
    Clear,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Ending {
    /// The sources give up their keys.
    Finished,
    /// The sources keep their keys.
    Abandoned,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum Reply {
    Status(Box<Status>),
    Exchanged(Exchanged),
    Refused(Refusal),
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
pub enum Refusal {
    #[error("another rebalance of this cluster is running, or has not been finished")]
    OtherRebalance,
    #[error("it is the same server as another node: change its entry with --no-move")]
    SameServer,
    #[error("it serves another node list than the other nodes: give it theirs, even if it is new")]
    OtherList,
    #[error("it has lost contact with this command")]
    LinkLost,
    #[error("it would forget a rebalance in a restart: start it with --cluster-state FILE")]
    NoStateFile,
    #[error("a rebalance is limited to {NODE_COUNT_MAX} nodes: use --no-move")]
    TooManyNodes,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Status {
    /// `None` if a client has set a value that is not a list.
    pub list: Option<NodeList>,
    /// The clock of expiry times.
    pub clock: Duration,
    pub change: Option<ChangeStatus>,
    pub has_state_file: bool,
    /// The state file has the current shares.
    pub is_saved: bool,
    /// Replication is enabled, and not paused.
    pub is_replicating: bool,
    /// The nodes for which this one has taken writes that replication has yet to deliver.
    pub owed: Vec<Node>,
    /// The other nodes that answer this one.
    pub reachable: Vec<Node>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ChangeStatus {
    pub plan: Plan,
    pub listed: Listed,
    /// The node has the new list, or a coordinator has announced it.
    pub is_published: bool,
    /// The time since the last request on the link, if there is one.
    pub link_silence: Option<Duration>,
    pub closed: Vec<ShareId>,
}

/// What a node keeps across a restart. Its shares then start closed.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SavedChange {
    pub(super) plan: Plan,
    pub(super) own: NodeIndex,
    pub(super) opened_version: u32,
    pub(super) is_published: bool,
    pub(super) shares: Vec<ShareId>,
    /// The node's list, once the link is gone and replication has resumed. Each share then follows that list.
    pub(super) settled_under: Option<Listed>,
}

impl SavedChange {
    /// Whether the next process can go on with the shares as they are.
    pub const fn has_settled(&self) -> bool {
        self.settled_under.is_some()
    }
}

/// One round for all shares of a node, in the order of the fields.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Exchange {
    pub(super) gives: Vec<(ShareId, Batch)>,
    pub(super) unlinks: Vec<(ShareId, Unlink)>,
    pub(super) takes: Vec<Take>,
    /// How many items of the first copy may be sent.
    pub(super) copy_count: usize,
}

/// Asks the writer of a share for its changes.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Take {
    pub(super) share: ShareId,
    /// The writer must give up its turn.
    pub(super) passes: bool,
    /// A time that the reader's clock has already shown.
    pub(super) stamp: Duration,
}

/// How a node goes on with a share that the relay no longer carries.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Unlink {
    /// As if the link were lost.
    Cut,
    /// The keys are this node's. The other one does not have the turn, and never will.
    Keep,
}

/// What goes from the writer of a share to its reader.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Batch {
    /// Prefixes to flush before the items are stored.
    pub(super) flushes: Vec<Vec<u8>>,
    /// Items and deletions, in an encoding that only the nodes know.
    #[serde(with = "bytes")]
    pub(super) items: Vec<u8>,
    /// The reader now has every write that was acknowledged before its clock showed this time.
    pub(super) current_at: Option<Duration>,
    pub(super) has_turn: bool,
}

impl Batch {
    pub(super) fn size(&self) -> usize {
        self.items.len() + self.flushes.iter().map(|it| 1 + it.len()).sum::<usize>()
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Taken {
    pub(super) share: ShareId,
    pub(super) batch: Batch,
    /// The batch was too small for what is ready.
    pub(super) has_more: bool,
    /// The first copy of the share is complete with this batch.
    pub(super) is_copied: bool,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Exchanged {
    /// The node's clock.
    pub(super) stamp: Duration,
    pub(super) taken: Vec<Taken>,
    /// The shares for whose turn requests are waiting.
    pub(super) wanted: Vec<ShareId>,
    pub(super) scan: Scan,
    pub(super) counts: Counts,
}

/// A node's search for the keys of the first copy.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Scan {
    Ready,
    /// Enough keys are waiting to be sent.
    Ahead,
    Done,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Counts {
    /// The items that the sources have scanned, without replicas.
    pub items: u64,
    /// The items of the first copy, and the bytes of their values.
    pub copied: u64,
    pub size: u64,
    /// The keys that were sent because clients changed them.
    pub changed: u64,
    /// The items that a node could not store.
    pub rejected: u64,
}

impl Counts {
    pub(super) const fn add(&mut self, other: Self) {
        self.items += other.items;
        self.copied += other.copied;
        self.size += other.size;
        self.changed += other.changed;
        self.rejected += other.rejected;
    }
}
