//! A primary and a standby behind one address (`--pair`).
//!
//! One link carries every key. The link in the other direction carries none: its requests are the standby's heartbeats,
//! from which the standby learns whether the primary is running and has the same settings.
//!
//! A load balancer decides which node serves, by polling the readiness of the primary. Clients therefore never choose a
//! node, and some precautions of a sharded cluster turn into faults. `policy.rs` lists the rules that differ.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Replication;
use super::items::{Items, ScanStep};
use super::link::primary::Contact;
use super::message::Request;
use super::routing::{LinkId, Role};
use super::status::{CopyState, CopyStatus};
use super::topology::{Links, Peering};
use crate::cluster::Node;
use crate::named_enum::named_enum;

/// The position of the primary in the node list of a pair.
pub(super) const PRIMARY_POSITION: usize = 0;

/// Clients are assumed to have left the standby once the primary has been ready for this long. The packaged
/// configuration of HAProxy fails back after three seconds.
const FAILBACK_DELAY: Duration = Duration::from_secs(4);

/// If the peer sends no request for this long, the load balancer may have lost the primary as well.
pub(super) const CONTACT_GAP: Duration = Duration::from_secs(1);

named_enum! {
    pub(crate) enum PairRole {
        Primary = "primary",
        Standby = "standby",
    }
}

/// The nodes of a pair, and which of them is this one.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct PairMember {
    pub(crate) primary: Node,
    pub(crate) standby: Node,
    pub(crate) role: PairRole,
}

impl PairMember {
    pub(crate) const fn own(&self) -> &Node {
        match self.role {
            PairRole::Primary => &self.primary,
            PairRole::Standby => &self.standby,
        }
    }

    pub(crate) const fn peer(&self) -> &Node {
        match self.role {
            PairRole::Primary => &self.standby,
            PairRole::Standby => &self.primary,
        }
    }
}

/// From where a node's admin listener, and so its health check, can be reached.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum AdminReach {
    #[default]
    None,
    Loopback,
    Network,
}

/// What a node of a pair tells its peer, so that either node can diagnose both. No rule of replication depends on it.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct MemberStatus {
    pub(crate) memory_limit: u64,
    pub(crate) item_size_max: u32,
    pub(crate) admin: AdminReach,
    /// The time since the last client request for a key, if there has been one.
    pub(crate) idle_for: Option<Duration>,
    /// The time since the last health check, or since startup.
    pub(crate) unchecked_for: Duration,
    /// Values that could not be replicated.
    pub(crate) skipped: u64,
    /// See [`super::Counters::lost_tombstones`].
    pub(crate) lost_tombstones: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct PairStatus {
    pub(crate) member: PairMember,
    pub(crate) link: CopyStatus,
    pub(crate) own: MemberStatus,
    /// `None` unless the peer has sent a request recently.
    pub(crate) peer: Option<MemberStatus>,
    /// How long the nodes have been in contact, without an interruption or a restart.
    pub(crate) contact_for: Option<Duration>,
    /// How long the primary has been ready and in uninterrupted contact with the standby.
    pub(crate) primary_ready_for: Option<Duration>,
    /// Keys that the peer has acknowledged, and keys that it has sent.
    pub(crate) sent: u64,
    pub(crate) received: u64,
}

impl PairStatus {
    pub(crate) fn status_of(&self, role: PairRole) -> Option<MemberStatus> {
        if role == self.member.role {
            Some(self.own)
        } else {
            self.peer
        }
    }

    /// The node that has had the latest client request.
    pub(crate) fn serving(&self) -> Option<PairRole> {
        let idle_for = |role| Some((self.status_of(role)?.idle_for?, role));
        let nodes = PairRole::ALL.into_iter().filter_map(idle_for);
        nodes.min_by_key(|(time, _)| *time).map(|(_, role)| role)
    }
}

/// Why replicas cannot be promoted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum PromoteError {
    NotStandby,
    PrimaryIsUp,
}

/// The progress of a promotion.
#[derive(Debug)]
pub(crate) struct Promotion<C> {
    cursor: C,
    count: u64,
}

impl<C> Promotion<C> {
    /// The number of replicas that have been promoted.
    pub(crate) const fn count(&self) -> u64 {
        self.count
    }
}

/// What the requests of the peer have shown.
#[derive(Clone, Copy, Debug)]
struct PeerContact {
    status: MemberStatus,
    heard_at: Duration,
    /// It changes when the peer restarts.
    epoch: u64,
    /// Since when the requests of this epoch have arrived without a gap, and the primary has also been ready.
    since: Duration,
    primary_ready_since: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct PairState {
    pub(super) member: PairMember,
    own_status: Mutex<MemberStatus>,
    peer: Mutex<Option<PeerContact>>,
    /// The primary is waiting for the changes of a failover. Health checks read this without a lock.
    pub(super) is_failing_back: AtomicBool,
}

impl PairState {
    pub(super) fn new(member: PairMember) -> Self {
        Self {
            member,
            own_status: Mutex::default(),
            peer: Mutex::default(),
            is_failing_back: AtomicBool::new(false),
        }
    }

    /// The node list of the links.
    pub(super) fn nodes(&self) -> Vec<Node> {
        vec![self.member.primary.clone(), self.member.standby.clone()]
    }

    pub(super) fn own_status(&self) -> MemberStatus {
        *self.own_status.lock()
    }

    /// `is_serving` says whether this node is ready and not stopping.
    pub(super) fn note_request(&self, request: &Request, is_serving: bool, now: Duration) {
        let is_primary_ready = match self.member.role {
            PairRole::Primary => is_serving,
            PairRole::Standby => request.is_ready,
        };
        let mut peer = self.peer.lock();
        let uninterrupted =
            peer.filter(|peer| peer.epoch == request.epoch && now < peer.heard_at + CONTACT_GAP);
        let ready_since = uninterrupted.and_then(|peer| peer.primary_ready_since);
        *peer = Some(PeerContact {
            status: request.member.unwrap_or_default(),
            heard_at: now,
            epoch: request.epoch,
            since: uninterrupted.map_or(now, |peer| peer.since),
            primary_ready_since: is_primary_ready.then_some(ready_since.unwrap_or(now)),
        });
    }

    /// The last contact, unless it is older than `age_max`.
    fn contact(&self, age_max: Duration, now: Duration) -> Option<PeerContact> {
        self.peer
            .lock()
            .filter(|peer| now < peer.heard_at + age_max)
    }

    /// Whether the load balancer may still be sending clients to this standby, but is about to fail back.
    pub(super) fn awaits_load_balancer(&self, now: Duration) -> bool {
        let is_early = |peer: PeerContact| {
            let since = peer.primary_ready_since;
            since.is_none_or(|since| now < since + FAILBACK_DELAY)
        };
        self.contact(CONTACT_GAP, now).is_some_and(is_early)
    }
}

impl<C: Clone + Default + Eq> Replication<C> {
    pub(super) fn pair_role(&self) -> Option<PairRole> {
        self.pair.as_ref().map(|pair| pair.member.role)
    }

    /// Sets what the next requests tell the peer about this node.
    pub(crate) fn set_member_status(&self, status: MemberStatus) {
        if let Some(pair) = &self.pair {
            *pair.own_status.lock() = status;
        }
    }

    /// Returns `None` unless this node belongs to a pair.
    pub(crate) fn pair_status(&self, now: Duration) -> Option<PairStatus> {
        let pair = self.pair.as_ref()?;
        let starting = CopyStatus {
            state: CopyState::Filling,
            behind: Duration::ZERO,
            waiting_count: 0,
        };
        let contact = pair.contact(self.limits.silence, now);
        let ready_since = contact.and_then(|peer| peer.primary_ready_since);
        let counters = &self.counters.rules[0];
        Some(PairStatus {
            member: pair.member.clone(),
            link: (self.peer_status(pair.member.peer(), now)).unwrap_or(starting),
            own: pair.own_status(),
            peer: contact.map(|peer| aged(peer.status, now.saturating_sub(peer.heard_at))),
            contact_for: contact.map(|peer| now.saturating_sub(peer.since)),
            primary_ready_for: ready_since.map(|since| now.saturating_sub(since)),
            sent: counters.sent.load(Ordering::Relaxed),
            received: counters.received.load(Ordering::Relaxed),
        })
    }

    /// Begins to turn the replicas of a standby into ordinary items, which are saved when the node stops. They then
    /// count as changes, so that a primary receives them even after a restart of this node.
    pub(crate) fn begin_promotion(&self, now: Duration) -> Result<Promotion<C>, PromoteError> {
        if self.pair_role() != Some(PairRole::Standby) {
            return Err(PromoteError::NotStandby);
        }
        let topology = self.topology.read();
        let is_primary_up = |links: &Links<C>| links.peerings[0].is_primary_up(now);
        if topology.links.as_ref().is_none_or(is_primary_up) {
            return Err(PromoteError::PrimaryIsUp);
        }
        let link = LinkId {
            peering: 0,
            role: Role::Replica,
        };
        for mut stripe in self.stripes.each() {
            stripe.set(link).overflow_at(0);
        }
        if let Some(links) = &topology.links {
            links.peerings[0].replica.lock().abandon_session();
        }
        Ok(Promotion {
            cursor: C::default(),
            count: 0,
        })
    }

    /// Promotes the next few replicas.
    pub(crate) fn promote_step(
        &self,
        promotion: &mut Promotion<C>,
        items: &dyn Items<Cursor = C>,
    ) -> ScanStep {
        let (keys, step) = self.covered_keys(&mut promotion.cursor, items);
        for key in keys {
            let _stripe = self.stripes.lock_key(&key);
            if items.stamp(&key).is_some_and(|stamp| stamp.is_replica) {
                items.promote(&key);
                promotion.count += 1;
            }
        }
        step
    }
}

impl<C: Clone + Default + Eq> Peering<C> {
    /// Whether the primary is sending requests to this standby, or may be about to.
    fn is_primary_up(&self, now: Duration) -> bool {
        let contact = self.primary.lock().contact;
        matches!(contact, Contact::Unknown | Contact::Connected)
            || self.replica.lock().was_heard_within(CONTACT_GAP, now)
    }
}

/// A status as it is after `time` without news.
fn aged(status: MemberStatus, time: Duration) -> MemberStatus {
    MemberStatus {
        idle_for: status.idle_for.map(|idle| idle.saturating_add(time)),
        unchecked_for: status.unchecked_for.saturating_add(time),
        ..status
    }
}
