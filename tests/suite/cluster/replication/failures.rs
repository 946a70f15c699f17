//! Nodes that hang, crash or are replaced, and changes of the node list.

use larder::cluster::placement::Client as HashingScheme;
use rustix::process::Signal;

use super::keys::Keys;
use super::{RULE, set, value};
use crate::cluster::application::Application;
use crate::cluster::rebalance::{change, name, node};
use crate::support::cluster::link_states;
use crate::support::process::wait_until;
use crate::support::{Cluster, Host};

#[test]
fn requests_that_have_waited_in_a_hanging_node_bring_no_old_values() {
    let cluster = Cluster::replicated(2, &[RULE]);
    let keys = cluster.fill("1");
    cluster.await_current();
    let [first, second] = [0, 1].map(|index| &cluster[index]);
    let mut given_up = first.connect();
    given_up.sync();
    first.pause();
    given_up.send(format!("set {} 0 0 4\r\nlate\r\n", keys[0]));
    set(&mut second.connect(), &keys[0], "2");
    set(&mut second.connect(), &keys[1], "2");
    second
        .connect()
        .ask(format!("delete {}\r\n", keys[2]), "DELETED\r\n");
    assert!(wait_until(|| link_states(second)[0].0 == "apart"));
    first.signal(Signal::CONT);
    given_up.expect("STORED\r\n");
    cluster.await_current();
    for server in [first, second] {
        let values: Vec<_> = keys[..4].iter().map(|key| value(server, key)).collect();
        assert_eq!(
            values,
            [None, Some("2".to_owned()), None, Some("1".to_owned())]
        );
    }
}

#[test]
fn batches_that_outlast_the_pause_after_a_hang_bring_no_old_values() {
    let cluster = Cluster::replicated(2, &[RULE]);
    let keys = cluster.fill("1");
    cluster.await_current();
    let [first, second] = [0, 1].map(|index| &cluster[index]);
    let connect = |key| {
        let mut client = first.connect();
        client.sync();
        (key, client)
    };
    let given_up: Vec<_> = keys.iter().cycle().take(400).map(connect).collect();
    first.pause();
    // Each batch fits into the socket of the hanging node.
    let filler = "ms s:filler 0 q\r\n\r\n".repeat(2000);
    for (key, mut client) in given_up {
        client.send(format!("{filler}set {key} 0 0 4 noreply\r\nlate\r\n"));
    }
    let mut client = second.connect();
    for key in &keys {
        set(&mut client, key, "2");
    }
    assert!(wait_until(|| link_states(second)[0].0 == "apart"));
    first.signal(Signal::CONT);
    (first.connect()).await_stat("curr_connections", |count| count < 10);
    cluster.await_current();
    for server in [first, second] {
        let is_late = |key: &&String| value(server, key).as_deref() == Some("late");
        assert_eq!(keys.iter().filter(is_late).count(), 0);
    }
}

#[test]
fn an_empty_host_recovers_the_items_of_the_node_that_it_replaces() {
    let mut cluster = Cluster::replicated(3, &[RULE]);
    let sessions = Keys::sessions(0..3000);
    sessions.write(&cluster, "1");
    cluster.await_current();
    for index in 0..3 {
        cluster.replace_host(index);
        // The peer must keep its replicas when it meets a node without a list.
        let peer = &cluster[(index + 1) % 3];
        let has_met = |(state, _): &(String, u64)| state == "other-settings";
        assert!(wait_until(|| link_states(peer).iter().any(has_met)));
        sessions.expect(&cluster, Some("1"));
        cluster.admit(index);
    }
    sessions.expect(&cluster, Some("1"));
}

#[test]
fn adding_a_node_loses_no_item_and_replication_resumes() {
    let mut cluster = Cluster::replicated(2, &["--copies=user:=pymemcache"]);
    let application = Application::new(HashingScheme::Pymemcache, cluster[0].address(), 3000);
    cluster.await_current();
    cluster.hosts.push(cluster.start_unlisted());
    let words = ["join", &node(&cluster[2])];
    let mut application = change(application, &name(&cluster[0]), &words);
    application.rewrite();
    cluster.await_current();
    let items = cluster
        .hosts
        .iter()
        .map(|server| server.connect().list("lru_crawler metadump all"));
    let key = |line: String| {
        let rest = line.strip_prefix("key=user%3A")?.split(' ').next()?;
        Some(format!("user:{}", rest.replace("%3A", ":")))
    };
    let listed: Vec<String> = items.flatten().filter_map(key).collect();
    assert_eq!(listed.len(), 3000);
    // Listings skip replicas, so look for each key on all nodes.
    let gets: String = listed.iter().map(|key| format!("mg {key}\r\n")).collect();
    let hit_count = |server: &Host| {
        let mut client = server.connect();
        client.send(&gets);
        listed.iter().filter(|_| client.line() == "HD").count()
    };
    assert_eq!(cluster.hosts.iter().map(hit_count).sum::<usize>(), 2 * 3000);
}
