//! The rules that differ between the modes, and the safeguards that only tests switch off.
//!
//! A sharded cluster and a pair share one engine. [`Policy`] holds the differences between their rules, so that no
//! rule of the exchange has to ask for the mode. The other differences are how keys map to links, in `routing.rs`, and
//! when a node serves, in `readiness/`.
//!
//! The simulation omits a [`ModeRule`] or a [`Safeguard`] to show that it detects the failure that the omitted one
//! prevents.

use super::pair::PairRole;
use super::{Mode, Settings};

/// What a node does in its mode.
#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    /// `None` in a sharded cluster.
    role: Option<PairRole>,
    #[cfg(test)]
    omitted: Option<Safeguard>,
    #[cfg(test)]
    omitted_mode_rule: Option<ModeRule>,
}

impl Policy {
    pub(super) const fn new(settings: &Settings) -> Self {
        Self {
            role: match &settings.mode {
                Mode::Sharded { .. } => None,
                Mode::Pair(member) => Some(member.role),
            },
            #[cfg(test)]
            omitted: settings.limits.omitted,
            #[cfg(test)]
            omitted_mode_rule: settings.limits.omitted_mode_rule,
        }
    }

    #[cfg(test)]
    pub(super) const fn of_role(role: Option<PairRole>) -> Self {
        Self {
            role,
            omitted: None,
            omitted_mode_rule: None,
        }
    }

    #[cfg(test)]
    pub(super) fn test_omits(self, safeguard: Safeguard) -> bool {
        self.omitted == Some(safeguard)
    }

    #[cfg(not(test))]
    pub(super) const fn test_omits(self, _: Safeguard) -> bool {
        false
    }

    pub(super) fn has(self, rule: ModeRule) -> bool {
        use ModeRule as R;

        #[cfg(test)]
        if self.omitted_mode_rule == Some(rule) {
            return false;
        }
        match rule {
            R::History | R::DropsFailoverWrites => self.role.is_none(),
            R::PairMirrors | R::PairFlush | R::PairKeeps | R::PairSavesChanges => {
                self.role.is_some()
            }
            R::PairFailback
            | R::PairDropsFile
            | R::PairOrders
            | R::PairSessions
            | R::PairAwaitsStandby => self.role == Some(PairRole::Primary),
            R::PairWatches
            | R::PairEmpties
            | R::PairSavesNoCopy
            | R::PairHolds
            | R::PairLingers
            | R::PairReconnects
            | R::PairDelivers
            | R::PairStaysReady
            | R::PairOutdates => self.role == Some(PairRole::Standby),
        }
    }

    /// `None` in a sharded cluster.
    pub(super) const fn pair_role(self) -> Option<PairRole> {
        self.role
    }

    /// Whether all keys belong to the same link.
    pub(super) const fn has_one_link(self) -> bool {
        self.role.is_some()
    }

    /// Whether a rebalance can move keys between the nodes.
    pub(super) const fn has_rebalances(self) -> bool {
        self.role.is_none()
    }

    /// Whether listings skip the replicas of a running primary. A pair is listed through one of its nodes, so no key
    /// can appear twice.
    pub(super) const fn hides_replicas(self) -> bool {
        self.role.is_none()
    }
}

/// A rule that applies only in a sharded cluster, in a pair, or to one node of a pair. [`Policy::has`] says where.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ModeRule {
    /// The replica node remembers delivered tombstones and flushes.
    History,
    /// The replica node drops what a periodic snapshot has of its primaries' keys. No resync would correct those items.
    DropsFailoverWrites,
    /// A resync replaces and removes the items that clients once wrote on a standby.
    PairMirrors,
    /// A flush on a standby applies to everything on the primary.
    PairFlush,
    /// The replicas of a standby do not age.
    PairKeeps,
    /// The primary of a pair is not ready while the changes of a failover arrive.
    PairFailback,
    /// A new standby answers no request until it has all items. Otherwise a client misses its session there and stores
    /// an empty one, which then replaces the real one on the primary.
    PairHolds,
    /// A standby does not stop before the load balancer has failed back.
    PairLingers,
    /// Nor does it stop while a primary that answers again has yet to send a request.
    PairReconnects,
    /// A standby delivers the changes of its last clients before it exits.
    PairDelivers,
    /// The primary does not hand its clients to a standby that would hold their requests.
    PairStaysReady,
    /// The primary of a pair discards the items of an outdated file, except for undelivered writes.
    PairDropsFile,
    /// A file of release 0.6.0 is also outdated if the primary has received changes from the standby since it was
    /// saved.
    PairOutdates,
    /// The writes of a failover replace those that the primary took just before it.
    PairOrders,
    /// A file is outdated unless it names the standby's last session, whatever the clock says.
    PairSessions,
    /// The final file of a node has its undelivered changes, even if it is a snapshot.
    PairSavesChanges,
    /// The final file of a standby has no item that the primary has received.
    PairSavesNoCopy,
    /// A starting primary stays unready while the standby may be serving.
    PairAwaitsStandby,
    /// A standby does not drop its replicas just because another server answers at the primary's address.
    PairWatches,
    /// A standby drops its replicas if the primary evidently serves without it.
    PairEmpties,
}

/// A switch for tests. No mode or option turns one off, so `Policy::test_omits` is always false in production.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Safeguard {
    /// A resync ends with the removal of the replicas that it did not confirm.
    Sweep,
    /// A sweep spares the items that clients have written on the replica node.
    SweepMarkedOnly,
    /// Such items stay unmarked after the primary has received them.
    NeverMarkWrites,
    /// A resync does not overwrite them.
    FillSpares,
    /// A primary that may lack items fetches them before it resyncs.
    RecoverFirst,
    /// A peer without the same node list causes no replicas to be dropped.
    NoListWaits,
    /// Replicas are dropped if their primary serves without the rule.
    NoRuleDrops,
    /// A primary drops the keys whose changes no link can deliver any more.
    Strands,
    /// Changes are recorded before the node has a list.
    TrackWithoutList,
    /// Replicas replace the items of a file only if they are newer.
    FileAge,
    /// Recovery does not send unmarked items that the last resync did not confirm.
    Strays,
    /// A primary whose dirty set has overflowed stores nothing from its peer.
    Vouch,
    /// A change that a scan has inferred yields to a recorded one.
    WeakInferred,
    /// A replica node that cannot deliver a change makes the primary discard its items.
    ReportsLoss,
    /// A scan follows an overflow.
    Scan,
    /// A resync takes the place of a catch-up if an unrecorded change has left no item, or its item may have expired.
    CatchUpNeedsItems,
    /// Likewise if the store has evicted an item that is newer than the overflow.
    CatchUpNeedsNoEviction,
    /// Likewise if the peer has sent changes meanwhile.
    CatchUpNeedsQuietPeer,
    /// A deletion, or a touch with an expiry in the past, is sent even if it finds no item.
    TombstoneOnMiss,
    /// A replica node whose dirty set is full still records the changes that shorten the life of an item.
    Shortened,
    /// A touch on the replica node sends the value too, because the primary's item may have expired by then.
    TouchRestores,
    /// The expiry of a touch is sent even if the item is gone.
    TouchExpires,
    /// The expiry that the replica node has yet to deliver is not replaced with an older one of the primary.
    TouchPrevails,
    /// Flushes are sent to the peer.
    FlushTravels,
    /// A flush on the replica node spares the primary's undelivered writes.
    FlushSpares,
    /// A flush on the primary does not spare those of the replica node.
    FlushWins,
    /// A flush on the replica node does not apply to a primary that is serving clients.
    FlushLocal,
    /// Reads restore evicted replicas.
    Refresh,
    /// Readiness and shutdown wait for resyncs.
    ReadyAndStop,
    /// A starting node stays unready for a while if a peer is running, but cannot be reached.
    AwaitsPeers,
    /// A key that clients have changed on both nodes is deleted.
    Conflict,
    /// A write that the replica node's full dirty set did not record still conflicts with a change from the primary.
    InfersConflicts,
    /// A request that arrives after a newer one is ignored.
    Order,
    /// A request is ignored unless the earlier ones of its window have been applied.
    WindowRequests,
    /// Likewise a reply.
    WindowReplies,
    /// A replaced host that returns is refused. Otherwise its resync undoes everything that its successor has done.
    Succession,
    /// After a stall, queued client requests run before the peer's changes are applied.
    Settling,
    /// Replicas are dropped after their primary has been unreachable for a long time.
    Aging,
    /// The replicas of running primaries are dropped before a rebalance, and when the node list changes.
    Ending,
}
