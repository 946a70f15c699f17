//! Rebalancing that is interrupted, or during which a node fails.

use larder::cluster::placement::Client as Rules;
use rustix::process::Signal;

use super::application::Application;
use super::rebalance::{
    REFRESH, RunningChange, await_items, await_nodes, check, cluster, count, fill, name, node,
    start_join, start_on,
};
use crate::support::Server;
use crate::support::cli::{larder, larder_fails, larder_json, larder_ok};
use crate::support::server::free_port;

const KEY_COUNT: usize = 4000;

#[track_caller]
fn repeat_after_a_copy_is_interrupted_by(signal: Signal) {
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let application = Application::new(Rules::Pymemcache, servers[0].address(), KEY_COUNT);
    let running = application.start();
    let join = ["join", &node(&new), "--placement", "pymemcache"];
    let change = RunningChange::start(&servers[0], &[&join[..], &["--rate", "400"]].concat());
    await_items(&new);
    change.signal(signal);
    assert!(!change.end().status.success());
    // Clients write what has been copied.
    let words = [&["cluster"], &join[..], &["--refresh", REFRESH]].concat();
    let result = larder_json(&name(&servers[0]), &words);
    check(&mut running.stop(), &result);
}

#[test]
fn a_change_that_was_stopped_can_be_repeated() {
    larder_test_support::long_running!();
    // Like Ctrl-C, but not ignored where the tests run in the background.
    repeat_after_a_copy_is_interrupted_by(Signal::TERM);
}

#[test]
fn a_change_that_was_killed_can_be_repeated() {
    larder_test_support::long_running!();
    repeat_after_a_copy_is_interrupted_by(Signal::KILL);
}

/// Interrupts a change after the new list is published, and runs it again while clients still have the old list.
#[track_caller]
fn finish_after_the_publication(leaves: bool) {
    let servers = cluster(3);
    let new = Server::start_node(&["-m", "64"]);
    let (first, new_node, last) = (&servers[0], node(&new), name(&servers[2]));
    let application = Application::new(Rules::Pymemcache, first.address(), KEY_COUNT);
    let running = application.start();
    let (words, count) = match leaves {
        true => (["leave", &last], 2),
        false => (["join", &new_node], 4),
    };
    let words = [
        &words[..],
        &["--placement", "pymemcache", "--refresh", REFRESH],
    ]
    .concat();
    let change = RunningChange::start(first, &words);
    await_nodes(first, count);
    change.signal(Signal::KILL);
    assert!(!change.end().status.success());
    let result = larder_json(&name(first), &[&["cluster"], &words[..]].concat());
    assert_eq!(result["nodes"], count, "{result}");
    let mut application = running.stop();
    check(&mut application, &result);
    let after = application.sweep();
    assert_eq!(after.old, 0, "{result}\n{after:?}");
    // It is finished once.
    let repeated = larder_ok(
        &name(first),
        &["cluster", "clean", "--dry-run", "--placement", "pymemcache"],
    );
    assert!(repeated.starts_with("0 of"), "{repeated}");
}

#[test]
fn a_published_join_is_finished_by_the_same_command() {
    larder_test_support::long_running!();
    finish_after_the_publication(false);
}

#[test]
fn a_published_leave_is_finished_by_the_same_command() {
    larder_test_support::long_running!();
    finish_after_the_publication(true);
}

#[test]
fn a_second_change_at_the_same_time_is_refused() {
    larder_test_support::long_running!();
    let servers = cluster(1);
    let new = [(); 2].map(|()| Server::start_node(&["-m", "64"]));
    let keys = fill(Rules::Ketama, &[&servers[0]], "key", 3000);
    // This takes about 20 seconds, so that it still runs when a busy machine has started the second command.
    let first = ["join", &node(&new[0]), "--placement", "ketama"];
    let slowly = ["--rate", "75", "--refresh", "0.1"];
    let change = RunningChange::start(&servers[0], &[first, slowly].concat());
    await_items(&new[0]);
    let join = ["cluster", "join", &node(&new[1]), "--placement", "ketama"];
    larder_fails(
        &name(&servers[0]),
        &join,
        1,
        "another rebalance of this cluster is running",
    );
    change.succeed();
    assert_eq!(count(&new[1], &keys), 0);
    larder_ok(
        &name(&servers[0]),
        &[&join[..], &["--refresh", "0.1"]].concat(),
    );
}

/// Kills a server after a change has begun to copy, or has published the list. Then the same command works.
#[track_caller]
fn repeat_without(lost: usize, is_published: bool) {
    let mut servers = cluster(2);
    servers.push(start_on(free_port()));
    let keys = fill(Rules::Ketama, &[&servers[0], &servers[1]], "key", 3000);
    let first = name(&servers[0]);
    let join = ["join", &node(&servers[2]), "--placement", "ketama"];
    let (change, state) = if is_published {
        // In this time, the server could return.
        let join = [&join[..], &["--refresh", "5"]].concat();
        let change = RunningChange::start(&servers[0], &join);
        await_nodes(&servers[0], 3);
        (change, "the new node list is published")
    } else {
        let change = start_join(&servers[0], &servers[2], &[]);
        await_items(&servers[2]);
        (change, "the node list is unchanged")
    };
    drop(servers.remove(lost));
    let output = change.end();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{errors}");
    assert!(errors.contains(state), "{errors}");
    let words = [&["cluster"], &join[..], &["--refresh", "0.1"]].concat();
    let output = larder(&first, &[&words[..], &["--json"]].concat(), b"");
    // A node that died before the list was published has not got it.
    assert_eq!(output.status.code(), Some(i32::from(!is_published)));
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(result["nodes"], 3, "{result}");
    let left = servers.iter().map(|server| count(server, &keys));
    // A third is lost with its server, and the rest is there once.
    assert!((1000..2500).contains(&left.sum::<usize>()), "{result}");
}

#[test]
fn a_join_is_repeated_after_an_old_node_has_died_during_the_copy() {
    larder_test_support::long_running!();
    repeat_without(1, false);
}

#[test]
fn a_join_is_finished_after_an_old_node_has_died() {
    larder_test_support::long_running!();
    repeat_without(1, true);
}

#[test]
fn a_join_is_finished_after_the_new_node_has_died() {
    larder_test_support::long_running!();
    repeat_without(2, true);
}
