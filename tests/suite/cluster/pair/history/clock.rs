//! A wall clock for each cache host. Time namespaces cannot shift that clock, so `clock.c` is preloaded into the nodes.

use std::fs::File;
use std::io::Write;
use std::process::Command;
use std::time::UNIX_EPOCH;

use crate::cluster::pair::{Pair, Role};
use crate::support::process::wait_until;
use crate::support::third_party::root;

/// The largest offsets exceed the shortest TTLs, so that an expiry time from the wrong clock shows.
pub(super) const OFFSETS_S: [i64; 6] = [-250_000, -3600, -5, 5, 3600, 250_000];

const OFFSET_FILE: &str = "FILES.clock";

/// Keeps the compiled library for as long as nodes are started.
pub(super) struct Clocks {
    _directory: tempfile::TempDir,
}

impl Clocks {
    pub(super) fn install(pair: &mut Pair) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let library = directory.path().join("clock.so");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).arg(&library);
        compiler.arg(root().join("tests/suite/cluster/pair/history/clock.c"));
        let status = compiler.status().expect("a C compiler");
        assert!(status.success(), "{compiler:?}");
        pair.environment.extend([
            ("LD_PRELOAD", library.display().to_string()),
            ("CLOCK_OFFSET_FILE", OFFSET_FILE.to_owned()),
        ]);
        Self {
            _directory: directory,
        }
    }
}

/// Steps the clock of a host, and waits until its node has noticed. The offset outlasts restarts.
pub(super) fn set_offset(pair: &Pair, role: Role, offset_s: i64) {
    let path = pair.expand(role, OFFSET_FILE);
    // The node has mapped the file, so it must not be truncated.
    let mut file = File::options().write(true).open(path).expect("a file");
    file.write_all(&offset_s.to_ne_bytes()).expect("a file");
    let has_stepped = wait_until(|| {
        let now_s = UNIX_EPOCH.elapsed().expect("a clock").as_secs();
        let line = format!("STAT time {}", now_s.saturating_add_signed(offset_s));
        pair.exchange(role, "stats\r\n").contains(&line)
    });
    assert!(has_stepped, "{}", pair.logs());
}
