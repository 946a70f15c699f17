//! A node list or a rule changes during a failover.

use larder::cluster::NodeList;
use rustix::process::Signal;

use super::nodes::keys_in;
use super::{RULE, set, value};
use crate::support::cluster::link_states;
use crate::support::process::wait_until;
use crate::support::{Cluster, Server};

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

/// Removes the last of three nodes from the list of one node.
fn serve_short_list(cluster: &Cluster, index: usize) {
    let request = cluster.list_request(8, &[0, 1]);
    cluster[index].connect().ask(request, "STORED\r\n");
}

/// Shortens the list of the second node. Returns the keys that the first one keeps.
fn shorten_list(cluster: &Cluster, keys: &[String]) -> Vec<String> {
    serve_short_list(cluster, 1);
    assert!(wait_until(|| link_states(&cluster[1]).len() == 1));
    let list = NodeList::new(8, cluster.node_list().nodes()[..2].to_vec());
    let mut kept = keys_in(&list.expect("a list"), 0);
    kept.retain(|key| keys.contains(key));
    assert!(kept.len() > 3);
    kept
}

#[test]
fn a_node_that_restarts_with_another_rule_serves_no_value_from_before_its_failover() {
    let longer = "--copies=s:1=gomemcache";
    for rules in [&["--copies=s=gomemcache"][..], &[RULE, longer]] {
        let mut cluster = Cluster::replicated(2, &["--snapshot=FILES.snapshot", RULE]);
        let keys = cluster.fill("old");
        cluster.await_current();
        cluster[0].stop(Signal::TERM);
        let (changed, unchanged) = fail_over(&cluster[1], &keys);
        cluster[0].remove_flag(RULE);
        cluster[0].start_unready(rules);
        let log = || cluster.logs();
        assert_eq!(count_old(&cluster[0], changed), 0, "{}", log());
        assert_eq!(count_old(&cluster[0], unchanged), unchanged.len());
    }
}

#[test]
fn a_node_that_was_down_during_a_list_change_serves_no_value_from_before_its_failover() {
    let mut cluster = Cluster::replicated(3, &["-eFILES.memory", RULE]);
    let keys = cluster.fill("old");
    cluster.await_current();
    cluster[0].stop(Signal::TERM);
    let (changed, unchanged) = fail_over(&cluster[1], &keys);
    let changed = shorten_list(&cluster, changed);
    // The node starts with its saved list.
    cluster[0].start_unready(&[]);
    assert_eq!(count_old(&cluster[0], &changed), 0);
    assert_eq!(count_old(&cluster[0], unchanged), unchanged.len());
}

#[test]
fn a_node_that_was_frozen_during_a_list_change_drops_the_keys_of_its_failover() {
    let cluster = Cluster::replicated(3, &[RULE]);
    let keys = cluster.fill("old");
    cluster.await_current();
    cluster[0].pause();
    let (changed, unchanged) = fail_over(&cluster[1], &keys);
    let changed = shorten_list(&cluster, changed);
    cluster[0].signal(Signal::CONT);
    serve_short_list(&cluster, 0);
    assert!(wait_until(|| count_old(&cluster[0], &changed) == 0));
    assert_eq!(count_old(&cluster[0], unchanged), unchanged.len());
}

#[test]
fn a_flush_under_a_removed_rule_spares_the_keys_of_a_longer_one() {
    let longer = "--copies=s:1=gomemcache";
    for persistence in [&["--snapshot=FILES.snapshot"][..], &[]] {
        let mut cluster = Cluster::replicated(2, &[persistence, &[longer, RULE]].concat());
        let keys = cluster.fill("old");
        let (kept, flushed): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| key.starts_with("s:1"));
        cluster.await_current();
        cluster[0].stop(Signal::TERM);
        assert!(wait_until(|| link_states(&cluster[1])[0].0 == "apart"));
        // So many flushes stand for all keys of the rule.
        let mut client = cluster[1].connect();
        for number in 0..70 {
            client.ask(format!("flush_prefix s:x{number}:\r\n"), "OK\r\n");
        }
        cluster[0].remove_flag(RULE);
        cluster.resume_until_ready(0);
        assert!(wait_until(|| count_old(&cluster[0], &flushed) == 0));
        assert_eq!(count_old(&cluster[0], &kept), kept.len());
    }
}

#[test]
fn a_failover_node_that_restarts_from_its_snapshot_undoes_no_change() {
    let mut cluster = Cluster::replicated(2, &["--snapshot=FILES.snapshot", RULE]);
    let keys = cluster.fill("old");
    cluster.await_current();
    cluster[0].stop(Signal::TERM);
    let (changed, unchanged) = fail_over(&cluster[1], &keys);
    cluster[1].stop(Signal::TERM);
    cluster.resume_until_ready(1);
    cluster[0].start_unready(&[]);
    assert_eq!(count_old(&cluster[0], changed), 0);
    assert_eq!(count_old(&cluster[0], unchanged), unchanged.len());
}
