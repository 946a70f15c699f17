//! Replication (`--copies`): real nodes that are killed, hang and restart, and real clients.
//!
//! `nodes.rs` starts and replaces the nodes, and `keys.rs` is a client that fails over.

mod cas_values;
pub(crate) mod clients;
mod connection_limit;
mod credentials;
mod failures;
mod item_counts;
mod keys;
mod large;
mod names;
mod nodes;
mod one_view;
mod peer_errors;
mod rebalancing;
mod refusals;
mod restarts;
mod slow_links;
mod status;
mod stranded;
mod uploads;

pub(super) use clients::Sessions;

use crate::support::{Client, Server};

/// The rule of most tests. With this client, the replicas of each node are on the next node in the list.
const RULE: &str = "--copies=s:=gomemcache";

fn set(client: &mut Client, key: &str, value: &str) {
    client.ask(
        format!("set {key} 0 0 {}\r\n{value}\r\n", value.len()),
        "STORED\r\n",
    );
}

fn value(server: &Server, key: &str) -> Option<String> {
    server.connect().list(&format!("get {key}")).get(1).cloned()
}
