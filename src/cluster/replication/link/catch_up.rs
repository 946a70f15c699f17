//! What a primary still owes its peer, apart from the dirty keys.
//!
//! An overflow of the dirty set is followed by a *catch-up*: the link keeps streaming, and a scan sends the items that
//! were written since the overflow. That is enough only if each unrecorded change still has its item when the last one
//! has been read. Otherwise a resync sends all items, and its sweep removes the other replicas.
//!
//! ```text
//! Idle --> Scanning --> AwaitingRequests --> SendingOwed --> Idle
//! ```

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum CatchUp {
    Idle,
    Scanning,
    /// The remaining changes are being sent. The peer asks for the item of each touch whose replica has expired.
    AwaitingRequests,
    /// The peer has all changes, but not all items that it has asked for. Its further requests are not owed, because a
    /// smaller peer never stops asking.
    SendingOwed,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    ScanBegan,
    /// The peer has acknowledged the last batch of a scan.
    ScanEnded,
    /// The peer has acknowledged a batch that left no change behind.
    ChangesDelivered,
    /// No owed request is left in the queue.
    OwedDelivered,
    ResyncBegan,
}

impl CatchUp {
    pub(super) const fn advance(&mut self, event: Event) {
        *self = match (*self, event) {
            (_, Event::ResyncBegan) | (Self::SendingOwed, Event::OwedDelivered) => Self::Idle,
            (_, Event::ScanBegan) => Self::Scanning,
            (Self::Scanning, Event::ScanEnded) => Self::AwaitingRequests,
            (Self::AwaitingRequests, Event::ChangesDelivered) => Self::SendingOwed,
            (unchanged, _) => unchanged,
        };
    }

    /// Whether the peer's next reply can add to what is owed.
    pub(super) const fn awaits_requests(self) -> bool {
        matches!(self, Self::Scanning | Self::AwaitingRequests)
    }
}

#[cfg(test)]
mod tests {
    use super::CatchUp::{AwaitingRequests as Awaiting, Idle, Scanning, SendingOwed};
    use super::Event;

    #[test]
    fn each_event_in_each_state() {
        let states = [Idle, Scanning, Awaiting, SendingOwed];
        #[rustfmt::skip]
        let table = [
            (Event::ScanBegan,        [Scanning, Scanning, Scanning,    Scanning]),
            (Event::ScanEnded,        [Idle,     Awaiting, Awaiting,    SendingOwed]),
            (Event::ChangesDelivered, [Idle,     Scanning, SendingOwed, SendingOwed]),
            (Event::OwedDelivered,    [Idle,     Scanning, Awaiting,    Idle]),
            (Event::ResyncBegan,      [Idle; 4]),
        ];
        for (event, expected) in table {
            let next = states.map(|mut state| {
                state.advance(event);
                state
            });
            assert_eq!(next, expected, "{event:?}");
        }
    }
}
