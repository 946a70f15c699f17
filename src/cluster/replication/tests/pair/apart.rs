//! Histories in which the nodes of a pair cannot replicate, and only the reports of the load balancers reach them.

use std::assert_matches;

use super::super::super::policy::ModeRule;
use super::super::super::{FileKind, Items, PairRole, PeerWait};
use super::super::cluster::Exit;
use super::super::network::Fate;
use super::super::node::Origin;
use super::balancer::Reporting;
use super::deployment::{Command, Deployment};
use super::safeguards::{assert_needs, filled_pair};
use super::{PRIMARY, STANDBY};

/// Starts a node. Returns the whole seconds until it is ready, if it is within two minutes.
fn seconds_until_ready(pair: &mut Deployment, node: usize, origin: Origin) -> Option<u64> {
    pair.needs_service = false;
    pair.launch(node, origin);
    (0..120).find(|_| {
        pair.run(1000);
        pair.cluster.nodes[node].is_ready()
    })
}

fn has_replicas(pair: &Deployment) -> bool {
    pair.keys()
        .any(|key| pair.cluster.value(STANDBY, key).is_some())
}

#[test]
fn an_empty_primary_does_not_take_the_clients_from_the_standby() {
    for refuses in [false, true] {
        assert_needs(ModeRule::PairAwaitsStandby, 3, |pair| {
            pair.stop(PRIMARY, Exit::Cold);
            pair.break_link(refuses);
            pair.launch(PRIMARY, Origin::Empty);
            pair.run(100_000);
            pair.heal();
            pair.settle();
        });
    }
}

#[test]
fn a_starting_primary_waits_as_long_as_the_standby_may_be_serving() {
    type Fault = fn(&mut Deployment);
    let dead: Fault = |pair| pair.crash(STANDBY);
    let silent: Fault = |pair| pair.break_link(false);
    let refusing: Fault = |pair| pair.break_link(true);
    for (reporting, fault, expected) in [
        (Reporting::Both, dead, Some(2)),
        (Reporting::Both, silent, None),
        (Reporting::Both, refusing, None),
        (Reporting::PrimaryOnly, silent, Some(2)),
        (Reporting::None, dead, Some(40)),
        (Reporting::None, silent, Some(40)),
        (Reporting::None, refusing, Some(90)),
    ] {
        let mut pair = filled_pair(3, None);
        pair.reporting = reporting;
        pair.stop(PRIMARY, Exit::Cold);
        fault(&mut pair);
        pair.needs_service = false;
        pair.run(1000);
        let waited_s = seconds_until_ready(&mut pair, PRIMARY, Origin::Empty);
        // The loop's seconds are a little long, so a wait can end in the previous one.
        assert!(
            waited_s == expected || waited_s.map(|it| it + 1) == expected,
            "{reporting:?}: {waited_s:?}, {expected:?}"
        );
        let primary = &pair.cluster.nodes[PRIMARY];
        let wait = primary.engine().peer_wait(primary.store.now());
        assert_eq!(wait, expected.is_none().then_some(PeerWait::Overdue));
    }
}

#[test]
fn a_primary_does_not_wait_for_a_standby_that_has_no_copy_or_is_behind() {
    let mut pair = filled_pair(3, None);
    pair.needs_service = false;
    pair.stop(PRIMARY, Exit::Cold);
    pair.stop(STANDBY, Exit::Cold);
    pair.break_link(true);
    pair.start(STANDBY, Origin::Empty);
    assert_eq!(
        seconds_until_ready(&mut pair, PRIMARY, Origin::Empty),
        Some(2)
    );

    let mut pair = filled_pair(3, None);
    pair.reporting = Reporting::None;
    pair.break_link(true);
    pair.run(1000);
    pair.stop(PRIMARY, Exit::Saving(FileKind::Snapshot));
    assert_eq!(
        seconds_until_ready(&mut pair, PRIMARY, Origin::Snapshot),
        Some(0)
    );
}

#[test]
fn an_empty_standby_is_not_ready_while_its_primary_is_running() {
    for (reporting, refuses) in [(Reporting::Both, false), (Reporting::None, true)] {
        let mut pair = filled_pair(3, None);
        pair.reporting = reporting;
        pair.stop(STANDBY, Exit::Cold);
        pair.break_link(refuses);
        let waited_s = seconds_until_ready(&mut pair, STANDBY, Origin::Empty);
        assert_matches!(waited_s, Some(89 | 90));
    }
    let mut pair = filled_pair(3, None);
    pair.needs_service = false;
    pair.crash(PRIMARY);
    pair.crash(STANDBY);
    pair.run(1000);
    assert_eq!(
        seconds_until_ready(&mut pair, STANDBY, Origin::Empty),
        Some(0)
    );
}

#[test]
fn a_restart_after_a_link_failure_does_not_undo_its_deletions() {
    assert_needs(ModeRule::PairEmpties, 3, |pair| {
        pair.break_link(true);
        pair.send(Command::Delete(0));
        pair.run(10_200);
        pair.ledger.expect_misses();
        pair.stop(PRIMARY, Exit::Cold);
        pair.heal();
        pair.start(PRIMARY, Origin::Empty);
        pair.settle();
    });
}

#[test]
fn a_doubt_only_restarts_the_ten_seconds() {
    let doubts: [fn(&mut Deployment); 3] = [
        |pair| pair.balancers[0].fail_over(),
        |pair| pair.send_to(STANDBY, Command::Get(0)),
        |pair| {
            pair.reporting = Reporting::None;
            pair.run(1200);
            pair.reporting = Reporting::Both;
        },
    ];
    for (number, doubt) in doubts.into_iter().enumerate() {
        let mut pair = filled_pair(3, None);
        pair.break_link(false);
        pair.run(8000);
        doubt(&mut pair);
        pair.run(9800);
        assert!(has_replicas(&pair), "doubt {number}");
        // A load balancer takes three seconds to fail back.
        pair.ledger.expect_misses();
        pair.run(4000);
        assert!(!has_replicas(&pair), "doubt {number}");
        pair.heal();
        pair.settle();
        pair.break_link(false);
        pair.run(9800);
        assert!(has_replicas(&pair), "doubt {number}");
        pair.run(400);
        assert!(!has_replicas(&pair), "doubt {number}");
    }
}

#[test]
fn silence_deletes_nothing() {
    let mut pair = filled_pair(3, None);
    pair.cut_off(STANDBY);
    pair.run(60_000);
    assert!(has_replicas(&pair));
}

#[test]
fn another_server_at_the_address_of_a_lost_primary_deletes_nothing() {
    assert_needs(ModeRule::PairWatches, 3, |pair| {
        pair.crash(PRIMARY);
        pair.await_failover();
        pair.cluster.network.has_stranger = true;
        pair.run(30_000);
        let standby = &pair.cluster.nodes[STANDBY];
        let status = standby.engine().pair_status(standby.store.now()).unwrap();
        assert!(!status.is_peer_reported_up);
    });
}

#[test]
fn the_standby_of_a_primary_that_has_left_the_pair_drops_everything() {
    let mut pair = filled_pair(3, None);
    pair.reporting = Reporting::None;
    pair.crash(PRIMARY);
    pair.await_failover();
    pair.send(Command::Set(0));
    pair.needs_service = false;
    pair.cluster.network.has_stranger = true;
    pair.run(9500);
    assert!(has_replicas(&pair));
    pair.run(1000);
    assert!(!has_replicas(&pair));
}

#[test]
fn an_emptied_standby_reports_the_true_lag_and_who_is_serving() {
    let mut pair = filled_pair(3, None);
    pair.send_to(STANDBY, Command::Get(0));
    pair.run(20_000);
    pair.break_link(false);
    pair.run(12_000);
    assert!(!has_replicas(&pair));
    let standby = &pair.cluster.nodes[STANDBY];
    let status = standby.engine().pair_status(standby.store.now()).unwrap();
    assert_eq!(status.link.behind.as_secs(), 12);
    assert_eq!(status.serving(), Some(PairRole::Primary));
}

#[test]
fn a_slow_message_is_not_a_lost_contact() {
    let mut pair = filled_pair(3, None);
    pair.break_link(false);
    for _ in 0..25 {
        pair.run(1000);
        let standby = &pair.cluster.nodes[STANDBY];
        standby.engine().note_transfer(standby.store.now());
    }
    assert!(has_replicas(&pair));
}

#[test]
fn a_start_is_overdue_if_only_handshakes_get_through() {
    let mut pair = filled_pair(3, None);
    pair.stop(PRIMARY, Exit::Cold);
    pair.launch(PRIMARY, Origin::Empty);
    let cluster = &mut pair.cluster;
    for _ in 0..460 {
        cluster.wait(200);
        cluster.step(PRIMARY, Fate::Delivered);
        let has_batch = cluster.network.request(PRIMARY).unwrap().has_batch();
        let fate = if has_batch {
            Fate::Lost
        } else {
            Fate::Delivered
        };
        while cluster.step(PRIMARY, fate).is_none() {}
    }
    let primary = &cluster.nodes[PRIMARY];
    assert_eq!(
        primary.engine().peer_wait(primary.store.now()),
        Some(PeerWait::Overdue)
    );
}
