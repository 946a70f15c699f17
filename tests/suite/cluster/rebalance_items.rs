//! What rebalancing migrates, refuses and deletes: item metadata, servers with limits, and node list sources.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use larder::cluster::NodeList;
use larder::cluster::placement::{Client as Rules, Placement};
use rustix::process::Signal;

use super::application::Application;
use super::etcd::running_on_etcd;
use super::rebalance::{
    RunningChange, await_nodes, change, cluster, connect, count, fill, name, node, owner,
};
use super::sampling::{sampled, sampled_json, sampled_ok};
use crate::support::cli::{larder, larder_fails, larder_json, larder_ok, larder_with};
use crate::support::host::STATE;
use crate::support::process::wait_until;
use crate::support::random::SeededRandom;
use crate::support::server::{NODE_STATE, free_port};
use crate::support::third_party::needs;
use crate::support::{Authority, Client, Cluster, Server, path_text, text_file};

/// Few items need no requests to find the rules of the clients.
const QUICK: [&str; 4] = ["--placement", "ketama", "--refresh", "0.1"];

fn store(client: &mut Client, line: &str, value: &str) {
    client.ask(format!("ms {line}\r\n{value}\r\n"), "HD\r\n");
}

#[test]
fn moved_items_keep_key_flags_expiry_idle_time_stale_mark_and_value() {
    let old = Server::start_node(&[
        "-m64",
        "-I8m",
        "-oext_page_size=16,ext_item_age=1,ext_path=FOLDER/flash:64m",
    ]);
    let new = Server::start_node(&["-m64", "-I8m"]);
    let mut client = old.connect();
    let large = "large".repeat(1_000_000);
    store(&mut client, "idle 1", "x");
    client.ask("debugtime +1000\r\n", "OK\r\n");
    store(&mut client, "AP8gCg== 6 b F7 T5000", "binary");
    store(&mut client, "stale 5 F9", "value");
    client.ask("md stale I T600\r\n", "HD\r\n");
    store(&mut client, "flash 100000", &"f".repeat(100_000));
    let large_on_flash = SeededRandom::from_seed(1).text(1_200_000);
    store(&mut client, "large-flash 1200000", &large_on_flash);
    client.ask("debugtime +3\r\n", "OK\r\n");
    client.await_stat("extstore_objects_used", |count| count >= 2);
    store(&mut client, &format!("large {}", large.len()), &large);
    let (from, to) = (name(&old), node(&new));
    let replace = [&["cluster", "replace", &from, &to], &QUICK[..]].concat();
    let result = larder_json(&name(&old), &replace);
    assert_eq!(result["moved"]["copied"], 6, "{result}");

    let mut client = new.connect();
    let head = client.command("mg AP8gCg== b k s f t");
    let left_s = head.strip_prefix("HD kAP8gCg== b s6 f7 t").map(str::parse);
    let left_s: u32 = left_s.and_then(Result::ok).unwrap_or_default();
    assert!((4800..=5000).contains(&left_s), "{head}");
    let head = client.command("mg stale s f t");
    // The first client is asked to store it again.
    assert!(
        head.starts_with("HD s5 f9 t5") && head.contains(" X W"),
        "{head}"
    );
    let head = client.command("mg idle l");
    let idle_s = head.strip_prefix("HD l").map(str::parse);
    let idle_s: u32 = idle_s.and_then(Result::ok).unwrap_or_default();
    assert!((1000..1200).contains(&idle_s), "{head}");
    for (key, value) in [
        ("flash", "f".repeat(100_000)),
        ("large-flash", large_on_flash),
        ("large", large),
    ] {
        let reply = format!("VA {} t-1\r\n{value}\r\n", value.len());
        client.ask(format!("mg {key} t v\r\n"), reply);
    }
}

#[test]
fn a_node_to_which_items_cannot_move_is_refused_before_anything_changes() {
    let servers = cluster(1);
    let keys = fill(Rules::Ketama, &[&servers[0]], "key", 1000);
    for (flag, code, reason) in [
        ("-X", 6, "lists no keys (-X)"),
        ("-W", 1, "watch commands not allowed"),
        ("-I512k", 6, "smaller item size limit (-I)"),
    ] {
        let new = Server::start_node(&[flag]);
        let node = node(&new);
        let join = [&["cluster", "join", &node], &QUICK[..]].concat();
        larder_fails(&name(&servers[0]), &join, code, reason);
        assert_eq!(count(&new, &keys), 0, "{flag}");
        let nodes = larder_json(&name(&servers[0]), &["cluster", "nodes"]);
        assert_eq!(nodes["version"], 1, "{flag}");
    }
    assert_eq!(count(&servers[0], &keys), 1000);
}

#[test]
fn a_user_with_a_prefix_cannot_move_items_and_a_rate_limit_loses_none() {
    let users = "root:pw\nuser root +@all\npart:pw\nuser part +@all ~key:*\nslow:pw\nuser slow +@all rate=300\n";
    let users = text_file(users);
    let servers = [(); 2].map(|()| Server::start_node(&["-S", "-Y", path_text(users.path())]));
    let run = |user: &str, words: &[&str]| {
        let login = [("LARDER_USER", user), ("LARDER_PASSWORD", "pw")];
        let output = larder_with(&name(&servers[0]), words, b"", &login);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        (
            output.status.code(),
            text,
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    let mut client = servers[0].connect();
    crate::acl::log_in(&mut client, "root", "pw");
    for number in 0..2000 {
        client.send(format!("set key:{number} 0 0 1 noreply\r\nv\r\n"));
    }
    client.sync();
    let node = node(&servers[1]);
    let join = [&["cluster", "join", &node], &QUICK[..]].concat();
    let (code, text, errors) = run("part", &join);
    assert_eq!(code, Some(1), "{text} {errors}");
    assert!(errors.contains("permission denied"), "{errors}");
    assert!(run("root", &["cluster", "nodes"]).1.contains("version 1,"));

    // The messages of a rebalance do not count as requests.
    let (code, text, errors) = run("slow", &join);
    assert_eq!(code, Some(0), "{errors}");
    assert!(text.contains("items moved"), "{text}");
    let counts = [0, 1].map(|index| {
        let mut client = servers[index].connect();
        crate::acl::log_in(&mut client, "root", "pw");
        let is_hit = |number: &usize| client.command(&format!("mg key:{number}")) == "HD";
        (0..2000).filter(is_hit).count()
    });
    assert!(counts[1] > 0 && counts[0] + counts[1] == 2000, "{counts:?}");
}

#[test]
fn items_move_over_tls_and_without_cas() {
    let authority = Authority::new();
    let servers = [(); 2].map(|()| Server::start_node(&["-C", "-Z", "-o", &authority.words()]));
    let ca = authority.path("ca", "pem");
    let run = |server: &Server, words: &[&str]| {
        let output = larder_with(
            &name(server),
            words,
            b"",
            &[("LARDER_TLS_CA", path_text(&ca))],
        );
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{words:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    run(&servers[0], &["set", "key", "value"]);
    let replace = ["cluster", "replace", &name(&servers[0]), &node(&servers[1])];
    run(&servers[0], &[&replace, &QUICK[..]].concat());
    assert_eq!(run(&servers[1], &["get", "key"]).trim_end(), "value");
}

#[test]
fn clean_deletes_the_copies_that_a_join_without_moving_has_left() {
    let servers = [(); 3].map(|()| Server::start_node(&["-m", "64"]));
    connect(&servers[..2]);
    let first = name(&servers[0]);
    let mut application = Application::new(Rules::Pymemcache, servers[0].address(), 4000);
    larder_ok(
        &first,
        &["cluster", "join", &node(&servers[2]), "--no-move"],
    );
    application.sweep();
    application.rewrite();
    let running = application.start();
    // A backup does not have them.
    let archive = sampled_ok(&first, &["--cluster", "dump"]);
    let keys: Vec<_> = archive
        .lines()
        .filter(|line| line.starts_with("ms "))
        .collect();
    let keys = keys.iter().map(|line| line.split(' ').nth(1));
    let (count, unique) = (keys.len(), keys.collect::<BTreeSet<_>>().len());
    assert!(count > 3000, "{count}");
    assert_eq!(count, unique);
    let clean = sampled_json(&first, &["cluster", "clean"]);
    let mut application = running.stop();
    assert!(clean["removed"].as_u64() > Some(500), "{clean}");
    let after = application.sweep();
    assert_eq!((after.misses, after.old), (0, 0), "{clean}");
    let clean = ["cluster", "clean", "--dry-run", "--placement", "pymemcache"];
    assert_eq!(larder_json(&first, &clean)["removed"], 0);
    let quiet = larder_json(&first, &["cluster", "clean"]);
    assert_eq!(quiet["removed"], 0, "{quiet}");
}

#[test]
fn an_uncertain_scheme_is_asked_for_with_its_likely_values() {
    let servers = cluster(3);
    let first = name(&servers[0]);
    let listed: Vec<_> = servers.iter().collect();
    // Too few keys to prove the scheme, but enough to make others unlikely.
    let keys = fill(Rules::Pymemcache, &listed, "key", 30);
    let leave = ["cluster", "leave", &name(&servers[2])];
    let question = "name the clients with --placement, probably pymemcache";
    larder_fails(&first, &leave, 1, question);
    let several = [&leave[..], &["--placement=pymemcache", "--placement=dalli"]].concat();
    larder_fails(&first, &several, 1, "would move different keys");
    await_nodes(&servers[0], 3);
    let counts = servers.iter().map(|server| count(server, &keys));
    assert_eq!(counts.sum::<usize>(), keys.len());
}

#[test]
fn clean_refuses_behind_a_load_balancer() {
    let servers = cluster(2);
    let stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut random = SeededRandom::from_seed(1);
            let mut clients = [servers[0].connect(), servers[1].connect()];
            while !stopped.load(Ordering::Relaxed) {
                for client in &mut clients {
                    let keys = [(); 20].map(|()| format!("key:{}", random.below(5000)));
                    client.ask(format!("get {}\r\n", keys.join(" ")), "END\r\n");
                }
            }
        });
        let output = sampled(&name(&servers[0]), &["cluster", "clean"]);
        stopped.store(true, Ordering::Relaxed);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{errors}");
        assert!(errors.contains("are behind a load balancer"), "{errors}");
    });
}

#[test]
fn a_node_without_a_state_file_is_refused_although_a_file_has_its_list() {
    let ports = [free_port(), free_port()];
    let file = text_file(&format!("127.0.0.1|127.0.0.1|{}\n", ports[0]));
    let source = format!("--cluster-file={}", file.path().display());
    for forgetful in 0..2 {
        let servers = [0, 1].map(|index| {
            let listen = format!("-l127.0.0.1:{}", ports[index]);
            let mut flags = vec![&*listen, &source];
            if index != forgetful {
                flags.push(NODE_STATE);
            }
            Server::start_bare(&flags)
        });
        let keys = fill(Rules::Ketama, &[&servers[0]], "key", 50);
        let join = ["cluster", "join", &node(&servers[1])];
        let cause = format!("{}: it would forget a rebalance", node(&servers[forgetful]));
        larder_fails(&name(&servers[0]), &join, 2, &cause);
        assert_eq!(count(&servers[0], &keys), keys.len());
    }
}

#[test]
fn with_a_nodes_file_the_command_waits_for_the_new_list() {
    let flags = ["-U0", STATE, "-oidle_timeout=2"];
    let cluster = Cluster::new(2, &flags).with_file(&[0]).start();
    let keys = fill(Rules::Ketama, &[&cluster[0]], "key", 1000);
    // Operators need longer than clients. Clients have the old list until then, and their whole time after it.
    let refresh = Duration::from_secs(4);
    let change = |words: &[&str], count: usize, version: u32| {
        let words = [words, &["--placement", "ketama", "--refresh", "4"]].concat();
        let mut change = RunningChange::start(&cluster[0], &words);
        let mut lines = BufReader::new(change.errors())
            .lines()
            .map(|line| line.expect("text"));
        let asks = lines.find(|line| line.ends_with("Now change the list in --cluster-file to:"));
        assert!(asks.is_some());
        let list: Vec<String> = lines.by_ref().take(1 + count).collect();
        std::thread::sleep(refresh);
        let changed = Instant::now();
        cluster.declare(&list.join("\n"));
        let rest = std::thread::spawn(move || lines.count());
        let result = change.succeed();
        assert!(changed.elapsed() >= refresh, "{result}");
        rest.join().expect("a reader");
        let list = format!("version {version}, {count} nodes");
        assert!(result.starts_with(&list), "{result}");
    };
    change(&["join", &node(&cluster[1])], 2, 2);
    let both = cluster.servers();
    for server in &both {
        let mut own = keys.clone();
        own.retain(|key| owner(Rules::Ketama, &both, key).address() == server.address());
        assert_eq!(count(server, &own), own.len());
    }
    // The node that leaves is asked.
    change(&["leave", &name(&cluster[0])], 1, 3);
    assert_eq!(count(&cluster[1], &keys), keys.len());
}

#[test]
fn no_other_command_publishes_a_change_that_was_given_up() {
    let cluster = Cluster::new(4, &["-U0", STATE])
        .with_file(&[0, 1, 2])
        .start();
    let listed: [&Server; 3] = [&cluster[0], &cluster[1], &cluster[2]];
    let keys = fill(Rules::Ketama, &listed, "key", 300);
    // Interrupts a command when it asks for the new list, and returns what it has printed until then.
    let give_up = |words: &[&str]| {
        let mut change = RunningChange::start(&cluster[0], &[words, &QUICK[..]].concat());
        let lines = BufReader::new(change.errors()).lines();
        let mut printed = String::new();
        for line in lines.map_while(Result::ok) {
            printed += &line;
            if line.contains("Now change the list") {
                change.signal(Signal::KILL);
            }
        }
        assert!(printed.contains("Now change the list"), "{printed}");
        assert!(!change.end().status.success());
        printed
    };
    let join = ["join", &node(&cluster[3])];
    give_up(&join);
    // The same command starts over.
    assert!(!give_up(&join).contains("abandoning"));

    let printed = give_up(&["leave", &name(&cluster[2])]);
    let abandoned = format!(
        "abandoning an unpublished change, which adds {}",
        name(&cluster[3])
    );
    assert!(printed.contains(&abandoned), "{printed}");
    assert_eq!(count(&cluster[3], &keys), 0, "{printed}");

    let clean = ["cluster", "clean", "--placement=ketama", "--refresh=0.1"];
    let dry_run = larder(
        &name(&cluster[0]),
        &[&clean[..], &["--dry-run"]].concat(),
        b"",
    );
    let announced = String::from_utf8_lossy(&dry_run.stderr);
    assert!(announced.contains("would first abandon"), "{announced}");
    larder_ok(&name(&cluster[0]), &clean);
    let counts = listed.map(|server| count(server, &keys));
    assert_eq!(counts.iter().sum::<usize>(), keys.len());
    for server in listed {
        let mut own = keys.clone();
        own.retain(|key| owner(Rules::Ketama, &listed, key).address() == server.address());
        assert_eq!(count(server, &own), own.len());
    }
}

#[test]
fn a_node_that_hangs_before_it_reads_the_file_does_not_block_a_change_forever() {
    let cluster = Cluster::new(3, &["-U0", STATE]).with_file(&[0, 1]).start();
    fill(Rules::Ketama, &[&cluster[0], &cluster[1]], "key", 100);
    let join = ["join", &node(&cluster[2]), "--timeout=2"];
    let mut change = RunningChange::start(&cluster[0], &[&join, &QUICK[..]].concat());
    let mut lines = BufReader::new(change.errors())
        .lines()
        .map_while(Result::ok);
    assert!(lines.any(|line| line.contains("Now change the list")));
    cluster[1].pause();
    cluster.declare(&cluster.file_text(2, &[0, 1, 2]));
    assert!(wait_until(|| change.has_ended()));
    let errors = lines.collect::<Vec<_>>().join("\n");
    let hanging = node(&cluster[1]);
    assert!(
        errors.contains(&format!("lost contact with {hanging}")),
        "{errors}"
    );
    let last = errors.lines().last().expect("an error");
    assert!(
        last.contains(&format!("{hanging} does not answer")),
        "{errors}"
    );
    assert!(!change.end().status.success(), "{errors}");
}

#[test]
fn a_killed_change_of_dns_names_is_finished_by_repeating_it() {
    let cluster = Cluster::new(2, &["-U0", STATE, "--cluster-dns-names=FILES.nodes"]);
    let ports @ [old, new] = [0, 1].map(|index| cluster[index].port);
    cluster.declare(&format!("localhost:{old}\n"));
    let cluster = cluster.start();
    let keys = fill(Rules::Ketama, &[&cluster[0]], "key", 1000);
    let node = format!("localhost|127.0.0.1|{new}");
    let join = [&["join", &node], &QUICK[..]].concat();
    let mut change = RunningChange::start(&cluster[0], &join);
    let mut lines = BufReader::new(change.errors()).lines();
    let asks = lines.find(|line| line.as_ref().is_ok_and(|line| line.contains("Now change")));
    let asks = asks.expect("a line").expect("text");
    assert!(asks.contains("DNS or --cluster-dns-names"), "{asks}");
    let names: BTreeSet<_> = lines.take(2).collect::<Result<_, _>>().expect("lines");
    assert_eq!(names, ports.map(|port| format!("localhost:{port}")).into());
    change.signal(Signal::KILL);
    change.end();
    cluster.declare(&format!("localhost:{old}\nlocalhost:{new}\n"));
    await_nodes(&cluster[0], 2);
    let join = [&["cluster"], &join[..]].concat();
    let result = larder_ok(&name(&cluster[0]), &join);
    assert!(result.contains(", 2 nodes"), "{result}");
    assert!(result.contains("may have cost moving items"), "{result}");
    // The moving items are lost, but their keys can be written at once.
    let entries = ports.map(|port| format!("localhost|127.0.0.1|{port}").parse());
    let list = NodeList::new(1, entries.map(|it| it.expect("a node")).into()).expect("a list");
    let placement = Placement::new(Rules::Ketama, list.nodes(), &[]);
    let (moved, kept): (Vec<_>, Vec<_>) = keys.into_iter().partition(|key| {
        list.nodes()[placement.owner(key.as_bytes()).expect("a node")].port() == new
    });
    assert_eq!(count(&cluster[0], &kept), kept.len());
    assert_eq!([0, 1].map(|it| count(&cluster[it], &moved)), [0, 0]);
    store(&mut cluster[1].connect(), &format!("{} 1", moved[0]), "x");
}

#[test]
fn items_move_in_a_cluster_on_etcd() {
    needs!("etcd");
    let cluster = running_on_etcd(3);
    let first = cluster[0].address();
    let application = Application::new(Rules::Pymemcache, first, 4000);
    let last = cluster.nodes(&[2]);
    let (last_name, _) = last.split_once('|').expect("a node");
    let first = first.to_string();
    let application = change(application, &first, &["leave", last_name]);
    cluster.await_list(&[0, 1]);
    change(application, &first, &["join", &last]);
    cluster.await_list(&[0, 1, 2]);
}
