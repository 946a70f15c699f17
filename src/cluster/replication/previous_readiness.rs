//! The previous implementation of readiness. The simulation checks at every tick that the two agree.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;

use super::Replication;
use super::link::primary::Contact;
use super::link::replica::Replica;
use super::policy::{Policy, Safeguard};
use super::routing::{LinkId, Role, Routing};
use super::topology::{Links, Peering, Topology};

use super::{HOLD_MAX, PEER_WAIT_MAX, PeerWait, Refusal};

/// The longest time for which a rebalance keeps a new node from being ready.
const REBALANCE_WAIT_MAX: Duration = Duration::from_secs(60);

/// The longest time for which a standby holds requests for a primary that answers its requests, but sends none.
const MUTE_HOLD_MAX: Duration = Duration::from_secs(10);

/// A link that carries no batch for this long is stuck, even if its handshakes succeed. It exceeds any batch's timeout.
const BATCH_GAP_MAX: Duration = Duration::from_secs(40);

/// Within this time after startup, a running peer or a load balancer has made itself known.
const PEER_WAIT_MIN: Duration = Duration::from_millis(500);

/// The most that the interval between two ticks counts towards the settling time. A longer interval may have been
/// another stall, in which no client request ran.
const SETTLING_STEP_MAX: Duration = Duration::from_millis(20);

/// A primary that is still behind this long after a stall is not ready. HAProxy fails back after three seconds.
const BEHIND_MAX: Duration = Duration::from_secs(2);

/// A node that has stalled executes queued requests on which its clients have long since timed out. If it applied its
/// peers' newer values first, those requests would overwrite them, and no conflict would be detected.
#[derive(Debug)]
struct Settling {
    ticked_at: Duration,
    /// When the pause has begun.
    resumed_at: Duration,
    left: Duration,
    /// A worker has yet to show that it has caught up.
    is_behind: bool,
}

/// What workers need to know about the links, without a lock. Each vector has an element for each peering.
#[derive(Debug)]
struct Gates {
    routing: Arc<Routing>,
    /// Requests for this node's keys wait. A standby may be asked for any key.
    holds_requests: Vec<AtomicBool>,
    /// Listings skip the replicas of the peer's keys.
    hides_replicas: Vec<AtomicBool>,
}

#[derive(Debug)]
pub(super) struct Readiness {
    gates: ArcSwapOption<Gates>,
    is_holding_requests: AtomicBool,
    /// See [`Replication::is_holding_deletes`].
    is_holding_deletes: AtomicBool,
    is_awaiting_reboot: AtomicBool,
    is_denied: AtomicBool,
    /// The node has been ready while it had peers. It then stays ready.
    has_synced: AtomicBool,
    is_failing_back: AtomicBool,
    settling: Mutex<Settling>,
}

impl Readiness {
    pub(super) fn new(policy: Policy, now: Duration) -> Self {
        Self {
            gates: ArcSwapOption::empty(),
            is_holding_requests: AtomicBool::new(true),
            is_holding_deletes: AtomicBool::new(policy.has(Safeguard::PairAwaitsStandby)),
            is_awaiting_reboot: AtomicBool::new(false),
            is_denied: AtomicBool::new(false),
            has_synced: AtomicBool::new(false),
            is_failing_back: AtomicBool::new(false),
            settling: Mutex::new(Settling {
                ticked_at: now,
                resumed_at: now,
                left: Duration::ZERO,
                is_behind: false,
            }),
        }
    }

    /// Holds all requests again, as at startup.
    pub(super) fn reset(&self, policy: Policy) {
        self.has_synced.store(false, Ordering::Relaxed);
        self.gates.store(None);
        self.is_holding_requests.store(true, Ordering::SeqCst);
        self.is_holding_deletes
            .store(policy.has(Safeguard::PairAwaitsStandby), Ordering::Relaxed);
    }

    /// Must be called when the links are replaced.
    pub(super) fn follow(&self, routing: Option<&Arc<Routing>>) {
        let is_new = !self.has_synced.load(Ordering::Relaxed);
        let gates = routing.map(|routing| {
            let flags = |value| routing.peerings().map(|_| AtomicBool::new(value)).collect();
            Arc::new(Gates {
                routing: Arc::clone(routing),
                holds_requests: flags(is_new),
                hides_replicas: flags(false),
            })
        });
        let holds = is_new && gates.is_some();
        self.gates.store(gates);
        self.is_denied.store(false, Ordering::Relaxed);
        self.is_holding_requests.store(holds, Ordering::SeqCst);
    }
}

impl<C: Clone + Default + Eq> Replication<C> {
    pub(super) fn tick(&self, now: Duration) {
        let mut settling = self.previous.settling.lock();
        let interval = now.saturating_sub(std::mem::replace(&mut settling.ticked_at, now));
        settling.left = if interval > self.limits.stall {
            if settling.left.is_zero() {
                settling.resumed_at = now;
            }
            self.limits.settling
        } else if settling.is_behind {
            settling.left
        } else {
            settling
                .left
                .saturating_sub(interval.min(SETTLING_STEP_MAX))
        };
    }

    /// Keeps the pause after a stall from running out, for as long as a worker may have old requests left.
    #[doc(hidden)]
    pub fn old_set_behind(&self, is_behind: bool) {
        self.previous.settling.lock().is_behind = is_behind;
    }

    /// Whether this process has just stalled. How long its peers take to answer does not matter, so a slow link still
    /// makes progress.
    #[doc(hidden)]
    pub fn old_is_settling(&self, now: Duration) -> bool {
        let settling = self.previous.settling.lock();
        let is_stalled = now > settling.ticked_at + self.limits.stall;
        (is_stalled || !settling.left.is_zero()) && self.policy.has(Safeguard::Settling)
    }

    pub(super) fn update_gates(&self, topology: &Topology<C>, now: Duration) {
        let readiness = &self.previous;
        let gates = readiness.gates.load();
        let (Some(links), Some(gates)) = (&topology.links, &*gates) else {
            return;
        };
        let is_running = topology.pause.is_none();
        let is_ready = self.is_ready_in(topology, now);
        let is_denied = |peering: &Peering<C>| peering.primary.lock().is_denied();
        let is_denied = !is_ready && links.peerings.iter().any(is_denied);
        readiness.is_denied.store(is_denied, Ordering::Relaxed);
        let mut is_holding = false;
        for (number, peering) in links.peerings.iter().enumerate() {
            let hides = is_running
                && self.policy.hides_replicas()
                && peering.has_live_primary(&self.limits, now);
            gates.hides_replicas[number].store(hides, Ordering::Relaxed);
            let holds = if self.policy.has(Safeguard::PairAwaitsStandby) {
                let is_connected = peering.primary.lock().contact == Contact::Connected;
                readiness
                    .is_holding_deletes
                    .store(!is_connected, Ordering::Relaxed);
                !is_ready
            } else {
                let waits = is_running
                    && now < began(links, peering) + HOLD_MAX
                    && self.awaits_items(links, peering, now);
                let refuses = !waits && self.awaits_reboot(links, peering, now);
                readiness
                    .is_awaiting_reboot
                    .store(refuses, Ordering::Relaxed);
                waits || refuses
            };
            // A gate that has opened stays open.
            is_holding |= gates.holds_requests[number].fetch_and(holds, Ordering::SeqCst) && holds;
        }
        // Every request reads this flag, so it is written only when it changes.
        if !is_holding && self.old_is_holding_requests() {
            readiness.is_holding_requests.store(false, Ordering::SeqCst);
        }
        if self.pair.is_some() {
            let is_far_behind = {
                let settling = readiness.settling.lock();
                settling.is_behind && now >= settling.resumed_at + BEHIND_MAX
            };
            let is_failing_back = self.policy.has(Safeguard::PairFailback)
                && (is_far_behind || links.peerings[0].primary.lock().is_failing_back());
            readiness
                .is_failing_back
                .store(is_failing_back, Ordering::Relaxed);
        }
    }

    /// Whether items that clients may ask for are still on their way from the peer.
    fn awaits_items(&self, links: &Links<C>, peering: &Peering<C>, now: Duration) -> bool {
        let (contact, has_failed_back) = {
            let primary = peering.primary.lock();
            (primary.contact, primary.has_failed_back)
        };
        let lacks_items = if self.policy.has(Safeguard::PairHolds) {
            let began = began(links, peering);
            let replica = peering.replica.lock();
            !replica.is_full && !is_mute(began, &replica, MUTE_HOLD_MAX, now)
        } else {
            !has_failed_back
        };
        lacks_items && matches!(contact, Contact::Unknown | Contact::Connected)
    }

    /// Whether this node is a new standby whose primary may yet return with the items of its file.
    fn awaits_reboot(&self, links: &Links<C>, peering: &Peering<C>, now: Duration) -> bool {
        let Some(mut wait) = self.limits.reboot_wait else {
            return false;
        };
        if !self.policy.has(Safeguard::PairHolds)
            || !self.previous.is_holding_requests.load(Ordering::SeqCst)
        {
            return false;
        }
        let replica = peering.replica.lock();
        // A primary that returns at the last moment still needs time to take the clients over.
        if replica.was_heard_within(self.limits.silence, now) {
            wait += HOLD_MAX;
        }
        now < links.began + wait && !replica.has_complete_copy()
    }

    /// Why this node may not serve any request of a client. Takes no lock.
    pub fn old_refusal(&self) -> Option<Refusal> {
        let is_set = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        if self.fence.is_up() {
            Some(Refusal::Fenced)
        } else if is_set(&self.previous.is_denied) {
            Some(Refusal::Denied)
        } else {
            is_set(&self.previous.is_awaiting_reboot).then_some(Refusal::AwaitsPrimary)
        }
    }

    /// Whether [`Self::must_wait`] is true for any key.
    pub fn old_is_holding_requests(&self) -> bool {
        self.previous.is_holding_requests.load(Ordering::SeqCst) || self.old_refusal().is_some()
    }

    /// Whether deletes must wait like other requests. A primary that cannot reach its standby would acknowledge them,
    /// while clients go on reading the item there.
    pub fn old_is_holding_deletes(&self) -> bool {
        self.previous.is_holding_deletes.load(Ordering::Relaxed)
    }

    /// Whether the current value of a key may still be on its way from the replica node, or the node refuses all
    /// requests. Takes no lock.
    pub fn old_must_wait(&self, key: &[u8]) -> bool {
        if self.old_refusal().is_some() {
            return true;
        }
        if !self.old_is_holding_requests() || !self.covers(key) {
            return false;
        }
        let Some(gates) = &*self.previous.gates.load() else {
            return true;
        };
        gates.routing.link_of(key).is_some_and(|link| {
            (link.role == Role::Primary || self.policy.has(Safeguard::PairHolds))
                && gates.holds_requests[link.peering].load(Ordering::SeqCst)
        })
    }

    /// Whether listings show the replica of this key, because no primary would list the original. Takes no lock, so it
    /// may be called under a lock of the store.
    pub fn old_is_listed(&self, key: &[u8]) -> bool {
        let Some(gates) = &*self.previous.gates.load() else {
            return true;
        };
        gates.routing.link_of(key).is_none_or(|link| {
            link.role == Role::Primary
                || !gates.hides_replicas[link.peering].load(Ordering::Relaxed)
        })
    }

    /// Whether the node may take clients.
    pub fn old_is_ready(&self, now: Duration) -> bool {
        self.old_has_started(now) && self.old_refusal().is_none()
    }

    /// Whether the node has its own items and the replicas of all reachable peers, so that another node may stop.
    pub fn old_has_started(&self, now: Duration) -> bool {
        let has_synced = self.has_synced() || self.is_ready_in(&self.topology.read(), now);
        has_synced && !self.is_failing_back()
    }

    fn is_failing_back(&self) -> bool {
        self.previous.is_failing_back.load(Ordering::Relaxed)
    }

    fn is_ready_in(&self, topology: &Topology<C>, now: Duration) -> bool {
        if self.previous.has_synced.load(Ordering::Relaxed) {
            return true;
        }
        if let Some(pause) = topology.pause {
            return now >= pause.began + REBALANCE_WAIT_MAX;
        }
        let Some(links) = &topology.links else {
            return topology.has_read_list;
        };
        let is_ready =
            (0..links.peerings.len()).all(|number| self.is_peering_ready(links, number, now));
        self.previous
            .has_synced
            .fetch_or(is_ready, Ordering::Relaxed);
        is_ready
    }

    fn is_peering_ready(&self, links: &Links<C>, number: usize, now: Duration) -> bool {
        let peering = &links.peerings[number];
        let has_keys = |role| {
            links.routing.has_keys(LinkId {
                peering: number,
                role,
            })
        };
        let (contact, is_denied, has_failed_back, answered_at) = {
            let primary = peering.primary.lock();
            (
                primary.contact,
                // A process that is ready before its first batch would lose the place that it has just been given.
                primary.is_denied() || now < primary.denied_at + self.limits.silence,
                primary.has_failed_back,
                primary.answered_at,
            )
        };
        let replica = peering.replica.lock();
        let has_items = has_failed_back || !has_keys(Role::Primary);
        let has_replicas = replica.is_full
            || !has_keys(Role::Replica)
            || !self.policy.has(Safeguard::ReadyAndStop);
        let seen_at = answered_at.max(replica.heard_at);
        let is_running = seen_at.is_some_and(|time| now < time + self.limits.silence);
        match contact {
            Contact::Unknown => false,
            _ if has_items && has_replicas => true,
            Contact::Connected if is_denied => false,
            // The time of a past denial counts, because the peer has then been waiting for the same name.
            Contact::Connected => has_items && is_mute(links.began, &replica, PEER_WAIT_MAX, now),
            Contact::Rebalancing => now >= links.began + REBALANCE_WAIT_MAX,
            Contact::OtherSettings | Contact::Unreachable => {
                self.gives_up(contact, is_running, links.began, now)
            }
        }
    }

    /// Whether a starting node does without a peer that it cannot replicate with. `is_running` says that the peer has
    /// just sent a request or an error.
    fn gives_up(&self, contact: Contact, is_running: bool, began: Duration, now: Duration) -> bool {
        let has_patience = now < began + PEER_WAIT_MAX;
        let pair = self.pair.as_ref();
        if let Some(pair) = pair.filter(|_| self.policy.has(Safeguard::PairAwaitsStandby)) {
            // Waiting costs nothing while the standby is serving, whereas a ready primary takes its clients away.
            let reports = pair.peer_reports(began, now);
            return reports.was_left_behind
                || reports.is_down
                || !(is_running && has_patience) && reports.is_missing;
        }
        // Settings are changed one node at a time, so a peer with others is no reason to wait.
        if contact == Contact::OtherSettings || !self.policy.has(Safeguard::AwaitsPeers) {
            return true;
        }
        let is_running = is_running || pair.is_some_and(|pair| pair.is_peer_reported_up(now));
        now >= began + PEER_WAIT_MIN && !(is_running && has_patience)
    }

    /// Returns `None` unless a starting node is waiting for a peer that it cannot replicate with.
    pub fn old_peer_wait(&self, now: Duration) -> Option<PeerWait> {
        let topology = self.topology.read();
        let links = topology.links.as_ref()?;
        let is_awaited = |number: usize| {
            let peering = &links.peerings[number];
            let (contact, applied_at) = {
                let primary = peering.primary.lock();
                (primary.contact, primary.applied_at)
            };
            let applied_at = applied_at.min(peering.replica.lock().applied_at);
            let is_stuck = now >= applied_at.unwrap_or(links.began) + BATCH_GAP_MAX;
            (contact != Contact::Connected || is_stuck)
                && !self.is_peering_ready(links, number, now)
        };
        let is_waiting = !self.has_synced()
            && topology.pause.is_none()
            && (0..links.peerings.len()).any(is_awaited);
        is_waiting.then(|| {
            if now < links.began + PEER_WAIT_MAX {
                PeerWait::Begun
            } else {
                PeerWait::Overdue
            }
        })
    }

    /// Whether the node has been ready.
    pub(super) fn has_synced(&self) -> bool {
        self.previous.has_synced.load(Ordering::Relaxed)
    }

    /// Whether peers may assume that clients reach this node, and flush it themselves.
    pub(super) fn old_is_serving(&self) -> bool {
        self.previous.has_synced.load(Ordering::Relaxed)
            && !self.is_failing_back()
            && !self.is_stopping()
    }
}

/// When requests have begun to wait for a peer's items. The time of a denial does not count.
fn began<C: Clone + Default + Eq>(links: &Links<C>, peering: &Peering<C>) -> Duration {
    links.began.max(peering.primary.lock().denied_at)
}

/// Whether the peer has sent no request for this long, and so evidently cannot connect to this node.
fn is_mute<C: Clone + Default + Eq>(
    began: Duration,
    replica: &Replica<C>,
    time: Duration,
    now: Duration,
) -> bool {
    now >= began + time && !replica.was_heard_within(time, now)
}

impl<C: Clone + Default + Eq> Replication<C> {
    pub(super) fn assert_agreement(&self, keys: &[Vec<u8>], now: Duration) {
        if matches!(
            self.limits.omitted,
            Some(Safeguard::PairHolds | Safeguard::PairAwaitsStandby)
        ) {
            return;
        }
        assert_eq!(self.refusal(), self.old_refusal());
        assert_eq!(self.is_holding_requests(), self.old_is_holding_requests());
        if self.is_holding_requests() && self.refusal().is_none() {
            assert_eq!(self.is_holding_deletes(), self.old_is_holding_deletes());
        }
        assert_eq!(self.is_ready(), self.old_is_ready(now));
        assert_eq!(self.has_started(), self.old_has_started(now));
        // An engine without rules stands for a daemon without replication, and has nobody to tell these.
        if self.rules.count() > 0 {
            assert_eq!(self.has_finished_startup(), self.has_synced());
            assert_eq!(self.is_serving(), self.old_is_serving());
        }
        assert_eq!(self.peer_wait(now), self.old_peer_wait(now));
        assert_eq!(self.is_settling(now), self.old_is_settling(now));
        for key in keys {
            assert_eq!(self.must_wait(key), self.old_must_wait(key));
            assert_eq!(self.is_listed(key), self.old_is_listed(key));
        }
    }
}
