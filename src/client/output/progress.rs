//! Progress line: appears on the terminal while a command takes longer than two seconds.
//!
//! Commands set its text as often as they like. A thread draws it on standard error, so that the line also appears
//! while a command waits for the server.

use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::termios::tcgetwinsize;

use crate::report::units;

/// Commands that finish within this time show no progress line.
const DELAY: Duration = Duration::from_secs(2);

/// Time between two updates.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

/// Returns to the start of the line, and erases it.
const ERASE: &str = "\r\x1b[K";

#[derive(Clone, Default)]
pub(crate) struct ProgressLine {
    state: Arc<Mutex<ProgressState>>,
}

#[derive(Default)]
struct ProgressState {
    text: String,
    /// When the current operation started; `None` while there is no progress to show.
    begun: Option<Instant>,
    drawn: bool,
    threaded: bool,
}

impl ProgressLine {
    /// Sets the text. The first call after [`Self::clear`] starts the timer.
    pub(crate) fn show(&self, text: impl Into<String>) {
        let mut state = self.state.lock();
        state.text = text.into();
        state.begun.get_or_insert_with(Instant::now);
        if !state.threaded && io::stderr().is_terminal() {
            let shared = Arc::downgrade(&self.state);
            let thread = thread::Builder::new().spawn(move || draw(&shared));
            state.threaded = thread.is_ok();
        }
    }

    /// Removes the line. Needed before any other output to the terminal.
    pub(crate) fn clear(&self) {
        let mut state = self.state.lock();
        state.begun = None;
        state.erase();
    }

    /// Hides the line during a write: the reader of a pipe, such as `less`, may use the same terminal.
    pub(crate) fn hide_during<T>(&self, write: impl FnOnce() -> T) -> T {
        let mut state = self.state.lock();
        state.erase();
        write()
    }
}

impl ProgressState {
    fn erase(&mut self) {
        if self.drawn {
            self.drawn = false;
            write(ERASE);
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Redraws the line periodically, until the `ProgressLine` is dropped.
fn draw(state: &Weak<Mutex<ProgressState>>) {
    while let Some(state) = state.upgrade() {
        let mut state = state.lock();
        if let Some(begun) = state.begun
            && begun.elapsed() >= DELAY
        {
            state.drawn = true;
            let elapsed = units::duration_s(begun.elapsed().as_secs());
            let line = format!("{elapsed}  {}", state.text);
            // Truncate the line, because it could not be erased if it wrapped. Some terminals report a width of zero.
            let columns = tcgetwinsize(io::stderr()).map_or(0, |size| usize::from(size.ws_col));
            let width = if columns == 0 { 79 } else { columns - 1 };
            write(&format!("{ERASE}{line:.width$}"));
        }
        drop(state);
        thread::sleep(UPDATE_INTERVAL);
    }
}

fn write(text: &str) {
    // Standard error may be closed.
    drop(io::stderr().write_all(text.as_bytes()));
}

/// Progress of a command that transfers items.
pub(crate) struct TransferProgress<'a> {
    line: &'a ProgressLine,
    begun: Instant,
    /// The value of `done` that means 100%; 0 if unknown.
    total: u64,
}

impl<'a> TransferProgress<'a> {
    pub(crate) fn new(line: &'a ProgressLine, total: u64) -> Self {
        Self {
            line,
            begun: Instant::now(),
            total,
        }
    }

    pub(crate) fn update(&self, items: u64, size: u64, done: u64) {
        let rate = items as f64 / self.elapsed_s().max(0.001);
        let mut text = format!(
            "{}, {}, {} items/s",
            units::counted(items, "item"),
            units::size(size as f64),
            units::rounded(rate)
        );
        if let Some(percent) = done.saturating_mul(100).checked_div(self.total) {
            text.push_str(&format!(", {} %", percent.min(100)));
        }
        self.line.show(text);
    }

    pub(crate) fn elapsed_s(&self) -> f64 {
        self.begun.elapsed().as_secs_f64()
    }
}
