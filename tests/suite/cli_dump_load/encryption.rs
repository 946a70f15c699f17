//! Encrypted archives, and how `larder dump` and `load` find their key.

use std::fs;

use tempfile::TempDir;

use super::{fill, items};
use crate::support::cli::{larder, larder_fails, larder_ok};
use crate::support::values::incompressible;
use crate::support::{Server, path_text};

const SECRET: &str = "4111-1111-1111-1111";

/// A server that encrypts its files with the file `key` of the directory.
struct Source {
    directory: TempDir,
    server: Server,
    address: String,
}

impl Source {
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        // A space makes the server report the path in base64.
        let key = directory.path().join("the key");
        fs::write(&key, [7; 32]).expect("a key");
        fs::write(directory.path().join("other"), [8; 32]).expect("a key");
        let server = Server::start(&["--ext-key-file", path_text(&key)]);
        fill(&server, 30);
        let address = server.address().to_string();
        larder_ok(&address, &["set", "card", SECRET]);
        let noise = larder(
            &address,
            &["set", "noise", "-"],
            incompressible(300_000).as_bytes(),
        );
        assert!(noise.status.success(), "{noise:?}");
        Self {
            directory,
            server,
            address,
        }
    }

    fn file(&self, name: &str) -> String {
        path_text(&self.directory.path().join(name)).to_owned()
    }

    /// Loads into a new server, which must then have all items.
    #[track_caller]
    fn expect_restored(&self, words: &[&str], input: &[u8]) {
        let target = Server::start(&[]);
        let loaded = larder(&target.address().to_string(), words, input);
        assert!(loaded.status.success(), "{loaded:?}");
        let without_expiry = |server| {
            let items = items(server).into_iter();
            items
                .map(|(key, (flags, _, value))| (key, flags, value))
                .collect::<Vec<_>>()
        };
        assert!(without_expiry(&target) == without_expiry(&self.server));
    }
}

fn has_secret(bytes: &[u8]) -> bool {
    memchr::memmem::find(bytes, SECRET.as_bytes()).is_some()
}

#[test]
fn every_dump_of_a_server_with_a_key_is_encrypted_unless_it_is_asked_not_to_be() {
    let source = Source::start();
    let backups = source.file("backups");
    fs::create_dir(&backups).expect("a directory");
    larder_ok(&source.address, &["dump", "--keep", "7", &backups]);
    let mut files = fs::read_dir(&backups).expect("a directory");
    let backup = files.next().expect("a backup").expect("a file").path();
    assert!(!has_secret(&fs::read(&backup).expect("a backup")));
    source.expect_restored(&["load", path_text(&backup)], b"");

    // One server with a key is enough, wherever it stands in the list.
    let plain = Server::start(&[]);
    let both = format!("{},{}", plain.address(), source.address);
    for words in [&["dump"][..], &["dump", "--gzip"], &["dump", "/dev/stdout"]] {
        let piped = larder(&both, words, b"").stdout;
        assert!(
            piped.starts_with(b"larder dump") && !has_secret(&piped),
            "{words:?}"
        );
        source.expect_restored(&["load"], &piped.repeat(2));
    }
    assert!(has_secret(
        &larder(&source.address, &["dump", "--unencrypted"], b"").stdout
    ));
}

#[test]
fn nothing_is_written_or_stored_without_the_key() {
    let source = Source::start();
    let [archive, moved, other] = ["archive", "moved", "other"].map(|name| source.file(name));
    larder_ok(&source.address, &["dump", &archive]);
    let before = fs::read(&archive).expect("an archive");
    fs::rename(source.file("the key"), &moved).expect("a key");
    larder_fails(&source.address, &["dump", &archive], 5, "--unencrypted");
    assert!(fs::read(&archive).expect("an archive") == before);
    assert!(!fs::exists(source.file("archive.new")).expect("a directory"));
    assert_eq!(larder(&source.address, &["dump"], b"").stdout, b"");

    let plain = source.file("plain");
    larder_ok(&source.address, &["dump", "--unencrypted", &plain]);
    let target = Server::start(&[]);
    let address = target.address().to_string();
    for (words, message) in [
        (&["load", &archive][..], "the key cannot be read here"),
        (
            &["load", "--key-file", &other, &archive],
            "not encrypted with the key",
        ),
        (&["load", "--key-file", &other, &archive], "line ends"),
        (&["load", "--key-file", &moved, &plain], "is not encrypted"),
    ] {
        larder_fails(&address, words, 5, message);
    }
    assert_eq!(target.connect().stat("curr_items"), 0);
    source.expect_restored(&["load", "--key-file", &moved, &archive], b"");
}

#[test]
fn a_modified_or_truncated_archive_fails() {
    let source = Source::start();
    let archive = source.file("archive");
    for words in [&["dump"][..], &["dump", "--gzip"]] {
        let whole = larder(&source.address, words, b"").stdout;
        let target = Server::start(&[]);
        let address = target.address().to_string();
        let mut modified = whole.clone();
        modified[whole.len() - 1] ^= 1;
        fs::write(&archive, &modified).expect("an archive");
        larder_fails(
            &address,
            &["load", &archive],
            5,
            "modified. Nothing was stored",
        );
        assert_eq!(target.connect().stat("curr_items"), 0);
        assert_eq!(
            larder(&address, &["load"], &modified).status.code(),
            Some(5)
        );
        // The last 20 bytes are the end marker of the encryption.
        for size in [1, 70, whole.len() / 2, whole.len() - 20, whole.len() - 1] {
            fs::write(&archive, &whole[..size]).expect("an archive");
            larder_fails(&address, &["load", "--replace", &archive], 5, "incomplete");
        }
    }
}

#[test]
fn a_resumed_dump_is_encrypted_anew() {
    let source = Source::start();
    let [archive, partial, other] =
        ["archive", "archive.new", "other"].map(|name| source.file(name));
    for (first, second) in [
        (&[][..], &[][..]),
        (&["--gzip"], &["--gzip"]),
        (&["--unencrypted"], &[]),
    ] {
        let whole = larder(&source.address, &[&["dump"], first].concat(), b"").stdout;
        for size in [0, 30, whole.len() / 2, whole.len()] {
            fs::write(&partial, &whole[..size]).expect("an archive");
            larder_ok(
                &source.address,
                &[&["dump", "--resume", &archive], second].concat(),
            );
            let resumed = fs::read(&archive).expect("an archive");
            assert!(resumed.starts_with(b"larder dump") && !has_secret(&resumed));
            assert_ne!(resumed[16..48], whole[16..48], "the salt");
            source.expect_restored(&["load", &archive], b"");
        }
    }
    let resume = ["dump", "--resume", &archive];
    for (option, message) in [
        (&["--unencrypted"][..], "the archive is encrypted"),
        (&["--key-file", &other], "not encrypted with the key"),
        (&["--key-file", &other], "line ends"),
    ] {
        larder_fails(&source.address, &[&resume, option].concat(), 5, message);
    }
    source.expect_restored(&["load", &archive], b"");
}
