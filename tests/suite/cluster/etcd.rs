//! `--cluster-source etcd`. [`Fleet`] checks every list that the nodes serve in the meantime.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::fleet::{Fleet, has_default_times, read_list};
use super::fresh_address;
use crate::admin::{request, table};
use crate::support::cli::{larder_fails, larder_ok};
use crate::support::process::wait_until;
use crate::support::server::free_port;
use crate::support::third_party::needs;
use crate::support::{Authority, Client, Etcd};

#[test]
fn nodes_that_start_together_agree_and_a_killed_node_stays_listed() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::stopped(fresh_address(), 3), 3);
    (0..3).for_each(|index| fleet.start(index, &[]));
    // All wait for etcd, so they join at the same time.
    (0..3).for_each(|index| fleet.await_log(index, "no list of nodes yet"));
    fleet.etcd.resume();
    let version = fleet.await_list(&[0, 1, 2]);
    // One log line for all three members.
    let log = fleet.hosts[0].log();
    assert_eq!(log.matches("no list of nodes yet").count(), 1, "{log}");

    fleet.hosts[1].kill();
    let first = fleet.hosts[0].address().to_string();
    let is_shown = || larder_ok(&first, &["cluster", "nodes"]).contains("unreachable");
    assert!(wait_until(is_shown), "{}", fleet.logs());
    assert_eq!(fleet.await_list(&[0, 1, 2]), version);

    // It replaces its old entry, although its address changed.
    fleet.hosts[1].ip = fresh_address();
    fleet.start(1, &[]);
    assert!(fleet.await_list(&[0, 1, 2]) > version);
    assert!(wait_until(|| !is_shown()), "{}", fleet.logs());
}

#[test]
fn a_change_reaches_all_nodes_and_is_refused_while_etcd_hangs() {
    needs!("etcd");
    let fleet = Fleet::running(3);
    let first = fleet.hosts[0].address().to_string();
    larder_ok(&first, &["cluster", "leave", "cache-03.example"]);
    let left = fleet.await_list(&[0, 1]);

    let request = fleet.replacement(left + 1, &[0, 1, 2]);
    fleet.connect(1).ask(request, "STORED\r\n");
    let joined = fleet.await_list(&[0, 1, 2]);
    assert!(joined > left);

    fleet.etcd.signal(Signal::STOP);
    let leave = ["cluster", "leave", "cache-02.example"];
    larder_fails(&first, &leave, 1, "was not changed");
    let mut client = fleet.connect(1);
    client.send(fleet.replacement(joined + 1, &[0]));
    let answer = client.line();
    assert!(answer.starts_with("SERVER_ERROR"), "{answer}");
    if has_default_times() {
        // All leases expire.
        std::thread::sleep(Duration::from_secs(30));
    }
    assert_eq!(fleet.await_list(&[0, 1, 2]), joined);

    fleet.etcd.signal(Signal::CONT);
    (0..3).for_each(|index| fleet.await_log(index, "etcd is reachable again"));
    larder_ok(&first, &leave);
    fleet.await_list(&[0, 2]);
}

#[test]
fn a_cluster_with_items_lists_a_node_before_it_starts_only_without_moving() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 2);
    fleet.start(0, &[]);
    fleet.await_list(&[0]);
    fleet.connect(0).ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    let first = fleet.hosts[0].address().to_string();
    let join = ["cluster", "join", &fleet.nodes(&[1]), "--no-move"];
    larder_fails(&first, &join[..3], 1, "Start it first");
    larder_ok(&first, &join);
    fleet.await_list(&[0, 1]);
}

#[test]
fn a_standby_node_is_listed_only_after_an_administrator_has_added_it() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 3);
    let standby = ["--standby"];
    fleet.start(1, &standby);
    fleet.await_log(1, "start a node without --standby");
    fleet.start(0, &[]);
    fleet.await_list(&[0]);
    fleet.connect(1).ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");

    let first = fleet.hosts[0].address().to_string();
    larder_ok(&first, &["cluster", "join", &fleet.nodes(&[1])]);
    let version = fleet.await_list(&[0, 1]);
    let nodes = || larder_ok(&first, &["cluster", "nodes"]);
    assert!(wait_until(|| nodes().contains(" reachable")), "{}", nodes());

    // It stays listed after a restart, with its new address.
    fleet.hosts[1].kill();
    fleet.hosts[1].ip = fresh_address();
    fleet.start(1, &standby);
    assert!(fleet.await_list(&[0, 1]) > version);

    larder_ok(&first, &["cluster", "leave", "cache-02.example"]);
    fleet.await_list(&[0]);
    fleet.hosts[1].kill();
    fleet.start(1, &standby);
    fleet.await_list(&[0]);
    // Nor does it join with a later change.
    fleet.start(2, &[]);
    fleet.await_list(&[0, 2]);
}

#[test]
fn nodes_keep_their_list_when_etcd_loses_members_or_data() {
    needs!("etcd");
    let mut fleet = Fleet::running(3);
    let first = fleet.hosts[0].address().to_string();
    fleet.etcd.save();
    // The nodes use the first member.
    fleet.etcd.kill_member(0);
    fleet.etcd.await_health();
    larder_ok(&first, &["cluster", "leave", "cache-03.example"]);
    let left = fleet.await_list(&[0, 1]);

    fleet.etcd.kill();
    fleet.await_log(0, "etcd does not answer");
    fleet.etcd.resume();
    assert_eq!(fleet.await_list(&[0, 1]), left);

    // The snapshot has all three nodes, under a lower version.
    fleet.etcd.restore();
    let is_above = |version| (0..3).all(|index| fleet.list(index).0 > version);
    assert!(wait_until(|| is_above(left)), "{}", fleet.logs());
    let restored = fleet.await_list(&[0, 1]);

    fleet.etcd.restart_empty();
    let is_above = |version| (0..3).all(|index| fleet.list(index).0 > version);
    assert!(wait_until(|| is_above(restored)), "{}", fleet.logs());
    fleet.await_list(&[0, 1]);
}

#[test]
fn a_node_that_waits_for_a_restored_etcd_joins_the_newer_list() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 3);
    // The waiting node finds the restored list first.
    let flags = ["--cluster-etcd-interval=1000"];
    fleet.start(0, &flags);
    fleet.await_list(&[0]);
    fleet.etcd.save();
    fleet.start(1, &flags);
    fleet.await_list(&[0, 1]);
    fleet.etcd.kill();
    fleet.start(2, &flags);
    fleet.await_log(2, "no list of nodes yet");
    fleet.etcd.restore();
    fleet.await_list(&[0, 1, 2]);
}

/// The same happens if etcd stores the join of a node, but answers too late.
#[test]
fn a_listed_node_whose_join_has_failed_does_not_undo_its_removal() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 2);
    (0..2).for_each(|index| fleet.start(index, &[]));
    let version = fleet.await_list(&[0, 1]);
    fleet.hosts[1].kill();
    fleet.etcd.kill();
    // The removal must come before the node reads the list for the second time.
    fleet.start_without_state(1, &["--cluster-etcd-interval=2000"]);
    fleet.await_log(1, "no list of nodes yet");
    fleet.etcd.resume();
    fleet.await_log(1, "etcd is reachable again");

    let request = fleet.replacement(version + 1, &[0]);
    fleet.connect(0).ask(request, "STORED\r\n");
    assert_eq!(fleet.await_list(&[0]), version + 1);
}

/// What etcd has after a mistake of an administrator, or after new nodes have filled an empty etcd.
#[test]
fn running_nodes_repair_a_wrong_list() {
    needs!("etcd");
    let fleet = Fleet::running(3);
    let first = fleet.hosts[0].address().to_string();
    let key = "/larder/nodes";
    let mut version = fleet.await_list(&[0, 1, 2]);
    let others = format!("version {}\n{}\n", version + 5, fleet.nodes(&[1]));
    let changes: [&[&str]; 4] = [
        &["put", key, &others],
        &["put", key, "a typing error"],
        &["del", key],
        &["del", "--prefix", "/larder/"],
    ];
    for change in changes {
        fleet.etcd.control(change);
        let is_above = |old| (0..3).all(|index| fleet.list(index).0 > old);
        assert!(
            wait_until(|| is_above(version)),
            "{change:?} {}",
            fleet.logs()
        );
        version = fleet.await_list(&[0, 1, 2]);
    }
    let log = fleet.hosts[0].log();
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
    let mut fleet = Fleet::new(Etcd::start_secured(1), 2);
    (0..2).for_each(|index| fleet.start(index, &[]));
    let version = fleet.await_list(&[0, 1]);
    fleet.etcd.restart_empty();
    let is_above = || (0..2).all(|index| fleet.list(index).0 > version);
    assert!(wait_until(is_above), "{}", fleet.logs());
    fleet.await_list(&[0, 1]);
    fleet.await_log(0, "create its users again");
}

#[test]
fn a_list_that_cannot_be_saved_is_served() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 2);
    let folder = tempfile::tempdir().expect("a folder");
    let state = format!("--cluster-state={}", folder.path().join("state").display());
    fleet.start_without_state(0, &[&state]);
    fleet.await_list(&[0]);
    folder.close().expect("the folder to be removed");
    fleet.start(1, &[]);
    fleet.await_list(&[0, 1]);
    assert_eq!(fleet.hosts[0].log().matches("list not saved").count(), 1);

    // Before it joins, a node checks that it can write the file.
    let refusal = fleet.refused_start(&[&state]);
    assert!(refusal.contains("--cluster-state: "), "{refusal}");
}

#[test]
fn a_state_file_of_another_cluster_stops_the_start() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 1);
    fleet.start(0, &[]);
    fleet.await_list(&[0]);
    fleet.hosts[0].kill();
    let state = fleet.state_file(0);
    let refusal = fleet.refused_start(&[&state, "--cluster-etcd-prefix=/other"]);
    let cause =
        "it has the list of the cluster /larder; remove the file to move this node to /other";
    assert!(refusal.contains(cause), "{refusal}");
}

#[test]
fn one_of_two_concurrent_changes_wins() {
    needs!("etcd");
    let fleet = Fleet::running(3);
    let mut rounds = Vec::new();
    let mut version = fleet.list(0).0;
    for round in 0..200 {
        // Both differ from the current list.
        let lists = match round % 2 {
            0 => [&[0, 1][..], &[0, 2]],
            _ => [&[1, 2][..], &[0, 1, 2]],
        };
        let mut clients = [fleet.connect(0), fleet.connect(1)];
        for (client, list) in clients.iter_mut().zip(lists) {
            client.send(fleet.replacement(version + 1, list));
        }
        // Replies can take a second, the change is faster.
        let mut served = (version, String::new());
        let is_made = wait_until(|| {
            served = fleet.list(0).max(fleet.list(1));
            served.0 > version
        });
        assert!(is_made, "{version}\n{}", fleet.logs());
        version += 1;
        assert_eq!(served.0, version, "{}", fleet.logs());
        let winner = lists.iter().position(|list| fleet.nodes(list) == served.1);
        rounds.push((clients, winner.expect("one of the two lists")));
    }
    for (mut clients, winner) in rounds {
        let answers = clients.each_mut().map(Client::line);
        assert_eq!(answers[winner], "STORED", "{answers:?}");
        assert!(answers[1 - winner].contains("ERROR"), "{answers:?}");
    }
    let request = fleet.replacement(version + 1, &[0]);
    let mut client = fleet.connect(0);
    client.send(request);
    assert_eq!(client.line(), "STORED", "{}", fleet.logs());
    assert_eq!(fleet.await_list(&[0]), version + 1);
}

#[test]
fn clients_of_a_leaving_node_see_no_errors() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 3);
    let (refresh, grace) = match has_default_times() {
        true => (Duration::from_secs(60), "--leave-grace=90"),
        false => (Duration::from_secs(1), "--leave-grace=3"),
    };
    fleet.start(0, &[]);
    fleet.start(1, &["--leave", grace]);
    fleet.start(2, &["--leave", "--leave-grace=3600"]);
    fleet.await_list(&[0, 1, 2]);

    let over = AtomicBool::new(false);
    let (first, leaving) = (fleet.hosts[0].address(), fleet.hosts[1].address());
    std::thread::scope(|scope| {
        // One reader uses the leaving node as its endpoint.
        let readers = [first, leaving].map(|endpoint| {
            let over = &over;
            scope.spawn(move || read_from_all_nodes(endpoint, refresh, over))
        });
        let server = fleet.hosts[1].server();
        server.signal(Signal::TERM);
        let status = server.await_exit();
        assert!(status.success(), "{status}");
        over.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().expect("no errors");
        }
    });
    fleet.hosts[1].kill();
    fleet.await_list(&[0, 2]);

    // A later signal ends the grace.
    fleet.hosts[2].server().signal(Signal::TERM);
    fleet.await_list(&[0]);
    assert!(wait_until(|| {
        let server = fleet.hosts[2].server();
        server.signal(Signal::TERM);
        server.exited().is_some()
    }));
}

/// A client that reads a key from each node of its list, and reads the list at an interval.
fn read_from_all_nodes(endpoint: SocketAddr, refresh: Duration, over: &AtomicBool) {
    let mut nodes = vec![(endpoint, Client::tcp(endpoint))];
    while !over.load(Ordering::Relaxed) {
        let refreshed = Instant::now();
        let (_, list) = read_list(&mut nodes[0].1).expect("a list");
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
    let mut fleet = Fleet::new(Etcd::stopped(fresh_address(), 1), 1);
    let admin = SocketAddr::from((fleet.hosts[0].ip, free_port()));
    fleet.start(0, &[&format!("--admin={admin}")]);
    fleet.await_log(0, "no list of nodes yet");
    let is_ready = || {
        let mut client = Client::tcp(admin);
        client.send("GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        let status = client.line();
        assert!(status.contains("200") || status.contains("503"), "{status}");
        status.contains("200")
    };
    assert!(!is_ready());
    // The request waits in the socket.
    let mut early = fleet.connect(0);
    early.send("mn\r\n");
    assert_eq!(early.drain(Duration::from_millis(100)), b"");
    fleet.etcd.resume();
    early.expect("MN\r\n");
    fleet.await_list(&[0]);
    assert!(wait_until(is_ready));
}

#[test]
fn the_web_page_lists_all_nodes_with_their_load_and_links_to_their_pages() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 2);
    let token = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(token.path(), "a-token-for-the-page").expect("a file");
    let token_file = format!("--admin-token-file={}", token.path().display());
    let ports = [free_port(), free_port()];
    for (index, port) in ports.into_iter().enumerate() {
        fleet.start(index, &[&format!("--admin=0.0.0.0:{port}"), &token_file]);
    }
    fleet.await_list(&[0, 1]);
    let first = SocketAddr::from((fleet.hosts[0].ip, ports[0]));
    let link = format!("http://{}:{}/", fleet.hosts[1].ip, ports[1]);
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
    fleet.hosts[1].kill();
    assert!(wait_until(|| is_shown("down", "-")));
}

#[test]
fn a_node_with_a_state_file_serves_its_list_without_etcd() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 2);
    fleet.start(0, &[]);
    fleet.start(1, &[]);
    let version = fleet.await_list(&[0, 1]);
    fleet.etcd.kill();
    fleet.hosts[0].kill();
    fleet.start(0, &[]);
    assert_eq!(fleet.list(0), (version, fleet.nodes(&[0, 1])));
    fleet.await_log(0, "serving the last list");
    fleet.etcd.resume();
    fleet.await_log(0, "etcd is reachable again");
    assert_eq!(fleet.await_list(&[0, 1]), version);
}

#[test]
fn a_node_that_cannot_log_in_or_trust_etcd_logs_the_cause_and_waits() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start_secured(3), 3);
    fleet.start(0, &[]);
    fleet.await_list(&[0]);

    let password = fleet.file(1, "password");
    std::fs::write(&password, "wrong").expect("a password file");
    let wrong_password = format!("--cluster-etcd-password-file={}", password.display());
    let other = Authority::new();
    let wrong_ca = format!("--cluster-etcd-ca={}", other.path("ca", "pem").display());
    fleet.start(1, &[&wrong_password]);
    fleet.start(2, &[&wrong_ca]);
    fleet.await_log(
        1,
        "clients wait: etcd refused the request: etcdserver: authentication failed",
    );
    fleet.await_log(2, "invalid peer certificate");
    for index in [1, 2] {
        let mut client = fleet.connect(index);
        client.send("mn\r\n");
        assert_eq!(client.drain(Duration::from_millis(100)), b"");
    }

    // The file is read again with each login, a few seconds after the last one.
    std::fs::copy(fleet.etcd.password_file(), &password).expect("a password file");
    fleet.hosts[2].kill();
    fleet.await_log(1, "etcd is reachable again");
    fleet.await_list(&[0, 1]);

    // The state file has a list to serve.
    fleet.hosts[0].kill();
    fleet.start(0, &[&wrong_ca]);
    fleet.await_log(0, "invalid peer certificate");
    fleet.await_list(&[0, 1]);
}

#[test]
fn forty_nodes_serve_one_list() {
    needs!("etcd");
    let mut fleet = Fleet::new(Etcd::start(fresh_address(), 1), 40);
    let all: Vec<usize> = (0..40).collect();
    // As many nodes with a shorter interval would keep two cores busy.
    let flags = ["--cluster-etcd-interval=1000"];
    all.iter().for_each(|&index| fleet.start(index, &flags));
    fleet.await_list(&all);
    let first = fleet.hosts[0].address().to_string();
    larder_ok(&first, &["cluster", "leave", "cache-40.example"]);
    fleet.await_list(&all[..39]);
}
