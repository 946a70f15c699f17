//! Stored archives of `larder dump`.

use super::{CHANGED, expect_items, stored_file};
use crate::support::cli::{larder, larder_ok};
use crate::support::{Server, path_text, text_file};

/// A stored archive.
fn archive(release: &str) -> String {
    let bytes = std::fs::read(stored_file(&format!("dump-{release}"))).expect("an archive");
    let text = String::from_utf8(bytes).expect("text");
    // 0.2.0 wrote this date a second late.
    text.replace(" T2145916801\r\n", " T2145916800\r\n")
}

/// A server with the items of an archive.
fn load(archive: &str) -> Server {
    let server = Server::start(&["-m", "8"]);
    let output = larder(&server.address().to_string(), &["load"], archive.as_bytes());
    assert!(output.status.success(), "{output:?}");
    server
}

#[test]
fn archives_of_all_releases_load_whole() {
    for release in ["0.1.0", "0.2.0"] {
        expect_items(&load(&archive(release)), false);
    }
}

#[test]
fn an_encrypted_archive_loads_whole_and_changes_only_with_its_number() {
    let key = text_file(&"k".repeat(32));
    let key = ["--key-file", path_text(key.path())];
    let stored = std::fs::read(stored_file("dump-encrypted-001")).expect("an archive");
    let server = Server::start(&["-m", "8"]);
    let address = server.address().to_string();
    let loaded = larder(&address, &[&["load"], &key[..]].concat(), &stored);
    assert!(loaded.status.success(), "{loaded:?}");
    expect_items(&server, false);
    let written = larder(&address, &[&["dump"], &key[..]].concat(), b"").stdout;
    // Salt and id of the key follow.
    assert_eq!(written[..16], stored[..16], "{CHANGED}");
}

/// Unencrypted archives have no number of their format, so it cannot change.
#[test]
fn archives_are_written_in_the_format_of_the_newest_release() {
    let newest = archive("0.2.0");
    let server = load(&newest);
    let written = larder_ok(&server.address().to_string(), &["dump"]);
    let sorted = |archive: &str| {
        let mut lines: Vec<String> = archive.split('\n').map(str::to_owned).collect();
        lines.sort();
        lines
    };
    assert_eq!(sorted(&written), sorted(&newest));
}
