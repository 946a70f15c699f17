//! systemd: `sd_notify`, watchdog and socket activation.
//!
//! The tests act as the service manager. One uses `systemd-socket-activate`, if it is installed.

use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use rustix::process::Signal;

use crate::support::process::{Running, is_root, test_timeout, wait_until};
use crate::support::server::{larderd, run};
use crate::support::third_party::{in_path, needs};
use crate::support::tier::skip;
use crate::support::{Client, Server, path_text, preload};

/// The service manager's end of `NOTIFY_SOCKET`.
struct Manager {
    socket: UnixDatagram,
    folder: tempfile::TempDir,
}

impl Manager {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let socket = UnixDatagram::bind(folder.path().join("notify")).expect("a socket");
        Self { socket, folder }
    }

    fn address(&self) -> String {
        let path = self.folder.path().join("notify");
        path.to_string_lossy().into_owned()
    }

    /// The next notification, or `None` after the timeout.
    fn notification_within(&self, timeout: Duration) -> Option<String> {
        self.socket
            .set_read_timeout(Some(timeout))
            .expect("a timeout");
        let mut buffer = [0; 1024];
        match self.socket.recv(&mut buffer) {
            Ok(count) => Some(String::from_utf8_lossy(&buffer[..count]).into_owned()),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                None
            }
            Err(error) => panic!("{error}"),
        }
    }

    #[track_caller]
    fn notification(&self) -> String {
        self.notification_within(test_timeout())
            .expect("a notification")
    }
}

const ANY_PORT: [&str; 4] = ["-uroot", "-l127.0.0.1", "-p-1", "-t1"];

#[test]
fn only_a_state_file_that_was_asked_for_must_be_writable() {
    let manager = Manager::new();
    let notify = manager.address();
    let missing = manager.folder.path().join("missing");
    let unit = [
        ("NOTIFY_SOCKET", &*notify),
        ("STATE_DIRECTORY", path_text(&missing)),
    ];
    let server = Server::start_with(&[], &unit);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    assert!(server.log().contains("cannot write the state file"));
    // An upgrade of the package restarts a service only if this check passes.
    let check = run(&["--check-config"], &unit);
    assert_eq!(check.code, Some(0), "{}", check.stderr);

    let option = format!("--cluster-state={}/cluster", missing.display());
    let refused = run(&[&ANY_PORT[..], &[&option]].concat(), &unit);
    assert_eq!(refused.code, Some(1), "{}", refused.stderr);
}

#[test]
fn the_default_state_file_is_written_only_for_a_node_list() {
    let manager = Manager::new();
    let notify = manager.address();
    let state = tempfile::tempdir().expect("a directory");
    let unit = [
        ("NOTIFY_SOCKET", &*notify),
        ("STATE_DIRECTORY", path_text(state.path())),
    ];
    let list = "config set cluster 0 11\r\n2\na||11211\n\r\n";
    for (request, reply, file_count) in [("mn\r\n", "MN\r\n", 0), (list, "STORED\r\n", 1)] {
        let mut server = Server::start_with(&[], &unit);
        while !manager.notification().starts_with("READY=1") {}
        server.connect().ask(request, reply);
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());
        let files = fs::read_dir(state.path()).expect("a directory");
        assert_eq!(files.count(), file_count, "{request}");
    }
}

#[test]
fn a_server_starts_with_its_items_if_its_state_directory_is_full_or_read_only() {
    let manager = Manager::new();
    let state = tempfile::tempdir().expect("a directory");
    let mounting = |options: &str| {
        let script = format!("mount -t tmpfs -o {options} tmpfs \"$0\" && exec \"$@\"");
        let mut command = Command::new("unshare");
        command.args(["-m", "sh", "-c", &script]).arg(state.path());
        command
    };
    let probe = mounting("ro").arg("true").output();
    if !probe.is_ok_and(|it| it.status.success()) {
        return skip("this test must be allowed to mount");
    }
    let notify = manager.address();
    let unit = [
        ("NOTIFY_SOCKET", &*notify),
        ("STATE_DIRECTORY", path_text(state.path())),
    ];
    let snapshot = format!("--snapshot={}/snapshot", manager.folder.path().display());
    let explicit = format!("--cluster-state={}/nodes", state.path().display());
    // Like a full XFS, a file system without a free inode refuses even an empty file.
    for (options, flag, reply) in [
        ("rw", "-v", "STORED\r\n"),
        ("ro", "-v", "NOT_STORED\r\n"),
        ("nr_inodes=1", "-v", "NOT_STORED\r\n"),
        ("nr_inodes=1", &explicit, "NOT_STORED\r\n"),
    ] {
        let mut command = mounting(options);
        command.arg(larderd());
        let flags = [&ANY_PORT[..], &[&snapshot, flag]].concat();
        let mut server = Server::start_through(command, &flags, &unit);
        while !manager.notification().starts_with("READY=1") {}
        server.connect().ask("add k 0 0 1\r\nv\r\n", reply);
        // `larder cluster join` refuses such a node.
        let volatile = server.connect().find_stat("stats cluster", "volatile_list");
        assert_eq!(volatile.is_some(), options != "rw");
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());
        let log = server.log();
        let has_warned = log.contains("cannot write the state file");
        assert_eq!(has_warned, options != "rw", "{log}");
        assert!(flag == explicit || !log.contains("Z error "), "{log}");
    }
}

#[test]
fn start_reload_and_stop_are_notified() {
    let manager = Manager::new();
    let mut server = Server::start_with(&[], &[("NOTIFY_SOCKET", &manager.address())]);
    let ready = manager.notification();
    let serving = format!("READY=1\nSTATUS=Serving {} with ", server.address());
    assert!(ready.starts_with(&serving), "{ready}");
    server.connect().sync();

    server.signal(Signal::HUP);
    let reloading = manager.notification();
    let began_us = reloading
        .strip_prefix("RELOADING=1\nMONOTONIC_USEC=")
        .and_then(|rest| rest.split('\n').next())
        .and_then(|number| number.parse::<u64>().ok());
    assert!(began_us.is_some_and(|time| time > 0), "{reloading}");
    assert_eq!(
        manager.notification(),
        ready,
        "a reload ends with the status of the start"
    );

    server.signal(Signal::TERM);
    let stopping = manager.notification();
    assert!(stopping.starts_with("STOPPING=1\n"), "{stopping}");
    assert_eq!(server.await_exit().code(), Some(0), "{}", server.log());
}

#[test]
fn a_memory_file_extends_the_timeouts_of_start_and_stop() {
    let directory = tempfile::tempdir().expect("a directory");
    let named = format!("--memory-file={}/memory", directory.path().display());
    let extension = |status| format!("EXTEND_TIMEOUT_USEC=60000000\nSTATUS={status}\n");
    for flag in [&named, "--keep-memory"] {
        let manager = Manager::new();
        let server = Server::start_with(&[flag], &[("NOTIFY_SOCKET", &manager.address())]);
        assert_eq!(manager.notification(), extension("Restoring the items"));
        while !manager.notification().starts_with("READY=1") {}
        server.signal(Signal::TERM);
        assert!(manager.notification().starts_with("STOPPING=1"));
        assert_eq!(manager.notification(), extension("Saving the items"));
    }
}

/// While the file `$BUSY_FILE` exists, renaming a file uses CPU time, like any long step that reports no progress.
const BUSY_RENAME: &str = r#"
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int rename(const char *from, const char *to) {
    while (access(getenv("BUSY_FILE"), F_OK) == 0) {}
    return REAL(rename)(from, to);
}
"#;

#[test]
fn a_busy_stop_extends_its_timeout_without_a_memory_file() {
    needs!("cc");
    let manager = Manager::new();
    let library = preload::compile(manager.folder.path(), BUSY_RENAME);
    let busy = manager.folder.path().join("busy");
    let environment = [
        ("NOTIFY_SOCKET", &*manager.address()),
        ("LD_PRELOAD", &library),
        ("BUSY_FILE", path_text(&busy)),
    ];
    let mut server = Server::start_with(&["--snapshot=FOLDER/snapshot"], &environment);
    while !manager.notification().starts_with("READY=1") {}
    fs::write(&busy, "").expect("a file");
    server.signal(Signal::TERM);
    while manager.notification() != "EXTEND_TIMEOUT_USEC=60000000\n" {}
    fs::remove_file(&busy).expect("a file");
    assert!(server.await_exit().success(), "{}", server.log());
}

#[test]
fn a_failed_start_is_never_reported_as_ready() {
    let manager = Manager::new();
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("an address").port().to_string();
    let mut flags = vec!["-l", "127.0.0.1", "-p", &port];
    if is_root() {
        flags.extend(["-u", "root"]);
    }
    let ended = run(&flags, &[("NOTIFY_SOCKET", &manager.address())]);
    assert_eq!(ended.code, Some(69), "{}", ended.stderr);
    assert_eq!(manager.notification_within(Duration::from_millis(1)), None);
}

#[test]
fn notifications_work_with_the_system_call_filter() {
    let manager = Manager::new();
    let environment = [
        ("NOTIFY_SOCKET", &*manager.address()),
        ("WATCHDOG_USEC", "200000"),
    ];
    let _server = Server::start_with(&["-o", "drop_privileges"], &environment);
    assert!(manager.notification().starts_with("READY=1\n"));
    await_watchdog(&manager);
}

/// A thread of the daemon, stopped by ptrace.
pub(crate) struct StoppedThread(Pid);

impl StoppedThread {
    /// Stops the thread with this name. `None` if the system does not allow ptrace.
    pub(crate) fn new(process: u32, name: &str) -> Option<Self> {
        let tasks = fs::read_dir(format!("/proc/{process}/task")).expect("its threads");
        let task = tasks
            .map(|task| task.expect("a thread").path())
            .find(|task| {
                fs::read_to_string(task.join("comm")).is_ok_and(|comm| comm.trim() == name)
            })
            .expect("a thread of that name");
        let id = task.file_name().and_then(|id| id.to_str()?.parse().ok());
        let id = Pid::from_raw(id.expect("a number"));
        ptrace::seize(id, ptrace::Options::empty()).ok()?;
        let stopped = Self(id);
        ptrace::interrupt(id).expect("the thread to be stopped");
        waitpid(id, Some(WaitPidFlag::__WALL)).expect("the thread to stop");
        Some(stopped)
    }
}

impl Drop for StoppedThread {
    fn drop(&mut self) {
        // The process may have ended.
        let _ = ptrace::detach(self.0, None);
    }
}

/// Waits for a watchdog notification. Others may arrive first on a busy host.
#[track_caller]
fn await_watchdog(manager: &Manager) {
    let mut notification = String::new();
    assert!(
        wait_until(|| {
            notification = manager.notification();
            notification == "WATCHDOG=1\n"
        }),
        "{notification}"
    );
}

#[test]
fn the_watchdog_is_not_notified_while_a_thread_is_stuck() {
    const PERIOD: Duration = Duration::from_millis(800);
    let manager = Manager::new();
    let environment = [
        ("NOTIFY_SOCKET", &*manager.address()),
        ("WATCHDOG_USEC", "800000"),
    ];
    let server = Server::start_with(&["-t", "2"], &environment);
    for thread in ["larder-w1", "larder-accept", "larder-upkeep"] {
        await_watchdog(&manager);
        let Some(stopped) = StoppedThread::new(server.pid(), thread) else {
            skip("this system does not let a test stop a thread");
            return;
        };
        // A manager restarts the daemon after this period without a notification. A healthy daemon sends
        // four in this time.
        let silent = wait_until(|| manager.notification_within(PERIOD).is_none());
        assert!(
            silent,
            "the watchdog is notified although {thread} is stopped"
        );
        let warning = "threads are stuck, watchdog not notified";
        assert!(server.log().contains(warning), "{}", server.log());
        drop(stopped);
    }
    await_watchdog(&manager);
    let mut client = server.connect();
    client.sync();
}

fn port() -> (OwnedFd, SocketAddr) {
    let socket = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = socket.local_addr().expect("an address");
    (socket.into(), address)
}

#[test]
fn activated_sockets_replace_the_configured_addresses() {
    needs!("python3");
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("given");
    let unix = UnixListener::bind(&path).expect("a socket");
    let (tcp, address) = port();
    // A client that connects before the daemon starts is served afterwards.
    let mut early = Client::tcp(address);
    early.send("set k 0 0 1\r\nv\r\n");
    // Address and port of the settings are not used. Binding them would fail.
    let flags = ["-l", "192.0.2.1", "-p", "1", "-v"];
    let names = [("LISTEN_FDNAMES", "web:local")];
    let mut server = Server::start_given(vec![tcp, unix.into()], &flags, &names);
    early.expect("STORED\r\n");
    Client::unix(&path).ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
    let line = format!("TCP INET: {}\n", address.port());
    assert_eq!(server.ports(), line);
    assert!(server.log().contains("names=web,local"), "{}", server.log());
    server.signal(Signal::TERM);
    assert_eq!(server.await_exit().code(), Some(0), "{}", server.log());
    assert!(path.exists(), "the socket file belongs to the manager");
}

#[test]
fn udp_sockets_can_be_activated() {
    needs!("python3");
    let datagrams = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let to = datagrams.local_addr().expect("an address");
    let (tcp, _) = port();
    let _server = Server::start_given(vec![tcp, datagrams.into()], &["-U", "1"], &[]);
    let client = UdpSocket::bind("127.0.0.1:0").expect("a port");
    client
        .set_read_timeout(Some(test_timeout()))
        .expect("a timeout");
    let request = b"\0\x07\0\0\0\x01\0\0version\r\n";
    client.send_to(request, to).expect("a datagram to leave");
    let mut reply = [0; 100];
    let count = client.recv(&mut reply).expect("a reply");
    assert!(reply[..count].starts_with(b"\0\x07\0\0\0\x01\0\0VERSION "));
}

#[test]
fn settings_of_an_address_apply_to_its_activated_socket() {
    needs!("python3");
    let (socket, address) = port();
    let listen = format!("proto[binary]:{address}");
    let server = Server::start_given(vec![socket], &["-l", &listen], &[]);
    let mut client = Client::tcp(address);
    client.send("version\r\n");
    client.expect_close();
    drop(server);

    let folder = tempfile::tempdir().expect("a folder");
    let users = folder.path().join("users");
    fs::write(&users, "foo:bar\n").expect("a file");
    let (socket, address) = port();
    let _server = Server::start_given(vec![socket], &["-Y", &users.to_string_lossy()], &[]);
    let mut client = Client::tcp(address);
    client.ask("get k\r\n", "CLIENT_ERROR unauthenticated\r\n");
}

#[test]
fn sockets_for_another_process_are_left_alone() {
    let environment = [("LISTEN_FDS", "1"), ("LISTEN_PID", "1")];
    let server = Server::start_with(&[], &environment);
    server.connect().sync();
}

#[test]
fn systemd_socket_activate_starts_larderd() {
    needs!("systemd-socket-activate");
    let tool = in_path("systemd-socket-activate");
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("given");
    let mut command = Command::new(tool);
    command.args(["-l".as_ref(), path.as_os_str(), "--fdname=web".as_ref()]);
    command.arg(larderd());
    if is_root() {
        command.args(["-u", "root"]);
    }
    command.stdin(Stdio::null()).stderr(Stdio::null());
    let _tool = Running::start(&mut command);
    assert!(wait_until(|| path.exists()));
    Client::unix(&path).sync();
}

#[test]
fn conflicts_between_activated_sockets_and_settings_are_reported() {
    let (socket, _) = port();
    let refused = |arguments: &[&str], socket: OwnedFd, words: &[&str]| {
        let script = "exec 3<&0 </dev/null; LISTEN_FDS=1 LISTEN_FDNAMES=web LISTEN_PID=$$ \
                      exec \"$@\"";
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script, "sh"]).arg(larderd());
        if is_root() {
            command.args(["-u", "root"]);
        }
        let ended = command.args(arguments).stdin(socket).output();
        let ended = ended.expect("larderd to start");
        let text = String::from_utf8_lossy(&ended.stderr).into_owned();
        assert!(!ended.status.success(), "{arguments:?} is accepted");
        for word in words {
            assert!(
                text.contains(word),
                "{arguments:?} does not say {word}: {text}"
            );
        }
    };
    let again = || port().0;
    refused(&["-p", "0"], socket, &["socket web", "-p 0"]);
    refused(&["-d"], again(), &["-d", "service manager"]);
    refused(&["-l", "/nowhere,1"], again(), &["-s /nowhere"]);
    let tagged = ["-l", "tag[x]:127.0.0.1:1"];
    refused(&tagged, again(), &["tag[x]:127.0.0.1:1"]);
    let file = tempfile::tempfile().expect("a file");
    refused(&[], file.into(), &["socket web", "ListenStream="]);
}
