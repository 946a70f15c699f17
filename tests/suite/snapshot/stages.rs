//! A load and a save, stopped at each of their file operations.

use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use rustix::process::Signal;

use super::Setup;
use crate::admin::get;
use crate::support::process::wait_until;
use crate::support::server::{free_port, larderd};
use crate::support::third_party::needs;
use crate::support::values::incompressible;
use crate::support::{Client, Server, path_text, preload};

const ITEM_COUNT: usize = 12;

/// Kills the process before its file operation number `KILL_AT`. A negative number counts reads and writes instead of
/// the others. Their number varies, so a common count could skip the steps after them.
const KILLER: &str = r#"
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
static int count;
static void count_to(int sign) {
    int last = sign * atoi(getenv("KILL_AT"));
    if (last > 0 && __atomic_add_fetch(&count, 1, __ATOMIC_SEQ_CST) == last) raise(SIGKILL);
}
static void step(void) { count_to(1); }
ssize_t pread64(int fd, void *to, size_t size, off64_t at) {
    if (size > 100) count_to(-1);
    return REAL(pread64)(fd, to, size, at);
}
ssize_t pwrite64(int fd, const void *from, size_t size, off64_t at) {
    count_to(-1);
    return REAL(pwrite64)(fd, from, size, at);
}
int ftruncate64(int fd, off64_t size) { step(); return REAL(ftruncate64)(fd, size); }
int fdatasync(int fd) { step(); return 0; }
int fsync(int fd) { step(); return 0; }
int rename(const char *from, const char *to) { step(); return REAL(rename)(from, to); }
int unlink(const char *path) { step(); return REAL(unlink)(path); }
"#;

/// Holds the reads of blocks until the file `GATE` exists.
const GATE: &str = r#"
#include <stdlib.h>
#include <unistd.h>
ssize_t pread64(int fd, void *to, size_t size, off64_t at) {
    while (size > 10000 && access(getenv("GATE"), F_OK) != 0) usleep(1000);
    return REAL(pread64)(fd, to, size, at);
}
"#;

fn fill(server: &Server) {
    let value = incompressible(40_000);
    let mut client = server.connect();
    for number in 0..ITEM_COUNT {
        client.ask(format!("ms k{number} 40000\r\n{value}\r\n"), "HD\r\n");
    }
}

fn numbers_in(server: &Server) -> Vec<usize> {
    let value = incompressible(40_000);
    let mut client = server.connect();
    let is_there = |number: &usize| match &client.list(&format!("get k{number}"))[..] {
        [] => false,
        lines => {
            assert!(lines[1] == value, "k{number}");
            true
        }
    };
    (0..ITEM_COUNT).filter(is_there).collect()
}

/// Starts a server that dies at some operation, deletes an item if it serves, and stops it. Returns whether the item
/// was deleted, and whether the server has survived.
fn delete_and_stop(library: &str, kill_at: i32, flags: &[&str]) -> (bool, bool) {
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let listen = format!("--listen={address}");
    let mut command = Command::new("env");
    command
        .args([
            format!("LD_PRELOAD={library}"),
            format!("KILL_AT={kill_at}"),
        ])
        .arg(larderd());
    let mut server = Server::spawn_through(command, &[flags, &[&listen]].concat());
    assert!(wait_until(
        || server.exited().is_some() || server.log().contains("serving  tcp=")
    ));
    let is_serving = server.exited().is_none();
    if is_serving {
        Client::tcp(address).ask("md k0\r\n", "HD\r\n");
        server.signal(Signal::TERM);
    }
    (is_serving, server.await_exit().success())
}

fn check_kills(option: &str) {
    let folder = tempfile::tempdir().expect("a folder");
    let library = preload::compile(folder.path(), KILLER);
    let file = folder.path().join("items");
    let flags = ["-v", "-m", "64", "-t", "2", option, path_text(&file)];
    let mut outcomes = std::collections::BTreeSet::new();
    let mut server = Server::start(&flags);
    let mut kill_at: i32 = -1;
    loop {
        fill(&server);
        server.shut_down();
        let (has_deleted, has_survived) = delete_and_stop(&library, kill_at, &flags);
        server = Server::start(&flags);
        let numbers = numbers_in(&server);
        let is_whole = numbers
            .iter()
            .copied()
            .eq(usize::from(has_deleted)..ITEM_COUNT);
        assert!(
            is_whole || numbers.is_empty() && !has_survived,
            "{kill_at}: {numbers:?}"
        );
        if !has_survived {
            outcomes.insert((has_deleted, is_whole));
            kill_at += kill_at.signum();
        } else if kill_at < 0 {
            kill_at = 1;
        } else {
            break;
        }
    }
    assert_eq!(
        outcomes.len(),
        4,
        "early and late kills in the start and the stop: {outcomes:?}"
    );
}

#[test]
fn a_kill_at_any_stage_leaves_all_current_items_of_a_snapshot_or_none() {
    needs!("cc");
    check_kills("--snapshot");
}

#[test]
fn a_kill_at_any_stage_leaves_all_current_items_of_a_memory_file_or_none() {
    needs!("cc");
    check_kills("-e");
}

#[test]
fn readyz_shows_the_progress_of_a_load() {
    needs!("cc");
    let setup = Setup::new();
    let server = setup.start(&[]);
    fill(&server);
    server.shut_down();
    let library = preload::compile(setup.folder.path(), GATE);
    let gate = setup.folder.path().join("gate");
    let admin = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let admin_flag = format!("--admin={admin}");
    let mut command = Command::new("env");
    command
        .args([
            format!("LD_PRELOAD={library}"),
            format!("GATE={}", path_text(&gate)),
        ])
        .arg(larderd());
    let server = Server::spawn_through(command, &setup.flags(&[&admin_flag, "-p", "-1"]));
    assert!(
        wait_until(|| TcpStream::connect(admin).is_ok()),
        "{}",
        server.log()
    );
    assert!(wait_until(
        || get(admin, "/readyz").body.lines().count() == 2
    ));
    let response = get(admin, "/readyz");
    let body = response.body;
    assert_eq!(response.status, 503);
    assert!(
        body.starts_with("loading\nsnapshot: ") && body.ends_with(" s left\n"),
        "{body}"
    );
    std::fs::write(gate, "").expect("a file");
    assert!(wait_until(|| get(admin, "/readyz").body == "ready\n"));
}
