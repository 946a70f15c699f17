//! Shared parts of server benchmarks: start of servers, CPU affinity, description of the machine.
//! The load generator is `larder::client::loadgen`.

pub(crate) mod connection;
pub(crate) mod cores;
pub(crate) mod floor;
pub(crate) mod machine;
pub(crate) mod report;
pub(crate) mod server;

use std::env;
use std::path::PathBuf;

/// The program that an environment variable names, or `default`.
pub(crate) fn program(variable: &str, default: &str) -> PathBuf {
    let given = env::var_os(variable).filter(|value| !value.is_empty());
    PathBuf::from(given.unwrap_or(default.into()))
}

/// True for a short run. `cargo bench` passes `--bench`; without it this is a test run.
pub(crate) fn is_quick(arguments: &[String]) -> bool {
    let given = |word: &str| arguments.iter().any(|argument| argument == word);
    given("--quick") || !given("--bench")
}
