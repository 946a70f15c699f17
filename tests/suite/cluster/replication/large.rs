//! Replication at production sizes. `make soak` runs these tests, and `LARDER_SCALE` sets their sizes.

use std::time::{Duration, Instant};

use larder::cluster::placement::Client as HashingScheme;
use rustix::process::Signal;

use super::RULE;
use super::keys::Keys;
use super::restarts::restart_in_turn;
use crate::support::Cluster;
use crate::support::cluster::link_states;
use crate::support::proxy::Network;
use crate::support::random::SeededRandom;
use crate::support::scale::scaled;

/// With this client, every node has replicas on each of its peers.
const DALLI_RULE: &str = "--copies=session:=dalli";

const fn dalli_keys(prefix: &'static str, first: usize, count: usize) -> Keys {
    Keys {
        prefix,
        scheme: HashingScheme::Dalli,
        numbers: first..first + count,
    }
}

/// Starts three nodes with many sessions, and checks that `disrupt` loses none of them.
fn expect_no_loss(disrupt: fn(&mut Cluster)) {
    let count = scaled(100_000, 300_000, 1_500_000);
    let memory = format!("-m{}", 64 + count / 5000);
    let mut cluster = Cluster::replicated(3, &[DALLI_RULE, &memory]);
    let sessions = dalli_keys("session:", 0, count);
    let value = "v".repeat(100);
    sessions.write(&cluster, &value);
    cluster.await_current();
    let begun = Instant::now();
    disrupt(&mut cluster);
    println!("{count} sessions, three nodes: {:.1?}", begun.elapsed());
    sessions.expect(&cluster, Some(&value));
}

#[test]
#[ignore = "make soak"]
fn a_rolling_restart_loses_no_session() {
    expect_no_loss(restart_in_turn);
}

#[test]
#[ignore = "make soak"]
fn replacing_each_host_loses_no_session() {
    expect_no_loss(|cluster| {
        for index in 0..3 {
            cluster.replace_host(index);
            cluster.admit(index);
        }
    });
}

#[test]
#[ignore = "make soak"]
fn active_sessions_of_a_full_cache_survive_a_crash() {
    const VALUE_SIZE: usize = 500;
    const ROUNDS_PER_FILL: usize = 20;
    const MEMORY_MB: usize = 64;
    let flags = [DALLI_RULE, &format!("-m{MEMORY_MB}")];
    let mut cluster = Cluster::replicated(3, &flags);
    let value = "v".repeat(VALUE_SIZE);
    let sessions = dalli_keys("session:", 0, 100 * MEMORY_MB);
    sessions.write(&cluster, &value);
    let pages_per_round = 3 * (MEMORY_MB << 20) / VALUE_SIZE / ROUNDS_PER_FILL;
    // Pages compress to about half their size, so they still fill the cache several times.
    let mut random = SeededRandom::from_seed(1);
    for round in 0..10 * ROUNDS_PER_FILL {
        let pages = dalli_keys("page:", round * pages_per_round, pages_per_round);
        pages.write_with(&cluster, || random.text(VALUE_SIZE / 2).repeat(2));
        sessions.read(&cluster, &value);
    }
    assert!(cluster[1].connect().stat("evictions") > 0);
    let before = sessions.read(&cluster, &value);
    let on_node = sessions.by_node(&cluster)[0].len();
    cluster[0].stop(Signal::KILL);
    let after = sessions.read(&cluster, &value);
    println!("{on_node} sessions on the node; before its crash {before:?}, afterwards {after:?}");
    assert_eq!(after.other, 0);
    assert!(after.misses * 100 <= on_node);
}

/// Overwrites `keys` on the first node for `duration`, at no more than `rate` writes a second. Calls `check` ten times
/// a second, and returns the rate that was reached.
fn write_at(
    cluster: &Cluster,
    keys: &[String],
    rate: f64,
    duration: Duration,
    check: &mut dyn FnMut(),
) -> f64 {
    let value = "v".repeat(100);
    let set = |key: &String| format!("set {key} 0 0 100 noreply\r\n{value}\r\n");
    let batch = |keys: &[String]| (keys.len(), keys.iter().map(set).collect::<String>());
    let batches: Vec<_> = keys.chunks(500).map(batch).collect();
    let mut client = cluster[0].connect();
    let begun = Instant::now();
    let mut next_check = begun;
    let mut written = 0;
    for (count, requests) in batches.iter().cycle() {
        if begun.elapsed() >= duration {
            break;
        }
        client.send(requests);
        client.sync();
        written += count;
        if Instant::now() >= next_check {
            check();
            next_check = Instant::now() + Duration::from_millis(100);
        }
        let due = Duration::from_secs_f64(written as f64 / rate);
        std::thread::sleep(due.saturating_sub(begun.elapsed()));
    }
    written as f64 / begun.elapsed().as_secs_f64()
}

/// Prints the lag instead of checking it, because it depends on the machine.
#[test]
#[ignore = "make soak"]
fn heavy_writes_cause_lag_but_no_loss_of_replicas() {
    let steady_rate = 100_000.0;
    let duration = Duration::from_secs(scaled(3, 3, 10));
    let network = Network {
        round_trip: Duration::from_millis(1),
        bytes_per_second: u32::MAX,
    };
    let mut cluster = Cluster::replicated_over(network, 2, &[RULE, "-m512"]);
    let idle = Keys::sessions(0..2000);
    let busy = Keys::sessions(2000..800_000);
    let busy_keys = busy.by_node(&cluster).swap_remove(0);
    idle.write(&cluster, "1");
    cluster.await_current();
    // From here on, reads go to the replicas on the second node.
    cluster[0].is_up = false;
    for rate in [steady_rate, f64::INFINITY] {
        let mut waiting_max = 0;
        let reached = write_at(&cluster, &busy_keys, rate, duration, &mut || {
            idle.expect(&cluster, Some("1"));
            waiting_max = waiting_max.max(link_states(&cluster[0])[0].1);
        });
        let ended = Instant::now();
        cluster.await_current();
        println!(
            "{reached:.0} writes a second: at most {waiting_max} changes waited, current {:.0?} after the last",
            ended.elapsed()
        );
    }
    idle.expect(&cluster, Some("1"));
    let [primary, replica] = [0, 1].map(|it| cluster[it].connect().stat("curr_items"));
    assert_eq!(primary, replica);
}
