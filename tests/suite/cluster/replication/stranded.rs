//! A node list or a rule changes during a failover.

use larder::cluster::NodeList;
use rustix::process::Signal;

use super::nodes::{Cluster, link_states};
use super::{RULE, set, value};
use crate::support::Server;
use crate::support::process::wait_until;

/// Deletes the first third of the keys on their failover node, and overwrites the second. Returns both, and the rest.
fn fail_over<'k>(failover: &Server, keys: &'k [String]) -> (&'k [String], &'k [String]) {
    let (changed, unchanged) = keys.split_at(keys.len() * 2 / 3);
    let (deleted, overwritten) = changed.split_at(changed.len() / 2);
    let mut client = failover.connect();
    for key in deleted {
        client.ask(format!("delete {key}\r\n"), "DELETED\r\n");
    }
    for key in overwritten {
        set(&mut client, key, "new");
    }
    (changed, unchanged)
}

fn count_old(server: &Server, keys: &[String]) -> usize {
    let is_old = |key: &&String| value(server, key).as_deref() == Some("old");
    keys.iter().filter(is_old).count()
}

fn serve_list(server: &Server, list: &NodeList) {
    let list = String::from_utf8(list.encode().to_vec()).expect("text");
    let request = format!("config set cluster 0 {}\r\n{list}\r\n", list.len());
    server.connect().ask(request, "STORED\r\n");
}

/// Removes the last of three nodes from the list of the second. Returns the keys that the first one keeps.
fn shorten_list(cluster: &mut Cluster, keys: &[String]) -> Vec<String> {
    cluster.list = NodeList::new(8, cluster.list.nodes()[..2].to_vec()).expect("a list");
    serve_list(&cluster.servers[1], &cluster.list);
    assert!(wait_until(|| link_states(&cluster.servers[1]).len() == 1));
    let mut kept = cluster.keys_of(0);
    kept.retain(|key| keys.contains(key));
    assert!(kept.len() > 3);
    kept
}

#[test]
fn a_node_that_restarts_with_another_rule_serves_no_value_from_before_its_failover() {
    larder_test_support::long_running!();
    let longer = "--copies=s:1=gomemcache";
    for rules in [&["--copies=s=gomemcache"][..], &[RULE, longer]] {
        let mut cluster = Cluster::start(2, &["--snapshot=FILES.snapshot", RULE]);
        let keys = cluster.fill("old");
        cluster.await_current();
        cluster.stop(0, Signal::TERM);
        let (changed, unchanged) = fail_over(&cluster.servers[1], &keys);
        cluster.flags.truncate(1);
        cluster.flags.extend(rules.iter().map(ToString::to_string));
        cluster.resume(0);
        let log = || cluster.logs();
        assert_eq!(count_old(&cluster.servers[0], changed), 0, "{}", log());
        assert_eq!(count_old(&cluster.servers[0], unchanged), unchanged.len());
    }
}

#[test]
fn a_node_that_was_down_during_a_list_change_serves_no_value_from_before_its_failover() {
    larder_test_support::long_running!();
    let mut cluster = Cluster::start(3, &["-eFILES.memory", RULE]);
    let keys = cluster.fill("old");
    cluster.await_current();
    cluster.stop(0, Signal::TERM);
    let (changed, unchanged) = fail_over(&cluster.servers[1], &keys);
    let changed = shorten_list(&mut cluster, changed);
    // The node starts with its saved list.
    cluster.resume(0);
    assert_eq!(count_old(&cluster.servers[0], &changed), 0);
    assert_eq!(count_old(&cluster.servers[0], unchanged), unchanged.len());
}

#[test]
fn a_node_that_was_frozen_during_a_list_change_drops_the_keys_of_its_failover() {
    larder_test_support::long_running!();
    let mut cluster = Cluster::start(3, &[RULE]);
    let keys = cluster.fill("old");
    cluster.await_current();
    cluster.servers[0].pause();
    let (changed, unchanged) = fail_over(&cluster.servers[1], &keys);
    let changed = shorten_list(&mut cluster, changed);
    cluster.servers[0].signal(Signal::CONT);
    serve_list(&cluster.servers[0], &cluster.list);
    assert!(wait_until(|| count_old(&cluster.servers[0], &changed) == 0));
    assert_eq!(count_old(&cluster.servers[0], unchanged), unchanged.len());
}

#[test]
fn a_flush_under_a_removed_rule_spares_the_keys_of_a_longer_one() {
    larder_test_support::long_running!();
    let longer = "--copies=s:1=gomemcache";
    for persistence in [&["--snapshot=FILES.snapshot"][..], &[]] {
        let mut cluster = Cluster::start(2, &[persistence, &[longer, RULE]].concat());
        let keys = cluster.fill("old");
        let (kept, flushed): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| key.starts_with("s:1"));
        cluster.await_current();
        cluster.stop(0, Signal::TERM);
        assert!(wait_until(
            || link_states(&cluster.servers[1])[0].0 == "apart"
        ));
        // So many flushes stand for all keys of the rule.
        let mut client = cluster.servers[1].connect();
        for number in 0..70 {
            client.ask(format!("flush_prefix s:x{number}:\r\n"), "OK\r\n");
        }
        cluster.flags.pop();
        cluster.resume_until_ready(0);
        assert!(wait_until(|| count_old(&cluster.servers[0], &flushed) == 0));
        assert_eq!(count_old(&cluster.servers[0], &kept), kept.len());
    }
}

#[test]
fn a_failover_node_that_restarts_from_its_snapshot_undoes_no_change() {
    larder_test_support::long_running!();
    let mut cluster = Cluster::start(2, &["--snapshot=FILES.snapshot", RULE]);
    let keys = cluster.fill("old");
    cluster.await_current();
    cluster.stop(0, Signal::TERM);
    let (changed, unchanged) = fail_over(&cluster.servers[1], &keys);
    cluster.stop(1, Signal::TERM);
    cluster.resume_until_ready(1);
    cluster.resume(0);
    assert_eq!(count_old(&cluster.servers[0], changed), 0);
    assert_eq!(count_old(&cluster.servers[0], unchanged), unchanged.len());
}
