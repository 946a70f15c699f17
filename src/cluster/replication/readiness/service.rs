//! The states of a node. The parent module has the table of their transitions.

use larder_base::util::named_enum::named_enum;

named_enum! {
    /// Why a node resets the connections of its clients.
    pub enum Refusal {
        /// Another process has taken this node's place.
        Fenced = "fenced",
        /// A standby with persistence has started before its primary, which may yet return with its items.
        AwaitsPrimary = "awaits-primary",
        /// A peer withholds this node's items, because the name does not lead it to this process.
        Denied = "denied",
        /// The standby of a new pair keeps items of its own, which the primary's clients do not update.
        KeepsOwnItems = "keeps-own-items",
    }
}

/// What a node does for its clients.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Service {
    /// The node waits for its node list, its own items, its peers' replicas or the end of a rebalance.
    Recovering(Held),
    /// See [`Refusal::Denied`]. The keys are those that the recovery may still hold afterwards.
    Denied(Held),
    /// A node of a cluster has no peers, or has waited long enough for a rebalance. Its recovery is still to come.
    Provisional,
    /// A starting primary is out of contact with its standby.
    AwaitingStandby,
    /// A primary may still have stale values after a failover.
    FailingBack,
    /// See [`Refusal::AwaitsPrimary`]. The standby may finish its startup meanwhile, so that a boot does not hang.
    AwaitingPrimary {
        has_finished_startup: bool,
    },
    /// A standby has finished its startup without the primary, which has now returned and is sending its items.
    LateSync,
    Serving,
}

/// The replicated keys whose requests wait.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Held {
    Nothing,
    /// This node's own keys that it recovers through these peerings, of which there is at least one.
    OwnKeys(Vec<usize>),
    AllKeys,
}

impl Held {
    /// Whether the keys wait that this node recovers through a peering.
    pub(super) fn includes(&self, peering: usize) -> bool {
        match self {
            Self::Nothing => false,
            Self::OwnKeys(peerings) => peerings.contains(&peering),
            Self::AllKeys => true,
        }
    }
}

impl Service {
    pub(super) const fn held(&self) -> &Held {
        match self {
            Self::Recovering(held) | Self::Denied(held) => held,
            Self::AwaitingStandby | Self::AwaitingPrimary { .. } | Self::LateSync => &Held::AllKeys,
            Self::Provisional | Self::FailingBack | Self::Serving => &Held::Nothing,
        }
    }

    pub(super) const fn refusal(&self) -> Option<Refusal> {
        match self {
            Self::Denied(_) => Some(Refusal::Denied),
            Self::AwaitingPrimary { .. } => Some(Refusal::AwaitsPrimary),
            _ => None,
        }
    }

    /// Whether the node has synced with each peer, or has given up on it. Only the fence undoes that.
    pub(super) const fn has_finished_startup(&self) -> bool {
        match self {
            Self::Recovering(_) | Self::Denied(_) | Self::Provisional | Self::AwaitingStandby => {
                false
            }
            Self::AwaitingPrimary {
                has_finished_startup,
            } => *has_finished_startup,
            Self::FailingBack | Self::LateSync | Self::Serving => true,
        }
    }

    pub(super) const fn is_ready_unless_refusing(&self) -> bool {
        match self {
            Self::Provisional => true,
            Self::FailingBack => false,
            _ => self.has_finished_startup(),
        }
    }
}
