//! A node that was removed from the list in etcd flushes its items before it rejoins, and no other node does.

use rustix::process::Signal;

use super::fleet::Fleet;
use super::fresh_address;
use crate::support::Etcd;
use crate::support::cli::larder_ok;
use crate::support::process::wait_until;
use crate::support::third_party::needs;

const KEY_COUNT: usize = 60;

/// Three hosts, of which the first `count` run with these flags.
fn start(count: usize, flags: &[&str]) -> Fleet {
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 3);
    (0..count).for_each(|index| fleet.start(index, flags));
    fleet.await_list(&[0, 1, 2][..count]);
    fleet
}

fn store(fleet: &Fleet, index: usize, prefix: &str) {
    let mut client = fleet.connect(index);
    for number in 0..KEY_COUNT {
        client.ask(format!("set {prefix}{number} 0 0 1\r\nx\r\n"), "STORED\r\n");
    }
}

fn hit_count(fleet: &Fleet, index: usize, prefix: &str) -> usize {
    let mut client = fleet.connect(index);
    let is_hit = |number: &usize| {
        client.send(format!("mg {prefix}{number}\r\n"));
        client.line() == "HD"
    };
    (0..KEY_COUNT).filter(is_hit).count()
}

fn stop(fleet: &mut Fleet, index: usize) {
    let server = fleet.hosts[index].server();
    server.signal(Signal::USR1);
    assert!(server.await_exit().success());
    fleet.hosts[index].kill();
}

/// Has the first node publish a list of these hosts.
fn publish(fleet: &Fleet, indices: &[usize]) {
    let request = fleet.replacement(fleet.list(0).0 + 1, indices);
    fleet.connect(0).ask(request, "STORED\r\n");
}

#[test]
fn a_node_that_was_removed_while_frozen_flushes_only_itself() {
    needs!("etcd");
    let mut fleet = start(3, &["-F", "--copies=s:=dalli"]);
    store(&fleet, 2, "old:");
    store(&fleet, 2, "s:old:");
    fleet.hosts[2].server().signal(Signal::STOP);
    let first = fleet.hosts[0].address().to_string();
    assert!(wait_until(
        || larder_ok(&first, &["cluster", "nodes"]).contains("unreachable")
    ));
    publish(&fleet, &[0, 1]);
    assert!(wait_until(|| fleet.list(1).1 == fleet.nodes(&[0, 1])));
    store(&fleet, 0, "new:");
    store(&fleet, 0, "s:new:");
    fleet.hosts[2].server().signal(Signal::CONT);
    assert!(wait_until(|| fleet.list(0).1 == fleet.nodes(&[0, 1, 2])));
    assert_eq!(hit_count(&fleet, 2, "old:"), 0);

    // A flush would reach the peers before these replicas do.
    store(&fleet, 2, "s:last:");
    assert!(wait_until(
        || (0..2).all(|peer| hit_count(&fleet, peer, "s:last:") > 0)
    ));
    assert_eq!(hit_count(&fleet, 0, "new:"), KEY_COUNT);
    assert_eq!(hit_count(&fleet, 0, "s:new:"), KEY_COUNT);
}

#[test]
fn a_removed_node_serves_nothing_from_its_file() {
    needs!("etcd");
    let mut fleet = start(1, &[]);
    let snapshot = format!("--snapshot={}", fleet.file(1, "snapshot").display());
    let memory = format!("--memory-file={}", fleet.file(1, "memory").display());
    let state = fleet.state_file(1);
    let leave = [&*snapshot, "--leave", "--leave-grace=0"];
    for flags in [&[&*snapshot, &state][..], &[&snapshot], &[&memory], &leave] {
        fleet.start_without_state(1, flags);
        fleet.await_list(&[0, 1]);
        store(&fleet, 1, "old:");
        stop(&mut fleet, 1);
        if flags != leave {
            publish(&fleet, &[0]);
        }
        fleet.start_without_state(1, flags);
        assert_eq!(hit_count(&fleet, 1, "old:"), 0, "{flags:?}");
        fleet.await_log(1, "flushing its stale items");
        fleet.await_list(&[0, 1]);

        // An ordinary restart keeps the new items, and does not bring back the old ones.
        if flags != leave {
            store(&fleet, 1, "new:");
            stop(&mut fleet, 1);
            fleet.start_without_state(1, flags);
            fleet.await_list(&[0, 1]);
            let counts = ["old:", "new:"].map(|prefix| hit_count(&fleet, 1, prefix));
            assert_eq!(counts, [0, KEY_COUNT], "{flags:?}");
        }
        stop(&mut fleet, 1);
    }
}

#[test]
fn a_removed_node_that_starts_without_etcd_flushes_before_it_rejoins() {
    needs!("etcd");
    let mut fleet = start(1, &[]);
    let snapshot = format!("--snapshot={}", fleet.file(1, "snapshot").display());
    let flags = [&*snapshot];
    fleet.start(1, &flags);
    fleet.await_list(&[0, 1]);
    store(&fleet, 1, "old:");
    stop(&mut fleet, 1);
    publish(&fleet, &[0]);
    fleet.etcd.kill();
    fleet.start(1, &flags);
    fleet.await_log(1, "serving the last list");
    fleet.etcd.resume();
    fleet.await_list(&[0, 1]);
    assert_eq!(hit_count(&fleet, 1, "old:"), 0);
}

#[test]
fn a_first_start_and_a_restored_or_emptied_etcd_keep_all_items() {
    needs!("etcd");
    let mut fleet = start(1, &[]);
    fleet.etcd.save();
    let snapshot = format!("--snapshot={}", fleet.file(1, "snapshot").display());
    fleet.start_without_state(1, &[&snapshot, "--standby"]);
    store(&fleet, 0, "k:");
    store(&fleet, 1, "k:");
    stop(&mut fleet, 1);
    fleet.start_without_state(1, &[&snapshot]);
    for lose_data in [Etcd::restore, Etcd::restart_empty] {
        let version = fleet.await_list(&[0, 1]);
        lose_data(&mut fleet.etcd);
        assert!(wait_until(
            || (0..2).all(|index| fleet.list(index).0 > version)
        ));
        fleet.await_list(&[0, 1]);
        assert_eq!(
            [0, 1].map(|index| hit_count(&fleet, index, "k:")),
            [KEY_COUNT; 2]
        );
    }
}

#[test]
fn a_removed_node_keeps_the_items_that_a_rebalance_gives_it() {
    needs!("etcd");
    let fleet = start(2, &[]);
    publish(&fleet, &[0]);
    fleet.await_list(&[0]);
    store(&fleet, 0, "k:");
    let first = fleet.hosts[0].address().to_string();
    larder_ok(
        &first,
        &[
            "cluster",
            "join",
            &fleet.nodes(&[1]),
            "--placement=ketama",
            "--refresh=1",
        ],
    );
    fleet.await_list(&[0, 1]);
    let [kept, migrated] = [0, 1].map(|index| hit_count(&fleet, index, "k:"));
    assert!(
        migrated > 0 && kept + migrated == KEY_COUNT,
        "{kept} {migrated}"
    );
}
