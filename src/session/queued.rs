//! Writes that have waited on the connections of the previous process, and whose order is unknown.
//!
//! The startup queue executes one connection after the other, in *turns*. A client that waits for its reply allows any
//! order. But a quiet `set` counts as done once it is sent, so it may be older than a `delete` that an earlier turn has
//! executed. If an earlier turn has changed its key, such a `set` therefore deletes the item, as an eviction would.

use std::collections::HashMap;

use super::auth::acl::RateLimit;
use super::drive::decode;
use super::execute::with_decoded_key;
use super::request_context::RequestContext;
use super::{Context, Restriction, Session, SessionStep};
use crate::protocol::request::{KeyRequest, Operation, OtherCommand, Request};
use crate::store::{Delete, Fetch, PutMode};

/// With more changed keys, all count as changed.
const KEY_COUNT_MAX: usize = 1 << 16;

/// What the turns so far have changed.
#[derive(Debug, Default)]
pub(crate) struct QueuedWrites {
    turn: u32,
    /// The first turn that has changed each key.
    by_key: HashMap<Box<[u8]>, u32>,
    /// The first turn that may have changed any key.
    of_all: Option<u32>,
}

impl QueuedWrites {
    fn record_flush(&mut self) {
        self.of_all.get_or_insert(self.turn);
    }

    fn record(&mut self, key: &[u8]) {
        if self.by_key.len() < KEY_COUNT_MAX {
            self.by_key.entry(key.into()).or_insert(self.turn);
        } else if !self.by_key.contains_key(key) {
            self.record_flush();
        }
    }

    fn has_earlier_change(&self, key: &[u8]) -> bool {
        let mut turns = self.by_key.get(key).into_iter().chain(&self.of_all);
        turns.any(|turn| *turn < self.turn)
    }
}

impl Session {
    /// Must be called before this session's turn in the startup queue, and [`Self::end_turn`] after it.
    pub(crate) fn begin_turn(&mut self, context: &Context<'_>) {
        if let Some(writes) = &mut *context.shared.queued_writes.lock() {
            writes.turn += 1;
            if self.restriction == Restriction::None {
                self.restriction = Restriction::Queued;
            }
        }
    }

    pub(crate) fn end_turn(&mut self) {
        if self.restriction == Restriction::Queued {
            self.restriction = Restriction::None;
        }
    }

    /// Records one request of a restricted session. Returns `None` unless it is a `set` that may be outdated.
    pub(super) fn step_queued(
        &mut self,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
        binary: bool,
    ) -> Option<SessionStep> {
        let mut guard = ctx.shared().queued_writes.lock();
        let writes = guard.as_mut().filter(|_| !input.is_empty())?;
        let request = match decode(ctx.context, input, binary).ok()? {
            Request::Key(request) if changes_item(&request.operation) => request,
            Request::Other(other) if matches!(other.command, OtherCommand::Flush { .. }) => {
                writes.record_flush();
                return None;
            }
            Request::Key(_) | Request::Other(_) => return None,
        };
        let is_contested = with_decoded_key(ctx.store(), &request, |key| {
            writes.record(key.bytes);
            writes.has_earlier_change(key.bytes)
        });
        drop(guard);
        if self.restriction != Restriction::Queued || !is_contested || !is_quiet_set(&request) {
            return None;
        }
        self.last_command = request.name;
        self.skip(ctx, request.block_size.into(), |ctx| {
            with_decoded_key(ctx.store(), &request, |key| {
                match ctx.authorize_key(&request.operation, key.bytes, RateLimit::Charge) {
                    Ok(()) => _ = ctx.writer(request.name, key).delete(&Delete::default()),
                    Err(denied) => ctx.fail_key(&request, denied.line(), denied.status()),
                }
            });
        });
        Some(SessionStep::served(request.head_size as usize))
    }
}

fn changes_item(operation: &Operation) -> bool {
    !matches!(
        operation,
        Operation::Debug | Operation::Fetch(Fetch { touch: None, .. })
    )
}

/// The silence after a conditional store would claim that its condition has held, and a delete could remove a lock.
fn is_quiet_set(request: &KeyRequest<'_>) -> bool {
    let Operation::Put(put) = &request.operation else {
        return false;
    };
    request.reply.quiet && put.mode == PutMode::Set && put.compare.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_changes_of_earlier_turns_count_and_too_many_cover_all_keys() {
        let mut writes = QueuedWrites::default();
        writes.record(b"a");
        assert!(!writes.has_earlier_change(b"a"));
        writes.turn += 1;
        writes.record(b"a");
        assert!(writes.has_earlier_change(b"a"));
        (0..KEY_COUNT_MAX).for_each(|number| writes.record(&number.to_le_bytes()));
        assert!(!writes.has_earlier_change(b"b"));
        writes.turn += 1;
        assert!(writes.has_earlier_change(b"b"));
        assert_eq!(writes.by_key.len(), KEY_COUNT_MAX);
    }
}
