//! The `--pair` option in a running daemon: roles, log messages, the order of shutdown, and `promote`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::{Pair, Role};
use crate::support::process::{is_root, wait_until};
use crate::support::server::{free_port, run};
use crate::support::{Server, Supervisor};

const ITEM_COUNT: usize = 500;

#[track_caller]
fn store_items(pair: &Pair) {
    let mut client = pair.connect(Role::Primary);
    let sets: Vec<_> = (0..ITEM_COUNT)
        .map(|number| format!("set key{number} 0 0 1\r\nv\r\n"))
        .collect();
    client.ask(sets.concat(), "STORED\r\n".repeat(ITEM_COUNT));
    await_items(pair, Role::Standby);
}

#[track_caller]
fn await_items(pair: &Pair, role: Role) {
    let gets: Vec<_> = (0..ITEM_COUNT)
        .map(|number| format!("key{number}"))
        .collect();
    let request = format!("get {}", gets.join(" "));
    let mut client = pair.connect(role);
    let has_all = wait_until(|| client.list(&request).len() == 2 * ITEM_COUNT);
    assert!(has_all, "{}: {}", role.name(), pair.logs());
}

#[track_caller]
fn await_log(pair: &Pair, role: Role, text: &str) {
    let is_logged = wait_until(|| pair.server(role).log().contains(text));
    assert!(is_logged, "{text}: {}", pair.logs());
}

#[test]
fn a_node_finds_its_role_by_its_port_although_its_peer_does_not_resolve() {
    // The label is too long for DNS, so no name server is asked.
    let peer = "x".repeat(64);
    let port = free_port();
    let server = Server::start_unready(&[
        &format!("--pair={peer},localhost"),
        &format!("-p{port}"),
        "-v",
    ]);
    server.connect().ask("set a 0 0 1\r\nv\r\n", "STORED\r\n");
    let role = format!("this node is the standby  peer={peer}:{port}");
    assert!(
        wait_until(|| server.log().contains(&role)),
        "{}",
        server.log()
    );
    let has_warned = || server.log().contains("the cache listens only on loopback");
    assert!(wait_until(has_warned), "{}", server.log());
}

#[test]
fn a_node_that_is_not_in_the_pair_exits_with_a_code_that_systemd_retries() {
    let port = format!("-p{}", free_port());
    for mode in ["-v", "--check-config"] {
        let flags = ["--pair=127.0.0.1:1,127.0.0.1:2", &port, mode];
        let user: &[&str] = if is_root() { &["-uroot"] } else { &[] };
        let exited = run(&[&flags[..], user].concat(), &[]);
        assert_eq!(exited.code, Some(1), "{}", exited.stderr);
        let error = "larderd: --pair: neither entry matches this node";
        assert!(exited.stderr.contains(error), "{}", exited.stderr);
    }
}

#[test]
fn check_config_warns_about_a_missing_health_check() {
    let flags = [
        "--pair=127.0.0.1,127.0.0.1:1",
        "-l127.0.0.1",
        "--check-config",
    ];
    let checked = run(&flags, &[]);
    assert_eq!(checked.code, Some(0), "{}", checked.stderr);
    assert!(checked.stderr.contains("there is no admin port"));
    assert!(checked.stdout.ends_with(": --pair\n"), "{}", checked.stdout);
    let checked = run(&[&flags[..], &["--admin=9150"]].concat(), &[]);
    assert_eq!(checked.stdout, "The configuration is valid.\n");
}

#[test]
fn nodes_that_start_a_moment_apart_warn_only_about_their_different_sizes() {
    // The default would cause a warning on a host that allows only 1,024 open files.
    let mut pair = Pair::prepare(&["-c100"]);
    pair.start_node(Role::Primary, &["-m32"]);
    pair.await_stat(Role::Primary, "pair_state", "apart");
    pair.start_node(Role::Standby, &["-m16"]);
    store_items(&pair);
    await_log(&pair, Role::Primary, "memory_mb=32 peer_memory_mb=16");
    await_log(&pair, Role::Standby, "memory_mb=16 peer_memory_mb=32");
    let logs = pair.logs();
    // On a busy machine, a request can time out or a start can take long, which does deserve a warning.
    if !["in time", "timed out", "not ready until"]
        .iter()
        .any(|text| logs.contains(text))
    {
        assert_eq!(logs.matches(" warn ").count(), 2, "{logs}");
    }
}

/// Whether `/readyz` returns 200. A node that has exited is not ready.
fn answers_ready(admin: SocketAddr) -> bool {
    let response = TcpStream::connect(admin).and_then(|mut stream| {
        stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n")?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).map(|()| status)
    });
    response.is_ok_and(|status| status.ends_with(b"200"))
}

#[test]
fn a_stopping_primary_stays_ready_while_it_waits_for_the_standby() {
    let pair = Pair::start(&[]);
    pair.await_ready(Role::Primary);
    let paused_at = Instant::now();
    pair.server(Role::Standby).pause();
    pair.server(Role::Primary).signal(Signal::TERM);
    let admin = pair.admin_address(Role::Primary);
    assert!(wait_until(|| !answers_ready(admin)), "{}", pair.logs());
    // The primary gives up on the standby when a request has had no reply for a second.
    let was_ready_for = paused_at.elapsed();
    assert!(
        was_ready_for > Duration::from_millis(300),
        "{}",
        pair.logs()
    );
}

#[test]
fn a_primary_whose_listeners_stay_open_serves_until_haproxy_has_failed_over() {
    let supervisor = Supervisor::new();
    let mut pair = Pair::prepare(&["--keep-listeners"]);
    // Without its standby, the primary would become ready only after a long timeout.
    pair.start_node(Role::Standby, &[]);
    pair.start_service(Role::Primary, &supervisor);
    pair.await_current();
    let begun = Instant::now();
    let unchecked_s = || pair.stat(Role::Primary, "member:primary:unchecked_s");
    let is_checked = wait_until(|| pair.is_ready(Role::Primary) && unchecked_s() == "0");
    assert!(is_checked, "{}", pair.logs());
    pair.server(Role::Primary).signal(Signal::TERM);
    await_log(&pair, Role::Primary, "stopped");
    let stopped_after = begun.elapsed();
    assert!(stopped_after > Duration::from_secs(1), "{}", pair.logs());
}

/// Starts a pair with memory files, stores items, and kills the primary.
fn pair_without_primary() -> Pair {
    let mut pair = Pair::start(&["-m16", "--memory-file=FILES.memory"]);
    store_items(&pair);
    let mut standby = pair.connect(Role::Standby);
    let is_up = "CLIENT_ERROR the primary is still reachable; stop it first\r\n";
    standby.ask("promote\r\n", is_up);
    let no_standby = "CLIENT_ERROR this node is not the standby of a pair\r\n";
    pair.connect(Role::Primary).ask("promote\r\n", no_standby);
    pair.stop(Role::Primary, Signal::KILL);
    await_log(&pair, Role::Standby, "cannot sync with peer");
    pair
}

#[test]
fn a_standby_that_stops_without_its_primary_reports_the_replicas_that_it_drops() {
    let mut pair = pair_without_primary();
    pair.stop(Role::Standby, Signal::TERM);
    let log = pair.server(Role::Standby).log();
    assert!(log.contains("`larder cluster promote`"), "{log}");
    assert!(log.contains(&format!("replicas={ITEM_COUNT}")), "{log}");
}

/// Promotes the standby, restarts it with the given `--pair`, and then starts the other node without items.
fn promote_and_restart(order: [Role; 2]) {
    let mut pair = pair_without_primary();
    let mut standby = pair.connect(Role::Standby);
    let mut reply = String::new();
    let is_promoted = wait_until(|| {
        reply = standby.command("promote");
        !reply.contains("still reachable")
    });
    assert!(is_promoted, "{}", pair.logs());
    assert_eq!(reply, format!("OK {ITEM_COUNT}"));
    standby.ask("promote\r\n", "OK 0\r\n");
    pair.stop(Role::Standby, Signal::TERM);
    let log = pair.server(Role::Standby).log();
    assert!(log.contains("command=\"promote\""), "{log}");
    assert!(!log.contains("dropping the replicas"), "{log}");

    let [first, second] = order.map(|role| pair.address(role));
    pair.flags.push(format!("--pair={first},{second}"));
    pair.start_node(Role::Standby, &[]);
    await_items(&pair, Role::Standby);
    pair.start_node(Role::Primary, &[]);
    await_items(&pair, Role::Primary);
    pair.await_current();
    await_items(&pair, Role::Standby);
}

#[test]
fn promoted_items_survive_a_restart_and_reach_a_new_primary() {
    promote_and_restart([Role::Primary, Role::Standby]);
}

#[test]
fn a_promoted_standby_restarts_as_the_primary_and_fills_a_new_standby() {
    promote_and_restart([Role::Standby, Role::Primary]);
}

#[test]
fn a_server_that_is_named_as_the_standby_by_mistake_keeps_its_items() {
    let mut pair = Pair::prepare(&["-m16", "--snapshot=FILES.snapshot"]);
    for role in Role::BOTH {
        let mut server = Server::start(&[&pair.expand(role, "--snapshot=FILES.snapshot")]);
        if role == Role::Standby {
            for number in 0..ITEM_COUNT {
                let set = format!("set key{number} 0 0 1\r\nv\r\n");
                server.connect().ask(set, "STORED\r\n");
            }
        }
        server.signal(Signal::TERM);
        assert!(server.await_exit().success());
    }
    for role in [Role::Standby, Role::Primary] {
        pair.start_node(role, &[]);
    }
    await_log(&pair, Role::Standby, "refusing to become the standby");
    pair.await_stat(Role::Primary, "pair_state", "other-settings");
    let refusal = pair
        .connect(Role::Standby)
        .find_stat("stats cluster", "refusal");
    assert_eq!(refusal.as_deref(), Some("keeps-own-items"));
    let standby = pair.address(Role::Standby).to_string();
    let doctor = crate::support::cli::larder(&standby, &["doctor"], b"").stdout;
    let doctor = String::from_utf8_lossy(&doctor);
    assert!(
        doctor.contains("its new primary") && !doctor.contains("no contact"),
        "{doctor}"
    );

    for role in Role::BOTH {
        pair.stop(role, Signal::TERM);
    }
    let [old, new] = Role::BOTH.map(|role| pair.address(role));
    pair.flags.push(format!("--pair={new},{old}"));
    pair.start_nodes();
    for role in Role::BOTH {
        await_items(&pair, role);
    }
}
