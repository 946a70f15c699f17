//! What a primary still owes its peer, apart from the dirty keys.
//!
//! An overflow of the dirty set is followed by a *catch-up*: the link keeps streaming, and a scan sends the items that
//! were written since the overflow. That is enough only if each unrecorded change still has its item when the last one
//! has been read. Otherwise a resync sends all items, and its sweep removes the other replicas.
//!
//! If reports of reads were lost, the scan also names the items that clients have read since. The peer would otherwise
//! evict their replicas as idle, to make room for the new items.
//!
//! ```text
//! Idle --> Scanning --> AwaitingRequests --> SendingOwed --> Idle
//!   `------ stall -------^
//! ```

use std::time::Duration;

use crate::replication::items::{ALL_SERIALS, Items, Serials};

/// The items that a scan looks for.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Selection {
    pub(super) written: Serials,
    /// Older items are wanted too if a client has read them since this time.
    pub(super) read_since: Option<Duration>,
}

impl Selection {
    pub(super) const ALL: Self = Self {
        written: ALL_SERIALS,
        read_since: None,
    };

    /// The serial numbers of the items that may be wanted.
    pub(crate) fn candidates(&self) -> Serials {
        match self.read_since {
            Some(_) => 0..=*self.written.end(),
            None => self.written.clone(),
        }
    }

    /// Whether one of the candidates is wanted.
    pub(crate) fn wants<C: Clone + Default + Eq>(
        &self,
        key: &[u8],
        items: &dyn Items<Cursor = C>,
    ) -> bool {
        self.read_since.is_none()
            || items
                .stamp(key)
                .is_some_and(|it| self.written.contains(&it.serial))
            || self.was_read(key, items)
    }

    pub(super) fn was_read<C: Clone + Default + Eq>(
        &self,
        key: &[u8],
        items: &dyn Items<Cursor = C>,
    ) -> bool {
        self.read_since
            .is_some_and(|since| items.was_read_within(key, items.now().saturating_sub(since)))
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum CatchUp {
    Idle,
    Scanning,
    /// The remaining changes are being sent. The peer asks for the item of each touch whose replica has expired.
    AwaitingRequests,
    /// The peer has all changes, but not all items that it has asked for. Its further requests are not owed, because a
    /// smaller peer never stops asking.
    SendingOwed,
    /// Only a resync can bring the peer up to date. Any state can lead here.
    NeedsResync,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// A request has failed, so replicas may expire before their touches arrive.
    Stalled,
    ScanBegan,
    /// The peer has acknowledged the last batch of a scan.
    ScanEnded,
    /// The peer has acknowledged a batch that left no change behind.
    ChangesDelivered,
    /// No owed request is left in the queue.
    OwedDelivered,
    /// The peer lacks something that neither a queue nor a catch-up will send.
    LostTrack,
    ResyncBegan,
}

impl CatchUp {
    pub(super) const fn advance(&mut self, event: Event) {
        *self = match (*self, event) {
            (_, Event::ResyncBegan) | (Self::SendingOwed, Event::OwedDelivered) => Self::Idle,
            (Self::NeedsResync, _) | (_, Event::LostTrack) => Self::NeedsResync,
            (_, Event::ScanBegan) => Self::Scanning,
            (Self::Scanning, Event::ScanEnded)
            | (Self::Idle | Self::SendingOwed, Event::Stalled) => Self::AwaitingRequests,
            (Self::AwaitingRequests, Event::ChangesDelivered) => Self::SendingOwed,
            (unchanged, _) => unchanged,
        };
    }

    pub(super) const fn is_complete(self) -> bool {
        matches!(self, Self::Idle)
    }

    pub(super) const fn is_complete_after(mut self, event: Event) -> bool {
        self.advance(event);
        self.is_complete()
    }

    /// Whether the peer's next reply can add to what is owed.
    pub(super) const fn awaits_requests(self) -> bool {
        matches!(self, Self::Scanning | Self::AwaitingRequests)
    }
}

#[cfg(test)]
mod tests {
    use super::CatchUp::{AwaitingRequests as Awaiting, Idle, NeedsResync, Scanning, SendingOwed};
    use super::Event;

    #[test]
    fn each_event_in_each_state() {
        let states = [Idle, Scanning, Awaiting, SendingOwed, NeedsResync];
        #[rustfmt::skip]
        let table = [
            (Event::Stalled,          [Awaiting, Scanning, Awaiting,    Awaiting,    NeedsResync]),
            (Event::ScanBegan,        [Scanning, Scanning, Scanning,    Scanning,    NeedsResync]),
            (Event::ScanEnded,        [Idle,     Awaiting, Awaiting,    SendingOwed, NeedsResync]),
            (Event::ChangesDelivered, [Idle,     Scanning, SendingOwed, SendingOwed, NeedsResync]),
            (Event::OwedDelivered,    [Idle,     Scanning, Awaiting,    Idle,        NeedsResync]),
            (Event::LostTrack,        [NeedsResync; 5]),
            (Event::ResyncBegan,      [Idle; 5]),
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
