//! The decision for the primary of a pair.
//!
//! Requests wait until the startup is over, however long that takes. A load balancer sends the node clients only by
//! mistake then, as after a quick restart, and soon moves them to the standby, which has their items.

use std::time::Duration;

use super::PEER_WAIT_MAX;
use super::peer::{InitialSync, PeerView};
use super::service::{Held, Service};
use crate::replication::link::primary::Contact;
use crate::replication::policy::{ModeRule, Policy};

/// `is_far_behind` says that the workers are still executing old requests, long after a stall.
pub(super) fn decide(
    previous: &Service,
    standby: &PeerView,
    is_far_behind: bool,
    policy: Policy,
    now: Duration,
) -> Service {
    if !previous.has_finished_startup() && awaits_standby(standby, policy, now) {
        match standby.contact {
            Contact::Connected if standby.is_denying => Service::Denied(Held::AllKeys),
            Contact::Connected => Service::Recovering(Held::AllKeys),
            _ => Service::AwaitingStandby,
        }
    } else if (standby.is_failing_back || is_far_behind) && policy.has(ModeRule::PairFailback) {
        Service::FailingBack
    } else {
        Service::Serving
    }
}

/// Whether a starting primary must still wait for its standby. Waiting costs nothing while the standby is serving,
/// whereas a ready primary takes its clients away.
pub(super) fn awaits_standby(standby: &PeerView, policy: Policy, now: Duration) -> bool {
    match standby.initial_sync(policy, now) {
        InitialSync::Pending => true,
        InitialSync::Over => false,
        InitialSync::Impossible => {
            policy.has(ModeRule::PairAwaitsStandby) && !may_serve_alone(standby, now)
        }
    }
}

fn may_serve_alone(standby: &PeerView, now: Duration) -> bool {
    let reports = standby.reports;
    let may_yet_connect = standby.is_running && now < standby.linked_at + PEER_WAIT_MAX;
    reports.was_serving_alone || reports.is_down || (reports.is_missing && !may_yet_connect)
}
