//! While a scan runs, several batches are in flight. Both nodes then work at the same time, and share a round trip.
//!
//! ```text
//!   primary   leading  leading  ...  closing ------------------------> next window
//!                 \        \            \          /    /    /
//!   replica node   apply    apply  ...   apply, and reply to each
//! ```
//!
//! A window has the effect of one large exchange. Its *leading* requests and their replies carry only what scans have
//! found. The *closing* exchange is an ordinary one, and only its acknowledgement counts, for the whole window. Each
//! end applies a message only after all earlier ones of its window, so a window with a gap is simply sent again.

use std::time::Duration;

use crate::replication::message::Position;

/// A window should take no more than this beyond a round trip, because changes wait for its end. A slow link thus has
/// smaller ones.
const DURATION_MAX: Duration = Duration::from_millis(30);

/// The primary's record of the window of a session.
#[derive(Debug, Default)]
pub(super) struct Window {
    began_at: Duration,
    /// The shortest exchange of the session.
    round_trip: Option<Duration>,
    /// The requests so far.
    request_count: usize,
    /// The next request follows a leading one.
    is_open: bool,
    /// How many batches would have taken [`DURATION_MAX`] in the last window.
    timely_count: usize,
    /// The last leading request whose reply has been applied.
    applied_number: u64,
    /// One of the leading exchanges had entries.
    has_payload: bool,
}

impl Window {
    /// Places the next request.
    pub(super) fn advance(
        &mut self,
        wants_to_lead: bool,
        count_max: usize,
        now: Duration,
    ) -> Position {
        let follows = self.is_open;
        if !follows {
            self.began_at = now;
            self.request_count = 0;
        }
        self.request_count += 1;
        self.is_open = wants_to_lead && self.request_count < count_max.min(self.timely_count);
        Position {
            follows,
            leads: self.is_open,
        }
    }

    /// Whether all replies that precede this one in its window have been applied.
    pub(super) const fn has_no_gap_before(&self, position: Position, number: u64) -> bool {
        !position.follows || self.applied_number + 1 == number
    }

    /// Must be called when the reply to a leading request has been applied.
    pub(super) const fn note_applied(&mut self, number: u64, has_payload: bool) {
        self.applied_number = number;
        self.has_payload |= has_payload;
    }

    /// Must be called when the closing reply is applied. Returns whether the leading exchanges had entries.
    pub(super) fn close(&mut self, now: Duration) -> bool {
        let took = now.saturating_sub(self.began_at);
        let round_trip = *self
            .round_trip
            .insert(self.round_trip.map_or(took, |it| it.min(took)));
        let took_us = took.saturating_sub(round_trip).as_micros().max(1);
        let timely_count = self.request_count as u128 * DURATION_MAX.as_micros() / took_us;
        self.timely_count = timely_count.try_into().unwrap_or(usize::MAX);
        std::mem::take(&mut self.has_payload)
    }

    /// Makes the next request begin a window. Must be called when a request has failed.
    pub(super) const fn abandon(&mut self) {
        self.is_open = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_shrinks_on_a_slow_link_and_grows_again() {
        for round_trip in [0, 80].map(Duration::from_millis) {
            let mut window = Window::default();
            let mut now = Duration::ZERO;
            let sizes = [0, 1, 10, 10, 100, 100, 1, 1].map(|batch_ms| {
                let mut size = 1;
                while window.advance(true, 16, now).leads {
                    size += 1;
                }
                now += round_trip + size * Duration::from_millis(batch_ms);
                window.close(now);
                size
            });
            assert_eq!(sizes, [1, 16, 16, 3, 3, 1, 1, 16]);
        }
    }
}
