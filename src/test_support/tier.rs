//! Which tests a run leaves out. `scripts/test.sh` sets `LARDER_TEST_TIER`, and reads the reports of [`skip`].

use std::io::Write;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Tier {
    /// `make test`: quick tests that need no third-party programs.
    Basic,
    /// `make test-all`: every test. One fails if a program is missing.
    All,
    /// Plain `cargo test`: every test whose programs are installed.
    Installed,
}

impl Tier {
    pub fn current() -> Self {
        match std::env::var("LARDER_TEST_TIER")
            .unwrap_or_default()
            .as_str()
        {
            "basic" => Self::Basic,
            "all" => Self::All,
            "" => Self::Installed,
            other => panic!("LARDER_TEST_TIER must be `basic` or `all`, not `{other}`"),
        }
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

/// Reports a test that `make test-rest` must run, and what it needs.
pub fn leave_to_test_all(need: &str) {
    skip(&format!("left to make test-all: {need}"));
}

/// Leaves a test to `make test-all`, because it takes more than about half a second of CPU time, or waits for long.
#[macro_export]
macro_rules! long_running {
    () => {
        if $crate::tier::Tier::current() == $crate::tier::Tier::Basic {
            return $crate::tier::leave_to_test_all("more time");
        }
    };
}
