//! Answers an authentication attempt in either protocol. Depending on the result, the client gets an identity, is
//! disconnected, or waits for a password hash.

use super::authenticator::HashJob;
use super::identity::{PendingHash, Unauthenticated};
use crate::auth::LoginResult;
use crate::protocol::binary::{AUTHENTICATED, Status, reply};
use crate::protocol::{ProtocolError, ReplyFormat};
use crate::session::request_context::RequestContext;
use crate::session::{Next, SessionStep, WaitLimit};

/// Answers an authentication attempt. `welcome` is the success reply for the text protocol.
pub(super) fn answer_login(
    ctx: &mut RequestContext<'_>,
    client: &mut Unauthenticated,
    outcome: LoginResult,
    consumed: usize,
    format: ReplyFormat,
    welcome: &'static [u8],
) -> SessionStep {
    match outcome {
        LoginResult::Granted(identity) if !identity.rights().has_free_connection() => {
            ctx.counters().limited_connections.add(1);
            ctx.counters()
                .failures
                .name_user(Some(identity.shared_name()));
            ctx.fail_command(format, ProtocolError::TooManyConnections, Status::Busy);
            SessionStep::leave(consumed, Next::Close)
        }
        LoginResult::Granted(identity) => {
            ctx.counters().auth_cmds.add(1);
            match format {
                ReplyFormat::Text => ctx.write(welcome),
                ReplyFormat::Binary(reply_header) => {
                    reply::text(ctx.out, reply_header, AUTHENTICATED)
                }
            }
            client.identity = Some(identity);
            SessionStep::served(consumed)
        }
        LoginResult::Refused => {
            ctx.counters().auth_cmds.add(1);
            ctx.counters().auth_errors.add(1);
            let address = ctx.shared().server.client_address(ctx.fd);
            let failed = &ctx.shared().authenticator.failed_logins;
            ctx.counters().failures.name_user(client.tried.clone());
            failed.add(address, client.tried.take());
            ctx.fail_command(format, ProtocolError::LoginFailed, Status::Refused);
            SessionStep::leave(consumed, Next::Close)
        }
        LoginResult::Slow(task) => {
            let job = HashJob::new(task, ctx.context.waker());
            ctx.shared().server.log_in(ctx.fd, &job);
            client.pending = Some(PendingHash {
                job,
                format,
                welcome,
            });
            SessionStep::wait(consumed, WaitLimit::NO_LIMIT)
        }
    }
}
