//! The first request on a listener whose anonymous clients may write every key.
//!
//! In the text protocol, a login is a `set`. A client that has been given its password before it has moved to another
//! port would store that password as an item. A first `set` is therefore a login if its value is a user's name and
//! password. Any other is an ordinary request.

use memchr::memchr;

use super::identity::Unauthenticated;
use super::login_reply::answer_login;
use crate::auth::{LoginResult, Users};
use crate::limits::LOGIN_REQUEST_SIZE_MAX;
use crate::protocol::ReplyFormat;
use crate::protocol::text::login::{self, LoginLine};
use crate::session::request_context::RequestContext;
use crate::session::{SessionStep, WaitLimit};

/// Returns `None` if the request is no login. The input is consumed only once that is decided.
pub(super) fn try_login(
    ctx: &mut RequestContext<'_>,
    client: &mut Unauthenticated,
    users: &Users,
    input: &[u8],
) -> Option<SessionStep> {
    let start = &input[..input.len().min(LOGIN_REQUEST_SIZE_MAX)];
    let Some(line_end) = memchr(b'\n', start) else {
        let may_be = |verb: &[u8]| verb.starts_with(start) || start.starts_with(verb);
        let is_incomplete =
            start.len() < LOGIN_REQUEST_SIZE_MAX && (may_be(b"set ") || may_be(b"ms "));
        return is_incomplete.then(|| SessionStep::read(0, input.len() + 1));
    };
    let LoginLine::Login { size, welcome } = login::line(&input[..=line_end]) else {
        return None;
    };
    let size = usize::try_from(size)
        .ok()
        .filter(|size| *size <= LOGIN_REQUEST_SIZE_MAX)?;
    let total = line_end + 1 + size + 2;
    let Some(block) = input.get(line_end + 1..total) else {
        return Some(SessionStep::read(0, total));
    };
    let (name, password) = login::pair(block).ok()?;
    users.known_name(name)?;

    let outcome = match client.pending.take() {
        None => users.check(name, password),
        Some(pending) => match pending.job.result.get().cloned() {
            Some(success) => LoginResult::Granted(success?.identity),
            None => {
                client.pending = Some(pending);
                return Some(SessionStep::wait(0, WaitLimit::NO_LIMIT));
            }
        },
    };
    let consumed = match outcome {
        LoginResult::Refused => return None,
        LoginResult::Slow(_) => 0,
        LoginResult::Granted(_) => total,
    };
    Some(answer_login(
        ctx,
        client,
        outcome,
        consumed,
        ReplyFormat::Text,
        welcome,
    ))
}
