//! Stored snapshots (`--snapshot`).

use std::fs;

use rustix::fs::{XattrFlags, setxattr};
use rustix::process::Signal;

use super::{CHANGED, expect_items, stored_file, unpacked};
use crate::support::server::run;
use crate::support::tier::skip;
use crate::support::{Server, path_text, text_file};

/// The bytes before the first item. Size, checksum and compression of the first block depend on the items.
pub(super) fn beginning(snapshot: &[u8]) -> Vec<u8> {
    let mut beginning = snapshot[..28].to_vec();
    beginning[16..20].fill(0);
    beginning[23] &= 0x7f;
    beginning[24..].fill(0);
    beginning
}

#[test]
fn snapshots_of_all_releases_open_whole() {
    for release in ["0.1.0", "0.2.0", "003", "004"] {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("snapshot");
        fs::copy(stored_file(&format!("snapshot-{release}")), &file).expect("a copy");
        let server = Server::start(&["-v", "-m", "4", "--snapshot", path_text(&file)]);
        expect_items(&server, true);
    }
}

#[test]
fn with_a_key_an_unencrypted_snapshot_is_refused_until_it_is_converted_whole() {
    let key = text_file(&"k".repeat(32));
    for release in ["0.1.0", "0.2.0", "003"] {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("snapshot");
        let plain = fs::read(stored_file(&format!("snapshot-{release}"))).expect("a snapshot");
        fs::write(&file, &plain).expect("a copy");
        let flags = [
            "-m",
            "4",
            "--snapshot",
            path_text(&file),
            "--ext-key-file",
            path_text(key.path()),
        ];
        let expired = "--snapshot-unencrypted-until=2020-01-01";
        let mut advice = String::new();
        for more in [&["--check-config"][..], &[], &[expired]] {
            let ended = run(
                &[&["-u", "root", "-p", "-1"], &flags[..], more].concat(),
                &[],
            );
            assert_eq!(ended.code, Some(1), "{more:?}: {}", ended.stderr);
            assert!(fs::read(&file).expect("a snapshot") == plain);
            let mut words = ended.stderr.split(' ');
            let option = words.find(|word| word.starts_with("--snapshot-unencrypted-until="));
            option.expect("advice").clone_into(&mut advice);
        }
        Server::start(&[&flags[..], &[&advice]].concat()).shut_down();
        assert!(
            fs::read(&file)
                .expect("a snapshot")
                .starts_with(b"larder aes")
        );
        assert_eq!(fs::read_dir(&folder).expect("a folder").count(), 1);
        expect_items(&Server::start(&flags), true);
    }
}

#[test]
fn check_config_finds_a_key_that_cannot_read_the_final_snapshot_of_a_running_server() {
    let folder = tempfile::tempdir().expect("a folder");
    if setxattr(folder.path(), "user.test", b"", XattrFlags::empty()).is_err() {
        return skip("this test needs extended attributes");
    }
    let files = ["k", "l"].map(|letter| text_file(&letter.repeat(32)));
    let [first, second] = files
        .each_ref()
        .map(|it| ["--ext-key-file", path_text(it.path())]);
    let keys = [&[][..], &first, &second];
    for (index, running) in keys.iter().enumerate() {
        let file = folder.path().join(index.to_string());
        let snapshot = ["--snapshot", path_text(&file)];
        let mut server = Server::start(&[&snapshot[..], running].concat());
        let is_accepted = |next: &[&str]| {
            let check = ["-uroot", "--check-config"];
            run(&[&check[..], &snapshot, next].concat(), &[]).code == Some(0)
        };
        assert_eq!(keys.map(is_accepted), keys.map(|next| next == *running));
        server.signal(Signal::KILL);
        server.await_exit();
        assert_eq!(keys.map(is_accepted), [true; 3]);
    }
}

#[test]
fn the_beginning_of_a_snapshot_changes_only_with_its_number() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("snapshot");
    let server = Server::start(&["-m", "4", "-t", "1", "--snapshot", path_text(&file)]);
    // Items that do not fit into one block have another kind of block, and the order of items is random.
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.shut_down();
    let written = fs::read(file).expect("a snapshot");
    let stored = fs::read(stored_file("snapshot-004")).expect("a snapshot");
    assert_eq!(beginning(&written), beginning(&stored), "{CHANGED}");
}

#[test]
fn the_beginning_of_an_encrypted_snapshot_changes_only_with_its_number() {
    let stored = unpacked("flash-encrypted-0.2.0.tar.gz");
    let file = |name: &str| stored.path().join(name);
    let stored_snapshot = fs::read(file("snapshot")).expect("a snapshot");
    let key = format!("ext_key_file={}", path_text(&file("key")));
    let new = file("new");
    let server = Server::start(&["--snapshot", path_text(&new), "-o", &key]);
    server.shut_down();
    let written = fs::read(new).expect("a snapshot");
    // Salt and id of the key follow.
    assert_eq!(written[..16], stored_snapshot[..16], "{CHANGED}");
}
