//! Terminal support: unblocks signals so that Ctrl-C works, and reads passwords without echo.

use std::io::{self, Read};

use nix::sys::signal::SigSet;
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
    let password = Zeroizing::new(rpassword::prompt_password(prompt)?);
    // The prompt replaces invalid bytes, so different passwords would become the same.
    if password.contains(char::REPLACEMENT_CHARACTER) {
        return Err(io::Error::other("the prompt accepts only UTF-8"));
    }
    Ok(Zeroizing::new(password.as_bytes().to_vec()))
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
