//! Items whose expiry is a date, and flushes after a delay.

use std::time::{Duration, Instant};

use larder::time::unix_us;
use rustix::process::Signal;

use crate::support::process::wait_until;
use crate::support::{Server, path_text};

fn unix_s() -> u64 {
    unix_us() / 1_000_000
}

#[test]
fn listings_have_the_date_of_the_request_at_each_moment_of_a_second() {
    let server = Server::start(&["-m", "64"]);
    let mut client = server.connect();
    let date = unix_s() + 1000;
    client.ask(format!("set old 0 {date} 1\r\nv\r\n"), "STORED\r\n");
    while unix_s() < date - 998 {
        client.ask(format!("set new 0 {date} 1\r\nv\r\n"), "STORED\r\n");
        let mut dump = client.list("lru_crawler metadump all");
        dump.retain(|line| line.starts_with("key="));
        let is_exact = |line: &String| line.contains(&format!(" exp={date} "));
        assert!(dump.len() == 2 && dump.iter().all(is_exact), "{dump:?}");
        let listing = client.list("stats cachedump 1 0");
        let is_exact = |line: &String| line.ends_with(&format!("; {date} s]"));
        assert!(
            listing.len() == 2 && listing.iter().all(is_exact),
            "{listing:?}"
        );
    }
}

#[test]
fn an_item_never_ends_before_its_date() {
    let server = Server::start(&["-m", "64"]);
    let mut client = server.connect();
    // In each tenth of a second, because the daemon may have started at any fraction of one.
    let begin_s = unix_s() + 1;
    let date = begin_s + 2;
    for tenth in 0..10 {
        let due_us = begin_s * 1_000_000 + tenth * 100_000;
        assert!(wait_until(|| unix_us() >= due_us));
        client.ask(format!("ms set{tenth} 1 T{date}\r\nv\r\n"), "HD\r\n");
        client.ask(format!("set touch{tenth} 0 0 1\r\nv\r\n"), "STORED\r\n");
        client.ask(format!("touch touch{tenth} {date}\r\n"), "TOUCHED\r\n");
    }
    let keys: Vec<_> = (0..10)
        .map(|tenth| format!("set{tenth} touch{tenth}"))
        .collect();
    let get = format!("get {}", keys.join(" "));
    while client.list(&get).len() == 40 {}
    assert!(unix_s() >= date);
}

#[test]
fn a_flush_after_a_second_is_neither_early_nor_late() {
    const DELAY: Duration = Duration::from_secs(1);
    let server = Server::start(&["-m", "64"]);
    let mut client = server.connect();
    for flush in ["flush_all 1", "flush_prefix k 1", "flush_all 1"] {
        // Another request replaces this one.
        client.ask("flush_all 2\r\nset k 0 0 1\r\nv\r\n", "OK\r\nSTORED\r\n");
        let sent = Instant::now();
        client.ask(format!("{flush}\r\n"), "OK\r\n");
        let answered = Instant::now();
        loop {
            let asked = Instant::now();
            if client.command("mg k") == "EN" {
                break;
            }
            assert!(asked < answered + DELAY, "{flush}: late");
        }
        assert!(sent.elapsed() >= DELAY, "{flush}: early");
        // Items that are stored later stay.
        client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
        assert!(wait_until(|| answered.elapsed() >= DELAY * 2));
        if flush == "flush_all 1" {
            client.ask("mg k\r\n", "HD\r\n");
        }
    }
}

#[test]
fn a_date_after_2038_survives_a_restart_with_a_grace_period() {
    let dates = [1 << 31, 5_000_000_000, i64::MAX];
    for option in ["--snapshot", "--memory-file"] {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("items");
        let flags = ["-m8", "--grace", "k=60", option, path_text(&file)];
        let mut server = Server::start(&flags);
        for date in dates {
            let request = format!("set k{date} 0 {date} 1\r\nv\r\n");
            server.connect().ask(request, "STORED\r\n");
        }
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());
        let server = Server::start(&flags);
        let mut client = server.connect();
        let listing = client.list("lru_crawler metadump all").join("\n");
        for date in dates {
            client.ask(format!("mg k{date} v\r\n"), "VA 1\r\nv\r\n");
            let is_listed = listing.contains(&format!("key=k{date} exp={date} "));
            assert!(is_listed || date == i64::MAX, "{listing}");
        }
    }
}
