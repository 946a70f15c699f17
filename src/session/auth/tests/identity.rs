//! Tests of anonymous clients, client certificates, connection limits, and reloads of the users file.

use crate::auth::CertificateSubject;
use crate::auth::users_file::{self, Notation};
use crate::session::Next;
use crate::session::testing::{TestServer, packet, replies};

const DENIED: &str = "CLIENT_ERROR permission denied\r\n";

/// A server with both text and SASL authentication.
fn server(users: &str) -> TestServer {
    TestServer::with_users(users, |config| config.sasl = true)
}

fn certificate(subject: &str) -> Option<CertificateSubject> {
    Some(CertificateSubject::parse(subject).unwrap_or_default())
}

/// An authentication request in the text protocol.
fn login(name: &str, password: &str) -> String {
    let size = name.len() + 1 + password.len();
    format!("set _ _ _ {size}\r\n{name} {password}\r\n")
}

/// An authentication request in the binary protocol.
fn plain(name: &str, password: &str) -> Vec<u8> {
    let message = format!("\0{name}\0{password}");
    packet(0x21, b"", b"PLAIN", message.as_bytes())
}

fn get(key: &str) -> Vec<u8> {
    packet(0, b"", key.as_bytes(), b"")
}

/// Status of the first binary reply.
fn status(reply: &[u8]) -> Option<u16> {
    replies(reply).first().map(|reply| reply.1)
}

const GUESTS: &str = "root:root\nuser root +@all\nuser * +@read ~public:*\nuser *@:11212 +@read +@write ~shared:*\n\
                      user *@unix -@all\nuser *@127.0.0.2:11212 +@read\n";

#[test]
fn an_anonymous_client_has_the_permissions_of_its_listener() {
    let server = server(GUESTS);
    let mut root = server.client_of("root");
    for key in ["public:a", "shared:a", "own:a"] {
        let stored = root.request(&format!("set {key} 0 0 1\r\nx\r\n"));
        assert_eq!(stored, "STORED\r\n");
    }
    for (listener, readable, writable) in [
        ("127.0.0.1:11211", &["public:a"][..], &[][..]),
        ("[::1]:11211", &["public:a"], &[]),
        ("127.0.0.1:11212", &["shared:a"], &["shared:a"]),
        ("127.0.0.2:11212", &["public:a", "shared:a", "own:a"], &[]),
    ] {
        for key in ["public:a", "shared:a", "own:a"] {
            let mut anonymous = server.client_at(1, listener, None);
            let seen = anonymous.request(&format!("get {key}\r\nmg {key} v\r\n"));
            let hit = format!("VALUE {key} 0 1\r\nx\r\nEND\r\nVA 1\r\nx\r\n");
            let expected = if readable.contains(&key) {
                hit
            } else {
                DENIED.repeat(2)
            };
            assert_eq!(seen, expected, "{listener}");
            let mut anonymous = server.client_at(1, listener, None);
            let binary = status(&anonymous.send(&get(key)));
            let expected = if readable.contains(&key) { 0 } else { 0x20 };
            assert_eq!(binary, Some(expected), "{listener}");
            let mut anonymous = server.client_at(1, listener, None);
            let touched = anonymous.request(&format!("touch {key} 0\r\n"));
            let expected = if writable.contains(&key) {
                "TOUCHED\r\n"
            } else {
                DENIED
            };
            assert_eq!(touched, expected, "{listener}");
        }
    }
    // The users file allows anonymous clients nothing on the Unix socket, so they must authenticate there.
    let mut client = server.client_at(1, "unix", None);
    let unauthenticated = "CLIENT_ERROR unauthenticated\r\n";
    assert_eq!(client.request("get public:a\r\n"), unauthenticated);
    assert_eq!(client.request(&login("root", "root")), "STORED\r\n");
}

#[test]
fn an_anonymous_client_cannot_log_in_by_text_and_its_password_is_skipped() {
    let server = server(GUESTS);
    let mut client = server.client(1);
    let bad_format = "CLIENT_ERROR bad command line format\r\n";
    let request = format!("{}mn\r\n", login("root", "root"));
    client.expect_reply(&request, &format!("{bad_format}MN\r\n"));
    let request = "set any 0 0 9\r\nroot root\r\nget public:a\r\nget any\r\n";
    client.expect_reply(request, &format!("{DENIED}END\r\n{DENIED}"));
    let large = format!(
        "set own:a 0 0 5000\r\n{}\r\nmn\r\n",
        "\nmn\r\n".repeat(1000)
    );
    client.expect_reply(&large, &format!("{DENIED}MN\r\n"));
}

#[test]
fn a_failed_sasl_login_ends_the_anonymous_identity() {
    let server = server(GUESTS);
    let mut client = server.client(1);
    assert_eq!(status(&client.send(&get("public:a"))), Some(1));
    assert_eq!(status(&client.send(&get("own:a"))), Some(0x20));
    assert_eq!(status(&client.send(&plain("root", "root"))), Some(0));
    assert_eq!(status(&client.send(&get("own:a"))), Some(1));
    assert_eq!(status(&client.send(&plain("root", "wrong"))), Some(0x20));
    assert!(client.is_closed());
}

#[test]
fn without_an_anonymous_user_a_login_is_required() {
    let server = server("root:root\nuser root +@all\nuser *@unix +@read\n");
    let mut client = server.client(1);
    let answer = client.request("get a\r\n");
    assert_eq!(answer, "CLIENT_ERROR unauthenticated\r\n");
    assert!(client.datagram(b"get a\r\n").is_empty());
    let mut client = server.client_at(2, "unix", None);
    client.expect_reply("get a\r\n", "END\r\n");
}

#[test]
fn a_certificate_logs_its_user_in() {
    let users = "app1:pw\nuser app1 +@read\ncert app1 CN=app1\n\
                 user app2 +@read +@write ~app2:*\ncert app2 C=DE, O=Example, CN=app2\n\
                 cert app1 C=DE, CN=both\ncert app2 CN=both\n";
    let server = server(users);
    for (subject, reads, writes) in [
        ("O=Any, CN=app1", true, false),
        ("C=DE, O=Example, CN=app2", false, true),
        ("C=DE, CN=both", true, false),
        ("C=FR, CN=both", false, true),
    ] {
        let mut client = server.client_at(1, "unix", certificate(subject));
        let answer = client.request("get app1:x\r\n");
        assert_eq!(answer == "END\r\n", reads, "{subject}: {answer}");
        let answer = client.request("set app2:x 0 0 1\r\nx\r\n");
        assert_eq!(answer == "STORED\r\n", writes, "{subject}: {answer}");
        let mut client = server.client_at(1, "unix", certificate(subject));
        let expected = if reads { 1 } else { 0x20 };
        assert_eq!(status(&client.send(&get("app1:x"))), Some(expected));
    }
    for subject in ["CN=app2", "CN=app11", ""] {
        let mut client = server.client_at(1, "unix", certificate(subject));
        let answer = client.request("get app1:x\r\n");
        assert_eq!(answer, "CLIENT_ERROR unauthenticated\r\n", "{subject}");
    }
    // A user without a password cannot log in with an empty one.
    let mut client = server.client(1);
    let failed = "CLIENT_ERROR authentication failure\r\n";
    client.expect_reply(&login("app2", ""), failed);
}

#[test]
fn connections_of_a_user_are_limited() {
    let users = "app:pw\nuser app +@all conns=2\nroot:root\nuser root +@all\nuser *@unix +@read conns=1\n\
                 cert app CN=app\n";
    let server = server(users);
    let mut first = server.client_at(1, "unix", certificate("CN=app"));
    first.expect_reply("set a 0 0 1\r\nx\r\n", "STORED\r\n");
    let mut second = server.client(2);
    second.expect_reply(&login("app", "pw"), "STORED\r\n");
    let full = "SERVER_ERROR too many connections of this user\r\n";
    let mut third = server.client(3);
    third.expect_reply(&login("app", "pw"), full);
    assert_eq!(third.last, Some(Next::Close));
    let mut third = server.client(3);
    assert_eq!(status(&third.send(&plain("app", "pw"))), Some(0x86));
    assert!(third.is_closed());
    let mut third = server.client_at(3, "unix", certificate("CN=app"));
    assert_eq!(third.request("touch a 0\r\n"), DENIED, "anonymous instead");
    drop(third);
    // An anonymous client that authenticates no longer counts toward the anonymous user's connection limit.
    let mut anonymous = server.client_at(4, "unix", None);
    assert_eq!(status(&anonymous.send(&get("none"))), Some(1));
    let mut handshake = server.client_at(5, "unix", None);
    let unauthenticated = "CLIENT_ERROR unauthenticated\r\n";
    handshake.expect_reply("get none\r\n", unauthenticated);
    assert_eq!(status(&anonymous.send(&plain("root", "root"))), Some(0));
    let mut next = server.client_at(6, "unix", None);
    next.expect_reply("get none\r\n", "END\r\n");
    // Connections still count after a reload, until they close.
    server.reload_users(users).unwrap();
    let mut third = server.client(3);
    third.expect_reply(&login("app", "pw"), full);
    drop(first);
    let mut third = server.client(3);
    third.expect_reply(&login("app", "pw"), "STORED\r\n");
    let totals = server.shared.registry.totals();
    assert_eq!(totals.limited_connections, 4);
    assert_eq!(totals.auth_errors, 0, "the passwords were right");
}

#[test]
fn reloaded_permissions_apply_to_the_next_request() {
    let server = server("app:pw\n");
    let mut client = server.client(1);
    client.expect_reply(&login("app", "pw"), "STORED\r\n");
    let mut anonymous = server.client_at(2, "unix", None);
    let unauthenticated = "CLIENT_ERROR unauthenticated\r\n";
    anonymous.expect_reply("get a\r\n", unauthenticated);
    server
        .reload_users("app:pw\nuser app +@read ~a:*\nuser * +@read\n")
        .unwrap();
    client.expect_reply("get a:x\r\n", "END\r\n");
    client.expect_reply("get b:x\r\n", DENIED);
    client.expect_reply("delete a:x\r\n", DENIED);
    let mut anonymous = server.client_at(3, "unix", None);
    anonymous.expect_reply("get a\r\n", "END\r\n");
    server
        .reload_users("app:pw\nuser app +@all\nuser * +@read ~b:*\n")
        .unwrap();
    client.expect_reply("delete a:x\r\n", "NOT_FOUND\r\n");
    anonymous.expect_reply("get a\r\n", DENIED);
    server.reload_users("app:pw\n").unwrap();
    anonymous.expect_reply("get b:a\r\n", "");
    assert!(anonymous.is_closed());
}

#[test]
fn users_that_were_removed_or_have_a_new_password_are_disconnected() {
    let users = "a:pw\nb:pw\nc:pw\ncert c CN=c\n";
    let server = server(users);
    let log_in = |name: &str| {
        let mut client = server.client(1);
        client.expect_reply(&login(name, "pw"), "STORED\r\n");
        client
    };
    let mut a = log_in("a");
    let mut b = log_in("b");
    let mut c = log_in("c");
    let mut by_certificate = server.client_at(1, "unix", certificate("CN=c"));
    by_certificate.expect_reply("mn\r\n", "MN\r\n");
    let mut binary = server.client(1);
    assert_eq!(status(&binary.send(&plain("b", "pw"))), Some(0));
    server
        .reload_users("b:other\nc:pw\ncert c CN=other\n")
        .unwrap();
    for client in [&mut a, &mut b, &mut by_certificate, &mut binary] {
        client.expect_reply("set x 0 0 1\r\nx\r\n", "");
        assert_eq!(client.last, Some(Next::Abort));
    }
    c.expect_reply("get x\r\n", "END\r\n");
    // An invalid file changes nothing.
    server.reload_users("c\n").unwrap_err();
    c.expect_reply("get x\r\n", "END\r\n");
}

#[test]
fn unfinished_commands_end_when_their_permission_is_removed() {
    let users = "app:pw\n";
    let server = server(users);
    let log_in = |id| {
        let mut client = server.client(id);
        client.expect_reply(&login("app", "pw"), "STORED\r\n");
        client
    };
    let mut uploader = log_in(1);
    uploader.expect_reply("set large 0 0 100000\r\nxxxx", "");
    let mut unaffected = log_in(2);
    unaffected.expect_reply("set large 0 0 100000\r\nxxxx", "");
    let mut watcher = log_in(7);
    watcher.expect_reply("watch mutations\r\n", "OK\r\n");
    assert_eq!(watcher.last, Some(Next::Watch));
    // If the permissions are unchanged, unfinished commands continue.
    server.reload_users("app:pw\nuser app +@all\n").unwrap();
    let rest = "x".repeat(100_000 - 4);
    unaffected.expect_reply(&format!("{rest}\r\n"), "STORED\r\n");
    assert!(watcher.request("").contains("key=large"));
    assert_eq!(watcher.last, Some(Next::Watch));
    server.reload_users("app:pw\nuser app +@read\n").unwrap();
    uploader.expect_reply(&format!("{rest}\r\n"), "");
    assert!(uploader.is_closed());
    watcher.send(b"");
    assert!(watcher.is_closed());
    let mut reader = log_in(4);
    assert!(
        reader
            .request("get large\r\n")
            .contains("VALUE large 0 100000\r\n")
    );
}

#[test]
fn dangerous_and_ambiguous_users_files_are_rejected() {
    for (users, line, reason) in [
        ("a:b\nuser * +@write\n", 2, "anonymous clients must"),
        ("a:b\nuser * +@all\n", 2, "anonymous clients must"),
        ("a:b\nuser *@ +@read\n", 2, "expected *"),
        ("a:b\nuser *@host +@read\n", 2, "expected *"),
        (
            "user * +@read\nuser * +@admin\n",
            2,
            "this listener already has",
        ),
        (
            "a:b\ncert b CN=b\n",
            2,
            "this user has no password and no line",
        ),
        ("a:b\ncert a\n", 2, "expected cert NAME"),
        ("a:b\ncert a b\n", 2, "expected cert NAME"),
        ("a:b\ncert a CN=x\ncert a CN = x\n", 3, "this certificate"),
        (
            "a:b\nuser c +@read\n",
            2,
            "this user has no password and no certificate",
        ),
        ("a:b\nuser a\n", 2, "expected +@read"),
        ("a:b\nuser a conns=5\n", 2, "expected +@read"),
    ] {
        let (at, error) = users_file::parse(users.as_bytes(), [1; 32]).unwrap_err();
        assert_eq!(at, Some(line), "{users}");
        assert!(error.starts_with(reason), "{users}: {error}");
    }
    for users in ["user * +@read\n", "user a +@read\ncert a CN=a\n"] {
        users_file::parse(users.as_bytes(), [1; 32]).unwrap();
    }
}

#[test]
fn a_first_set_on_an_open_port_is_a_login_only_if_it_is_valid() {
    let server = server("root:root\nuser root +@all\nuser *@:11211 +@read +@write\n");
    let connect = || server.client_at(1, "127.0.0.1:11211", None);
    let is_root = "flush_prefix none\r\nverbosity 0\r\n";
    for split in 0..24 {
        let (start, rest) = "set auth 0 0 9\r\nroot root\r\n".split_at(split);
        let mut client = connect();
        assert_eq!(client.request(start) + &client.request(rest), "STORED\r\n");
        assert_eq!(client.request(is_root), "OK\r\nOK\r\n");
        assert_eq!(connect().request("get auth\r\n"), "END\r\n");
    }
    for value in ["root cause", "other root", "x", &"x".repeat(2000)] {
        let size = value.len();
        let mut client = connect();
        let replies = client.request(&format!(
            "set k 0 0 {size}\r\n{value}\r\nget k\r\n{is_root}"
        ));
        assert_eq!(
            replies,
            format!("STORED\r\nVALUE k 0 {size}\r\n{value}\r\nEND\r\nOK\r\n{DENIED}")
        );
    }
    assert_eq!(status(&connect().send(&get("k"))), Some(0));
}

#[test]
fn a_write_after_the_use_of_a_key_does_not_wait_for_a_password_hash() {
    let entry = users_file::entry("shop", b"secret", Notation::Argon2id, [3; 16]).unwrap();
    let users = format!("{entry}\nuser shop +@all\nuser *@:11211 +@read +@write\n");
    let is_stored = |server: &TestServer, before: &str, head: &str| {
        let mut client = server.client_at(1, "127.0.0.1:11211", None);
        let requests = format!("{before}\r\n{head}\r\nshop secret\r\nmg k\r\nmd k q\r\n");
        client.request(&requests).contains("HD\r\n")
    };
    // Here, a hash is computed at once. That it was not shows in a correct password that is taken for a value.
    for head in ["set k 0 0 11", "set k 0 0 11 noreply"] {
        for check in ["version", "stats settings"] {
            let server = server(&users);
            assert!(is_stored(&server, "get a", head));
            assert!(is_stored(&server, "delete a noreply", head));
            assert!(!is_stored(&server, check, head));
            assert!(!is_stored(&server, "get a", head));
        }
    }
}

#[test]
fn a_value_needs_no_hash_once_the_password_of_its_first_word_is_known() {
    let entry = users_file::entry("shop", b"secret", Notation::Argon2id, [3; 16]).unwrap();
    let server = server(&format!(
        "{entry}\nuser shop +@all\nroot:root\nuser root +@all\nuser *@:11211 +@read +@write\n"
    ));
    let users = server.shared.authenticator.users().unwrap();
    let needs_hash = |name: &str| {
        let result = users.check_quickly(name.as_bytes(), b"opens");
        matches!(result, crate::auth::LoginResult::Slow(_))
    };
    assert_eq!(
        ["shop", "root", "nobody"].map(needs_hash),
        [true, false, false]
    );
    let mut client = server.client_at(1, "127.0.0.1:11211", None);
    client.expect_reply("set auth 0 0 11\r\nshop secret\r\n", "STORED\r\n");
    assert!(!needs_hash("shop"));
}

#[test]
fn a_password_is_not_stored_after_other_requests_or_with_trailing_whitespace() {
    let server = server("root:root\nuser root +@all\nuser *@:11211 +@read +@write\n");
    let connect = || server.client_at(1, "127.0.0.1:11211", None);
    let many_gets = "mg none q\r\n".repeat(40);
    for before in [
        "",
        "version\r\n",
        "get a b\r\nget c\r\n",
        "add a 0 0 3\r\nget\r\n",
        "delete a\r\nincr a 1\r\nmg a\r\n",
        &many_gets,
    ] {
        for value in ["root root", "root root\n", "root root \r\n"] {
            let login = format!("set auth 0 0 {}\r\n{value}\r\n", value.len());
            let replies = connect().request(&format!("{before}{login}verbosity 0\r\n"));
            assert!(
                replies.ends_with("STORED\r\nOK\r\n"),
                "{before}{login}{replies}"
            );
            assert_eq!(
                connect().request("get auth\r\n"),
                "END\r\n",
                "{before}{login}"
            );
        }
    }
    let second = "set a 0 0 1\r\nx\r\nset b 0 0 9\r\nroot root\r\nmg b\r\n";
    assert_eq!(connect().request(second), "STORED\r\nSTORED\r\nHD\r\n");
}
