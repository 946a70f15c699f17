//! Ctrl-C at the prompt: stops the running command instead of the program.
//!
//! The signal interrupts a blocking read, because the kernel does not restart reads on sockets that have a timeout.
//! `ClientConnection` then checks [`Interrupt`]. The kernel does restart a read from the terminal, so commands read
//! standard input through `Interrupt::read_line` or `Interrupt::read_to_end`.

use std::io::{self, BufRead};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use signal_hook::consts::SIGINT;
use signal_hook::flag::{register, register_conditional_shutdown};

use crate::client::error::EXIT_INTERRUPTED;
use crate::client::{ClientError, ClientResult};

/// How often a wait for input checks the flag. A signal that arrives just before `poll`, or on another thread, does not
/// interrupt the wait.
const CHECK_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

/// A flag that is set by Ctrl-C. The default value installs no handler and is never set, so Ctrl-C terminates the
/// program.
#[derive(Clone, Default)]
pub struct Interrupt(Option<Arc<AtomicBool>>);

impl Interrupt {
    /// Installs the Ctrl-C handler. A second Ctrl-C during the same command terminates the program.
    pub(in crate::client) fn catch() -> io::Result<Self> {
        let flag = Arc::new(AtomicBool::new(false));
        let exit_code = i32::from(EXIT_INTERRUPTED);
        register_conditional_shutdown(SIGINT, exit_code, Arc::clone(&flag))?;
        register(SIGINT, Arc::clone(&flag))?;
        Ok(Self(Some(flag)))
    }

    /// Returns false if no handler is installed, so that Ctrl-C terminates the program.
    pub(in crate::client) fn is_caught(&self) -> bool {
        self.0.is_some()
    }

    pub(in crate::client) fn is_set(&self) -> bool {
        let flag = self.0.as_ref();
        flag.is_some_and(|flag| flag.load(Ordering::Relaxed))
    }

    pub(in crate::client) fn reset(&self) {
        if let Some(flag) = &self.0 {
            flag.store(false, Ordering::Relaxed);
        }
    }

    /// Reads one line from standard input, which must be a terminal.
    pub(in crate::client) fn read_line(&self) -> ClientResult<String> {
        let mut line = String::new();
        self.wait_for_input(io::stdin())?;
        io::stdin().read_line(&mut line)?;
        Ok(line)
    }

    /// Reads the rest of standard input.
    pub(in crate::client) fn read_to_end(&self) -> ClientResult<Vec<u8>> {
        let mut stdin = io::stdin().lock();
        let mut input = Vec::new();
        loop {
            self.wait_for_input(&stdin)?;
            let available = match stdin.fill_buf() {
                Ok([]) => return Ok(input),
                Ok(available) => available,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error.into()),
            };
            input.extend_from_slice(available);
            let size = available.len();
            stdin.consume(size);
        }
    }

    /// Waits until `input` is readable, and fails on Ctrl-C. Returns at once if Ctrl-C terminates the program.
    fn wait_for_input(&self, input: impl AsFd) -> ClientResult<()> {
        let mut is_readable = !self.is_caught();
        loop {
            if self.is_set() {
                return Err(ClientError::Interrupted);
            }
            if is_readable {
                return Ok(());
            }
            is_readable = poll_input(&input)?;
        }
    }
}

/// Whether `input` becomes readable within [`CHECK_INTERVAL`].
fn poll_input(input: impl AsFd) -> io::Result<bool> {
    let mut descriptors = [PollFd::new(&input, PollFlags::IN)];
    match poll(&mut descriptors, Some(&CHECK_INTERVAL)) {
        Ok(ready_count) => Ok(ready_count > 0),
        Err(Errno::INTR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::Write;
    use std::thread;

    use super::*;

    #[test]
    fn ctrl_c_ends_a_wait_for_input_even_if_no_system_call_is_interrupted() {
        let (input, mut keyboard) = io::pipe().unwrap();
        let flag = Arc::new(AtomicBool::new(true));
        let interrupt = Interrupt(Some(Arc::clone(&flag)));
        let before_the_wait = interrupt.wait_for_input(&input);
        assert_matches!(before_the_wait, Err(ClientError::Interrupted));

        interrupt.reset();
        let during_the_wait = thread::scope(|scope| {
            scope.spawn(|| flag.store(true, Ordering::Relaxed));
            interrupt.wait_for_input(&input)
        });
        assert_matches!(during_the_wait, Err(ClientError::Interrupted));

        interrupt.reset();
        keyboard.write_all(b"y\n").unwrap();
        interrupt.wait_for_input(&input).unwrap();
    }
}
