//! `kill; sleep 2; start`: a start while the previous process is still stopping.

use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;

use crate::support::process::wait_until;
use crate::support::server::{free_port, larderd, run, use_program};
use crate::support::{Client, Server, path_text};

/// The programs of the first and the second process. `None` is this version.
pub(crate) type Programs = [Option<PathBuf>; 2];

/// The options of each kind of file, and whether it keeps items.
const FILES: [(&str, bool); 5] = [
    ("--memory-file=DIR/memory", true),
    ("--snapshot=DIR/snapshot", true),
    ("--snapshot=DIR/snapshot --snapshot-interval=1h", true),
    ("--ext-path=DIR/flash:1g", false),
    (
        "--memory-file=DIR/memory --snapshot=DIR/snapshot --ext-path=DIR/flash:1g",
        true,
    ),
];

/// Stops the server, which then waits for the rest of a request from the returned client.
fn begin_stop(server: &Server) -> Client {
    let mut client = server.connect();
    client.ask("mn\r\nset key 0 0 2\r\n1", "MN\r\n");
    server.signal(Signal::TERM);
    assert!(wait_until(|| server.log().contains("stopping")));
    client
}

fn start_waiting(flags: &[&str]) -> Server {
    let mut server = Server::spawn_through(Command::new(larderd()), flags);
    let is_waiting = |server: &Server| server.log().contains("waiting for the previous process");
    wait_until(|| is_waiting(&server) || server.exited().is_some());
    assert!(is_waiting(&server), "{flags:?}: {}", server.log());
    server
}

#[test]
fn a_start_waits_for_the_files_and_ports_of_a_process_that_is_stopping() {
    expect_wait(&[None, None]);
}

pub(crate) fn expect_wait(programs: &Programs) {
    for (files, keeps_items) in FILES {
        let directory = tempfile::tempdir().expect("a directory");
        let files = files.replace("DIR", path_text(directory.path()));
        let flags = format!(
            "-v -l 127.0.0.1 -p {} --admin=127.0.0.1:{} --drain-timeout=600 {files}",
            free_port(),
            free_port()
        );
        let flags: Vec<_> = flags.split(' ').collect();
        use_program(programs[0].clone());
        let mut first = Server::start_bare(&flags);
        let mut client = begin_stop(&first);
        use_program(programs[1].clone());
        let mut second = start_waiting(&flags);
        client.ask("2\r\n", "STORED\r\n");
        drop(client);
        assert!(first.await_exit().success(), "{}", first.log());
        wait_until(|| Client::try_tcp(first.address()).is_ok() || second.exited().is_some());
        assert_eq!(second.exited(), None, "{}", second.log());
        let reply = if keeps_items {
            "VA 2\r\n12\r\n"
        } else {
            "EN\r\n"
        };
        Client::tcp(first.address()).ask("mg key v\r\n", reply);
    }
}

#[test]
fn a_start_beside_a_running_process_fails() {
    expect_refusal(&[None, None]);
}

pub(crate) fn expect_refusal(programs: &Programs) {
    for (files, _) in FILES {
        let directory = tempfile::tempdir().expect("a directory");
        let files = files.replace("DIR", path_text(directory.path()));
        let flags = format!("-l 127.0.0.1 -p -1 {files}");
        let flags: Vec<_> = flags.split(' ').collect();
        use_program(programs[0].clone());
        let _first = Server::start_bare(&flags);
        use_program(programs[1].clone());
        let second = run(&[&flags[..], &["-u", "root"]].concat(), &[]);
        assert_eq!(second.code, Some(1), "{files}: {}", second.stderr);
        let is_busy = second.stderr.contains("another process uses this file");
        assert!(is_busy, "{files}: {}", second.stderr);
    }
}

#[test]
fn a_signal_ends_the_wait() {
    let flags = "-v -l 127.0.0.1 -p -1 --drain-timeout=600 --snapshot";
    let flags: Vec<_> = flags.split(' ').collect();
    let first = Server::start_bare(&[&flags[..], &["FOLDER/snapshot"]].concat());
    let _client = begin_stop(&first);
    let file = first.folder().join("snapshot");
    let mut second = start_waiting(&[&flags[..], &[path_text(&file)]].concat());
    second.signal(Signal::TERM);
    second.await_exit();
}
