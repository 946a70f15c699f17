//! Incidents in which requests fail, or the server closes connections.

use super::Site;
use crate::support::process::wait_until;

#[test]
fn a_value_that_is_too_large_is_named_with_its_key_and_size() {
    let mut site = Site::start_with_good_past(&[]);
    let set = format!("set catalog 0 0 1100000\r\n{}\r\n", "x".repeat(1_100_000));
    let words = ["catalog", "1,100,000 bytes", "127.0.0.1", "raise -I"];
    site.expect_cause(&words, |site| {
        for _ in 0..5 {
            site.client
                .ask(&set, "SERVER_ERROR object too large for cache\r\n");
        }
        site.request_pages("page");
    });
}

#[test]
fn a_killed_client_is_counted_but_is_no_warning() {
    let mut site = Site::start(&[]);
    site.client.ask("client kill 127.0.0.1\r\n", "OK\r\n");
    let mut output = String::new();
    let is_noted = wait_until(|| {
        output = String::from_utf8(site.doctor(&[]).stdout).expect("text");
        let mut lines = output.lines();
        lines.any(|line| line.starts_with("note") && line.contains("closed by `client kill`"))
    });
    assert!(is_noted, "{output}");
}

#[test]
fn appends_to_a_full_item_are_failures_and_those_to_a_missing_key_are_not() {
    let mut site = Site::start(&["-I", "512k"]);
    let store = |command: &str, size| format!("{command} 0 0 {size}\r\n{}\r\n", "x".repeat(size));
    site.client
        .ask(store("set timeline", 524_000), "STORED\r\n");
    let requests =
        ["prepend timeline", "append timeline", "append missing"].map(|it| store(it, 500));
    site.expect_cause(
        &[
            "100 of",
            "key timeline, a value of 524,500 bytes",
            "raise -I",
        ],
        |site| {
            site.client
                .ask(requests.concat().repeat(10), "NOT_STORED\r\n".repeat(30));
            site.pass_ten_seconds();
        },
    );
}

#[test]
fn a_slow_clock_is_named_with_its_host_and_an_existence_check_is_healthy() {
    let mut site = Site::start(&[]);
    // This is how libmemcached tests for a key.
    for _ in 0..30 {
        site.client
            .ask("add session 0 2678400 0\r\n\r\n", "STORED\r\n");
    }
    site.pass_ten_seconds();
    site.expect_verdict("FINE");
    let yesterday = site.client.stat("time") - 86_400;
    site.expect_cause(&["already expired", "from 127.0.0.1", "clock"], |site| {
        site.client
            .ask(format!("set token 0 {yesterday} 1\r\nx\r\n"), "STORED\r\n");
        site.pass_ten_seconds();
    });
}

#[test]
fn a_lock_that_is_released_by_a_touch_is_healthy() {
    let mut site = Site::start(&[]);
    let past = site.client.stat("time") - 60;
    // A store that lies outside of doctor's window must not make the touches suspect.
    site.client.ask(
        format!("set token 0 {past} 1\r\nx\r\nget token\r\n"),
        "STORED\r\nEND\r\n",
    );
    for _ in 0..40 {
        site.client.ask(
            format!("add lock 0 10 1\r\nx\r\ntouch lock {past}\r\n"),
            "STORED\r\nTOUCHED\r\n",
        );
        site.pass_ten_seconds();
    }
    site.expect_verdict("FINE");
}

#[test]
fn sessions_that_are_renewed_with_a_ttl_above_30_days_are_a_warning() {
    for (renewal, reply) in [
        ("touch KEY 5184000", "TOUCHED"),
        ("gat 5184000 KEY", "VALUE KEY 0 1\r\n1\r\nEND"),
        ("mg KEY T1209600000", "HD"),
        ("ma KEY T5184000", "HD"),
    ] {
        let mut site = Site::start(&[]);
        let visit = format!("set KEY 0 1800 1\r\n1\r\n{renewal}\r\nget KEY\r\n");
        let replies = format!("STORED\r\n{reply}\r\nEND\r\n");
        site.expect_cause(&["from 127.0.0.1", "2592000"], |site| {
            let keys = (0..200).map(|number| format!("session:{number}"));
            let visits = keys.map(|key| (visit.replace("KEY", &key), replies.replace("KEY", &key)));
            site.client.ask_all(visits);
            site.pass_ten_seconds();
        });
        let report = site.doctor(&["--json"]).stdout;
        let report = String::from_utf8_lossy(&report);
        assert!(!report.contains("longer TTLs"), "{report}");
    }
}

#[test]
fn longer_ttls_are_not_advised_in_the_first_minutes_of_such_renewals() {
    let mut site = Site::start(&[]);
    let visit = |site: &mut Site, ttl_s: u32| {
        for number in 0..200 {
            let key = format!("session:{number}");
            if site.client.list(&format!("gat {ttl_s} {key}")).is_empty() {
                let request = format!("set {key} 0 1800 1\r\n1\r\n");
                site.client.ask(request, "STORED\r\n");
            }
        }
    };
    let mut is_named = false;
    for round in 0..50 {
        let is_wrong = round >= 40;
        for _ in 0..2 {
            visit(&mut site, if is_wrong { 5_184_000 } else { 1800 });
        }
        site.pass_ten_seconds();
        if is_wrong {
            let report = site.doctor(&["--json"]).stdout;
            let report = String::from_utf8_lossy(&report);
            assert!(!report.contains("longer TTLs"), "{round}: {report}");
            is_named |= report.contains("given an expiry in the past");
        }
    }
    assert!(is_named);
}

#[test]
fn counters_that_are_created_with_a_ttl_above_30_days_are_a_warning() {
    let mut site = Site::start(&[]);
    site.expect_cause(&["already expired", "from 127.0.0.1"], |site| {
        site.client
            .ask("ma quota N5184000\r\n".repeat(50), "HD\r\n".repeat(50));
        site.pass_ten_seconds();
    });
}

#[test]
fn items_that_an_append_creates_with_a_ttl_above_30_days_are_a_warning() {
    let mut site = Site::start(&[]);
    site.expect_cause(&["already expired", "from 127.0.0.1"], |site| {
        let request = "ms list 1 MA N5184000\r\nx\r\n";
        site.client.ask(request.repeat(50), "HD\r\n".repeat(50));
        site.pass_ten_seconds();
    });
}
