//! Terminal support: unblocks signals so that Ctrl-C works, and reads passwords without echo.
//!
//! The rpassword crate is not used. It shows the prompt before it hides the input, so a program that answers at once
//! gets the password echoed into its log. It also takes a line that was typed before the prompt for the password.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;

use nix::libc::O_NONBLOCK;
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use zeroize::Zeroizing;

/// Longest input line, in bytes. It is larger than the longest password.
const LINE_SIZE_MAX: usize = 1024;

/// Unblocks all signals. Without this, SIGTERM and Ctrl-C have no effect if the parent process blocked them.
pub fn unblock_signals() {
    SigSet::all()
        .thread_unblock()
        .expect("a valid set of signals");
}

/// Prompts for a password on the controlling terminal, even if standard input is redirected.
pub fn ask_password(prompt: &str) -> io::Result<Zeroizing<Vec<u8>>> {
    // These signals stay pending until the terminal has its echo again.
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM]);
    let pending = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC)?;
    let mask = signals.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let password = ask_without_echo(prompt, &pending);
    mask.thread_set_mask()?;
    password
}

fn ask_without_echo(prompt: &str, pending: &SignalFd) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut terminal = File::options().read(true).write(true).open("/dev/tty")?;
    let shown = tcgetattr(&terminal)?;
    let mut hidden = shown.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    // Disable echo before showing the prompt, because this call discards pending input.
    tcsetattr(&terminal, OptionalActions::Flush, &hidden)?;
    let password = terminal
        .write_all(prompt.as_bytes())
        .and_then(|()| read_typed_line(pending));
    let restored = tcsetattr(&terminal, OptionalActions::Flush, &shown);
    drop(writeln!(terminal));
    restored?;
    password
}

/// Reads a line from the controlling terminal, unless a signal arrives first.
fn read_typed_line(pending: &SignalFd) -> io::Result<Zeroizing<Vec<u8>>> {
    // Another prompt of the same pipeline may take the line that the poll has reported.
    let mut options = File::options();
    let mut terminal = options
        .read(true)
        .custom_flags(O_NONBLOCK)
        .open("/dev/tty")?;
    let mut typed = Zeroizing::new([0; LINE_SIZE_MAX]);
    let mut size = 0;
    while size < LINE_SIZE_MAX && !typed[..size].contains(&b'\n') {
        let mut events = [
            PollFd::new(pending, PollFlags::IN),
            PollFd::new(&terminal, PollFlags::IN),
        ];
        retry_on_intr(|| poll(&mut events, None))?;
        if !events[0].revents().is_empty() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        match terminal.read(&mut typed[size..]) {
            Ok(0) => break,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            count => size += count?,
        }
    }
    read_line(&typed[..size])
}

/// Reads one line and strips its terminator. It uses no buffer, which would keep a copy of a password.
#[expect(clippy::unbuffered_bytes, reason = "a line is short")]
pub fn read_line(input: impl Read) -> io::Result<Zeroizing<Vec<u8>>> {
    // Allocate the full size up front: reallocation would leave copies of the password in freed memory.
    let mut line = Zeroizing::new(Vec::with_capacity(LINE_SIZE_MAX));
    for byte in input.bytes().take(LINE_SIZE_MAX) {
        match byte? {
            b'\n' => break,
            byte => line.push(byte),
        }
    }
    while line.last() == Some(&b'\r') {
        line.pop();
    }
    Ok(line)
}
