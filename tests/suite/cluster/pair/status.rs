//! What the `larder` client says about a pair, and how its commands treat one.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use super::{Pair, Role};
use crate::cli_status::{cell, column, status};
use crate::support::cli::{larder, larder_fails, larder_json, larder_ok};
use crate::support::process::wait_until;
use crate::support::server::free_port;
use crate::support::third_party::needs;
use crate::support::{Client, Server, path_text, text_file};

/// The diagnoses of the `pair` check, one per line, with their severity and fix.
fn diagnoses(server: &str) -> String {
    let output = larder(server, &["doctor", "--json"], b"");
    let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let all = report["findings"].as_array().expect("an array").iter();
    let line = |diagnosis: &Value| {
        let fields = ["severity", "seen", "advice"].map(|name| diagnosis[name].as_str());
        fields.map(Option::unwrap_or_default).join(": ") + "\n"
    };
    all.filter(|it| it["subject"] == "pair").map(line).collect()
}

/// Waits for a diagnosis that contains `text`, and returns it.
#[track_caller]
fn await_diagnosis(server: &str, text: &str) -> String {
    let mut all = String::new();
    wait_until(|| {
        // Each attempt starts a process, so the polling is slowed down.
        std::thread::sleep(Duration::from_millis(100));
        all = diagnoses(server);
        all.contains(text)
    });
    let found = all.lines().find(|line| line.contains(text));
    let found = found.unwrap_or_else(|| panic!("{server} does not say {text:?}:\n{all}"));
    found.to_owned()
}

/// Both nodes and HAProxy.
fn servers(pair: &Pair) -> [String; 3] {
    let [primary, standby] = Role::BOTH.map(|role| pair.address(role));
    [primary, standby, pair.endpoint()].map(|address| address.to_string())
}

#[test]
fn doctor_notices_a_blocked_health_check_on_both_nodes_and_through_haproxy() {
    needs!("haproxy");
    let mut pair = Pair::start(&[]);
    pair.start_haproxy_checking(free_port());
    pair.await_routing_to(Role::Standby);
    for server in servers(&pair) {
        let cause = "no health check has reached the primary";
        let diagnosis = await_diagnosis(&server, cause);
        assert!(diagnosis.contains("bound to a loopback"), "{diagnosis}");
    }
    pair.start_haproxy();
    for server in servers(&pair) {
        await_diagnosis(&server, "fine: the standby is in sync");
    }
}

#[test]
fn a_reload_with_equal_limits_keeps_the_items_and_ends_the_warnings() {
    let settings = text_file("-m 16\n");
    let mut pair = Pair::prepare(&[]);
    pair.start_node(Role::Standby, &["--config", path_text(settings.path())]);
    pair.start_node(Role::Primary, &["-m32", "-I2m"]);
    pair.await_current();
    let primary = pair.address(Role::Primary).to_string();
    larder_ok(&primary, &["set", "session", "1"]);
    pair.await_stat(Role::Standby, "pair_replicas", "1");
    let fixes = ["give both nodes the same -m", "raise -I on the node"];
    for fix in fixes {
        assert!(await_diagnosis(&primary, fix).ends_with("reload larderd`, which keeps all items"));
    }
    std::fs::write(settings.path(), "-m 32\n-I 2m\n").expect("a file");
    pair.server(Role::Standby).signal(Signal::HUP);
    for fix in fixes {
        assert!(wait_until(|| !diagnoses(&primary).contains(fix)), "{fix}");
    }
    pair.await_current();
    assert_eq!(pair.stat(Role::Standby, "pair_replicas"), "1");
}

#[test]
#[ignore = "make soak"]
fn doctor_says_within_two_minutes_that_a_blocked_health_check_prevents_failover() {
    needs!("haproxy");
    // The nodes get hosts of their own, so that their admin listeners are not on loopback.
    let Some(mut pair) = Pair::require_network(&[]) else {
        return;
    };
    pair.start_nodes();
    pair.start_haproxy_checking(free_port());
    let deadline = Instant::now() + Duration::from_secs(120);
    pair.await_routing_to(Role::Standby);
    let await_warning = |warning: &str, request: &[&str]| {
        for server in servers(&pair) {
            while !diagnoses(&server).contains(warning) {
                assert!(Instant::now() < deadline, "{}", diagnoses(&server));
                larder_ok(&pair.endpoint().to_string(), request);
                std::thread::sleep(Duration::from_millis(500));
            }
            let diagnosis = await_diagnosis(&server, warning);
            assert!(diagnosis.contains("firewall"), "{diagnosis}");
        }
    };
    let with_traffic = "warning: there is no failover: clients are using the standby";
    await_warning(with_traffic, &["set", "session", "1"]);
    let without_traffic = "warning: there is no failover: no health check";
    await_warning(without_traffic, &["ping"]);
}

#[test]
fn status_shows_both_roles_and_waits_for_a_restarted_node() {
    let mut pair = Pair::start(&[]);
    let [primary, standby] = Role::BOTH.map(|role| pair.address(role).to_string());
    larder_ok(&primary, &["set", "session:1", "1"]);
    pair.await_stat(Role::Standby, "pair_replicas", "1");
    for (role, other) in [(Role::Primary, &standby), (Role::Standby, &primary)] {
        let nodes = larder_json(other, &["status", "--wait"]);
        assert_eq!(column(&nodes, "role"), ["primary", "standby"]);
        assert_eq!(column(&nodes, "restart"), ["yes", "yes"]);
        pair.stop(role, Signal::KILL);
        let (nodes, code) = status(other, &[]);
        assert_eq!(code, Some(3));
        assert!(!column(&nodes, "restart").contains(&"yes"), "{nodes}");
        pair.start_node(role, &[]);
    }
    let table = larder_ok(&standby, &["status", "--wait"]);
    assert!(table.contains(" ROLE "), "{table}");
    assert!(table.lines().all(|line| line.len() <= 80), "{table}");
    assert_eq!(larder_ok(&primary, &["get", "session:1"]), "1");

    let big = larder_ok(&standby, &["--cluster", "bigkeys"]);
    assert_eq!(big.matches("session:1").count(), 1, "{big}");
    let prefixes = larder_ok(&standby, &["--cluster", "size", "--by-prefix"]);
    assert_eq!(cell(&prefixes, "session:", 4), "1", "{prefixes}");
    let doctor = larder(&standby, &["--cluster", "doctor", "--all"], b"").stdout;
    assert!(String::from_utf8_lossy(&doctor).contains("on all 2 servers"));
}

#[test]
fn status_finds_that_a_slightly_smaller_standby_lacks_items() {
    let mut pair = Pair::start(&["-m16", "-ono_compress"]);
    pair.stop(Role::Standby, Signal::KILL);
    pair.start_node(Role::Standby, &["-m12"]);
    let primary = pair.address(Role::Primary).to_string();
    larder_ok(&primary, &["status", "--wait"]);
    let (mut client, value) = (Client::tcp(pair.address(Role::Primary)), "v".repeat(20_000));
    for number in 0..650 {
        client.ask(
            format!("set k{number} 0 0 20000\r\n{value}\r\n"),
            "STORED\r\n",
        );
    }
    Client::tcp(pair.address(Role::Standby)).await_stat("evictions", |count| count >= 40);
    larder_fails(&primary, &["status", "--wait"], 1, "have no replica");
    assert_eq!(column(&status(&primary, &[]).0, "restart"), ["no", "yes"]);
}

#[test]
fn commands_report_on_both_nodes_and_see_each_item_once() {
    let pair = Pair::start(&[]);
    let [primary, standby] = Role::BOTH.map(|role| pair.address(role).to_string());
    for command in [&["info"][..], &["stats"], &["ping", "--binary"]] {
        let output = larder(&standby, &[command, &["--cluster"]].concat(), b"");
        let text = String::from_utf8_lossy(&output.stdout);
        for node in [&primary, &standby] {
            assert!(text.lines().any(|line| line == node), "{text}");
        }
    }
    let top = ["top", "--cluster", "--count=1", "--interval=0.2"];
    assert_eq!(larder_json(&primary, &top)[1]["server"], standby.as_str());
    for role in Role::BOTH {
        assert_eq!(pair.stat(role, "pair_serving"), "none");
    }

    larder_ok(&primary, &["set", "session", "1"]);
    pair.await_stat(Role::Standby, "pair_replicas", "1");
    pair.await_stat(Role::Standby, "pair_serving", "primary");
    let info = larder_ok(&standby, &["info"]);
    for line in [
        format!("role         standby, {standby}\n"),
        format!("peer         {primary}\n"),
        "serving      primary (the peer)\n".to_owned(),
    ] {
        assert!(info.contains(&line), "{info}");
    }
    let nodes = &larder_json(&standby, &["cluster", "nodes"])["nodes"];
    assert_eq!(nodes[0]["role"], "primary");
    assert_eq!(nodes[0]["serving"], "yes");
    assert_eq!(nodes[1]["state"], "self");

    for server in [&primary, &standby] {
        assert_eq!(larder_ok(server, &["keys", "--cluster"]), "session\n");
        let archive = larder_ok(server, &["dump", "--cluster"]);
        assert_eq!(archive.matches("ms session ").count(), 1, "{archive}");
    }
    for command in [
        &["cluster", "join", "127.0.0.1:1"][..],
        &["cluster", "leave", &standby],
        &["cluster", "replace", &standby, "127.0.0.1:1"],
        &["cluster", "clean"],
    ] {
        larder_fails(&primary, command, 6, "belongs to a pair");
    }
    let other = Server::start(&[]);
    let join = ["cluster", "join", &primary, "--placement=dalli"];
    larder_fails(&other.address().to_string(), &join, 2, "belongs to a pair");
    assert_eq!(larder_ok(&primary, &["get", "session", "--cluster"]), "1");
}

#[test]
fn promote_is_refused_where_it_would_keep_nothing() {
    let mut pair = Pair::start(&[]);
    let [primary, standby] = Role::BOTH.map(|role| pair.address(role).to_string());
    larder_ok(&primary, &["set", "session", "1"]);
    pair.await_stat(Role::Standby, "pair_replicas", "1");
    let promote = ["cluster", "promote"];
    larder_fails(&primary, &promote, 1, "not the standby");
    larder_fails(&standby, &promote, 1, "still reachable");

    pair.stop(Role::Primary, Signal::KILL);
    let all = await_diagnosis(&standby, "note: no contact with the primary");
    assert!(
        all.contains("`larder dump") && !all.contains("promote"),
        "{all}"
    );
    wait_until(|| {
        let errors = larder(&standby, &promote, b"").stderr;
        !String::from_utf8_lossy(&errors).contains("still reachable")
    });
    larder_fails(&standby, &promote, 1, "no persistence");
}

#[test]
fn promote_says_what_to_do_next() {
    let directory = tempfile::tempdir().unwrap();
    let snapshot = format!("--snapshot={}/snapshot", path_text(directory.path()));
    let mut pair = Pair::prepare(&[]);
    pair.start_node(Role::Standby, &[&snapshot]);
    pair.start_node(Role::Primary, &[]);
    let [primary, standby] = Role::BOTH.map(|role| pair.address(role).to_string());
    larder_ok(&primary, &["set", "session", "1"]);
    pair.await_stat(Role::Standby, "pair_replicas", "1");
    // Without a complete copy, the standby would refuse clients while it waits for the primary.
    pair.await_current();
    pair.stop(Role::Primary, Signal::KILL);
    let all = await_diagnosis(&standby, "note: no contact with the primary");
    assert!(all.contains("`larder cluster promote`"), "{all}");
    let promote = ["cluster", "promote"];
    let mut output = larder(&standby, &promote, b"");
    wait_until(|| {
        if !output.status.success() {
            output = larder(&standby, &promote, b"");
        }
        output.status.success()
    });
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(text.starts_with("Promoted 1 replica "), "{text}{errors}");
    assert!(text.contains(&format!("`pair {standby},{primary}`")));
    assert_eq!(errors, "");
}
