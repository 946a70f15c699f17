//! When a node may serve a key, and when it counts as ready.
//!
//! At each tick, maintenance reads a [`PeerView`] of every peer, and calls `decide` in the file of the node's role:
//! `cluster.rs`, `primary.rs` or `standby.rs`. That function is pure, and returns the next [`Service`]. Requests and
//! health checks only read the published result.
//!
//! | State | Roles | Requests | Ready | Next state |
//! |---|---|---|---|---|
//! | `Recovering` | all | wait if their key is held | no | `Serving` once no peer delays the startup |
//! | | | | | `Denied` once a peer has preferred another process under this name for 2 s |
//! | | cluster | | | `Provisional` after 60 s of a rebalance, or with neither peers nor a rebalance |
//! | | primary | | | `AwaitingStandby` if the contact is lost |
//! | | standby | | | `AwaitingPrimary` if it has persistence, and no items are coming |
//! | `Denied` | all | refused | no | `Recovering` once the denial ends |
//! | `Provisional` | cluster | run | yes | `Recovering` if a rebalance begins, or it has peers and none is running |
//! | `AwaitingStandby` | primary | wait, even deletes | no | `Recovering` once the standby answers |
//! | | | | | `Serving` if the standby has been reported down for 2 s |
//! | | | | | `Serving` if nobody has reported it up for 40 s, or for 90 s while it is running |
//! | | | | | `Serving` if the previous process was already serving without the standby |
//! | `FailingBack` | primary | run | no | `Serving` once the changes of the failover have been applied |
//! | `AwaitingPrimary` | standby | refused | no | `Recovering` or `LateSync` if items come in the first 30 s |
//! | | | | | `Serving` once it has a complete copy, or after 90 s (120 s if the primary is back) |
//! | `LateSync` | standby | wait | yes | `Serving` once it has a complete copy |
//! | | | | | `AwaitingPrimary` if the items stop coming, or the 30 s are over |
//! | `Serving` | all | run | yes | on a primary, `FailingBack` after a failover or a long stall |
//!
//! Here, *primary* is a role in a pair. In `link/`, it is the end of any link that owns the keys.
//!
//! | Question | Who asks | Answer |
//! |---|---|---|
//! | May clients come? | health checks | [`Replication::is_ready`] |
//! | May another node stop? | the notification of systemd | [`Replication::is_ready_unless_refusing`] |
//! | Do clients reach this node? | its peers | [`Replication::is_serving`] |
//! | Have the first items arrived? | saved links, `decide` | [`Replication::has_finished_startup`] |
//!
//! One tick takes all transitions whose conditions hold, so a node can skip a state. The *startup* is finished once no
//! peer delays it: see [`PeerView::delays_startup`], and [`primary::awaits_standby`] for a primary.
//!
//! A primary begins in `AwaitingStandby`, and any other node in `Recovering` with all keys held. A node returns there
//! if it gets new links before its startup is over, and when it is fenced. The fence is no state of this table, because
//! any link's thread raises it at once: see `fence.rs`. While it is up, all requests are refused.
//!
//! **Requests wait** only while their items are on the way, and for at most [`HOLD_MAX`], except on a primary. Keys
//! that have not arrived by then are misses. A waiting request also delays the later requests on its connection, and
//! one that came over UDP is dropped. A `delete` runs at once, except in `AwaitingStandby` and behind a waiting request
//! of its connection. If the client then disconnects, its deletes are executed, and its other requests discarded.
//!
//! **Requests are refused** on a node that may not serve, and is receiving nothing. It then looks dead to clients,
//! because that is the only failure that all of their libraries recognize.

mod cluster;
mod peer;
mod primary;
mod service;
mod standby;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};

pub use service::Refusal;

use super::Replication;
use super::pair::PairRole;
use super::policy::Policy;
use super::routing::{Role, Routing};
use super::topology::Topology;
use peer::PeerView;
use service::{Held, Service};

/// The longest time for which requests wait for the recovery of their keys.
pub const HOLD_MAX: Duration = Duration::from_secs(30);

/// The longest time for which a starting node waits for a peer that is running, but does not replicate with it. It
/// outlasts the caching of DNS, which can keep the peer from finding this node.
pub const PEER_WAIT_MAX: Duration = Duration::from_secs(90);

/// The longest time for which a rebalance keeps a new node from being ready.
const REBALANCE_WAIT_MAX: Duration = Duration::from_mins(1);

/// How long a starting node has been waiting for a peer that it cannot replicate with.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PeerWait {
    Begun,
    /// The node may wait indefinitely, as a primary whose standby is serving does. Whoever has started it should not.
    Overdue,
}

/// The result of one tick.
#[derive(Debug)]
struct Decision {
    service: Service,
    /// The peerings whose replicas listings skip, because their primary lists the originals.
    unlisted: Vec<usize>,
    /// Maps keys to the peerings that the other fields name. `None` without peers.
    routing: Option<Arc<Routing>>,
}

impl Decision {
    fn initial(policy: Policy) -> Self {
        Self {
            service: match policy.pair_role() {
                Some(PairRole::Primary) => Service::AwaitingStandby,
                Some(PairRole::Standby) | None => Service::Recovering(Held::AllKeys),
            },
            unlisted: Vec::new(),
            routing: None,
        }
    }

    fn has_routing(&self, routing: Option<&Arc<Routing>>) -> bool {
        self.routing.as_ref().map(Arc::as_ptr) == routing.map(Arc::as_ptr)
    }

    /// Whether a key belongs to one of these peerings, and this node has that role for it.
    fn has_key_in(&self, peerings: &[usize], role: Role, key: &[u8]) -> bool {
        let link = self.routing.as_ref().and_then(|it| it.link_of(key));
        link.is_some_and(|link| link.role == role && peerings.contains(&link.peering))
    }
}

/// The last decision. Only the thread of [`Replication::maintain`] replaces it, and others read it without a lock.
#[derive(Debug)]
pub(super) struct Readiness(ArcSwap<Decision>);

impl Readiness {
    pub(super) fn new(policy: Policy) -> Self {
        Self(ArcSwap::from_pointee(Decision::initial(policy)))
    }

    /// Holds all requests again, as at startup.
    pub(super) fn reset(&self, policy: Policy) {
        self.publish(Decision::initial(policy));
    }

    /// Publishes a decision, unless nothing has changed.
    fn publish(&self, next: Decision) {
        let last = self.last();
        if last.service != next.service
            || last.unlisted != next.unlisted
            || !last.has_routing(next.routing.as_ref())
        {
            self.0.store(Arc::new(next));
        }
    }

    fn last(&self) -> Guard<Arc<Decision>> {
        self.0.load()
    }
}

impl<C: Clone + Default + Eq> Replication<C> {
    /// Must be called at each tick, and after a change of the links, before the topology is unlocked.
    pub(super) fn update_readiness(&self, topology: &Topology<C>, now: Duration) {
        self.readiness.publish(self.decide(topology, now));
    }

    fn decide(&self, topology: &Topology<C>, now: Duration) -> Decision {
        let policy = self.policy;
        let initial = Decision::initial(policy);
        if !topology.has_read_list {
            return initial;
        }
        let routing = topology.links.as_ref().map(|links| &links.routing);
        let last = self.readiness.last();
        let previous = if last.has_routing(routing) || last.service.has_finished_startup() {
            &last.service
        } else {
            &initial.service
        };
        let peers = self.peer_views(topology, now);
        let service = match policy.pair_role() {
            None => {
                let rebalance_began = topology.pause.map(|pause| pause.began);
                cluster::decide(previous, &peers, rebalance_began, policy, now)
            }
            Some(PairRole::Primary) => {
                let is_far_behind = self.settling.lock().is_far_behind(now);
                primary::decide(previous, &peers[0], is_far_behind, policy, now)
            }
            Some(PairRole::Standby) => {
                standby::decide(previous, &peers[0], self.limits.reboot_wait, policy, now)
            }
        };
        Decision {
            service,
            unlisted: self.unlisted_peerings(topology, now),
            routing: routing.cloned(),
        }
    }

    fn peer_views(&self, topology: &Topology<C>, now: Duration) -> Vec<PeerView> {
        let Some(links) = &topology.links else {
            return Vec::new();
        };
        let read = |peering| PeerView::read(self, links, peering, now);
        (0..links.peerings.len()).map(read).collect()
    }

    fn unlisted_peerings(&self, topology: &Topology<C>, now: Duration) -> Vec<usize> {
        match topology.running_links() {
            Some(links) if self.policy.hides_replicas() => (0..links.peerings.len())
                .filter(|&peering| links.peerings[peering].has_live_primary(&self.limits, now))
                .collect(),
            _ => Vec::new(),
        }
    }

    /// Why this node may not serve any request of a client. Takes no lock.
    pub fn refusal(&self) -> Option<Refusal> {
        if self.fence.is_up() {
            return Some(Refusal::Fenced);
        }
        if self.is_refusing_primary() {
            return Some(Refusal::KeepsOwnItems);
        }
        self.readiness.last().service.refusal()
    }

    /// Whether [`Self::must_wait`] is true for any key.
    pub fn is_holding_requests(&self) -> bool {
        self.refusal().is_some() || *self.readiness.last().service.held() != Held::Nothing
    }

    /// Whether deletes must wait like other requests. A primary that cannot reach its standby would acknowledge them,
    /// while clients go on reading the item there.
    pub fn is_holding_deletes(&self) -> bool {
        self.readiness.last().service == Service::AwaitingStandby
    }

    /// Whether the current value of a key may still be on its way from the replica node, or the node refuses all
    /// requests. Takes no lock.
    pub fn must_wait(&self, key: &[u8]) -> bool {
        if self.refusal().is_some() {
            return true;
        }
        let decision = self.readiness.last();
        match decision.service.held() {
            Held::Nothing => false,
            Held::OwnKeys(peerings) => decision.has_key_in(peerings, Role::Primary, key),
            Held::AllKeys => self.covers(key),
        }
    }

    /// Whether listings show the replica of this key, because no primary would list the original. Takes no lock, so it
    /// may be called under a lock of the store.
    pub fn is_listed(&self, key: &[u8]) -> bool {
        let decision = self.readiness.last();
        !decision.has_key_in(&decision.unlisted, Role::Replica, key)
    }

    /// Whether the node may take clients.
    pub fn is_ready(&self) -> bool {
        self.is_ready_unless_refusing() && self.refusal().is_none()
    }

    /// Whether the node has its own items and the replicas of all reachable peers, so that another node may stop.
    pub fn is_ready_unless_refusing(&self) -> bool {
        self.readiness.last().service.is_ready_unless_refusing()
    }

    /// See [`Service::has_finished_startup`].
    pub(super) fn has_finished_startup(&self) -> bool {
        self.readiness.last().service.has_finished_startup()
    }

    /// Whether peers may assume that clients reach this node, and flush it themselves.
    pub(super) fn is_serving(&self) -> bool {
        let service = &self.readiness.last().service;
        service.has_finished_startup() && *service != Service::FailingBack && !self.is_stopping()
    }

    /// Returns `None` unless a starting node is waiting for a peer that it cannot replicate with.
    pub fn peer_wait(&self, now: Duration) -> Option<PeerWait> {
        if self.has_finished_startup() {
            return None;
        }
        let topology = self.topology.read();
        let links = topology.running_links()?;
        let delays_startup = match self.policy.pair_role() {
            Some(PairRole::Primary) => primary::awaits_standby,
            Some(PairRole::Standby) | None => PeerView::delays_startup,
        };
        let is_awaited =
            |peer: &PeerView| !peer.is_replicating(now) && delays_startup(peer, self.policy, now);
        if !self.peer_views(&topology, now).iter().any(is_awaited) {
            None
        } else if now < links.began + PEER_WAIT_MAX {
            Some(PeerWait::Begun)
        } else {
            Some(PeerWait::Overdue)
        }
    }
}
