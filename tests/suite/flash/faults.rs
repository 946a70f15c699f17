//! Faults of the flash tier: damaged files, full disks, errors and reads that hang.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};

use super::{FLAGS, ITEM_COUNT, expect_all, expect_misses, fill, reply, set};
use crate::support::process::wait_until;
use crate::support::third_party::needs;
use crate::support::tier::skip;
use crate::support::{Server, Supervisor, path_text, preload};

/// Changes each value on flash.
fn damage(server: &Server) -> File {
    let file = File::options()
        .write(true)
        .open(server.folder().join("flash"));
    let file = file.expect("the file of the tier");
    let size = file.metadata().expect("a size").len();
    for offset in (0..size).step_by(2000) {
        file.write_all_at(b"?", offset).expect("a changed byte");
    }
    file
}

#[test]
fn a_damaged_value_is_a_miss() {
    let server = Server::start(&["-o", FLAGS]);
    let mut client = server.connect();
    fill(&mut client);
    let file = damage(&server);
    expect_misses(&mut client);
    assert_eq!(client.stat("badcrc_from_extstore"), ITEM_COUNT);
    set(&mut client, 1);
    client.ask("get key1\r\n", format!("{}END\r\n", reply(1)));
    // The file is too short.
    client.ask("debugtime +2\r\n", "OK\r\n");
    client.await_stat("extstore_objects_used", |count| count == 1);
    file.set_len(0).expect("an empty file");
    client.ask("get key1\r\n", "END\r\n");
    let log = server.log();
    let cause = format!("file={}", path_text(&server.folder().join("flash")));
    let mut lines = log.lines().filter(|line| line.contains("are lost"));
    assert!(
        lines.next().is_some_and(|line| line.contains(&cause)),
        "{log}"
    );
    assert_eq!(lines.next(), None, "one line for many values");
}

#[test]
fn compaction_copies_no_damaged_values() {
    let server = Server::start(&["-o", FLAGS]);
    let mut client = server.connect();
    fill(&mut client);
    damage(&server);
    client.ask("extstore max_frag 1\r\n", "OK\r\n");
    client.ask("extstore compact_under 99\r\n", "OK\r\n");
    client.await_stat("extstore_compact_lost", |count| count > ITEM_COUNT / 2);
    expect_misses(&mut client);
}

/// Starts a server whose system calls for a file fail as an option of strace says. `None` if strace is not
/// permitted.
pub(crate) fn start_with_fault(file: &Path, fault: &str, flags: &[&str]) -> Option<Server> {
    let options = format!("-P {} -e inject={fault}", path_text(file));
    start_traced(&options, flags)
}

/// Reports the test as skipped if strace is not permitted.
pub(crate) fn may_trace() -> bool {
    let mut probe = Command::new("strace");
    probe.args(["-qq", "-o", "/dev/null", "true"]);
    let is_permitted = probe.status().is_ok_and(|status| status.success());
    if !is_permitted {
        skip("strace is not permitted");
    }
    is_permitted
}

/// Starts a server with these options of strace. `None` if strace is not permitted.
pub(crate) fn start_traced(options: &str, flags: &[&str]) -> Option<Server> {
    if !may_trace() {
        return None;
    }
    let script = format!("set -- strace -D -f -qq -o /dev/null {options} \"$@\"");
    Some(Server::start_after(&script, flags))
}

#[test]
fn values_that_cannot_be_written_stay_in_memory() {
    needs!("strace");
    let folder = tempfile::tempdir().expect("a folder");
    let here = folder.path().to_str().expect("text");
    // The system refuses to write beyond 64 blocks of 512 or 1024 bytes.
    let script = format!("truncate -s 32M {here}/flash && ulimit -f 64");
    let flags = FLAGS.replace("FOLDER", here);
    let mut servers = vec![Server::start_after(&script, &["-o", &flags])];
    let other = tempfile::tempdir().expect("a folder");
    let flags = FLAGS.replace("FOLDER", path_text(other.path()));
    let fault = "pwrite64:error=ENOSPC";
    servers.extend(start_with_fault(
        &other.path().join("flash"),
        fault,
        &["-o", &flags],
    ));
    for server in servers {
        let mut client = server.connect();
        for number in 0..ITEM_COUNT {
            set(&mut client, number);
        }
        client.ask("debugtime +2\r\n", "OK\r\n");
        client.await_stat("extstore_write_errors", |count| count > 0);
        expect_all(&mut client);
        assert!(
            server.log().contains("cannot write to flash"),
            "{}",
            server.log()
        );
    }
}

/// Stores four times as many values as the disk has room for, and more than memory has. The last ones are still there.
fn expect_newest_on_flash(server: &Server) {
    const ROUND: u64 = 500;
    let mut client = server.connect();
    let value = |number: u64| format!("{number:08}").repeat(500);
    for round in 1..=20 {
        if round == 18 {
            client.ask("flush_all\r\n", "OK\r\n");
        }
        for number in 0..ROUND {
            let request = format!("set {round}:{number} 0 0 4000\r\n{}\r\n", value(number));
            client.ask(request, "STORED\r\n");
        }
        client.ask("debugtime +2\r\n", "OK\r\n");
        for number in 0..ROUND {
            let value = value(number);
            client.ask(
                format!("get {round}:{number}\r\n"),
                format!("VALUE {round}:{number} 0 4000\r\n{value}\r\nEND\r\n"),
            );
        }
    }
    // Others are in memory.
    client.await_stat("extstore_objects_written", |count| count >= 10 * ROUND);
}

#[test]
fn a_full_disk_works_like_a_full_file() {
    let folder = tempfile::tempdir().expect("a folder");
    let here = folder.path().to_str().expect("text");
    let flags = FLAGS.replace("FOLDER", here);
    // The system refuses to write beyond 10.5 MiB.
    let script = format!("truncate -s 32M {here}/flash && ulimit -f 21504");
    let started = Instant::now();
    let server = Server::start_after(&script, &["-m", "8", "-o", &flags]);
    expect_newest_on_flash(&server);
    assert!(server.connect().stat("extstore_write_errors") > 0);
    // The error is logged once a minute, and a busy host may need longer than that to get here.
    let log = server.log();
    let count = log.matches("cannot write to flash").count() as u64;
    let minutes = started.elapsed().as_secs() / 60;
    assert!((1..=1 + minutes).contains(&count), "{log}");

    let mount = format!("mount -t tmpfs -o size=11m larder {here}");
    let mut probe = Command::new("unshare");
    probe.args(["-m", "sh", "-c", &mount]);
    if !probe.output().is_ok_and(|probe| probe.status.success()) {
        return skip("mounts are not permitted");
    }
    let script = format!("set -- unshare -m sh -c '{mount}; exec \"$@\"' sh \"$@\"");
    let mut server = Server::start_after(&script, &["-v", "-m", "8", "-o", &flags]);
    expect_newest_on_flash(&server);
    server.signal(Signal::TERM);
    assert!(server.await_exit().success());
    let log = server.log();
    assert!(log.contains("less free space than ext_path"), "{log}");
    assert!(log.contains("flash tier saved"), "{log}");
}

/// A file system that copies on write needs free space even to overwrite a page.
#[test]
fn no_page_is_dropped_while_none_can_be_overwritten() {
    needs!("strace");
    let folder = tempfile::tempdir().expect("a folder");
    let flags = FLAGS.replace("FOLDER", path_text(folder.path()));
    let flags = ["-m", "8", "-o", &flags];
    let fault = "pwrite64:error=ENOSPC:when=11+";
    let Some(server) = start_with_fault(&folder.path().join("flash"), fault, &flags) else {
        return;
    };
    let mut client = server.connect();
    let value = "v".repeat(600_000);
    let mut stored = 0;
    // The writer drops pages only while memory is full.
    assert!(wait_until(|| {
        let request = format!("set {stored} 0 0 {}\r\n{value}\r\n", value.len());
        client.ask(request, "STORED\r\n");
        stored += 1;
        client.ask("debugtime +2\r\n", "OK\r\n");
        client.await_stat("extstore_objects_written", |count| count >= stored.min(10));
        client.stat("evictions") >= 20
    }));
    assert!(client.stat("extstore_write_errors") > 0);
    assert_eq!(client.stat("extstore_page_evictions"), 0);
    for number in 0..10 {
        let reply = format!("VA {}\r\n{value}\r\n", value.len());
        client.ask(format!("mg {number} v\r\n"), reply);
    }
}

#[test]
fn recent_values_displace_old_stubs_while_the_device_fails_or_hangs() {
    const OLD_COUNT: usize = 12_000;
    const NEW_COUNT: usize = 80;
    needs!("strace");
    for fault in ["error=EIO", "delay_enter=3600000000"] {
        let folder = tempfile::tempdir().expect("a folder");
        let items = folder.path().join("items");
        let flash = FLAGS.replace("FOLDER", path_text(folder.path()));
        let flags = ["-m", "4", "-e", path_text(&items), "-o", &flash];
        let mut server = Server::start(&flags);
        let mut client = server.connect();
        let value = "v".repeat(600);
        for end in (1000..=OLD_COUNT).step_by(1000) {
            let request = |number| format!("ms {number:0200} 600\r\n{value}\r\n");
            client.ask_all((end - 1000..end).map(|number| (request(number), "HD\r\n".to_owned())));
            client.ask("debugtime +2\r\n", "OK\r\n");
            if end <= OLD_COUNT * 3 / 4 {
                client.await_stat("extstore_objects_used", |count| count == end as u64);
            }
        }
        drop(client);
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());

        let fault = format!("pwrite64:{fault}");
        let Some(server) = start_with_fault(&folder.path().join("flash"), &fault, &flags) else {
            return;
        };
        let _tracer = Tracer::of(&server);
        let mut client = server.connect();
        let value = "v".repeat(20_000);
        let set = |number| (format!("ms {number} 20000\r\n{value}\r\n"), "HD\r\n");
        let (request, reply) = set(NEW_COUNT);
        client.ask(request, reply);
        client.ask("debugtime +2\r\n", "OK\r\n");
        assert!(wait_until(|| has_begun_to_write(&server)));
        client.ask("debugtime +60\r\n", "OK\r\n");
        for (request, reply) in (0..NEW_COUNT).map(set) {
            client.ask(request, reply);
        }
        for number in 0..NEW_COUNT {
            client.ask(format!("mg {number}\r\n"), "HD\r\n");
        }
    }
}

/// Whether a write to flash has failed, or is under way.
fn has_begun_to_write(server: &Server) -> bool {
    let is_writing = |task: fs::DirEntry| {
        let call = fs::read_to_string(task.path().join("syscall")).unwrap_or_default();
        call.starts_with(&format!("{} ", nix::libc::SYS_pwrite64))
    };
    let tasks = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("a process");
    server.connect().stat("extstore_write_errors") > 0 || tasks.flatten().any(is_writing)
}

#[test]
fn writes_go_on_after_an_error() {
    needs!("strace");
    let folder = tempfile::tempdir().expect("a folder");
    let flags = FLAGS.replace("FOLDER", path_text(folder.path()));
    let fault = "pwrite64:error=EIO:when=1..2";
    let Some(server) = start_with_fault(&folder.path().join("flash"), fault, &["-o", &flags])
    else {
        return;
    };
    let mut client = server.connect();
    fill(&mut client);
    assert!(client.stat("extstore_write_errors") > 0);
    expect_all(&mut client);
}

#[test]
fn values_that_cannot_be_read_are_misses() {
    needs!("strace");
    let folder = tempfile::tempdir().expect("a folder");
    let flags = FLAGS.replace("FOLDER", path_text(folder.path()));
    let fault = "pread64,preadv2:error=EIO";
    let Some(server) = start_with_fault(&folder.path().join("flash"), fault, &["-o", &flags])
    else {
        return;
    };
    let mut client = server.connect();
    fill(&mut client);
    expect_misses(&mut client);
    assert_eq!(client.stat("badcrc_from_extstore"), ITEM_COUNT);
    set(&mut client, 1);
    client.ask("get key1\r\n", format!("{}END\r\n", reply(1)));
}

/// The strace of a server, which must end first: a thread with a delayed system call cannot end before.
struct Tracer(Pid);

impl Tracer {
    fn of(server: &Server) -> Self {
        let status = fs::read_to_string(format!("/proc/{}/status", server.pid()));
        let status = status.expect("a process");
        let tracer = status
            .lines()
            .find_map(|line| line.strip_prefix("TracerPid:"));
        let tracer = tracer.and_then(|pid| pid.trim().parse().ok());
        Self(tracer.and_then(Pid::from_raw).expect("a tracer"))
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        kill_process(self.0, Signal::KILL).expect("a signal to be sent");
    }
}

#[test]
fn a_read_that_hangs_does_not_delay_the_stop() {
    const COUNT: u64 = 16;
    needs!("strace");
    let value = |number: u64| format!("{number:03}").repeat(50_000);
    for kept in ["-e", "--snapshot"] {
        let folder = tempfile::tempdir().expect("a folder");
        let items = folder.path().join("items");
        let flash = FLAGS.replace("FOLDER", path_text(folder.path()));
        let flags = [
            "-v",
            kept,
            path_text(&items),
            "--drain-timeout",
            "0",
            "-o",
            &flash,
        ];
        // The second read of each thread takes an hour.
        let fault = "pread64:delay_enter=3600000000:when=2+";
        let Some(mut server) = start_with_fault(&folder.path().join("flash"), fault, &flags) else {
            return;
        };
        let tracer = Tracer::of(&server);
        let mut client = server.connect();
        let mut line = "get".to_owned();
        for number in 0..COUNT {
            let value = value(number);
            client.ask(
                format!("set {number} 0 0 150000\r\n{value}\r\n"),
                "STORED\r\n",
            );
            line += &format!(" {number}");
        }
        client.ask("debugtime +2\r\n", "OK\r\n");
        client.await_stat("extstore_objects_used", |count| count == COUNT);
        client.ask("set small 0 0 1\r\ns\r\n", "STORED\r\n");
        let mut waiting = server.connect();
        waiting.send(format!("{line}\r\n"));
        // Each of the four threads has read one.
        client.await_stat("extstore_objects_read", |count| count == 4);
        server.signal(Signal::TERM);
        assert!(wait_until(|| server.log().contains("info  stopped")));
        // The files are free although the process has not ended.
        let next = Server::start(&flags);
        drop(tracer);
        assert!(server.await_exit().success(), "{}", server.log());

        let mut client = next.connect();
        client.ask("get small\r\n", "VALUE small 0 1\r\ns\r\nEND\r\n");
        for number in 0..COUNT {
            let value = value(number);
            let reply = format!("VALUE {number} 0 150000\r\n{value}\r\nEND\r\n");
            client.ask(format!("get {number}\r\n"), reply);
        }
    }
}

#[test]
fn a_write_that_hangs_costs_only_values_on_flash() {
    needs!("strace");
    let folder = tempfile::tempdir().expect("a folder");
    let items = folder.path().join("items");
    let flash = FLAGS.replace("FOLDER", path_text(folder.path()));
    let flags = ["-v", "-e", path_text(&items), "-o", &flash];
    let fault = "pwrite64:delay_enter=3600000000";
    let Some(mut server) = start_with_fault(&folder.path().join("flash"), fault, &flags) else {
        return;
    };
    let tracer = Tracer::of(&server);
    let mut client = server.connect();
    for number in 0..ITEM_COUNT {
        set(&mut client, number);
    }
    client.ask("debugtime +2\r\n", "OK\r\n");
    client.await_stat("extstore_pages_used", |count| count > 0);
    server.signal(Signal::TERM);
    assert!(wait_until(|| server.log().contains("info  stopped")));
    assert!(server.log().contains("a read or write hangs"));
    drop(tracer);
    assert!(server.await_exit().success(), "{}", server.log());
    expect_all(&mut Server::start(&flags).connect());
}

/// A disk that needs `$SYNC_S` seconds to sync each of the first five GiB of the flash file. That time passes on the
/// monotonic clock in jumps. After each one, the sync waits until it can remove the file `$RESUME_FILE`.
const SLOW_DISK: &str = r#"
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

static _Atomic long passed_s;
static long unwritten_gib = 5;

static void write_back(long gib) {
    char thread[16];
    prctl(PR_GET_NAME, thread);
    if (gib > unwritten_gib) gib = unwritten_gib;
    if (gib == 0 || strcmp(thread, "larder-flash") != 0) return;
    unwritten_gib -= gib;
    for (long left_s = gib * atol(getenv("SYNC_S")); left_s > 0; left_s -= 20) {
        passed_s += 20;
        while (unlink(getenv("RESUME_FILE")) != 0) usleep(1000);
    }
}

int clock_gettime(clockid_t id, struct timespec *time) {
    int result = REAL(clock_gettime)(id, time);
    // Only the main thread waits for the disk. Others pass the time to the kernel as a deadline.
    if (id == CLOCK_MONOTONIC && gettid() == getpid()) time->tv_sec += passed_s;
    return result;
}

int msync(void *at, size_t size, int flags) { write_back(size >> 30); return REAL(msync)(at, size, flags); }
int fdatasync(int file) { write_back(unwritten_gib); return REAL(fdatasync)(file); }
"#;

#[test]
fn the_stop_waits_for_a_slow_disk_but_not_for_one_that_hangs() {
    needs!("cc");
    for (sync_s, is_hung) in [("100", false), ("1000", true)] {
        let supervisor = Supervisor::new();
        let folder = tempfile::tempdir().expect("a folder");
        let library = preload::compile(folder.path(), SLOW_DISK);
        let resume = supervisor.path("resume");
        let environment = [
            ("NOTIFY_SOCKET", &*supervisor.path("notify")),
            ("LD_PRELOAD", &library),
            ("RESUME_FILE", &resume),
            ("SYNC_S", sync_s),
        ];
        let flash = FLAGS.replace("FOLDER", path_text(folder.path()));
        let flash = flash.replace(":32m", ":5g");
        let flags = ["-v", "-e", &supervisor.path("items"), "-o", &flash];
        let mut server = Server::start_with(&flags, &environment);
        fill(&mut server.connect());
        server.signal(Signal::TERM);
        assert!(wait_until(|| {
            // Time passes only while the timeout of the service manager is being extended.
            if supervisor.take_extension() {
                fs::write(&resume, "").expect("a file");
            }
            server.exited().is_some()
        }));
        let log = server.log();
        assert_eq!(log.contains("a read or write hangs"), is_hung, "{log}");
        let next = Server::start(&flags);
        if is_hung {
            expect_misses(&mut next.connect());
        } else {
            expect_all(&mut next.connect());
        }
    }
}
