//! Writes that have waited on the connections of the previous process, and whose order is unknown.
//!
//! The startup queue executes one connection after the other, in *turns*. A client that waits for its reply allows any
//! order. But a quiet write counts as done once it is sent, so it may be older than a `delete` that an earlier turn has
//! executed. If an earlier turn has changed its key, such a write therefore deletes the item, as an eviction would.

use std::collections::HashMap;

use super::auth::acl::RateLimit;
use super::drive::decode;
use super::execute::with_decoded_key;
use super::overdue::ends_item;
use super::request_context::RequestContext;
use super::{Context, Restriction, Session, SessionStep};
use crate::protocol::ProtocolError;
use crate::protocol::binary::Status;
use crate::protocol::request::{KeyRequest, Operation, OtherCommand, Request};
use crate::store::{Delete, HashedKey, PutMode};
use crate::time::Now;

/// With more changed keys or flushed prefixes, all keys count as replaced.
const KEY_COUNT_MAX: usize = 1 << 16;
const PREFIX_COUNT_MAX: usize = 64;

/// What a write does to the old value.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
enum Effect {
    /// Increments and appends do not undo each other in any order.
    Extends,
    Replaces,
}

impl Effect {
    fn of(operation: &Operation, now: Now) -> Option<Self> {
        match operation {
            Operation::Arithmetic(_) => Some(Self::Extends),
            Operation::Put(put) if put.mode.appends() => Some(Self::Extends),
            Operation::Put(_) => Some(Self::Replaces),
            _ => ends_item(operation, now).then_some(Self::Replaces),
        }
    }
}

/// What the turns so far have changed, each with the first turn that did so.
#[derive(Debug, Default)]
pub(crate) struct QueuedWrites {
    turn: u32,
    keys: HashMap<(Vec<u8>, Effect), u32>,
    prefixes: HashMap<Vec<u8>, u32>,
}

impl QueuedWrites {
    fn record_flush(&mut self, prefix: &[u8]) {
        let has_room = self.prefixes.len() < PREFIX_COUNT_MAX;
        let prefix = if has_room { prefix } else { b"" };
        self.prefixes.entry(prefix.into()).or_insert(self.turn);
    }

    fn record(&mut self, key: &[u8], effect: Effect) {
        if self.keys.len() < KEY_COUNT_MAX {
            self.keys.entry((key.into(), effect)).or_insert(self.turn);
        } else {
            self.record_flush(b"");
        }
    }

    /// Whether this write and one of an earlier turn would give another value in the reverse order.
    fn conflicts(&self, key: &[u8], effect: Effect) -> bool {
        let is_earlier = |turn: &u32| *turn < self.turn;
        let has = |effect| self.keys.get(&(key.into(), effect)).is_some_and(is_earlier);
        let mut flushes = self.prefixes.iter();
        has(Effect::Replaces)
            || effect == Effect::Replaces && has(Effect::Extends)
            || flushes.any(|(prefix, turn)| is_earlier(turn) && key.starts_with(prefix))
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

    /// Records one request of a restricted session. Returns `None` unless it is a write that may be outdated.
    pub(super) fn step_queued(
        &mut self,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
        binary: bool,
    ) -> Option<SessionStep> {
        let mut guard = ctx.shared().queued_writes.lock();
        let writes = guard.as_mut().filter(|_| !input.is_empty())?;
        let request = match decode(ctx.context, input, binary).ok()? {
            Request::Key(request) => request,
            Request::Other(other) => {
                if let OtherCommand::Flush { .. } = other.command {
                    writes.record_flush(&other.command.flushed_prefix().unwrap_or_default());
                }
                return None;
            }
        };
        let effect = Effect::of(&request.operation, ctx.now())?;
        let key = request.decoded_key();
        writes.record(&key, effect);
        let is_outdated = self.restriction == Restriction::Queued
            && is_quiet_write(&request)
            && writes.conflicts(&key, effect);
        drop(guard);
        if !is_outdated {
            return None;
        }
        self.last_command = request.name;
        self.skip(ctx, request.block_size.into(), |ctx| {
            with_decoded_key(ctx.store(), &request, |key| {
                match ctx.authorize_key(&request.operation, key.bytes, RateLimit::Charge) {
                    Ok(()) => drop_write(ctx, &request, key),
                    Err(denied) => ctx.fail_key(&request, denied.line(), denied.status()),
                }
            });
        });
        Some(SessionStep::served(request.head_size as usize))
    }
}

/// A delete can only cause a miss, and a CAS value no longer matches after another change.
fn is_quiet_write(request: &KeyRequest<'_>) -> bool {
    request.reply.quiet
        && match &request.operation {
            Operation::Put(put) => put.compare.is_none(),
            operation => matches!(operation, Operation::Arithmetic(_)),
        }
}

fn drop_write(ctx: &mut RequestContext<'_>, request: &KeyRequest<'_>, key: &HashedKey<'_>) {
    let has_mode = |mode| matches!(&request.operation, Operation::Put(put) if put.mode == mode);
    // An `add` replaces nothing, and the item may be another client's lock.
    if !has_mode(PutMode::Add) {
        ctx.writer(request.name, key).delete(&Delete::default());
    }
    // In the meta and binary protocols, silence would claim that the condition of any other write has held.
    if !has_mode(PutMode::Set) {
        ctx.fail_key(request, ProtocolError::LateWrite, Status::Busy);
    }
}

#[cfg(test)]
mod tests {
    use super::Effect::{Extends, Replaces};
    use super::*;

    #[test]
    fn only_the_changes_of_earlier_turns_conflict() {
        let mut writes = QueuedWrites::default();
        writes.record(b"set", Replaces);
        writes.record(b"counter", Extends);
        writes.record_flush(b"page:");
        let conflicts = |writes: &QueuedWrites, effect| {
            ["set", "counter", "page:1", "other"]
                .map(|key| writes.conflicts(key.as_bytes(), effect))
        };
        assert_eq!(conflicts(&writes, Replaces), [false; 4]);
        writes.turn += 1;
        assert_eq!(conflicts(&writes, Replaces), [true, true, true, false]);
        assert_eq!(conflicts(&writes, Extends), [true, false, true, false]);
    }

    #[test]
    fn too_many_keys_or_prefixes_cover_all_keys() {
        let [mut keys, mut prefixes] = [(); 2].map(|()| QueuedWrites::default());
        for number in (0..=KEY_COUNT_MAX).map(usize::to_le_bytes) {
            keys.record(&number, Replaces);
            prefixes.record_flush(&number);
        }
        for mut writes in [keys, prefixes] {
            assert!(writes.keys.len() <= KEY_COUNT_MAX);
            assert!(writes.prefixes.len() <= PREFIX_COUNT_MAX + 1);
            writes.turn += 1;
            assert!(writes.conflicts(b"other", Extends));
        }
    }
}
