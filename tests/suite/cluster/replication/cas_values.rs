//! CAS values, which must not match on another node.

use rustix::process::Signal;

use super::{RULE, set};
use crate::cluster::pair::{Pair, Role};
use crate::support::{Client, Cluster, Server, path_text};

fn cas_of(mut client: Client, key: &str) -> u64 {
    let reply = client.command(&format!("mg {key} c"));
    let cas = reply.strip_prefix("HD c").and_then(|cas| cas.parse().ok());
    cas.expect(&reply)
}

fn next_cas(mut client: Client) -> u64 {
    set(&mut client, "probe", "v");
    cas_of(client, "probe")
}

/// Two random starts are this close once in two million runs.
const DISTANCE_MIN: u64 = 100;

#[test]
fn replicating_nodes_count_from_different_cas_values() {
    let pair = Pair::start(&[]);
    let cluster = Cluster::replicated(2, &[RULE]);
    for clients in [
        Role::BOTH.map(|role| pair.connect(role)),
        [0, 1].map(|index| cluster[index].connect()),
    ] {
        let [first, second] = clients.map(next_cas);
        assert!(first.abs_diff(second) > DISTANCE_MIN, "{first} {second}");
        assert!(first.max(second) < 1 << 31, "{first} {second}");
    }
    assert_eq!(next_cas(Server::start(&[]).connect()), 1);
}

#[test]
fn only_a_memory_file_keeps_the_cas_values_and_later_ones_are_higher() {
    for persistence in ["--memory-file=FILES.memory", "--snapshot=FILES.snapshot"] {
        let mut cluster = Cluster::replicated(2, &[RULE, "-m8", persistence]);
        let before = next_cas(cluster[0].connect());
        cluster[0].stop(Signal::TERM);
        cluster.resume_until_ready(0);
        let after = cas_of(cluster[0].connect(), "probe");
        assert_eq!(after == before, persistence.contains("memory"), "{after}");
        assert!((after + 1..1 << 31).contains(&next_cas(cluster[0].connect())));
    }
}

#[test]
fn the_memory_file_of_a_single_server_gets_random_cas_values_once_it_may_have_peers() {
    let directory = tempfile::tempdir().expect("a directory");
    let [memory, state] = ["memory", "state"].map(|name| directory.path().join(name));
    let run = |flags: &[&str]| {
        let mut server = Server::start(&[&["-m8", "-e", path_text(&memory)], flags].concat());
        server.connect().command("add probe 0 0 1\r\nv");
        let cas = cas_of(server.connect(), "probe");
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());
        cas
    };
    assert_eq!([run(&[]), run(&[])], [1, 1]);
    let in_cluster = ["--cluster-state", path_text(&state)];
    let renumbered = run(&in_cluster);
    assert!((1 << 29..1 << 31).contains(&renumbered), "{renumbered}");
    assert_eq!(run(&in_cluster), renumbered);
}
