//! Snapshots that were not loaded completely: which ones are preserved, and whether the log's advice is safe.

use std::fs;
use std::path::PathBuf;

use rustix::process::Signal;

use super::{PERIODIC, Setup, kill, start_on_small_disk_with, write_snapshot};
use crate::flash::faults::start_traced;
use crate::support::cli::larder;
use crate::support::process::wait_until;
use crate::support::third_party::needs;
use crate::support::values::incompressible;
use crate::support::{Server, path_text};

const HIGH_LIMIT: &str = "-m32";
const LOW_LIMIT: &str = "-m4";
const ITEM_COUNT: u64 = 100;

const PROMISE: &str = "snapshot is kept";

impl Setup {
    fn preserved(&self, suffix: &str) -> PathBuf {
        let name = format!("snapshot.not-loaded{suffix}");
        self.folder.path().join(name)
    }

    /// Writes a snapshot that needs [`HIGH_LIMIT`], and returns it. All its items have these client flags.
    fn fill(&self, flags: &[&str], client_flags: u32) -> Vec<u8> {
        let server = self.start(&[flags, &[HIGH_LIMIT]].concat());
        let value = incompressible(100_000);
        let set = |key| {
            let request = format!("ms {key} 100000 F{client_flags}\r\n{value}\r\n");
            (request, "HD\r\n".to_owned())
        };
        server.connect().ask_all((0..ITEM_COUNT).map(set));
        server.shut_down();
        fs::read(&self.file).expect("a snapshot")
    }

    /// Writes a snapshot that cannot be read, and returns it.
    fn write_unreadable(&self, size: usize) -> Vec<u8> {
        let snapshot = [&b"larder snap 999\n"[..], &vec![0; size]].concat();
        fs::write(&self.file, &snapshot).expect("a snapshot");
        snapshot
    }

    #[track_caller]
    fn expect_preserved(&self, suffix: &str, snapshot: &[u8]) {
        let is_same = fs::read(self.preserved(suffix)).is_ok_and(|found| found == snapshot);
        assert!(is_same, "not-loaded{suffix} among {:?}", self.names());
    }
}

#[track_caller]
fn expect_items(server: &Server, client_flags: u32) {
    let get = |key| (format!("mg {key} f\r\n"), format!("HD f{client_flags}\r\n"));
    server.connect().ask_all((0..ITEM_COUNT).map(get));
}

#[test]
fn the_advice_restores_the_newest_values_also_the_second_time() {
    for is_warm in [false, true] {
        let setup = Setup::new();
        let memory = setup.folder.path().join("memory");
        let warm = ["-e", path_text(&memory)];
        let flags = if is_warm { &warm[..] } else { &[] };
        let low = [flags, &[LOW_LIMIT, "-o", "drop_privileges"]].concat();
        let first = setup.fill(flags, 1);
        setup.start(&low).shut_down();
        setup.fill(flags, 2);
        let log = setup.start(&low).shut_down();
        assert!(log.contains(PROMISE), "{log}");

        fs::rename(setup.preserved(""), &setup.file).expect("the preserved snapshot");
        if is_warm && log.contains("delete any memory file") {
            fs::remove_file(&memory).expect("the memory file");
        }
        expect_items(&setup.start(&[flags, &[HIGH_LIMIT]].concat()), 2);
        setup.expect_preserved(".1", &first);
    }
}

#[test]
fn a_snapshot_that_the_operator_has_renamed_keeps_its_name() {
    let setup = Setup::new();
    let snapshot = setup.fill(&[], 1);
    let server = setup.start_periodic(&[LOW_LIMIT]);
    fs::rename(&setup.file, setup.preserved("")).expect("the snapshot");
    server.shut_down();
    setup.expect_preserved("", &snapshot);
}

#[test]
fn a_snapshot_that_does_not_fit_is_preserved_at_once_and_not_loaded_again() {
    for flags in [&[LOW_LIMIT][..], &[LOW_LIMIT, "--snapshot-once=1h"]] {
        let setup = Setup::new();
        let snapshot = setup.fill(&[], 1);
        let server = setup.start(flags);
        assert!(server.log().contains(PROMISE), "{}", server.log());
        kill(server);
        let server = setup.start(&[HIGH_LIMIT]);
        assert_eq!(server.connect().stat("curr_items"), 0);
        server.shut_down();
        setup.expect_preserved("", &snapshot);
        fs::rename(setup.preserved(""), &setup.file).expect("the preserved snapshot");
        expect_items(&setup.start(&[HIGH_LIMIT]), 1);
    }
}

#[test]
fn a_crash_loop_leaves_a_snapshot_under_its_only_name() {
    let setup = Setup::new();
    fs::write(setup.preserved(""), "earlier").expect("a file");
    let snapshot = setup.fill(&[], 1);
    for _ in 0..3 {
        let server = setup.start_periodic(&[LOW_LIMIT]);
        let log = server.log();
        assert!(log.contains("return to") && !log.contains(PROMISE), "{log}");
        kill(server);
        assert!(fs::read(&setup.file).expect("the snapshot") == snapshot);
        assert_eq!(setup.names(), ["snapshot", "snapshot.not-loaded.1"]);
    }
    expect_items(&setup.start_periodic(&[HIGH_LIMIT]), 1);
    assert_eq!(setup.names(), ["snapshot", "snapshot.not-loaded.1"]);
    setup.expect_preserved(".1", b"earlier");
}

#[test]
fn the_first_the_largest_and_the_newest_snapshot_remain() {
    let setup = Setup::new();
    let snapshots = [10, 20, 60, 50, 40, 30].map(|size| {
        let snapshot = setup.write_unreadable(size);
        let log = setup.start(&[]).shut_down();
        setup.expect_preserved("", &snapshot);
        // Returning to it would only discard the current items.
        assert!(log.contains(PROMISE) && !log.contains("return to"), "{log}");
        snapshot
    });
    setup.expect_preserved(".1", &snapshots[0]);
    setup.expect_preserved(".2", &snapshots[2]);
    assert_eq!(setup.names().len(), 4);
}

/// Each of these processes stops before it has evicted down to its limit, so the next one preserves a snapshot too.
#[test]
fn repeated_warm_restarts_with_a_low_limit_leave_a_complete_snapshot() {
    let setup = Setup::new();
    let memory = setup.folder.path().join("memory");
    let flags = ["-e", path_text(&memory)];
    fs::write(setup.preserved(""), "earlier").expect("a file");
    setup.fill(&flags, 1);
    for _ in 0..5 {
        setup
            .start(&[&flags[..], &[LOW_LIMIT]].concat())
            .shut_down();
    }
    let second = setup.preserved(".2");
    let complete = if second.exists() {
        second
    } else {
        setup.preserved("")
    };
    fs::rename(complete, &setup.file).expect("a preserved snapshot");
    expect_items(&setup.start(&[HIGH_LIMIT]), 1);
    setup.expect_preserved(".1", b"earlier");
}

#[test]
fn without_hard_links_a_snapshot_is_promised_only_once_it_is_renamed() {
    needs!("strace");
    let setup = Setup::new();
    let snapshot = setup.fill(&[], 1);
    let flags = setup.flags(&[PERIODIC, LOW_LIMIT]);
    let Some(server) = start_traced("-e inject=linkat:error=EPERM", &flags) else {
        return;
    };
    assert!(!server.log().contains(PROMISE), "{}", server.log());
    assert_eq!(setup.names(), ["snapshot"]);
    write_snapshot(&server);
    assert!(server.log().contains(PROMISE), "{}", server.log());
    setup.expect_preserved("", &snapshot);
}

#[test]
fn an_outdated_snapshot_does_not_return_because_it_is_preserved() {
    needs!("strace");
    let setup = Setup::new();
    setup.fill(&[], 1);
    // As in a directory that has become read-only, the snapshot cannot be linked, replaced or removed. The first
    // rename is that of the file with the ports.
    let faults = "-e inject=/^rename:error=EACCES:when=2+ -e inject=/^unlink,linkat:error=EACCES";
    let Some(mut server) = start_traced(faults, &setup.flags(&[PERIODIC, LOW_LIMIT])) else {
        return;
    };
    server.connect().ask("ms 0 1 F2\r\nv\r\n", "HD\r\n");
    server.signal(Signal::TERM);
    server.await_exit();
    let log = server.log();
    assert!(
        log.contains("cannot keep") && !log.contains(PROMISE),
        "{log}"
    );
    setup
        .start(&[HIGH_LIMIT])
        .connect()
        .ask("mg 0 f\r\n", "EN\r\n");
}

#[test]
fn a_full_disk_at_shutdown_removes_earlier_snapshots_but_not_the_promised_one() {
    let setup = Setup::new();
    let prepare = "head -c 300000 /dev/zero > snapshot.not-loaded; \
        (echo larder snap 999; head -c 600000 /dev/zero) > snapshot";
    let both = &["snapshot", "snapshot.not-loaded"][..];
    for (flags, value_size, expected) in [
        (&[PERIODIC][..], 300_000, both),
        (&[PERIODIC], 600_000, &["snapshot.not-loaded"]),
        (&[], 300_000, both),
        (&[], 600_000, both),
    ] {
        let Some(server) = start_on_small_disk_with(&setup, prepare, flags) else {
            return;
        };
        let (_open, disk) = setup.small_disk_of(&server);
        let value = incompressible(value_size);
        let set = format!("ms k {value_size}\r\n{value}\r\n");
        server.connect().ask(set, "HD\r\n");
        let log = server.shut_down();
        assert_eq!(super::names_in(&disk), expected, "{log}");
        let preserved = fs::metadata(disk.join("snapshot.not-loaded"));
        assert_eq!(preserved.expect("a file").len(), 600_016);
    }
}

#[test]
fn doctor_notes_preserved_snapshots_until_they_are_deleted() {
    let setup = Setup::new();
    fs::write(setup.preserved(""), "earlier").expect("a file");
    setup.write_unreadable(10);
    let server = setup.start(&[]);
    let address = server.address().to_string();
    let has_note = |seen: &str| {
        let output = larder(&address, &["doctor", "--json"], b"");
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let findings = report["findings"].as_array().expect("diagnoses");
        let mut notes = findings.iter().filter(|it| it["severity"] == "note");
        notes.any(|it| it["seen"].as_str().is_some_and(|text| text.contains(seen)))
    };
    write_snapshot(&server);
    assert!(wait_until(|| has_note("not loaded completely: 2,")));
    for suffix in ["", ".1"] {
        fs::remove_file(setup.preserved(suffix)).expect("a preserved snapshot");
    }
    write_snapshot(&server);
    assert!(wait_until(|| !has_note("not loaded completely")));
}
