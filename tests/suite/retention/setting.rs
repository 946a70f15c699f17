//! `--retention`. The tests of the store check what it does to eviction.

use std::fs;

use rustix::process::Signal;

use crate::support::Server;
use crate::support::process::wait_until;

#[test]
fn a_reload_changes_the_retention() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let server = Server::start(&["-v", "--config", file.path().to_str().unwrap()]);
    fs::write(&file, "retention quarter\n").unwrap();
    server.signal(Signal::HUP);
    assert!(wait_until(|| server.log().contains("changed=retention")));
    // A reload warns of each setting whose value in effect differs from the file.
    let log = server.log();
    assert!(!log.contains("name=retention"), "{log}");
}
