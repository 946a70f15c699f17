//! Decides whether a request for a moving key runs, waits for the turn, or fails.
//!
//! The request loop calls this module only while the feature bit `MOVING` is set. A held request stays in the input
//! buffer. A write that is admitted leaves its permit in the request context, which outlives it.

use std::task::Waker;

use crate::cluster::rebalance::{Access, Admission, KeyAccess};
use crate::protocol::binary::Status;
use crate::protocol::request::{KeyRequest, Operation};
use crate::protocol::text::reply;
use crate::protocol::{ProtocolError, ReplyFormat};
use crate::session::auth::acl::key_permission;
use crate::session::failures::classify;
use crate::session::request_context::RequestContext;
use crate::session::{LongCommand, Session, SessionState, SessionStep, WaitLimit};
use crate::store::PutMode;

pub(in crate::session) const KEY_IS_MOVING: (ProtocolError, Status) =
    (ProtocolError::KeyIsMoving, Status::Busy);

/// Why a request does not run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::session) enum Stop {
    /// The session is woken when it may ask again.
    Hold,
    Refuse,
}

const fn access_of(operation: &Operation) -> Access {
    match operation {
        Operation::Fetch(how) if how.touch.is_none() && how.vivify.is_none() => Access::Read,
        Operation::Debug => Access::Read,
        Operation::Put(put) if matches!(put.mode, PutMode::Add) => Access::Update,
        Operation::Put(_) | Operation::Delete(_) => Access::Overwrite,
        Operation::Fetch(_) | Operation::Touch(_) | Operation::Arithmetic(_) => Access::Update,
    }
}

impl RequestContext<'_> {
    /// A datagram (client 0) cannot wait.
    fn waker_if_any(&self) -> Option<Waker> {
        (self.client != 0).then(|| self.context.waker())
    }

    /// `None` if the request may run. `key` is in decoded form.
    #[cold]
    #[inline(never)]
    pub(in crate::session) fn stop_of(
        &mut self,
        key: &[u8],
        operation: &Operation,
    ) -> Option<Stop> {
        // A request that will be denied must neither take the turn nor delete anything.
        let is_permitted = |rights: &crate::auth::UserQuota| {
            rights
                .permissions()
                .allows_key(key_permission(operation), key)
        };
        if !self.rights.as_deref().is_none_or(is_permitted) {
            return None;
        }
        let (shared, waker) = (self.shared(), || self.waker_if_any());
        let request = KeyAccess {
            key,
            access: access_of(operation),
            client: self.fd,
        };
        match shared.rebalance.shares.admit(request, shared, &waker) {
            Admission::Serve(permit) => {
                let permit = permit.filter(|permit| !self.permits.contains(permit));
                self.permits.extend(permit);
                None
            }
            Admission::Hold => Some(Stop::Hold),
            Admission::Refuse => Some(Stop::Refuse),
        }
    }
}

impl Session {
    /// Holds or refuses the request at the front of the input.
    #[cold]
    pub(in crate::session) fn stop_request(
        &mut self,
        ctx: &mut RequestContext<'_>,
        request: &KeyRequest<'_>,
        stop: Stop,
    ) -> SessionStep {
        if stop == Stop::Hold {
            return SessionStep::wait(0, WaitLimit::NO_LIMIT);
        }
        self.last_command = request.name;
        let (error, status) = KEY_IS_MOVING;
        let refusal = request.refusal(error, status);
        self.refuse(
            ctx,
            &refusal,
            classify::of_error(error),
            Some(&request.decoded_key()),
        )
    }

    /// Holds or refuses a storage request whose value is arriving, because the turn may have passed since its head.
    /// Returns `None` if it may continue.
    #[cold]
    #[inline(never)]
    pub(in crate::session) fn stop_pending_value(
        &mut self,
        ctx: &mut RequestContext<'_>,
    ) -> Option<SessionStep> {
        let SessionState::Long(command) = &self.state else {
            return None;
        };
        let (head, _) = command.pending_put()?;
        match head.with_request(ctx, |ctx, request, key, _| {
            ctx.stop_of(key.bytes, &request.operation)
        })? {
            Stop::Hold => Some(SessionStep::wait(0, WaitLimit::NO_LIMIT)),
            Stop::Refuse => {
                let (error, status) = KEY_IS_MOVING;
                self.reject_pending_value(ctx, |ctx, request, _, _| {
                    ctx.fail_key(request, error, status)
                });
                Some(SessionStep::go(0))
            }
        }
    }
}

/// A flush that has taken place on this node, and is acknowledged once it has had the turn of each share.
#[derive(Debug)]
pub(in crate::session) struct PendingFlush {
    pub(in crate::session) format: ReplyFormat,
    pub(in crate::session) is_quiet: bool,
}

impl LongCommand for PendingFlush {
    fn resume(
        self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        _input: &[u8],
    ) -> SessionStep {
        let (shared, (error, status)) = (ctx.shared(), KEY_IS_MOVING);
        match (shared.rebalance.shares).await_flush(shared.clock.uptime(), &|| ctx.waker_if_any()) {
            Admission::Hold => {
                session.state = SessionState::Long(self);
                return SessionStep::wait(0, WaitLimit::NO_LIMIT);
            }
            _ if self.is_quiet => {}
            Admission::Serve(_) => self.format.done(ctx.out, reply::OK),
            Admission::Refuse => ctx.fail_command(self.format, error, status),
        }
        SessionStep::go(0)
    }
}
