//! `larder`: connecting by TLS, login, binary protocol, and to several servers.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::cli::{
    LARDER, larder, larder_fails, larder_json, larder_ok, larder_with, shell_command,
};
use crate::support::server::{free_port, oracle};
use crate::support::terminal::Terminal;
use crate::support::third_party::needs;
use crate::support::{Authority, Server};

struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Self {
        let files = Self(tempfile::tempdir().expect("a folder"));
        for (name, text) in [
            ("users", "ann:secret\n"),
            ("password", "secret\n"),
            ("wrong", "guess\n"),
        ] {
            fs::write(files.0.path().join(name), text).expect("a file");
        }
        files
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_string_lossy().into_owned()
    }
}

#[test]
fn a_login_works_over_the_text_protocol() {
    needs!("memcached");
    let files = Files::new();
    let users = files.path("users");
    let mut servers = vec![Server::start(&["-Y", &users])];
    servers.push(Server::memcached(&["-Y", &users]));
    for server in &servers {
        let address = server.address().to_string();
        let right = files.path("password");
        let login = ["--user", "ann", "--password-file", &right];
        let with = |words: &[&str]| larder_ok(&address, &[&login[..], words].concat());
        with(&["version"]);
        with(&["set", "k", "hello"]);
        assert_eq!(with(&["get", "k"]), "hello");
        with(&["bench", "--yes", "--requests", "10", "--keys", "10"]);
        larder_fails(&address, &["get", "k"], 1, "use --user");
        let wrong = files.path("wrong");
        let guess = ["--user", "ann", "--password-file", &wrong, "version"];
        larder_fails(&address, &guess, 1, "authentication failure");
        let words = ["--password-file", &right, "version"];
        larder_fails(&address, &words, 2, "needs --user");
        // Both can come from the environment.
        let variables = [("LARDER_USER", "ann"), ("LARDER_PASSWORD", "secret")];
        let output = larder_with(&address, &["get", "k"], b"", &variables);
        assert_eq!(output.stdout, b"hello");
    }
}

#[test]
fn a_login_works_over_the_binary_protocol() {
    let files = Files::new();
    let users = files.path("users");
    let flags = ["-S", "-B", "binary", "-Y", &users];
    let server = Server::start(&flags);
    let address = server.address().to_string();
    let right = files.path("password");
    let login = ["--user", "ann", "--password-file", &right];
    for more in [&[][..], &["--binary"]] {
        let with = |words: &[&str]| larder_ok(&address, &[&login[..], more, words].concat());
        assert_eq!(with(&["version"]), "1.6.47\n");
        with(&["set", "k", "hello", "--flags", "7"]);
        assert_eq!(with(&["get", "k"]), "hello");
        assert_eq!(with(&["gat", "k", "100"]), "hello");
    }
    let bench = [
        "bench",
        "--yes",
        "--protocol",
        "binary",
        "--requests",
        "10",
        "--keys",
        "10",
    ];
    larder_ok(&address, &[&login[..], &bench].concat());
    let wrong = files.path("wrong");
    let guess = ["--user", "ann", "--password-file", &wrong, "version"];
    larder_fails(&address, &guess, 1, "refused");
    let keys = [&login[..], &["keys"]].concat();
    larder_fails(&address, &keys, 6, "needs the text protocol");
}

#[test]
fn no_password_is_sent_to_a_server_without_login() {
    needs!("memcached");
    let files = Files::new();
    let mut servers = vec![Server::start(&[])];
    servers.push(Server::memcached(&[]));
    let right = files.path("password");
    for server in &servers {
        let address = server.address().to_string();
        let words = ["--user", "ann", "--password-file", &right, "version"];
        let output = larder(&address, &words, b"");
        assert!(output.status.success());
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(errors.contains("needs no authentication"), "{errors}");
        assert_eq!(server.connect().stat("cmd_set"), 0);
    }
}

#[test]
fn a_given_user_logs_in_even_if_guests_are_allowed() {
    let files = Files::new();
    let users = files.path("users");
    fs::write(&users, "ann:secret\nuser ann +@all\nuser * +@read\n").expect("a file");
    let right = files.path("password");
    let set = ["--user", "ann", "--password-file", &right, "set", "k", "v"];
    let server = Server::start(&["-S", "-Y", &users]);
    let address = server.address().to_string();
    larder_fails(&address, &["set", "k", "v"], 1, "refused");
    larder_ok(&address, &set);
    assert_eq!(larder_ok(&address, &["get", "k"]), "v");
    // Over text, a permitted `set` would store the password.
    let server = Server::start(&["-Y", &users]);
    let address = server.address().to_string();
    larder_fails(&address, &set, 6, "SASL authentication (-S)");
    assert_eq!(server.connect().stat("cmd_set"), 0);
}

#[test]
fn the_password_is_read_from_the_terminal() {
    needs!("script");
    let files = Files::new();
    let server = Server::start(&["-Y", &files.path("users")]);
    let address = server.address().to_string();
    let line = format!("{} --user ann version", shell_command());
    let mut terminal = Terminal::run(&line, &[("LARDER_SERVER", &address)]);
    terminal.expect("Password of ann:");
    terminal.press("secret\n");
    terminal.expect("1.6.47");
    assert_eq!(terminal.wait(), Some(0));
}

#[test]
fn a_server_with_only_the_binary_protocol_is_recognized() {
    needs!("memcached");
    let server = Server::memcached(&["-B", "binary"]);
    let output = Command::new(LARDER)
        .args(["--timeout", "0.5", "get", "k"])
        .env("LARDER_SERVER", server.address().to_string())
        .output()
        .expect("the client program to start");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(4), "{errors}");
    assert!(errors.contains("--binary"), "{errors}");
}

#[test]
fn every_command_works_over_the_binary_protocol() {
    needs!("memcached");
    let mut servers = vec![Server::start(&["-B", "binary"])];
    servers.push(Server::memcached(&["-B", "binary"]));
    for server in &servers {
        let address = server.address().to_string();
        let binary = |words: &[&str]| larder_ok(&address, &[&["--binary"], words].concat());
        let fails_with = |words: &[&str], code, complaint| {
            larder_fails(&address, &[&["--binary"], words].concat(), code, complaint);
        };
        binary(&["add", "k", "b", "--flags", "7"]);
        fails_with(&["add", "k", "b"], 1, "exists already");
        binary(&["append", "k", "c"]);
        binary(&["prepend", "k", "a"]);
        assert_eq!(binary(&["get", "k"]), "abc");
        assert_eq!(larder_json(&address, &["--binary", "get", "k"])["flags"], 7);
        binary(&["replace", "k", "5"]);
        fails_with(&["replace", "none", "5"], 1, "not found");
        fails_with(&["append", "none", "5"], 1, "not found");
        fails_with(&["cas", "k", "6", "999999"], 1, "another cas");
        let cas = larder_json(&address, &["--binary", "get", "k"])["cas"].to_string();
        binary(&["cas", "k", "6", &cas]);
        assert_eq!(binary(&["incr", "k", "10"]), "16\n");
        assert_eq!(binary(&["decr", "k"]), "15\n");
        fails_with(&["incr", "none"], 1, "not found");
        binary(&["touch", "k", "100"]);
        fails_with(&["touch", "none", "100"], 1, "not found");
        assert_eq!(binary(&["gat", "k", "100"]), "15");
        assert!(binary(&["stats"]).contains("curr_items"));
        assert!(binary(&["stats", "settings"]).contains("maxbytes"));
        binary(&["touch", "k", "-1"]);
        fails_with(&["get", "k"], 1, "not found");
        binary(&["set", "k", "1"]);
        binary(&["flush", "--yes"]);
        fails_with(&["delete", "k"], 1, "not found");
    }
}

#[test]
fn asking_memcached_for_a_node_list_in_binary_does_not_wait_for_the_timeout() {
    needs!("memcached");
    let memcached = Server::memcached(&[]);
    let address = memcached.address().to_string();
    for (command, code) in [(["flush", "--yes"], 0), (["cluster", "nodes"], 6)] {
        let began = Instant::now();
        let mut larder = Command::new(LARDER);
        larder.args(["--timeout", "30", "--binary", "--server", &address]);
        let output = larder.args(command).output().expect("larder to start");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(began.elapsed() < Duration::from_secs(30), "{command:?}");
    }
}

/// larderd, and memcached if it supports TLS, with their addresses on `localhost`.
fn tls_servers(flags: &[&str]) -> Vec<(Server, String)> {
    let mut servers = vec![Server::start(flags)];
    let help = Command::new(oracle()).arg("-h").output();
    let help = help.expect("memcached to start").stdout;
    // memcached may have been built without TLS.
    if String::from_utf8_lossy(&help).contains("ssl_chain_cert") {
        servers.push(Server::memcached(flags));
    }
    let named = servers.into_iter().map(|server| {
        let address = format!("localhost:{}", server.address().port());
        (server, address)
    });
    named.collect()
}

fn text(path: PathBuf) -> String {
    path.to_string_lossy().into_owned()
}

#[test]
fn commands_work_over_tls() {
    needs!("memcached");
    let authority = Authority::new();
    let ca = text(authority.path("ca", "pem"));
    for (_server, address) in tls_servers(&["-Z", "-o", &authority.words()]) {
        let with = |words: &[&str]| larder_ok(&address, &[&["--tls-ca", &ca], words].concat());
        let value = "v".repeat(100_000);
        let words = ["--tls-ca", &ca, "set", "k", "-"];
        assert!(larder(&address, &words, value.as_bytes()).status.success());
        assert_eq!(with(&["get", "k"]), value);
        assert_eq!(with(&["keys"]), "k\n");
        let words = [
            "--tls-ca",
            &ca,
            "bench",
            "--yes",
            "--preload",
            "--verify",
            "--keys",
            "100",
        ];
        let load = [
            "--requests",
            "2000",
            "--connections",
            "3",
            "--depth",
            "1",
            "--value-size",
            "0-500",
        ];
        let seen = larder_json(&address, &[&words[..], &load].concat());
        assert_eq!(seen["all"]["requests"], 2000, "{seen}");
        assert_eq!(seen["misses"], 0);
        // Name and issuer of the certificate are checked.
        let name = [
            "--tls-ca",
            &ca,
            "--tls-server-name",
            "else.example",
            "version",
        ];
        larder_fails(&address, &name, 3, "TLS");
        let other = Authority::new();
        let other_ca = text(other.path("ca", "pem"));
        let words = ["--tls-ca", &other_ca, "version"];
        larder_fails(&address, &words, 3, "name its CA with --tls-ca");
        larder_fails(&address, &["version"], 4, "add --tls");
    }
    larder_fails(
        "/tmp/socket",
        &["--tls-ca", &ca, "version"],
        2,
        "unix socket",
    );
    larder_fails("", &["--tls-ca", "/none", "version"], 5, "/none");
}

#[test]
fn the_certificate_of_a_node_may_have_its_listed_name_or_its_address() {
    let authority = Authority::new();
    let ca = text(authority.path("ca", "pem"));
    let start = |host| {
        authority.sign_for_hosts(host, &[host]);
        Server::start_node(&["-Z", "-o", &authority.words_of(host)])
    };
    let [first, named, wrong] = ["127.0.0.1", "two.test", "else.test"].map(start);
    let run = |words: &[&str]| {
        let output = larder(
            &first.address().to_string(),
            &[&["--tls-ca", &ca], words].concat(),
            b"",
        );
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.success(), errors)
    };
    let join = |name: &str, server: &Server| {
        let node = format!("{name}|127.0.0.1|{}", server.address().port());
        run(&["cluster", "join", &node, "--no-move"])
    };
    let (is_joined, errors) = join("two.test", &named);
    assert!(is_joined && !errors.contains("TLS"), "{errors}");
    assert_eq!(run(&["--cluster", "version"]), (true, String::new()));

    let (_, errors) = join("three.test", &wrong);
    let expected = "not valid for three.test, only for else.test; when that is fixed";
    assert!(errors.contains(expected), "{errors}");
}

/// Requests and replies exceed the socket buffers. Not with memcached: the version of Debian 12 loses
/// pipelined requests over TLS.
#[test]
fn a_load_over_tls_reads_and_writes_at_the_same_time() {
    let authority = Authority::new();
    let ca = text(authority.path("ca", "pem"));
    let server = Server::start(&["-Z", "-m", "256", "-o", &authority.words()]);
    let address = format!("localhost:{}", server.address().port());
    let words = "bench --preload --verify --keys 100 --connections 2 --sets 50";
    let many = "--depth 16 --value-size 0-5000 --multiget 5 --requests 2000";
    let long = "--depth 64 --value-size 300000 --requests 300";
    for load in [many, long] {
        let words = words.split(' ').chain(load.split(' '));
        let words: Vec<&str> = ["--tls-ca", &ca].into_iter().chain(words).collect();
        let seen = larder_json(&address, &words);
        assert_eq!(seen["misses"], 0, "{seen}");
        assert_eq!(seen["errors"], 0, "{seen}");
    }
}

#[test]
fn a_client_certificate_is_sent_when_required() {
    needs!("memcached");
    let authority = Authority::new();
    authority.sign("app");
    let ca = text(authority.path("ca", "pem"));
    let cert = text(authority.path("app", "pem"));
    let key = text(authority.path("app", "key"));
    let words = format!("{},ssl_verify_mode=2", authority.words());
    for (_server, address) in tls_servers(&["-Z", "-o", &words]) {
        let shown = ["--tls-ca", &ca, "--tls-cert", &cert, "--tls-key", &key];
        larder_ok(&address, &[&shown[..], &["version"]].concat());
        larder_fails(&address, &["--tls-ca", &ca, "version"], 4, "");
        larder_fails(&address, &["--tls-key", &key, "version"], 2, "--tls-cert");
    }
}

#[test]
fn tls_to_a_plain_port_fails() {
    let server = Server::start(&[]);
    let authority = Authority::new();
    let ca = text(authority.path("ca", "pem"));
    let address = server.address().to_string();
    larder_fails(&address, &["--tls-ca", &ca, "version"], 3, "omit --tls");
}

#[test]
fn several_servers_are_queried_in_order() {
    let servers = [(); 2].map(|()| Server::start(&[]));
    let [one, two] = [0, 1].map(|index: usize| servers[index].address().to_string());
    let both = format!("{one},{two}");
    let text = larder_ok(&both, &["version"]);
    assert_eq!(text, format!("{one}\n1.6.47\n\n{two}\n1.6.47\n"));
    let text = larder_ok("", &["version", "--json", "-s", &one, "--server", &two]);
    let lines: Vec<serde_json::Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    assert_eq!(lines[0]["server"], one);
    assert_eq!(lines[1]["answer"]["version"], "1.6.47");
    larder_fails(&both, &["get", "k"], 2, "--placement");
    larder_fails(&both, &["monitor"], 2, "are 2; select one with --server");
    // A key is stored on the server that the client library would choose.
    let nodes = format!("{one},{two}").replace(':', "|");
    let nodes: Vec<String> = nodes
        .split(',')
        .map(|node| format!("127.0.0.1|{node}"))
        .collect();
    for key in ["a", "b", "c", "d", "e", "f"] {
        larder_ok(&both, &["--placement", "ketama-weighted", "set", key, "v"]);
        let words = [
            "cluster",
            "owner",
            key,
            "--client",
            "ketama-weighted",
            "--nodes",
            &nodes.join(","),
        ];
        let owner = larder_ok(&both, &words);
        assert_eq!(larder_ok(owner.trim(), &["get", key]), "v");
    }
    // An unreachable server is reported, and the others are still queried.
    let gone = format!("127.0.0.1:1,{two}");
    let output = larder(&gone, &["version"], b"");
    assert_eq!(output.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&output.stdout).contains("1.6.47"));
    assert!(String::from_utf8_lossy(&output.stderr).contains("127.0.0.1:1"));
}

#[test]
fn cluster_nodes_are_discovered() {
    needs!("memcached");
    let servers = [(); 2].map(|()| Server::start_node(&[]));
    let [one, two] = [0, 1].map(|index: usize| servers[index].address());
    let node = format!("127.0.0.1|127.0.0.1|{}", two.port());
    larder_ok(&one.to_string(), &["cluster", "join", &node]);
    let text = larder_ok(&one.to_string(), &["--cluster", "version"]);
    assert!(
        text.contains(&one.to_string()) && text.contains(&two.to_string()),
        "{text}"
    );
    let words = ["--cluster", "--placement", "dalli"];
    for key in ["a", "b", "c", "d", "e", "f"] {
        larder_ok(&one.to_string(), &[&words[..], &["set", key, "v"]].concat());
        let owner = ["cluster", "owner", key, "--client", "dalli"];
        let owner = larder_ok(&one.to_string(), &owner);
        assert_eq!(larder_ok(owner.trim(), &["get", key]), "v");
    }
    let memcached = Server::memcached(&[]);
    let address = memcached.address().to_string();
    larder_fails(&address, &["--cluster", "version"], 6, "not supported");
}

#[test]
fn certificates_that_signed_themselves_are_accepted_if_they_are_trusted() {
    needs!("memcached", "openssl");
    let authority = Authority::new();
    authority.trust_self_signed("server");
    authority.trust_self_signed("app");
    let [ca, cert] = ["ca", "app"].map(|name| text(authority.path(name, "pem")));
    let key = text(authority.path("app", "key"));
    let words = format!("{},ssl_verify_mode=2", authority.words());
    for (_server, address) in tls_servers(&["-Z", "-o", &words]) {
        let shown = ["--tls-cert", &cert, "--tls-key", &key, "--tls-ca"];
        larder_ok(&address, &[&shown[..], &[&ca, "version"]].concat());
        let other = Authority::new();
        let other_ca = text(other.path("ca", "pem"));
        let words = [&shown[..], &[&other_ca, "version"]].concat();
        larder_fails(&address, &words, 3, "name its CA with --tls-ca");
    }
}

#[test]
fn a_refused_connection_names_the_servers_of_this_host() {
    let server = Server::start(&["-l", "127.0.0.1"]);
    let expected = format!("larderd at {}", server.address());
    let nowhere = format!("127.0.0.1:{}", free_port());
    larder_fails(&nowhere, &["doctor"], 3, &expected);
    // The label is too long for DNS, so no name server is asked.
    larder_fails(&"x".repeat(64), &["doctor"], 3, "--server");
}
