//! What a primary still owes its peer, apart from the dirty keys.
//!
//! An overflow of the dirty set is followed by a *catch-up*: the link keeps streaming, and a scan sends the items that
//! were written since the overflow. That is enough only if each unrecorded change still has its item when the last one
//! has been read. Otherwise a resync sends all items, and its sweep removes the other replicas.
//!
//! If reports of reads were lost, a second scan names the items that clients have read since. The peer would otherwise
//! evict their replicas as idle, and asks for those that it has already evicted. The reads can be many times as many as
//! the writes, and a failover without them costs only misses, so their scan comes last and yields to a new overflow.
//!
//! ```text
//!          ,-----------------------------------.
//!          |                                   v
//! Idle --> Writes --> ReadsDue --> Reads --> AwaitingRequests --> SendingOwed --> Idle
//!   |        ^---------- overflow ---'         ^
//!   `----------------- stall ------------------'
//! ```

use std::time::Duration;

use super::outbox::Scan;
use crate::replication::items::{ALL_SERIALS, Items, Serials};

/// The items that a scan looks for.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Selection {
    Written(Serials),
    ReadSince(Duration),
}

impl Selection {
    pub(crate) const ALL: Self = Self::Written(ALL_SERIALS);

    /// The serial numbers of the items that may be wanted.
    pub(crate) fn candidates(&self) -> Serials {
        match self {
            Self::Written(serials) => serials.clone(),
            Self::ReadSince(_) => ALL_SERIALS,
        }
    }

    /// Whether one of the candidates is wanted.
    pub(crate) fn wants<C: Clone + Default + Eq>(
        &self,
        key: &[u8],
        items: &dyn Items<Cursor = C>,
    ) -> bool {
        match *self {
            Self::Written(_) => true,
            Self::ReadSince(since) => items.was_read_within(key, items.now().saturating_sub(since)),
        }
    }
}

/// Reads whose scan waits for the writes.
#[derive(Debug)]
pub(super) struct MissedReads<C> {
    since: Duration,
    /// The scan, if an overflow has interrupted it.
    suspended: Option<Scan<C>>,
    has_restarted: bool,
}

impl<C> MissedReads<C> {
    const fn new(since: Duration) -> Self {
        Self {
            since,
            suspended: None,
            has_restarted: false,
        }
    }

    /// Makes the scan cover further missed reads, whose keys it may have passed. It starts over only once, because
    /// frequent bursts would otherwise keep it from ever ending.
    fn restart(&mut self) {
        if !self.has_restarted {
            self.has_restarted = self.suspended.take().is_some();
        }
    }
}

/// How far the scans of a catch-up are.
#[derive(Debug)]
pub(super) enum Stage<C> {
    Writes {
        serials: Serials,
        reads: Option<MissedReads<C>>,
    },
    /// No scan is running. The next batch starts the one for the reads, unless the dirty set has overflowed again.
    ReadsDue(MissedReads<C>),
    Reads {
        since: Duration,
        has_restarted: bool,
    },
}

/// `owed_count` is how many of the oldest queued requests of the peer belong to the catch-up. Not all can, because a
/// smaller peer never stops asking.
#[derive(Debug)]
pub(super) enum CatchUp<C> {
    Idle,
    Scanning {
        stage: Stage<C>,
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
    /// Only a resync can bring the peer up to date. Any state can lead here, and a scan runs on until the resync.
    NeedsResync {
        running: Option<Selection>,
    },
}

impl<C> CatchUp<C> {
    /// What the link's scan looks for, if it belongs to a catch-up.
    pub(super) fn selection(&self) -> Option<Selection> {
        match self {
            Self::Scanning { stage, .. } => match stage {
                Stage::Writes { serials, .. } => Some(Selection::Written(serials.clone())),
                Stage::ReadsDue(_) => None,
                Stage::Reads { since, .. } => Some(Selection::ReadSince(*since)),
            },
            Self::NeedsResync { running } => running.clone(),
            Self::Idle | Self::AwaitingRequests { .. } | Self::SendingOwed { .. } => None,
        }
    }

    pub(super) fn is_scanning_writes(&self) -> bool {
        matches!(self.selection(), Some(Selection::Written(_)))
    }

    pub(super) fn is_scanning_reads(&self) -> bool {
        matches!(self.selection(), Some(Selection::ReadSince(_)))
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

    /// A scan for writes has taken the place of `interrupted`, which can only be a scan for reads.
    pub(super) fn begin_writes(
        &mut self,
        serials: Serials,
        reads_missed_since: Option<Duration>,
        interrupted: Option<Scan<C>>,
    ) {
        let owed_count = self.owed_count();
        let mut reads = match std::mem::replace(self, Self::Idle) {
            Self::Scanning { stage, .. } => match stage {
                Stage::Writes { reads, .. } => reads,
                Stage::ReadsDue(reads) => Some(reads),
                Stage::Reads {
                    since,
                    has_restarted,
                } => Some(MissedReads {
                    since,
                    suspended: interrupted,
                    has_restarted,
                }),
            },
            Self::Idle | Self::AwaitingRequests { .. } | Self::SendingOwed { .. } => None,
            Self::NeedsResync { .. } => {
                let running = Some(Selection::Written(serials));
                *self = Self::NeedsResync { running };
                return;
            }
        };
        if let Some(since) = reads_missed_since {
            reads.get_or_insert(MissedReads::new(since)).restart();
        }
        let stage = Stage::Writes { serials, reads };
        *self = Self::Scanning { stage, owed_count };
    }

    /// Returns the scan for reads if it is due. The caller must run it.
    pub(super) fn begin_reads(&mut self, new_scan: impl FnOnce() -> Scan<C>) -> Option<Scan<C>> {
        let Self::Scanning { stage, .. } = self else {
            return None;
        };
        let Stage::ReadsDue(reads) = stage else {
            return None;
        };
        let scan = reads.suspended.take().unwrap_or_else(new_scan);
        *stage = Stage::Reads {
            since: reads.since,
            has_restarted: reads.has_restarted,
        };
        Some(scan)
    }

    /// The peer has acknowledged the last batch of a scan.
    pub(super) fn finish_scan(&mut self) {
        match self {
            &mut Self::Scanning {
                ref mut stage,
                owed_count,
            } => {
                let reads = match stage {
                    Stage::Writes { reads, .. } => reads.take(),
                    Stage::ReadsDue(_) => return,
                    Stage::Reads { .. } => None,
                };
                match reads {
                    Some(reads) => *stage = Stage::ReadsDue(reads),
                    None => *self = Self::AwaitingRequests { owed_count },
                }
            }
            Self::NeedsResync { running } => *running = None,
            Self::Idle | Self::AwaitingRequests { .. } | Self::SendingOwed { .. } => {}
        }
    }

    /// The session has ended, and its scan with it.
    pub(super) fn abort_scan(&mut self) {
        if let Self::Scanning { .. } | Self::NeedsResync { .. } = self {
            *self = Self::NeedsResync { running: None };
        }
    }

    /// The peer lacks something that neither a queue nor a catch-up will send.
    pub(super) fn require_resync(&mut self) {
        let running = self.selection();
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
    use std::time::Duration;

    use super::{ALL_SERIALS, MissedReads, Scan, Selection, Stage};

    type CatchUp = super::CatchUp<()>;
    type State = fn() -> CatchUp;
    type Event = fn(&mut CatchUp);

    const SINCE: Duration = Duration::ZERO;

    /// The name of a state, followed by its owed requests. A plus sign stands for reads that follow.
    fn describe(state: &CatchUp) -> String {
        let name = match state {
            CatchUp::Idle => return "idle".to_owned(),
            CatchUp::Scanning { stage, .. } => match stage {
                Stage::Writes { reads: None, .. } => "writes",
                Stage::Writes { reads: Some(_), .. } => "writes+",
                Stage::ReadsDue(_) => "due",
                Stage::Reads { .. } => "reads",
            },
            CatchUp::AwaitingRequests { .. } => "await",
            CatchUp::SendingOwed { .. } => "send",
            CatchUp::NeedsResync { running: None } => return "resync".to_owned(),
            CatchUp::NeedsResync { running: Some(_) } => return "run on".to_owned(),
        };
        format!("{name} {}", state.owed_count())
    }

    #[track_caller]
    fn check<const N: usize>(states: [State; N], table: &[(Event, [&str; N])]) {
        for (row, (event, expected)) in table.iter().enumerate() {
            let next = states.map(|state| {
                let mut state = state();
                event(&mut state);
                describe(&state)
            });
            assert_eq!(next, *expected, "row {row}");
        }
    }

    fn scanning(stage: Stage<()>) -> CatchUp {
        CatchUp::Scanning {
            stage,
            owed_count: 2,
        }
    }

    fn begin_writes(state: &mut CatchUp) {
        state.begin_writes(ALL_SERIALS, None, None);
    }

    fn begin_both(state: &mut CatchUp) {
        state.begin_writes(ALL_SERIALS, Some(SINCE), None);
    }

    fn begin_reads(state: &mut CatchUp) {
        state.begin_reads(|| Scan::new(0, None, SINCE));
    }

    #[test]
    #[rustfmt::skip]
    fn each_event_during_the_scans() {
        let states: [State; 4] = [
            || scanning(Stage::Writes { serials: ALL_SERIALS, reads: None }),
            || scanning(Stage::Writes { serials: ALL_SERIALS, reads: Some(MissedReads::new(SINCE)) }),
            || scanning(Stage::ReadsDue(MissedReads::new(SINCE))),
            || scanning(Stage::Reads { since: SINCE, has_restarted: false }),
        ];
        check(states, &[
            (CatchUp::note_stall,             ["writes 2",  "writes+ 2", "due 2",     "reads 2"]),
            (begin_writes,                    ["writes 2",  "writes+ 2", "writes+ 2", "writes+ 2"]),
            (begin_both,                      ["writes+ 2"; 4]),
            (begin_reads,                     ["writes 2",  "writes+ 2", "reads 2",   "reads 2"]),
            (CatchUp::finish_scan,            ["await 2",   "due 2",     "due 2",     "await 2"]),
            (CatchUp::abort_scan,             ["resync"; 4]),
            (CatchUp::require_resync,         ["run on",    "run on",    "resync",    "run on"]),
            (|it| it.owe_requests(3),         ["writes 3",  "writes+ 3", "due 3",     "reads 3"]),
            (|it| _ = it.confirm_requests(3), ["writes 0",  "writes+ 0", "due 0",     "reads 0"]),
            (CatchUp::confirm_changes,        ["writes 2",  "writes+ 2", "due 2",     "reads 2"]),
        ]);
    }

    #[test]
    #[rustfmt::skip]
    fn each_event_in_the_other_states() {
        let states: [State; 5] = [
            || CatchUp::Idle,
            || CatchUp::AwaitingRequests { owed_count: 0 },
            || CatchUp::AwaitingRequests { owed_count: 2 },
            || CatchUp::SendingOwed { owed_count: 2 },
            || CatchUp::NeedsResync { running: Some(Selection::ALL) },
        ];
        check(states, &[
            (CatchUp::note_stall,             ["await 0",   "await 0",   "await 2",   "await 2",   "run on"]),
            (begin_writes,                    ["writes 0",  "writes 0",  "writes 2",  "writes 2",  "run on"]),
            (begin_both,                      ["writes+ 0", "writes+ 0", "writes+ 2", "writes+ 2", "run on"]),
            (begin_reads,                     ["idle",      "await 0",   "await 2",   "send 2",    "run on"]),
            (CatchUp::finish_scan,            ["idle",      "await 0",   "await 2",   "send 2",    "resync"]),
            (CatchUp::abort_scan,             ["idle",      "await 0",   "await 2",   "send 2",    "resync"]),
            (CatchUp::require_resync,         ["resync",    "resync",    "resync",    "resync",    "run on"]),
            (|it| it.owe_requests(3),         ["idle",      "await 3",   "await 3",   "send 2",    "run on"]),
            (|it| _ = it.confirm_requests(1), ["idle",      "await 0",   "await 1",   "send 1",    "run on"]),
            (|it| _ = it.confirm_requests(2), ["idle",      "await 0",   "await 0",   "idle",      "run on"]),
            (CatchUp::confirm_changes,        ["idle",      "idle",      "send 2",    "send 2",    "run on"]),
        ]);
    }
}
