//! Walks through the transitions that the generated histories seldom reach.

use std::time::Duration;

use super::peer::PeerView;
use super::service::{Held, Service};
use super::{PEER_WAIT_MAX, cluster, primary, standby};
use crate::replication::link::primary::Contact;
use crate::replication::pair::{PairRole, PeerReports};
use crate::replication::policy::Policy;

/// A peer from which nothing has arrived since the links were created, at time zero.
fn peer(contact: Contact) -> PeerView {
    PeerView {
        linked_at: Duration::ZERO,
        contact,
        has_own_items: false,
        has_replicas: false,
        has_complete_copy: false,
        is_failing_back: false,
        is_denying: false,
        has_just_denied: false,
        held_since: Duration::ZERO,
        has_file: false,
        is_asking: false,
        is_running: false,
        heard_at: None,
        applied_at: None,
        reports: PeerReports::default(),
    }
}

#[test]
fn a_cluster_node_releases_the_keys_of_each_peer_once_and_for_all() {
    let mut service = Service::Recovering(Held::AllKeys);
    let mut at = |now_s, contacts: [Contact; 2]| {
        let now = Duration::from_secs(now_s);
        service = cluster::decide(
            &service,
            &contacts.map(peer),
            None,
            Policy::of_role(None),
            now,
        );
        service.clone()
    };
    let holding = |peerings: &[usize]| Service::Recovering(Held::OwnKeys(peerings.to_vec()));
    assert_eq!(at(0, [Contact::Unknown; 2]), holding(&[0, 1]));
    assert_eq!(
        at(1, [Contact::Unreachable, Contact::Connected]),
        holding(&[1])
    );
    assert_eq!(at(29, [Contact::Connected; 2]), holding(&[1]));
    assert_eq!(
        at(30, [Contact::Connected; 2]),
        Service::Recovering(Held::Nothing)
    );
    assert_eq!(at(31, [Contact::Unreachable; 2]), Service::Serving);
    assert_eq!(at(32, [Contact::Connected; 2]), Service::Serving);
}

#[test]
fn a_node_that_outwaits_a_rebalance_still_recovers_after_it() {
    let mut service = Service::Recovering(Held::AllKeys);
    let mut at = |now_s, rebalance_began| {
        let now = Duration::from_secs(now_s);
        let peers = [peer(Contact::Unknown)];
        service = cluster::decide(
            &service,
            &peers,
            rebalance_began,
            Policy::of_role(None),
            now,
        );
        service.clone()
    };
    assert_eq!(
        at(59, Some(Duration::ZERO)),
        Service::Recovering(Held::Nothing)
    );
    assert_eq!(at(60, Some(Duration::ZERO)), Service::Provisional);
    assert_eq!(at(61, None), Service::Recovering(Held::Nothing));
}

#[test]
fn a_primary_waits_for_its_standby_until_something_says_that_it_is_gone() {
    let at = |now_s, standby: &PeerView| {
        let policy = Policy::of_role(Some(PairRole::Primary));
        primary::decide(
            &Service::AwaitingStandby,
            standby,
            false,
            policy,
            Duration::from_secs(now_s),
        )
    };
    let mut standby = peer(Contact::Unreachable);
    assert_eq!(at(3600, &standby), Service::AwaitingStandby);
    standby.reports.is_missing = true;
    assert_eq!(at(40, &standby), Service::Serving);
    standby.is_running = true;
    assert_eq!(at(89, &standby), Service::AwaitingStandby);
    assert_eq!(at(90, &standby), Service::Serving);
    standby.contact = Contact::Connected;
    assert_eq!(at(3600, &standby), Service::Recovering(Held::AllKeys));
}

#[test]
fn a_standby_with_persistence_refuses_clients_unless_the_items_are_about_to_arrive() {
    let mut service = Service::Recovering(Held::AllKeys);
    let mut at = |now_s, contact| {
        let now = Duration::from_secs(now_s);
        let is_asking = contact == Contact::Connected;
        let primary = PeerView {
            has_own_items: true,
            is_asking,
            heard_at: is_asking.then_some(now),
            ..peer(contact)
        };
        let policy = Policy::of_role(Some(PairRole::Standby));
        service = standby::decide(&service, &primary, Some(PEER_WAIT_MAX), policy, now);
        service.clone()
    };
    let refusing = |has_finished_startup| Service::AwaitingPrimary {
        has_finished_startup,
    };
    assert_eq!(at(0, Contact::Unreachable), refusing(false));
    assert_eq!(at(1, Contact::Unreachable), refusing(true));
    assert_eq!(at(29, Contact::Connected), Service::LateSync);
    assert_eq!(at(30, Contact::Connected), refusing(true));
    assert_eq!(at(119, Contact::Connected), refusing(true));
    assert_eq!(at(120, Contact::Connected), Service::Serving);
}
