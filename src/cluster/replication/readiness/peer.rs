//! What a decision knows about one peer, and the rules about a peer that all roles share.

use std::time::Duration;

use super::{HOLD_MAX, PEER_WAIT_MAX, REBALANCE_WAIT_MAX};
use crate::replication::Replication;
use crate::replication::link::primary::Contact;
use crate::replication::pair::PeerReports;
use crate::replication::policy::{Policy, Safeguard};
use crate::replication::routing::{LinkId, Role};
use crate::replication::topology::Links;

/// Within this time after startup, a running peer or a load balancer has made itself known.
const PEER_WAIT_MIN: Duration = Duration::from_millis(500);

/// A link that carries no batch for this long is stuck, even if its handshakes succeed. It exceeds any batch's timeout.
const BATCH_GAP_MAX: Duration = Duration::from_secs(40);

/// The state of the two links with a peer. "Recently" means within `Limits::silence`.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerView {
    /// When the links were created or resumed.
    pub(super) linked_at: Duration,
    /// What this node's own requests have shown.
    pub(super) contact: Contact,
    /// This node has recovered its own items from the peer, or has no keys of its own.
    pub(super) has_own_items: bool,
    /// This node has the replicas of all of the peer's items, or the peer has no keys of its own.
    pub(super) has_replicas: bool,
    /// This node has also caught up with the peer's changes since then, or has restored a promoted copy.
    pub(super) has_complete_copy: bool,
    /// The changes that clients made on the peer during a failover are arriving.
    pub(super) is_failing_back: bool,
    /// The peer replicates with another process under this node's name.
    pub(super) is_denying: bool,
    /// It has done so recently.
    pub(super) has_just_denied: bool,
    /// When requests began to wait for the peer's items. The time of a denial does not count.
    pub(super) held_since: Duration,
    /// This node has loaded a file, whose items the peer may know to be stale.
    pub(super) has_file: bool,
    /// The peer has recently sent a request.
    pub(super) is_asking: bool,
    /// The peer has recently sent a request, a reply or an error.
    pub(super) is_running: bool,
    /// When the peer last sent a request.
    pub(super) heard_at: Option<Duration>,
    /// When the slower of the two links last carried a batch.
    pub(super) applied_at: Option<Duration>,
    /// A cluster has no load balancers, so nothing is reported there.
    pub(super) reports: PeerReports,
}

/// How far a starting node is with one peer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum InitialSync {
    Pending,
    /// It is complete, or what is missing is not worth a longer wait.
    Over,
    /// The nodes cannot replicate. Whether to wait depends on the role.
    Impossible,
}

impl PeerView {
    /// Locks each end of the peering once.
    pub(super) fn read<C: Clone + Default + Eq>(
        node: &Replication<C>,
        links: &Links<C>,
        peering: usize,
        now: Duration,
    ) -> Self {
        let has_keys = |role| links.routing.has_keys(LinkId { peering, role });
        let is_recent = |time| now < time + node.limits.silence;
        let ends = &links.peerings[peering];

        let primary = ends.primary.lock();
        let contact = primary.contact;
        let has_own_items = primary.has_items_back || !has_keys(Role::Primary);
        let is_failing_back = primary.is_failing_back();
        let is_denying = primary.is_denied();
        let denied_at = primary.denied_at;
        let answered_at = primary.answered_at;
        let applied_at = primary.applied_at;
        drop(primary);

        let reports = (node.pair.as_ref()).map(|pair| pair.peer_reports(links.began, now));
        let replica = ends.replica.lock();
        Self {
            linked_at: links.began,
            contact,
            has_own_items,
            has_replicas: replica.is_full || !has_keys(Role::Replica),
            has_complete_copy: replica.has_complete_copy(),
            is_failing_back,
            is_denying,
            has_just_denied: is_recent(denied_at),
            held_since: links.began.max(denied_at),
            has_file: node.file.is_some(),
            is_asking: replica.heard_at.is_some_and(is_recent),
            is_running: answered_at.max(replica.heard_at).is_some_and(is_recent),
            heard_at: replica.heard_at,
            applied_at: applied_at.min(replica.applied_at),
            reports: reports.unwrap_or_default(),
        }
    }

    pub(super) fn initial_sync(&self, policy: Policy, now: Duration) -> InitialSync {
        let has_replicas = self.has_replicas || policy.test_omits(Safeguard::ReadyAndStop);
        let is_over = match self.contact {
            Contact::Unknown => false,
            _ if self.has_own_items && has_replicas => true,
            // A process that is ready before its first batch would lose the place that it has just been given.
            Contact::Connected if self.is_denying || self.has_just_denied => false,
            // The time of a past denial counts, because the peer has then been waiting for the same name.
            Contact::Connected => {
                self.has_own_items && self.is_mute(self.linked_at, PEER_WAIT_MAX, now)
            }
            Contact::Rebalancing => now >= self.linked_at + REBALANCE_WAIT_MAX,
            Contact::OtherList | Contact::NoSuchRule | Contact::Unreachable => {
                return InitialSync::Impossible;
            }
        };
        if is_over {
            InitialSync::Over
        } else {
            InitialSync::Pending
        }
    }

    /// Whether a starting node must still wait for this peer. The primary of a pair has a stricter rule.
    pub(super) fn delays_startup(&self, policy: Policy, now: Duration) -> bool {
        match self.initial_sync(policy, now) {
            InitialSync::Pending => true,
            InitialSync::Over => false,
            // Settings are changed one node at a time, so a peer with others is no reason to wait.
            InitialSync::Impossible if self.contact.has_other_settings() => false,
            InitialSync::Impossible => {
                let wait = if self.is_running || self.reports.is_up {
                    PEER_WAIT_MAX
                } else {
                    PEER_WAIT_MIN
                };
                !policy.test_omits(Safeguard::AwaitsPeers) && now < self.linked_at + wait
            }
        }
    }

    /// Whether the peer may be about to name stale items. See `stranded.rs`.
    pub(super) fn may_have_stranded_changes(&self, now: Duration) -> bool {
        self.has_file && self.heard_at.is_none() && now < self.linked_at + PEER_WAIT_MIN
    }

    /// Whether items can be on their way from the peer, and requests have not waited too long for them.
    pub(super) fn may_deliver_in_time(&self, now: Duration) -> bool {
        matches!(self.contact, Contact::Unknown | Contact::Connected)
            && now < self.held_since + HOLD_MAX
    }

    /// Whether the peer has sent no request for `time`, counted from `since` at the earliest. It then evidently cannot
    /// connect to this node.
    pub(super) fn is_mute(&self, since: Duration, time: Duration, now: Duration) -> bool {
        now >= self.heard_at.unwrap_or_default().max(since) + time
    }

    /// Whether both links are carrying batches.
    pub(super) fn is_replicating(&self, now: Duration) -> bool {
        self.contact == Contact::Connected
            && now < self.applied_at.unwrap_or(self.linked_at) + BATCH_GAP_MAX
    }
}
