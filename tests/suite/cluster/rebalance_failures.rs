//! Rebalancing that is interrupted, or during which a node fails.

use larder::cluster::placement::Client as Rules;
use rustix::process::Signal;

use super::application::Application;
use super::rebalance::{
    LASTING, ListClient, REFRESH, RunningChange, await_items, check, cluster, count, fill, filled,
    name, node, owner, start_join, start_on,
};
use crate::cli_status::{column, status};
use crate::support::cli::{larder, larder_fails, larder_json, larder_ok};
use crate::support::host::STATE;
use crate::support::process::wait_until;
use crate::support::server::free_port;
use crate::support::{Cluster, Host, Server};

const KEY_COUNT: usize = 2000;

const UNCHANGED: &str = "stopped: the node list is unchanged";
const PUBLISHED: &str = "stopped: the new node list is published";

/// What doctor says about a closed share.
const CLOSED: &str = "an interrupted rebalance has kept the moving keys closed";

/// Runs a command on a cluster whose clients need no time to follow the list.
#[track_caller]
fn run(server: &Server, words: &[&str]) -> String {
    let quick = ["--placement=ketama", "--refresh=0.1"];
    larder_ok(&name(server), &[&["cluster"], words, &quick].concat())
}

fn doctor(server: &Server) -> String {
    let output = larder(&name(server), &["doctor"], b"");
    let text = String::from_utf8_lossy(&output.stdout);
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn rebalance_state(server: &Server) -> Option<String> {
    server.connect().find_stat("stats cluster", "rebalance")
}

#[track_caller]
fn await_interruption(server: &Server) {
    assert!(wait_until(
        || rebalance_state(server).as_deref() == Some("interrupted")
    ));
}

/// The keys that clients look for on this server, and the others.
fn split(keys: &[String], server: &Server, list: &[&Server]) -> (Vec<String>, Vec<String>) {
    let is_there = |key: &String| owner(Rules::Ketama, list, key).address() == server.address();
    keys.iter().cloned().partition(is_there)
}

/// A join of a third node that has published its list, and would wait 90 seconds for the clients.
struct PublishedJoin {
    change: RunningChange,
    /// They have the value `new`, which half of them have got through each list.
    moving: Vec<String>,
    staying: Vec<String>,
}

impl PublishedJoin {
    fn start(all: [&Server; 3]) -> Self {
        let keys = fill(Rules::Ketama, &all[..2], "key", 300);
        let (moving, staying) = split(&keys, all[2], &all);
        let mut change =
            RunningChange::start_job(all[0], &["join", &node(all[2]), "--placement=ketama"]);
        change.await_publication();
        // The turn ends on the old nodes, so the new one has yet to get it.
        let (first, second) = moving.split_at(moving.len() / 2);
        ListClient::new(&all).set_all(first, "new");
        ListClient::new(&all[..2]).set_all(second, "new");
        Self {
            change,
            moving,
            staying,
        }
    }
}

#[test]
fn clients_do_not_notice_a_signal_before_the_publication() {
    let servers = cluster(2);
    let signals = [Signal::INT, Signal::TERM, Signal::HUP, Signal::KILL];
    let new = signals.map(|_| Server::start_node(&["-m", "64"]));
    let running = Application::new(Rules::Pymemcache, servers[0].address(), KEY_COUNT).start();
    for (signal, new) in signals.into_iter().zip(&new) {
        let join = ["join", &node(new), "--placement=pymemcache", "--rate=100"];
        let change = RunningChange::start_job(&servers[0], &join);
        new.connect().await_stat("curr_items", |count| count >= 10);
        change.signal(signal);
        if signal == Signal::KILL {
            change.fail("");
        } else {
            change.fail(UNCHANGED);
            assert_eq!(
                [&servers[0], &servers[1], new].map(rebalance_state),
                [None, None, None]
            );
        }
    }
    let join = [
        "cluster",
        "join",
        &node(&new[3]),
        "--placement=pymemcache",
        "--refresh",
        REFRESH,
    ];
    let result = larder_json(&name(&servers[0]), &join);
    check(&mut running.stop(), &result);
}

#[test]
fn clean_abandons_a_join_that_was_killed_before_the_publication() {
    let [old, new] = [(); 2].map(|()| Server::start_node(&[]));
    let keys = fill(Rules::Ketama, &[&old], "key", 3000);
    let change = start_join(&old, &new, &[]);
    await_items(&new);
    change.signal(Signal::KILL);
    change.end();
    await_interruption(&old);
    let (nodes, _) = status(&name(&old), &[]);
    assert_eq!(column(&nodes, "restart"), ["no"], "{nodes}");
    let report = doctor(&old);
    assert!(
        report.contains("a rebalance was interrupted") && !report.contains(CLOSED),
        "{report}"
    );

    let result = run(&old, &["clean"]);
    assert_eq!([&old, &new].map(rebalance_state), [None, None], "{result}");
    assert_eq!(
        [&old, &new].map(|server| count(server, &keys)),
        [keys.len(), 0]
    );
}

#[track_caller]
fn hand_over_after_the_publication(signal: Signal) {
    let servers = cluster(2);
    let new = Server::start_node(&[]);
    let all = [&servers[0], &servers[1], &new];
    let PublishedJoin {
        change,
        moving,
        staying,
    } = PublishedJoin::start(all);
    change.signal(signal);
    change.fail(PUBLISHED);
    let mut client = ListClient::new(&all);
    client.expect(&moving, "new", "after the signal");
    client.set_all(&moving, "newer");
    ListClient::new(&all[..2]).expect_closed(&moving);

    let result = run(all[0], &["join", &node(&new)]);
    assert!(!result.contains("may have cost"), "{result}");
    client.expect(&moving, "newer", &result);
    client.expect(&staying, &filled(), &result);
    assert_eq!(
        all.map(|server| count(server, &moving)),
        [0, 0, moving.len()]
    );
    assert_eq!(all.map(rebalance_state), [None, None, None]);
}

#[test]
fn a_node_that_hangs_for_longer_than_the_timeout_of_the_command_loses_no_item() {
    let servers = cluster(1);
    let (old, new) = (&servers[0], Server::start_node(&[]));
    let keys: Vec<_> = (0..100).map(|number| format!("key:{number}")).collect();
    ListClient::new(&[old]).set_all(&keys, "kept");
    let options = ["--placement=ketama", "--refresh=2", "--timeout=1"];
    let mut change = RunningChange::start(old, &[&["join", &node(&new)], &options[..]].concat());
    change.await_publication();
    old.pause();
    std::thread::sleep(std::time::Duration::from_millis(1500));
    old.signal(Signal::CONT);
    let result = change.succeed();
    ListClient::new(&[old, &new]).expect(&keys, "kept", &result);
}

#[test]
fn sigint_after_the_publication_loses_no_item() {
    hand_over_after_the_publication(Signal::INT);
}

#[test]
fn sigterm_after_the_publication_loses_no_item() {
    hand_over_after_the_publication(Signal::TERM);
}

#[test]
fn sighup_after_the_publication_loses_no_item() {
    hand_over_after_the_publication(Signal::HUP);
}

#[test]
fn sigtstp_suspends_the_command_only_after_the_rebalance() {
    let [old, new] = [(); 2].map(|()| Server::start_node(&[]));
    let both = [&old, &new];
    let keys = fill(Rules::Ketama, &[&old], "key", 100);
    let join = [
        "join",
        &node(&new),
        "--placement=ketama",
        "--refresh",
        REFRESH,
    ];
    let mut change = RunningChange::start_job(&old, &join);
    change.await_publication();
    change.signal(Signal::TSTP);
    // Each of these needs the command to pass the turn.
    let mut client = ListClient::new(&both);
    client.set_all(&keys, "1");
    ListClient::new(&[&old]).set_all(&keys, "2");
    client.set_all(&keys, "3");

    assert!(wait_until(|| change.is_suspended()));
    assert_eq!(both.map(rebalance_state), [None, None]);
    client.expect(&keys, "3", "while suspended");
    change.signal(Signal::CONT);
    change.succeed();
}

#[track_caller]
fn kill_after_the_publication(cleans: bool) {
    let servers = cluster(2);
    let new = Server::start_node(&[]);
    let all = [&servers[0], &servers[1], &new];
    let PublishedJoin {
        change,
        moving,
        staying,
    } = PublishedJoin::start(all);
    change.signal(Signal::KILL);
    change.end();
    all.into_iter().for_each(await_interruption);
    let mut client = ListClient::new(&all);
    client.expect_closed(&moving);
    ListClient::new(&all[..2]).expect_closed(&moving);
    client.expect(&staying, &filled(), "after the kill");
    let report = doctor(&new);
    assert!(
        report.contains(CLOSED) && report.contains("`larder cluster clean`"),
        "{report}"
    );

    let result = match cleans {
        true => run(all[0], &["clean"]),
        false => run(all[0], &["join", &node(&new)]),
    };
    assert_eq!(all.map(rebalance_state), [None, None, None], "{result}");
    assert_eq!(all.map(|server| count(server, &moving)), [0; 3], "{result}");
    client.set_all(&moving, "newer");
    client.expect(&staying, &filled(), &result);
    assert!(!doctor(&new).contains("rebalance"));
}

#[test]
fn sigkill_after_the_publication_closes_the_moving_keys_until_the_command_is_repeated() {
    kill_after_the_publication(false);
}

#[test]
fn clean_opens_the_keys_that_sigkill_has_closed() {
    kill_after_the_publication(true);
}

#[test]
fn a_leave_that_is_killed_and_repeated_under_load_gives_no_stale_value() {
    let servers = cluster(3);
    let first = name(&servers[0]);
    let running = Application::new(Rules::Pymemcache, servers[0].address(), KEY_COUNT).start();
    let leave = [
        "leave",
        &name(&servers[2]),
        "--placement=pymemcache",
        "--refresh",
        REFRESH,
    ];
    let mut change = RunningChange::start(&servers[0], &leave);
    change.await_publication();
    change.signal(Signal::KILL);
    change.fail("");
    let result = larder_json(&first, &[&["cluster"], &leave[..]].concat());
    assert_eq!(result["nodes"], 2, "{result}");
    assert_eq!(result["moved"]["interrupted"], true, "{result}");
    let mut application = running.stop();
    let (live, after) = (application.counts, application.sweep());
    assert_eq!((live.old, after.old), (0, 0), "{live:?} {after:?}");
    application.rewrite();
    assert!(application.counts.errors == 0 && application.sweep().is_faultless());
}

#[test]
fn a_second_change_at_the_same_time_is_refused() {
    let servers = cluster(2);
    let new = [(); 2].map(|()| Server::start_node(&[]));
    let all = [&servers[0], &servers[1], &new[0]];
    let join = PublishedJoin::start(all);
    for words in [
        &["join", &node(&new[0])][..],
        &["join", &node(&new[1])],
        &["clean"],
    ] {
        let words = [&["cluster"], words, &["--placement=ketama"]].concat();
        larder_fails(
            &name(all[0]),
            &words,
            1,
            "another rebalance of this cluster is running",
        );
    }
    let mut client = ListClient::new(&all);
    client.set(&join.moving[0], "new");
    client.expect(&join.moving, "new", "after the refusals");
}

#[test]
fn a_join_is_repeated_after_an_old_node_has_restarted_during_the_copy() {
    let mut cluster = Cluster::new(3, &["-U0", STATE]);
    cluster[1] = Host::new(&LASTING);
    let mut cluster = cluster.start();
    cluster.join(&[1]);
    let keys = fill(Rules::Ketama, &[&cluster[0], &cluster[1]], "key", 3000);
    let change = start_join(&cluster[0], &cluster[2], &[]);
    await_items(&cluster[2]);
    cluster[1].stop(Signal::USR1);
    change.fail(UNCHANGED);
    cluster[1].start(&[]);

    let all = [0, 1, 2].map(|index| &*cluster[index]);
    let result = run(all[0], &["join", &node(all[2])]);
    // Only the keys that move from the restarted node may be lost.
    let (restarted, others) = split(&keys, all[1], &all[..2]);
    let (moving, staying) = split(&restarted, all[2], &all);
    let mut client = ListClient::new(&all);
    client.expect(&[others, staying].concat(), &filled(), &result);
    client.set_all(&moving, "new");
    assert_eq!(all.map(rebalance_state), [None, None, None]);
}

/// Restarts a node with its items. The shares of the other nodes go on.
#[track_caller]
fn restart_after_the_publication(index: usize) {
    let mut cluster = Cluster::new(3, &LASTING).start();
    cluster.join(&[1]);
    let PublishedJoin {
        mut change,
        moving,
        staying,
    } = PublishedJoin::start([0, 1, 2].map(|index| &*cluster[index]));
    let (lost, kept) = match index {
        2 => (moving, Vec::new()),
        _ => split(&moving, &cluster[index], &[&cluster[0], &cluster[1]]),
    };
    cluster[index].stop(Signal::USR1);
    change.await_message(&format!("lost contact with {}", node(&cluster[index])));
    cluster[index].start(&[]);

    let all = [0, 1, 2].map(|index| &*cluster[index]);
    let (mut early, mut late) = (ListClient::new(&all), ListClient::new(&all[..2]));
    // The command lets the target serve as soon as the source is closed for good.
    for key in &lost {
        let set = format!("set {key} 0 0 5\r\nnewer");
        assert!(wait_until(
            || early.connection(key).command(&set) == "STORED"
        ));
    }
    late.expect_closed(&lost);
    early.expect(&kept, "new", "after the restart");
    late.set_all(&kept, "newer");

    change.signal(Signal::TERM);
    change.fail(PUBLISHED);
    let result = run(all[0], &["join", &node(all[2])]);
    early.expect(&[lost, kept].concat(), "newer", &result);
    early.expect(&staying, &filled(), &result);
}

#[test]
fn an_old_node_that_restarts_after_the_publication_serves_no_stale_value() {
    restart_after_the_publication(1);
}

#[test]
fn a_new_node_that_restarts_after_the_publication_serves_no_stale_value() {
    restart_after_the_publication(2);
}

#[test]
fn a_new_node_that_dies_after_the_publication_can_be_removed_again() {
    let servers = cluster(2);
    let old = [&servers[0], &servers[1]];
    let new = start_on(free_port());
    let keys = fill(Rules::Ketama, &old, "key", 300);
    let (moving, staying) = split(&keys, &new, &[old[0], old[1], &new]);
    let join = [
        "join",
        &node(&new),
        "--placement=ketama",
        "--refresh",
        REFRESH,
    ];
    let mut change = RunningChange::start(old[0], &join);
    change.await_publication();
    let address = name(&new);
    drop(new);
    change.fail("or remove it with `larder cluster leave`");

    let result = run(old[0], &["leave", &address]);
    let mut client = ListClient::new(&old);
    client.expect(&staying, &filled(), &result);
    // The dead node may have acknowledged writes.
    assert_eq!(old.map(|server| count(server, &moving)), [0; 2], "{result}");
    client.set_all(&moving, "new");
}
