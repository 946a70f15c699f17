//! SASL login: PLAIN and SCRAM-SHA-256.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use base64ct::{Base64, Encoding};
use rustix::process::Signal;

use crate::support::packet::opcode::{AUTH, GET, LIST, STAT, STEP};
use crate::support::packet::{Packet, Reply, header};
use crate::support::process::{Running, is_root, resident_growth, settled_size, wait_until};
use crate::support::third_party::{self, in_path, needs};
use crate::support::{Client, Server, path_text, replace_file, server, text_file};

const SCRAM: &str = "SCRAM-SHA-256";

/// A plain password, and the example of RFC 7677 (`pencil`) as a hash in PostgreSQL's format.
const USERS: &str = "foo:bar\n\
    user:SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
    WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=\n";

#[track_caller]
fn ask(client: &mut Client, packet: &Packet) -> (u16, Vec<u8>) {
    client.send(packet.bytes(7));
    let reply = Reply::take(client).expect("a reply");
    assert_eq!(reply.opaque, 7);
    (reply.status, reply.value)
}

/// Logs in with PLAIN and returns the status.
fn plain(client: &mut Client, user: &str, password: &str) -> u16 {
    let message = format!("\0{user}\0{password}");
    ask(client, &Packet::new(AUTH, "PLAIN").value(message)).0
}

fn is_served(client: &mut Client) -> bool {
    // A failed login has closed the connection already.
    client.try_send(Packet::new(GET, "sentinel").bytes(7));
    match Reply::take(client).map(|reply| reply.status) {
        Some(1) => true,
        None | Some(0x20) => {
            client.expect_close();
            false
        }
        other => panic!("{other:x?}"),
    }
}

/// `gsasl --client`, which reads and writes SASL messages as lines of base64.
struct Gsasl {
    _process: Running,
    output: BufReader<ChildStdout>,
    input: ChildStdin,
}

impl Gsasl {
    fn start(mechanism: &str, user: &str, password: &str) -> Self {
        let mut command = Command::new(in_path("gsasl"));
        command.args(["--client", "--quiet", "--no-cb", "-m", mechanism]);
        command.args(["-a", user, "-p", password]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Running::start(command.stderr(Stdio::null()));
        let stdout = process.stdout.take().expect("a pipe");
        let input = process.stdin.take().expect("a pipe");
        let mut output = BufReader::new(stdout);
        let mut first = String::new();
        output.read_line(&mut first).expect("its mechanism");
        assert_eq!(first.trim(), mechanism);
        Self {
            _process: process,
            output,
            input,
        }
    }

    fn receive(&mut self) -> Vec<u8> {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("a line");
        Base64::decode_vec(line.trim()).expect("base64")
    }

    fn send_message(&mut self, message: &[u8]) {
        writeln!(self.input, "{}", Base64::encode_string(message)).expect("gsasl to listen");
    }

    /// Logs in. Returns the status and the number of challenges.
    fn log_in(mut self, client: &mut Client, mechanism: &str) -> (u16, u32) {
        let mut opcode = AUTH;
        let mut challenges = 0;
        loop {
            let message = self.receive();
            let (status, challenge) = ask(client, &Packet::new(opcode, mechanism).value(message));
            if status != 0x21 {
                return (status, challenges);
            }
            challenges += 1;
            opcode = STEP;
            // gsasl stops here if the server signature is wrong.
            self.send_message(&challenge);
        }
    }
}

#[test]
fn gsasl_logs_in_and_verifies_the_server() {
    needs!("gsasl");
    let users = text_file(USERS);
    let server = Server::start(&["-S", "-Y", path_text(users.path())]);
    for (mechanism, user, password, expected) in [
        ("PLAIN", "foo", "bar", (0, 0)),
        ("PLAIN", "user", "pencil", (0, 0)),
        ("PLAIN", "user", "pencils", (0x20, 0)),
        (SCRAM, "foo", "bar", (0, 2)),
        (SCRAM, "foo", "bar", (0, 2)),
        (SCRAM, "user", "pencil", (0, 2)),
        (SCRAM, "foo", "baz", (0x20, 1)),
        (SCRAM, "user", "bar", (0x20, 1)),
        (SCRAM, "unknown", "bar", (0x20, 1)),
    ] {
        let gsasl = Gsasl::start(mechanism, user, password);
        let mut client = server.connect();
        let (status, listed) = ask(&mut client, &Packet::new(LIST, ""));
        assert_eq!((status, &listed[..]), (0, &b"PLAIN SCRAM-SHA-256"[..]));
        let ended = gsasl.log_in(&mut client, mechanism);
        assert_eq!(ended, expected, "{mechanism} {user} {password}");
        assert_eq!(is_served(&mut client), ended.0 == 0);
    }
}

#[test]
fn memcached_sasl_pwdb_is_used_and_reloaded() {
    let users = text_file("foo@realm:bar\nanna:quux\n");
    let environment = [("MEMCACHED_SASL_PWDB", path_text(users.path()))];
    let server = Server::start_with(&["-S", "-v"], &environment);
    let can_log_in = |user: &str, password: &str| {
        let mut client = server.connect();
        plain(&mut client, user, password) == 0 && is_served(&mut client)
    };
    assert!(can_log_in("foo@realm", "bar") && can_log_in("anna@elsewhere", "quux"));
    // As with Cyrus SASL, a name without realm gets the host name.
    assert!(can_log_in("foo", "bar") && !can_log_in("foo@elsewhere", "bar"));
    assert!(!can_log_in("foo", "quux") && !can_log_in("anna", "bar"));
    // As with memcached, the text protocol is off.
    let mut text = server.connect();
    text.send("version\r\n");
    text.expect_close();
    let mut user = server.connect();
    assert_eq!(plain(&mut user, "anna", "quux"), 0);
    assert!(is_served(&mut user));

    let reload = |users_now: &str, line: &str| {
        replace_file(users.path(), users_now);
        server.signal(Signal::HUP);
        assert!(
            wait_until(|| server.log().contains(line)),
            "{}",
            server.log()
        );
    };
    let position = format!("{}:2: ", users.path().display());
    reload("new:pass\nbroken\n", &position);
    assert!(server.log().contains("users not reloaded"));
    assert!(can_log_in("anna", "quux") && !can_log_in("new", "pass"));
    reload("new:pass\n", "users reloaded");
    assert!(!can_log_in("anna", "quux") && can_log_in("new", "pass"));
    // Clients of removed users are closed.
    user.send(Packet::new(GET, "sentinel").bytes(7));
    user.expect_close();
}

#[test]
fn both_protocols_require_a_login_on_every_transport() {
    let users = text_file(USERS);
    let flags = ["-S", "-Y", path_text(users.path())];
    let unix = ["-S", "-Y", path_text(users.path()), "-s", "FOLDER/socket"];
    let tcp = Server::start(&flags);
    let unix = Server::start_bare(&unix);
    let connections: [&dyn Fn() -> Client; 2] =
        [&|| tcp.connect(), &|| Client::unix(&unix.socket())];
    for connect in connections {
        assert!(!is_served(&mut connect()));
        let mut client = connect();
        assert_eq!(plain(&mut client, "foo", "baz"), 0x20);
        assert!(!is_served(&mut client));
        let mut client = connect();
        assert_eq!(plain(&mut client, "foo", "bar"), 0);
        assert!(is_served(&mut client));
        let mut client = connect();
        client.ask("get a\r\n", "CLIENT_ERROR unauthenticated\r\n");
        client.ask("set _ 0 0 7\r\nfoo bar\r\n", "STORED\r\n");
        assert_eq!(
            client
                .find_stat("stats settings", "auth_enabled_sasl")
                .as_deref(),
            Some("yes")
        );
        assert_eq!(client.stat("auth_cmds"), 3);
        assert_eq!(client.stat("auth_errors"), 1);
    }
}

#[test]
fn hashes_of_both_methods_work() {
    let mut text = String::new();
    for (method, user) in [("argon2id", "anna"), ("scram-sha-256", "bert")] {
        let mut command = Command::new(server::larderd());
        command.args(["--hash-password", user, "--hash-method", method]);
        let (code, line) = third_party::run(&mut command, "secret\n");
        assert_eq!(code, Some(0), "{line}");
        assert!(line.starts_with(user) && !line.contains("secret"), "{line}");
        text.push_str(&line);
    }
    let users = text_file(&text);
    let server = Server::start(&["-S", "-Y", path_text(users.path())]);
    for user in ["anna", "bert"] {
        for (password, status) in [("secret", 0), ("secrets", 0x20)] {
            let mut client = server.connect();
            assert_eq!(plain(&mut client, user, password), status, "{user}");
            assert_eq!(is_served(&mut client), status == 0);
        }
    }
}

#[test]
fn settings_that_would_allow_access_without_login_are_refused() {
    let users = text_file(USERS);
    let bad = text_file("foo:bar\nbroken\n");
    let pwdb = [("MEMCACHED_SASL_PWDB", path_text(users.path()))];
    let bad_line = format!("{}:2: expected NAME:PASSWORD", bad.path().display());
    let missing = [("MEMCACHED_SASL_PWDB", "/no/such/file")];
    for (flags, environment, reason) in [
        (&["-S"][..], &[][..], "-S: no users are configured"),
        (&["-S", "-B", "binary"], &[], "MEMCACHED_SASL_PWDB"),
        (
            &["-S", "-B", "auto"],
            &pwdb,
            "text clients cannot authenticate",
        ),
        (
            &["-S", "-B", "ascii"],
            &pwdb,
            "text clients cannot authenticate",
        ),
        (
            &["-S", "-l", "proto[ascii]:127.0.0.1"],
            &pwdb,
            "text clients cannot authenticate",
        ),
        (
            &["-S", "-U", "-1"],
            &pwdb,
            "UDP clients cannot authenticate",
        ),
        (&["-S"], &missing, "/no/such/file: "),
        (&["-S", "-Y", path_text(bad.path())], &pwdb, &bad_line),
        (
            &["-Y", path_text(users.path()), "-B", "binary"],
            &[],
            "add -S",
        ),
    ] {
        let user: &[&str] = if is_root() { &["-u", "root"] } else { &[] };
        let flags = [user, &["-p", "-1"], flags].concat();
        let ended = server::run(&flags, environment);
        assert!(ended.code.is_some_and(|code| code != 0), "{flags:?}");
        assert!(ended.stderr.contains(reason), "{flags:?}: {}", ended.stderr);
    }
}

#[test]
fn unauthenticated_clients_use_no_memory() {
    let users = text_file(USERS);
    let server = Server::start(&["-S", "-Y", path_text(users.path())]);
    let before = settled_size(server.pid());
    let mut clients_without_login = Vec::new();
    for opcode in [AUTH, STEP].into_iter().cycle().take(64) {
        let mut client = server.connect();
        client.send(header(opcode, 5, 0, 1 << 30, 9));
        assert_eq!(Reply::take(&mut client).expect("a reply").status, 0x20);
        client.try_send(vec![b'x'; 64 << 10]);
        clients_without_login.push(client);
    }
    let mut client = server.connect();
    assert_eq!(plain(&mut client, "foo", "bar"), 0);
    assert_eq!(ask(&mut client, &Packet::new(STAT, "reset")).0, 0);
    assert!(is_served(&mut client));
    let growth = resident_growth(server.pid(), before);
    assert!(growth < 4 << 20, "grew by {growth} bytes");
}

#[test]
fn users_are_reloaded_while_sasl_clients_log_in() {
    let users = text_file("foo:bar\n");
    let server = Server::start(&["-S", "-Y", path_text(users.path()), "-v"]);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..4)
            .map(|_| {
                scope.spawn(|| {
                    let mut client = server.connect();
                    for _ in 0..100 {
                        assert_eq!(plain(&mut client, "foo", "bar"), 0);
                        assert!(is_served(&mut client));
                    }
                })
            })
            .collect();
        let reload = scope.spawn(|| {
            let mut count = 0_u32;
            while !done.load(Ordering::Relaxed) || count < 20 {
                let more = "x:y\n".repeat(count as usize % 2);
                replace_file(users.path(), format!("{more}foo:bar\n"));
                server.signal(Signal::HUP);
                count += 1;
                std::thread::yield_now();
            }
        });
        let ended: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
        done.store(true, Ordering::Relaxed);
        reload.join().expect("reloads");
        assert!(ended.iter().all(Result::is_ok));
    });
    assert!(wait_until(|| server.log().contains("users reloaded")));
    assert!(
        !server.log().contains("users not reloaded"),
        "{}",
        server.log()
    );
}

#[test]
fn a_login_on_an_open_port_does_not_count_as_an_anonymous_client() {
    for has_text_login in [true, false] {
        let port = server::free_port();
        let users = text_file(&format!(
            "foo:bar\nuser foo +@all\nuser *@:{port} +@read +@write\n"
        ));
        let users = path_text(users.path());
        let listen = format!("-l127.0.0.1:{port}");
        let server = if has_text_login {
            Server::start_bare(&[&listen, "-S", "-Y", users])
        } else {
            Server::start_bare_with(&[&listen, "-S"], &[("MEMCACHED_SASL_PWDB", users)])
        };
        let mut client = Client::tcp(server.address());
        assert_eq!(ask(&mut client, &Packet::new(LIST, "")).0, 0);
        assert_eq!(plain(&mut client, "foo", "bar"), 0);
        let mut was_used = || {
            client.send(Packet::new(STAT, "larder").bytes(7));
            let names = std::iter::from_fn(|| Reply::take(&mut client)).map(|reply| reply.key);
            let names = names.take_while(|name| !name.is_empty());
            names.filter(|name| name == b"open_listener_idle_s").count() == 1
        };
        assert!(!was_used());

        let mut anonymous = Client::tcp(server.address());
        assert_eq!(ask(&mut anonymous, &Packet::new(LIST, "")).0, 0);
        assert!(is_served(&mut anonymous));
        assert!(was_used());
    }
}
