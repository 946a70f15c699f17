//! `--cluster-source file`.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::process::Signal;

use super::rebalance::{name, node};
use crate::support::cli::larder;
use crate::support::host::STATE;
use crate::support::process::wait_until;
use crate::support::server::run;
use crate::support::{Host, Server};

/// Starts a server with this nodes file, and a state file.
fn start(text: &str) -> Host {
    let mut host = Host::new(&["-U0", "--cluster-file=FILES.nodes", STATE, "-v"]);
    host.write("nodes", text);
    host.start(&[]);
    host
}

#[track_caller]
fn await_nodes(host: &Host, nodes: &str) -> u32 {
    let served = wait_until(|| host.list().1 == nodes);
    assert!(served, "{:?}\n{}", host.list(), host.log());
    host.list().0
}

fn read_list(server: &Server) -> (u32, String) {
    server.connect().node_list().expect("a list")
}

#[test]
fn doctor_compares_the_nodes_of_two_lists_and_not_their_versions() {
    let both = [(); 2].map(|()| start("version 1\na||11211\n"));
    let nodes = both.each_ref().map(|it| node(it));
    let serve = |host: &Host, version: u32, nodes: &[String]| {
        host.write(
            "nodes",
            format!("version {version}\n{}\n", nodes.join("\n")),
        );
        host.signal(Signal::HUP);
        assert!(wait_until(|| host.list().0 == version));
    };
    let warns = || {
        let output = larder(&name(&both[0]), &["doctor"], b"");
        String::from_utf8_lossy(&output.stdout).contains("different versions")
    };
    serve(&both[0], 2, &nodes);
    serve(&both[1], 3, &nodes);
    assert!(!warns());
    serve(&both[1], 4, &nodes[1..]);
    assert!(warns());
}

#[test]
fn a_changed_file_is_served_and_an_invalid_one_is_ignored() {
    let mut host = start("# two\nb|10.0.0.2|11211\na|10.0.0.1|11211\n");
    let (first, nodes) = host.list();
    assert_eq!(nodes, "a|10.0.0.1|11211 b|10.0.0.2|11211");

    // The file is polled.
    host.write("nodes", "a|10.0.0.1|11211\n");
    let second = await_nodes(&host, "a|10.0.0.1|11211");
    assert!(second > first);

    // Versions are in seconds, so the list changes in the next second at the earliest.
    host.write("nodes", "a|10.0.0.1|11211\nc||11211\n");
    host.signal(Signal::HUP);
    let third = await_nodes(&host, "a|10.0.0.1|11211 c||11211");
    assert!(third > second);

    host.write("nodes", "a|10.0.0.1|11211\nnonsense\n");
    host.signal(Signal::HUP);
    host.await_log("line 2");
    std::fs::remove_file(host.file("nodes")).expect("a file");
    host.signal(Signal::HUP);
    assert_eq!(host.list().0, third);

    // The state file keeps the list.
    host.start(&[]);
    assert_eq!(host.list(), (third, "a|10.0.0.1|11211 c||11211".to_owned()));
    host.write("nodes", "version 7\na|10.0.0.1|11211\n");
    host.await_log("version 7 is not above");
    assert_eq!(host.list().0, third);
}

#[test]
fn servers_agree_on_the_version_of_a_file_that_changes_twice_in_a_second() {
    let first = start("a|10.0.0.1|11211\n");
    let file = format!("--cluster-file={}", first.file("nodes").display());
    let second = Server::start(&[&file]);
    // Early in a second, so that both changes are in the same one.
    let early = || {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        now.expect("a time after 1970").subsec_millis() < 200
    };
    assert!(wait_until(early));
    first.write("nodes", "b|10.0.0.1|11211\n");
    first.signal(Signal::HUP);
    // Time for a server that would publish the first change immediately.
    let written = Instant::now();
    let is_late = || written.elapsed() > Duration::from_millis(300);
    wait_until(|| is_late() || first.list().1.starts_with('b'));
    first.write("nodes", "c|10.0.0.1|11211\n");
    await_nodes(&first, "c|10.0.0.1|11211");
    let agreed = wait_until(|| read_list(&second) == first.list());
    assert!(agreed, "{:?} and {:?}", read_list(&second), first.list());
}

#[test]
fn the_version_in_the_file_is_used() {
    let host = start("version 41\na|10.0.0.1|11211\n");
    assert_eq!(host.list(), (41, "a|10.0.0.1|11211".to_owned()));
    host.write("nodes", "version 42\nb|10.0.0.1|11211\n");
    assert_eq!(await_nodes(&host, "b|10.0.0.1|11211"), 42);
    let mut client = host.connect();
    client.send("config set cluster 0 10\r\n50\nc||1111\n\r\n");
    assert!(client.line().starts_with("CLIENT_ERROR"));
}

#[test]
fn a_damaged_state_file_counts_as_missing() {
    let mut host = start("version 8\na|10.0.0.1|11211\n");
    let state = host.file("state");
    assert_eq!(host.list().0, 8);
    let saved = std::fs::read_to_string(&state).expect("a list");
    for damaged in ["", &saved.replace("10.0.0.1", "10.0.0.9")] {
        std::fs::write(&state, damaged).expect("a file");
        // A version that the saved list would refuse.
        host.write("nodes", "version 7\na|10.0.0.1|11211\n");
        host.start(&[]);
        assert_eq!(host.list(), (7, "a|10.0.0.1|11211".to_owned()));
        host.await_log("starting without the last node list");
        let new = std::fs::read_to_string(&state).expect("a list");
        assert_eq!(new.lines().nth(1), Some("7"));
    }
}

#[test]
fn a_file_of_another_program_is_not_replaced_by_the_state() {
    let folder = tempfile::tempdir().expect("a folder");
    let nodes = folder.path().join("nodes");
    let text = "version 7\na|10.0.0.1|11211\n";
    std::fs::write(&nodes, text).expect("a file");
    let [file, state] = ["file", "state"].map(|it| format!("--cluster-{it}={}", nodes.display()));
    let server = Server::start(&[&file, &state]);
    assert_eq!(read_list(&server), (7, "a|10.0.0.1|11211".to_owned()));
    assert!(
        server.log().contains("the node list is not saved"),
        "{}",
        server.log()
    );
    assert_eq!(std::fs::read_to_string(&nodes).expect("a file"), text);
}

#[test]
fn invalid_cluster_settings_are_reported() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    std::fs::write(path("list"), "a|10.0.0.1|1\nb|10.0.0.1\n").expect("a file");
    let user: &[&str] = if crate::support::process::is_root() {
        &["-u", "root"]
    } else {
        &[]
    };
    let cases: &[(&[&str], &[&str])] = &[
        (&["--cluster-source=etcd"], &["--cluster-etcd"]),
        (&["--cluster-etcd=localhost:2379"], &["http://HOST:PORT"]),
        (
            &["--cluster-etcd=http://127.0.0.1:1", "--cluster-etcd-user=a"],
            &["--cluster-etcd-password-file"],
        ),
        (&["--cluster-file=NO"], &["--cluster-file", "NO"]),
        (&["--cluster-file=list"], &["list", "line 2"]),
        (&["--leave"], &["--leave", "needs --cluster-etcd"]),
        (
            &["--cluster-state=none/state"],
            &["none/state", "No such file"],
        ),
    ];
    for (flags, words) in cases {
        let mut all: Vec<String> = vec!["-l127.0.0.1".into(), "-p-1".into()];
        all.extend(user.iter().map(ToString::to_string));
        for flag in *flags {
            all.push(match flag.split_once('=') {
                Some((name, file)) if name.ends_with("file") || name.ends_with("state") => {
                    format!("{name}={}", path(file))
                }
                _ => (*flag).to_owned(),
            });
        }
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        let ended = run(&all, &[]);
        assert_ne!(ended.code, Some(0), "{flags:?}");
        for word in *words {
            assert!(ended.stderr.contains(word), "{flags:?}: {}", ended.stderr);
        }
        let checked = run(&[&all[..], &["--check-config"]].concat(), &[]);
        assert_eq!(checked.code, ended.code, "{flags:?}: {}", checked.stderr);
    }
}

#[test]
fn a_refused_list_is_reported_until_it_is_corrected() {
    let others = [(); 2].map(|()| Server::start(&[]));
    let [first, second] = others.each_ref().map(node);
    let mut host = start(&format!("version 1\n{first}\n"));
    let is_reported = |host: &Host| {
        [&["doctor", "--json"], &["cluster", "nodes"]].map(|command| {
            let output = larder(&name(host), command, b"");
            String::from_utf8_lossy(&output.stdout).contains("not above")
        })
    };
    host.write("nodes", format!("version 1\n{second}\n"));
    assert!(wait_until(|| is_reported(&host) == [true; 2]));
    host.start(&[]);
    assert!(wait_until(|| is_reported(&host) == [true; 2]));
    host.write("nodes", format!("version 2\n{second}\n"));
    assert!(wait_until(|| is_reported(&host) == [false; 2]));
}
