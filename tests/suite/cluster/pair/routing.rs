//! What the packaged configuration of HAProxy does for clients, beyond a plain failover.

use std::ops::Range;

use rustix::process::Signal;

use super::application::{Application, key, serving_pid};
use super::failover::start_all;
use super::haproxy::CHECK_PORT;
use super::network::Host;
use super::{Outage, Pair, Role};
use crate::support::Client;
use crate::support::packet::{Packet, opcode};
use crate::support::process::wait_until;
use crate::support::third_party::needs;

const SESSIONS: Range<usize> = 0..100;

/// libmemcached does this with `OPT_NOREPLY` or `OPT_BUFFER_WRITES`. Only with latency does the close reach HAProxy
/// while it is still connecting to the node.
#[test]
fn quiet_binary_writes_arrive_although_the_client_closes_at_once() {
    needs!("haproxy");
    let mut pair = Pair::prepare_on_network(&[]);
    start_all(&mut pair, SESSIONS);
    for number in SESSIONS {
        let request = if number % 2 == 0 {
            Packet::new(opcode::DELETEQ, key(number))
        } else {
            Packet::store(opcode::SETQ, &key(number), "changed")
        };
        let mut client = Client::tcp(pair.endpoint());
        client.send(request.bytes(0));
        client.finish_sending();
        client.expect_close();
    }
    let mut application = Application::new(pair.endpoint());
    let mut reads = application.read(SESSIONS, 1);
    wait_until(|| {
        reads = application.read(SESSIONS, 1);
        reads.hits == 0
    });
    let counts = (reads.hits, reads.misses, reads.stale);
    assert_eq!(counts, (0, 50, 50), "{}", pair.logs());
}

#[test]
fn failover_and_failback_work_while_the_admin_port_of_the_standby_is_blocked() {
    needs!("haproxy");
    let Some(mut pair) = Pair::require_network(&[]) else {
        return;
    };
    pair.network().block_port(Host::Standby, CHECK_PORT);
    start_all(&mut pair, SESSIONS);
    pair.await_haproxy_log("larder-pair/standby is DOWN");
    let mut application = Application::new(pair.endpoint());

    pair.stop(Role::Primary, Signal::KILL);
    pair.await_routing_to(Role::Standby);
    assert!(
        application.read(SESSIONS, 1).are_all_hits(),
        "{}",
        pair.logs()
    );
    application.write(SESSIONS, 2);

    pair.start_node(Role::Primary, &[]);
    pair.await_routing_to(Role::Primary);
    assert!(
        application.read(SESSIONS, 2).are_all_hits(),
        "{}",
        pair.logs()
    );
}

/// With a standby, the primary gets clients again only after three seconds.
#[test]
fn a_primary_without_a_standby_serves_as_soon_as_its_stall_is_over() {
    needs!("haproxy");
    let mut pair = Pair::prepare_on_network(&[]);
    // The failback delay becomes endless, so that the test need not measure time.
    assert!(pair.haproxy_config.contains(" rise 15 "));
    pair.haproxy_config = pair.haproxy_config.replace(" rise 15 ", " rise 99999 ");
    pair.start_nodes();
    Application::on_node(&pair, Role::Primary).write(SESSIONS, 1);
    // This does not wait for routing to the primary, which one slow check would end for good.
    pair.start_haproxy_checking(pair.admin_address(Role::Primary).port());
    pair.stop(Role::Standby, Signal::TERM);
    pair.await_haproxy_log("larder-pair/standby-port is DOWN");

    pair.begin_outage(Role::Primary, Outage::Frozen);
    pair.await_haproxy_log("larder-pair/primary is DOWN");
    pair.await_haproxy_log("larder-pair/primary-early is DOWN");
    pair.end_outage(Role::Primary, Outage::Frozen);
    let reads = Application::new(pair.endpoint()).read(SESSIONS, 1);
    assert!(reads.are_all_hits(), "{reads:?}\n{}", pair.logs());
    assert_eq!(pair.routed_to(), Role::Standby, "{}", pair.logs());
}

/// The old process of HAProxy checks no health, so only the standby can end the connection.
#[test]
fn a_pooled_connection_returns_to_the_primary_after_a_reload_during_a_failover() {
    needs!("haproxy");
    let mut pair = Pair::prepare_on_network(&[]);
    start_all(&mut pair, SESSIONS);
    let mut pooled = Client::tcp(pair.endpoint());
    let mut await_reply_of = |pair: &Pair, role| {
        let has_replied = wait_until(|| {
            let pid = serving_pid(&mut pooled);
            if pid.is_none() {
                pooled = Client::tcp(pair.endpoint());
            }
            pid == Some(pair.server(role).pid())
        });
        assert!(has_replied, "not on the {}\n{}", role.name(), pair.logs());
    };
    pair.stop(Role::Primary, Signal::TERM);
    await_reply_of(&pair, Role::Standby);
    pair.reload_haproxy();
    pair.await_routing_to(Role::Standby);

    pair.start_node(Role::Primary, &[]);
    await_reply_of(&pair, Role::Primary);
}
