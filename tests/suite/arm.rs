//! The tests that only `make test-arm` runs. It also runs the transcripts and the stored files.
//!
//! The suite is built for the host, and `LARDER_DAEMON` names a script that starts the aarch64 daemon under qemu-user.

use crate::support::Server;
use crate::support::third_party::{needs, python, root, run};

/// Without this test, the others would also pass if the suite had started the host's daemon.
#[test]
#[ignore = "make test-arm"]
fn the_daemon_runs_under_the_aarch64_emulator() {
    let server = Server::start(&[]);
    let program = std::fs::read_link(format!("/proc/{}/exe", server.pid())).expect("a process");
    let name = program.file_name().expect("a file").to_string_lossy();
    assert!(name.starts_with("qemu-aarch64"), "{}", program.display());
}

#[test]
#[ignore = "make test-arm"]
fn pymemcache_reads_only_right_values_from_a_full_cache() {
    needs!("pymemcache");
    let server = Server::start(&["-m", "8", "-t", "2"]);
    let script = root().join("tests/arm/full_cache.py");
    let port = server.address().port().to_string();
    let (code, text) = run(python().arg(script).arg(port), "");
    assert_eq!(code, Some(0), "{text}\n{}", server.log());
    print!("{text}");
}
