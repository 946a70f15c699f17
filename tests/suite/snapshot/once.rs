//! Without an interval, a snapshot is loaded once. `--snapshot-once` adds an age limit.

use std::process::Command;

use super::{PERIODIC, Setup, kill, start_on_small_disk, write_snapshot};
use crate::support::server::{larderd, remove_test_variables, run};
use crate::support::third_party::{self, needs};
use crate::support::values::incompressible;
use crate::support::{Server, path_text};
use crate::thread_shortage::refuse;

const ONCE: [&str; 2] = ["--snapshot-once", "1h"];

/// Leaves a snapshot with one item.
fn setup_with_item() -> Setup {
    let setup = Setup::new();
    let server = setup.start(&[]);
    server.connect().ask("ms k 1\r\nv\r\n", "HD\r\n");
    server.shut_down();
    setup
}

#[track_caller]
fn expect_empty(server: &Server, reason: &str) {
    server.connect().ask("mg k\r\n", "EN\r\n");
    assert!(server.log().contains(reason), "{}", server.log());
}

#[test]
fn items_survive_clean_restarts_but_no_crash() {
    // An interval that is added after the crash finds nothing to return to either.
    for (flags, next) in [(&[][..], &[][..]), (&ONCE, &ONCE), (&[], &[PERIODIC])] {
        let setup = setup_with_item();
        setup.start(flags).shut_down();
        let server = setup.start(flags);
        server.connect().ask("md k\r\n", "HD\r\n");
        kill(server);
        expect_empty(&setup.start(next), "the last process crashed");
    }
}

#[test]
fn a_snapshot_that_a_warm_restart_has_skipped_is_used_too() {
    let setup = setup_with_item();
    let memory = setup.folder.path().join("memory");
    let flags = ["-m8", "-e", path_text(&memory)];
    setup.start(&flags).shut_down();
    let server = setup.start(&flags);
    server.connect().ask("md k\r\n", "HD\r\n");
    kill(server);
    expect_empty(&setup.start(&flags), "the last process crashed");
}

#[test]
fn a_requested_snapshot_is_loaded_only_after_it_is_copied() {
    for flags in [&[][..], &ONCE] {
        let setup = setup_with_item();
        let server = setup.start(flags);
        write_snapshot(&server);
        server.connect().ask("md k\r\n", "HD\r\n");
        kill(server);
        let server = setup.start(flags);
        expect_empty(&server, "the last process crashed");
        server.shut_down();
        std::fs::copy(setup.requested(), &setup.file).expect("the requested snapshot");
        setup.start(flags).connect().ask("mg k\r\n", "HD\r\n");
    }
}

/// Runs a start that fails because of a fault that strace injects, and returns its output.
fn fail_start(setup: &Setup, fault: &str) -> String {
    let mut command = Command::new("strace");
    remove_test_variables(&mut command);
    command.args(["-f", "-qq", "-o", "/dev/null"]);
    command.args(fault.split(' ')).arg(larderd());
    command.args(setup.flags(&["-uroot", "-l127.0.0.1", "-p-1", "-t1"]));
    let (code, output) = third_party::run(&mut command, "");
    assert_eq!(code, Some(1), "{output}");
    output
}

#[test]
fn a_start_that_fails_after_the_load_keeps_the_items() {
    needs!("strace");
    let setup = setup_with_item();
    let output = fail_start(&setup, "-e inject=/^rename:error=EBUSY");
    assert!(output.contains("mark the snapshot as used"), "{output}");
    // The load needs no threads, but the workers do.
    let output = fail_start(&setup, &refuse("5+"));
    assert!(output.contains("snapshot written"), "{output}");
    setup.start(&[]).connect().ask("mg k\r\n", "HD\r\n");
}

#[test]
fn an_age_limit_cannot_be_combined_with_an_interval() {
    let setup = Setup::new();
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
        server.shut_down();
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
    kill(setup.start(&[]));
    let unfinished = setup.file.with_extension("new");
    std::fs::write(unfinished, &whole[..whole.len() / 2]).expect("a file");
    expect_empty(&setup.start(&[]), "while it was writing a snapshot");
    assert_eq!(setup.names(), ["snapshot"]);
}

#[test]
fn a_full_disk_leaves_an_empty_snapshot() {
    let setup = Setup::new();
    let Some(server) = start_on_small_disk(&setup, "true") else {
        return;
    };
    let (_open, disk) = setup.small_disk_of(&server);
    let value = incompressible(600_000);
    for key in ["k", "other"] {
        server
            .connect()
            .ask(format!("ms {key} 600000\r\n{value}\r\n"), "HD\r\n");
    }
    let log = server.shut_down();
    assert!(log.contains("No space left"), "{log}");
    std::fs::copy(disk.join("snapshot"), &setup.file).expect("a file");
    expect_empty(&setup.start(&[]), "full disk");
}
