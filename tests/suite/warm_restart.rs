//! Warm restart (`-e`): items outlive a clean stop, and nothing else may bring items back.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::Signal;

use crate::support::process::{
    Running, huge_page_allowance, is_root, peak_size, test_timeout, wait_until,
};
use crate::support::random::SeededRandom;
use crate::support::scale::scaled;
use crate::support::server::{free_port, larderd, run, use_program};
use crate::support::tier::skip;
use crate::support::values::incompressible;
use crate::support::{Client, Server, Supervisor, path_text, text_file};

/// A temporary folder with a memory file.
struct Setup {
    _folder: tempfile::TempDir,
    file: PathBuf,
    flag: String,
}

impl Setup {
    fn new() -> Self {
        // Memory files belong on a tmpfs. The tests pass on a disk too, but take long.
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let folder = folder.expect("a temporary folder");
        let file = folder.path().join("memory");
        Self {
            flag: format!("--memory-file={}", file.display()),
            file,
            _folder: folder,
        }
    }

    fn start(&self, flags: &[&str]) -> Server {
        let mut all = vec![self.flag.as_str(), "-v", "-A"];
        all.extend(flags);
        Server::start(&all)
    }

    fn meta(&self) -> PathBuf {
        self.file.with_extension("meta")
    }
}

fn stop(mut server: Server, signal: Signal) -> String {
    server.signal(signal);
    assert!(server.await_exit().success(), "{}", server.log());
    server.log()
}

#[test]
fn every_clean_stop_keeps_items_with_their_metadata() {
    let setup = Setup::new();
    let server = setup.start(&[]);
    let mut client = server.connect();
    let long = "l".repeat(300_000);
    client.ask("set plain 0 0 5\r\nvalue\r\n", "STORED\r\n");
    client.ask("set flags 4294967295 0 1\r\nv\r\n", "STORED\r\n");
    client.ask("set ttl 0 5000 1\r\nt\r\n", "STORED\r\n");
    client.ask("set seen 0 0 1\r\ns\r\n", "STORED\r\n");
    client.ask("get seen\r\n", "VALUE seen 0 1\r\ns\r\nEND\r\n");
    client.ask(format!("set long 7 0 300000\r\n{long}\r\n"), "STORED\r\n");
    client.ask("ms assigned 1 E998877\r\na\r\n", "HD\r\n");
    client.ask("ms c3RhbGU= 1 b T900\r\nx\r\n", "HD\r\n");
    client.ask("md c3RhbGU= b I\r\n", "HD\r\n");
    client.ask("set count 0 0 2\r\n41\r\n", "STORED\r\n");
    client.ask("set gone 0 0 1\r\ng\r\n", "STORED\r\n");
    client.ask("delete gone\r\n", "DELETED\r\n");
    let cas = client.command("mg plain c");
    let mut server = server;
    for trigger in ["USR1", "TERM", "INT", "shutdown"] {
        match trigger {
            "USR1" => server.signal(Signal::USR1),
            "TERM" => server.signal(Signal::TERM),
            "INT" => server.signal(Signal::INT),
            _ => server.connect().send("shutdown\r\n"),
        }
        assert!(server.await_exit().success(), "{trigger}: {}", server.log());
        assert!(server.log().contains("items saved for the next start"));
        server = setup.start(&[]);
        let mut client = server.connect();
        assert_eq!(client.command("mg plain c"), cas, "{trigger}");
        assert!(
            server.log().contains("items=8"),
            "{trigger}: {}",
            server.log()
        );
        client.ask("mg plain h v\r\n", "VA 5 h1\r\nvalue\r\n");
        client.ask("mg flags f v\r\n", "VA 1 f4294967295\r\nv\r\n");
        let left = client.command("mg ttl t");
        let left_s: u32 = left.trim_start_matches("HD t").parse().expect("seconds");
        assert!((4000..=5000).contains(&left_s), "{trigger}: {left}");
        client.ask("mg seen h\r\n", "HD h1\r\n");
        client.ask(
            "mg long f s v\r\n",
            format!("VA 300000 f7 s300000\r\n{long}\r\n"),
        );
        client.ask("mg assigned c\r\n", "HD c998877\r\n");
        assert!(
            client
                .command("mg c3RhbGU= b s k")
                .starts_with("HD s1 kc3RhbGU= b")
        );
        client.ask("get gone\r\n", "END\r\n");
        assert_eq!(client.stat("curr_items"), 8, "{trigger}");
    }
    let mut client = server.connect();
    client.ask("incr count 1\r\n", "42\r\n");
    assert_eq!(
        client.find_stat("stats settings", "memory_file"),
        Some(setup.file.display().to_string())
    );
}

#[test]
fn restarts_delay_no_expiry() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    for option in ["--memory-file", "--snapshot"] {
        let flag = format!("{option}={}", path_text(&folder.path().join("items")));
        let mut expiry = None;
        for _ in 0..4 {
            let server = Server::start(&[&flag]);
            let mut client = server.connect();
            if expiry.is_none() {
                client.ask("set k 0 5000 1\r\nv\r\n", "STORED\r\n");
            }
            let dump = client.list("lru_crawler metadump all");
            let item = dump.iter().find_map(|line| line.strip_prefix("key=k "));
            let date = item.and_then(|item| item.split(' ').next());
            let date = date.expect("the item").to_owned();
            assert_eq!(*expiry.get_or_insert(date.clone()), date, "{option}");
            stop(server, Signal::TERM);
        }
        std::fs::remove_file(folder.path().join("items")).expect("the file");
    }
}

#[test]
fn after_sigkill_the_cache_is_empty_and_the_log_has_the_reason() {
    let setup = Setup::new();
    let server = setup.start(&[]);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    stop(server, Signal::USR1);
    let mut server = setup.start(&[]);
    server
        .connect()
        .ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
    server.signal(Signal::KILL);
    server.await_exit();
    let server = setup.start(&[]);
    server.connect().ask("get k\r\n", "END\r\n");
    let log = server.log();
    assert!(
        log.contains("starting with an empty cache: the last shutdown was not clean"),
        "{log}"
    );
}

#[test]
fn changed_slab_classes_start_empty_and_other_settings_do_not() {
    let setup = Setup::new();
    let server = setup.start(&["-t", "2", "-m", "100"]);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    stop(server, Signal::TERM);
    let server = setup.start(&["-t", "4", "-m", "200", "-o", "temporary_ttl=60"]);
    server
        .connect()
        .ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
    stop(server, Signal::TERM);
    let server = setup.start(&["-m", "100", "-f", "1.5"]);
    server.connect().ask("get k\r\n", "END\r\n");
    assert!(
        server.log().contains("the slab classes have changed"),
        "{}",
        server.log()
    );
}

#[test]
fn a_start_that_fails_keeps_the_items_for_the_next() {
    let setup = Setup::new();
    let server = setup.start(&["-m", "8"]);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    stop(server, Signal::TERM);
    let users = text_file("a mistake\n");
    let flash = "ext_path=/nonexistent/file:256m";
    for wrong in [["-Y", path_text(users.path())], ["-o", flash]] {
        let flags = [
            &["-u", "root", "-p", "-1", "-m", "8", &*setup.flag][..],
            &wrong,
        ]
        .concat();
        assert_eq!(run(&flags, &[]).code, Some(1));
    }
    let server = setup.start(&["-m", "8"]);
    server
        .connect()
        .ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
}

#[test]
fn preallocation_does_not_add_to_the_restored_memory() {
    let setup = Setup::new();
    let flags = ["-m", "16", "-L"];
    let server = setup.start(&flags);
    let mut client = server.connect();
    let value = "v".repeat(100_000);
    for number in 0..100 {
        let request = format!("set {number} 0 0 100000\r\n{value}\r\n");
        client.ask(request, "STORED\r\n");
    }
    let peak_when_allocated = |server: &Server| {
        let allocated = || setup.file.metadata().expect("a file").blocks() * 512;
        assert!(wait_until(|| allocated() >= 15 << 20), "{}", allocated());
        peak_size(server.pid())
    };
    let first = peak_when_allocated(&server);
    stop(server, Signal::TERM);
    let server = setup.start(&flags);
    assert_eq!(server.connect().stat("curr_items"), 100);
    let second = peak_when_allocated(&server);
    let allowed = first + (4 << 20) + huge_page_allowance();
    assert!(second < allowed, "{first} bytes, then {second}");
}

#[test]
fn a_locked_or_foreign_memory_file_stops_the_start() {
    let setup = Setup::new();
    let server = setup.start(&[]);
    let flags = ["-p", "0", "-l", "127.0.0.1", "-u", "root", &setup.flag];
    let second = run(&flags, &[]);
    assert_eq!(second.code, Some(1), "{}", second.stderr);
    assert!(
        second
            .stderr
            .contains("(-e): another process uses this file"),
        "{}",
        second.stderr
    );
    stop(server, Signal::TERM);
    std::fs::remove_file(setup.meta()).expect("a description");
    std::fs::write(&setup.file, "a letter").expect("a file");
    let refused = run(&flags, &[]);
    assert!(
        refused.stderr.contains("larderd has not written"),
        "{}",
        refused.stderr
    );
}

/// A value that repeats its key, so that any part of it identifies the owner.
fn value_of(key: &str, number: u64, size: usize) -> Vec<u8> {
    format!("{key}={number};")
        .into_bytes()
        .into_iter()
        .cycle()
        .take(size)
        .collect()
}

#[test]
fn a_corrupt_or_truncated_memory_file_serves_no_wrong_value() {
    let setup = Setup::new();
    let server = setup.start(&["-m", "8", "-I", "1m"]);
    let mut client = server.connect();
    for number in 0..40_u64 {
        let key = format!("k{number}");
        let value = value_of(&key, number, 20 << (number % 14));
        client.send(format!("set {key} 0 0 {}\r\n", value.len()));
        client.send(&value);
        client.ask("\r\n", "STORED\r\n");
    }
    stop(server, Signal::USR1);
    let meta = std::fs::read(setup.meta()).expect("a description");
    // The rest of the file is sparse.
    let mut file = vec![0; 16 << 20];
    let memory = std::fs::File::open(&setup.file).expect("memory");
    memory.read_exact_at(&mut file, 0).expect("memory");
    let used = file.iter().rposition(|byte| *byte != 0).expect("items") + 1;
    let mut random = SeededRandom::from_seed(1);
    let mut kept = 0;
    for round in 0..12 {
        std::fs::write(&setup.file, &file[..used]).expect("memory");
        std::fs::write(setup.meta(), &meta).expect("a description");
        let (path, size) = if round % 2 == 0 {
            (setup.file.clone(), used)
        } else {
            (setup.meta(), meta.len())
        };
        let damaged = std::fs::OpenOptions::new()
            .write(true)
            .read(true)
            .open(&path);
        let damaged = damaged.expect("a file");
        let at = random.below(size) as u64;
        if round % 3 == 2 {
            damaged.set_len(at.max(1)).expect("a shorter file");
        } else {
            let mut byte = [0];
            damaged.read_exact_at(&mut byte, at).expect("a byte");
            damaged
                .write_all_at(&[byte[0] ^ 0x10], at)
                .expect("another");
        }
        let server = setup.start(&["-m", "8", "-I", "1m"]);
        let mut client = server.connect();
        let items = client.stat("curr_items");
        assert!(items == 0 || items == 40, "{items}: {}", server.log());
        assert_eq!(
            items == 0,
            server.log().contains("starting with an empty cache")
        );
        if items == 40 {
            kept += 1;
            for number in 0..40_u64 {
                let key = format!("k{number}");
                let value = value_of(&key, number, 20 << (number % 14));
                client.send(format!("get {key}\r\n"));
                client.expect(format!("VALUE {key} 0 {}\r\n", value.len()));
                client.expect(&value);
                client.expect("\r\nEND\r\n");
            }
        }
    }
    assert!(kept < 12, "no damage was done");
}

/// A `set` and the CAS of its reply, if one arrived.
struct Stored {
    number: u64,
    size: usize,
    cas: Option<u64>,
}

/// All writes of one client to its own keys. The daemon may have lost some, but has no others.
#[derive(Default)]
struct History {
    stored: HashMap<String, Vec<Stored>>,
    next: u64,
}

/// Keys per client.
const KEY_COUNT: u64 = 150;

/// Pipelined requests.
const DEPTH: u64 = 8;

impl History {
    fn size_of(number: u64) -> usize {
        let size = match number % 23 {
            0 => 120_000,
            1..4 => 9_000,
            _ => number * 7 % 900,
        };
        usize::try_from(20 + size).expect("a small number")
    }

    /// Stores until the daemon ends, and records each reply.
    fn run(&mut self, client: u64, address: SocketAddr, answered: &AtomicU64) {
        let stream = TcpStream::connect(address).expect("a listener");
        stream
            .set_read_timeout(Some(test_timeout()))
            .expect("a timeout");
        let mut writer = stream.try_clone().expect("a stream");
        let mut reader = BufReader::new(stream);
        loop {
            let mut keys = Vec::new();
            let mut batch = Vec::new();
            for _ in 0..DEPTH {
                self.next += 1;
                let number = self.next;
                let key = format!("c{client}k{}", number * 7919 % KEY_COUNT);
                let size = Self::size_of(number);
                batch.extend(format!("ms {key} {size} c\r\n").into_bytes());
                batch.extend(value_of(&key, number, size));
                batch.extend(b"\r\n");
                let cas = None;
                let history = self.stored.entry(key.clone()).or_default();
                history.push(Stored { number, size, cas });
                keys.push(key);
            }
            if writer.write_all(&batch).is_err() {
                return;
            }
            for key in keys {
                let mut line = String::new();
                match reader.read_line(&mut line) {
                    Ok(count) if count > 0 && line.ends_with('\n') => {}
                    _ => return,
                }
                let cas = line
                    .strip_prefix("HD c")
                    .and_then(|cas| cas.trim().parse().ok());
                assert!(cas.is_some(), "{line}");
                let history = self.stored.get_mut(&key).expect("a key of ours");
                let first = history.iter_mut().find(|stored| stored.cas.is_none());
                first.expect("an answer for each request").cas = cas;
                answered.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Compares the items of the server with the recorded writes. Returns the number of items.
    fn check(&mut self, client: &mut Client, orderly: bool) -> usize {
        let mut found = 0;
        for (key, history) in &mut self.stored {
            client.send(format!("mg {key} c s v\r\n"));
            let line = client.line();
            if line.trim_end() == "EN" {
                let was_stored = history.iter().any(|stored| stored.cas.is_some());
                assert!(!orderly || !was_stored, "{key} is lost");
                history.clear();
                continue;
            }
            found += 1;
            let words: Vec<&str> = line.split_whitespace().collect();
            let size: usize = words[1].parse().expect("a size");
            let cas: u64 = words[2][1..].parse().expect("a cas");
            let value = client.take(size);
            client.expect("\r\n");
            let stored = history.iter().rposition(|stored| {
                stored.size == size && value_of(key, stored.number, size) == value
            });
            let stored =
                stored.unwrap_or_else(|| panic!("{key} was never stored like that: {line}"));
            assert_eq!(history[stored].cas.unwrap_or(cas), cas, "{key}");
            let acknowledged = history.iter().rposition(|stored| stored.cas.is_some());
            assert!(
                acknowledged.is_none_or(|last| last <= stored),
                "{key} is older than answered"
            );
            let last = history.swap_remove(stored);
            *history = vec![Stored {
                cas: Some(cas),
                ..last
            }];
        }
        // Unanswered writes of the ended daemon were lost.
        self.stored.retain(|_, history| !history.is_empty());
        found
    }
}

#[test]
fn restarts_under_load_never_return_unwritten_values() {
    let setup = Setup::new();
    let mut histories: Vec<History> = (0..3).map(|_| History::default()).collect();
    let mut kept = 0;
    for round in 0..scaled(6_u64, 30, 300) {
        let mut server = setup.start(&["-t", "2", "-m", "96"]);
        let answered = AtomicU64::new(0);
        let address = server.address();
        std::thread::scope(|scope| {
            for (number, history) in (0..).zip(&mut histories) {
                let answered = &answered;
                scope.spawn(move || history.run(number, address, answered));
            }
            // Each round ends at a different moment.
            let until = 300 + round * 37 % 200;
            let busy = wait_until(|| answered.load(Ordering::Relaxed) > until);
            let signals = [Signal::USR1, Signal::KILL, Signal::TERM];
            server.signal(signals[usize::try_from(round % 3).expect("small")]);
            assert!(busy, "{}", server.log());
            server.await_exit();
        });
        let orderly = round % 3 != 1;
        assert_eq!(setup.meta().exists(), orderly, "{}", server.log());
        let server = setup.start(&["-t", "2", "-m", "96"]);
        let mut client = server.connect();
        let found: usize = histories
            .iter_mut()
            .map(|history| history.check(&mut client, orderly))
            .sum();
        assert_eq!(client.stat("curr_items"), found as u64);
        kept += found;
        stop(server, Signal::TERM);
    }
    assert!(kept > 0, "nothing was ever kept");
}

/// Allocated size of a file, in bytes.
fn allocated_size(file: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata(file).expect("a file").blocks() * 512
}

#[test]
fn released_memory_is_freed_in_the_file() {
    let setup = Setup::new();
    let server = setup.start(&["-m", "64"]);
    let mut client = server.connect();
    let value = incompressible(100_000);
    // Docker gives /dev/shm only 64 MiB, which all tests share.
    for number in 0..200 {
        client.ask(
            format!("set k{number} 0 0 100000\r\n{value}\r\n"),
            "STORED\r\n",
        );
    }
    assert!(allocated_size(&setup.file) > 18 << 20);
    client.ask("cache_memlimit 8\r\n", "OK\r\n");
    assert!(
        wait_until(|| allocated_size(&setup.file) < 12 << 20),
        "{}",
        allocated_size(&setup.file)
    );
}

#[test]
fn a_full_file_system_causes_evictions_and_no_crash() {
    // A tmpfs of 24 MiB in a new mount namespace. Needs root.
    let script = "mount -t tmpfs -o size=24m tmpfs \"$0\" && exec \"$@\"";
    let folder = tempfile::tempdir().expect("a folder");
    let port = free_port();
    let mut command = std::process::Command::new("unshare");
    command.args(["-m", "sh", "-c", script]).arg(folder.path());
    command.arg(larderd());
    command.args([
        "-u",
        "root",
        "-m",
        "64",
        "-l",
        "127.0.0.1",
        "-p",
        &port.to_string(),
    ]);
    command.arg("-e").arg(folder.path().join("memory"));
    command.stderr(std::process::Stdio::piped());
    if !is_root() {
        skip("only root may mount");
        return;
    }
    let mut child = Running::start(&mut command);
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let served = wait_until(|| {
        TcpStream::connect(address).is_ok() || child.try_wait().is_ok_and(|s| s.is_some())
    });
    let ended = child.try_wait().expect("a child");
    if !served || ended.is_some() {
        let mut text = String::new();
        let _ = child.kill();
        let _read = child
            .stderr
            .take()
            .expect("a pipe")
            .read_to_string(&mut text);
        // A container may forbid mounts.
        assert!(text.contains("unshare") || text.contains("mount"), "{text}");
        skip(&text);
        return;
    }
    let mut client = Client::tcp(address);
    client.sync();
    let value = incompressible(50_000);
    for number in 0..1000 {
        client.ask(
            format!("set k{number} 0 0 50000\r\n{value}\r\n"),
            "STORED\r\n",
        );
    }
    client.ask(
        "get k999\r\n",
        format!("VALUE k999 0 50000\r\n{value}\r\nEND\r\n"),
    );
    assert!(client.stat("evictions") > 500);
}

#[test]
fn a_memory_file_that_fills_its_file_system_keeps_its_items() {
    let folder = tempfile::tempdir().expect("a folder");
    let mount = format!(
        "mount -t tmpfs -o size=24m tmpfs {}",
        path_text(folder.path())
    );
    let mut probe = std::process::Command::new("unshare");
    if !probe
        .args(["-m", "sh", "-c", &mount])
        .output()
        .is_ok_and(|it| it.status.success())
    {
        return skip("cannot mount a tmpfs");
    }
    let file = folder.path().join("memory");
    // This server only holds the mount.
    let mut command = std::process::Command::new("unshare");
    command.args(["-m", "sh", "-c", &format!("{mount} && exec \"$@\""), "sh"]);
    command.arg(larderd());
    let holder = Server::start_through(command, &[], &[]);
    let inside = format!("/proc/{}/root{}", holder.pid(), path_text(&file));
    let flags = ["-v", "-m", "24", "-e", &inside];
    let value = incompressible(50_000);
    let mut count = 0;
    for round in 0..3 {
        let mut server = Server::start(&flags);
        let mut client = server.connect();
        assert_eq!(client.stat("curr_items"), count, "{}", server.log());
        for number in 0..600 {
            client.ask(
                format!("ms k{round}:{number} 50000\r\n{value}\r\n"),
                "HD\r\n",
            );
        }
        count = client.stat("curr_items");
        assert!((400..600).contains(&count), "{count}");
        server.signal(Signal::TERM);
        assert!(server.await_exit().success());
    }
}

/// The name that FILE.meta gives to the program whose index it describes.
fn saved_by(setup: &Setup) -> Vec<u8> {
    let meta = std::fs::read(setup.meta()).expect("metadata");
    let at = memchr::memmem::find(&meta, larder::VERSION.as_bytes()).expect("the version");
    meta[at..][..usize::from(meta[at - 1])].to_vec()
}

#[test]
fn only_the_same_program_counts_as_the_same_build() {
    let setup = Setup::new();
    // Programs may not be executable in /tmp.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let [same, other] = [("same", ""), ("other", "more")].map(|(name, more)| {
        let program = directory.path().join(name);
        // A file that this process has open for writing could not be executed while a child inherits it.
        let script = r#"cp "$0" "$1" && printf %s "$2" >> "$1""#;
        let mut shell = std::process::Command::new("sh");
        shell
            .args(["-c", script])
            .arg(larderd())
            .arg(&program)
            .arg(more);
        assert!(shell.status().expect("a shell").success());
        Some(program)
    });
    let mut reply = "STORED\r\n";
    let [first, second, third] = [None, same, other].map(|program| {
        use_program(program);
        let server = setup.start(&[]);
        server.connect().ask("add key 0 0 1\r\nv\r\n", reply);
        reply = "NOT_STORED\r\n";
        stop(server, Signal::TERM);
        saved_by(&setup)
    });
    assert_eq!(first, second);
    assert_ne!(first, third);
}

fn is_on_tmpfs(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|system| system.f_type == 0x0102_1994)
}

/// Asserts that a start and the check fail with this cause, and that they leave the metadata as it is.
#[track_caller]
fn expect_refusal(flags: &[&str], meta: &Path, cause: &str) {
    let before = std::fs::read(meta).ok();
    for action in ["-v", "--check-config"] {
        let others = ["-u", "root", "-l", "127.0.0.1", "-p", "-1", action];
        let refused = run(&[&others, flags].concat(), &[]);
        assert_eq!(refused.code, Some(1), "{action}: {}", refused.stderr);
        assert!(refused.stderr.contains(cause), "{}", refused.stderr);
        assert_eq!(std::fs::read(meta).ok(), before);
    }
}

#[test]
fn with_a_key_a_memory_file_is_refused_on_a_disk_and_can_move_to_memory() {
    let setup = Setup::new();
    let disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let tmpfs = setup.file.parent().expect("a directory");
    if is_on_tmpfs(disk.path()) || !is_on_tmpfs(tmpfs) {
        return skip("needs a disk and a tmpfs");
    }
    let key = text_file(&"k".repeat(32));
    let key = format!("--ext-key-file={}", path_text(key.path()));
    let file = disk.path().join("memory");
    let meta = file.with_extension("meta");
    let flags = ["-e", path_text(&file), &key];
    expect_refusal(&flags, &meta, "DAX");
    assert!(!file.exists());

    let server = Server::start(&flags[..2]);
    server.connect().ask("ms key 1\r\nv\r\n", "HD\r\n");
    stop(server, Signal::TERM);
    expect_refusal(&flags, &meta, "move the file and its .meta file");

    let moved = std::process::Command::new("mv")
        .args([&file, &meta, tmpfs])
        .status();
    assert!(moved.expect("mv").success());
    let server = setup.start(&[&key]);
    server.connect().ask("mg key v\r\n", "VA 1\r\nv\r\n");
}

#[test]
fn with_a_key_kept_memory_is_allowed() {
    let key = text_file(&"k".repeat(32));
    let key = format!("--ext-key-file={}", path_text(key.path()));
    let supervisor = Supervisor::new();
    let port = free_port().to_string();
    let flags = ["--keep-memory", "-l", "127.0.0.1", "-p", &port, &key];
    let server = supervisor.start(&flags, Vec::new());
    let address = server.address();
    Client::tcp(address).ask("ms key 1\r\nv\r\n", "HD\r\n");
    stop(server, Signal::TERM);
    let _server = supervisor.start(&flags, Vec::new());
    Client::tcp(address).ask("mg key v\r\n", "VA 1\r\nv\r\n");
}

/// Asserts whether `--check-config` says that a start with these flags would empty the memory file.
#[track_caller]
fn expect_forecast(flags: &[&str], is_emptied: bool) {
    let others = ["-l", "127.0.0.1", "--check-config"];
    let checked = run(&[&others, flags].concat(), &[]);
    assert_eq!(checked.code, Some(0), "{flags:?}: {}", checked.stderr);
    let is_said = checked.stderr.contains("would empty the memory file");
    assert_eq!(is_said, is_emptied, "{flags:?}: {}", checked.stderr);
    assert!(
        !is_emptied || !checked.stdout.contains("valid"),
        "{}",
        checked.stdout
    );
}

#[test]
fn the_check_says_which_changes_would_empty_the_file() {
    for (change, is_emptied) in [
        ("-f1.5", true),
        ("-n100", true),
        ("-C", true),
        ("-m128", false),
        ("-t3", false),
    ] {
        let setup = Setup::new();
        let flags = [&*setup.flag, change];
        expect_forecast(&flags, false);
        let server = setup.start(&[]);
        server.connect().ask("ms key 1\r\nv\r\n", "HD\r\n");
        expect_forecast(&flags, is_emptied);
        expect_forecast(&[&setup.flag, "-m20g"], true);
        stop(server, Signal::TERM);
        expect_forecast(&flags, is_emptied);
        let mut server = setup.start(&[change]);
        let reply = if is_emptied { "EN\r\n" } else { "HD\r\n" };
        server.connect().ask("mg key\r\n", reply);
        expect_forecast(&flags, false);
        // A crash leaves nothing to lose.
        server.signal(Signal::KILL);
        server.await_exit();
        expect_forecast(&flags[..1], false);
    }
}

#[test]
fn the_check_finds_the_kept_memory_of_its_own_configuration() {
    let settings = format!("keep-memory\nlisten 127.0.0.1\nport {}\n", free_port());
    let [own, other] = [(); 2].map(|()| text_file(&settings));
    let supervisor = Supervisor::new();
    let _server = supervisor.start(&["--config", path_text(own.path())], Vec::new());
    expect_forecast(&["--config", path_text(own.path())], false);
    for file in [&own, &other] {
        std::fs::write(file, format!("{settings}-f 1.5\n")).expect("a file");
    }
    expect_forecast(&["--config", path_text(own.path())], true);
    expect_forecast(&["--config", path_text(other.path())], false);
}

/// Changes the sample of the key hash in this metadata, as if a build for another processor had written it.
fn change_hash_sample(meta: &mut [u8]) {
    /// The fields before the sample.
    type Beginning = ([u8; 16], u32, i64, u32, u32, f64, u8, u32);
    let (described, digest) = meta.split_last_chunk_mut::<32>().expect("a digest");
    let (_, rest): (Beginning, _) = postcard::take_from_bytes(&described[16..]).expect("fields");
    let at = described.len() - rest.len();
    described[at] ^= 1;
    digest
        .copy_from_slice(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, described).as_ref());
}

impl Setup {
    fn change_hash_sample(&self) {
        let mut meta = std::fs::read(self.meta()).expect("metadata");
        change_hash_sample(&mut meta);
        std::fs::write(self.meta(), meta).expect("a file");
    }
}

#[test]
fn the_file_of_a_build_for_another_processor_is_refused_until_a_snapshot_has_its_items() {
    let setup = Setup::new();
    let snapshot = format!(
        "--snapshot={}",
        path_text(&setup.file.with_file_name("snapshot"))
    );
    let server = setup.start(&[]);
    server.connect().ask("ms key 1\r\nv\r\n", "HD\r\n");
    stop(server, Signal::TERM);
    setup.change_hash_sample();
    expect_refusal(&[&setup.flag], &setup.meta(), "another processor");
    expect_refusal(
        &[&setup.flag, &snapshot],
        &setup.meta(),
        "another processor",
    );

    // The build that has written the file runs once more.
    setup.change_hash_sample();
    stop(setup.start(&[&snapshot]), Signal::TERM);
    setup.change_hash_sample();
    expect_forecast(&[&setup.flag, &snapshot], true);
    let server = setup.start(&[&snapshot]);
    server.connect().ask("mg key v\r\n", "VA 1\r\nv\r\n");
}

#[test]
fn the_kept_memory_of_a_build_for_another_processor_does_not_prevent_the_start() {
    let supervisor = Supervisor::new();
    let port = free_port().to_string();
    let flags = ["--keep-memory", "-l", "127.0.0.1", "-p", &port];
    stop(supervisor.start(&flags, Vec::new()), Signal::TERM);
    let memory = std::fs::File::from(supervisor.stored("larder-memory").expect("the memory"));
    let mut at = [0; 8];
    memory.read_exact_at(&mut at, 32).expect("a header");
    let at = u64::from_le_bytes(at);
    let size = memory.metadata().expect("a file").len() - at;
    let mut meta = vec![0; usize::try_from(size).expect("a small size")];
    memory.read_exact_at(&mut meta, at).expect("metadata");
    change_hash_sample(&mut meta);
    memory.write_all_at(&meta, at).expect("metadata");
    let log = stop(supervisor.start(&flags, Vec::new()), Signal::TERM);
    assert!(
        log.contains("empty cache: the items were written by a build for"),
        "{log}"
    );
}
