//! Snapshots: writing, restoring, errors, and commands that request them.

mod loading;
mod once;
mod preserved;
mod stages;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::Signal;

use crate::admin::{admin_address, get, request};
use crate::flash::faults::start_with_fault;
use crate::support::cli::{larder, larder_fails, larder_json, larder_ok};
use crate::support::process::wait_until;
use crate::support::server::run;
use crate::support::third_party::needs;
use crate::support::tier::skip;
use crate::support::values::{document, incompressible};
use crate::support::{Client, NO_EVICTION, Server, path_text, text_file};

/// A crash returns to the last snapshot. Within a test, none is written unless the test requests it.
const PERIODIC: &str = "--snapshot-interval=1h";

/// A temporary folder for a snapshot.
struct Setup {
    folder: tempfile::TempDir,
    file: PathBuf,
}

impl Setup {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        Self {
            file: folder.path().join("snapshot"),
            folder,
        }
    }

    fn flags<'f>(&'f self, flags: &[&'f str]) -> Vec<&'f str> {
        let file = path_text(&self.file);
        [&["-v", "-A", "--snapshot", file], flags].concat()
    }

    fn start(&self, flags: &[&str]) -> Server {
        Server::start(&self.flags(flags))
    }

    fn start_periodic(&self, flags: &[&str]) -> Server {
        self.start(&[&[PERIODIC], flags].concat())
    }

    fn requested(&self) -> PathBuf {
        self.file.with_extension("requested")
    }

    /// Names of all files in the folder.
    fn names(&self) -> Vec<String> {
        names_in(self.folder.path())
    }

    /// Returns a path to the server's small disk. The open directory keeps it accessible after the server has exited.
    fn small_disk_of(&self, server: &Server) -> (std::fs::File, PathBuf) {
        let inside = format!(
            "/proc/{}/root{}",
            server.pid(),
            path_text(self.folder.path())
        );
        let directory = std::fs::File::open(inside).expect("the server's directory");
        let path = format!("/proc/self/fd/{}", directory.as_raw_fd());
        (directory, path.into())
    }
}

fn names_in(directory: &Path) -> Vec<String> {
    let files = std::fs::read_dir(directory).expect("a folder");
    let name = |entry: std::fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    let mut names: Vec<String> = files.map(|entry| name(entry.expect("a file"))).collect();
    names.sort();
    names
}

fn own_stat(server: &Server, name: &str) -> u64 {
    let text = server.connect().find_stat("stats larder", name);
    text.and_then(|text| text.parse().ok())
        .unwrap_or_else(|| panic!("stats larder has no number {name}"))
}

/// Requests a snapshot by signal, and waits until it is written.
#[track_caller]
fn write_snapshot(server: &Server) {
    let before = own_stat(server, "snapshots");
    server.signal(Signal::USR2);
    let taken = wait_until(|| own_stat(server, "snapshots") > before);
    assert!(taken, "{}", server.log());
}

fn kill(mut server: Server) {
    server.signal(Signal::KILL);
    server.await_exit();
}

#[test]
fn a_loaded_snapshot_gives_up_its_disk_space() {
    let setup = Setup::new();
    let server = setup.start(&[]);
    server.connect().ask("ms key 1\r\nv\r\n", "HD\r\n");
    server.shut_down();
    let server = setup.start(&[]);
    server.connect().ask("mg key\r\n", "HD\r\n");
    let is_removed_snapshot = |entry: std::fs::DirEntry| {
        std::fs::read_link(entry.path())
            .is_ok_and(|it| it.starts_with(setup.folder.path()) && !it.exists())
    };
    assert!(wait_until(|| {
        let files = std::fs::read_dir(format!("/proc/{}/fd", server.pid())).expect("a folder");
        !files.flatten().any(is_removed_snapshot)
    }));
}

#[test]
fn items_are_restored_after_sigkill_with_other_settings() {
    let setup = Setup::new();
    let server = setup.start_periodic(&["-m", "100", "-I", "8m"]);
    let mut client = server.connect();
    let large = "abcdefg".repeat(1_000_000);
    let middle = "m".repeat(60_000);
    client.ask("set plain 0 0 5\r\nvalue\r\n", "STORED\r\n");
    client.ask("set empty 0 0 0\r\n\r\n", "STORED\r\n");
    client.ask("set flags 4294967295 0 1\r\nv\r\n", "STORED\r\n");
    client.ask("set ttl 0 5000 1\r\nt\r\n", "STORED\r\n");
    client.ask("set soon 0 1 1\r\ns\r\n", "STORED\r\n");
    client.ask("ms assigned 1 E998877\r\na\r\n", "HD\r\n");
    client.ask("ms c3RhbGU= 1 b T900\r\nx\r\n", "HD\r\n");
    client.ask("md c3RhbGU= b I\r\n", "HD\r\n");
    client.ask("set seen 0 0 1\r\ns\r\n", "STORED\r\n");
    client.ask("get seen\r\n", "VALUE seen 0 1\r\ns\r\nEND\r\n");
    client.ask(
        format!("set middle 3 0 60000\r\n{middle}\r\n"),
        "STORED\r\n",
    );
    client.ask(
        format!("set large 7 0 7000000\r\n{large}\r\n"),
        "STORED\r\n",
    );
    let cas: Vec<String> = ["plain", "large", "ttl"]
        .map(|key| client.command(&format!("mg {key} c")))
        .into();
    write_snapshot(&server);
    assert_eq!(setup.names(), ["snapshot"]);
    let mode = std::fs::metadata(&setup.file).expect("a snapshot").mode();
    assert_eq!(mode & 0o777, 0o600);
    client.ask("set after 0 0 1\r\na\r\n", "STORED\r\n");
    kill(server);
    for flags in [
        &["-m", "400", "-I", "16m", "-t", "1"][..],
        &[
            "-f",
            "1.08",
            "-I",
            "8m",
            "-o",
            "slab_chunk_max=64",
            "-t",
            "4",
        ],
        &[
            "-m",
            "2048",
            "-n",
            "200",
            "-I",
            "8m",
            "-o",
            "no_lru_maintainer",
        ],
    ] {
        let server = setup.start_periodic(flags);
        let mut client = server.connect();
        client.ask("mg plain h v\r\n", "VA 5 h1\r\nvalue\r\n");
        client.ask("mg empty h v\r\n", "VA 0 h0\r\n\r\n");
        client.ask("mg flags f v\r\n", "VA 1 f4294967295\r\nv\r\n");
        let left = client.command("mg ttl t");
        let left_s: u32 = left.trim_start_matches("HD t").parse().expect("seconds");
        assert!((4000..=5000).contains(&left_s), "{left}");
        client.ask("mg assigned c\r\n", "HD c998877\r\n");
        client.ask("mg seen h\r\n", "HD h1\r\n");
        let stale = client.command("mg c3RhbGU= b s k");
        assert!(stale.starts_with("HD s1 kc3RhbGU= b"), "{stale}");
        client.ask("mg middle f v\r\n", format!("VA 60000 f3\r\n{middle}\r\n"));
        client.ask("mg large f v\r\n", format!("VA 7000000 f7\r\n{large}\r\n"));
        // The killed process has handed out further values, so all items get new ones.
        let restored = ["plain", "large", "ttl"].map(|key| client.command(&format!("mg {key} c")));
        assert!(restored.iter().all(|it| !cas.contains(it)), "{restored:?}");
        client.ask("get after\r\n", "END\r\n");
        // New items get a higher CAS than restored ones.
        client.ask("set newer 0 0 1\r\nn\r\n", "STORED\r\n");
        let number = |line: &str| {
            line.trim_start_matches("HD c")
                .parse::<u64>()
                .expect("a cas")
        };
        let newer = number(&client.command("mg newer c"));
        assert!(restored.iter().all(|cas| number(cas) < newer), "{newer}");
        assert!(newer < 1 << 31, "{newer}");
        kill(server);
    }
}

#[test]
fn every_clean_stop_writes_a_snapshot_without_deleted_items() {
    let setup = Setup::new();
    let server = setup.start(&[]);
    server.connect().ask("set k0 0 0 1\r\nv\r\n", "STORED\r\n");
    write_snapshot(&server);
    let mut server = server;
    for (number, trigger) in ["USR1", "TERM", "INT", "shutdown"].iter().enumerate() {
        let mut client = server.connect();
        client.ask(format!("delete k{number}\r\n"), "DELETED\r\n");
        let next = number + 1;
        client.ask(format!("set k{next} 0 0 1\r\nv\r\n"), "STORED\r\n");
        drop(client);
        match *trigger {
            "USR1" => server.signal(Signal::USR1),
            "TERM" => server.signal(Signal::TERM),
            "INT" => server.signal(Signal::INT),
            _ => server.connect().send("shutdown\r\n"),
        }
        assert!(server.await_exit().success(), "{trigger}: {}", server.log());
        server = setup.start(&[]);
        let mut client = server.connect();
        client.ask(format!("get k{number}\r\n"), "END\r\n");
        client.ask(format!("mg k{next} v\r\n"), "VA 1\r\nv\r\n");
        assert_eq!(client.stat("curr_items"), 1, "{trigger}");
        assert_eq!(own_stat(&server, "snapshot_restored_items"), 1);
    }
    server.connect().ask("flush_all\r\n", "OK\r\n");
    server.shut_down();
    let server = setup.start(&[]);
    server.connect().ask("get k4\r\n", "END\r\n");
    assert_eq!(server.connect().stat("curr_items"), 0);
}

/// A value that repeats its key and number, so that any part of it identifies the owner.
fn value_of(key: &str, number: u64) -> Vec<u8> {
    let size = match number % 29 {
        0 => 300_000,
        1..5 => 9_000,
        _ => 20 + number * 7 % 900,
    };
    let size = usize::try_from(size).expect("a small number");
    let text = format!("{key}={number};").into_bytes();
    text.into_iter().cycle().take(size).collect()
}

/// Stores items until the daemon ends.
fn load(client: u64, address: SocketAddr, answered: &AtomicU64) {
    let mut stream = TcpStream::connect(address).expect("a listener");
    for number in 0.. {
        let key = format!("c{client}k{}", number * 7919 % 400);
        let value = value_of(&key, number);
        let line = format!("set {key} 0 0 {}\r\n", value.len());
        let request = [line.as_bytes(), &value, b"\r\n"].concat();
        let mut answer = [0; 8];
        if stream.write_all(&request).is_err() || stream.read_exact(&mut answer).is_err() {
            return;
        }
        assert_eq!(&answer, b"STORED\r\n");
        answered.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn values_are_intact_after_sigkill_under_load() {
    let setup = Setup::new();
    let mut restored = 0;
    for round in 0..3 {
        let flags = ["-m", "64", "-t", "2", "-o", "snapshot_rate=0"];
        let server = setup.start_periodic(if round % 2 == 0 { &flags } else { &flags[..4] });
        let mut client = server.connect();
        let mut found = 0;
        for owner in 0..3 {
            for slot in 0..400 {
                let key = format!("c{owner}k{slot}");
                client.send(format!("mg {key} v\r\n"));
                let line = client.line();
                if line == "EN" {
                    continue;
                }
                found += 1;
                let size = line.trim_start_matches("VA ").parse().expect("a size");
                let value = client.take(size);
                client.expect("\r\n");
                let text = String::from_utf8_lossy(&value);
                let number = text.split(['=', ';']).nth(1).expect("a number");
                let number = number.parse().expect("a number");
                assert!(value == value_of(&key, number), "{key} of {number} is torn");
            }
        }
        restored += found;
        assert!(round == 0 || found > 0, "{}", server.log());
        let answered = AtomicU64::new(0);
        let address = server.address();
        std::thread::scope(|scope| {
            for client in 0..3 {
                let answered = &answered;
                scope.spawn(move || load(client, address, answered));
            }
            for _ in 0..2 {
                let before = answered.load(Ordering::Relaxed);
                assert!(wait_until(
                    || answered.load(Ordering::Relaxed) > before + 400
                ));
                write_snapshot(&server);
            }
            // Killed while it writes the last snapshot.
            server.signal(Signal::USR2);
            kill(server);
        });
    }
    assert!(restored > 100, "{restored}");
}

#[test]
fn a_snapshot_is_compressed_with_and_without_encryption() {
    let key = text_file(&"k".repeat(32));
    let encryption = format!("-oext_key_file={}", path_text(key.path()));
    let value = |number: usize| document(number, [500, 20_000, 100_000][number % 3]);
    for flags in [&[][..], &[encryption.as_str()]] {
        let setup = Setup::new();
        let server = setup.start(flags);
        let mut client = server.connect();
        for number in 0..90 {
            let value = value(number);
            client.ask(
                format!("ms k{number} {}\r\n{value}\r\n", value.len()),
                "HD\r\n",
            );
        }
        let plain_size = client.stat("bytes");
        server.shut_down();
        let size = std::fs::metadata(&setup.file).expect("a snapshot").len();
        assert!(size < plain_size / 2, "{size} of {plain_size}");
        let server = setup.start(flags);
        let mut client = server.connect();
        for number in 0..90 {
            let value = value(number);
            client.ask(
                format!("mg k{number} v\r\n"),
                format!("VA {}\r\n{value}\r\n", value.len()),
            );
        }
    }
}

/// Starts a server whose snapshot is on a disk of 1 MiB, which only that server sees. The script `prepare` runs there
/// first. Returns `None`, and reports the test as skipped, if mounts are not permitted.
fn start_on_small_disk(setup: &Setup, prepare: &str) -> Option<Server> {
    start_on_small_disk_with(setup, prepare, &[])
}

fn start_on_small_disk_with(setup: &Setup, prepare: &str, flags: &[&str]) -> Option<Server> {
    let directory = path_text(setup.folder.path());
    let mount = format!("mount -t tmpfs -o size=1m larder {directory}");
    let mut probe = std::process::Command::new("unshare");
    probe.args(["-m", "sh", "-c", &mount]);
    if !probe.output().is_ok_and(|probe| probe.status.success()) {
        skip("mounts are not permitted");
        return None;
    }
    let prepare = format!("{mount}; (cd {directory}; {prepare})");
    let script = format!("set -- unshare -m sh -c '{prepare}; exec \"$@\"' sh \"$@\"");
    Some(Server::start_after(
        &script,
        &setup.flags(&[&["-o", "drop_privileges"], flags].concat()),
    ))
}

#[test]
fn the_final_snapshot_takes_the_space_of_the_previous_one() {
    let setup = Setup::new();
    for flags in [&[][..], &[PERIODIC]] {
        let Some(server) = start_on_small_disk_with(&setup, "true", flags) else {
            return;
        };
        let (_open, disk) = setup.small_disk_of(&server);
        let value = incompressible(600_000);
        let mut client = server.connect();
        client.ask(format!("ms k 600000\r\n{value}\r\n"), "HD\r\n");
        write_snapshot(&server);
        client.ask("ms later 1\r\nv\r\n", "HD\r\n");
        let log = server.shut_down();
        let written = disk.join("snapshot");
        assert!(std::fs::copy(written, &setup.file).is_ok(), "{log}");
        assert_eq!(setup.start(&[]).connect().stat("curr_items"), 2);
    }
}

#[test]
fn doctor_warns_before_a_snapshot_fails_for_lack_of_space() {
    let setup = Setup::new();
    let directory = path_text(setup.folder.path());
    let Some(server) = start_on_small_disk(&setup, "true") else {
        return;
    };
    let address = server.address().to_string();
    let warns = || {
        let report = larder(&address, &["doctor", "--json"], b"").stdout;
        String::from_utf8_lossy(&report).contains(&format!("`df -h {directory}`"))
    };
    let value = incompressible(600_000);
    server
        .connect()
        .ask(format!("ms k 600000\r\n{value}\r\n"), "HD\r\n");
    assert!(!warns());
    // The disk has room for one snapshot, but not for the next one beside it.
    write_snapshot(&server);
    assert!(wait_until(warns));
    larder_fails(&address, &["snapshot"], 1, "the snapshot failed");
    server.connect().ask("md k\r\n", "HD\r\n");
    write_snapshot(&server);
    assert!(wait_until(|| !warns()));
}

#[test]
fn a_full_disk_keeps_the_previous_snapshot() {
    let setup = Setup::new();
    // Blocks of 512 bytes.
    let server = Server::start_after("ulimit -f 200", &setup.flags(&[PERIODIC]));
    let mut client = server.connect();
    client.ask("set k 0 0 5\r\nfirst\r\n", "STORED\r\n");
    write_snapshot(&server);
    let first = std::fs::read(&setup.file).expect("a snapshot");
    client.ask("set k 0 0 5\r\nnewer\r\n", "STORED\r\n");
    let value = incompressible(300_000);
    client.ask(format!("set large 0 0 300000\r\n{value}\r\n"), "STORED\r\n");
    server.signal(Signal::USR2);
    assert!(wait_until(|| own_stat(&server, "snapshot_failures") == 1));
    let is_logged = || {
        server
            .log()
            .contains("snapshot not written, keeping the last one")
    };
    assert!(wait_until(is_logged), "{}", server.log());
    assert_eq!(std::fs::read(&setup.file).expect("a snapshot"), first);
    assert_eq!(setup.names(), ["snapshot"]);
    client.ask("get k\r\n", "VALUE k 0 5\r\nnewer\r\nEND\r\n");
    client.ask("delete large\r\n", "DELETED\r\n");
    write_snapshot(&server);
    kill(server);
    let server = setup.start_periodic(&[]);
    server
        .connect()
        .ask("get k\r\n", "VALUE k 0 5\r\nnewer\r\nEND\r\n");
}

#[test]
fn a_snapshot_that_became_outdated_is_removed() {
    let setup = Setup::new();
    // Blocks of 512 bytes.
    let mut server = Server::start_after("ulimit -f 200", &setup.flags(&[PERIODIC]));
    let mut client = server.connect();
    client.ask("set k 0 0 3\r\nold\r\n", "STORED\r\n");
    write_snapshot(&server);
    client.ask("delete k\r\n", "DELETED\r\n");
    let value = incompressible(300_000);
    client.ask(format!("set large 0 0 300000\r\n{value}\r\n"), "STORED\r\n");
    server.signal(Signal::TERM);
    assert!(server.await_exit().success(), "{}", server.log());
    assert!(
        server.log().contains("snapshot removed"),
        "{}",
        server.log()
    );
    let server = setup.start_periodic(&[]);
    server.connect().ask("get k\r\n", "END\r\n");
}

#[test]
fn a_kept_copy_gives_way_to_the_last_snapshot() {
    needs!("strace");
    let setup = Setup::new();
    let kept = setup.folder.path().join("snapshot.not-loaded");
    std::fs::write(&kept, "copy").expect("a copy");
    // The first sync of each thread fails.
    let fault = "fdatasync:error=ENOSPC:when=1";
    let new = setup.folder.path().join("snapshot.new");
    let Some(server) = start_with_fault(&new, fault, &setup.flags(&[PERIODIC])) else {
        return;
    };
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.shut_down();
    assert_eq!(setup.names(), ["snapshot"]);
    let server = setup.start(&[]);
    server
        .connect()
        .ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
}

#[test]
fn a_slow_disk_at_the_stop_brings_no_old_values_back() {
    needs!("strace");
    let setup = Setup::new();
    let server = setup.start_periodic(&[]);
    let mut client = server.connect();
    client.ask(
        "set k 0 0 3\r\nold\r\nset gone 0 0 1\r\nx\r\n",
        "STORED\r\n".repeat(2),
    );
    server.shut_down();
    // The first sync of each thread is slower than a read from flash may be.
    let fault = "fdatasync:delay_enter=11000000:when=1";
    let new = setup.folder.path().join("snapshot.new");
    let Some(server) = start_with_fault(&new, fault, &setup.flags(&[PERIODIC])) else {
        return;
    };
    server.signal(Signal::USR2);
    // All is written, but not synced.
    let is_written = || std::fs::metadata(&new).is_ok_and(|file| file.len() > 0);
    assert!(wait_until(is_written));
    server.connect().ask(
        "set k 0 0 3\r\nnew\r\ndelete gone\r\n",
        "STORED\r\nDELETED\r\n",
    );
    server.shut_down();
    let server = setup.start_periodic(&[]);
    server
        .connect()
        .ask("get k gone\r\n", "VALUE k 0 3\r\nnew\r\nEND\r\n");
}

#[test]
fn a_snapshot_serves_one_process() {
    let setup = Setup::new();
    setup.start(&[]).shut_down();
    let server = setup.start(&[]);
    let file = path_text(&setup.file);
    let flags = [
        "-p",
        "-1",
        "-l",
        "127.0.0.1",
        "-u",
        "root",
        "--snapshot",
        file,
    ];
    let is_refused = || {
        run(&flags, &[])
            .stderr
            .contains("another process uses this file")
    };
    assert!(is_refused());
    write_snapshot(&server);
    assert!(is_refused());
}

#[test]
fn the_newer_of_snapshot_and_memory_file_is_used() {
    let setup = Setup::new();
    let memory = setup.folder.path().join("memory");
    let both = ["-e", path_text(&memory), "-m", "8"];
    let server = setup.start(&both);
    let mut client = server.connect();
    client.ask(
        "set k 0 0 3\r\nold\r\nset gone 0 0 1\r\nx\r\n",
        "STORED\r\n".repeat(2),
    );
    server.shut_down();
    let server = setup.start(&[]);
    let mut client = server.connect();
    client.ask("get gone\r\n", "VALUE gone 0 1\r\nx\r\nEND\r\n");
    // Saved in a later second than the memory file.
    client.ask("debugtime +2\r\n", "OK\r\n");
    client.ask(
        "set k 0 0 3\r\nnew\r\ndelete gone\r\n",
        "STORED\r\nDELETED\r\n",
    );
    server.shut_down();
    let server = setup.start(&both);
    server
        .connect()
        .ask("get k gone\r\n", "VALUE k 0 3\r\nnew\r\nEND\r\n");
}

#[test]
fn a_corrupt_snapshot_is_ignored_with_one_warning() {
    let setup = Setup::new();
    let server = setup.start(&[]);
    let mut client = server.connect();
    for number in 0..300 {
        let line = format!("set k{number} 0 0 2000\r\n{}\r\n", "v".repeat(2000));
        client.ask(line, "STORED\r\n");
    }
    server.shut_down();
    let whole = std::fs::read(&setup.file).expect("a snapshot");
    let invert = |file: &std::fs::File, offset: usize| {
        file.write_all_at(&[!whole[offset]], offset as u64)
            .expect("a changed byte");
    };
    let corruption: [&dyn Fn(&std::fs::File); 4] = [
        &|file| invert(file, whole.len() / 2),
        &|file| {
            file.set_len(whole.len() as u64 / 2)
                .expect("a shorter file");
        },
        &|file| file.write_all_at(b"9", 14).expect("another version"),
        &|file| invert(file, whole.len() - 30),
    ];
    for (number, corruption) in corruption.iter().enumerate() {
        std::fs::write(&setup.file, &whole).expect("a snapshot");
        corruption(
            &std::fs::File::options()
                .write(true)
                .open(&setup.file)
                .expect("a file"),
        );
        let server = setup.start(&[]);
        let mut client = server.connect();
        client.ask("get k1 k150 k299\r\n", "END\r\n");
        client.await_stat("curr_items", |items| items == 0);
        let log = server.log();
        let warnings = log.matches("warn  snapshot not loaded").count();
        assert_eq!(warnings, 1, "{number}: {log}");
        client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
        kill(server);
    }
    std::fs::write(&setup.file, &whole).expect("a snapshot");
    let server = setup.start(&[]);
    assert_eq!(server.connect().stat("curr_items"), 300);
}

#[test]
fn a_snapshot_that_cannot_be_read_is_kept() {
    let setup = Setup::new();
    let kept = setup.folder.path().join("snapshot.not-loaded");
    let server = setup.start_periodic(&[]);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.shut_down();
    let whole = std::fs::read(&setup.file).expect("a snapshot");
    let other_version = [&b"larder snap 999\n"[..], &whole[16..]].concat();
    let damaged = [&whole[..20], b"?", &whole[21..]].concat();
    for content in [&other_version, &damaged] {
        std::fs::write(&setup.file, content).expect("a snapshot");
        let server = setup.start_periodic(&[]);
        assert!(
            server.log().contains("snapshot not loaded"),
            "{}",
            server.log()
        );
        // It stays in use until there is a new one.
        kill(server);
        assert_eq!(std::fs::read(&setup.file).expect("a snapshot"), *content);
        let server = setup.start_periodic(&[]);
        write_snapshot(&server);
        write_snapshot(&server);
        kill(server);
        assert_eq!(std::fs::read(&kept).expect("a snapshot"), *content);
        let server = setup.start_periodic(&[]);
        assert!(!server.log().contains("not loaded"), "{}", server.log());
    }
    let names = ["snapshot", "snapshot.not-loaded", "snapshot.not-loaded.1"];
    assert_eq!(setup.names(), names);
    let first = std::fs::read(setup.folder.path().join(names[2]));
    assert_eq!(first.expect("a snapshot"), other_version);
}

#[test]
fn a_snapshot_is_kept_only_if_a_lower_limit_drops_many_items_or_any_without_eviction() {
    let setup = Setup::new();
    let kept = setup.folder.path().join("snapshot.not-loaded");
    let server = setup.start(&["-I", "2m"]);
    let mut client = server.connect();
    let value = incompressible(1_500_000);
    let set = |key: usize, size: usize| {
        (
            format!("ms {key} {size}\r\n{}\r\n", &value[..size]),
            "HD\r\n".to_owned(),
        )
    };
    client.ask_all((0..100).map(|key| set(key, if key == 0 { 1_500_000 } else { 100_000 })));
    server.shut_down();
    let whole = std::fs::read(&setup.file).expect("a snapshot");
    // The default `-I` drops one item.
    for (flag, is_kept) in [
        ("-m64", false),
        ("-m8", true),
        (NO_EVICTION[0], true),
        (NO_EVICTION[1], true),
    ] {
        std::fs::write(&setup.file, &whole).expect("a snapshot");
        let log = setup.start(&[flag]).shut_down();
        assert!(log.contains("items do not fit"), "{log}");
        assert_eq!(log.contains("snapshot is kept"), is_kept, "{log}");
        assert!(
            std::fs::read(&kept).ok().as_ref() == is_kept.then_some(&whole),
            "{flag}"
        );
        let _absent = std::fs::remove_file(&kept);
    }
}

#[test]
fn a_start_without_flash_loses_no_value_on_flash() {
    for is_warm in [false, true] {
        let setup = Setup::new();
        let [flash, memory] = ["flash", "memory"].map(|name| setup.folder.path().join(name));
        let flash = format!(
            "ext_path={}:32m,ext_page_size=2,ext_item_age=1",
            path_text(&flash)
        );
        let warm = ["-e", path_text(&memory)];
        let flags = if is_warm { &warm[..] } else { &[] };
        let value = "v".repeat(2_000);
        let server = setup.start(&[flags, &["-o", &flash]].concat());
        let mut client = server.connect();
        client.ask(format!("set k 0 0 2000\r\n{value}\r\n"), "STORED\r\n");
        client.await_stat("extstore_objects_used", |count| count == 1);
        server.shut_down();

        let server = setup.start(flags);
        server.connect().ask("get k\r\n", "END\r\n");
        let log = server.shut_down();
        assert!(log.contains("-o ext_path is not set"), "{log}");
        assert!(log.contains("lost=1"), "{log}");

        let kept = setup.folder.path().join("snapshot.not-loaded");
        std::fs::rename(kept, &setup.file).expect("its old name");
        if is_warm {
            std::fs::remove_file(&memory).expect("the memory file");
            std::fs::remove_file(memory.with_extension("meta")).expect("its second file");
        }
        let server = setup.start(&[flags, &["-o", &flash]].concat());
        server
            .connect()
            .ask("get k\r\n", format!("VALUE k 0 2000\r\n{value}\r\nEND\r\n"));
    }
}

#[test]
fn an_unusable_snapshot_path_stops_the_start() {
    let setup = Setup::new();
    std::fs::write(&setup.file, "a letter").expect("a file");
    let flags = ["-p", "-1", "-l", "127.0.0.1", "-u", "root", "--snapshot"];
    let file = path_text(&setup.file);
    let refused = run(&[&flags[..], &[file]].concat(), &[]);
    assert_eq!(refused.code, Some(1));
    let cause = format!("--snapshot: {file}: larderd has not written");
    assert!(refused.stderr.contains(&cause), "{}", refused.stderr);
    assert_eq!(std::fs::read(&setup.file).expect("a file"), b"a letter");
    let nowhere = setup.folder.path().join("no/snapshot");
    let refused = run(&[&flags[..], &[path_text(&nowhere)]].concat(), &[]);
    assert!(
        refused.stderr.contains("--snapshot: "),
        "{}",
        refused.stderr
    );
    let folder = path_text(setup.folder.path());
    let refused = run(&[&flags[..], &[folder]].concat(), &[]);
    assert!(
        refused.stderr.contains("not a regular file"),
        "{}",
        refused.stderr
    );
    let refused = run(&["--snapshot-interval", "5"], &[]);
    assert_eq!(refused.code, Some(64), "{}", refused.stderr);
}

#[test]
fn snapshots_are_written_at_the_interval() {
    let setup = Setup::new();
    let server = setup.start(&["--snapshot-interval", "1"]);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    assert!(wait_until(|| own_stat(&server, "snapshots") >= 2));
    assert_eq!(own_stat(&server, "snapshot_last_items"), 1);
    assert!(own_stat(&server, "snapshot_last_time") > 1_700_000_000);
    kill(server);
    let server = setup.start(&[]);
    server
        .connect()
        .ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
}

#[test]
fn a_warm_restart_has_priority_over_the_snapshot() {
    let setup = Setup::new();
    let memory = tempfile::tempdir_in("/dev/shm").expect("memory");
    let memory_file = memory.path().join("memory");
    let flags = ["-e", path_text(&memory_file)];
    let server = setup.start_periodic(&flags);
    server.connect().ask("set k 0 0 1\r\n1\r\n", "STORED\r\n");
    let cas = server.connect().command("mg k c");
    server.shut_down();
    let server = setup.start_periodic(&flags);
    assert_eq!(server.connect().command("mg k c"), cas);
    assert!(
        server.log().contains("snapshot not loaded"),
        "{}",
        server.log()
    );
    server.connect().ask("set k 0 0 1\r\n2\r\n", "STORED\r\n");
    write_snapshot(&server);
    server.connect().ask("set k 0 0 1\r\n3\r\n", "STORED\r\n");
    kill(server);
    let server = setup.start_periodic(&flags);
    server
        .connect()
        .ask("get k\r\n", "VALUE k 0 1\r\n2\r\nEND\r\n");
    assert!(server.log().contains("starting with an empty cache"));
    server.shut_down();
    let server = setup.start_periodic(&flags);
    server
        .connect()
        .ask("get k\r\n", "VALUE k 0 1\r\n2\r\nEND\r\n");
}

#[test]
fn the_admin_api_writes_a_snapshot_with_the_token() {
    let setup = Setup::new();
    let token = setup.folder.path().join("token");
    std::fs::write(&token, "a-token-of-some-length\n").expect("a token");
    let flags = [
        "--admin",
        "127.0.0.1:0",
        "--admin-token-file",
        path_text(&token),
    ];
    let server = setup.start(&flags);
    let address = admin_address(&server);
    let bearer = "Authorization: Bearer a-token-of-some-length\r\n";
    let post = |headers: &str| request(address, "POST", "/api/v1/snapshot", headers);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    assert_eq!(post(&bearer.replace("a-token", "another")).status, 401);
    let answer = post(bearer);
    assert_eq!(
        (answer.status, answer.body.as_str()),
        (200, "a snapshot is being written\n")
    );
    assert!(wait_until(|| own_stat(&server, "snapshots") == 1));
    let metrics = request(address, "GET", "/metrics", bearer).body;
    for line in [
        "larder_snapshots_total 1",
        "larder_snapshot_failures_total 0",
        "larder_snapshot_in_progress 0",
        "larder_snapshot_last_items 1",
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line}");
    }
    assert_eq!(get(address, "/readyz").status, 200);
    let without_snapshots = Server::start(&[&["-v"], &flags[..]].concat());
    let refused = request(
        admin_address(&without_snapshots),
        "POST",
        "/api/v1/snapshot",
        bearer,
    );
    assert_eq!(refused.status, 403, "{}", refused.body);
    without_snapshots.signal(Signal::USR2);
    assert!(wait_until(|| without_snapshots
        .log()
        .contains("SIGUSR2: no snapshot file")));
    without_snapshots.connect().sync();
}

#[test]
fn larder_snapshot_waits_until_it_is_written() {
    let setup = Setup::new();
    let server = setup.start(&[]);
    let address = server.address().to_string();
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    let size = |setup: &Setup| {
        std::fs::metadata(setup.requested())
            .expect("a snapshot")
            .len()
    };
    let json = larder_json(&address, &["snapshot"]);
    assert_eq!(
        (&json["items"], &json["bytes"]),
        (&1.into(), &size(&setup).into())
    );
    assert!(larder_ok(&address, &["snapshot"]).starts_with("1 item in "));
    // The folder does not exist any more.
    std::fs::rename(
        setup.folder.path(),
        setup.folder.path().with_extension("away"),
    )
    .expect("another name");
    let refused = "the snapshot failed";
    larder_fails(&address, &["snapshot"], 1, refused);
    std::fs::rename(
        setup.folder.path().with_extension("away"),
        setup.folder.path(),
    )
    .expect("its own name");
    let without_snapshots = Server::start(&[]);
    let address = without_snapshots.address().to_string();
    larder_fails(&address, &["snapshot"], 1, "snapshots are disabled");
    without_snapshots.connect().ask(
        "snapshot\r\n",
        "CLIENT_ERROR snapshots are disabled, start larderd with --snapshot FILE\r\n",
    );
}

#[test]
fn snapshots_work_with_the_system_call_filter() {
    let setup = Setup::new();
    let server = setup.start(&["-o", "drop_privileges"]);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    write_snapshot(&server);
    let log = server.shut_down();
    assert_eq!(log.matches("snapshot written").count(), 2, "{log}");
}

#[test]
fn the_service_manager_gets_timeout_extensions() {
    let setup = Setup::new();
    let path = setup.folder.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    let environment = [("NOTIFY_SOCKET", path_text(&path))];
    let server = Server::start_with(&setup.flags(&[]), &environment);
    let mut buffer = [0; 512];
    let mut next_notification = || {
        let count = socket.recv(&mut buffer).expect("a notification");
        String::from_utf8_lossy(&buffer[..count]).into_owned()
    };
    assert_eq!(
        next_notification(),
        "EXTEND_TIMEOUT_USEC=60000000\nSTATUS=Loading the snapshot\n"
    );
    assert!(next_notification().starts_with("READY=1\n"));
    server.shut_down();
    assert!(next_notification().starts_with("STOPPING=1\n"));
    assert_eq!(
        next_notification(),
        "EXTEND_TIMEOUT_USEC=60000000\nSTATUS=Writing the snapshot\n"
    );
}

/// Two daemons with the same snapshot file.
#[test]
fn a_snapshot_that_another_process_writes_is_not_touched() {
    let setup = Setup::new();
    let server = setup.start(&[]);
    let new = setup.file.with_file_name("snapshot.new");
    let other = std::fs::File::create(&new).expect("a file");
    rustix::fs::flock(&other, rustix::fs::FlockOperation::LockExclusive).expect("a lock");
    (&other).write_all(b"half").expect("to write");
    server.signal(Signal::USR2);
    assert!(wait_until(|| own_stat(&server, "snapshot_failures") == 1));
    // The failure is counted before it is logged.
    let is_logged = || server.log().contains("another process uses this file");
    assert!(wait_until(is_logged), "{}", server.log());
    assert_eq!(std::fs::read(&new).expect("a file"), b"half");
    let mut client = Client::tcp(server.address());
    client.sync();
}
