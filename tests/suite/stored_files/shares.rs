//! The shares of an unfinished rebalance, beside `--cluster-state`.
//!
//! In `shares-1`, the first of [`NODES`] is the source of a join that adds the second, and whose list is not published.

use larder::cluster::NodeList;
use larder::cluster::nodes_file::encode_state;
use larder::cluster::placement::{Client as HashingScheme, Placement};
use tempfile::TempDir;

use super::{CHANGED, stored_file};
use crate::support::process::wait_until;
use crate::support::{Server, path_text};

const NODES: [&str; 2] = [
    "cache-1.example|127.0.0.1|11211",
    "cache-2.example|127.0.0.1|11212",
];

fn list(version: u32, entries: &[&str]) -> NodeList {
    let nodes = entries.iter().map(|entry| entry.parse().expect("a node"));
    NodeList::new(version, nodes.collect()).expect("a list")
}

/// For each of [`NODES`], a key that it owns after the join.
fn keys() -> [String; 2] {
    let placement = Placement::new(HashingScheme::Ketama, list(8, &NODES).nodes(), &[]);
    [0, 1].map(|index| {
        let mut keys = (0..).map(|number| format!("key:{number}"));
        let key = keys.find(|key| placement.owner(key.as_bytes()) == Some(index));
        key.expect("a key")
    })
}

/// Starts the first node with these shares, and with a snapshot that has both [`keys`].
fn start(shares: &str) -> (Server, TempDir) {
    let directory = tempfile::tempdir().expect("a directory");
    let [state, snapshot] = ["state", "snapshot"].map(|name| directory.path().join(name));
    std::fs::write(&state, encode_state(&list(7, &NODES[..1]), "")).expect("a file");
    let (state, snapshot) = (path_text(&state), path_text(&snapshot));
    let flags = [
        "--advertise",
        NODES[0],
        "--cluster-state",
        state,
        "--snapshot",
        snapshot,
    ];
    let server = Server::start(&flags);
    for key in keys() {
        server
            .connect()
            .ask(format!("ms {key} 1\r\nx\r\n"), "HD\r\n");
    }
    server.shut_down();
    std::fs::write(directory.path().join("state.shares"), shares).expect("a file");
    (Server::start(&flags), directory)
}

fn stored_shares() -> String {
    std::fs::read_to_string(stored_file("shares-1")).expect("a file")
}

#[test]
fn stored_shares_start_closed() {
    let (server, _directory) = start(&stored_shares());
    let [staying, moving] = keys();
    let mut client = server.connect();
    assert_eq!(client.command(&format!("mg {staying}")), "HD");
    assert_eq!(client.command(&format!("mg {moving}")), "EN");
    client.ask(
        format!("set {moving} 0 0 1\r\ny\r\n"),
        "SERVER_ERROR the key is moving to another node, try again\r\n",
    );
}

#[test]
fn the_shares_of_a_settled_change_stay_open() {
    let (server, _directory) = start(&stored_shares().replace("null", r#""Old""#));
    let [_, moving] = keys();
    let mut client = server.connect();
    assert_eq!(client.command(&format!("mg {moving}")), "HD");
    client.ask(format!("set {moving} 0 0 1\r\ny\r\n"), "STORED\r\n");
}

#[test]
fn shares_are_written_in_the_newest_stored_format() {
    let stored = stored_shares();
    let (server, directory) = start(&stored);
    // The new list makes the node write its shares again.
    let list = format!("8\n{}\n", NODES.join(" "));
    let request = format!("config set cluster 0 {}\r\n{list}\r\n", list.len());
    server.connect().ask(request, "STORED\r\n");
    let read = || std::fs::read_to_string(directory.path().join("state.shares")).expect("a file");
    assert!(wait_until(|| read() != stored), "{}", server.log());
    let published = stored.replace(r#""is_published":false"#, r#""is_published":true"#);
    assert_eq!(read(), published, "{CHANGED}");
}

#[test]
fn shares_in_an_unknown_format_flush_all_items() {
    let (server, directory) = start(&stored_shares().replace("shares 1", "shares 999"));
    for key in keys() {
        assert_eq!(server.connect().command(&format!("mg {key}")), "EN");
    }
    assert!(!directory.path().join("state.shares").exists());
}
