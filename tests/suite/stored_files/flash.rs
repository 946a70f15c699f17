//! Stored flash files (`ext_path`), each with the snapshot that refers to them, and a key if they are encrypted.
//!
//! Written with [`FLAGS`] and `--snapshot`. The encrypted ones have only `long` on flash, without `ext_item_size`.

use std::fs;
use std::path::Path;

use super::snapshot::beginning;
use super::{CHANGED, ITEMS, expect_items, store_items, stored_file, unpacked};
use crate::support::{Server, path_text};

/// All values go to flash when they are idle for a second.
const FLAGS: &str = "ext_path=FOLDER/flash:6m,ext_page_size=2,ext_item_age=1,ext_item_size=0";

/// Starts a server with the files in `folder`.
fn start(folder: &Path, flags: &str) -> Server {
    let flags = flags.replace("FOLDER", path_text(folder));
    let snapshot = folder.join("snapshot");
    let snapshot = path_text(&snapshot);
    Server::start(&[
        "-v",
        "-m",
        "4",
        "-t",
        "1",
        "--snapshot",
        snapshot,
        "-o",
        &flags,
    ])
}

/// Bytes of a flash file that change only with its format: header of the record of `flags`, without checksum and
/// version of the page, and beginning of the saved state, without its size and checksum.
fn fixed_parts(folder: &Path) -> (Vec<u8>, Vec<u8>) {
    let file = fs::read(folder.join("flash")).expect("a flash file");
    let mut records = file.windows(10);
    let key = records.position(|part| part == b"flagshello");
    let key = key.expect("the record of an item");
    let state = &file[6 << 20..];
    let state = [&state[..16], &state[24..29]].concat();
    (file[key - 8..key].to_vec(), state)
}

#[test]
fn flash_files_of_all_versions_open_whole() {
    for (name, flags, count) in [
        ("flash-0.2.0.tar.gz", FLAGS, ITEMS.len() as u64),
        ("flash-01.tar.gz", FLAGS, ITEMS.len() as u64),
        (
            "flash-encrypted-0.2.0.tar.gz",
            "ext_path=FOLDER/flash:6m,ext_page_size=2,ext_key_file=FOLDER/key",
            1,
        ),
    ] {
        let folder = unpacked(name);
        let server = start(folder.path(), flags);
        let on_flash = server.connect().stat("extstore_objects_used");
        assert_eq!(on_flash, count, "{name}: {}", server.log());
        expect_items(&server, true);
    }
}

#[test]
fn fixed_parts_of_a_flash_file_change_only_with_its_number() {
    let folder = tempfile::tempdir().expect("a folder");
    let server = start(folder.path(), FLAGS);
    let mut client = server.connect();
    store_items(&mut client);
    client.ask("debugtime +2\r\n", "OK\r\n");
    client.await_stat("extstore_objects_used", |count| count == ITEMS.len() as u64);
    drop(client);
    server.shut_down();
    let stored = unpacked("flash-01.tar.gz");
    assert_eq!(
        fixed_parts(folder.path()),
        fixed_parts(stored.path()),
        "{CHANGED}"
    );
    let snapshot = |file| beginning(&fs::read(file).expect("a snapshot"));
    assert_eq!(
        snapshot(folder.path().join("snapshot")),
        snapshot(stored_file("snapshot-004")),
        "{CHANGED}"
    );
}
