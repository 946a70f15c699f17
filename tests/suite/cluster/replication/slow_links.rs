//! Links with a long round trip and little bandwidth. They also make recovery and shutdown slow enough to observe.

use std::time::Duration;

use rustix::process::Signal;

use super::nodes::{has_timed_out, readiness};
use super::{RULE, set, value};
use crate::support::Cluster;
use crate::support::process::wait_until;
use crate::support::proxy::Network;
use crate::support::supervisor::Supervisor;

/// The largest value takes longer than the initial timeout of a batch.
const SLOW_NETWORK: Network = Network {
    round_trip: Duration::from_millis(300),
    bytes_per_second: 1 << 20,
};

#[test]
fn the_largest_value_crosses_a_slow_link() {
    let cluster = Cluster::replicated_over(SLOW_NETWORK, 2, &[RULE, "-I2m"]);
    let key = &cluster.keys_of(0)[0];
    let large = "x".repeat(1 << 20);
    set(&mut cluster[0].connect(), key, &large);
    cluster.await_current();
    assert!(value(&cluster[1], key) == Some(large));
}

#[test]
fn a_recovering_node_holds_requests_for_its_keys_and_answers_others_at_once() {
    let mut cluster = Cluster::replicated_over(SLOW_NETWORK, 2, &[RULE]);
    let keys = cluster.fill("1");
    // On a busy machine, the recovery can end before the requests arrive, or the peer can time out. Then try again.
    let was_observed = wait_until(|| {
        cluster.await_current();
        cluster[0].stop(Signal::KILL);
        cluster[0].start_unready(&[]);
        let server = &cluster[0];
        let mut held = server.connect();
        held.send(format!("mg {} v\r\n", keys[0]));
        // This client gives up, so it may have stored a newer value on the peer.
        let mut abandoned = server.connect();
        abandoned.send(format!("set {} 0 0 4\r\nlate\r\n", keys[1]));
        abandoned.finish_sending();
        let late_reply = abandoned.rest();
        set(&mut server.connect(), "page", "2");
        assert_eq!(value(server, "page").as_deref(), Some("2"));
        let was_recovering = server.connect().stat("curr_items") == 1;
        let phase = readiness(server);
        cluster.await_current();
        if !was_recovering || has_timed_out(server) {
            cluster.fill("1");
            return false;
        }
        assert_eq!(late_reply, b"");
        assert!(phase == "loading" || server.log().contains("resynced items"));
        held.expect("VA 1\r\n1\r\n");
        assert_eq!(value(server, &keys[1]).as_deref(), Some("1"));
        true
    });
    assert!(was_observed, "{}", cluster.logs());
}

#[test]
fn the_service_manager_waits_for_the_resync_and_for_the_handover() {
    let mut cluster = Cluster::replicated_over(SLOW_NETWORK, 2, &[RULE]);
    let supervisor = Supervisor::new();
    cluster[0].environment = vec![
        ("NOTIFY_SOCKET", supervisor.path("notify")),
        ("WATCHDOG_USEC", "1000000".to_owned()),
    ];
    cluster[0].stop(Signal::KILL);
    cluster[0].start_unready(&[]);
    let notifications = std::iter::repeat_with(|| supervisor.notification());
    let before_ready: String = notifications
        .take_while(|text| !text.starts_with("READY=1"))
        .collect();
    assert!(
        before_ready.contains("EXTEND_TIMEOUT_USEC=60000000\nSTATUS=Resyncing items from peers"),
        "{before_ready}"
    );
    assert_eq!(readiness(&cluster[0]), "ready");

    // The link needs more than half a minute for these values.
    let large = "x".repeat(500_000);
    cluster.await_current();
    let server = &cluster[0];
    let mut client = server.connect();
    for key in &cluster.keys_of(0)[..70] {
        set(&mut client, key, &large);
    }
    server.signal(Signal::TERM);
    while !supervisor.notification().contains("the peers are in sync") {}
    assert_eq!(readiness(server), "draining");
    set(&mut server.connect(), "page", "1");
    // A signal within a second of the first one counts as its duplicate.
    assert!(wait_until(|| {
        let has_skipped = server.log().contains("before all peers are in sync");
        if !has_skipped {
            server.signal(Signal::TERM);
        }
        has_skipped
    }));
    assert!(cluster[0].await_exit().success());
}
