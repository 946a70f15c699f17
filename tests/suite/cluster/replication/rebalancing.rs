//! The commands of `larder` that move items, while a node is down or has just been replaced.

use larder::cluster::placement::{Client as HashingScheme, Placement};
use rustix::process::Signal;

use super::keys::Keys;
use crate::cluster::rebalance::{RunningChange, await_nodes, count, name, node};
use crate::support::cli::{larder, larder_fails, larder_ok};
use crate::support::cluster::link_states;
use crate::support::host::STATE;
use crate::support::process::wait_until;
use crate::support::{Cluster, Host, Server, fresh_address};

const DALLI_RULE: &str = "--copies=s:=dalli";

const KEPT: Keys = dalli_keys(0, 400);
const LOGGED_OUT: Keys = dalli_keys(400, 500);
const REWRITTEN: Keys = dalli_keys(500, 600);

const fn dalli_keys(start: usize, end: usize) -> Keys {
    Keys {
        prefix: "s:",
        scheme: HashingScheme::Dalli,
        numbers: start..end,
    }
}

fn start_filled(count: usize, flags: &[&str]) -> Cluster {
    let cluster = Cluster::replicated(count, &[&[DALLI_RULE], flags].concat());
    dalli_keys(0, 600).write(&cluster, "1");
    cluster.await_current();
    cluster
}

/// Kills a node, and lets clients delete and rewrite sessions without it.
fn fail(cluster: &mut Cluster, index: usize) {
    cluster[index].stop(Signal::KILL);
    LOGGED_OUT.delete(cluster);
    REWRITTEN.write(cluster, "2");
}

#[track_caller]
fn expect_sessions(cluster: &Cluster) {
    KEPT.expect(cluster, Some("1"));
    LOGGED_OUT.expect(cluster, None);
    REWRITTEN.expect(cluster, Some("2"));
}

fn rebalance<'w>(words: &[&'w str]) -> Vec<&'w str> {
    [&["cluster"], words, &["--placement=dalli", "--refresh=0.1"]].concat()
}

/// Makes the test's client follow a rebalance.
fn adopt_new_list(cluster: &mut Cluster, removed: usize, added: Option<Host>) {
    cluster.hosts.remove(removed);
    cluster.hosts.extend(added);
    cluster.hosts.sort_by_key(|host| host.port);
}

/// The number of sessions in the archive of a dump.
fn archived_count(archive: &[u8]) -> usize {
    String::from_utf8_lossy(archive).matches("ms s:").count()
}

#[test]
fn leave_keeps_the_sessions_of_a_failed_node() {
    let mut cluster = start_filled(3, &["-m8", "-eFILES.memory"]);
    fail(&mut cluster, 2);
    let failed = name(&cluster[2]);
    larder_ok(&name(&cluster[0]), &rebalance(&["leave", &failed]));
    adopt_new_list(&mut cluster, 2, None);
    expect_sessions(&cluster);

    // A restart drops replicas, so only ordinary items survive this.
    (0..2).for_each(|index| cluster[index].stop(Signal::TERM));
    (0..2).for_each(|index| cluster[index].start_unready(&[]));
    cluster.await_current();
    expect_sessions(&cluster);
}

#[test]
fn the_last_node_keeps_the_sessions_of_a_failed_one() {
    let mut cluster = start_filled(2, &[]);
    fail(&mut cluster, 1);
    let failed = name(&cluster[1]);
    larder_ok(&name(&cluster[0]), &rebalance(&["leave", &failed]));
    adopt_new_list(&mut cluster, 1, None);
    expect_sessions(&cluster);
    let replica_count = || {
        cluster[0]
            .connect()
            .find_stat("stats cluster", "copies_replicas")
    };
    assert!(wait_until(|| replica_count().as_deref() == Some("0")));
    expect_sessions(&cluster);
}

#[test]
fn replace_migrates_the_sessions_of_a_failed_node() {
    let mut cluster = start_filled(3, &[]);
    fail(&mut cluster, 2);
    let first = name(&cluster[0]);
    let failed = name(&cluster[2]);
    let new = cluster.start_unlisted();
    let entry = node(&new);
    // The command waits for this field to change.
    let paused = new.connect().find_stat("stats cluster", "copies_paused");
    assert_eq!(paused.as_deref(), Some("0"));
    larder_fails(
        &first,
        &rebalance(&["join", &entry]),
        1,
        &format!("{} does not answer", node(&cluster[2])),
    );
    larder_ok(&first, &rebalance(&["replace", &failed, &entry]));
    adopt_new_list(&mut cluster, 2, Some(new));
    expect_sessions(&cluster);
}

/// Three nodes whose keys have the value 1. The last one is stopped, and has saved its items.
fn start_with_stopped_node() -> Cluster {
    let mut cluster = Cluster::replicated(3, &["--copies=s:=gomemcache", "-m8", "-eFILES.memory"]);
    cluster.fill("1");
    cluster.await_current();
    cluster[2].stop(Signal::TERM);
    cluster
}

/// Writes the keys of the last node where clients with the old list fail over to.
fn write_on_failover_nodes(cluster: &Cluster, value: &str) {
    let placement = Placement::new(HashingScheme::Gomemcache, cluster.node_list().nodes(), &[]);
    for key in cluster.keys_of(2) {
        let failover = placement.next(key.as_bytes(), 2).expect("a node");
        let request = format!("ms {key} {}\r\n{value}\r\n", value.len());
        cluster[failover].connect().ask(request, "HD\r\n");
    }
}

/// Returns when the new list is published. The command then keeps forwarding writes.
fn begin_removing_stopped_node(cluster: &Cluster) -> RunningChange {
    let failed = name(&cluster[2]);
    let leave = ["leave", &failed, "--placement=gomemcache", "--refresh=600"];
    let change = RunningChange::start(&cluster[0], &leave);
    await_nodes(&cluster[0], 2);
    change
}

#[test]
fn a_failed_node_that_returns_while_it_is_removed_is_closed_and_sets_no_counter_back() {
    let mut cluster = start_with_stopped_node();
    write_on_failover_nodes(&cluster, "1000");
    let change = begin_removing_stopped_node(&cluster);
    let keys = cluster.keys_of(2);
    // What a client with the old list finds.
    let is_closed = |server: &Server| {
        let reply = server.connect().command(&format!("incr {} 1", keys[0]));
        reply.starts_with("SERVER_ERROR the key is moving") && count(server, &keys) == 0
    };
    cluster[2].start_unready(&[]);
    let was_closed = wait_until(|| is_closed(&cluster[2]));

    let placement = Placement::new(
        HashingScheme::Gomemcache,
        &cluster.node_list().nodes()[..2],
        &[],
    );
    let mut clients = [0, 1].map(|index| cluster[index].connect());
    let increment = |key: &String| {
        let owner = placement.owner(key.as_bytes()).expect("a node");
        clients[owner].command(&format!("incr {key} 1"))
    };
    let counters: Vec<_> = keys.iter().map(increment).collect();
    change.signal(Signal::KILL);
    change.end();
    assert!(was_closed, "{}", cluster.logs());
    assert_eq!(counters, vec!["1001"; keys.len()]);

    // It stays closed across another restart, without the command.
    cluster[2].restart(&[]);
    assert!(is_closed(&cluster[2]), "{}", cluster.logs());
}

#[test]
fn join_asks_for_the_hashing_scheme_before_it_pauses_replication() {
    let cluster = Cluster::replicated(2, &[DALLI_RULE]);
    // Too few keys to show the scheme.
    dalli_keys(0, 10).write(&cluster, "1");
    cluster.await_current();
    let first = name(&cluster[0]);
    let new = cluster.start_unlisted();
    let entry = node(&new);
    let join = ["cluster", "join", &entry, "--refresh=0.1"];
    larder_fails(&first, &join, 1, "name the clients with --placement");
    let mut client = cluster[0].connect();
    let paused = client.find_stat("stats cluster", "copies_paused");
    assert_eq!(paused.as_deref(), Some("0"));
    larder_ok(&first, &rebalance(&["join", &entry]));
}

#[test]
fn join_of_a_replacement_host_loses_no_session_and_undoes_no_logout() {
    let mut cluster = start_filled(3, &[]);
    cluster.replace_host(2);
    let first = name(&cluster[0]);
    let clean = ["cluster", "clean", "--placement=dalli"];
    larder_fails(&first, &clean, 1, "serves another node list");
    let dump = larder(&first, &["--cluster", "--placement=dalli", "dump"], b"");
    let errors = String::from_utf8_lossy(&dump.stderr);
    assert!(errors.contains("has not recovered its items"), "{errors}");

    // Clients reach the new host before it has its list.
    cluster[2].is_up = true;
    use_before_join(&cluster);
    larder_ok(&first, &rebalance(&["join", &node(&cluster[2])]));
    cluster.await_current();
    expect_sessions(&cluster);
}

#[test]
fn join_of_a_replacement_host_with_another_address_keeps_what_clients_did_there() {
    let mut cluster = start_filled(3, &[]);
    cluster[2].stop(Signal::KILL);
    let mut new = Host::new(&["--advertise=ENTRY", STATE, "-t1", DALLI_RULE]);
    (new.ip, new.port) = (fresh_address(), cluster[2].port);
    new.start_unready(&[]);
    let entry = new.entry();
    cluster[2] = new;
    use_before_join(&cluster);
    larder_ok(&name(&cluster[0]), &rebalance(&["join", &entry]));
    cluster.await_current();
    expect_sessions(&cluster);
}

/// Deletes and rewrites sessions, of which an empty node has none.
fn use_before_join(cluster: &Cluster) {
    for (server, keys) in cluster.hosts.iter().zip(LOGGED_OUT.by_node(cluster)) {
        let mut client = server.connect();
        for key in keys {
            client.command(&format!("delete {key}"));
        }
    }
    REWRITTEN.write(cluster, "2");
}

#[test]
fn keys_and_dump_show_each_session_once_with_and_without_a_failed_node() {
    let mut cluster = start_filled(3, &[]);
    let first = name(&cluster[0]);
    // On a busy machine, a node can take a peer for unreachable, and then lists its replicas.
    let key_count = || {
        larder_ok(&first, &["--cluster", "keys", "--prefix=s:"])
            .lines()
            .count()
    };
    assert!(wait_until(|| key_count() == 600), "{}", key_count());

    fail(&mut cluster, 2);
    // A node lists the replicas once it has noticed the failure.
    for server in &cluster.hosts[..2] {
        assert!(wait_until(|| link_states(server)
            .iter()
            .any(|(state, _)| state == "apart")));
    }
    let dump = larder(&first, &["--cluster", "--placement=dalli", "dump"], b"");
    assert_eq!(dump.status.code(), Some(3));
    assert_eq!(archived_count(&dump.stdout), 500);
}

#[test]
fn a_dump_does_not_report_the_writes_of_a_failover_as_left_out() {
    let mut cluster = start_filled(3, &[]);
    fail(&mut cluster, 2);
    cluster.resume_until_ready(2);
    cluster.await_current();
    let words = ["--cluster", "--placement=dalli", "dump"];
    let dump = larder(&name(&cluster[0]), &words, b"");
    assert_eq!(archived_count(&dump.stdout), 500);
    let errors = String::from_utf8_lossy(&dump.stderr);
    assert!(!errors.contains("left out"), "{errors}");
}

#[test]
fn a_load_into_one_node_brings_back_no_session_of_another() {
    let cluster = start_filled(3, &[]);
    let first = name(&cluster[0]);
    // The archive of a node also has other keys if it was made during a failover, or by release 0.5.0.
    let archive = larder(&first, &["--cluster", "--placement=dalli", "dump"], b"").stdout;
    assert_eq!(archived_count(&archive), 600);
    let all = dalli_keys(0, 600);
    all.delete(&cluster);
    cluster.await_current();

    let load = larder(&first, &["load", "--add"], &archive);
    let errors = String::from_utf8_lossy(&load.stderr);
    assert!(
        load.status.success() && errors.contains("were skipped"),
        "{errors}"
    );
    cluster.await_current();
    assert_eq!(
        all.read(&cluster, "1").expected,
        all.by_node(&cluster)[0].len()
    );
}

#[test]
fn owner_prints_no_failover_node_for_clients_without_failover() {
    let owner = |client: &str, without: &[&str]| {
        let words = [
            "cluster",
            "owner",
            "k",
            "--nodes=a||1,b||1,c||1",
            "--client",
            client,
        ];
        larder_ok("", &[&words, without].concat())
            .trim_end()
            .to_owned()
    };
    for client in ["gomemcache", "libmemcached", "jump-hash", "memcached-proxy"] {
        let primary = owner(client, &[]);
        assert_eq!(owner(client, &["--without", &primary]), "none");
        let other = if primary == "a:1" { "b" } else { "a" };
        assert_eq!(owner(client, &["--without", other]), primary);
    }
    let primary = owner("dalli", &[]);
    let failover = owner("dalli", &["--without", &primary]);
    assert!(
        failover.ends_with(":1") && failover != primary,
        "{failover}"
    );
}
