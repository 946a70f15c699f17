//! Progress line: appears on the terminal while a command takes longer than two seconds.
//!
//! Commands set its text as often as they like. indicatif's thread draws it on standard error, so that the line also
//! appears while a command waits for the server.

use std::fmt::Write;
use std::io;
use std::mem;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use parking_lot::Mutex;

use super::wrap::terminal_width;
use crate::client::suspension::{DeferredSuspension, DeferredTermination};
use crate::report::units;

/// Commands that finish within this time show no progress line.
const DELAY: Duration = Duration::from_secs(2);

/// Time between two updates.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Default)]
pub(crate) struct ProgressLine {
    /// Created by the first call of [`Self::show`].
    bar: Arc<OnceLock<ProgressBar>>,
    /// The bar locks this to draw, so the lock must not be held during a call to the bar.
    status: Arc<Mutex<Status>>,
}

#[derive(Default)]
struct Status {
    text: String,
    /// When the current operation started; `None` while there is no progress to show.
    begun: Option<Instant>,
    skips_next_draw: bool,
}

impl ProgressLine {
    /// Sets the text. The first call after [`Self::clear`] starts the timer.
    pub(crate) fn show(&self, text: impl Into<String>) {
        self.bar.get_or_init(|| start_bar(Arc::clone(&self.status)));
        let mut status = self.status.lock();
        status.text = text.into();
        status.begun.get_or_insert_with(Instant::now);
    }

    /// Removes the line. Needed before any other output to the terminal.
    pub(crate) fn clear(&self) {
        self.status.lock().begun = None;
        if let Some(bar) = self.bar.get() {
            bar.force_draw();
        }
    }

    /// Hides the line during a write: the reader of a pipe, such as `less`, may use the same terminal.
    pub(crate) fn hide_during<T>(&self, write: impl FnOnce() -> T) -> T {
        let Some(bar) = self.bar.get() else {
            return write();
        };
        bar.suspend(|| {
            // `suspend` redraws at once, so the reader would print after the line and leave it on the screen.
            self.status.lock().skips_next_draw = true;
            write()
        })
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.clear();
    }
}

fn start_bar(status: Arc<Mutex<Status>>) -> ProgressBar {
    let write_line = move |_: &ProgressState, out: &mut dyn Write| {
        let mut status = status.lock();
        let elapsed = status.begun.map_or(Duration::ZERO, |begun| begun.elapsed());
        if !mem::take(&mut status.skips_next_draw) && elapsed >= DELAY {
            let line = format!("{}  {}", units::duration_s(elapsed.as_secs()), status.text);
            let width = terminal_width(io::stderr());
            let _ = out.write_str(&line.chars().take(width - 1).collect::<String>());
        }
    };
    let style = ProgressStyle::with_template("{line}").expect("a valid template");
    let bar = ProgressBar::no_length().with_style(style.with_key("line", write_line));
    if !bar.is_hidden() {
        // The thread that draws the line must not receive the signals that a listing or a rebalance defers.
        let _suspension = DeferredSuspension::begin();
        let _termination = DeferredTermination::begin();
        bar.enable_steady_tick(UPDATE_INTERVAL);
    }
    bar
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
