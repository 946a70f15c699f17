//! Switching between memcached and larderd on a volume that has the other's extstore file or memory file.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::Signal;

use crate::support::process::{is_root, wait_until};
use crate::support::random::SeededRandom;
use crate::support::server::run;
use crate::support::third_party::needs;
use crate::support::{Client, Server, path_text};

#[track_caller]
fn expect_warning(server: &Server) {
    let is_logged = || server.log().contains("the file that memcached left");
    assert!(wait_until(is_logged), "{}", server.log());
}

fn extstore(file: &Path) -> String {
    let file = path_text(file);
    format!("ext_page_size=8,ext_wbuf_size=2,ext_item_age=0,ext_path={file}:64m")
}

/// Stores 10 MB in values of several slab classes, with and without client flags.
fn fill(client: &mut Client) {
    for number in 0..120 {
        let size = [700_000, 900, 20_000][usize::from(number > 10) + number % 2];
        let value = "v".repeat(size);
        let request = format!("set key{number} {} 0 {size}\r\n{value}\r\n", number % 3);
        client.ask(request, "STORED\r\n");
    }
}

/// Checks that the server has started with an empty cache, and that it works.
fn expect_empty(server: &Server) {
    let mut client = server.connect();
    assert_eq!(client.stat("curr_items"), 0);
    client.ask("set new 0 0 1\r\nv\r\n", "STORED\r\n");
    client.ask("get key1 new\r\n", "VALUE new 0 1\r\nv\r\nEND\r\n");
}

fn fill_extstore(server: &Server) {
    let mut client = server.connect();
    fill(&mut client);
    client.await_stat("extstore_bytes_written", |size| size > 4 << 20);
}

fn refusal(flags: &[&str]) -> String {
    let user: &[&str] = if is_root() { &["-u", "root"] } else { &[] };
    let exited = run(
        &[&["-l", "127.0.0.1", "-p", "-1"], user, flags].concat(),
        &[],
    );
    assert_eq!(exited.code, Some(1), "{}", exited.stderr);
    exited.stderr
}

#[test]
fn an_extstore_file_is_replaced_once_memcached_has_stopped() {
    needs!("memcached");
    let volume = tempfile::tempdir().expect("a directory");
    let file = volume.path().join("file");
    let flags = ["-o", &extstore(&file)];
    let mut memcached = Server::memcached(&flags);
    fill_extstore(&memcached);
    // The counter includes memcached's write buffers.
    assert!(wait_until(|| file
        .metadata()
        .is_ok_and(|file| file.len() > 0)));
    let error = refusal(&flags);
    assert!(error.contains("uses this file"), "{error}");
    memcached.end_by(Signal::TERM);

    let larderd = Server::start(&flags);
    expect_warning(&larderd);
    expect_empty(&larderd);
    assert!(!larderd.log().contains("not clean"), "{}", larderd.log());
    fill_extstore(&larderd);
    larderd.shut_down();

    expect_empty(&Server::memcached(&flags));
}

#[test]
fn a_memory_file_is_replaced_however_memcached_has_stopped() {
    needs!("memcached");
    let volume = tempfile::tempdir().expect("a directory");
    let file = volume.path().join("memory");
    let meta = volume.path().join("memory.meta");
    let flags = ["-m", "64", "-e", path_text(&file)];
    // Only SIGUSR1 makes memcached write FILE.meta. Kubernetes and systemd send SIGTERM.
    for (signal, is_used, meta_size) in [
        (Signal::TERM, false, None),
        (Signal::USR1, true, None),
        (Signal::USR1, true, Some(0)),
        (Signal::TERM, true, None),
        (Signal::KILL, true, None),
    ] {
        let mut memcached = Server::memcached(&flags);
        if is_used {
            expect_empty(&memcached);
            fill(&mut memcached.connect());
        }
        memcached.end_by(signal);
        if let Some(size) = meta_size {
            let meta = fs::File::options().write(true).open(&meta);
            meta.and_then(|meta| meta.set_len(size)).expect("FILE.meta");
        }

        let larderd = Server::start(&flags);
        expect_warning(&larderd);
        expect_empty(&larderd);
        larderd.shut_down();

        let larderd = Server::start(&flags);
        assert_eq!(larderd.connect().stat("curr_items"), 1, "{signal:?}");
        larderd.shut_down();
        // The documented step for a rollback.
        fs::remove_file(&meta).expect("FILE.meta");
    }
}

#[test]
fn the_memory_file_of_a_running_memcached_is_refused() {
    needs!("memcached");
    let volume = tempfile::tempdir().expect("a directory");
    let file = volume.path().join("memory");
    let flags = ["-m", "64", "-e", path_text(&file)];
    let memcached = Server::memcached(&flags);
    let mut client = memcached.connect();
    client.ask("set old 0 0 1\r\nv\r\n", "STORED\r\n");
    let inode = || file.metadata().expect("the file").ino();
    let before = inode();
    let error = refusal(&flags);
    assert!(error.contains("uses this file"), "{error}");
    assert_eq!(inode(), before);
    client.ask("get old\r\n", "VALUE old 0 1\r\nv\r\nEND\r\n");
}

#[test]
fn other_files_stay_untouched() {
    const SIZE: usize = 2 << 20;
    let volume = tempfile::tempdir().expect("a directory");
    let file = volume.path().join("memcached");
    let mut random = SeededRandom::from_seed(1);
    let noise: Vec<u8> = (0..SIZE / 8)
        .flat_map(|_| random.below(usize::MAX).to_ne_bytes())
        .collect();
    // Like a disk image, whose first sectors are empty.
    let mut image = vec![0; SIZE];
    image[1024..1030].copy_from_slice(b"a disk");
    let text = b"line of a file\r\n".repeat(SIZE / 16);
    for content in [noise, image, text] {
        fs::write(&file, &content).expect("a file");
        for flags in [["-e", path_text(&file)], ["-o", &extstore(&file)]] {
            let error = refusal(&flags);
            assert!(error.contains("larderd has not written"), "{error}");
            assert!(fs::read(&file).expect("the file") == content);
        }
    }
}
