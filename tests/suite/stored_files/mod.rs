//! Files that released versions stored. Each later version opens them whole, without end.
//!
//! `tests/stored-files` has one file for each format and release, written by the released program with `-m 4 -t 1`.
//! They hold [`ITEMS`], unless their module says otherwise. Each format has a file here with two kinds of tests: stored
//! files open, and what this version writes begins like the newest stored file unless the number of the format was
//! raised.
//!
//! Some files are named after the number of their format: `memory-002` and `flash-01` are the formats of 0.3.0, and
//! `memory-003` is that of 0.4.0 to 0.6.0. In `memory-004`, the format of 0.7.0, the value of `long` is compressed:
//! other items made memory short, and were deleted before the shutdown. The same holds for `snapshot-003`, the format
//! of 0.8.0 to 0.13.0, and for `snapshot-004`. `memory-005` has the format of 0.9.0 to 0.13.0, but is from before those
//! releases.
//! `memory-006` has the format that 0.13.0 wrote only for several arenas, and `memory-006-small` has one arena.
//! The memory files of 0.14.0 have CAS values above 32 bits, as under its packaged unit.

mod dump;
mod flash;
mod full_cache;
mod memory;
mod node_list;
mod pair;
mod replication;
mod shares;
mod snapshot;
mod users;

use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use crate::support::{Client, Server};

/// The number in the mark of a format must change with everything else before the first item.
pub(super) const CHANGED: &str =
    "the format has changed: see \"Stored formats\" in docs/development/releasing.md";

/// An item of the stored files.
pub(crate) struct StoredItem {
    /// Key in meta commands, with its flags.
    pub(crate) key: &'static str,
    pub(crate) value: &'static str,
    /// Number of repetitions of `value`.
    pub(crate) count: usize,
    pub(crate) client_flags: u32,
    /// Unix time; -1 for none.
    pub(crate) expires_unix_s: i64,
    /// A CAS that the client set; `None` for one that the server assigned.
    pub(crate) cas: Option<u64>,
}

const ITEM: StoredItem = StoredItem {
    key: "",
    value: "",
    count: 1,
    client_flags: 0,
    expires_unix_s: -1,
    cas: None,
};

/// The longest key.
const LONGEST_KEY: &str = match std::str::from_utf8(&[b'k'; 250]) {
    Ok(key) => key,
    Err(_) => panic!("ASCII"),
};

pub(crate) const ITEMS: [StoredItem; 9] = [
    StoredItem {
        key: "tiny",
        value: "x",
        ..ITEM
    },
    StoredItem {
        key: "empty",
        ..ITEM
    },
    StoredItem {
        key: "flags",
        value: "hello",
        client_flags: u32::MAX,
        ..ITEM
    },
    StoredItem {
        key: "expires",
        value: "2100",
        // 1 January 2038.
        expires_unix_s: 2_145_916_800,
        ..ITEM
    },
    StoredItem {
        key: "cas",
        value: "own cas",
        cas: Some(123_456_789),
        ..ITEM
    },
    StoredItem {
        key: "number",
        value: "41",
        ..ITEM
    },
    StoredItem {
        key: "long",
        value: "0123456789",
        count: 7000,
        client_flags: 7,
        ..ITEM
    },
    StoredItem {
        key: LONGEST_KEY,
        value: "longest key",
        ..ITEM
    },
    StoredItem {
        key: "AAECA//+IA==",
        value: "binary",
        ..ITEM
    },
];

/// A JSON record of about 400 bytes, which compresses to less than half. Stored files contain these values, so the
/// function must not change.
pub(crate) fn compressible_value(number: usize) -> String {
    let account = number * 7919 % 100_003;
    let (month, day) = (number % 12 + 1, number % 28 + 1);
    format!(
        r#"{{"id": {number}, "username": "customer{account}", "email": "customer{account}@example.com", "is_active": true, "is_staff": false, "date_joined": "2026-{month:02}-{day:02}T12:00:00Z", "profile": {{"language": "en-us", "timezone": "Europe/Berlin", "avatar_url": "https://static.example.com/avatars/{account}.png"}}, "permissions": ["shop.view_product", "shop.add_order", "shop.view_order"]}}"#
    )
}

/// A file of `tests/stored-files`.
pub(crate) fn stored_file(name: &str) -> PathBuf {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored-files");
    PathBuf::from(folder).join(name)
}

/// Unpacks an archive of `tests/stored-files`.
pub(super) fn unpacked(name: &str) -> TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(stored_file(name));
    let status = tar.arg("-C").arg(folder.path()).status();
    assert!(status.expect("tar").success(), "{name}");
    folder
}

/// Stores [`ITEMS`].
pub(super) fn store_items(client: &mut Client) {
    for item in &ITEMS {
        let (key, value) = (item.key, item.value.repeat(item.count));
        let mut flags = format!("F{}", item.client_flags);
        if key == "AAECA//+IA==" {
            flags += " b";
        }
        if item.expires_unix_s > 0 {
            flags += &format!(" T{}", item.expires_unix_s);
        }
        if let Some(cas) = item.cas {
            flags += &format!(" E{cas}");
        }
        let request = format!("ms {key} {} {flags}\r\n{value}\r\n", value.len());
        client.ask(request, "HD\r\n");
    }
}

/// Compares all items of a server with [`ITEMS`]. Archives have no CAS. The first releases stored some dates a second
/// late.
#[track_caller]
pub(crate) fn expect_items(server: &Server, with_cas: bool) {
    let mut client = server.connect();
    let mut listing = client.list("lru_crawler metadump all");
    listing.retain(|line| line.starts_with("key="));
    assert_eq!(listing.len(), ITEMS.len(), "{listing:?}\n{}", server.log());
    for item in &ITEMS {
        let (base64, listed) = match item.key {
            "AAECA//+IA==" => (" b", "%00%01%02%03%FF%FE%20"),
            key => ("", key),
        };
        let late_s = i64::from(item.expires_unix_s > 0);
        let listed = (0..=late_s).any(|late_s| {
            let expiry = format!("key={listed} exp={} ", item.expires_unix_s + late_s);
            listing.iter().any(|line| line.starts_with(&expiry))
        });
        assert!(listed, "{listed}: {listing:?}");
        let value = item.value.repeat(item.count);
        let key = item.key;
        let flags = item.client_flags;
        client.ask(
            format!("mg {key}{base64} f v\r\n"),
            format!("VA {} f{flags}\r\n{value}\r\n", value.len()),
        );
        if with_cas {
            let cas = client.command(&format!("mg {key}{base64} c"));
            match item.cas {
                Some(own) => assert_eq!(cas, format!("HD c{own}"), "{key}"),
                None => {
                    let number = cas.strip_prefix("HD c").and_then(|it| it.parse().ok());
                    assert!(number > Some(0_i32), "{key}: {cas}");
                }
            }
        }
    }
}
