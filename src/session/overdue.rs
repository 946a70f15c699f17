//! Requests that are executed so late that their client may have given up, and changed the same keys since.
//!
//! Such a request may cause a miss, but must not store a value. There are two cases:
//!
//! * A *late* session was queued during startup, and has more input than what had arrived by then. Its client may be
//!   waiting, or may have closed the connection behind input that had no room in the socket. So a write deletes the
//!   item and fails, and other requests are served as usual.
//! * An *abandoned* session has lost its client while a replicated node could not serve. That client may have failed
//!   over to another node. Its deletes are executed, and the rest is discarded. Neither is answered, because a reply
//!   would provoke a reset, after which the rest of the input may be lost.

use super::auth::acl::RateLimit;
use super::drive::decode;
use super::execute::{self, with_decoded_key};
use super::request_context::RequestContext;
use super::{Context, Next, Restriction, Session, SessionState, SessionStep};
use crate::protocol::ProtocolError;
use crate::protocol::binary::Status;
use crate::protocol::request::{KeyRequest, Operation, OtherCommand, OtherRequest, Request};
use crate::stats::failures::FailureKind;
use crate::store::{Delete, Fetch, HashedKey, Put, PutMode};
use crate::time::Now;

/// Ticks of the clock that a client's kernel gets to deliver the input that has had no room in the socket.
const DELIVERY_S: u32 = 2;

/// What a client may have sent during startup, beyond the input that its session has been given.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum UnseenInput {
    RestOfRequest,
    FurtherRequests,
}

/// Decides when a late session has caught up with its client.
#[derive(Debug, Default)]
pub(super) struct Lateness {
    /// Requests that arrive before this second of uptime are late.
    until_s: u32,
    /// The next request began during startup, so it is late at any time.
    has_begun_request: bool,
    /// All late input so far is one large value. If nothing is behind it, its client waits for the reply, and may
    /// retry at once.
    is_single_value: bool,
}

impl Session {
    /// Lets writes fail from now on, including one whose value is arriving, until the old input has had time to arrive.
    pub(crate) fn mark_late(&mut self, context: &Context<'_>, unseen: UnseenInput, is_idle: bool) {
        let mut no_output = Vec::new();
        let mut ctx = RequestContext::new(context, &mut no_output, self.fd, None);
        let is_single_value = self.reject_pending_value(&mut ctx, reject_late_put);
        let delay_s = match unseen {
            UnseenInput::RestOfRequest => 0,
            UnseenInput::FurtherRequests => DELIVERY_S,
        };
        self.rare.get_or_insert_default().lateness = Lateness {
            until_s: context.now.uptime_s + delay_s,
            has_begun_request: !is_idle,
            is_single_value,
        };
        self.restriction = Restriction::Late;
    }

    /// Executes only deletes from now on.
    pub(crate) fn abandon(&mut self, context: &Context<'_>) {
        if !self.is_abandoned() {
            self.count_failure(context, FailureKind::Abandoned);
        }
        self.restriction = Restriction::Abandoned;
        if let SessionState::Keys(_) = self.state {
            self.state = SessionState::SkipLine;
        }
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.restriction == Restriction::Abandoned
    }

    /// Whether the session is late, abandoned or only for operators.
    pub(crate) fn is_restricted(&self) -> bool {
        self.restriction != Restriction::None
    }

    /// Handles one request of a late session. Returns `None` if it is executed as usual.
    pub(super) fn step_late(
        &mut self,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
        binary: bool,
    ) -> Option<SessionStep> {
        let lateness = &mut self.rare.get_or_insert_default().lateness;
        lateness.has_begun_request &= !input.is_empty();
        let is_due = lateness.is_single_value || ctx.now().uptime_s >= lateness.until_s;
        if !lateness.has_begun_request && is_due {
            self.restriction = Restriction::None;
            return None;
        }
        if input.is_empty() {
            return None;
        }
        lateness.is_single_value = false;
        let request = decode(ctx.context, input, binary);
        lateness.has_begun_request &= request.is_err();
        if let Ok(Request::Key(request)) = request
            && let Operation::Put(put) = &request.operation
            && ctx.shared().refusal().is_none()
        {
            self.last_command = request.name;
            self.skip(ctx, request.block_size.into(), |ctx| {
                with_decoded_key(ctx.store(), &request, |key| {
                    match ctx.authorize_key(&request.operation, key.bytes, RateLimit::Charge) {
                        Ok(()) => reject_late_put(ctx, &request, key, put),
                        Err(denied) => ctx.fail_key(&request, denied.line(), denied.status()),
                    }
                });
            });
            return Some(SessionStep::served(request.head_size as usize));
        }
        None
    }

    /// Handles one request of an abandoned session. Returns `None` if it is executed as usual.
    pub(super) fn step_abandoned(
        &mut self,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
        binary: bool,
    ) -> Option<SessionStep> {
        if ctx.shared().refusal().is_some() {
            return Some(SessionStep::leave(0, Next::Refuse));
        }
        let (head_size, block_size) = match decode(ctx.context, input, binary) {
            Ok(Request::Key(request)) => {
                if ends_item(&request.operation, ctx.now()) {
                    with_decoded_key(ctx.store(), &request, |key| {
                        let operation = &request.operation;
                        let permit = ctx.authorize_key(operation, key.bytes, RateLimit::Charge);
                        if permit.is_ok() {
                            execute::delete(ctx, request.name, key, &Delete::default());
                        }
                    });
                }
                (request.head_size as usize, request.block_size as usize)
            }
            Ok(Request::Other(OtherRequest {
                command: OtherCommand::Keys(_),
                ..
            })) => return Some(self.skip_line(input)),
            Ok(Request::Other(request)) if !is_executed(ctx, &request.command) => {
                (request.head_size, request.block_size())
            }
            Ok(Request::Other(_)) | Err(_) => return None,
        };
        self.skip(ctx, block_size as u64, |_| ());
        Some(SessionStep::served(head_size))
    }
}

/// Deletes the value that the client meant to replace, as a `set` without memory does. An `add` replaces nothing.
fn reject_late_put(
    ctx: &mut RequestContext<'_>,
    request: &KeyRequest<'_>,
    key: &HashedKey<'_>,
    put: &Put,
) {
    if put.mode != PutMode::Add {
        ctx.writer(request.name, key).delete(&Delete::default());
    }
    ctx.fail_key(request, ProtocolError::LateWrite, Status::Busy);
}

/// Whether a request is meant to end an item. Its conditions are ignored, because the item may not be recovered yet.
pub(super) fn ends_item(operation: &Operation, now: Now) -> bool {
    match operation {
        Operation::Delete(_) => true,
        Operation::Put(put) => {
            matches!(put.mode, PutMode::Set | PutMode::Replace) && put.expiry.is_past(now)
        }
        Operation::Touch(expiry)
        | Operation::Fetch(Fetch {
            touch: Some(expiry),
            ..
        }) => expiry.is_past(now),
        Operation::Fetch(_) | Operation::Arithmetic(_) | Operation::Debug => false,
    }
}

/// Whether an abandoned session executes a command. A flush is a delete, unless it would have to wait.
fn is_executed(ctx: &RequestContext<'_>, command: &OtherCommand<'_>) -> bool {
    match command {
        OtherCommand::Flush { .. } => !ctx.shared().is_holding_deletes(),
        _ => matches!(command, OtherCommand::Quit | OtherCommand::SaslAuth { .. }),
    }
}
