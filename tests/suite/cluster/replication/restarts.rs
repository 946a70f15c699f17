//! Planned restarts: empty, with a memory file or a snapshot, and with changed rules.

use rustix::process::Signal;

use super::keys::Keys;
use super::{RULE, set, value};
use crate::any_limit::{GIB, host_allows};
use crate::cluster::rebalance::name;
use crate::support::Cluster;
use crate::support::cli::larder_ok;
use crate::support::process::wait_until;

/// Restarts one node at a time, and waits only for `/readyz`.
#[track_caller]
pub(super) fn restart_in_turn(cluster: &mut Cluster) {
    for index in 0..cluster.hosts.len() {
        cluster[index].stop(Signal::TERM);
        cluster.resume_until_ready(index);
    }
}

fn thread_names(pid: u32) -> String {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("a process");
    let name = |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("comm")).ok();
    threads.flatten().filter_map(name).collect()
}

#[test]
fn a_rolling_restart_without_kept_memory_loses_no_session() {
    let mut cluster = Cluster::replicated(3, &[RULE]);
    let sessions = Keys::sessions(0..6000);
    sessions.write(&cluster, "1");
    restart_in_turn(&mut cluster);
    sessions.expect(&cluster, Some("1"));
}

#[test]
fn a_rolling_restart_of_nodes_with_several_arenas_loses_no_session() {
    if !host_allows(128 * GIB) {
        return;
    }
    let mut cluster = Cluster::replicated(2, &[RULE, "-m128g"]);
    let sessions = Keys::sessions(0..2000);
    sessions.write(&cluster, "1");
    restart_in_turn(&mut cluster);
    sessions.expect(&cluster, Some("1"));
}

#[test]
fn a_restart_from_an_old_snapshot_undoes_no_write_and_no_deletion() {
    let mut cluster = Cluster::replicated(
        2,
        &[RULE, "--snapshot=FILES.snapshot", "--snapshot-interval=1h"],
    );
    let [unchanged, changed, deleted, added, deleted_in_failover] =
        [0, 100, 200, 300, 400].map(|first| Keys::sessions(first..first + 100));
    for keys in [&unchanged, &changed, &deleted, &deleted_in_failover] {
        keys.write(&cluster, "1");
    }
    larder_ok(&name(&cluster[0]), &["snapshot"]);
    changed.write(&cluster, "2");
    deleted.delete(&cluster);
    added.write(&cluster, "2");
    cluster.await_current();
    cluster[0].stop(Signal::KILL);
    deleted_in_failover.delete(&cluster);
    cluster.resume_until_ready(0);
    assert!(cluster[0].log().contains("snapshot loaded"));
    unchanged.expect(&cluster, Some("1"));
    changed.expect(&cluster, Some("2"));
    deleted.expect(&cluster, None);
    added.expect(&cluster, Some("2"));
    deleted_in_failover.expect(&cluster, None);
}

#[test]
fn a_flush_during_a_warm_restart_is_not_undone() {
    let mut cluster = Cluster::replicated(2, &[RULE, "-eFILES.memory"]);
    let flushed = Keys::sessions(100..200);
    let kept = Keys::sessions(200..300);
    flushed.write(&cluster, "1");
    kept.write(&cluster, "1");
    cluster[0].stop(Signal::TERM);
    let mut client = cluster[1].connect();
    client.ask("flush_prefix s:1\r\n", "OK\r\n");
    cluster.resume_until_ready(0);
    flushed.expect(&cluster, None);
    kept.expect(&cluster, Some("1"));
}

#[test]
fn adding_a_rule_loses_no_session_of_another_rule() {
    let mut cluster = Cluster::replicated(2, &[RULE]);
    let sessions = Keys::sessions(0..500);
    sessions.write(&cluster, "1");
    cluster.add_flags(&["--copies=cart:=dalli"]);
    restart_in_turn(&mut cluster);
    sessions.expect(&cluster, Some("1"));
}

#[test]
fn removing_a_rule_leaves_no_replica_that_undoes_a_logout() {
    let mut cluster = Cluster::replicated(2, &["-eFILES.memory", RULE]);
    let logged_out = Keys::sessions(0..100);
    let active = Keys::sessions(100..200);
    logged_out.write(&cluster, "1");
    active.write(&cluster, "1");
    (0..2).for_each(|index| cluster[index].remove_flag(RULE));
    restart_in_turn(&mut cluster);
    active.expect(&cluster, Some("1"));
    logged_out.delete(&cluster);
    cluster[0].stop(Signal::KILL);
    logged_out.expect(&cluster, None);
}

#[test]
fn nodes_that_stop_together_do_not_wait_for_each_other() {
    let mut cluster = Cluster::replicated(3, &[RULE]);
    Keys::sessions(0..3000).write(&cluster, "1");
    for server in &cluster.hosts {
        server.signal(Signal::TERM);
    }
    for server in &mut cluster.hosts {
        assert!(server.await_exit().success());
        let log = server.log();
        assert!(!log.contains("before all peers are in sync"), "{log}");
    }
}

#[test]
fn a_warm_restart_keeps_its_items_and_takes_what_has_changed_meanwhile() {
    let mut cluster = Cluster::replicated(2, &[RULE, "-eFILES.memory"]);
    let keys = cluster.fill("1");
    cluster.await_current();
    cluster[0].stop(Signal::TERM);
    set(&mut cluster[1].connect(), &keys[0], "2");
    cluster[1]
        .connect()
        .ask(format!("delete {}\r\n", keys[1]), "DELETED\r\n");
    // A start that waits for the other node is interrupted.
    cluster[1].pause();
    cluster[0].start_unready(&[]);
    assert!(wait_until(
        || thread_names(cluster[0].pid()).contains("larder-link")
    ));
    cluster[0].stop(Signal::TERM);
    cluster[1].signal(Signal::CONT);
    // Both are down for a time.
    cluster[1].stop(Signal::TERM);
    cluster[0].start_unready(&[]);
    cluster[1].start_unready(&[]);
    cluster.await_current();
    for server in &cluster.hosts {
        let values: Vec<_> = keys[..3].iter().map(|key| value(server, key)).collect();
        assert_eq!(values, [Some("2".to_owned()), None, Some("1".to_owned())]);
        assert_eq!(server.connect().stat("curr_items"), 199);
        assert!(!server.log().contains("resynced items"), "{}", server.log());
    }
}

#[test]
fn a_recovery_executes_the_deletes_of_a_client_that_has_gone_and_discards_its_sets() {
    let mut cluster = Cluster::replicated(2, &[RULE]);
    let keys = cluster.keys_of(0);
    let [held, overwritten, deleted, ..] = &keys[..] else {
        panic!("too few keys");
    };
    let mut client = cluster[0].connect();
    for key in [held, overwritten, deleted] {
        client.ask(format!("ms {key} 3\r\nnew\r\n"), "HD\r\n");
    }
    cluster[0].stop(Signal::TERM);
    cluster[1].signal(Signal::STOP);
    cluster[0].start_unready(&[]);
    let sets = format!("ms {overwritten} 3\r\nold\r\n").repeat(1000);
    let mut impatient = cluster[0].connect();
    impatient.send(format!("get {held}\r\n{sets}delete {deleted}\r\n"));
    impatient.finish_sending();
    assert_eq!(impatient.rest(), b"");
    cluster[1].signal(Signal::CONT);
    cluster.await_current();
    let mut client = cluster[0].connect();
    client.ask(format!("mg {overwritten} v\r\n"), "VA 3\r\nnew\r\n");
    assert_eq!(client.command(&format!("mg {deleted}")), "EN");
}
