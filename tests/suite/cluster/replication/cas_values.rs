//! CAS values, which must not match on another node.

use rustix::process::Signal;

use super::nodes::Cluster;
use super::{RULE, set};
use crate::cluster::pair::{Pair, Role};
use crate::support::Server;

fn cas_of(server: &Server, key: &str) -> u64 {
    let reply = server.connect().command(&format!("mg {key} c"));
    let cas = reply.strip_prefix("HD c").and_then(|cas| cas.parse().ok());
    cas.expect(&reply)
}

fn next_cas(server: &Server) -> u64 {
    set(&mut server.connect(), "probe", "v");
    cas_of(server, "probe")
}

/// Two random offsets of a new store are this close once in two million runs.
const DISTANCE_MIN: u64 = 1 << 20;

#[test]
fn replicating_nodes_count_from_different_cas_values() {
    let pair = Pair::start(&[]);
    let cluster = Cluster::start(2, &[RULE]);
    for servers in [
        Role::BOTH.map(|role| pair.server(role)),
        [&cluster.servers[0], &cluster.servers[1]],
    ] {
        let [first, second] = servers.map(next_cas);
        assert!(first.abs_diff(second) > DISTANCE_MIN, "{first} {second}");
        assert!(first.max(second) < 1 << 43, "{first} {second}");
    }
    assert_eq!(next_cas(&Server::start(&[])), 1);
}

#[test]
fn restored_items_keep_their_cas_values_and_later_ones_are_higher() {
    for persistence in ["--memory-file=FILES.memory", "--snapshot=FILES.snapshot"] {
        let mut cluster = Cluster::start(2, &[RULE, "-m8", persistence]);
        let before = next_cas(&cluster.servers[0]);
        cluster.stop(0, Signal::TERM);
        cluster.resume_until_ready(0);
        assert_eq!(cas_of(&cluster.servers[0], "probe"), before);
        assert!(next_cas(&cluster.servers[0]) > before);
    }
}
