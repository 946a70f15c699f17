//! The saved items and node lists of two nodes with `--copies`. The items of a node include its replication links.
//!
//! 0.5.0 wrote snapshots, and later releases memory files, with the options of [`start`]. Both nodes had `session:0` to
//! `session:99` with the value `old` when `second` stopped. Then `first` set ten of the keys to `new`, deleted five,
//! and stopped with these 15 in its dirty set.
//!
//! Saved links expire. The nodes therefore ran with a clock in the year 2090, so that no time has passed when a test
//! loads the files.

use std::net::TcpListener;
use std::path::Path;

use larder::cluster::Node;
use larder::cluster::placement::{Client as HashingScheme, Placement};
use parking_lot::{Mutex, MutexGuard};

use super::unpacked;
use crate::support::process::wait_until;
use crate::support::{Client, Server, path_text};

/// The identity of a link includes the addresses of its nodes, so they are fixed. Only `pair.rs` uses them too.
pub(super) const FIRST: (&str, &str) = ("first", "127.5.0.1");
pub(super) const SECOND: (&str, &str) = ("second", "127.5.0.2");
pub(super) const PORT: u16 = 19211;

/// Listening here reserves the fixed addresses against other tests on the same host.
const RESERVATION: (&str, u16) = ("127.5.0.3", PORT);

const KEY_COUNT: usize = 100;

/// An option that keeps the items, and the extension of its file.
pub(super) type Persistence = (&'static str, &'static str);

pub(super) const SNAPSHOT: Persistence = ("--snapshot", "snapshot");
pub(super) const MEMORY_FILE: Persistence = ("--memory-file", "memory");

fn start(directory: &Path, (name, ip): (&str, &str), (option, extension): Persistence) -> Server {
    let files = format!("{}/{name}", path_text(directory));
    // With an interval, a crash would load the stored snapshot again.
    let interval_s = if option == SNAPSHOT.0 { 3600 } else { 0 };
    Server::start_unready(&[
        "-v",
        "-m4",
        "-t1",
        &format!("-l{ip}"),
        &format!("-p{PORT}"),
        "--copies=session:=gomemcache",
        &format!("--advertise={name}.example|{ip}|{PORT}"),
        &format!("--cluster-state={files}.nodes"),
        &format!("{option}={files}.{extension}"),
        &format!("--snapshot-interval={interval_s}"),
    ])
}

pub(super) fn connect((_, ip): (&str, &str)) -> Client {
    Client::tcp(format!("{ip}:{PORT}").parse().expect("an address"))
}

pub(super) fn values(node: (&str, &str)) -> Vec<Option<String>> {
    let mut client = connect(node);
    let value = |number| client.list(&format!("get session:{number}")).pop();
    (0..KEY_COUNT).map(value).collect()
}

pub(super) fn reserve_addresses() -> (TcpListener, MutexGuard<'static, ()>) {
    // Tests of this process wait without a timeout, because another one can run for minutes under an emulator.
    static IN_USE: Mutex<()> = Mutex::new(());
    let guard = IN_USE.lock();
    let mut reservation = None;
    assert!(wait_until(|| {
        reservation = TcpListener::bind(RESERVATION).ok();
        reservation.is_some()
    }));
    (reservation.expect("a listener"), guard)
}

/// The values after the 15 changes.
pub(super) fn changed_values() -> Vec<Option<String>> {
    let values = (0..KEY_COUNT).map(|number| match number {
        0..10 => Some("new".to_owned()),
        10..15 => None,
        _ => Some("old".to_owned()),
    });
    values.collect()
}

#[test]
fn replicating_nodes_continue_with_their_items_node_list_and_dirty_set() {
    let _reservation = reserve_addresses();
    continue_from("replication-0.5.0.tar.gz", SNAPSHOT);
    continue_from("replication-0.6.0.tar.gz", MEMORY_FILE);
    continue_from("replication-0.7.0.tar.gz", MEMORY_FILE);
    continue_from("replication-0.8.0.tar.gz", MEMORY_FILE);
    continue_from("replication-0.9.0.tar.gz", MEMORY_FILE);
    continue_from("replication-0.10.0.tar.gz", MEMORY_FILE);
    continue_from("replication-0.11.0.tar.gz", MEMORY_FILE);
    continue_from("replication-0.12.0.tar.gz", MEMORY_FILE);
    continue_from("replication-0.13.0.tar.gz", MEMORY_FILE);
    continue_from("replication-0.14.0.tar.gz", MEMORY_FILE);
}

fn continue_from(archive: &str, persistence: Persistence) {
    let directory = unpacked(archive);
    let expected = changed_values();

    let first = start(directory.path(), FIRST, persistence);
    let mut client = connect(FIRST);
    let list = format!("7\nfirst.example|127.5.0.1|{PORT} second.example|127.5.0.2|{PORT}\n");
    let reply = format!("CONFIG cluster 0 {}\r\n{list}\r\nEND\r\n", list.len());
    client.ask("config get cluster\r\n", reply);
    let mut link = |field: &str| client.find_stat("stats cluster", &format!("node:1:{field}"));
    // The replication thread creates the link, which can be after the server has started to accept clients.
    assert!(wait_until(|| link("copies_waiting").is_some()));
    assert_eq!(
        link("copies_waiting").as_deref(),
        Some("15"),
        "{}",
        first.log()
    );
    // The replicas are gone, because `second` may have deleted their originals meanwhile. The dirty keys are not.
    let nodes = [FIRST, SECOND].map(|(name, ip)| format!("{name}.example|{ip}|{PORT}"));
    let nodes = nodes.map(|entry| entry.parse::<Node>().expect("a node"));
    let placement = Placement::new(HashingScheme::Gomemcache, &nodes, &[]);
    let mut without_replicas = expected.clone();
    for (number, value) in without_replicas.iter_mut().enumerate().skip(15) {
        if placement.owner(format!("session:{number}").as_bytes()) == Some(1) {
            *value = None;
        }
    }
    assert_ne!(without_replicas, expected);
    assert_eq!(values(FIRST), without_replicas);
    if persistence == SNAPSHOT {
        // The old snapshot is replaced, so that a crash does not send its changes a second time.
        let mut stats = connect(FIRST);
        let is_replaced =
            wait_until(|| stats.find_stat("stats larder", "snapshots").as_deref() == Some("1"));
        assert!(is_replaced, "{}", first.log());
    }

    let second = start(directory.path(), SECOND, persistence);
    let mut second_client = connect(SECOND);
    let is_in_sync = wait_until(|| {
        let reverse = second_client.find_stat("stats cluster", "node:0:copies");
        reverse.as_deref() == Some("current")
            && link("copies").as_deref() == Some("current")
            && link("copies_waiting").as_deref() == Some("0")
    });
    assert!(is_in_sync, "{}\n{}", first.log(), second.log());
    assert_eq!(values(SECOND), expected);
    assert_eq!(values(FIRST), expected);
}
