//! Runs a program on a pseudo-terminal, with `script` of util-linux.

use std::io::{Read, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use super::process::test_timeout_s;
use super::server::remove_test_variables;

pub(crate) const CTRL_C: &str = "\x03";

pub(crate) struct Terminal {
    child: Child,
    /// Keys that are pressed.
    keys: ChildStdin,
    output: ChildStdout,
    /// Output that was read.
    seen: String,
    /// Size of the output that was expected.
    used: usize,
}

impl Terminal {
    /// Runs a shell command on a terminal with 200 columns and without colours.
    pub(crate) fn run(line: &str, environment: &[(&str, &str)]) -> Self {
        // Ctrl-C reaches the shell too. With a trap, it goes on and returns the exit code of the program.
        let line = format!("trap : INT; stty cols 200; {line}");
        let mut command = Command::new("timeout");
        remove_test_variables(&mut command);
        let mut child = command
            .args([&*test_timeout_s(), "script", "-qec", &line, "/dev/null"])
            .env("SHELL", "/bin/sh")
            .env("TERM", "xterm")
            .env("NO_COLOR", "1")
            .envs(environment.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("timeout of coreutils");
        Self {
            keys: child.stdin.take().expect("a pipe"),
            output: child.stdout.take().expect("a pipe"),
            child,
            seen: String::new(),
            used: 0,
        }
    }

    pub(crate) fn press(&mut self, keys: impl AsRef<[u8]>) {
        self.keys
            .write_all(keys.as_ref())
            .and_then(|()| self.keys.flush())
            .expect("a running program");
    }

    /// Waits for this text after the text that was expected last. Returns the output between them.
    #[track_caller]
    pub(crate) fn expect(&mut self, text: &str) -> String {
        loop {
            let rest = &self.seen[self.used..];
            if let Some(at) = rest.find(text) {
                let before = rest[..at].to_owned();
                self.used += at + text.len();
                return before;
            }
            let mut bytes = [0; 4096];
            let count = self.output.read(&mut bytes).expect("a readable pipe");
            assert!(count > 0, "no {text:?} in:\n{}", self.seen);
            self.seen
                .push_str(&String::from_utf8_lossy(&bytes[..count]));
        }
    }

    /// Waits for the end of the program, and returns its exit code.
    pub(crate) fn wait(mut self) -> Option<i32> {
        let mut rest = Vec::new();
        self.output.read_to_end(&mut rest).expect("a readable pipe");
        self.child.wait().expect("a child").code()
    }
}
