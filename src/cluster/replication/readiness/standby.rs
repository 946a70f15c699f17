//! The decision for the standby of a pair.
//!
//! A new standby answers no request while the primary's items may still come. Otherwise a client would miss its session
//! there and store an empty one, which would then replace the real one on the primary.

use std::time::Duration;

use super::HOLD_MAX;
use super::peer::PeerView;
use super::service::{Held, Service};
use crate::replication::policy::{ModeRule, Policy};

/// The longest time for which a standby holds requests for a primary that answers its requests, but sends none.
const MUTE_HOLD_MAX: Duration = Duration::from_secs(10);

/// `reboot_wait` is set if the nodes have persistence, so that the primary may return with the items of its file.
pub(super) fn decide(
    previous: &Service,
    primary: &PeerView,
    reboot_wait: Option<Duration>,
    policy: Policy,
    now: Duration,
) -> Service {
    let has_finished_startup =
        previous.has_finished_startup() || !primary.delays_startup(policy, now);
    // Keys that have been released are not held again.
    let may_hold = *previous.held() != Held::Nothing && policy.has(ModeRule::PairHolds);
    let awaits_items = may_hold && is_sending_items(primary, now);
    let awaits_reboot =
        may_hold && reboot_wait.is_some_and(|wait| may_return_with_items(primary, wait, now));
    let held = if awaits_items || awaits_reboot {
        Held::AllKeys
    } else {
        Held::Nothing
    };

    if !has_finished_startup && primary.is_denying {
        Service::Denied(held)
    } else if awaits_reboot && !awaits_items {
        Service::AwaitingPrimary {
            has_finished_startup,
        }
    } else if !has_finished_startup {
        Service::Recovering(held)
    } else if awaits_items {
        Service::LateSync
    } else {
        Service::Serving
    }
}

fn is_sending_items(primary: &PeerView, now: Duration) -> bool {
    !primary.has_replicas
        && primary.may_deliver_in_time(now)
        && !primary.is_mute(primary.held_since, MUTE_HOLD_MAX, now)
}

fn may_return_with_items(primary: &PeerView, reboot_wait: Duration, now: Duration) -> bool {
    let mut deadline = primary.linked_at + reboot_wait;
    // A primary that returns at the last moment still needs time to take the clients over.
    if primary.is_asking {
        deadline += HOLD_MAX;
    }
    !primary.has_complete_copy && now < deadline
}
