//! The rule holds across each way of moving a cache. `cluster/pair/full_cache.rs` has the cases for replication.

use std::ops::Range;

use rustix::process::Signal;

use crate::support::cli::larder_ok;
use crate::support::{Client, Server, path_text};

/// The flags of a server that [`fill`] can fill.
pub(crate) const FLAGS: [&str; 2] = ["-m8", "--compress=no"];

/// The number of items that take the memory limit, as the rule counts them.
const CAPACITY: usize = 8000;
const VALUE_SIZE: usize = 980;

/// These are written early, so only their reads make them recent.
const SESSIONS: Range<usize> = CAPACITY / 4..CAPACITY / 4 + 400;

fn write(client: &mut Client, numbers: Range<usize>) {
    let value = "v".repeat(VALUE_SIZE);
    let request = |number| format!("ms item:{number} {VALUE_SIZE}\r\n{value}\r\n");
    client.ask_all(numbers.map(|number| (request(number), "HD\r\n".to_owned())));
}

/// Fills a server with items of the same age.
pub(crate) fn fill(client: &mut Client) {
    write(client, 0..CAPACITY);
}

pub(crate) fn pass_time(client: &mut Client) {
    client.ask("debugtime +1000\r\n", "OK\r\n");
}

pub(crate) fn read_sessions(client: &mut Client) {
    client.ask_all(SESSIONS.map(|number| (format!("mg item:{number}\r\n"), "HD\r\n".to_owned())));
}

/// Writes 40% of the memory limit, which must evict no session.
pub(crate) fn assert_sessions_outlast_writes(client: &mut Client) {
    write(client, CAPACITY..CAPACITY * 14 / 10);
    assert!(client.stat("evictions") >= CAPACITY as u64 / 4);
    read_sessions(client);
}

pub(super) fn replace(old: &Server, new: &Server) {
    let old = old.address().to_string();
    let new = format!("127.0.0.1|127.0.0.1|{}", new.address().port());
    let quick = ["--placement", "ketama", "--refresh", "0.1"];
    larder_ok(
        &old,
        &[&["cluster", "replace", &old, &new], &quick[..]].concat(),
    );
}

fn start_with_sessions(flags: &[&str]) -> Server {
    let server = Server::start_node(flags);
    let mut client = server.connect();
    fill(&mut client);
    pass_time(&mut client);
    read_sessions(&mut client);
    server
}

fn check_restart(option: &str) {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("items");
    let flags = [FLAGS, [option, path_text(&file)]].concat();
    let mut old = start_with_sessions(&flags);
    old.signal(Signal::TERM);
    old.await_exit();
    assert_sessions_outlast_writes(&mut Server::start(&flags).connect());
}

#[test]
fn recency_survives_a_snapshot() {
    check_restart("--snapshot");
}

#[test]
fn recency_survives_a_warm_restart() {
    check_restart("--memory-file");
}

#[test]
fn recency_survives_rebalancing() {
    let new = Server::start_node(&FLAGS);
    replace(&start_with_sessions(&FLAGS), &new);
    assert_sessions_outlast_writes(&mut new.connect());
}
