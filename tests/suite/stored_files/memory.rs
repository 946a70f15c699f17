//! Stored memory files (`-e`), and those that the service manager holds (`--keep-memory`).

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use super::{CHANGED, expect_items, store_items, unpacked};
use crate::any_limit::{GIB, host_allows};
use crate::support::third_party::needs;
use crate::support::{Server, Supervisor, path_text};

const MEMORY: [&str; 4] = ["-m", "4", "-t", "1"];

/// Starts a server on the memory file in `folder`.
fn start(folder: &Path) -> Server {
    let file = folder.join("fx-m");
    let mut flags = vec!["-v", "-e", path_text(&file)];
    flags.extend(MEMORY);
    Server::start(&flags)
}

#[test]
fn memory_files_of_all_versions_open_whole_and_stay_whole() {
    for version in [
        "0.1.0",
        "0.2.0",
        "002",
        "003",
        "004",
        "005",
        "0.9.0",
        "0.10.0",
        "0.11.0",
        "0.12.0",
        "0.13.0",
        "0.14.0",
        "006-small",
    ] {
        let folder = unpacked(&format!("memory-{version}.tar.gz"));
        // The second start opens what this version has saved.
        for _ in 0..2 {
            let server = start(folder.path());
            expect_items(&server, true);
            server.shut_down();
        }
    }
}

/// With `-m 64g`, 0.12.0 used a single arena with a grain of 64 bytes and pages of 1 MiB. The file of format 006 has
/// four arenas.
#[test]
fn memory_files_of_large_limits_open_whole_and_stay_whole() {
    if !host_allows(64 * GIB) {
        return;
    }
    for (name, limit, is_coarse) in [("64g-0.12.0", "64g", true), ("006", "16g", false)] {
        let directory = unpacked(&format!("memory-{name}.tar.gz"));
        let file = directory.path().join("fx-m");
        // The second start opens what this version has saved.
        for _ in 0..2 {
            let server = Server::start(&["-m", limit, "-t", "1", "-e", path_text(&file)]);
            expect_items(&server, true);
            assert_eq!(server.log().contains("coarse layout"), is_coarse);
            server.shut_down();
        }
    }
}

#[test]
fn a_stored_large_value_is_still_compressed() {
    let folder = unpacked("memory-004.tar.gz");
    let server = start(folder.path());
    let count = server
        .connect()
        .find_stat("stats larder", "compressed_items");
    assert_eq!(count.as_deref(), Some("1"));
}

#[test]
fn memory_of_all_versions_in_the_fd_store_opens_whole() {
    needs!("python3");
    for version in [
        "0.1.0", "0.2.0", "002", "0.4.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0", "0.12.0",
        "0.13.0", "0.14.0",
    ] {
        let folder = unpacked(&format!("kept-memory-{version}.tar.gz"));
        let mut file = File::options();
        let file = file.read(true).write(true);
        let file = file.open(folder.path().join("memory")).expect("a file");
        let manager = Supervisor::new();
        let mut flags = vec!["-l", "127.0.0.1", "-p", "-1", "--keep-memory"];
        flags.extend(MEMORY);
        let server = manager.start(&flags, vec![("larder-memory", file.into())]);
        expect_items(&server, true);
    }
}

/// `FILE.meta` from its mark to the keys of the hash, without generation and clock: sizes of pages, grains and chunks,
/// fingerprint of the chunk classes, sample of the hash, position in the header of a page.
type Beginning = (u32, u32, f64, u32, u32, u64, usize);

/// A page with its chunk class and checksum.
type Page = (u32, u16, u32);

/// A queue with its chunk class, ends and length.
type Queue = (u16, u8, u32, u32, u32);

type Shard = (u64, u64, u32, u32, Vec<Page>, Vec<Queue>);

/// Number, use for new values, and text.
type Dictionaries = Vec<(u8, bool, Vec<u8>)>;

type ArenaShift = u32;

/// The access clock, whether pages have checksums, and the build. Only that build reads what follows.
type Appendix<'b> = ((i64, Vec<(i64, i64)>), u8, &'b str);

type Meta = ([u8; 16], u32, i64, Beginning, [u64; 4], Vec<Shard>);

/// The marks of both files, and the beginning of `FILE.meta`.
fn beginning(folder: &Path) -> ([u8; 16], Vec<u8>, Beginning) {
    let mut mark = [0; 16];
    let mut file = File::open(folder.join("fx-m")).expect("a file");
    file.read_exact(&mut mark).expect("a mark");
    let meta = fs::read(folder.join("fx-m.meta")).expect("metadata");
    let (meta_mark, rest) = meta.split_at(16);
    let (contents, rest): ((Meta, Dictionaries, ArenaShift), _) =
        postcard::take_from_bytes(rest).expect(CHANGED);
    // Up to 0.13.0, only the digest follows.
    if rest.len() != 32 {
        let (appendix, _): (Appendix<'_>, _) = postcard::take_from_bytes(rest).expect(CHANGED);
        assert!(appendix.2.starts_with("0."), "{CHANGED}");
    }
    (mark, meta_mark.to_vec(), contents.0.3)
}

#[test]
fn the_beginning_of_a_memory_file_changes_only_with_its_number() {
    let folder = tempfile::tempdir().expect("a folder");
    let server = start(folder.path());
    store_items(&mut server.connect());
    server.shut_down();
    let stored = unpacked("memory-006-small.tar.gz");
    assert_eq!(
        beginning(folder.path()),
        beginning(stored.path()),
        "{CHANGED}"
    );
}
