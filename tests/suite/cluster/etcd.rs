//! `--cluster-source etcd`. [`Cluster`] checks every list that the nodes serve in the meantime.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::admin::{request, table};
use crate::support::cli::{larder_fails, larder_ok};
use crate::support::cluster::has_default_times;
use crate::support::host::STATE;
use crate::support::process::wait_until;
use crate::support::server::{free_port, run};
use crate::support::third_party::needs;
use crate::support::{Authority, Client, Cluster, Etcd, fresh_address, replace_with_copy};

/// Hosts named `cache-01.example` and so on. Their servers are not started.
pub(super) fn on_etcd(etcd: Etcd, count: usize) -> Cluster {
    let cluster = Cluster::new(count, &["-U0", "-m8", "-t1", "-v", STATE]);
    let mut cluster = cluster.with_own_addresses().with_etcd(etcd);
    for (number, host) in (1..).zip(&mut cluster.hosts) {
        host.name = format!("cache-{number:02}.example");
        host.flags.push(format!("--advertise={}", host.name));
    }
    if !has_default_times() {
        cluster.add_flags(&["--cluster-etcd-interval=100"]);
    }
    cluster
}

/// Starts three etcd members and `count` servers, and waits until all servers are listed.
#[track_caller]
pub(super) fn running_on_etcd(count: usize) -> Cluster {
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 3), count);
    (0..count).for_each(|index| cluster[index].start_unready(&[]));
    cluster.await_list(&(0..count).collect::<Vec<_>>());
    cluster
}

/// Starts a server that is no host of the cluster and must fail. Returns its errors.
#[track_caller]
fn refused_start(cluster: &mut Cluster, flags: &[&str]) -> String {
    let etcd = cluster.etcd().flags();
    let mut all = vec!["-uroot", "-p-1"];
    all.extend(etcd.iter().map(String::as_str).chain(flags.iter().copied()));
    let refused = run(&all, &[]);
    assert_eq!(refused.code, Some(1));
    refused.stderr
}

#[test]
fn nodes_that_start_together_agree_and_a_killed_node_stays_listed() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::stopped(fresh_address(), 3), 3);
    (0..3).for_each(|index| cluster[index].start_unready(&[]));
    // All wait for etcd, so they join at the same time.
    (0..3).for_each(|index| cluster[index].await_log("no list of nodes yet"));
    cluster.etcd().resume();
    let version = cluster.await_list(&[0, 1, 2]);
    // One log line for all three members.
    let log = cluster[0].log();
    assert_eq!(log.matches("no list of nodes yet").count(), 1, "{log}");

    cluster[1].stop(Signal::KILL);
    let first = cluster[0].address().to_string();
    let is_shown = || larder_ok(&first, &["cluster", "nodes"]).contains("unreachable");
    assert!(wait_until(is_shown), "{}", cluster.logs());
    assert_eq!(cluster.await_list(&[0, 1, 2]), version);

    // It replaces its old entry, although its address changed.
    cluster[1].ip = fresh_address();
    cluster[1].start_unready(&[]);
    assert!(cluster.await_list(&[0, 1, 2]) > version);
    assert!(wait_until(|| !is_shown()), "{}", cluster.logs());
}

#[test]
fn a_change_reaches_all_nodes_and_is_refused_while_etcd_hangs() {
    needs!("etcd");
    let mut cluster = running_on_etcd(3);
    let first = cluster[0].address().to_string();
    larder_ok(&first, &["cluster", "leave", "cache-03.example"]);
    let left = cluster.await_list(&[0, 1]);

    let request = cluster.list_request(left + 1, &[0, 1, 2]);
    cluster[1].connect().ask(request, "STORED\r\n");
    let joined = cluster.await_list(&[0, 1, 2]);
    assert!(joined > left);

    cluster.etcd().signal(Signal::STOP);
    let leave = ["cluster", "leave", "cache-02.example"];
    larder_fails(&first, &leave, 1, "was not changed");
    let mut client = cluster[1].connect();
    client.send(cluster.list_request(joined + 1, &[0]));
    let answer = client.line();
    assert!(answer.starts_with("SERVER_ERROR"), "{answer}");
    if has_default_times() {
        // All leases expire.
        std::thread::sleep(Duration::from_secs(30));
    }
    assert_eq!(cluster.await_list(&[0, 1, 2]), joined);

    cluster.etcd().signal(Signal::CONT);
    (0..3).for_each(|index| cluster[index].await_log("etcd is reachable again"));
    larder_ok(&first, &leave);
    cluster.await_list(&[0, 2]);
}

#[test]
fn a_cluster_with_items_lists_a_node_before_it_starts_only_without_moving() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 2);
    cluster[0].start_unready(&[]);
    cluster.await_list(&[0]);
    cluster[0]
        .connect()
        .ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    let first = cluster[0].address().to_string();
    let join = ["cluster", "join", &cluster.nodes(&[1]), "--no-move"];
    larder_fails(&first, &join[..3], 1, "Start it first");
    larder_ok(&first, &join);
    cluster.await_list(&[0, 1]);
}

#[test]
fn a_standby_node_is_listed_only_after_an_administrator_has_added_it() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 3);
    let standby = ["--standby"];
    cluster[1].start_unready(&standby);
    cluster[1].await_log("start a node without --standby");
    cluster[0].start_unready(&[]);
    cluster.await_list(&[0]);
    cluster[1]
        .connect()
        .ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");

    let first = cluster[0].address().to_string();
    larder_ok(&first, &["cluster", "join", &cluster.nodes(&[1])]);
    let version = cluster.await_list(&[0, 1]);
    let nodes = || larder_ok(&first, &["cluster", "nodes"]);
    assert!(wait_until(|| nodes().contains(" reachable")), "{}", nodes());

    // It stays listed after a restart, with its new address.
    cluster[1].stop(Signal::KILL);
    cluster[1].ip = fresh_address();
    cluster[1].start_unready(&standby);
    assert!(cluster.await_list(&[0, 1]) > version);

    larder_ok(&first, &["cluster", "leave", "cache-02.example"]);
    cluster.await_list(&[0]);
    cluster[1].stop(Signal::KILL);
    cluster[1].start_unready(&standby);
    cluster.await_list(&[0]);
    // Nor does it join with a later change.
    cluster[2].start_unready(&[]);
    cluster.await_list(&[0, 2]);
}

#[test]
fn nodes_keep_their_list_when_etcd_loses_members_or_data() {
    needs!("etcd");
    let mut cluster = running_on_etcd(3);
    let first = cluster[0].address().to_string();
    cluster.etcd().save();
    // The nodes use the first member.
    cluster.etcd().kill_member(0);
    cluster.etcd().await_health();
    larder_ok(&first, &["cluster", "leave", "cache-03.example"]);
    let left = cluster.await_list(&[0, 1]);

    cluster.etcd().kill();
    cluster[0].await_log("etcd does not answer");
    cluster.etcd().resume();
    assert_eq!(cluster.await_list(&[0, 1]), left);

    // The snapshot has all three nodes, under a lower version.
    cluster.etcd().restore();
    let is_above = |version| (0..3).all(|index| cluster[index].list().0 > version);
    assert!(wait_until(|| is_above(left)), "{}", cluster.logs());
    let restored = cluster.await_list(&[0, 1]);

    cluster.etcd().restart_empty();
    let is_above = |version| (0..3).all(|index| cluster[index].list().0 > version);
    assert!(wait_until(|| is_above(restored)), "{}", cluster.logs());
    cluster.await_list(&[0, 1]);
}

#[test]
fn a_node_that_waits_for_a_restored_etcd_joins_the_newer_list() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 3);
    // The waiting node finds the restored list first.
    let flags = ["--cluster-etcd-interval=1000"];
    cluster[0].start_unready(&flags);
    cluster.await_list(&[0]);
    cluster.etcd().save();
    cluster[1].start_unready(&flags);
    cluster.await_list(&[0, 1]);
    cluster.etcd().kill();
    cluster[2].start_unready(&flags);
    cluster[2].await_log("no list of nodes yet");
    cluster.etcd().restore();
    cluster.await_list(&[0, 1, 2]);
}

/// The same happens if etcd stores the join of a node, but answers too late.
#[test]
fn a_listed_node_whose_join_has_failed_does_not_undo_its_removal() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 2);
    (0..2).for_each(|index| cluster[index].start_unready(&[]));
    let version = cluster.await_list(&[0, 1]);
    cluster[1].stop(Signal::KILL);
    cluster.etcd().kill();
    // The removal must come before the node reads the list for the second time.
    cluster[1].remove_flag(STATE);
    cluster[1].start_unready(&["--cluster-etcd-interval=2000"]);
    cluster[1].await_log("no list of nodes yet");
    cluster.etcd().resume();
    cluster[1].await_log("etcd is reachable again");

    let request = cluster.list_request(version + 1, &[0]);
    cluster[0].connect().ask(request, "STORED\r\n");
    assert_eq!(cluster.await_list(&[0]), version + 1);
}

/// What etcd has after a mistake of an administrator, or after new nodes have filled an empty etcd.
#[test]
fn running_nodes_repair_a_wrong_list() {
    needs!("etcd");
    let mut cluster = running_on_etcd(3);
    let first = cluster[0].address().to_string();
    let key = "/larder/nodes";
    let mut version = cluster.await_list(&[0, 1, 2]);
    let others = format!("version {}\n{}\n", version + 5, cluster.nodes(&[1]));
    let changes: [&[&str]; 4] = [
        &["put", key, &others],
        &["put", key, "a typing error"],
        &["del", key],
        &["del", "--prefix", "/larder/"],
    ];
    for change in changes {
        cluster.etcd().control(change);
        let is_above = |old| (0..3).all(|index| cluster[index].list().0 > old);
        assert!(
            wait_until(|| is_above(version)),
            "{change:?} {}",
            cluster.logs()
        );
        version = cluster.await_list(&[0, 1, 2]);
    }
    let log = cluster[0].log();
    assert!(
        log.contains("missing from the list in etcd, rejoining"),
        "{log}"
    );
    let nodes = || larder_ok(&first, &["cluster", "nodes"]);
    assert!(
        wait_until(|| nodes().matches(" reachable").count() == 2),
        "{}",
        nodes()
    );
}

#[test]
fn an_etcd_without_its_data_and_users_gets_the_list_back() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start_secured(1), 2);
    (0..2).for_each(|index| cluster[index].start_unready(&[]));
    let version = cluster.await_list(&[0, 1]);
    cluster.etcd().restart_empty();
    let is_above = || (0..2).all(|index| cluster[index].list().0 > version);
    assert!(wait_until(is_above), "{}", cluster.logs());
    cluster.await_list(&[0, 1]);
    cluster[0].await_log("create its users again");
}

#[test]
fn a_list_that_cannot_be_saved_is_served() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 2);
    let folder = tempfile::tempdir().expect("a folder");
    let state = format!("--cluster-state={}", folder.path().join("state").display());
    cluster[0].remove_flag(STATE);
    cluster[0].start_unready(&[&state]);
    cluster.await_list(&[0]);
    folder.close().expect("the folder to be removed");
    cluster[1].start_unready(&[]);
    cluster.await_list(&[0, 1]);
    assert_eq!(cluster[0].log().matches("list not saved").count(), 1);

    // Before it joins, a node checks that it can write the file.
    let refusal = refused_start(&mut cluster, &[&state]);
    assert!(refusal.contains("--cluster-state: "), "{refusal}");
}

#[test]
fn a_state_file_of_another_cluster_stops_the_start() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 1);
    cluster[0].start_unready(&[]);
    cluster.await_list(&[0]);
    cluster[0].stop(Signal::KILL);
    let state = format!("--cluster-state={}", cluster[0].file("state").display());
    let refusal = refused_start(&mut cluster, &[&state, "--cluster-etcd-prefix=/other"]);
    let cause =
        "it has the list of the cluster /larder; remove the file to move this node to /other";
    assert!(refusal.contains(cause), "{refusal}");
}

#[test]
fn one_of_two_concurrent_changes_wins() {
    needs!("etcd");
    let cluster = running_on_etcd(3);
    let mut rounds = Vec::new();
    let mut version = cluster[0].list().0;
    for round in 0..200 {
        // Both differ from the current list.
        let lists = match round % 2 {
            0 => [&[0, 1][..], &[0, 2]],
            _ => [&[1, 2][..], &[0, 1, 2]],
        };
        let mut clients = [cluster[0].connect(), cluster[1].connect()];
        for (client, list) in clients.iter_mut().zip(lists) {
            client.send(cluster.list_request(version + 1, list));
        }
        // Replies can take a second, the change is faster.
        let mut served = (version, String::new());
        let is_made = wait_until(|| {
            served = cluster[0].list().max(cluster[1].list());
            served.0 > version
        });
        assert!(is_made, "{version}\n{}", cluster.logs());
        version += 1;
        assert_eq!(served.0, version, "{}", cluster.logs());
        let winner = lists
            .iter()
            .position(|list| cluster.nodes(list) == served.1);
        rounds.push((clients, winner.expect("one of the two lists")));
    }
    for (mut clients, winner) in rounds {
        let answers = clients.each_mut().map(Client::line);
        assert_eq!(answers[winner], "STORED", "{answers:?}");
        assert!(answers[1 - winner].contains("ERROR"), "{answers:?}");
    }
    let request = cluster.list_request(version + 1, &[0]);
    let mut client = cluster[0].connect();
    client.send(request);
    assert_eq!(client.line(), "STORED", "{}", cluster.logs());
    assert_eq!(cluster.await_list(&[0]), version + 1);
}

#[test]
fn clients_of_a_leaving_node_see_no_errors() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 3);
    let (refresh, grace) = match has_default_times() {
        true => (Duration::from_secs(60), "--leave-grace=90"),
        false => (Duration::from_secs(1), "--leave-grace=3"),
    };
    cluster[0].start_unready(&[]);
    cluster[1].start_unready(&["--leave", grace]);
    cluster[2].start_unready(&["--leave", "--leave-grace=3600"]);
    cluster.await_list(&[0, 1, 2]);

    let over = AtomicBool::new(false);
    let (first, leaving) = (cluster[0].address(), cluster[1].address());
    std::thread::scope(|scope| {
        // One reader uses the leaving node as its endpoint.
        let readers = [first, leaving].map(|endpoint| {
            let over = &over;
            scope.spawn(move || read_from_all_nodes(endpoint, refresh, over))
        });
        cluster[1].stop(Signal::TERM);
        over.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().expect("no errors");
        }
    });
    cluster.await_list(&[0, 2]);

    // A later signal ends the grace.
    cluster[2].signal(Signal::TERM);
    cluster.await_list(&[0]);
    assert!(wait_until(|| {
        cluster[2].signal(Signal::TERM);
        cluster[2].exited().is_some()
    }));
}

/// A client that reads a key from each node of its list, and reads the list at an interval.
fn read_from_all_nodes(endpoint: SocketAddr, refresh: Duration, over: &AtomicBool) {
    let mut nodes = vec![(endpoint, Client::tcp(endpoint))];
    while !over.load(Ordering::Relaxed) {
        let refreshed = Instant::now();
        let (_, list) = nodes[0].1.node_list().expect("a list");
        let address = |node: &str| {
            let (_, address) = node.split_once('|').expect("a node");
            address.replace('|', ":").parse().expect("an address")
        };
        let addresses = list.split(' ').map(address);
        nodes = addresses.map(|node| (node, Client::tcp(node))).collect();
        // Keeps its endpoint while that is listed.
        nodes.sort_by_key(|(node, _)| *node != endpoint);
        while refreshed.elapsed() < refresh && !over.load(Ordering::Relaxed) {
            for (_, client) in &mut nodes {
                client.ask("get key\r\n", "END\r\n");
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

#[test]
fn a_node_without_a_list_accepts_no_clients_until_etcd_answers() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::stopped(fresh_address(), 1), 1);
    let admin = SocketAddr::from((cluster[0].ip, free_port()));
    cluster[0].start_unready(&[&format!("--admin={admin}")]);
    cluster[0].await_log("no list of nodes yet");
    let is_ready = || {
        let mut client = Client::tcp(admin);
        client.send("GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        let status = client.line();
        assert!(status.contains("200") || status.contains("503"), "{status}");
        status.contains("200")
    };
    assert!(!is_ready());
    // The request waits in the socket.
    let mut early = cluster[0].connect();
    early.send("mn\r\n");
    assert_eq!(early.drain(Duration::from_millis(100)), b"");
    cluster.etcd().resume();
    early.expect("MN\r\n");
    cluster.await_list(&[0]);
    assert!(wait_until(is_ready));
}

#[test]
fn the_web_page_lists_all_nodes_with_their_load_and_links_to_their_pages() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 2);
    let token = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(token.path(), "a-token-for-the-page").expect("a file");
    let token_file = format!("--admin-token-file={}", token.path().display());
    let ports = [free_port(), free_port()];
    for (index, port) in ports.into_iter().enumerate() {
        cluster[index].start_unready(&[&format!("--admin=0.0.0.0:{port}"), &token_file]);
    }
    cluster.await_list(&[0, 1]);
    let first = SocketAddr::from((cluster[0].ip, ports[0]));
    let link = format!("http://{}:{}/", cluster[1].ip, ports[1]);
    let is_shown = |state: &str, link: &str| {
        let headers = "Authorization: Bearer a-token-for-the-page\r\n";
        let page = request(first, "GET", "/api/v1/page", headers).body;
        let rows = table(&page, "cluster");
        let is_linked = page.contains(&format!("<a href=\"{link}\">"));
        let is_running = state == "up";
        let has_load = rows[1].iter().any(|cell| cell.ends_with(" %"));
        rows[0][3] == "up (this node)"
            && rows[1][3] == state
            && [is_linked, has_load] == [is_running; 2]
    };
    assert!(wait_until(|| is_shown("up", &link)));
    cluster[1].stop(Signal::KILL);
    assert!(wait_until(|| is_shown("down", "-")));
}

#[test]
fn a_node_with_a_state_file_serves_its_list_without_etcd() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 2);
    cluster[0].start_unready(&[]);
    cluster[1].start_unready(&[]);
    let version = cluster.await_list(&[0, 1]);
    cluster.etcd().kill();
    cluster[0].stop(Signal::KILL);
    cluster[0].start_unready(&[]);
    assert_eq!(cluster[0].list(), (version, cluster.nodes(&[0, 1])));
    cluster[0].await_log("serving the last list");
    cluster.etcd().resume();
    cluster[0].await_log("etcd is reachable again");
    assert_eq!(cluster.await_list(&[0, 1]), version);
}

#[test]
fn a_node_that_cannot_log_in_or_trust_etcd_logs_the_cause_and_waits() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start_secured(3), 3);
    cluster[0].start_unready(&[]);
    cluster.await_list(&[0]);

    let password = cluster[1].file("password");
    std::fs::write(&password, "wrong").expect("a password file");
    let wrong_password = format!("--cluster-etcd-password-file={}", password.display());
    let other = Authority::new();
    let wrong_ca = format!("--cluster-etcd-ca={}", other.path("ca", "pem").display());
    cluster[1].start_unready(&[&wrong_password]);
    cluster[2].start_unready(&[&wrong_ca]);
    cluster[1]
        .await_log("clients wait: etcd refused the request: etcdserver: authentication failed");
    cluster[2].await_log("invalid peer certificate");
    for index in [1, 2] {
        let mut client = cluster[index].connect();
        client.send("mn\r\n");
        assert_eq!(client.drain(Duration::from_millis(100)), b"");
    }

    // The file is read again with each login, a few seconds after the last one.
    replace_with_copy(cluster.etcd().password_file(), &password);
    cluster[2].stop(Signal::KILL);
    cluster[1].await_log("etcd is reachable again");
    cluster.await_list(&[0, 1]);

    // The state file has a list to serve.
    cluster[0].stop(Signal::KILL);
    cluster[0].start_unready(&[&wrong_ca]);
    cluster[0].await_log("invalid peer certificate");
    cluster.await_list(&[0, 1]);
}

#[test]
fn forty_nodes_serve_one_list() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 40);
    let all: Vec<usize> = (0..40).collect();
    // As many nodes with a shorter interval would keep two cores busy.
    let flags = ["--cluster-etcd-interval=1000"];
    all.iter()
        .for_each(|&index| cluster[index].start_unready(&flags));
    cluster.await_list(&all);
    let first = cluster[0].address().to_string();
    larder_ok(&first, &["cluster", "leave", "cache-40.example"]);
    cluster.await_list(&all[..39]);
}
