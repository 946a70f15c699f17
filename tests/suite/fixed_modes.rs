//! A volume whose mount options fix the mode of all files, such as Azure Files and other SMB shares.

use rustix::process::Signal;

use crate::support::server::run;
use crate::support::third_party::needs;
use crate::support::{Server, path_text, preload};

/// New files have the mode 0770, which cannot be changed.
const VOLUME: &str = "
#include <errno.h>
#include <sys/stat.h>

int fchmod(int file, mode_t mode) {
    errno = EPERM;
    return -1;
}

int open64(const char *path, int flags, mode_t mode) {
    umask(0);
    return REAL(open64)(path, flags, 0770);
}
";

#[test]
fn snapshots_flash_and_state_files_work() {
    needs!("cc");
    let folder = tempfile::tempdir().expect("a folder");
    let library = preload::compile(folder.path(), VOLUME);
    let volume = path_text(folder.path());
    let flags = [
        &*format!("--snapshot={volume}/snapshot"),
        &format!("--ext-path={volume}/flash:1g"),
        &format!("--cluster-state={volume}/nodes"),
    ];
    for reply in ["STORED\r\n", "NOT_STORED\r\n"] {
        let mut server = Server::start_with(&flags, &[("LD_PRELOAD", &library)]);
        server.connect().ask("add key 0 0 1\r\nv\r\n", reply);
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());
    }
}

/// Whoever can write to a memory file can corrupt the running process.
#[test]
fn a_memory_file_is_refused() {
    needs!("cc");
    let folder = tempfile::tempdir().expect("a folder");
    let library = preload::compile(folder.path(), VOLUME);
    let file = folder.path().join("memory");
    let flags = [
        "-p",
        "0",
        "-l",
        "127.0.0.1",
        "-u",
        "root",
        "-e",
        path_text(&file),
    ];
    let refused = run(&flags, &[("LD_PRELOAD", &library)]);
    assert_eq!(refused.code, Some(1), "{}", refused.stderr);
    assert!(refused.stderr.contains("use a tmpfs"), "{}", refused.stderr);
}
