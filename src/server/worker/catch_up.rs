//! Tells replication when a worker has executed the requests that were queued while the process stalled.

use std::sync::Arc;
use std::time::Instant;

use slab::Slab;

use super::connection::Connection;

/// The question whether the workers have caught up. Each gets a clone, and answers by dropping it, so a worker that
/// exits has answered too.
#[derive(Clone)]
pub(crate) struct CatchUp {
    /// A client that is still connected may never stop sending, so it is waited for only until then.
    patience_end: Arc<Instant>,
}

impl CatchUp {
    pub(crate) fn new(patience_end: Instant) -> Self {
        Self {
            patience_end: Arc::new(patience_end),
        }
    }

    /// Whether a clone is still with a worker.
    pub(crate) fn is_unanswered(&self) -> bool {
        Arc::strong_count(&self.patience_end) > 1
    }
}

/// A worker's way to the answer.
pub(super) struct CatchingUp {
    question: CatchUp,
    /// The connections that have had work left ever since the question. `None` until its iteration has ended.
    behind: Option<Vec<usize>>,
}

impl CatchingUp {
    pub(super) const fn new(question: CatchUp) -> Self {
        Self {
            question,
            behind: None,
        }
    }

    /// Must be called after each iteration. The poll reports events in their order, so with the question it has
    /// reported all input that is older.
    #[cold]
    pub(super) fn is_done(&mut self, connections: &Slab<Connection>) -> bool {
        let has_patience = Instant::now() < *self.question.patience_end;
        let is_behind = |it: &Connection| {
            it.registration.is_scheduled && (has_patience || it.inbound.has_ended())
        };
        let all = || connections.iter().map(|(key, _)| key).collect();
        let behind = self.behind.get_or_insert_with(all);
        behind.retain(|key| connections.get(*key).is_some_and(is_behind));
        behind.is_empty()
    }
}
