//! Network namespaces without a name, which disappear with their last user even if the test process is killed.

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd};
use std::process::{Command, Stdio};
use std::sync::Arc;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::support::third_party::{in_path, run};

#[derive(Clone)]
pub(crate) struct Namespace(Arc<File>);

impl Namespace {
    /// Also proves that this process may create the mount namespaces that give each host its own resolver.
    pub(super) fn create() -> Result<Self, String> {
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "sh", "-c", "echo; read -r _"]);
        command.stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|it| format!("unshare: {it}"))?;
        let stdout = child.stdout.as_mut().expect("a pipe");
        let file = stdout
            .read_exact(&mut [0])
            .and_then(|()| File::open(format!("/proc/{}/ns/net", child.id())));
        // This closes the shell's input, so that it exits.
        let output = child.wait_with_output().expect("a child");
        file.map(|file| Self(Arc::new(file)))
            .map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
    }

    pub(super) fn of_this_thread() -> Self {
        let file = File::open("/proc/thread-self/ns/net").expect("a namespace");
        Self(Arc::new(file))
    }

    /// Moves this thread into the namespace.
    pub(super) fn enter(&self) {
        let kind = Some(LinkNameSpaceType::Network);
        move_into_link_name_space(self.0.as_fd(), kind).expect("a namespace");
    }

    /// Runs `action` in the namespace, where the sockets that it opens remain.
    pub(crate) fn visit<T>(&self, action: impl FnOnce() -> T) -> T {
        let original = Self::of_this_thread();
        self.enter();
        let result = action();
        original.enter();
        result
    }

    /// The path under which other processes can open the namespace.
    pub(super) fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.path()));
        command.arg(in_path(program));
        command
    }

    /// Runs commands of `ip`, one per line.
    pub(super) fn configure(&self, commands: &str) -> Result<(), String> {
        match run(self.command("ip").args(["-batch", "-"]), commands) {
            (Some(0), _) => Ok(()),
            (_, output) => Err(output),
        }
    }
}
