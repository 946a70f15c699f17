//! Tests of SASL authentication.

use std::assert_matches;

use crate::auth::users_file::{self, Notation};
use crate::config::Config;
use crate::session::testing::{self, TestClient, TestServer, header};

const GET: u8 = 0x00;
const SET: u8 = 0x01;
const QUIT: u8 = 0x07;
const NOOP: u8 = 0x0a;
const VERSION: u8 = 0x0b;
const GETKQ: u8 = 0x0d;
const STAT: u8 = 0x10;
const LIST: u8 = 0x20;
const AUTH: u8 = 0x21;
const STEP: u8 = 0x22;

const USERS: &str = "foo:bar\nanna@host:quux\n";
const FOO: &[u8] = b"\0foo\0bar";
const FAILED: (u16, &[u8]) = (0x20, b"Auth failure.");
const AUTHENTICATED: (u16, &[u8]) = (0, b"Authenticated");

/// A server with `-S` and, if `text`, with `-Y`.
fn server_of(users: &str, text: bool) -> TestServer {
    TestServer::with_users(users, |config| {
        config.sasl = true;
        config.sasl_users = config.auth_file.clone();
        config.auth_file = config.auth_file.take().filter(|_| text);
    })
}

fn server() -> TestServer {
    server_of(USERS, false)
}

fn packet(opcode: u8, key: &[u8], value: &[u8]) -> Vec<u8> {
    testing::packet(opcode, b"", key, value)
}

fn plain(message: &[u8]) -> Vec<u8> {
    packet(AUTH, b"PLAIN", message)
}

/// Status and body of each reply.
fn replies(bytes: &[u8]) -> Vec<(u16, &[u8])> {
    let replies = testing::replies(bytes).into_iter();
    replies.map(|(_, status, body)| (status, body)).collect()
}

/// Status and body of the only reply.
#[track_caller]
fn ask(client: &mut TestClient<'_>, packet: &[u8]) -> (u16, Vec<u8>) {
    let answer = client.send(packet);
    let replies = replies(&answer);
    assert_eq!(replies.len(), 1, "{replies:?}");
    (replies[0].0, replies[0].1.to_vec())
}

/// Sends a get. If it is refused, the connection must be closed.
fn is_logged_in(server: &TestServer, client: &mut TestClient<'_>) -> bool {
    server.advance(2);
    let answer = client.send(&packet(GET, b"sentinel", b""));
    match replies(&answer)[..] {
        [(1, b"Not found")] => true,
        [] | [FAILED] => {
            assert!(client.is_closed());
            false
        }
        ref other => panic!("{other:?}"),
    }
}

fn counted(server: &TestServer) -> (u64, u64) {
    let totals = server.shared.registry.worker(0);
    (totals.auth_cmds.get(), totals.auth_errors.get())
}

#[test]
fn only_mechanisms_and_version_are_served_before_login() {
    for opcode in 0..=0xff {
        let server = server();
        let mut client = server.client(1);
        match opcode {
            LIST => {
                let (status, body) = ask(&mut client, &packet(LIST, b"", b""));
                assert!(status == 0 && body.starts_with(b"PLAIN"), "{body:?}");
            }
            VERSION => {
                let answer = ask(&mut client, &packet(VERSION, b"", b""));
                assert_eq!(answer, (0, b"1.6.47".to_vec()));
            }
            AUTH | STEP => {}
            _ => {
                let shapes = [packet(opcode, b"", b""), packet(opcode, b"k", b"v")];
                for shape in shapes {
                    let mut client = server.client(2);
                    let (status, _) = ask(&mut client, &shape);
                    assert_matches!(status, 0x20 | 4, "{opcode:#x}: {status:#x}");
                    assert!(client.is_closed(), "{opcode:#x}");
                }
            }
        }
        assert!(!is_logged_in(&server, &mut client), "{opcode:#x}");
    }
    for (opcode, key) in [(GET, "k"), (GETKQ, "k"), (NOOP, ""), (QUIT, ""), (STAT, "")] {
        let server = server();
        let mut client = server.client(1);
        let mut pipeline = packet(opcode, key.as_bytes(), b"");
        pipeline.extend(plain(FOO));
        assert_eq!(replies(&client.send(&pipeline)), [FAILED], "{opcode:#x}");
        assert!(client.is_closed());
        assert_eq!(counted(&server), (0, 0));
    }
}

#[test]
fn requests_are_served_after_a_plain_login() {
    for (mechanism, message) in [
        ("PLAIN", &b"\0foo\0bar"[..]),
        ("plain", b"\0foo\0bar"),
        ("PLAIN", b"foo\0foo\0bar"),
        ("PLAIN", b"\0foo@any.host\0bar"),
        ("PLAIN", b"\0anna@host\0quux"),
    ] {
        let server = server();
        let mut client = server.client(1);
        let mut pipeline = packet(AUTH, mechanism.as_bytes(), message);
        pipeline.extend(packet(NOOP, b"", b""));
        let answer = client.send(&pipeline);
        assert_eq!(replies(&answer), [AUTHENTICATED, (0, b"")], "{message:?}");
        assert!(is_logged_in(&server, &mut client));
        assert_eq!(counted(&server), (1, 0));
        // Other connections are not logged in.
        assert!(!is_logged_in(&server, &mut server.client(2)));
    }
}

#[test]
fn a_sasl_login_can_arrive_byte_by_byte_in_two_messages() {
    let server = server();
    let mut client = server.client(1);
    let mut answer = Vec::new();
    let mut bytes = plain(b"");
    bytes.extend(packet(VERSION, b"", b""));
    bytes.extend(packet(LIST, b"", b""));
    bytes.extend(packet(STEP, b"PLAIN", FOO));
    for byte in bytes {
        answer.extend(client.send(&[byte]));
    }
    let replies = replies(&answer);
    assert_eq!(replies[0], (0x21, &b""[..]));
    assert_eq!(replies[3], AUTHENTICATED);
    assert!(is_logged_in(&server, &mut client));
    assert_eq!(counted(&server), (1, 0));
}

#[test]
fn malformed_and_wrong_logins_fail() {
    let long = [b'x'; 600];
    let long_password = [b"\0foo\0", &long[..]].concat();
    let long_name = [b"\0", &long[..300], b"\0bar"].concat();
    for message in [
        &b"\0foo\0baz"[..],
        b"\0foo\0ba",
        b"\0foo\0barr",
        b"\0foo\0bar\0",
        b"\0foo\0bar\0more",
        b"\0foo\0",
        b"\0\0bar",
        b"\0\0",
        b"\0",
        b"foo bar",
        b"foo\0bar",
        b"\0nobody\0bar",
        b"anna@host\0foo\0bar",
        b"fo\0foo\0bar",
        b"\0anna\0quu",
        b"\0foo\0b\xffr",
        &long_password,
        &long_name,
    ] {
        let server = server();
        let mut client = server.client(1);
        let answer = client.send(&plain(message));
        assert_eq!(replies(&answer), [FAILED], "{message:?}");
        assert_eq!(counted(&server), (1, 1));
        assert!(!is_logged_in(&server, &mut client), "{message:?}");
    }
    for mechanism in [
        "PLAI",
        "PLAIN2",
        "PLAIN\0",
        "CRAM-MD5",
        "EXTERNAL",
        "ANONYMOUS",
        " ",
    ] {
        let server = server();
        let mut client = server.client(1);
        let answer = client.send(&packet(AUTH, mechanism.as_bytes(), FOO));
        assert_eq!(replies(&answer), [FAILED], "{mechanism:?}");
        assert!(!is_logged_in(&server, &mut client), "{mechanism:?}");
    }
}

#[test]
fn a_step_without_an_exchange_fails() {
    let step = packet(STEP, b"PLAIN", FOO);
    let server = server();
    let mut client = server.client(1);
    assert_eq!(replies(&client.send(&step)), [FAILED]);
    assert!(!is_logged_in(&server, &mut client));
    // A SASL step is also refused after a successful login.
    let mut client = server.client(3);
    ask(&mut client, &plain(FOO));
    assert_eq!(replies(&client.send(&step)), [FAILED]);
    assert!(!is_logged_in(&server, &mut client));
    // An exchange may start with an empty message, but a second empty message is refused.
    let mut client = server.client(4);
    ask(&mut client, &plain(b""));
    assert_eq!(
        replies(&client.send(&packet(STEP, b"PLAIN", b""))),
        [FAILED]
    );
    assert!(!is_logged_in(&server, &mut client));
}

#[test]
fn each_login_attempt_ends_the_previous_login() {
    let server = server();
    // A success, then a failure or an unfinished login.
    let unfinished: [&[u8]; 4] = [
        &plain(b"\0foo\0baz"),
        &packet(AUTH, b"NOSUCH", FOO),
        &plain(b""),
        &plain(FOO)[..30],
    ];
    for message in unfinished {
        let mut client = server.client(2);
        ask(&mut client, &plain(FOO));
        assert!(is_logged_in(&server, &mut client));
        client.send(message);
        server.advance(1);
        // If only part of the packet was sent, send the rest before checking the login.
        let rest = if message.len() == 30 {
            &plain(b"\0foo\0baz")[30..]
        } else {
            b""
        };
        client.send(rest);
        assert!(!is_logged_in(&server, &mut client), "{message:?}");
    }
    // A client can log in as another user. Listing the mechanisms does not log out.
    let mut client = server.client(3);
    ask(&mut client, &plain(FOO));
    ask(&mut client, &packet(LIST, b"", b""));
    assert!(is_logged_in(&server, &mut client));
    let (status, _) = ask(&mut client, &plain(b"\0anna@host\0quux"));
    assert!(status == 0 && is_logged_in(&server, &mut client));
}

#[test]
fn a_failure_closes_even_after_a_successful_login() {
    let server = server();
    let mut client = server.client(1);
    assert_eq!(replies(&client.send(&plain(FOO))), [AUTHENTICATED]);
    assert_eq!(replies(&client.send(&plain(b"\0foo\0baz"))), [FAILED]);
    assert!(client.is_closed());
    assert_eq!(counted(&server), (2, 1));
}

#[test]
fn a_long_mechanism_name_is_not_a_login_attempt() {
    let server = server();
    for size in [33, 40, 65, 250] {
        let mut client = server.client(1);
        let mut pipeline = packet(AUTH, &vec![b'X'; size], FOO);
        pipeline.extend(packet(STEP, &vec![b'X'; size], &[0; 70_000]));
        pipeline.extend(plain(FOO));
        let answer = client.send(&pipeline);
        let invalid = (4, &b"Invalid arguments"[..]);
        assert_eq!(
            replies(&answer),
            [invalid, invalid, AUTHENTICATED],
            "{size}"
        );
    }
    assert_eq!(counted(&server), (4, 0));
    let mut client = server.client(2);
    assert_eq!(ask(&mut client, &packet(AUTH, &[b'X'; 251], FOO)).0, 4);
    assert!(client.is_closed());
    let mut client = server.client(3);
    assert_eq!(ask(&mut client, &packet(AUTH, b"", FOO)).0, 4);
    assert!(client.is_closed());
}

#[test]
fn a_large_message_fails_without_being_buffered() {
    let server = server();
    let mut client = server.client(1);
    // The reply is sent before the body arrives, and the body is skipped.
    assert_eq!(replies(&client.send(&header(AUTH, 0, 5, 70_005))), [FAILED]);
    assert!(client.is_closed());
    assert_eq!(counted(&server), (1, 1));
}

#[test]
fn impossible_sizes_are_rejected_from_the_header() {
    for (opcode, key_size, body_size, expected) in [
        (AUTH, 32, 1, 0x81),
        (STEP, 32, 1, 0x81),
        (AUTH, 5, 0xffff_ffe8, 4),
        (STEP, 5, 0xffff_ffff, 4),
        (AUTH, 5, 0x8000_0000, 4),
        (STEP, 5, 0x7fff_ffff, 4),
        (SET, 250, 0, 0x81),
        (LIST, 5, 5, 4),
        (VERSION, 0, 5, 4),
    ] {
        let server = server();
        let mut client = server.client(1);
        let mut bytes = header(opcode, 0, key_size, body_size);
        assert_eq!(ask(&mut client, &bytes).0, expected, "{opcode:#x}");
        assert!(client.is_closed());
        bytes.extend([b'A'; 1024]);
        let mut client = server.client(2);
        assert_eq!(ask(&mut client, &bytes).0, expected, "{opcode:#x}");
        assert!(client.is_closed());
    }
}

#[test]
fn replies_before_login_are_limited() {
    let server = server();
    for request in [packet(VERSION, b"", b""), packet(LIST, b"", b"")] {
        let mut client = server.client(1);
        let answer = client.send(&request.repeat(10_000));
        assert!(client.is_closed());
        assert!(answer.len() <= (4 << 10) + 64, "{}", answer.len());
    }
}

#[test]
fn text_needs_its_own_login() {
    let login = b"set any 0 0 7\r\nfoo bar\r\n";
    let server = server();
    for request in [&b"get a\r\n"[..], login, b"version\r\n", b"mn\r\n"] {
        let mut client = server.client(1);
        assert_eq!(client.send(request), b"");
        assert!(client.is_closed());
    }
    let server = server_of(USERS, true);
    let mut client = server.client(1);
    client.expect_reply("get a\r\n", "CLIENT_ERROR unauthenticated\r\n");
    assert_eq!(client.send(login), b"STORED\r\n");
    client.expect_reply("set a 0 0 1\r\nx\r\n", "STORED\r\n");
    let mut client = server.client(2);
    assert_eq!(replies(&client.send(&plain(FOO))), [AUTHENTICATED]);
    assert!(is_logged_in(&server, &mut client));
    // The first byte decides the protocol of the connection.
    let mut client = server.client(3);
    client.send(b"get a\r\n");
    client.send(&plain(FOO));
    assert!(client.is_closed());
    let mut client = server.client(4);
    client.send(&packet(VERSION, b"", b""));
    assert_eq!(client.send(login), b"");
    assert!(client.is_closed());
}

#[test]
fn datagrams_are_ignored_with_sasl() {
    let server = server();
    let mut client = server.client(1);
    assert!(client.datagram(&plain(FOO)).is_empty());
    assert!(client.datagram(&packet(GET, b"a", b"")).is_empty());
    assert!(client.datagram(b"get a\r\n").is_empty());
}

#[test]
fn plain_works_with_a_hashed_password() {
    let line = users_file::entry("anna", b"secret", Notation::Argon2id, [3; 16]).unwrap();
    let server = server_of(&line, false);
    let mut client = server.client(1);
    assert_eq!(replies(&client.send(&plain(b"\0anna\0wrong"))), [FAILED]);
    let mut client = server.client(2);
    let answer = client.send(&plain(b"\0anna\0secret"));
    assert_eq!(replies(&answer), [AUTHENTICATED]);
    assert!(is_logged_in(&server, &mut client));
}

#[test]
fn without_sasl_its_commands_are_unknown_and_skipped() {
    let server = TestServer::new(Config::default());
    let mut client = server.client(1);
    let mut pipeline = packet(LIST, b"", b"");
    pipeline.extend(plain(FOO));
    pipeline.extend(packet(STEP, b"PLAIN", FOO));
    pipeline.extend(packet(NOOP, b"", b""));
    let unknown = (0x81, &b"Unknown command"[..]);
    let answer = client.send(&pipeline);
    assert_eq!(replies(&answer), [unknown, unknown, unknown, (0, b"")]);
}

/// The client's final message for user `foo`, and the server signature to expect (RFC 5802).
fn client_final(bare: &str, server_first: &[u8], password: &[u8]) -> (Vec<u8>, Vec<u8>) {
    use crate::scram;
    use base64ct::{Base64, Encoding};
    let mac = |key: &_, text: &[u8]| scram::keyed(key, &[text]);
    let server_first = std::str::from_utf8(server_first).unwrap();
    let mut parts = server_first.splitn(3, ',');
    let nonce = parts.next().unwrap();
    let salt = Base64::decode_vec(&parts.next().unwrap()[2..]).unwrap();
    let iterations = parts.next().unwrap()[2..].parse().unwrap();
    let salted = scram::salted(password, &salt, iterations);
    let key = mac(&salted, b"Client Key");
    let signed = format!("{bare},{server_first},c=biws,{nonce}");
    let mut proof = mac(&scram::sha256(&key), signed.as_bytes());
    for (byte, key) in proof.iter_mut().zip(key) {
        *byte ^= key;
    }
    let proof = Base64::encode_string(&proof);
    let signature = mac(&mac(&salted, b"Server Key"), signed.as_bytes());
    let signature = format!("v={}", Base64::encode_string(&signature));
    let last = format!("c=biws,{nonce},p={proof}");
    (last.into_bytes(), signature.into_bytes())
}

const SCRAM: &[u8] = b"SCRAM-SHA-256";
const BARE: &str = "n=foo,r=abcdefgh";

/// Starts authenticating as `foo` and returns the server's first message.
fn begin(client: &mut TestClient<'_>) -> Vec<u8> {
    let (status, server_first) = ask(
        client,
        &packet(AUTH, SCRAM, format!("n,,{BARE}").as_bytes()),
    );
    assert_eq!(status, 0x21);
    assert!(server_first.starts_with(b"r=abcdefgh"), "{server_first:?}");
    server_first
}

#[test]
fn scram_logs_in_with_three_messages() {
    let entry = users_file::entry("foo", b"bar", Notation::Scram, [5; 16]).unwrap();
    for users in ["foo:bar\n", &entry] {
        let server = server_of(users, false);
        let listed = server.client(9).send(&packet(LIST, b"", b""));
        assert_eq!(replies(&listed), [(0, &b"PLAIN SCRAM-SHA-256"[..])]);
        // The second login uses cached keys.
        for _ in 0..2 {
            let mut client = server.client(1);
            let server_first = begin(&mut client);
            let (last, signature) = client_final(BARE, &server_first, b"bar");
            assert_eq!(
                ask(&mut client, &packet(STEP, SCRAM, &last)),
                (0x21, signature)
            );
            let answer = client.send(&packet(STEP, SCRAM, b""));
            assert_eq!(replies(&answer), [AUTHENTICATED]);
            assert!(is_logged_in(&server, &mut client));
        }
        assert_eq!(counted(&server), (2, 0));
        // Nonces differ.
        assert_ne!(begin(&mut server.client(2)), begin(&mut server.client(3)));
    }
}

#[test]
fn wrong_and_unfinished_scram_proofs_fail() {
    let entry = users_file::entry("foo", b"bar", Notation::Scram, [5; 16]).unwrap();
    for users in ["foo:bar\n", &entry, "other:bar\n"] {
        let server = server_of(users, false);
        let mut client = server.client(1);
        let server_first = begin(&mut client);
        let (last, _) = client_final(BARE, &server_first, b"baz");
        assert_eq!(replies(&client.send(&packet(STEP, SCRAM, &last))), [FAILED]);
        assert!(!is_logged_in(&server, &mut client));
        assert_eq!(counted(&server), (1, 1));
    }
    let server = server_of("foo:bar\n", false);
    // The client is not logged in before it has sent its proof.
    let mut client = server.client(2);
    begin(&mut client);
    assert!(!is_logged_in(&server, &mut client));
    // The client is not logged in before it has confirmed the server's signature.
    let mut client = server.client(3);
    let server_first = begin(&mut client);
    let (last, _) = client_final(BARE, &server_first, b"bar");
    assert_eq!(ask(&mut client, &packet(STEP, SCRAM, &last)).0, 0x21);
    assert!(!is_logged_in(&server, &mut client));
    // Replaying that proof on another connection fails.
    let mut client = server.client(4);
    begin(&mut client);
    assert_eq!(replies(&client.send(&packet(STEP, SCRAM, &last))), [FAILED]);
    assert!(!is_logged_in(&server, &mut client));
    // A proof for the challenge of an abandoned login.
    let mut client = server.client(5);
    let server_first = begin(&mut client);
    begin(&mut client);
    let (last, _) = client_final(BARE, &server_first, b"bar");
    assert_eq!(replies(&client.send(&packet(STEP, SCRAM, &last))), [FAILED]);
    assert!(!is_logged_in(&server, &mut client));
}

#[test]
fn mechanisms_that_do_not_work_for_all_are_not_listed() {
    let argon2 = users_file::entry("anna", b"secret", Notation::Argon2id, [3; 16]).unwrap();
    let server = server_of(&format!("foo:bar\n{argon2}\n"), false);
    let mut client = server.client(1);
    let listed = client.send(&packet(LIST, b"", b""));
    assert_eq!(replies(&listed), [(0, &b"PLAIN"[..])]);
    // Unlisted mechanisms work for users that support them.
    let server_first = begin(&mut client);
    let (last, _) = client_final(BARE, &server_first, b"bar");
    assert_eq!(ask(&mut client, &packet(STEP, SCRAM, &last)).0, 0x21);
}

#[test]
fn a_reload_applies_to_unfinished_logins() {
    let server = server();
    let can_log_in =
        |login: &[u8]| replies(&server.client(1).send(&plain(login))) == [AUTHENTICATED];
    let mut inside = server.client(2);
    ask(&mut inside, &plain(FOO));
    let mut between = server.client(3);
    let server_first = begin(&mut between);
    let error = server.reload_users("new:pass\nbroken\n").unwrap_err();
    assert_eq!(error.line, Some(2));
    assert!(can_log_in(FOO));
    server.reload_users("new:pass\n").unwrap();
    assert!(!can_log_in(FOO) && can_log_in(b"\0new\0pass"));
    // Removed users are disconnected. Unfinished logins are checked against the new file.
    assert_eq!(inside.send(&packet(NOOP, b"", b"")), b"");
    assert!(inside.is_closed());
    let (last, _) = client_final(BARE, &server_first, b"bar");
    assert_eq!(
        replies(&between.send(&packet(STEP, SCRAM, &last))),
        [FAILED]
    );
}

#[test]
fn entries_of_memcached_can_have_more_fields() {
    let hashed = users_file::entry("hashed", b"secret", Notation::Scram, [9; 16]).unwrap();
    let users = format!("testuser:testtest:::::::\n{hashed}:::::::\ncolon:a:b\nlocked:*:::::::\n");
    let server = server_of(&users, false);
    for (message, status) in [
        (&b"\0testuser\0testtest"[..], 0),
        (b"\0testuser\0testtest:::::::", 0x20),
        (b"\0hashed\0secret", 0),
        (b"\0colon\0a:b", 0),
        (b"\0colon\0a", 0x20),
        (b"\0locked\0*", 0x20),
    ] {
        let reply = ask(&mut server.client(1), &plain(message));
        assert_eq!(reply.0, status, "{}", message.escape_ascii());
    }
    // In a `-Y` file, everything after the first colon is the password, including a trailing colon.
    let users = "foo:bar:\n";
    let server = server_of(users, true);
    for (message, status) in [(&b"\0foo\0bar:"[..], 0), (b"\0foo\0bar", 0x20)] {
        assert_eq!(ask(&mut server.client(1), &plain(message)).0, status);
    }
}

#[test]
fn the_first_entry_of_a_user_counts_as_in_memcached() {
    let server = server_of("foo:bar\nfoo:baz\n", false);
    for (message, status) in [(FOO, 0), (b"\0foo\0baz", 0x20)] {
        assert_eq!(ask(&mut server.client(1), &plain(message)).0, status);
    }
}
