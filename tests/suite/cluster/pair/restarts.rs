//! Restarts of both nodes, together or in turn. `make soak` runs the latter.

use std::ops::Range;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::application::{Application, Reader, key};
use super::failover::{assert_has_all, start_all};
use super::{Pair, Role};
use crate::admin::{request, scrape};
use crate::any_limit::{GIB, host_allows};
use crate::support::process::wait_until;
use crate::support::third_party::needs;
use crate::support::{Supervisor, path_text, text_file};

const SESSIONS: Range<usize> = 0..300_000;

#[test]
fn no_session_is_lost_if_both_nodes_reboot_and_the_standby_starts_first() {
    needs!("haproxy");
    let sessions = 0..20;
    let mut pair = Pair::prepare_on_network(&["--snapshot=FILES.snapshot"]);
    start_all(&mut pair, sessions.clone());
    for role in Role::BOTH {
        pair.stop(role, Signal::TERM);
    }
    pair.start_node(Role::Standby, &[]);
    let mut application = Application::new(pair.endpoint());
    let is_reached = wait_until(|| application.try_exchange("stats cluster\r\n").is_some());
    assert!(is_reached, "{}", pair.logs());
    for key in sessions.clone().map(key) {
        // After a miss, PHP stores an empty session.
        let reply = application.try_exchange(&format!("mg {key} v\r\n"));
        if reply.is_some_and(|lines| lines == ["EN"]) {
            application.send_quiet(&format!("ms {key} 2 q\r\n{{}}\r\n"));
        }
    }

    pair.start_node(Role::Primary, &[]);
    pair.await_current();
    let reads = application.read(sessions.clone(), 1);
    assert!(reads.are_all_hits(), "{reads:?}\n{}", pair.logs());
    assert_has_all(&pair, Role::Primary, sessions, 1);
}

#[test]
fn nodes_with_several_arenas_refill_each_other() {
    if !host_allows(128 * GIB) {
        return;
    }
    let sessions = 0..2000;
    let mut pair = Pair::start(&["-m128g"]);
    Application::new(pair.address(Role::Primary)).write(sessions.clone(), 1);
    for role in [Role::Primary, Role::Standby, Role::Primary] {
        pair.stop(role, Signal::TERM);
        pair.start_node(role, &[]);
        pair.await_current();
        assert_has_all(&pair, Role::Primary, sessions.clone(), 1);
    }
}

/// An administrator restarts one node, and the other as soon as `systemctl` returns.
fn restart_in_turn(order: [Role; 2]) {
    needs!("haproxy");
    let supervisors = Role::BOTH.map(|_| Supervisor::new());
    let mut pair = Pair::prepare_on_network(&["-m128"]);
    for role in [Role::Standby, Role::Primary] {
        pair.start_service(role, &supervisors[role as usize]);
    }
    pair.await_current();
    Application::new(pair.address(Role::Primary)).write(SESSIONS, 1);
    pair.start_haproxy();
    let reader = Reader::start(pair.endpoint(), SESSIONS, 1);

    let mut earlier_logs = String::new();
    for role in order {
        let begun = Instant::now();
        pair.stop(role, Signal::TERM);
        let shutdown = begun.elapsed();
        earlier_logs += &format!("earlier {}:\n{}", role.name(), pair.server(role).log());
        pair.start_service(role, &supervisors[role as usize]);
        let startup = begun.elapsed() - shutdown;
        println!("{role:?}: shutdown {shutdown:.2?}, startup {startup:.2?}");
    }

    pair.await_routing_to(Role::Primary);
    let reads = Application::new(pair.endpoint()).read(SESSIONS, 1);
    let logs = earlier_logs + &pair.logs();
    assert!(reads.are_all_hits(), "{reads:?}\n{logs}");
    assert!(reader.finish().are_all_hits(), "{logs}");
    pair.await_current();
    assert_has_all(&pair, Role::Standby, SESSIONS, 1);
}

#[test]
#[ignore = "make soak"]
fn restarting_the_primary_first_loses_no_session() {
    restart_in_turn([Role::Primary, Role::Standby]);
}

#[test]
#[ignore = "make soak"]
fn restarting_the_standby_first_loses_no_session() {
    restart_in_turn([Role::Standby, Role::Primary]);
}

#[test]
fn a_primary_that_waits_for_its_standby_holds_deletes_and_flushes() {
    let mut pair = Pair::prepare(&[]);
    let token = text_file("a-token-for-the-operator");
    pair.start_node(
        Role::Primary,
        &["--admin-token-file", path_text(token.path())],
    );
    pair.await_stat(Role::Primary, "pair_state", "apart");
    let admin = pair.admin_address(Role::Primary);
    let bearer = "Authorization: Bearer a-token-for-the-operator\r\n";
    let flush_status = || request(admin, "POST", "/api/v1/flush_all", bearer).status;
    assert_eq!(flush_status(), 503);
    let exchanges = [
        ("delete user:1\r\n", "NOT_FOUND\r\n"),
        ("flush_prefix user:\r\n", "OK\r\n"),
        ("flush_all\r\n", "OK\r\n"),
    ];
    let clients = exchanges.map(|(request, reply)| {
        let mut client = pair.connect(Role::Primary);
        client.send(request);
        assert_eq!(client.drain(Duration::from_millis(100)), b"", "{request}");
        (client, reply)
    });
    pair.start_node(Role::Standby, &[]);
    for (mut client, reply) in clients {
        client.expect(reply);
    }
    assert_eq!(flush_status(), 200);
}

#[test]
fn a_primary_whose_standby_had_no_room_for_a_logout_recovers_without_it() {
    let mut pair = Pair::start(&["--snapshot=FILES.snapshot"]);
    let sets = "set ended 0 0 1\r\nv\r\nset live 0 0 1\r\nv\r\n";
    pair.connect(Role::Primary)
        .ask(sets, "STORED\r\n".repeat(2));
    pair.stop(Role::Primary, Signal::TERM);
    let delete = |number| format!("delete {number:0250} noreply\r\n");
    let deletes: String = (0..70_000).map(delete).collect();
    let mut standby = pair.connect(Role::Standby);
    standby.ask(deletes + "mn\r\n", "MN\r\n");
    let admin = pair.admin_address(Role::Standby);
    let lost_count = || scrape(admin).value("larder_pair_lost_tombstones_total");
    let before = lost_count();
    standby.ask("delete ended\r\n", "DELETED\r\n");
    assert!(lost_count() > before, "the standby had room for the logout");
    pair.start_node(Role::Primary, &[]);
    pair.await_current();
    for role in Role::BOTH {
        pair.connect(role)
            .ask("mg ended\r\nmg live\r\n", "EN\r\nHD\r\n");
    }
}
