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
    pub(crate) const ALL: Self = Self {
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

/// `owed_count` is how many of the oldest queued requests of the peer belong to the catch-up. Not all can, because a
/// smaller peer never stops asking.
#[derive(Debug)]
pub(super) enum CatchUp {
    Idle,
    Scanning {
        selection: Selection,
        owed_count: usize,
    },
    /// The remaining changes are being sent. The peer asks for the item of each touch whose replica has expired.
    AwaitingRequests {
        owed_count: usize,
    },
    /// The peer has all changes, but not all items that it has asked for. Its further requests are not owed.
    SendingOwed {
        owed_count: usize,
    },
    /// Only a resync can bring the peer up to date. Any state can lead here, and a scan runs on until the resync begins.
    NeedsResync {
        running: Option<Selection>,
    },
}

impl CatchUp {
    /// What the link's scan looks for, if it belongs to a catch-up.
    pub(super) const fn selection(&self) -> Option<&Selection> {
        match self {
            Self::Scanning { selection, .. } => Some(selection),
            Self::NeedsResync { running } => running.as_ref(),
            Self::Idle | Self::AwaitingRequests { .. } | Self::SendingOwed { .. } => None,
        }
    }

    const fn owed_count(&self) -> usize {
        match *self {
            Self::Scanning { owed_count, .. }
            | Self::AwaitingRequests { owed_count }
            | Self::SendingOwed { owed_count } => owed_count,
            Self::Idle | Self::NeedsResync { .. } => 0,
        }
    }

    pub(super) const fn is_complete(&self) -> bool {
        matches!(self, Self::Idle)
    }

    /// Whether nothing is owed once the peer has the items of this many of its oldest requests.
    pub(super) const fn is_complete_after(&self, request_count: usize) -> bool {
        match *self {
            Self::SendingOwed { owed_count } => owed_count <= request_count,
            _ => self.is_complete(),
        }
    }

    pub(super) const fn needs_resync(&self) -> bool {
        matches!(self, Self::NeedsResync { .. })
    }

    /// Whether the peer's next reply can add to what is owed.
    pub(super) const fn awaits_requests(&self) -> bool {
        matches!(self, Self::Scanning { .. } | Self::AwaitingRequests { .. })
    }

    /// A request has failed, so replicas may expire before their touches arrive.
    pub(super) fn note_stall(&mut self) {
        if let Self::Idle | Self::SendingOwed { .. } = self {
            let owed_count = self.owed_count();
            *self = Self::AwaitingRequests { owed_count };
        }
    }

    pub(super) fn begin_scan(&mut self, selection: Selection) {
        *self = match self {
            Self::NeedsResync { .. } => Self::NeedsResync {
                running: Some(selection),
            },
            _ => Self::Scanning {
                selection,
                owed_count: self.owed_count(),
            },
        };
    }

    /// The peer has acknowledged the last batch of a scan.
    pub(super) fn finish_scan(&mut self) {
        match self {
            &mut Self::Scanning { owed_count, .. } => *self = Self::AwaitingRequests { owed_count },
            Self::NeedsResync { running } => *running = None,
            Self::Idle | Self::AwaitingRequests { .. } | Self::SendingOwed { .. } => {}
        }
    }

    /// The session has ended, and its scan with it.
    pub(super) fn abort_scan(&mut self) {
        if self.selection().is_some() {
            *self = Self::NeedsResync { running: None };
        }
    }

    /// The peer lacks something that neither a queue nor a catch-up will send.
    pub(super) fn require_resync(&mut self) {
        let running = self.selection().cloned();
        *self = Self::NeedsResync { running };
    }

    /// Makes this many of the oldest requests owed, if the catch-up still awaits any.
    pub(super) const fn owe_requests(&mut self, count: usize) {
        if let Self::Scanning { owed_count, .. } | Self::AwaitingRequests { owed_count } = self {
            *owed_count = count;
        }
    }

    /// The peer has acknowledged the items of this many of its oldest requests. Returns how many of them were owed.
    pub(super) fn confirm_requests(&mut self, count: usize) -> usize {
        let confirmed_count = self.owed_count().min(count);
        if self.is_complete_after(count) {
            *self = Self::Idle;
        } else if let Self::Scanning { owed_count, .. }
        | Self::AwaitingRequests { owed_count }
        | Self::SendingOwed { owed_count } = self
        {
            *owed_count -= confirmed_count;
        }
        confirmed_count
    }

    /// The peer has acknowledged a batch that left no change behind.
    pub(super) fn confirm_changes(&mut self) {
        match *self {
            Self::AwaitingRequests { owed_count: 0 } => *self = Self::Idle,
            Self::AwaitingRequests { owed_count } => *self = Self::SendingOwed { owed_count },
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CatchUp, Selection};

    type State = fn() -> CatchUp;
    type Event = fn(&mut CatchUp);

    /// The name of a state, followed by its owed requests.
    fn describe(state: &CatchUp) -> String {
        match state {
            CatchUp::Idle => "idle".to_owned(),
            CatchUp::Scanning { owed_count, .. } => format!("scan {owed_count}"),
            CatchUp::AwaitingRequests { owed_count } => format!("await {owed_count}"),
            CatchUp::SendingOwed { owed_count } => format!("send {owed_count}"),
            CatchUp::NeedsResync { running: None } => "resync".to_owned(),
            CatchUp::NeedsResync { running: Some(_) } => "resync, scan".to_owned(),
        }
    }

    #[test]
    #[rustfmt::skip]
    fn each_event_in_each_state() {
        let states: [State; 6] = [
            || CatchUp::Idle,
            || CatchUp::Scanning { selection: Selection::ALL, owed_count: 2 },
            || CatchUp::AwaitingRequests { owed_count: 0 },
            || CatchUp::AwaitingRequests { owed_count: 2 },
            || CatchUp::SendingOwed { owed_count: 2 },
            || CatchUp::NeedsResync { running: Some(Selection::ALL) },
        ];
        let scan: Event = |it| it.begin_scan(Selection::ALL);
        let table: [(Event, _); 9] = [
            (CatchUp::note_stall,             ["await 0", "scan 2",       "await 0", "await 2", "await 2", "resync, scan"]),
            (scan,                            ["scan 0",  "scan 2",       "scan 0",  "scan 2",  "scan 2",  "resync, scan"]),
            (CatchUp::finish_scan,            ["idle",    "await 2",      "await 0", "await 2", "send 2",  "resync"]),
            (CatchUp::abort_scan,             ["idle",    "resync",       "await 0", "await 2", "send 2",  "resync"]),
            (CatchUp::require_resync,         ["resync",  "resync, scan", "resync",  "resync",  "resync",  "resync, scan"]),
            (|it| it.owe_requests(3),         ["idle",    "scan 3",       "await 3", "await 3", "send 2",  "resync, scan"]),
            (|it| _ = it.confirm_requests(1), ["idle",    "scan 1",       "await 0", "await 1", "send 1",  "resync, scan"]),
            (|it| _ = it.confirm_requests(2), ["idle",    "scan 0",       "await 0", "await 0", "idle",    "resync, scan"]),
            (CatchUp::confirm_changes,        ["idle",    "scan 2",       "idle",    "send 2",  "send 2",  "resync, scan"]),
        ];
        for (row, (event, expected)) in table.into_iter().enumerate() {
            let next = states.map(|state| {
                let mut state = state();
                event(&mut state);
                describe(&state)
            });
            assert_eq!(next, expected, "row {row}");
        }
    }
}
