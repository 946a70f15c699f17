//! larderd while the system refuses threads: `ulimit -u`, `TasksMax=`, `pids.max`, or no memory for a stack.

use std::process::Command;
use std::thread::available_parallelism;

use rustix::process::Signal;

use crate::flash::faults::start_traced;
use crate::support::server::{larderd, remove_test_variables};
use crate::support::third_party::{needs, run};
use crate::support::tier::skip;
use crate::support::{Server, path_text};

/// Options of strace: each thread gets an error for these of its new threads: `3`, or `3+` for all from the third on.
pub(crate) fn refuse(threads: &str) -> String {
    format!("-e trace=clone,clone3 -e inject=clone,clone3:error=EAGAIN:when={threads}")
}

/// Stores an item and stops the server.
fn store(flags: &[&str]) {
    let mut server = Server::start(flags);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.signal(Signal::TERM);
    assert!(server.await_exit().success(), "{}", server.log());
}

#[test]
fn items_return_without_threads_that_restore_them() {
    needs!("strace");
    let folder = tempfile::tempdir().expect("a folder");
    let [memory, snapshot] = ["memory", "snapshot"].map(|name| folder.path().join(name));
    // The snapshot is loaded after the threads for compression, maintenance, handshakes and signals have started, and
    // two that extend the timeout of the service manager.
    for (flags, refused) in [
        (["--snapshot", path_text(&snapshot)], "7"),
        (["-e", path_text(&memory)], "1"),
    ] {
        let flags = [&flags[..], &["-v", "-t", "1", "-m", "128"]].concat();
        store(&flags);
        if refused == "1" && available_parallelism().is_ok_and(|cores| cores.get() == 1) {
            return skip("with one core, a warm restart starts no thread");
        }
        let Some(server) = start_traced(&refuse(refused), &flags) else {
            return;
        };
        let found = server.connect().command("mg k v");
        assert_eq!(found, "VA 1", "{}", server.log());
    }
}

#[test]
fn a_failed_start_keeps_the_items_of_a_warm_restart() {
    needs!("strace");
    let folder = tempfile::tempdir().expect("a folder");
    let memory = folder.path().join("memory");
    let flags = ["-v", "-t", "1", "-m", "8", "-e", path_text(&memory)];
    store(&flags);
    // The threads for compression, maintenance, handshakes, signals and clients.
    for thread in ["1", "2", "3", "4", "5"] {
        let mut command = Command::new("strace");
        remove_test_variables(&mut command);
        command.args(["-f", "-qq", "-o", "/dev/null"]);
        command.args(refuse(thread).split(' ')).arg(larderd());
        command.args(["-u", "root", "-l", "127.0.0.1", "-p", "-1"]);
        let (code, output) = run(command.args(flags), "");
        assert_eq!(code, Some(1), "{output}");
        assert!(output.contains("cannot start threads"), "{output}");
    }
    let server = Server::start(&flags);
    let found = server.connect().command("mg k v");
    assert_eq!(found, "VA 1", "{}", server.log());
}
