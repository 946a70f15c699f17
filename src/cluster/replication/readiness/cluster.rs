//! The decision for a node of a sharded cluster.
//!
//! The node recovers its keys from several peers, and serves those of each peer as soon as they have arrived. It is
//! ready once it also has the peers' replicas, so that the next node may stop.
//!
//! With items from a file, it first waits briefly for a request from each peer. Any of them may have taken the writes
//! of a failover under an earlier node list or rule.

use std::time::Duration;

use super::REBALANCE_WAIT_MAX;
use super::peer::PeerView;
use super::service::{Held, Service};
use crate::replication::policy::Policy;

/// `peers` has an element for each peering. `rebalance_began` is set while a rebalance has paused the links.
pub(super) fn decide(
    previous: &Service,
    peers: &[PeerView],
    rebalance_began: Option<Duration>,
    policy: Policy,
    now: Duration,
) -> Service {
    if previous.has_finished_startup() {
        return Service::Serving;
    }
    let awaits_peer = |peer: &PeerView| peer.may_have_stranded_changes(now);
    let held = match rebalance_began {
        _ if *previous.held() == Held::AllKeys && peers.iter().any(awaits_peer) => Held::AllKeys,
        Some(began) if now >= began + REBALANCE_WAIT_MAX => return Service::Provisional,
        // Paused links deliver nothing.
        Some(_) => Held::Nothing,
        None if peers.is_empty() => return Service::Provisional,
        None if peers.iter().any(|peer| peer.delays_startup(policy, now)) => {
            still_held(previous.held(), peers, now)
        }
        None => return Service::Serving,
    };
    if peers.iter().any(|peer| peer.is_denying) {
        Service::Denied(held)
    } else {
        Service::Recovering(held)
    }
}

/// Keys that have been released are not held again.
fn still_held(held: &Held, peers: &[PeerView], now: Duration) -> Held {
    let is_awaited = |&peering: &usize| {
        let peer = &peers[peering];
        held.includes(peering) && !peer.has_own_items && peer.may_deliver_in_time(now)
    };
    let peerings: Vec<usize> = (0..peers.len()).filter(is_awaited).collect();
    if peerings.is_empty() {
        Held::Nothing
    } else {
        Held::OwnKeys(peerings)
    }
}
