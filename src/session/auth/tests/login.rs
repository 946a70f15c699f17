//! Tests of authentication over the text protocol.

use crate::auth::users_file::{self, Notation};
use crate::session::testing::TestServer;

fn server(users: &str) -> TestServer {
    TestServer::with_users(users, |_| ())
}

const USERS: &str = "foo:bar\nbaaaz:quux";

/// Replies to the requests of an unauthenticated client.
const BEFORE_LOGIN: &[(&str, &[&str])] = &[
    (
        "CLIENT_ERROR unauthenticated\r\n",
        &[
            "get a\r\n",
            "set a 0 0 7\n",
            "set a 0 0 -1\r\n",
            "version\r\n",
            "shutdown\r\n",
            "watch\r\n",
        ],
    ),
    (
        "CLIENT_ERROR bad authentication token format\r\n",
        &["set a 0 0 2\r\nhi\r\n"],
    ),
    (
        "CLIENT_ERROR authentication failure\r\n",
        &[
            "set a 0 0 7\r\nfoo bab\r\n",
            "set a 0 0 6\r\nfoo ba\r\n",
            "set a 0 0 8\r\nfoo barr\r\n",
            "set a 0 0 8\r\nfoo bar\0\r\n",
            "set a 0 0 4\r\nfoo \r\n",
            "ms a 7\r\nfoo bab\r\n",
        ],
    ),
    (
        "CLIENT_ERROR bad command line termination\r\n",
        &["set a 0 0 7\r\nfoo barXX"],
    ),
    (
        "CLIENT_ERROR auth token too long\r\n",
        &[
            "set a 0 0 16385\r\n",
            "set a 0 0 2147483646\r\n",
            "set a 0 0 18446744073709551615\r\n",
        ],
    ),
    (
        "",
        &[
            "quit\r\n",
            "\n\n\n\n\n\n\n\n",
            "\r\n\r\n\r\n",
            "a\n",
            "set\n",
            "\u{80}",
        ],
    ),
];

#[test]
fn nothing_is_served_before_login() {
    let requests = BEFORE_LOGIN
        .iter()
        .flat_map(|(reply, requests)| requests.iter().map(move |request| (request, reply)));
    for (request, expected) in requests {
        let server = server(USERS);
        let mut client = server.client(1);
        assert_eq!(client.request(request), *expected, "{request:?}");
        server.advance(2);
        let answer = client.send(b"get sentinel\r\n");
        if client.is_closed() {
            assert_eq!(answer, b"", "{request:?}");
        } else {
            assert_eq!(answer, b"CLIENT_ERROR unauthenticated\r\n", "{request:?}");
        }
        let totals = server.shared.registry.worker(0);
        assert_eq!(
            totals.cmd_get.get() + totals.cmd_set.get(),
            0,
            "{request:?}"
        );
    }
}

#[test]
fn binary_clients_are_disconnected_without_sasl() {
    let server = server(USERS);
    for code in 0..=255 {
        let mut client = server.client(1);
        let mut packet = [0; 24];
        packet[0] = 0x80;
        packet[1] = code;
        assert_eq!(client.send(&packet), b"", "{code:#x}");
        assert!(client.is_closed());
    }
}

#[test]
fn text_and_meta_work_after_login() {
    for (login, welcome) in [
        ("set foo 0 0 7\r\nfoo bar\r\n", "STORED\r\n"),
        ("set _ _ _ 7\r\nfoo bar\r\n", "STORED\r\n"),
        ("set _ _ _ 10\r\nbaaaz quux\r\n", "STORED\r\n"),
        ("ms _ 7\r\nfoo bar\r\n", "HD\r\n"),
    ] {
        let server = server(USERS);
        let mut client = server.client(1);
        let pipeline = format!("{login}set a 0 0 2\r\nhi\r\nmg a v\r\n");
        let expected = format!("{welcome}STORED\r\nVA 2\r\nhi\r\n");
        assert_eq!(client.send(pipeline.as_bytes()), expected.as_bytes());
        let totals = server.shared.registry.worker(0);
        assert_eq!((totals.auth_cmds.get(), totals.auth_errors.get()), (1, 0));
        // Other connections are not logged in.
        let mut other = server.client(2);
        other.expect_reply("get a\r\n", "CLIENT_ERROR unauthenticated\r\n");
    }
}

#[test]
fn a_login_can_arrive_byte_by_byte() {
    let server = server(USERS);
    let mut client = server.client(1);
    let mut answer = Vec::new();
    for byte in b"set foo 0 0 7\r\nfoo bar\r\nmn\r\n" {
        answer.extend(client.send(&[*byte]));
    }
    assert_eq!(answer, b"STORED\r\nMN\r\n");
}

#[test]
fn a_failed_login_closes_the_connection_before_the_next_attempt() {
    let server = server(USERS);
    let mut client = server.client(1);
    let replies = client.send(b"set a 0 0 7\r\nfoo bab\r\nset a 0 0 7\r\nfoo bar\r\n");
    assert_eq!(replies, b"CLIENT_ERROR authentication failure\r\n");
    assert!(client.is_closed());
    let totals = server.shared.registry.worker(0);
    assert_eq!((totals.auth_cmds.get(), totals.auth_errors.get()), (1, 1));
}

#[test]
fn input_and_replies_before_login_are_limited() {
    let server = server(USERS);
    let mut client = server.client(1);
    client.send(&[b'x'; 1025]);
    assert!(client.is_closed(), "a line without an end");
    let mut client = server.client(2);
    let mut line = vec![b'x'; 2000];
    line.extend(b"\r\n");
    client.send(&line);
    assert!(client.is_closed(), "a line with one");
    let mut client = server.client(3);
    let answer = client.send(&b"get abc\r\n".repeat(10_000));
    assert!(client.is_closed());
    assert!(answer.len() <= (4 << 10) + 64, "{}", answer.len());
}

#[test]
fn datagrams_are_ignored_if_a_login_is_required() {
    let server = server(USERS);
    let mut client = server.client(1);
    assert!(client.datagram(b"set a 0 0 7\r\nfoo bar\r\n").is_empty());
    assert!(client.datagram(b"version\r\n").is_empty());
}

#[test]
fn an_invalid_users_file_leaves_the_old_users() {
    let server = server(USERS);
    let can_log_in = |login: &str| {
        let mut client = server.client(1);
        let line = format!("set a 0 0 {}\r\n{login}\r\n", login.len());
        client.send(line.as_bytes()) == b"STORED\r\n"
    };
    assert!(can_log_in("foo bar") && !can_log_in("new pass"));
    let error = server.reload_users("new:pass\nbroken\n").unwrap_err();
    assert_eq!(error.line, Some(2));
    assert!(can_log_in("foo bar") && !can_log_in("new pass"));
    server.reload_users("new:pass\n").unwrap();
    assert!(!can_log_in("foo bar") && can_log_in("new pass"));
    std::fs::remove_file(server.shared.settings.at_startup().users_file().unwrap()).unwrap();
    server.shared.authenticator.reload().unwrap_err();
    assert!(can_log_in("new pass"));
}

#[test]
fn a_hashed_password_works() {
    let line = users_file::entry("anna", b"secret", Notation::Argon2id, [3; 16]).unwrap();
    let server = server(&line);
    let mut client = server.client(1);
    let wrong = client.send(b"set a 0 0 10\r\nanna wrong\r\n");
    assert_eq!(wrong, b"CLIENT_ERROR authentication failure\r\n");
    let mut client = server.client(2);
    let right = client.send(b"set a 0 0 11\r\nanna secret\r\nmn\r\n");
    assert_eq!(right, b"STORED\r\nMN\r\n");
}
