//! Rebalancing keeps concurrent writes and never brings back stale values, even with two node lists in use, little
//! traffic, two operators, skewed clocks, or the wrong hashing scheme.

use std::collections::BTreeSet;

use larder::cluster::placement::Client as Rules;
use rustix::process::Signal;

use super::application::Application;
use super::rebalance::{
    LASTING, ListClient, RunningChange, await_items, cluster, connect, count, fill, filled,
    keys_on, name, node, owner,
};
use super::sampling::sampled_fails;
use crate::support::cli::{larder_fails, larder_ok};
use crate::support::host::STATE;
use crate::support::packet::{Packet, Reply, opcode};
use crate::support::process::wait_until;
use crate::support::{Cluster, Host, Server};

/// For clusters without requests, whose clients need no time to follow the list.
const QUICK: [&str; 4] = ["--placement", "ketama", "--refresh", "0.1"];

/// Adds a node to a cluster without requests.
#[track_caller]
fn join(server: &Server, new: &Server) -> String {
    let new = node(new);
    let words = [&["cluster", "join", &new], &QUICK[..]].concat();
    larder_ok(&name(server), &words)
}

#[test]
fn sessions_locks_and_counters_are_the_same_for_clients_with_the_old_and_the_new_list() {
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let all = [&servers[0], &servers[1], &new];
    let mut clients = [ListClient::new(&all[..2]), ListClient::new(&all)];
    let keys = keys_on(&new, &all, "key", 20);
    clients[0].set_all(&keys, "0");
    let mut change = RunningChange::start(all[0], &["join", &node(&new), "--placement=ketama"]);
    change.await_publication();

    // Each write depends on the one just before, which went through the other list.
    for key in &keys {
        let exchanges = [
            (format!("incr {key} 1"), "1"),
            (format!("incr {key} 1"), "2"),
            (format!("set {key} 0 0 1\r\n0"), "STORED"),
            (format!("incr {key} 5"), "5"),
            (format!("delete {key}"), "DELETED"),
            (format!("add {key} 0 60 1\r\na"), "STORED"),
            (format!("add {key} 0 60 1\r\nb"), "NOT_STORED"),
            (format!("append {key} 0 0 1\r\nc"), "STORED"),
            (format!("append {key} 0 0 1\r\nd"), "STORED"),
        ];
        for (request, reply) in exchanges {
            assert_eq!(
                clients[0].connection(key).command(&request),
                reply,
                "{request}"
            );
            clients.reverse();
        }
        assert!(wait_until(|| clients[0].get(key).as_deref() == Some("acd")));
    }
}

#[test]
fn a_node_that_finds_itself_removed_at_startup_drops_its_items() {
    let mut host = Host::new(&LASTING);
    host.add_flags(&["--cluster-file=FILES.nodes"]);
    let other = Server::start_node(&[]);
    host.write("nodes", format!("{}\n{}\n", host.entry(), node(&other)));
    host.start(&[]);
    let keys = fill(Rules::Ketama, &[&host], "key", 100);
    host.stop(Signal::USR1);
    host.start(&[]);
    assert_eq!(count(&host, &keys), keys.len(), "{}", host.log());

    host.stop(Signal::USR1);
    host.write("nodes", node(&other));
    host.start(&[]);
    assert_eq!(count(&host, &keys), 0, "{}", host.log());
}

#[test]
fn a_node_that_has_missed_its_removal_joins_again_without_its_items() {
    let mut cluster = Cluster::new(2, &["-U0", STATE]);
    cluster[1] = Host::new(&LASTING);
    let mut cluster = cluster.start();
    cluster.join(&[1]);
    let keys = fill(Rules::Ketama, &cluster.servers(), "key", 100);
    let (first, last) = (name(&cluster[0]), name(&cluster[1]));
    cluster[1].stop(Signal::USR1);
    larder_ok(&first, &[&["cluster", "leave", &last], &QUICK[..]].concat());
    ListClient::new(&[&cluster[0]]).set_all(&keys, "new");

    cluster[1].start(&[]);
    cluster.join(&[1]);
    assert_eq!(count(&cluster[1], &keys), 0);
}

#[test]
fn without_requests_no_value_is_old_after_changes_with_named_clients() {
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let old = [&servers[0], &servers[1]];
    let all = [old[0], old[1], &new];
    let keys = fill(Rules::Ketama, &old, "key", 300);
    let last = name(&new);
    let leave = [&["cluster", "leave", &last], &QUICK[..]].concat();
    for value in ["first", "second"] {
        let joined = join(old[0], &new);
        let mut client = ListClient::new(&all);
        keys.iter().for_each(|key| client.set(key, value));
        let left = larder_ok(&name(old[0]), &leave);
        ListClient::new(&old).expect(&keys, value, &(joined + &left));
    }
}

#[test]
fn a_suspended_change_ends_if_another_operator_has_changed_the_nodes() {
    let servers = cluster(1);
    let new = [(); 2].map(|()| Server::start_node(&["-m", "64"]));
    let first = &servers[0];
    let keys = fill(Rules::Ketama, &[first], "key", 1000);
    let words = [
        "join",
        &node(&new[0]),
        "--placement",
        "ketama",
        "--rate",
        "50",
    ];
    let suspended = RunningChange::start(first, &words);
    await_items(&new[0]);
    suspended.signal(Signal::STOP);
    // It waits until the nodes have given up on the first command.
    join(first, &new[1]);
    let mut client = ListClient::new(&[first, &new[1]]);
    for key in &keys {
        client.set(key, "new");
    }
    suspended.signal(Signal::CONT);
    suspended.fail("it has given up waiting for this command");
    client.expect(&keys, "new", "after the first command has ended");

    let result = join(first, &new[0]);
    ListClient::new(&[first, &new[0], &new[1]]).expect(&keys, "new", &result);
}

#[test]
fn moved_items_keep_their_time_to_live_if_the_clocks_differ() {
    const DAY_S: u64 = 24 * 60 * 60;
    let servers = cluster(1);
    let new = Server::start_node(&["-m", "64"]);
    let both = [&servers[0], &new];
    // Both are ahead of the operator's computer.
    let (mut old_client, mut new_client) = (servers[0].connect(), new.connect());
    old_client.ask("debugtime +5000\r\n", "OK\r\n");
    new_client.ask("debugtime +90000\r\n", "OK\r\n");
    let times_s = [1000, 29 * DAY_S, 40 * DAY_S];
    let keys = keys_on(&new, &both, "key", times_s.len());
    for (key, ttl_s) in keys.iter().zip(times_s) {
        // Servers take a longer time for a date.
        let is_date = ttl_s > 30 * DAY_S;
        let begin_s = if is_date { old_client.stat("time") } else { 0 };
        let request = format!("set {key} 0 {} 1\r\nv\r\n", begin_s + ttl_s);
        old_client.ask(request, "STORED\r\n");
    }
    let result = join(&servers[0], &new);
    for (key, ttl_s) in keys.iter().zip(times_s) {
        let head = new_client.command(&format!("mg {key} t"));
        let left_s = head.strip_prefix("HD t").map(str::parse);
        let left_s: u64 = left_s.and_then(Result::ok).unwrap_or_default();
        assert!((ttl_s - 500..=ttl_s).contains(&left_s), "{head} {result}");
    }
}

#[test]
fn a_wrong_placement_is_refused_while_clients_are_active() {
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let application = Application::new(Rules::Pymemcache, servers[0].address(), 2000);
    let running = application.start();
    let join = ["cluster", "join", &node(&new), "--placement", "ketama"];
    for more in [&[][..], &["--dry-run"]] {
        let words = [&join[..], more].concat();
        let refused = "the requests show: pymemcache";
        sampled_fails(&name(&servers[0]), &words, &[refused]);
    }
    let after = running.stop().sweep();
    assert_eq!((after.misses, after.old), (0, 0));
}

#[test]
fn without_requests_a_placement_is_refused_if_most_items_are_elsewhere() {
    let servers = [(); 3].map(|()| Server::start_node(&["-m", "64"]));
    connect(&servers);
    let all = servers.each_ref();
    let keys = fill(Rules::Ketama, &all, "key", 1000);
    let new = Server::start_node(&["-m", "64"]);
    let first = name(&servers[0]);
    let join = [
        "cluster",
        "join",
        &node(&new),
        "--refresh",
        "0.1",
        "--placement",
    ];
    let refused = "--placement pymemcache would delete items in use; the stored keys show";
    for more in [&["pymemcache"][..], &["pymemcache", "--dry-run"]] {
        larder_fails(&first, &[&join[..], more].concat(), 1, refused);
    }
    ListClient::new(&all).expect(&keys, &filled(), refused);

    // Left by an earlier change.
    let mut client = servers[0].connect();
    for key in keys_on(&servers[1], &all, "left", 100) {
        client.ask(format!("set {key} 0 0 1\r\nv\r\n"), "STORED\r\n");
    }
    let plan = larder_ok(&first, &[&join[..], &["ketama", "--dry-run"]].concat());
    assert!(plan.contains("100 items would be deleted first"), "{plan}");
    let result = larder_ok(&first, &[&join[..], &["ketama"]].concat());
    let all = [&servers[0], &servers[1], &servers[2], &new];
    ListClient::new(&all).expect(&keys, &filled(), &result);
}

#[test]
fn a_cas_value_of_one_node_does_not_match_on_the_other() {
    let [old, new] = [(); 2].map(|()| Server::start_node(&[]));
    let keys = fill(Rules::Ketama, &[&old], "key", 100);
    let cas_values = |server: &Server| {
        let mut client = server.connect();
        let cas = |key| {
            let head = client.command(&format!("mg {key} c"));
            head.strip_prefix("HD c")
                .and_then(|it| it.parse().ok())
                .expect(&head)
        };
        keys.iter().map(cas).collect::<Vec<u64>>()
    };
    // Both nodes have had the same number of writes.
    let before = cas_values(&old);
    larder_ok(
        &name(&old),
        &[
            &["cluster", "replace", &name(&old), &node(&new)],
            &QUICK[..],
        ]
        .concat(),
    );
    let after = cas_values(&new);
    assert!(BTreeSet::from_iter(&before).is_disjoint(&BTreeSet::from_iter(&after)));
    assert!(
        after.iter().all(|cas| *cas < 1 << 31),
        "too large for some clients"
    );
    for (values, reply) in [(before, "EXISTS\r\n"), (after, "STORED\r\n")] {
        let request = |(key, cas)| (format!("cas {key} 0 0 1 {cas}\r\nw\r\n"), reply.to_owned());
        new.connect().ask_all(keys.iter().zip(values).map(request));
    }
}

#[test]
fn orphaned_keys_do_not_return_with_the_next_change() {
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let old = [&servers[0], &servers[1]];
    let keys = fill(Rules::Ketama, &old, "key", 300);
    let (first, node, last) = (name(old[0]), node(&new), name(&new));
    larder_ok(&first, &["cluster", "join", &node, "--no-move"]);
    let mut client = ListClient::new(&[old[0], old[1], &new]);
    keys.iter().for_each(|key| client.set(key, "new"));
    let leave = [&["cluster", "leave", &last], &QUICK[..]].concat();
    let left = larder_ok(&first, &leave);
    ListClient::new(&old).expect(&keys, "new", &left);
}

#[test]
fn items_with_long_binary_keys_move() {
    let servers = cluster(1);
    let new = Server::start_node(&["-m", "64"]);
    let both = [&servers[0], &new];
    let mut client = servers[0].connect();
    // The longest key that fits a request as base64 has 186 bytes.
    let keys = [186, 187, 250].map(|size| {
        let prefix = format!("{} {size}", "k".repeat(size - 10));
        let key = |number| format!("{prefix}{number:0width$}", width = size - prefix.len());
        let moves = |key: &String| owner(Rules::Ketama, &both, key).address() == new.address();
        (0..).map(key).find(moves).expect("a moving key")
    });
    for key in &keys {
        client.send(Packet::store(opcode::SET, key, "value").bytes(1));
        assert_eq!(Reply::take(&mut client).expect("a reply").status, 0);
    }
    let result = join(&servers[0], &new);
    let is_on = |server: &Server, key: &String| {
        let mut client = server.connect();
        client.send(Packet::new(opcode::GET, key).bytes(1));
        Reply::take(&mut client).expect("a reply").value == b"value"
    };
    let places = keys
        .each_ref()
        .map(|key| both.map(|server| is_on(server, key)));
    assert_eq!(places, [[false, true]; 3], "{result}");
}
