//! Runs commands that detect the hashing scheme of the clients from a sample of their requests.
//!
//! The sample covers one to three seconds, in which the clients of a test may hardly run on a busy machine. A command
//! reports a sample that was too small and changes nothing, so it is repeated. Any other result is final.

use std::process::Output;

use serde_json::Value;

use crate::support::cli::larder;
use crate::support::process::wait_until;

/// Whether a command has changed nothing because it saw too few requests.
pub(super) fn lacks_requests(words: &[&str], output: &Output) -> bool {
    let errors = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        // Only without enough requests is `--placement` checked against the stored items.
        return errors.contains("too few requests") || errors.contains("most items are not where");
    }
    words.contains(&"dump") && errors.contains("cannot detect the hashing scheme")
}

/// Runs `larder` until it has seen enough requests. Returns the last output after the timeout.
pub(super) fn sampled(server: &str, words: &[&str]) -> Output {
    let mut last = None;
    wait_until(|| !lacks_requests(words, last.insert(larder(server, words, b""))));
    last.expect("at least one run")
}

/// [`sampled`] for a command that must succeed. Returns its standard output.
#[track_caller]
pub(super) fn sampled_ok(server: &str, words: &[&str]) -> String {
    let output = sampled(server, words);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{words:?}: {text} {errors}");
    text
}

/// [`sampled_ok`] with `--json`.
#[track_caller]
pub(super) fn sampled_json(server: &str, words: &[&str]) -> Value {
    let text = sampled_ok(server, &[words, &["--json"]].concat());
    serde_json::from_str(&text).expect(&text)
}

/// [`sampled`] for a command that must fail with exit code 1 and all these messages.
#[track_caller]
pub(super) fn sampled_fails(server: &str, words: &[&str], messages: &[&str]) {
    let output = sampled(server, words);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{words:?}: {errors}");
    for message in messages {
        assert!(errors.contains(message), "{words:?}: {errors}");
    }
}
