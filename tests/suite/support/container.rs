//! An imitated container.
//!
//! larderd runs in a mount namespace in which a directory stands in for `/sys/fs/cgroup`. The tests therefore change
//! no real cgroup, and nothing enforces the limit. `tests/package/memory.py` has a real one.

use std::fs;
use std::process::Command;

use rustix::process::Signal;
use tempfile::TempDir;

use super::process::wait_until;
use super::server::larderd;
use super::tier::skip;
use super::{Server, path_text};

/// A container that cannot swap, on a host with 64 cores.
pub(crate) struct Container {
    directory: TempDir,
}

impl Container {
    /// Returns `None`, and reports the test as skipped, if mounts are not permitted.
    pub(crate) fn with_mib(limit_mib: u64) -> Option<Self> {
        let directory = tempfile::tempdir().expect("a directory");
        let container = Self { directory };
        fs::create_dir_all(container.path("cgroup/memory")).expect("a directory");
        container.resize(limit_mib);
        let source = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/suite/support/many_cores.c"
        );
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", source, "-o"]);
        let compiled = compiler.arg(container.path("cores.so")).status();
        assert!(compiled.expect("a C compiler").success(), "{compiler:?}");
        let probe = container.command().arg("true").output();
        if !probe.expect("a shell").status.success() {
            skip("mounts are not permitted");
            return None;
        }
        Some(container)
    }

    pub(crate) fn path(&self, name: &str) -> String {
        format!("{}/{name}", path_text(self.directory.path()))
    }

    /// Sets the limit in both versions of cgroups, because the host decides which one larderd reads.
    pub(crate) fn resize(&self, limit_mib: u64) {
        let limit = limit_mib << 20;
        for (file, bytes) in [
            ("cgroup/memory.max", limit),
            ("cgroup/memory.swap.max", 0),
            ("cgroup/memory/memory.limit_in_bytes", limit),
            ("cgroup/memory/memory.memsw.limit_in_bytes", limit),
        ] {
            fs::write(self.path(file), format!("{bytes}\n")).expect("a file");
        }
    }

    /// A script that changes its arguments to a command that runs them in the container.
    fn script(&self) -> String {
        let mount = format!("mount --bind {} /sys/fs/cgroup", self.path("cgroup"));
        let run = format!("exec env LD_PRELOAD={} \"$@\"", self.path("cores.so"));
        format!("set -- unshare -m sh -c '{mount} && {run}' sh \"$@\"")
    }

    /// A command that runs its arguments in the container.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &format!("{}; exec \"$@\"", self.script()), "sh"]);
        command
    }

    #[track_caller]
    pub(crate) fn start(&self, flags: &[&str]) -> Server {
        Server::start_after(&self.script(), flags)
    }

    /// [`Self::start`] without `-l` and `-p`.
    #[track_caller]
    pub(crate) fn start_bare(&self, flags: &[&str]) -> Server {
        let mut command = self.command();
        command.arg(larderd());
        Server::start_through(command, flags, &[])
    }

    #[track_caller]
    pub(crate) fn start_with_file(&self, settings: &str) -> Server {
        fs::write(self.path("larderd.conf"), settings).expect("a file");
        self.start(&["-v", "--config", &self.path("larderd.conf")])
    }

    #[track_caller]
    pub(crate) fn reload(&self, server: &Server, settings: &str) {
        assert!(self.try_reload(server, settings), "{}", server.log());
    }

    /// Returns whether the reload has succeeded.
    pub(crate) fn try_reload(&self, server: &Server, settings: &str) -> bool {
        fs::write(self.path("larderd.conf"), settings).expect("a file");
        let before = server.log().len();
        server.signal(Signal::HUP);
        let has_logged = |words| server.log()[before..].contains(words);
        let has_ended = || has_logged("settings reloaded") || has_logged("reload failed");
        assert!(wait_until(has_ended), "{}", server.log());
        has_logged("settings reloaded")
    }
}
