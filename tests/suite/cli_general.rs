//! `larder` in general: examples of the help, exit codes, `bench` and `cluster`.

use std::io::BufRead;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use clap::Command as CommandLine;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::cli::{LARDER, command, larder, larder_fails, larder_json, larder_ok};
use crate::support::process::{Running, wait_until};
use crate::support::server::{free_port, remove_test_variables};
use crate::support::third_party::needs;
use crate::support::{Client, Server, path_text, text_file};

/// All examples of the help.
fn examples(command: &CommandLine) -> Vec<String> {
    let help = command.get_after_help().map(ToString::to_string);
    let own = help.unwrap_or_default();
    let own = own.lines().filter(|line| line.starts_with("  larder "));
    let mut all: Vec<String> = own.map(|line| line.trim().to_owned()).collect();
    for inner in command.get_subcommands() {
        all.extend(examples(inner));
    }
    all
}

/// Runs every example of the help in a shell, with the items that the examples use. Returns those
/// that failed.
fn run_examples(server: &Server) -> Vec<(String, Option<i32>, String)> {
    let address = server.address().to_string();
    let here = Path::new(LARDER).parent().expect("a folder");
    let folder = tempfile::tempdir().expect("a folder");
    let path = std::env::var("PATH").unwrap_or_default();
    let mut failed = Vec::new();
    let examples = examples(&larder::client::command());
    assert!(examples.len() >= larder::client::command().get_subcommands().count());
    let nodes = ["11298", "11299"].map(|port| (port, Server::start_node(&[])));
    let store_items = || {
        let sets = "set greeting 0 0 5\r\nhello\r\nset visits 0 0 1\r\n7\r\n";
        server.connect().ask(sets, "STORED\r\n".repeat(2));
    };
    for example in examples {
        let mut example = example.replace("memcached.example", &address);
        if nodes.iter().any(|(port, _)| example.contains(port)) {
            for (port, node) in &nodes {
                example = example.replace(port, &node.address().port().to_string());
            }
            // No requests show the hashing scheme.
            example += " --refresh=0.1 --placement=pymemcache";
        }
        if example.starts_with("larder cluster dev") {
            // Runs until it is stopped, see `cluster_dev_runs_until_it_is_stopped`.
            continue;
        }
        if example.starts_with("larder bench") {
            // There is no terminal for the question.
            example += " --yes";
        }
        // In a cluster, this server may not own the keys. `cluster clean` would rightly doubt its --placement.
        if !example.starts_with("larder cluster") {
            store_items();
        }
        let output = Command::new("/bin/sh")
            .args(["-c", &example])
            .current_dir(folder.path())
            .env("PATH", format!("{}:{path}", here.display()))
            .env("LARDER_SERVER", &address)
            .stdin(Stdio::null())
            .output()
            .expect("a shell");
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr).into_owned();
            failed.push((example, output.status.code(), errors));
        } else if example.starts_with("larder bench") {
            // Each later rebalance would migrate the thousands of items of the load test.
            server.connect().ask("flush_all\r\n", "OK\r\n");
            store_items();
        }
    }
    failed
}

#[test]
fn examples_of_the_help_work() {
    let failed = run_examples(&Server::start_node(&["--snapshot", "FOLDER/snapshot"]));
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn examples_work_with_memcached_or_report_what_is_not_supported() {
    needs!("memcached");
    let server = Server::memcached(&[]);
    for (example, code, errors) in run_examples(&server) {
        assert_eq!(code, Some(6), "{example}: {errors}");
        assert!(
            errors.contains("not supported by this server"),
            "{example}: {errors}"
        );
    }
}

#[test]
fn items_are_stored_read_and_deleted() {
    needs!("memcached");
    let mut servers = vec![Server::start(&[])];
    servers.push(Server::memcached(&[]));
    for server in &servers {
        let address = server.address().to_string();
        larder_ok(&address, &["set", "k", "hello", "--flags", "7"]);
        assert_eq!(larder_ok(&address, &["get", "k"]), "hello");
        let shown: serde_json::Value =
            serde_json::from_str(&larder_ok(&address, &["get", "k", "--json"])).expect("JSON");
        assert_eq!(shown["value"], "hello");
        assert_eq!(shown["flags"], 7);
        assert_eq!(shown["size"], 5);
        assert!(shown["cas"].is_u64());
        larder_ok(&address, &["delete", "k"]);
        larder_fails(&address, &["get", "k"], 1, "not found");
        larder_fails(&address, &["delete", "k"], 1, "not found");
    }
}

#[test]
fn binary_values_are_unchanged() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    let value: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    assert!(
        larder(&address, &["set", "k", "-"], &value)
            .status
            .success()
    );
    assert_eq!(larder(&address, &["get", "k"], b"").stdout, value);
    let shown: serde_json::Value =
        serde_json::from_str(&larder_ok(&address, &["get", "k", "--json"])).expect("JSON");
    assert!(shown["value_base64"].is_string());
    larder_ok(&address, &["set", "k", "-1"]);
    assert_eq!(larder_ok(&address, &["get", "k"]), "-1");
}

#[test]
fn stats_are_printed_as_lines_or_json() {
    let server = Server::start(&["-m", "100"]);
    let address = server.address().to_string();
    let text = larder_ok(&address, &["stats"]);
    assert!(text.lines().any(|line| line.starts_with("curr_items ")));
    let settings = larder_ok(&address, &["stats", "settings", "--json"]);
    let settings: serde_json::Value = serde_json::from_str(&settings).expect("JSON");
    assert_eq!(settings["maxbytes"], 100 << 20);
    assert_eq!(settings["evictions"], "on");
    assert_eq!(larder_ok(&address, &["version"]), "1.6.47\n");
    larder_fails(&address, &["stats", "nonsense"], 6, "not supported");
}

#[test]
fn a_unix_socket_is_accepted_as_server() {
    let server = Server::start_bare(&["-s", "FOLDER/socket"]);
    let path = server.socket().to_string_lossy().into_owned();
    assert_eq!(larder_ok("", &["--server", &path, "version"]), "1.6.47\n");
    assert_eq!(larder_ok("", &["version", "--server", &path]), "1.6.47\n");
    // The option has priority over the environment, before or after the command.
    let other = "/nonexistent/socket";
    assert_eq!(
        larder_ok(other, &["--server", &path, "version"]),
        "1.6.47\n"
    );
    assert_eq!(
        larder_ok(other, &["version", "--server", &path]),
        "1.6.47\n"
    );
    larder_fails(other, &["version"], 3, "/nonexistent/socket");
}

#[test]
fn exit_codes_depend_on_the_error() {
    let server = Server::start(&["-I", "1k"]);
    let address = server.address().to_string();
    let large = "x".repeat(2000);
    larder_fails(&address, &["set", "k", &large], 1, "too large");
    larder_fails(&address, &["get", "a b"], 2, "a key has");
    larder_fails(&address, &["get"], 2, "Usage");
    larder_fails(&address, &["nonsense"], 2, "nonsense");
    larder_fails(&address, &["get", "k", "--timeout", "0"], 2, "seconds");
    drop(server);
    larder_fails(&address, &["version"], 3, "cannot connect");
}

#[test]
fn a_server_at_its_connection_limit_is_named_as_the_cause() {
    let server = Server::start(&["-c", "2"]);
    let local = Server::start_bare(&["-c", "2", "-s", "FOLDER/socket"]);
    let path = local.socket();
    for (address, mut clients) in [
        (
            server.address().to_string(),
            [(); 2].map(|()| server.connect()),
        ),
        (
            path_text(&path).to_owned(),
            [(); 2].map(|()| Client::unix(&path)),
        ),
    ] {
        clients.iter_mut().for_each(Client::sync);
        for words in [
            &["get", "k"][..],
            &["keys"],
            &["get", "k", "--binary"],
            &["bench", "--yes", "--requests", "10"],
        ] {
            larder_fails(&address, words, 4, "the server is at its connection limit");
        }
    }
}

#[test]
fn a_server_that_does_not_answer_causes_a_timeout() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = silent.local_addr().expect("an address").to_string();
    let words = ["version", "--timeout", "0.05"];
    larder_fails(&address, &words, 4, "no reply in time");
    let words = ["bench", "--yes", "--requests", "10", "--timeout", "0.05"];
    larder_fails(&address, &words, 4, "no reply in time");
}

#[track_caller]
fn bench(server: &str, words: &[&str]) -> serde_json::Value {
    let mut all = vec!["bench", "--yes", "--json", "--verify"];
    all.extend_from_slice(words);
    serde_json::from_str(&larder_ok(server, &all)).expect("JSON")
}

#[test]
fn bench_sends_the_given_number_of_requests_in_every_protocol() {
    needs!("memcached");
    let mut servers = vec![Server::start(&[])];
    servers.push(Server::memcached(&[]));
    for server in &servers {
        let address = server.address().to_string();
        for protocol in ["text", "meta", "binary"] {
            for (depth, multiget) in [("1", "1"), ("16", "1"), ("3", "20")] {
                let words = [
                    "--preload",
                    "--keys",
                    "500",
                    "--requests",
                    "2000",
                    "--connections",
                    "7",
                    "--threads",
                    "2",
                    "--protocol",
                    protocol,
                    "--depth",
                    depth,
                    "--multiget",
                    multiget,
                    "--sets",
                    "25",
                    "--value-size",
                    "0-300",
                ];
                let seen = bench(&address, &words);
                let count = |name: &str| seen[name]["requests"].as_u64().expect("a count");
                assert_eq!(count("all"), 2000, "{seen}");
                assert_eq!(count("get") + count("set"), 2000);
                assert!((300..700).contains(&count("set")), "{seen}");
                let keys: u64 = multiget.parse().expect("a number");
                assert_eq!(seen["hits"].as_u64(), Some(count("get") * keys), "{seen}");
                assert_eq!(seen["misses"], 0);
                assert_eq!(seen["errors"], 0);
                assert!(seen["all"]["p99_us"].as_f64() > Some(0.0));
            }
        }
    }
}

#[test]
fn bench_with_cache_aside_stores_missing_keys() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    let words = [
        "--cache-aside",
        "--keys",
        "100",
        "--pick",
        "sequential",
        "--requests",
        "300",
        "--connections",
        "1",
        "--ttl",
        "100-200",
        "--value-size",
        "twitter",
    ];
    let seen = bench(&address, &words);
    assert_eq!(seen["misses"], 100);
    assert_eq!(seen["hits"], 200);
    assert_eq!(seen["set"]["requests"], 100);
    assert_eq!(server.connect().stat("curr_items"), 100);
    // One-time keys are never found.
    let words = [
        "--keys",
        "100",
        "--requests",
        "300",
        "--one-time",
        "100",
        "--sets",
        "0",
        "--pick",
        "zipf:1",
    ];
    assert_eq!(bench(&address, &words)["hits"], 0);
}

#[test]
fn bench_with_a_rate_sends_all_requests_and_no_more() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    let pid = server.pid().to_string();
    for more in [&[][..], &["--poisson", "--spin"]] {
        let mut words = vec![
            "--rate",
            "20000",
            "--requests",
            "2000",
            "--keys",
            "10",
            "--threads",
            "2",
            "--server-pid",
            &pid,
        ];
        words.extend_from_slice(more);
        let seen = bench(&address, &words);
        assert_eq!(seen["all"]["requests"], 2000);
        assert_eq!(seen["schedule"]["unsent"], 0);
        // The rate is never exceeded, also on a slow machine.
        let rate = seen["all"]["per_second"].as_f64().expect("a rate");
        assert!(rate > 0.0 && rate < 40_000.0, "{seen}");
        assert!(seen["server_cpu"]["us_per_request"].is_f64());
    }
}

#[test]
fn bench_with_verify_stops_at_a_wrong_value() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    bench(&address, &["--preload", "--keys", "10", "--requests", "10"]);
    let words = [
        "bench",
        "--verify",
        "--keys",
        "10",
        "--requests",
        "100",
        "--sets",
        "0",
    ];
    let other = [&words[..], &["--value-size", "101"]].concat();
    larder_fails(&address, &other, 4, "unexpected reply");
    let unverified: Vec<&str> = other
        .iter()
        .copied()
        .filter(|&word| word != "--verify")
        .collect();
    larder_ok(&address, &unverified);
    larder_fails(
        &address,
        &["bench", "--key-size", "9"],
        2,
        "must be 10 to 250",
    );
    larder_fails(
        &address,
        &["bench", "--connections", "1", "--threads", "2"],
        2,
        "connection",
    );
}

#[test]
fn cluster_nodes_lists_name_address_and_port() {
    needs!("memcached");
    let server = Server::start(&["--advertise", "cache-1.lan|10.0.0.1|7"]);
    let address = server.address().to_string();
    let text = larder_ok(&address, &["cluster", "nodes"]);
    let lines: Vec<Vec<&str>> = text
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert!(
        text.starts_with("Node list version 1, only this node"),
        "{text}"
    );
    assert_eq!(lines[3][..4], ["cache-1.lan", "10.0.0.1", "7", "self"]);
    let shown: serde_json::Value =
        serde_json::from_str(&larder_ok(&address, &["cluster", "nodes", "--json"])).expect("JSON");
    assert_eq!(shown["version"], 1);
    assert_eq!(shown["nodes"][0]["name"], "cache-1.lan");
    assert_eq!(shown["nodes"][0]["port"], 7);
    let memcached = Server::memcached(&[]);
    let address = memcached.address().to_string();
    larder_fails(&address, &["cluster", "nodes"], 6, "not supported");
}

#[test]
fn cluster_owner_depends_on_the_client_library() {
    let nodes = "10.0.0.1|10.0.0.1|11211,10.0.0.2|10.0.0.2|11211,10.0.0.3|10.0.0.3|11211";
    // No server is queried when the nodes are given.
    let nowhere = "127.0.0.1:1";
    let owner = |client: &str, key: &str| {
        larder_ok(
            nowhere,
            &[
                "cluster", "owner", key, "--client", client, "--nodes", nodes,
            ],
        )
    };
    assert_eq!(owner("ketama-weighted", "foo"), "10.0.0.2:11211\n");
    assert_eq!(owner("aws-java-default", "foo"), "10.0.0.1:11211\n");
    assert_eq!(owner("php-memcached", "user:2"), "10.0.0.3:11211\n");
    let all = larder_ok(
        nowhere,
        &["cluster", "owner", "foo", "bar", "--nodes", nodes, "--json"],
    );
    let all: serde_json::Value = serde_json::from_str(&all).expect("JSON");
    assert!(all.as_array().is_some_and(|all| all.len() >= 20), "{all}");
    larder_fails(
        nowhere,
        &["cluster", "owner", "foo", "--client", "x"],
        2,
        "known clients",
    );
    larder_fails(nowhere, &["cluster", "owner", "foo"], 3, "cannot connect");
}

#[test]
fn cluster_dev_does_not_change_another_server_on_its_port() {
    let server = Server::start(&["-l", "127.0.0.1"]);
    let address = server.address();
    let program = crate::support::server::larderd();
    let program = program.to_string_lossy();
    let port = address.port().to_string();
    let words = ["cluster", "dev", "--port", &port, "--larderd", &program];
    larder_fails("", &words, 5, "exited");
    let nodes = larder_ok(&address.to_string(), &["cluster", "nodes"]);
    assert!(nodes.contains("version 1,"), "{nodes}");
}

#[test]
fn the_nodes_of_cluster_dev_replicate() {
    let rule = "--copies=s:=gomemcache";
    for (words, stop) in [([rule, "--"], Signal::TERM), (["--", rule], Signal::USR1)] {
        let directory = tempfile::tempdir().expect("a directory");
        let port = free_port();
        let admin_port = free_port().to_string();
        let log = tempfile::NamedTempFile::new().expect("a file");
        let errors = || std::fs::read_to_string(log.path()).expect("text");
        let mut command = command();
        remove_test_variables(&mut command);
        command
            .args([
                "cluster",
                "dev",
                "--nodes",
                "2",
                "--port",
                &port.to_string(),
            ])
            .args(["--admin-port", &admin_port])
            .arg("--larderd")
            .arg(crate::support::server::larderd())
            .args(words)
            .args(["-m", "8", "-t", "1"])
            .env("TMPDIR", directory.path())
            .stdout(Stdio::piped())
            .stderr(log.reopen().expect("a file"));
        let mut child = Running::start_parent(&mut command);
        let mut lines = std::io::BufReader::new(child.stdout.take().expect("a pipe")).lines();
        let mut next_line = || lines.next().unwrap_or_else(|| panic!("{}", errors()));
        let nodes = [(); 2].map(|()| next_line().expect("a line"));
        for host in ["127.0.0.1", "127.0.0.2"] {
            let address = format!("{host}:{admin_port}");
            let url = format!("    http://{address}/");
            while next_line().expect("a line") != url {}
            let page = crate::admin::get(address.parse().expect("an address"), "/");
            assert_eq!(page.status, 200);
        }
        let owner = ["cluster", "owner", "s:1", "--client", "gomemcache"];
        let primary = usize::from(larder_ok(&nodes[0], &owner).contains("127.0.0.2"));
        larder_ok(&nodes[primary], &["set", "s:1", "cart"]);
        let replica = &nodes[1 - primary];
        let has_item = || larder_json(replica, &["stats"])["curr_items"] == 1;
        assert!(wait_until(has_item), "{words:?}: {}", errors());
        assert_eq!(larder_ok(replica, &["get", "s:1"]).trim_end(), "cart");

        child.signal(stop);
        assert!(child.wait().expect("a child").success());
        let left = std::fs::read_dir(directory.path()).expect("a directory");
        assert_eq!(left.count(), 0, "the state files are removed");
    }
}

#[test]
fn cluster_dev_runs_until_it_is_stopped() {
    let port = free_port();
    let mut command = command();
    command
        .args(["cluster", "dev", "--nodes", "3"])
        .args(["--port", &port.to_string()])
        .arg("--larderd")
        .arg(crate::support::server::larderd())
        .args(["--", "-m", "8", "-t", "1"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = Running::start_parent(&mut command);
    let mut output = std::io::BufReader::new(child.stdout.take().expect("a pipe"));
    let mut nodes = Vec::new();
    for _ in 0..3 {
        let mut line = String::new();
        output.read_line(&mut line).expect("a line");
        nodes.push(line.trim().to_owned());
    }
    for (number, node) in (1..).zip(&nodes) {
        assert_eq!(*node, format!("127.0.0.{number}:{port}"));
        let text = larder_ok(node, &["cluster", "nodes"]);
        assert!(text.contains("version 2,"), "{text}");
        assert_eq!(text.lines().count(), 6, "{text}");
        assert_eq!(text.matches(" self").count(), 1, "{text}");
    }
    // All nodes agree on the owner of a key.
    let owners: Vec<String> = nodes
        .iter()
        .map(|node| larder_ok(node, &["cluster", "owner", "k", "--client", "dalli"]))
        .collect();
    assert!(owners.iter().all(|owner| *owner == owners[0]), "{owners:?}");
    // A change on one node reaches all.
    let removed = format!("127.0.0.3:{port}");
    larder_ok(&nodes[0], &["cluster", "leave", &removed]);
    let two = larder_ok(&nodes[1], &["cluster", "nodes"]);
    assert!(
        wait_until(|| larder_ok(&nodes[1], &["cluster", "nodes"]).lines().count() == 5),
        "{two}"
    );
    larder_fails(&nodes[0], &["cluster", "leave", &removed], 1, "not found");
    larder_ok(
        &nodes[1],
        &["cluster", "join", &format!("127.0.0.3|127.0.0.3|{port}")],
    );
    assert!(
        wait_until(|| larder_ok(&nodes[0], &["cluster", "nodes"]).lines().count() == 6),
        "{two}"
    );

    // The others go on after the failure of one.
    let pid = larder_json(&nodes[1], &["info"])["pid"]
        .as_i64()
        .expect("a PID");
    let pid = Pid::from_raw(i32::try_from(pid).expect("a PID")).expect("a PID");
    kill_process(pid, Signal::KILL).expect("a process");
    let mut errors = std::io::BufReader::new(child.stderr.take().expect("a pipe")).lines();
    let exited = format!("larderd at {} exited: signal: 9", nodes[1]);
    assert!(errors.any(|line| line.expect("a line").contains(&exited)));
    larder_ok(&nodes[0], &["set", "k", "v"]);

    child.signal(Signal::TERM);
    assert!(child.wait().expect("a child").success());
    for node in &nodes {
        larder_fails(node, &["version"], 3, "cannot connect");
    }
}

#[test]
fn cluster_join_and_leave_update_every_node() {
    let servers = [(); 3].map(|()| Server::start_node(&[]));
    let [one, two, three] = [0, 1, 2].map(|index: usize| servers[index].address());
    let node = |address: std::net::SocketAddr| format!("127.0.0.1|127.0.0.1|{}", address.port());
    let run =
        |address: std::net::SocketAddr, words: &[&str]| larder_ok(&address.to_string(), words);
    run(one, &["cluster", "join", &node(two)]);
    let json = larder_json(&one.to_string(), &["cluster", "join", &node(three)]);
    assert_eq!((&json["version"], &json["nodes"]), (&3.into(), &3.into()));
    for server in [one, two, three] {
        let text = run(server, &["cluster", "nodes"]);
        assert!(text.contains("version 3,"), "{text}");
        assert_eq!(text.lines().count(), 6, "{text}");
    }
    // The removed node gets the list too, because clients may still query it.
    run(
        two,
        &["cluster", "leave", &format!("127.0.0.1:{}", one.port())],
    );
    for server in [one, two, three] {
        let text = run(server, &["cluster", "nodes"]);
        assert!(
            text.contains("version 4,") && !text.contains(&one.port().to_string()),
            "{text}"
        );
    }
    // A node that missed the change gets it when the command is repeated.
    let stale = format!("3\n{}\n", node(three));
    let request = format!("config set cluster 0 {}\r\n{stale}\r\n", stale.len());
    servers[2].connect().ask(request, "STORED\r\n");
    let again = format!("127.0.0.1:{}", one.port());
    run(two, &["cluster", "leave", &again]);
    for server in [two, three] {
        let text = run(server, &["cluster", "nodes"]);
        assert!(text.contains("version 5,"), "{text}");
    }
    let address = two.to_string();
    larder_fails(&address, &["cluster", "leave", &again], 1, "not found");
    larder_fails(
        &address,
        &["cluster", "leave", "127.0.0.1"],
        2,
        "use NAME:PORT",
    );
    larder_fails(
        &address,
        &["cluster", "join", "a_b||1"],
        2,
        "invalid node name",
    );
    let list = text_file(&node(two));
    let path = list.path().to_string_lossy();
    let declared = Server::start(&["--cluster-file", &path]);
    let address = declared.address().to_string();
    larder_fails(
        &address,
        &["cluster", "join", &node(one)],
        1,
        "change it there",
    );
}

#[test]
fn cluster_join_needs_admin_permission() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    let users = "ann:secret\nuser ann +@all\nbob:secret\nuser bob +@read +@write\n";
    std::fs::write(path("users"), users).expect("a file");
    std::fs::write(path("password"), "secret\n").expect("a file");
    let servers = [(); 2].map(|()| Server::start_node(&["-Y", &path("users")]));
    let [one, two] = [0, 1].map(|index: usize| servers[index].address());
    let node = format!("127.0.0.1|127.0.0.1|{}", two.port());
    let password = path("password");
    let join = |user| {
        let login = ["--user", user, "--password-file", &password];
        [&login[..], &["cluster", "join", &node]].concat()
    };
    larder_fails(&one.to_string(), &join("bob"), 1, "permission denied");
    larder_ok(&one.to_string(), &join("ann"));
    let nodes = [
        "--user",
        "bob",
        "--password-file",
        &password,
        "cluster",
        "nodes",
    ];
    for server in [one, two] {
        let text = larder_ok(&server.to_string(), &nodes);
        assert_eq!(text.lines().count(), 5, "{text}");
    }
}
