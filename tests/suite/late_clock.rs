//! A system clock that is behind at the start, as on hosts without a battery for it, and is set while clients are
//! served.

use std::path::{Path, PathBuf};

use rustix::process::Signal;

use crate::support::process::wait_until;
use crate::support::third_party::needs;
use crate::support::{Server, path_text, preload};

/// While the file `$CLOCK_FILE` exists, the Unix clock is behind by `$CLOCK_BEHIND` seconds.
const CLOCK: &str = "
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t id, struct timespec *time) {
    int result = REAL(clock_gettime)(id, time);
    if (id == CLOCK_REALTIME && access(getenv(\"CLOCK_FILE\"), F_OK) == 0)
        time->tv_sec -= atol(getenv(\"CLOCK_BEHIND\"));
    return result;
}
";

const DAY_S: u32 = 24 * 60 * 60;

struct LateClock {
    folder: tempfile::TempDir,
    library: String,
}

impl LateClock {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let library = preload::compile(folder.path(), CLOCK);
        Self { folder, library }
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join("behind")
    }

    /// Starts a server whose clock is behind by this much.
    fn start(&self, behind_s: u32, flags: &[&str]) -> Server {
        std::fs::write(self.file(), "").expect("a file");
        let behind_s = behind_s.to_string();
        let environment = [
            ("LD_PRELOAD", self.library.as_str()),
            ("CLOCK_FILE", path_text(&self.file())),
            ("CLOCK_BEHIND", &behind_s),
        ]
        .map(|(name, value)| (name, value.to_owned()));
        let environment: Vec<_> = environment
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        Server::start_with(flags, &environment)
    }
}

fn items_return(clock: &LateClock, option: &str, file: &Path) {
    let flags = ["-v", "-m", "8", "-t", "1", option, path_text(file)];
    let mut server = clock.start(DAY_S, &flags);
    let mut client = server.connect();
    client.ask("set deleted 0 0 1\r\n1\r\n", "STORED\r\n");
    client.ask("set always 0 0 1\r\n1\r\n", "STORED\r\n");
    client.ask("set hour 0 3600 1\r\n1\r\n", "STORED\r\n");
    client.ask("set week 0 604800 1\r\n1\r\n", "STORED\r\n");
    client.ask("delete deleted\r\n", "DELETED\r\n");
    server.signal(Signal::TERM);
    assert!(server.await_exit().success(), "{}", server.log());

    // The host was off for a day. Its clock stands at a time before the stop.
    let server = clock.start(2 * DAY_S, &flags);
    let mut client = server.connect();
    let found = "VALUE always 0 1\r\n1\r\nVALUE hour 0 1\r\n1\r\nVALUE week 0 1\r\n1\r\nEND\r\n";
    client.ask("get deleted always hour week\r\n", found);
    client.ask("set new 0 3600 1\r\n1\r\n", "STORED\r\n");
    std::fs::remove_file(clock.file()).expect("a file");
    let is_expired = wait_until(|| client.command("mg hour") == "EN");
    assert!(is_expired, "{}", server.log());
    client.ask("mg always\r\nmg new\r\n", "HD\r\nHD\r\n");
    let left = client.command("mg week t");
    let left_s: u32 = left.trim_start_matches("HD t").parse().expect("seconds");
    assert!(left_s <= 6 * DAY_S, "{left}");
}

#[test]
fn items_of_a_snapshot_return_before_the_clock_is_set() {
    needs!("cc");
    let clock = LateClock::new();
    let file = clock.folder.path().join("snapshot");
    items_return(&clock, "--snapshot", &file);
}

#[test]
fn items_of_a_warm_restart_return_before_the_clock_is_set() {
    needs!("cc");
    let clock = LateClock::new();
    let file = clock.folder.path().join("memory");
    items_return(&clock, "-e", &file);
}

#[test]
fn a_stop_during_the_correction_saves_no_expired_item() {
    needs!("cc");
    const COUNT: usize = 200_000;
    let clock = LateClock::new();
    let file = clock.folder.path().join("memory");
    let flags = ["-v", "-m", "32", "-t", "1", "-e", path_text(&file)];
    let stop = |mut server: Server| {
        server.signal(Signal::INT);
        assert!(server.await_exit().success(), "{}", server.log());
    };
    let server = clock.start(DAY_S, &flags);
    let mut client = server.connect();
    let set = |number| format!("set {number} 0 3600 1 noreply\r\n1\r\n");
    client.send((0..COUNT).map(set).collect::<String>());
    assert_eq!(client.stat("curr_items"), COUNT as u64);
    stop(server);

    let server = clock.start(2 * DAY_S, &flags);
    std::fs::remove_file(clock.file()).expect("a file");
    assert!(wait_until(|| server.log().contains("clock was changed")));
    stop(server);

    let server = Server::start(&flags);
    assert!(server.log().contains("items restored"), "{}", server.log());
    let mut client = server.connect();
    for number in (0..COUNT).step_by(500) {
        client.ask(format!("mg {number}\r\n"), "EN\r\n");
    }
}
