//! Incidents that one client causes, or all clients together.

use std::time::Duration;

use rustix::process::Signal;

use super::Site;
use crate::acl::log_in;
use crate::support::process::wait_until;
use crate::support::{Client, text_file};

/// Other clients than the one that causes the incident.
const CALM_CLIENTS: usize = 20;

#[test]
fn the_connection_limit() {
    let mut site = Site::start_with_good_past(&["-c", "30"]);
    // One more is open, that of the application.
    let crowd: Vec<Client> = (0..29).map(|_| site.server.connect()).collect();
    for _ in 0..10 {
        let mut client = site.server.connect();
        client.expect("ERROR Too many open connections\r\n");
    }
    let words = [
        "30 of 30 connections, mostly from 127.0.0.1; refused: ",
        "larder clients kill 127.0.0.1",
        "-c",
    ];
    site.expect_cause(&words, Site::pass_ten_seconds);
    drop(crowd);
    let words = [
        "connections refused at the limit of 30: ",
        "mostly from 127.0.0.1",
        "-c",
    ];
    site.expect_cause(&words, Site::pass_ten_seconds);
}

#[test]
fn a_connection_leak() {
    let mut site = Site::start(&["-c", "100"]);
    site.await_census();
    let mut leaked = Vec::new();
    let words = ["the top host, 127.0.0.1, holds", "connection leak"];
    site.expect_cause(&words, |site| {
        for _ in 0..17 {
            let mut client = site.server.connect();
            client.ask("mn\r\n", "MN\r\n");
            leaked.push(client);
        }
        site.pass_ten_seconds();
    });
}

#[test]
fn a_pause_of_the_process() {
    let mut site = Site::start(&[]);
    site.await_census();
    site.server.pause();
    std::thread::sleep(Duration::from_millis(1500));
    site.server.signal(Signal::CONT);
    let words = ["the process was paused", "unexplained", "SIGSTOP"];
    site.expect_cause(&words, Site::pass_ten_seconds);
    // The warning ends three minutes after the pause was measured.
    for _ in 0..19 {
        site.pass_ten_seconds();
    }
    let findings = site.first_findings();
    assert!(!findings.concat().contains("paused"), "{findings:?}");
}

#[test]
fn a_client_that_floods_the_server() {
    let mut site = Site::start_with_good_past(&[]);
    let mut calm: Vec<Client> = (0..CALM_CLIENTS).map(|_| site.server.connect()).collect();
    let mut flood = site.server.connect();
    let words = [
        "per second, rose above",
        "seconds ago",
        "% are from 127.0.0.1:",
        "larder clients",
    ];
    site.expect_cause(&words, |site| {
        for client in &mut calm {
            client.ask("mg page:1\r\n", "HD\r\n");
        }
        for page in 0..20 {
            flood.ask(
                format!("mg page:{page}\r\n").repeat(1000),
                "HD\r\n".repeat(1000),
            );
        }
        site.request_pages("page");
    });
}

#[test]
fn a_hot_key() {
    let mut site = Site::start_with_good_past(&[]);
    let mut clients: Vec<Client> = (0..CALM_CLIENTS).map(|_| site.server.connect()).collect();
    let words = [
        "per second, rose above",
        "% are for the key",
        "page:7",
        "larder hotkeys",
    ];
    site.expect_cause(&words, |site| {
        for client in &mut clients {
            client.ask("mg page:7\r\n".repeat(1000), "HD\r\n".repeat(1000));
        }
        site.request_pages("page");
    });
}

#[test]
fn a_connection_for_each_request() {
    let mut site = Site::start_with_good_past(&[]);
    let words = ["connections were opened for", "persistent connections"];
    site.expect_cause(&words, |site| {
        for _ in 0..700 {
            site.server.connect().ask("mg page:1\r\n", "HD\r\n");
        }
        site.pass_ten_seconds();
    });
}

#[test]
fn a_wrong_password() {
    let users = text_file("app:new-password\n");
    let path = users.path().to_string_lossy();
    let mut site = Site::start(&["-Y", &path]);
    log_in(&mut site.client, "app", "new-password");
    site.login = &[("LARDER_USER", "app"), ("LARDER_PASSWORD", "new-password")];
    site.pass_good_time();
    let words = [
        "authentication failures:",
        "the latest from 127.0.0.1 user=",
        "password",
    ];
    site.expect_cause(&words, |site| {
        for _ in 0..10 {
            let mut client = site.server.connect();
            client.send("set _ _ _ 16\r\napp old-password\r\n");
            assert!(client.line().starts_with("CLIENT_ERROR"));
        }
        site.pass_ten_seconds();
    });
}

#[test]
fn the_host_of_a_request_is_known_after_its_connection_has_closed() {
    let mut site = Site::start(&[]);
    site.pass_ten_seconds();
    let mut writer = site.server.connect();
    writer.ask("set export:1 0 0 1\r\nx\r\n", "STORED\r\n");
    let open = site.client.stat("curr_connections");
    drop(writer);
    site.client.await_stat("curr_connections", |now| now < open);
    site.pass_ten_seconds();
    let host = site
        .client
        .find_stat("stats recent", "traffic:all:set_client");
    assert_eq!(host.as_deref(), Some("127.0.0.1"));
}

#[test]
fn clients_that_no_longer_reach_the_server() {
    let mut site = Site::start_with_good_past(&[]);
    let words = [
        "requests fell from",
        "to 0 per second",
        "proxy, DNS and firewall",
    ];
    site.expect_cause(&words, Site::pass_ten_seconds);
    site.expect_verdict("INCOMPLETE: no problems found");
    site.request_pages("page");
    site.expect_verdict(
        "FINE: no problems found; the network path from the clients was not checked",
    );
}

#[test]
fn short_pauses_with_a_period_of_100_ms() {
    let mut site = Site::start(&[]);
    let mut measured_us = |name| {
        let text = site.client.find_stat("stats recent", name);
        text.expect("a field").parse::<u64>().expect("a number")
    };
    assert!(wait_until(|| {
        for _ in 0..10 {
            site.server.signal(Signal::STOP);
            std::thread::sleep(Duration::from_millis(85));
            site.server.signal(Signal::CONT);
            std::thread::sleep(Duration::from_millis(15));
        }
        measured_us("stalls:paused_us") >= 2_500_000
    }));
    site.expect_cause(&["the process was paused", "at a time"], |_| ());
}
