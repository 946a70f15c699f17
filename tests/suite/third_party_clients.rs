//! Third-party clients and tools in plain text and binary.

use std::process::Command;

use rustix::process::Signal;

use crate::support::process::test_timeout_s;
use crate::support::third_party::{Library, in_path, needs, python, root, run};
use crate::support::{Server, Supervisor, path_text};

fn conversation(library: Library) {
    let server = Server::start(&[]);
    library.run_script(server.address().port(), &[]);
}

#[test]
fn pymemcache_works() {
    needs!("pymemcache");
    conversation(Library::Pymemcache);
}

#[test]
fn two_of_200_clients_compute_an_expired_value_in_its_grace_period() {
    needs!("Python clients");
    let script = root().join("tests/clients/stampede.py");
    for library in ["pymemcache", "django"] {
        for (flags, computations) in [(&["--grace", "page:=60,:1:page:=60"][..], 2), (&[], 200)] {
            let server = Server::start(flags);
            let port = server.address().port().to_string();
            let (code, text) = run(python().arg(&script).args([&port, library]), "");
            let wanted = format!("computations: {computations}\n");
            assert_eq!((code, text), (Some(0), wanted), "{library}");
        }
    }
}

/// The packaged unit has a state directory, with which a server can join a cluster at any time.
#[test]
fn meta_memcache_loses_no_update_with_a_state_directory_or_after_a_restart() {
    needs!("Python clients");
    let script = root().join("tests/clients/meta_memcache_cas.py");
    for option in ["--snapshot", "--memory-file"] {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("items");
        let manager = Supervisor::new();
        let environment = [
            ("NOTIFY_SOCKET", &*manager.path("notify")),
            ("STATE_DIRECTORY", path_text(directory.path())),
        ];
        for sum in ["200\n", "400\n"] {
            let mut server = Server::start_with(&["-m8", option, path_text(&file)], &environment);
            let port = server.address().port().to_string();
            let (code, text) = run(python().arg(&script).arg(port), "");
            assert_eq!((code, text.as_str()), (Some(0), sum), "{option}");
            server.signal(Signal::TERM);
            assert!(server.await_exit().success(), "{}", server.log());
        }
    }
}

#[test]
fn python_binary_memcached_works() {
    needs!("Python clients");
    conversation(Library::Bmemcached);
}

#[test]
fn pylibmc_works() {
    needs!("Python clients", "SASL modules");
    conversation(Library::Pylibmc);
}

#[test]
fn emcache_works() {
    needs!("Python clients");
    conversation(Library::Emcache);
}

#[test]
fn memjs_works() {
    needs!("Node.js clients");
    conversation(Library::Memjs);
}

#[test]
fn netcat_works() {
    needs!("nc");
    let nc = in_path("nc");
    let server = Server::start(&[]);
    let port = server.address().port().to_string();
    let input = "set greeting 0 60 5\r\nhello\r\nget greeting\r\nquit\r\n";
    let (_, text) = run(Command::new(nc).args(["127.0.0.1", &port]), input);
    assert_eq!(text, "STORED\r\nVALUE greeting 0 5\r\nhello\r\nEND\r\n");
}

#[test]
fn memccapable_passes_for_both_protocols() {
    needs!("memccapable");
    let tool = in_path("memccapable");
    let server = Server::start(&["-B", "auto"]);
    let port = server.address().port().to_string();
    let arguments = ["-h", "127.0.0.1", "-p", &port, "-t", "5"];
    let (code, text) = run(Command::new(tool).args(arguments), "");
    let passed = text.lines().filter(|line| line.contains("[pass]")).count();
    assert!(passed == 54 && code == Some(0), "{passed} of 54: {text}");
}

#[test]
fn memcdump_lists_every_key_of_a_small_cache() {
    needs!("memcdump");
    let tool = in_path("memcdump");
    let server = Server::start(&[]);
    let mut client = server.connect();
    let mut keys: Vec<String> = (0..30).map(|number| format!("key:{number}")).collect();
    for (key, size) in keys.iter().zip((0..).step_by(100)) {
        let value = "v".repeat(size);
        client.ask(format!("set {key} 0 0 {size}\r\n{value}\r\n"), "STORED\r\n");
    }
    let servers = format!("--servers={}", server.address());
    let (_, text) = run(Command::new(tool).arg(servers), "");
    let mut listed: Vec<&str> = text.lines().collect();
    listed.sort_unstable();
    keys.sort_unstable();
    assert_eq!(listed, keys);
}

#[test]
fn the_memcache_crate_works() {
    let server = Server::start(&[]);
    let url = format!(
        "memcache://{}?timeout={}&protocol=ascii",
        server.address(),
        test_timeout_s()
    );
    let client = memcache::connect(url).expect("a connection");
    client.set("number", 40, 0).expect("set");
    assert_eq!(client.increment("number", 2).expect("incr"), 42);
    assert_eq!(client.decrement("number", 1).expect("decr"), 41);
    client.set("text", "hello", 100).expect("set");
    client.append("text", ", world").expect("append");
    client.prepend("text", ">").expect("prepend");
    let text: Option<String> = client.get("text").expect("get");
    assert_eq!(text.as_deref(), Some(">hello, world"));
    client.add("text", "x", 0).expect("add");
    client.replace("text", "new", 0).expect("replace");
    assert!(client.touch("text", 10).expect("touch"));
    let many = client.gets::<String>(&["text", "none"]).expect("gets");
    assert_eq!(many.len(), 1);
    assert_eq!(many["text"], "new");
    let with_cas = client.gets::<(String, u32, Option<u64>)>(&["text"]);
    let cas = with_cas.expect("gets")["text"].2.expect("a cas");
    assert!(client.cas("text", "swapped", 0, cas).expect("cas"));
    assert!(!client.cas("text", "again", 0, cas).expect("cas"));
    let text: Option<String> = client.get("text").expect("get");
    assert_eq!(text.as_deref(), Some("swapped"));
    assert!(client.delete("text").expect("delete"));
    assert!(!client.delete("text").expect("delete"));
    client.flush().expect("flush");
    assert_eq!(client.get::<String>("number").expect("get"), None);
    let versions = client.version().expect("version");
    assert_eq!(versions[0].1, "1.6.47");
    assert_eq!(client.stats().expect("stats").len(), 1);
}
