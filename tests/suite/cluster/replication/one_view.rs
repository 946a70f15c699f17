//! What `larder status` says about restarts, and how merged reports treat replicas.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use rustix::process::Signal;

use super::nodes::readiness;
use super::{RULE, set, value};
use crate::cli_status::{cell, column, status};
use crate::cluster::rebalance::name;
use crate::support::cli::{command, larder, larder_fails, larder_json, larder_ok};
use crate::support::process::wait_until;
use crate::support::{Cluster, Server};

#[test]
fn restarts_that_follow_only_status_wait_lose_nothing() {
    let mut cluster = Cluster::replicated(3, &[RULE]);
    cluster.fill("1");
    cluster.await_current();
    for index in 0..3 {
        cluster[index].stop(Signal::KILL);
        // The command is given the node that is down, and later one that is up.
        let mut waiting = command()
            .args(["status", "--wait", "-s", &name(&cluster[0])])
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("larder");
        let mut reasons = BufReader::new(waiting.stderr.take().expect("a pipe")).lines();
        let reason = reasons.next().expect("a reason").expect("text");
        cluster[index].start_unready(&[]);
        assert!(reason.ends_with("does not answer"), "{reason}");
        assert!(waiting.wait().expect("an exit code").success());
    }
    for (index, server) in cluster.hosts.iter().enumerate() {
        assert!(wait_until(|| readiness(server) == "ready"));
        for key in cluster.keys_of(index) {
            assert_eq!(value(server, &key).as_deref(), Some("1"), "{key}");
        }
    }
}

#[test]
fn no_node_may_restart_while_one_lacks_the_rule() {
    let mut cluster = Cluster::replicated(3, &[RULE]);
    let first = name(&cluster[0]);
    let nodes = larder_json(&first, &["status", "--wait"]);
    assert_eq!(column(&nodes, "restart"), ["yes"; 3]);
    assert_eq!(column(&nodes, "replication"), ["current"; 3]);
    cluster[2].stop(Signal::KILL);
    cluster[2].remove_flag(RULE);
    cluster[2].start_unready(&[]);
    let mut nodes = serde_json::Value::Null;
    assert!(wait_until(|| {
        nodes = status(&name(&cluster[2]), &[]).0;
        column(&nodes, "replication")[0] == "other-settings"
    }));
    assert_eq!(column(&nodes, "restart"), ["no"; 3]);
    assert_eq!(nodes["nodes"][2]["differs"][0], "replication_rules");
    let doctor = larder(&first, &["--cluster", "doctor"], b"").stdout;
    assert!(String::from_utf8_lossy(&doctor).contains("rules differ: none on "));
}

/// Two nodes of 16 MiB, of which the second has these options too.
fn with_peer(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::replicated(2, &[RULE, "-m16", "-ono_compress"]);
    cluster[1].stop(Signal::KILL);
    cluster[1].start_unready(flags);
    cluster.await_current();
    cluster
}

/// Writes more than its memory to a node, without replication.
fn flood(server: &Server) {
    let (mut client, value) = (server.connect(), "v".repeat(50_000));
    for number in 0..800 {
        client.command(&format!("set page:{number} 0 0 50000\r\n{value}"));
    }
}

fn store_sessions(cluster: &Cluster) {
    let mut client = cluster[0].connect();
    for key in cluster.keys_of(0) {
        set(&mut client, &key, &"v".repeat(50_000));
    }
    cluster.await_current();
}

/// Only the first node is at risk, and `--wait` does not wait for that to change.
#[track_caller]
fn assert_first_node_stays(cluster: &Cluster, answer: &str, reason: &str) {
    let first = name(&cluster[0]);
    larder_fails(&first, &["status", "--wait"], 1, reason);
    assert_eq!(column(&status(&first, &[]).0, "restart"), [answer, "yes"]);
}

#[test]
fn a_node_may_not_restart_if_a_smaller_peer_has_evicted_its_replicas() {
    let cluster = with_peer(&["-m4"]);
    store_sessions(&cluster);
    assert_first_node_stays(&cluster, "no", "have no replica");
}

#[test]
fn a_node_may_restart_again_once_its_evicted_replicas_have_been_replaced() {
    let cluster = with_peer(&[]);
    store_sessions(&cluster);
    flood(&cluster[1]);
    assert_first_node_stays(&cluster, "no", "have no replica");
    store_sessions(&cluster);
    let nodes = larder_json(&name(&cluster[0]), &["status", "--wait"]);
    assert_eq!(column(&nodes, "restart"), ["yes"; 2]);
}

#[test]
fn a_node_may_not_restart_if_a_peer_has_refused_its_replicas() {
    let cluster = with_peer(&["-M"]);
    flood(&cluster[1]);
    store_sessions(&cluster);
    assert_first_node_stays(&cluster, "no", "have no replica");
}

#[test]
fn a_node_may_not_restart_if_a_peer_has_a_lower_item_size_limit() {
    assert_first_node_stays(&with_peer(&["-I512k"]), "unknown", "has a lower -I");
}

#[test]
fn a_node_may_not_restart_if_its_replicas_may_be_on_flash() {
    let cluster = with_peer(&["-oext_page_size=2,ext_item_age=1,ext_path=FOLDER/flash:32m"]);
    store_sessions(&cluster);
    (cluster[1].connect()).await_stat("extstore_objects_used", |count| count > 0);
    assert_first_node_stays(&cluster, "unknown", "has items on flash");
}

#[test]
fn wait_lists_as_many_keys_as_it_needs() {
    let cluster = with_peer(&[]);
    flood(&cluster[1]);
    let requests: String = (0..100_000)
        .map(|number| format!("ms page:{number} 1 q\r\nv\r\n"))
        .collect();
    cluster[0].connect().ask(requests + "mn\r\n", "MN\r\n");
    let words = ["status", "--wait", "--timeout=1"];
    let nodes = larder_json(&name(&cluster[0]), &words);
    assert_eq!(column(&nodes, "restart"), ["yes"; 2]);
}

#[test]
fn a_node_with_rules_but_no_node_list_may_not_restart() {
    let server = Server::start_node(&[RULE]);
    let (nodes, _) = status(&name(&server), &[]);
    assert_eq!(column(&nodes, "restart"), ["no"]);
}

#[test]
fn a_replica_has_no_row_among_the_big_keys_and_is_declared_among_the_prefixes() {
    let cluster = Cluster::replicated(2, &[RULE]);
    let first = name(&cluster[0]);
    let key = &cluster.keys_of(0)[0];
    larder_ok(&first, &["set", key, "1"]);
    cluster.await_current();
    let big = larder_ok(&first, &["--cluster", "bigkeys"]);
    assert_eq!(cell(&big, key, 5), "+1");
    let prefixes = larder_ok(&first, &["--cluster", "size", "--by-prefix"]);
    assert!(prefixes.starts_with("Includes 1 replica,"), "{prefixes}");
}
