//! Fuzz target `auth`; `src/session/fuzz_tests.rs` runs it too.

use std::sync::LazyLock;

use zeroize::Zeroizing;

use super::sasl::{Exchange, Mechanism, SaslOutcome};
use super::{LoginResult, Users, users_file};
use crate::util::text_file;

/// One plaintext entry and one SCRAM entry. There is no Argon2id entry, which would be expensive.
static USERS: LazyLock<Users> = LazyLock::new(|| {
    let text = b"foo:bar\n\
        user:SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
        WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=\n";
    let users = users_file::parse(text, [7; 32]).expect("two good lines");
    users.without_scram()
});

pub fn text(input: &[u8]) {
    sasl_messages(input);
    users_file(input);
}

/// Runs an exchange of each mechanism over the lines of the input. It must not panic, must refuse
/// messages after its result, and must only accept `foo` with its password.
fn sasl_messages(input: &[u8]) {
    for mechanism in Mechanism::ALL {
        let mut exchange = Exchange::begin(mechanism.name().as_bytes());
        let mut over = false;
        for message in input.split(|&b| b == b'\n') {
            match exchange.step(&USERS, message, "nonce") {
                SaslOutcome::Challenge(challenge) => {
                    assert!(!over, "an answer after the result");
                    assert!(challenge.is_empty() || challenge.starts_with(b"r="));
                    assert!(challenge.len() <= message.len() + 256);
                }
                SaslOutcome::Verdict(LoginResult::Granted(identity)) => {
                    assert!(!over && message.ends_with(b"\0bar"));
                    assert_eq!(identity.name(), "foo");
                    over = true;
                }
                SaslOutcome::Verdict(LoginResult::Refused) => over = true,
                // The users file contains a hashed password, so every wrong password triggers a slow hash. That keeps
                // the timing of failures the same for all users.
                SaslOutcome::Verdict(LoginResult::Slow(_)) => {
                    assert!(!over && mechanism == Mechanism::Plain);
                    over = true;
                }
            }
        }
    }
}

/// Parses the input as a users file. The line number in an error must exist in the input.
fn users_file(input: &[u8]) {
    let text = text_file::decode(Zeroizing::new(input.to_vec()));
    let lines = text.map_or(0, |text| text.split(|&b| b == b'\n').count());
    match users_file::parse(input, [7; 32]) {
        Ok(users) => assert!((1..=lines).contains(&users.count())),
        Err((line, reason)) => {
            assert!(line.is_none_or(|line| (1..=lines).contains(&line)));
            assert!(!reason.is_empty());
        }
    }
}
