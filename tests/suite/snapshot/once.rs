//! `--snapshot-once`: a snapshot bridges one clean restart, and nothing else.

use rustix::process::Signal;

use super::{Setup, kill, own_stat, start_on_small_disk_with, stop};
use crate::support::Server;
use crate::support::cli::larder_fails;
use crate::support::server::run;
use crate::support::values::incompressible;

const ONCE: [&str; 2] = ["--snapshot-once", "1h"];

/// Leaves a snapshot with one item.
fn setup_with_item() -> Setup {
    let setup = Setup::new();
    let server = setup.start(&ONCE);
    server.connect().ask("ms k 1\r\nv\r\n", "HD\r\n");
    stop(server, Signal::TERM);
    setup
}

#[track_caller]
fn expect_empty(server: &Server, reason: &str) {
    server.connect().ask("mg k\r\n", "EN\r\n");
    assert!(server.log().contains(reason), "{}", server.log());
}

#[test]
fn items_survive_clean_restarts_but_no_crash() {
    let setup = setup_with_item();
    stop(setup.start(&ONCE), Signal::TERM);
    let server = setup.start(&ONCE);
    server.connect().ask("md k\r\n", "HD\r\n");
    kill(server);
    expect_empty(&setup.start(&ONCE), "the last process crashed");
}

#[test]
fn no_snapshot_is_written_before_the_shutdown() {
    let setup = setup_with_item();
    let server = setup.start(&ONCE);
    server.signal(Signal::USR2);
    larder_fails(
        &server.address().to_string(),
        &["snapshot"],
        1,
        "--snapshot-once",
    );
    assert_eq!(own_stat(&server, "snapshots"), 0);
    assert_eq!(std::fs::read(&setup.file).expect("a file"), b"");

    let second = run(
        &setup.flags(&[&ONCE[..], &["-uroot", "-p-1"]].concat()),
        &[],
    );
    assert!(
        second.stderr.contains("another process uses this file"),
        "{}",
        second.stderr
    );
    let periodic = run(
        &setup.flags(&[&ONCE[..], &["--snapshot-interval=1m"]].concat()),
        &[],
    );
    assert!(
        periodic.stderr.contains("remove --snapshot-interval"),
        "{}",
        periodic.stderr
    );
}

#[test]
fn a_snapshot_is_not_loaded_above_its_age() {
    // A snapshot from the future counts as being that old.
    for (shift, is_loaded) in [("+3000", true), ("+4000", false)] {
        let setup = Setup::new();
        let server = setup.start(&ONCE);
        let requests = format!("ms k 1\r\nv\r\ndebugtime {shift}\r\n");
        server.connect().ask(requests, "HD\r\nOK\r\n");
        stop(server, Signal::TERM);
        let server = setup.start(&ONCE);
        assert_eq!(
            server.connect().stat("curr_items"),
            u64::from(is_loaded),
            "{shift}"
        );
    }
    let setup = setup_with_item();
    std::thread::sleep(std::time::Duration::from_secs(2));
    expect_empty(&setup.start(&["--snapshot-once=1"]), "is older than");
}

#[test]
fn a_kill_during_the_snapshot_is_logged() {
    let setup = setup_with_item();
    let whole = std::fs::read(&setup.file).expect("a snapshot");
    kill(setup.start(&ONCE));
    let unfinished = setup.file.with_extension("new");
    std::fs::write(unfinished, &whole[..whole.len() / 2]).expect("a file");
    expect_empty(&setup.start(&ONCE), "while it was writing a snapshot");
    assert_eq!(setup.names(), ["snapshot"]);
}

#[test]
fn a_full_disk_leaves_an_empty_snapshot() {
    let setup = Setup::new();
    let Some(server) = start_on_small_disk_with(&setup, "true", &ONCE) else {
        return;
    };
    let (_open, disk) = setup.small_disk_of(&server);
    let value = incompressible(600_000);
    for key in ["k", "other"] {
        server
            .connect()
            .ask(format!("ms {key} 600000\r\n{value}\r\n"), "HD\r\n");
    }
    let log = stop(server, Signal::TERM);
    assert!(log.contains("No space left"), "{log}");
    std::fs::copy(disk.join("snapshot"), &setup.file).expect("a file");
    expect_empty(&setup.start(&ONCE), "full disk");
}

#[test]
fn a_snapshot_that_does_not_fit_is_not_preserved() {
    let setup = Setup::new();
    let server = setup.start(&ONCE);
    let value = incompressible(500_000);
    let sets = (0..30).map(|number| format!("ms k{number} 500000\r\n{value}\r\n"));
    server
        .connect()
        .ask_all(sets.map(|set| (set, "HD\r\n".to_owned())));
    stop(server, Signal::TERM);
    stop(setup.start(&[&ONCE[..], &["-m8"]].concat()), Signal::TERM);
    assert_eq!(setup.names(), ["snapshot"]);
}
