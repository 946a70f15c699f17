//! Tells replication when a worker has executed the requests that were queued while the process stalled.

use std::sync::Arc;
use std::time::{Duration, Instant};

use slab::Slab;

use super::connection::{Connection, Scheduling};

/// A pipeline that did not fit the socket arrives in parts, and some of them happen to end between two requests. Its
/// connection is awaited for this long after it was last in the middle of one.
pub(super) const ARRIVAL_GAP: Duration = Duration::from_millis(20);

/// A marker behind the requests that the workers have queued. Each worker gets a clone, and passes the barrier by
/// dropping it, so a worker that exits has passed too.
#[derive(Clone)]
pub(crate) struct Barrier {
    /// A client that is still connected may never stop sending, so it is waited for only until then.
    patience_end: Arc<Instant>,
}

impl Barrier {
    pub(crate) fn new(patience_end: Instant) -> Self {
        Self {
            patience_end: Arc::new(patience_end),
        }
    }

    /// Whether a clone is still with a worker.
    pub(crate) fn is_pending(&self) -> bool {
        Arc::strong_count(&self.patience_end) > 1
    }
}

/// Tracks the connections of one worker that may still have requests from before a [`Barrier`]. The worker drops it
/// once there are none, which passes the barrier.
pub(super) struct PendingBarrier {
    barrier: Barrier,
    /// The connections that have had work left ever since the barrier, and until when their input is awaited. `None`
    /// until its iteration has ended.
    behind: Option<Vec<(usize, Instant)>>,
}

impl PendingBarrier {
    pub(super) const fn new(barrier: Barrier) -> Self {
        Self {
            barrier,
            behind: None,
        }
    }

    /// Stops tracking the connections without such requests, and returns true if none is left. Must be called after
    /// each iteration. The poll reports events in order, so it has reported all older input before the barrier.
    #[cold]
    pub(super) fn poll_done(&mut self, connections: &Slab<Connection>, now: Instant) -> bool {
        let has_patience = now < *self.barrier.patience_end;
        let all = || connections.iter().map(|(key, _)| (key, now)).collect();
        let behind = self.behind.get_or_insert_with(all);
        behind.retain_mut(|(key, awaited_until)| {
            let Some(connection) = connections.get(*key) else {
                return false;
            };
            if connection.is_within_request() {
                *awaited_until = now + ARRIVAL_GAP;
            }
            match connection.registration.scheduling {
                Scheduling::Asleep => has_patience && now < *awaited_until,
                Scheduling::Scheduled | Scheduling::Closing => {
                    has_patience || connection.inbound.has_ended()
                }
            }
        });
        behind.is_empty()
    }
}
