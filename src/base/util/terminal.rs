//! Terminal support: unblocks signals so that Ctrl-C works, and reads passwords without echo.
//!
//! The rpassword crate is not used. It shows the prompt before it hides the input, so a program that answers at once
//! gets the password echoed into its log. It also takes a line that was typed before the prompt for the password.

use std::fs::File;
use std::io::{self, Read, Write};

use nix::sys::signal::SigSet;
use rustix::process::{Signal, kill_current_process_group};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};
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
    let mut terminal = File::options().read(true).write(true).open("/dev/tty")?;
    let shown = tcgetattr(&terminal)?;
    let mut hidden = shown.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    // Ctrl-C only ends the line for now, because its signal would end the process while the terminal has no echo.
    let interrupt = shown.special_codes[SpecialCodeIndex::VINTR];
    hidden.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    hidden.special_codes[SpecialCodeIndex::VINTR] = nix::libc::_POSIX_VDISABLE;
    // Disable echo before showing the prompt, because this call discards pending input.
    tcsetattr(&terminal, OptionalActions::Flush, &hidden)?;
    let password = terminal
        .write_all(prompt.as_bytes())
        .and_then(|()| read_line_unless(&terminal, Some(interrupt)));
    let restored = tcsetattr(&terminal, OptionalActions::Flush, &shown);
    drop(writeln!(terminal));
    restored?;
    if password
        .as_ref()
        .is_err_and(|error| error.kind() == io::ErrorKind::Interrupted)
    {
        kill_current_process_group(Signal::INT)?;
    }
    password
}

/// Reads one line and strips its terminator. It uses no buffer, which would keep a copy of a password.
pub fn read_line(input: impl Read) -> io::Result<Zeroizing<Vec<u8>>> {
    read_line_unless(input, None)
}

/// Like [`read_line`], but fails with [`io::ErrorKind::Interrupted`] at the byte `interrupt`.
#[expect(clippy::unbuffered_bytes, reason = "a line is short")]
fn read_line_unless(input: impl Read, interrupt: Option<u8>) -> io::Result<Zeroizing<Vec<u8>>> {
    // Allocate the full size up front: reallocation would leave copies of the password in freed memory.
    let mut line = Zeroizing::new(Vec::with_capacity(LINE_SIZE_MAX));
    for byte in input.bytes().take(LINE_SIZE_MAX) {
        match byte? {
            b'\n' => break,
            byte if Some(byte) == interrupt => return Err(io::ErrorKind::Interrupted.into()),
            byte => line.push(byte),
        }
    }
    while line.last() == Some(&b'\r') {
        line.pop();
    }
    Ok(line)
}
