//! What `larder status` says about restarts, and how merged reports treat replicas.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use rustix::process::Signal;

use super::nodes::{Cluster, readiness};
use super::{RULE, set, value};
use crate::cli_status::{cell, column, status};
use crate::cluster::rebalance::name;
use crate::support::Server;
use crate::support::cli::{command, larder, larder_json, larder_ok};
use crate::support::process::wait_until;

#[test]
fn restarts_that_follow_only_status_wait_lose_nothing() {
    larder_test_support::long_running!();
    let mut cluster = Cluster::start(3, &[RULE]);
    cluster.fill("1");
    cluster.await_current();
    for index in 0..3 {
        cluster.stop(index, Signal::KILL);
        // The command is given the node that is down, and later one that is up.
        let mut waiting = command()
            .args(["status", "--wait", "-s", &name(&cluster.servers[0])])
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("larder");
        let mut reasons = BufReader::new(waiting.stderr.take().expect("a pipe")).lines();
        let reason = reasons.next().expect("a reason").expect("text");
        cluster.resume(index);
        assert!(reason.ends_with("does not answer"), "{reason}");
        assert!(waiting.wait().expect("an exit code").success());
    }
    for (index, server) in cluster.servers.iter().enumerate() {
        assert!(wait_until(|| readiness(server) == "ready"));
        for key in cluster.keys_of(index) {
            assert_eq!(value(server, &key).as_deref(), Some("1"), "{key}");
        }
    }
}

#[test]
fn no_node_may_restart_while_one_lacks_the_rule() {
    let mut cluster = Cluster::start(3, &[RULE]);
    let first = name(&cluster.servers[0]);
    let nodes = larder_json(&first, &["status", "--wait"]);
    assert_eq!(column(&nodes, "restart"), ["yes"; 3]);
    assert_eq!(column(&nodes, "replication"), ["current"; 3]);
    cluster.stop(2, Signal::KILL);
    cluster.flags.clear();
    cluster.resume(2);
    let mut nodes = serde_json::Value::Null;
    assert!(wait_until(|| {
        nodes = status(&name(&cluster.servers[2]), &[]).0;
        column(&nodes, "replication")[0] == "other-settings"
    }));
    assert_eq!(column(&nodes, "restart"), ["no"; 3]);
    assert_eq!(nodes["nodes"][2]["differs"][0], "replication_rules");
    let doctor = larder(&first, &["--cluster", "doctor"], b"").stdout;
    assert!(String::from_utf8_lossy(&doctor).contains("rules differ: none on "));
}

#[test]
fn a_node_whose_replicas_a_smaller_peer_has_evicted_is_not_called_safe() {
    let mut cluster = Cluster::start(2, &[RULE, "-m64", "-ono_compress"]);
    cluster.stop(1, Signal::KILL);
    cluster.flags[1] = "-m4".to_owned();
    cluster.resume(1);
    cluster.await_current();
    let mut client = cluster.servers[0].connect();
    for key in cluster.keys_of(0) {
        set(&mut client, &key, &"v".repeat(100_000));
    }
    let first = name(&cluster.servers[0]);
    let is_reported = || column(&status(&first, &[]).0, "restart") == ["unknown", "yes"];
    assert!(wait_until(is_reported), "{}", status(&first, &[]).0);
}

#[test]
fn a_node_with_rules_but_no_node_list_may_not_restart() {
    let server = Server::start_node(&[RULE]);
    let (nodes, _) = status(&name(&server), &[]);
    assert_eq!(column(&nodes, "restart"), ["no"]);
}

#[test]
fn a_replica_has_no_row_among_the_big_keys_and_is_declared_among_the_prefixes() {
    let cluster = Cluster::start(2, &[RULE]);
    let first = name(&cluster.servers[0]);
    let key = &cluster.keys_of(0)[0];
    larder_ok(&first, &["set", key, "1"]);
    cluster.await_current();
    let big = larder_ok(&first, &["--cluster", "bigkeys"]);
    assert_eq!(cell(&big, key, 5), "+1");
    let prefixes = larder_ok(&first, &["--cluster", "size", "--by-prefix"]);
    assert!(prefixes.starts_with("Includes 1 replica,"), "{prefixes}");
}
