//! What the nodes do when they cannot talk to each other, although both may be running.

use std::ops::Range;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::application::{Application, key};
use super::failover::{assert_has_all, start_all};
use super::network::{Dns, Host};
use super::{DECISION_TIME, Pair, Role};
use crate::support::client::show;
use crate::support::process::wait_until;
use crate::support::third_party::needs;
use crate::support::{Authority, Client};

const SESSIONS: Range<usize> = 0..1000;
const LOGGED_OUT: Range<usize> = 0..500;
const LOGGED_IN: Range<usize> = 500..1000;

/// Checks something repeatedly, to show that it does not change.
fn keep_checking(duration: Duration, mut check: impl FnMut()) {
    let begun = Instant::now();
    while begun.elapsed() < duration {
        check();
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Returns when the primary's port is open again, after HAProxy has failed over.
#[track_caller]
fn restart_primary(pair: &mut Pair) {
    pair.stop(Role::Primary, Signal::TERM);
    pair.await_routing_to(Role::Standby);
    pair.start_node(Role::Primary, &[]);
}

/// Restarts the standby as soon as the primary is ready, and checks that both nodes end up with all sessions.
#[track_caller]
fn finish_rolling_restart(pair: &mut Pair) {
    pair.await_ready(Role::Primary);
    assert_has_all(pair, Role::Primary, SESSIONS, 1);
    pair.stop(Role::Standby, Signal::TERM);
    pair.start_node(Role::Standby, &[]);
    pair.await_current();
    pair.await_routing_to(Role::Primary);
    for role in Role::BOTH {
        assert_has_all(pair, role, SESSIONS, 1);
    }
}

/// Checks for longer than the failback delay that the empty primary gets no clients.
#[track_caller]
fn assert_primary_waits(pair: &Pair) {
    keep_checking(Duration::from_secs(5), || {
        assert!(!pair.is_ready(Role::Primary), "{}", pair.logs());
    });
    assert_eq!(pair.routed_to(), Role::Standby, "{}", pair.logs());
    assert_has_all(pair, Role::Standby, SESSIONS, 1);
}

#[test]
fn a_rolling_restart_with_a_slow_name_server_loses_no_session() {
    needs!("haproxy");
    let Some(mut pair) = Pair::require_network(&[]) else {
        return;
    };
    start_all(&mut pair, SESSIONS);
    pair.network().set_dns(Dns::Slow);
    restart_primary(&mut pair);
    finish_rolling_restart(&mut pair);
}

#[test]
fn a_primary_that_cannot_resolve_the_standby_stays_unready_until_it_can() {
    needs!("haproxy");
    let Some(mut pair) = Pair::require_network(&[]) else {
        return;
    };
    start_all(&mut pair, SESSIONS);
    pair.network().set_dns(Dns::Failing);
    restart_primary(&mut pair);
    assert_primary_waits(&pair);
    pair.network().set_dns(Dns::Healthy);
    finish_rolling_restart(&mut pair);
}

#[test]
fn a_crashed_primary_recovers_at_its_address_although_the_standby_cannot_connect_to_it() {
    needs!("haproxy");
    let Some(mut pair) = Pair::require_network(&[]) else {
        return;
    };
    start_all(&mut pair, SESSIONS);
    pair.stop(Role::Primary, Signal::KILL);
    pair.await_stat(Role::Standby, "pair_state", "apart");
    let address = pair.address(Role::Primary);
    pair.network().block_port(Host::Primary, address.port());
    pair.start_node(Role::Primary, &[]);

    // The request waits for the recovery, whereas a denied node would reset the connection.
    let host = pair.network().namespace(Host::Primary);
    let mut client = host.visit(|| Client::tcp(address));
    client.ask(format!("mg {}\r\n", key(0)), "HD\r\n");
    pair.await_ready(Role::Primary);
    pair.network().heal();
    assert_has_all(&pair, Role::Primary, SESSIONS, 1);
}

/// After a quick restart, HAProxy sends clients to the primary until its second check has failed.
#[test]
fn a_primary_that_waits_for_the_standby_answers_no_request_with_a_miss() {
    needs!("haproxy");
    let Some(mut pair) = Pair::require_network(&[]) else {
        return;
    };
    start_all(&mut pair, SESSIONS);
    pair.network().set_dns(Dns::Failing);
    restart_primary(&mut pair);
    let has_failed = || !pair.stat(Role::Primary, "pair_error").is_empty();
    assert!(wait_until(has_failed), "{}", pair.logs());

    let mut client = pair.connect(Role::Primary);
    client.send(format!("mg {}\r\n", key(0)));
    let mut reply = client.drain(Duration::from_secs(1));
    pair.network().set_dns(Dns::Healthy);
    if reply.is_empty() {
        reply = client.take_line();
    }
    assert_eq!(show(&reply), show(b"HD\r\n"), "{}", pair.logs());
}

#[test]
fn a_primary_that_waits_for_the_standby_acknowledges_no_logout_that_the_standby_lacks() {
    needs!("haproxy");
    let Some(mut pair) = Pair::require_network(&[]) else {
        return;
    };
    start_all(&mut pair, SESSIONS);
    pair.network().set_dns(Dns::Failing);
    restart_primary(&mut pair);

    let mut client = pair.connect(Role::Primary);
    client.send(format!("md {}\r\n", key(0)));
    let reply = client.drain(Duration::from_secs(1));
    if !reply.is_empty() {
        let reads = Application::new(pair.endpoint()).read(0..1, 1);
        assert_eq!(reads.hits, 0, "after {}\n{}", show(&reply), pair.logs());
    }
}

#[test]
fn a_primary_that_rejects_the_certificate_of_the_standby_stays_unready_until_it_is_replaced() {
    needs!("haproxy");
    let authority = Authority::new();
    let mut pair = Pair::prepare_on_network(&[]);
    pair.secure(&authority);
    start_all(&mut pair, SESSIONS);
    let [primary, standby] = Role::BOTH.map(|role| pair.host_name(role));
    let renew_for = |pair: &Pair, hosts: &[&str]| {
        authority.renew_for_hosts("server", hosts);
        let mut standby = pair.connect(Role::Standby);
        standby.ask("refresh_certs\r\n", "OK\r\n");
    };

    renew_for(&pair, &[&primary]);
    restart_primary(&mut pair);
    assert_primary_waits(&pair);
    renew_for(&pair, &[&primary, &standby]);
    finish_rolling_restart(&mut pair);
}

/// Opens connections until the node refuses one.
#[track_caller]
fn fill_connection_table(pair: &Pair, role: Role, connections: &mut Vec<Client>) {
    loop {
        let mut client = pair.connect(role);
        if client.command("get absent") != "END" {
            return;
        }
        connections.push(client);
    }
}

#[test]
fn a_rolling_restart_loses_no_session_while_the_standby_is_at_its_connection_limit() {
    needs!("haproxy");
    let mut pair = Pair::prepare_on_network(&["-c100"]);
    start_all(&mut pair, SESSIONS);
    pair.stop(Role::Primary, Signal::TERM);
    pair.await_routing_to(Role::Standby);
    // Health checks hold a connection for a moment, so one attempt may leave room.
    let mut connections = Vec::new();
    keep_checking(Duration::from_secs(1), || {
        fill_connection_table(&pair, Role::Standby, &mut connections);
    });
    pair.start_node(Role::Primary, &[]);
    finish_rolling_restart(&mut pair);
}

/// Cuts the link until the standby has dropped its replicas, which a request there only delays.
#[track_caller]
fn cut_link_until_standby_is_empty(pair: &Pair) {
    pair.await_routing_to(Role::Primary);
    pair.network().cut(Host::Primary, Host::Standby);
    pair.await_stat(Role::Standby, "pair_state", "apart");
    pair.connect(Role::Standby).ask("mg greeting\r\n", "EN\r\n");
    // On a busy machine, HAProxy can miss a report, and the time starts again.
    let deadline = Instant::now() + 3 * DECISION_TIME;
    let is_empty = || pair.stat(Role::Standby, "pair_replicas") == "0";
    while !wait_until(is_empty) {
        assert!(
            Instant::now() < deadline,
            "the standby keeps its replicas\n{}",
            pair.logs()
        );
    }
}

#[test]
fn a_restart_of_the_primary_after_a_link_failure_undoes_no_logout() {
    needs!("haproxy");
    let Some(mut pair) = Pair::require_network(&[]) else {
        return;
    };
    start_all(&mut pair, SESSIONS);
    cut_link_until_standby_is_empty(&pair);
    Application::on_node(&pair, Role::Primary).delete(LOGGED_OUT);

    let mut application = Application::new(pair.endpoint());
    pair.stop(Role::Primary, Signal::TERM);
    pair.await_routing_to(Role::Standby);
    assert_eq!(application.read(LOGGED_OUT, 1).hits, 0, "{}", pair.logs());
    pair.network().heal();
    pair.start_node(Role::Primary, &[]);
    pair.await_current();
    for role in Role::BOTH {
        let reads = Application::on_node(&pair, role).read(LOGGED_OUT, 1);
        assert_eq!(reads.hits, 0, "{role:?}: {}", pair.logs());
    }
}

#[test]
fn a_primary_with_a_snapshot_delivers_the_logouts_of_a_link_failure_after_its_restart() {
    needs!("haproxy");
    let Some(mut pair) = Pair::require_network(&["--snapshot=FILES.snapshot"]) else {
        return;
    };
    start_all(&mut pair, SESSIONS);
    pair.network().cut(Host::Primary, Host::Standby);
    Application::on_node(&pair, Role::Primary).delete(LOGGED_OUT);
    pair.stop(Role::Primary, Signal::TERM);
    pair.network().heal();
    pair.start_node(Role::Primary, &[]);
    pair.await_current();
    for role in Role::BOTH {
        let reads = Application::on_node(&pair, role).read(LOGGED_OUT, 1);
        assert_eq!(reads.hits, 0, "{role:?}: {}", pair.logs());
        assert_has_all(&pair, role, LOGGED_IN, 1);
    }
}

/// PHP's session handler extends an unchanged session with `touch`.
#[test]
fn a_touch_on_the_standby_outlives_the_expiry_in_the_snapshot_of_the_primary() {
    const FIRST_TTL: Duration = Duration::from_secs(6);
    needs!("haproxy");
    let touches = |numbers: Range<usize>, seconds: u64| -> String {
        let request = |number| format!("touch {} {seconds} noreply\r\n", key(number));
        numbers.map(request).collect()
    };
    let mut pair = Pair::prepare_on_network(&["--snapshot=FILES.snapshot"]);
    start_all(&mut pair, SESSIONS);
    let mut primary = Application::on_node(&pair, Role::Primary);
    let mut standby = Application::on_node(&pair, Role::Standby);
    primary.send_quiet(&touches(LOGGED_IN, FIRST_TTL.as_secs()));
    let expired_in_snapshot = Instant::now() + FIRST_TTL + Duration::from_secs(1);

    pair.stop(Role::Primary, Signal::TERM);
    standby.send_quiet(&touches(LOGGED_IN, 3600));
    standby.send_quiet(&touches(LOGGED_OUT, 1));
    // On a very busy machine, some sessions have expired before their second touch.
    let extended = standby.read(LOGGED_IN, 1);
    wait_until(|| Instant::now() > expired_in_snapshot && standby.read(LOGGED_OUT, 1).hits == 0);

    pair.start_node(Role::Primary, &[]);
    pair.await_current();
    pair.await_routing_to(Role::Primary);
    let mut application = Application::new(pair.endpoint());
    assert_eq!(application.read(LOGGED_IN, 1), extended, "{}", pair.logs());
    assert_eq!(application.read(LOGGED_OUT, 1).hits, 0, "{}", pair.logs());
}

/// The replacement of a lost primary is started before it has its `pair` line.
#[test]
fn a_serving_standby_keeps_its_replicas_while_another_server_has_the_address_of_the_primary() {
    needs!("haproxy");
    let mut pair = Pair::prepare_on_network(&[]);
    start_all(&mut pair, SESSIONS);
    pair.stop(Role::Primary, Signal::KILL);
    pair.await_routing_to(Role::Standby);
    let listen = format!("-l{}", pair.address(Role::Primary));
    let stranger = pair.start_on_host(Role::Primary, &[&listen, "-t1"], &[]);

    let mut application = Application::new(pair.endpoint());
    keep_checking(DECISION_TIME, || {
        let reads = application.read(0..10, 1);
        assert!(reads.are_all_hits(), "{reads:?}\n{}", pair.logs());
    });
    drop(stranger);
    pair.start_node(Role::Primary, &[]);
    pair.await_current();
    assert_has_all(&pair, Role::Primary, SESSIONS, 1);
}
