//! Which tests a run leaves out. `scripts/test.sh` sets `LARDER_TEST_TIER`, and reads the reports of [`skip`].

use std::io::Write;

/// Whether a test must fail if a third-party program is missing, as in `make test-all`. Otherwise it is skipped.
pub fn requires_programs() -> bool {
    match std::env::var("LARDER_TEST_TIER")
        .unwrap_or_default()
        .as_str()
    {
        "all" => true,
        "" => false,
        other => panic!("LARDER_TEST_TIER must be `all` or empty, not `{other}`"),
    }
}

/// Reports a skipped test on standard error. `eprintln!` would be hidden, because the test passes.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // A single write, so that output of child processes cannot split the line.
    let line = format!("skipped: {test}: {}\n", reason.trim());
    let _closed = std::io::stderr().write_all(line.as_bytes());
}
