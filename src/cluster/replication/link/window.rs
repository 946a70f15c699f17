//! While a scan runs, several batches are in flight. Both nodes then work at the same time, and share a round trip.
//!
//! ```text
//!   primary   leading  leading  ...  closing ------------------------> next window
//!                 \        \            \          /    /    /
//!   replica node   apply    apply  ...   apply, and reply to each
//! ```
//!
//! A window has the effect of one large exchange. Its *leading* requests and their replies carry only what scans have
//! found. The *closing* exchange is an ordinary one, and only its acknowledgement counts, for the whole window. Each end
//! applies a message only after all earlier ones of its window, so a window with a gap is simply sent again.

use std::time::Duration;

use crate::replication::message::Position;

/// Requests lead only for this long after the last window was closed. On a slow link, they would hold up the changes.
const LEAD_TIME_MAX: Duration = Duration::from_millis(100);

/// The primary's record of the window of a session.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// The leading requests so far. Zero if the next request begins a window.
    leading_count: usize,
    /// The last leading request whose reply has been applied.
    applied_number: u64,
    /// One of the leading exchanges had entries.
    has_payload: bool,
}

impl Window {
    /// Places the next request. `since_closed` is the time since the last closing request was built.
    pub(super) fn advance(
        &mut self,
        wants_to_lead: bool,
        since_closed: Duration,
        batch_count_max: usize,
    ) -> Position {
        let position = Position {
            follows: self.leading_count > 0,
            leads: wants_to_lead
                && self.leading_count + 1 < batch_count_max
                && since_closed < LEAD_TIME_MAX,
        };
        self.leading_count = if position.leads {
            self.leading_count + 1
        } else {
            0
        };
        position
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
    pub(super) fn close(&mut self) -> bool {
        std::mem::take(&mut self.has_payload)
    }

    /// Makes the next request begin a window. Must be called when a request has failed.
    pub(super) const fn abandon(&mut self) {
        self.leading_count = 0;
    }
}
