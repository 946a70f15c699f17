//! What `larder doctor`, the admin page and the metrics say about replication.

use rustix::process::Signal;

use super::{RULE, set, value};
use crate::admin::{admin_address, get, scrape};
use crate::cluster::rebalance::{count, name};
use crate::support::cli::{larder, larder_ok};
use crate::support::process::{thread_count, wait_until};
use crate::support::{Cluster, Server};

/// Waits until doctor, the page and a metric show a problem.
#[track_caller]
fn await_report(server: &Server, finding: &str, metric: &str, above: f64) {
    let doctor =
        || String::from_utf8_lossy(&larder(&name(server), &["doctor"], b"").stdout).into_owned();
    let words = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        wait_until(|| words(doctor()).contains(finding)),
        "{}",
        doctor()
    );
    let admin = admin_address(server);
    assert!(get(admin, "/").body.contains(finding));
    assert!(scrape(admin).value(metric) > above);
}

/// Writes all keys until the first node's diagnosis has these words. A node does not judge the first writes after its
/// links have started.
#[track_caller]
fn fill_until_reported(cluster: &Cluster, value: &str, words: &str) -> Vec<String> {
    let mut keys = Vec::new();
    let mut text = String::new();
    let is_reported = wait_until(|| {
        keys = cluster.fill(value);
        let output = larder(&name(&cluster[0]), &["doctor"], b"");
        text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.contains(words)
    });
    assert!(is_reported, "{text}");
    keys
}

#[test]
fn a_lost_node_and_one_without_copies_are_reported() {
    let mut cluster = Cluster::replicated(2, &[RULE]);
    let keys = cluster.fill("1");
    cluster.await_current();
    let table = larder_ok(&name(&cluster[0]), &["cluster", "nodes"]);
    assert!(
        table.contains("COPIES") && table.contains("current"),
        "{table}"
    );
    cluster[1].stop(Signal::KILL);
    set(&mut cluster[0].connect(), &keys[0], "2");
    let clean = ["cluster", "clean", "--placement", "gomemcache"];
    larder_ok(&name(&cluster[0]), &clean);
    // It keeps the replicas of the node that is down.
    let all = [keys, cluster.keys_of(1)].concat();
    assert_eq!(count(&cluster[0], &all), 200);
    let metric = "larder_copies_behind_seconds";
    await_report(&cluster[0], ", with 1 changes pending", metric, 5.0);
    cluster[1].remove_flag(RULE);
    cluster[1].start_unready(&[]);
    await_report(&cluster[0], "have differed from this node", metric, 5.0);
    let [with, without] = [0, 1].map(|index| thread_count(cluster[index].pid()));
    assert_eq!(with - without, 2);
    assert_eq!(cluster[1].connect().stat("curr_items"), 0);
}

#[test]
fn a_wrong_client_name_is_reported_and_deletes_nothing() {
    let cluster = Cluster::replicated(3, &["--copies=s:=libmemcached"]);
    let (first, finding) = (
        &cluster[0],
        "do not use the hashing scheme that --copies s:=libmemcached names",
    );
    let keys = fill_until_reported(&cluster, "1", finding);
    await_report(first, finding, "larder_copies_misplaced_rules", 0.0);
    assert!(
        larder_ok(&name(first), &["cluster", "nodes"])
            .contains("Clients write keys of --copies s:=libmemcached to other nodes")
    );
    cluster.await_current();
    for key in keys {
        assert_eq!(value(first, &key).as_deref(), Some("1"));
    }
}

#[test]
fn warm_restarts_with_the_corrected_rule_keep_the_items_and_end_the_warning() {
    for (rule, fix) in [
        (
            "--copies=s:=libmemcached",
            "set it in --copies on all nodes",
        ),
        ("--copies=t:=gomemcache", "Correct --copies on all nodes"),
    ] {
        let mut cluster = Cluster::replicated(2, &[rule, "-m16", "-eFILES.memory"]);
        let cost = "--copies needs a restart, which keeps the items with keep-memory, but otherwise empties the cache";
        fill_until_reported(&cluster, "1", &format!("{fix}; {cost}"));
        for index in 0..2 {
            cluster[index].remove_flag(rule);
            cluster[index].restart(&[RULE]);
        }
        cluster.await_current();
        for (index, server) in cluster.hosts.iter().enumerate() {
            for key in cluster.keys_of(index) {
                assert_eq!(value(server, &key).as_deref(), Some("1"), "{rule} {key}");
            }
        }
        fill_until_reported(&cluster, "2", "replication is healthy");
    }
}
