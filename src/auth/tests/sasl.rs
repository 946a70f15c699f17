//! Tests of SASL exchanges, driven by the SCRAM client of the `larder` program.

use std::assert_matches;

use base64ct::{Base64, Encoding};

use super::{is_granted, login, users};
use crate::auth::sasl::{Exchange, Mechanism, SaslOutcome};
use crate::auth::scram::{ScramCredential, ScramParams};
use crate::auth::*;
use crate::client::connection::scram::{Salted, ScramClient};
use crate::scram::WORK_COUNT;

const NONCE: &str = "server-nonce";

fn scram_line(name: &str, password: &str) -> String {
    let params = ScramParams {
        iterations: 4096,
        salt: Box::from(*b"0123456789abcdef"),
    };
    let keys = params.keys(password.as_bytes());
    format!("{name}:{}\n", ScramCredential { params, keys })
}

fn argon2_line(name: &str, password: &str) -> String {
    let line = users_file::entry(
        name,
        password.as_bytes(),
        users_file::Notation::Argon2id,
        [9; 16],
    );
    line.unwrap() + "\n"
}

/// Result of an exchange. The flag is set if a slow hash was computed.
#[derive(Debug, Eq, PartialEq)]
enum End {
    Granted(String, bool),
    Refused(bool),
}

/// Extracts the salt and iteration count from a `server-first-message`.
fn salt_and_iterations(challenge: &[u8]) -> (Vec<u8>, u32) {
    let text = std::str::from_utf8(challenge).unwrap();
    let (_, rest) = text.split_once(",s=").unwrap();
    let (salt, iterations) = rest.split_once(",i=").unwrap();
    let salt = Base64::decode_vec(salt).unwrap();
    (salt, iterations.parse().unwrap())
}

fn scram(users: &Users, name: &str, password: &str) -> End {
    let mut exchange = Exchange::begin(b"SCRAM-SHA-256");
    let client = ScramClient::new(name, "client");
    let message = client.message();
    let SaslOutcome::Challenge(first) = exchange.step(users, message.as_bytes(), NONCE) else {
        return End::Refused(false);
    };
    let answer = client.answer(&first, password.as_bytes(), &mut Salted::default());
    let (last, expected) = answer.unwrap();
    let mut is_slow = false;
    let outcome = match exchange.step(users, last.as_bytes(), NONCE) {
        SaslOutcome::Verdict(LoginResult::Slow(slow)) => {
            is_slow = true;
            match slow.run() {
                Some(success) => exchange.admit(success),
                None => SaslOutcome::Verdict(LoginResult::Refused),
            }
        }
        other => other,
    };
    let SaslOutcome::Challenge(signature) = outcome else {
        return End::Refused(is_slow);
    };
    assert!(expected.is(&signature));
    match exchange.step(users, b"", NONCE) {
        SaslOutcome::Verdict(LoginResult::Granted(identity)) => {
            End::Granted(identity.name().to_owned(), is_slow)
        }
        other => panic!("{other:?}"),
    }
}

fn granted(name: &str, is_slow: bool) -> End {
    End::Granted(name.to_owned(), is_slow)
}

#[test]
fn plain_and_scram_entries_accept_both_mechanisms() {
    let users = users(&format!("foo:bar\n{}", scram_line("anna", "pencil")));
    assert_eq!(scram(&users, "anna", "pencil"), granted("anna", false));
    // The keys for a plaintext password are derived only once.
    assert_eq!(scram(&users, "foo", "bar"), granted("foo", true));
    assert_eq!(scram(&users, "foo", "bar"), granted("foo", false));
    assert_eq!(scram(&users, "foo@realm", "bar"), granted("foo", false));
    for wrong in ["foo baz", "anna pencil2", "unknown bar", "unknown unknown"] {
        let (name, password) = wrong.split_once(' ').unwrap();
        assert_eq!(scram(&users, name, password), End::Refused(true), "{name}");
    }
    assert_eq!(login(&users, "anna", "pencil"), "anna");
    assert_eq!(login(&users, "anna", "pencil2"), "");
    assert_eq!(login(&users, "foo", "bar"), "foo");
    // The second attempt matches the cached digest, so it needs no slow hash.
    assert!(is_granted(&users, "anna", "pencil"));
}

#[test]
fn scram_needs_no_slow_hash_without_plain_passwords() {
    let users = users(&scram_line("anna", "pencil"));
    assert_eq!(scram(&users, "anna", "pencil"), granted("anna", false));
    assert_eq!(scram(&users, "anna", "wrong"), End::Refused(false));
    assert_eq!(scram(&users, "unknown", "pencil"), End::Refused(false));
}

#[test]
fn entries_without_scram_refuse_it_like_a_wrong_password() {
    let other_hash = "sam:$1$saltsalt$9xy1btjgzLYfb7hivXtC//";
    let users = users(&format!(
        "foo:bar\n{other_hash}\n{}",
        argon2_line("anna", "pencil")
    ));
    assert_eq!(scram(&users, "anna", "pencil"), End::Refused(true));
    assert_eq!(scram(&users, "sam", "secret"), End::Refused(true));
    assert_eq!(scram(&users, "foo", "bar"), granted("foo", true));
    assert!(!Mechanism::ScramSha256.is_for_all(&users));
    assert!(Mechanism::Plain.is_for_all(&users));
}

#[test]
fn without_scram_plain_passwords_accept_only_plain() {
    let users = users("foo:bar\n");
    assert!(Mechanism::ScramSha256.is_for_all(&users));
    let users = users.without_scram();
    assert!(!Mechanism::ScramSha256.is_for_all(&users));
    assert_eq!(scram(&users, "foo", "bar"), End::Refused(false));
    assert!(is_granted(&users, "foo", "bar"));
}

#[test]
fn salts_of_unknown_users_are_stable_and_look_real() {
    let ask = |users: &Users, name: &str| {
        let client = format!("n,,n={name},r=client");
        match Exchange::begin(b"scram-sha-256").step(users, client.as_bytes(), NONCE) {
            SaslOutcome::Challenge(first) => salt_and_iterations(&first),
            other => panic!("{other:?}"),
        }
    };
    let before = users("foo:bar\n");
    let (salt, iterations) = ask(&before, "unknown");
    assert_eq!((salt.len(), iterations), (16, 4096));
    assert_ne!(salt, ask(&before, "unknown2").0);
    // Simulate a reload that adds the user `unknown`: build another table with the same secret key.
    let after = users(&format!("foo:baz\nunknown:x\n{}", argon2_line("anna", "x")));
    for name in ["foo", "unknown", "anna", "neither", "foo@realm"] {
        assert_eq!(ask(&before, name), ask(&after, name), "{name}");
    }
    assert_eq!(ask(&before, "neither"), ask(&before, "neither@realm"));
    let long = ScramCredential {
        params: ScramParams {
            iterations: 5000,
            salt: [1; 28].into(),
        },
        ..ScramCredential::make(b"x", b"saltsalt")
    };
    let users = users(&format!("foo:bar\nanna:{long}\n"));
    for name in ["foo", "unknown", "anna"] {
        let (salt, iterations) = ask(&users, name);
        assert_eq!((salt.len(), iterations), (28, 5000), "{name}");
    }
}

#[test]
fn every_failed_scram_login_does_the_same_work() {
    let users = users(&format!(
        "foo:bar\nx:{}\n{}{}",
        "y".repeat(60),
        scram_line("anna", "pencil"),
        argon2_line("bert", "pencil")
    ));
    let mut seen = Vec::new();
    for (name, password) in [
        ("unknown", "bar"),
        ("foo", "wrong"),
        (
            "foo",
            "a much longer one than any that the table has, by far",
        ),
        ("foo@realm", "wrong"),
        ("anna", "wrong"),
        ("bert", "pencil"),
        ("x", "bar"),
    ] {
        WORK_COUNT.set(0);
        let end = scram(&users, name, password);
        assert_eq!(end, End::Refused(true), "{name}");
        seen.push(WORK_COUNT.get());
    }
    assert!(seen.iter().all(|work| *work == seen[0]), "{seen:?}");
}

#[test]
fn names_and_passwords_are_normalized() {
    // Composed and combining accents, and a soft hyphen.
    let users = users("ren\u{e9}:ma\u{ad}\u{f1}ana\n");
    let composed = "ma\u{f1}ana";
    for name in ["ren\u{e9}", "rene\u{301}"] {
        for password in ["ma\u{ad}\u{f1}ana", composed, "man\u{303}ana"] {
            assert!(is_granted(&users, name, password), "{name} {password}");
        }
        // The client applies SASLprep too.
        assert_matches!(scram(&users, name, composed), End::Granted(..));
    }
    assert_eq!(scram(&users, "ren\u{e9}", "manana"), End::Refused(true));
}

#[test]
fn passwords_that_saslprep_rejects_are_compared_as_bytes() {
    let odd = users("a:\u{7}\u{e9}\n");
    assert!(is_granted(&odd, "a", "\u{7}\u{e9}"));
}

#[test]
fn an_exchange_refuses_messages_after_its_result() {
    let users = users("foo:bar\n");
    for mechanism in [&b"PLAIN"[..], b"SCRAM-SHA-256", b"SCRAM-SHA-256-PLUS", b""] {
        for first in [
            &b"n,,n=foo"[..],
            b"p=x,,n=foo,r=a",
            b"\0foo\0baz",
            b"\0",
            b"n,,",
        ] {
            let mut exchange = Exchange::begin(mechanism);
            let outcome = exchange.step(&users, first, NONCE);
            assert_matches!(outcome, SaslOutcome::Verdict(LoginResult::Refused));
            for more in [&b"\0foo\0bar"[..], b"", b"n,,n=foo,r=client"] {
                let outcome = exchange.step(&users, more, NONCE);
                assert_matches!(
                    outcome,
                    SaslOutcome::Verdict(LoginResult::Refused),
                    "{mechanism:?} {first:?} {more:?}"
                );
            }
        }
    }
    // Only an empty message confirms the server's signature.
    let mut exchange = Exchange::begin(b"SCRAM-SHA-256");
    let identity = match users.check(b"foo", b"bar") {
        LoginResult::Granted(identity) => identity,
        other => panic!("{other:?}"),
    };
    let signature = Some("v=x".to_owned());
    exchange.admit(LoginSuccess {
        identity,
        signature,
    });
    for answer in [&b"x"[..], b""] {
        let outcome = exchange.step(&users, answer, NONCE);
        assert_matches!(outcome, SaslOutcome::Verdict(LoginResult::Refused));
    }
}

#[test]
fn a_generated_scram_entry_accepts_both_mechanisms() {
    let line = users_file::entry("anna", b"secret", users_file::Notation::Scram, [9; 16]).unwrap();
    assert!(line.starts_with("anna:SCRAM-SHA-256$16384:"), "{line}");
    assert!(!line.contains("secret"));
    let users = users(&line);
    assert_eq!(scram(&users, "anna", "secret"), granted("anna", false));
    assert_eq!(scram(&users, "anna", "Secret"), End::Refused(false));
    match users.check(b"anna", b"secret") {
        LoginResult::Slow(slow) => assert_eq!(slow.run().unwrap().identity.name(), "anna"),
        other => panic!("{other:?}"),
    }
}
