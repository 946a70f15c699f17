//! A node that was removed from the list in etcd flushes its items before it rejoins, and no other node does.

use std::net::Ipv4Addr;

use rustix::process::Signal;

use super::etcd::on_etcd;
use crate::support::cli::larder_ok;
use crate::support::host::STATE;
use crate::support::process::{test_timeout, wait_until};
use crate::support::proxy::Proxy;
use crate::support::server::free_port;
use crate::support::third_party::needs;
use crate::support::{Cluster, Etcd, fresh_address};

const KEY_COUNT: usize = 60;

const SNAPSHOT: &str = "--snapshot=FILES.snapshot";
const MEMORY_FILE: &str = "--memory-file=FILES.memory";

/// Three hosts, of which the first `count` run with these flags.
fn start(count: usize, flags: &[&str]) -> Cluster {
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 3);
    (0..count).for_each(|index| cluster[index].start_unready(flags));
    cluster.await_list(&[0, 1, 2][..count]);
    cluster
}

fn store(cluster: &Cluster, index: usize, prefix: &str) {
    let mut client = cluster[index].connect();
    for number in 0..KEY_COUNT {
        client.ask(format!("set {prefix}{number} 0 0 1\r\nx\r\n"), "STORED\r\n");
    }
}

fn hit_count(cluster: &Cluster, index: usize, prefix: &str) -> usize {
    let mut client = cluster[index].connect();
    let is_hit = |number: &usize| {
        client.send(format!("mg {prefix}{number}\r\n"));
        client.line() == "HD"
    };
    (0..KEY_COUNT).filter(is_hit).count()
}

/// Has the first node publish a list of these hosts.
fn publish(cluster: &Cluster, indices: &[usize]) {
    let request = cluster.list_request(cluster[0].list().0 + 1, indices);
    cluster[0].connect().ask(request, "STORED\r\n");
}

#[test]
fn a_node_that_was_removed_while_frozen_flushes_only_itself() {
    needs!("etcd");
    let cluster = start(3, &["-F", "--copies=s:=dalli"]);
    store(&cluster, 2, "old:");
    store(&cluster, 2, "s:old:");
    cluster[2].signal(Signal::STOP);
    let first = cluster[0].address().to_string();
    assert!(wait_until(
        || larder_ok(&first, &["cluster", "nodes"]).contains("unreachable")
    ));
    publish(&cluster, &[0, 1]);
    assert!(wait_until(|| cluster[1].list().1 == cluster.nodes(&[0, 1])));
    store(&cluster, 0, "new:");
    store(&cluster, 0, "s:new:");
    cluster[2].signal(Signal::CONT);
    assert!(wait_until(
        || cluster[0].list().1 == cluster.nodes(&[0, 1, 2])
    ));
    assert_eq!(hit_count(&cluster, 2, "old:"), 0);

    // A flush would reach the peers before these replicas do.
    store(&cluster, 2, "s:last:");
    assert!(wait_until(
        || (0..2).all(|peer| hit_count(&cluster, peer, "s:last:") > 0)
    ));
    assert_eq!(hit_count(&cluster, 0, "new:"), KEY_COUNT);
    assert_eq!(hit_count(&cluster, 0, "s:new:"), KEY_COUNT);
}

#[test]
fn a_node_rejoins_if_its_lease_expires_between_a_renewal_and_a_read() {
    needs!("etcd");
    let etcd = Etcd::start(Ipv4Addr::LOCALHOST, 1);
    let port = free_port();
    let (_proxy, held_reads) = Proxy::holding(port, etcd.client_port(), "/v3/kv/range");
    let direct = etcd.flags();
    let mut cluster = on_etcd(etcd, 2);
    cluster[0].start_unready(&[]);
    cluster[1].remove_flag(&direct[0]);
    cluster[1].start_unready(&[&format!("--cluster-etcd=http://127.0.0.1:{port}")]);
    cluster.await_list(&[0, 1]);
    store(&cluster, 1, "old:");

    let read = held_reads.recv_timeout(test_timeout()).expect("a read");
    cluster.etcd().revoke_leases();
    publish(&cluster, &[0]);
    drop(read);
    cluster[1].await_log("rejoining");
    cluster.await_list(&[0, 1]);
    assert_eq!(hit_count(&cluster, 1, "old:"), 0);
}

#[test]
fn a_removed_node_serves_nothing_from_its_file() {
    needs!("etcd");
    let mut cluster = start(1, &[]);
    cluster[1].remove_flag(STATE);
    let leave = [SNAPSHOT, "--leave", "--leave-grace=0"];
    for flags in [&[SNAPSHOT, STATE][..], &[SNAPSHOT], &[MEMORY_FILE], &leave] {
        cluster[1].start_unready(flags);
        cluster.await_list(&[0, 1]);
        store(&cluster, 1, "old:");
        cluster[1].stop(Signal::USR1);
        if flags != leave {
            publish(&cluster, &[0]);
        }
        cluster[1].start_unready(flags);
        assert_eq!(hit_count(&cluster, 1, "old:"), 0, "{flags:?}");
        cluster[1].await_log("flushing its stale items");
        cluster.await_list(&[0, 1]);

        // An ordinary restart keeps the new items, and does not bring back the old ones.
        if flags != leave {
            store(&cluster, 1, "new:");
            cluster[1].stop(Signal::USR1);
            cluster[1].start_unready(flags);
            cluster.await_list(&[0, 1]);
            let counts = ["old:", "new:"].map(|prefix| hit_count(&cluster, 1, prefix));
            assert_eq!(counts, [0, KEY_COUNT], "{flags:?}");
        }
        cluster[1].stop(Signal::USR1);
    }
}

#[test]
fn a_removed_node_that_starts_without_etcd_flushes_before_it_rejoins() {
    needs!("etcd");
    let mut cluster = start(1, &[]);
    cluster[1].start_unready(&[SNAPSHOT]);
    cluster.await_list(&[0, 1]);
    store(&cluster, 1, "old:");
    cluster[1].stop(Signal::USR1);
    publish(&cluster, &[0]);
    cluster.etcd().kill();
    cluster[1].start_unready(&[SNAPSHOT]);
    cluster[1].await_log("serving the last list");
    cluster.etcd().resume();
    cluster.await_list(&[0, 1]);
    assert_eq!(hit_count(&cluster, 1, "old:"), 0);
}

#[test]
fn a_first_start_and_a_restored_or_emptied_etcd_keep_all_items() {
    needs!("etcd");
    let mut cluster = start(1, &[]);
    cluster.etcd().save();
    cluster[1].remove_flag(STATE);
    cluster[1].start_unready(&[SNAPSHOT, "--standby"]);
    store(&cluster, 0, "k:");
    store(&cluster, 1, "k:");
    cluster[1].stop(Signal::USR1);
    cluster[1].start_unready(&[SNAPSHOT]);
    for lose_data in [Etcd::restore, Etcd::restart_empty] {
        let version = cluster.await_list(&[0, 1]);
        lose_data(cluster.etcd());
        assert!(wait_until(
            || (0..2).all(|index| cluster[index].list().0 > version)
        ));
        cluster.await_list(&[0, 1]);
        assert_eq!(
            [0, 1].map(|index| hit_count(&cluster, index, "k:")),
            [KEY_COUNT; 2]
        );
    }
}

#[test]
fn a_removed_node_keeps_the_items_that_a_rebalance_gives_it() {
    needs!("etcd");
    let cluster = start(2, &[]);
    publish(&cluster, &[0]);
    cluster.await_list(&[0]);
    store(&cluster, 0, "k:");
    let first = cluster[0].address().to_string();
    larder_ok(
        &first,
        &[
            "cluster",
            "join",
            &cluster.nodes(&[1]),
            "--placement=ketama",
            "--refresh=1",
        ],
    );
    cluster.await_list(&[0, 1]);
    let [kept, migrated] = [0, 1].map(|index| hit_count(&cluster, index, "k:"));
    assert!(
        migrated > 0 && kept + migrated == KEY_COUNT,
        "{kept} {migrated}"
    );
}
