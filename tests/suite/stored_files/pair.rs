//! The saved items of both nodes of a pair, one of which has changes that the other has not received.
//!
//! Each release wrote them with the options of [`start`], and with the addresses, the clock and the 15 changes of
//! `replication.rs`. Each archive is named after the node that ran longer and took the changes.

use std::path::Path;

use super::replication::{
    FIRST, MEMORY_FILE, PORT, Persistence, SECOND, SNAPSHOT, changed_values, connect,
    reserve_addresses, values,
};
use super::unpacked;
use crate::support::process::wait_until;
use crate::support::{Server, path_text};

/// The name and the address of a node.
type Node = (&'static str, &'static str);

const PRIMARY: Node = ("primary", FIRST.1);
const STANDBY: Node = ("standby", SECOND.1);

/// The releases, and the files in their archives.
const RECORDINGS: [(&str, Persistence); 17] = [
    ("0.6.0", MEMORY_FILE),
    ("0.7.0", MEMORY_FILE),
    ("0.7.0", SNAPSHOT),
    ("0.8.0", MEMORY_FILE),
    ("0.8.0", SNAPSHOT),
    ("0.9.0", MEMORY_FILE),
    ("0.9.0", SNAPSHOT),
    ("0.10.0", MEMORY_FILE),
    ("0.10.0", SNAPSHOT),
    ("0.11.0", MEMORY_FILE),
    ("0.11.0", SNAPSHOT),
    ("0.12.0", MEMORY_FILE),
    ("0.12.0", SNAPSHOT),
    ("0.13.0", MEMORY_FILE),
    ("0.13.0", SNAPSHOT),
    ("0.14.0", MEMORY_FILE),
    ("0.14.0", SNAPSHOT),
];

fn start(directory: &Path, (name, ip): Node, (option, extension): Persistence) -> Server {
    Server::start_unready(&[
        "-v",
        "-m4",
        "-t1",
        &format!("-l{ip}"),
        &format!("-p{PORT}"),
        &format!("--pair={}:{PORT},{}:{PORT}", PRIMARY.1, STANDBY.1),
        &format!("{option}={}/{name}.{extension}", path_text(directory)),
    ])
}

fn has_stat(node: Node, name: &str, value: &str) -> bool {
    connect(node).find_stat("stats cluster", name).as_deref() == Some(value)
}

/// Starts the node with the changes, and then its peer. Both must end up with every item and without the deleted ones.
fn continue_from(changed: Node, peer: Node, version: &str, persistence: Persistence) {
    let _reservation = reserve_addresses();
    let directory = unpacked(&format!("pair-{}-{version}.tar.gz", changed.0));
    let first = start(directory.path(), changed, persistence);
    let has_changes = wait_until(|| has_stat(changed, "pair_waiting", "15"));
    assert!(has_changes, "{}", first.log());

    let second = start(directory.path(), peer, persistence);
    let is_in_sync =
        |node| has_stat(node, "pair_state", "current") && has_stat(node, "pair_waiting", "0");
    let are_in_sync = wait_until(|| is_in_sync(PRIMARY) && is_in_sync(STANDBY));
    assert!(are_in_sync, "{}\n{}", first.log(), second.log());
    assert_eq!(values(PRIMARY), changed_values());
    assert_eq!(values(STANDBY), changed_values());
}

#[test]
fn a_primary_delivers_the_changes_that_its_standby_has_missed() {
    for (version, persistence) in RECORDINGS {
        continue_from(PRIMARY, STANDBY, version, persistence);
    }
}

#[test]
fn a_standby_delivers_the_changes_that_it_took_while_the_primary_was_down() {
    for (version, persistence) in RECORDINGS {
        continue_from(STANDBY, PRIMARY, version, persistence);
    }
}
