//! The first `set` on a listener whose anonymous clients may write every key.
//!
//! In the text protocol, a login is a `set`. A client that has been given its password before it has moved to another
//! port would store that password as an item. A first `set` is therefore a login if its value is a user's name and
//! password, apart from trailing whitespace. Any other is an ordinary request, and so is everything before it.
//!
//! Only a hash can tell that for a hashed password which no client has sent yet. An anonymous write would wait for it,
//! and others could overtake it. So the hash is computed only where a client library logs in, before it uses a key.

use memchr::memchr;

use super::identity::{AuthenticatedUser, Unauthenticated};
use super::login_reply::answer_login;
use crate::auth::LoginResult;
use crate::limits::LOGIN_REQUEST_SIZE_MAX;
use crate::protocol::ReplyFormat;
use crate::protocol::request::CommandName;
use crate::protocol::text::login::{self, LoginLine};
use crate::session::request_context::RequestContext;
use crate::session::{SessionStep, WaitLimit};

/// An anonymous client that has not sent a `set` yet.
#[derive(Debug)]
pub(crate) struct OpenClient {
    pub(super) user: Box<AuthenticatedUser>,
    pub(super) login: Unauthenticated,
    /// It has sent a request that is no login.
    pub(super) was_anonymous: bool,
    /// How many of the [`spellings`] of the password have been refused.
    refused_count: usize,
}

/// What the request at the front of the input is.
pub(super) enum FrontRequest {
    /// No `set`, or not known yet.
    Other,
    /// An ordinary `set`, or a binary request that is no part of a SASL login. No later `set` is a login.
    Anonymous,
    /// A `set` that is a login, or that may turn out to be one.
    Login(SessionStep),
}

impl OpenClient {
    pub(super) fn new(user: Box<AuthenticatedUser>) -> Box<Self> {
        Box::new(Self {
            user,
            login: Unauthenticated::default(),
            was_anonymous: false,
            refused_count: 0,
        })
    }

    /// The input is consumed only by a login that has succeeded.
    pub(super) fn try_login(
        &mut self,
        ctx: &mut RequestContext<'_>,
        previous: CommandName,
        input: &[u8],
    ) -> FrontRequest {
        let start = &input[..input.len().min(LOGIN_REQUEST_SIZE_MAX)];
        let line = memchr(b'\n', start).map_or(&[][..], |end| &input[..=end]);
        let LoginLine::Login { size, welcome } = login::line(line) else {
            return FrontRequest::Other;
        };
        let size = match usize::try_from(size) {
            Ok(size) if size <= LOGIN_REQUEST_SIZE_MAX => size,
            _ => return FrontRequest::Anonymous,
        };
        let total = line.len() + size + 2;
        let Some(block) = input.get(line.len()..total) else {
            return FrontRequest::Login(SessionStep::read(0, total));
        };
        let Some(users) = ctx.shared().authenticator.users() else {
            return FrontRequest::Anonymous;
        };
        let Ok((name, password)) = login::pair(block) else {
            return FrontRequest::Anonymous;
        };
        for password in &spellings(password)[self.refused_count..] {
            let outcome = match self.login.pending.take() {
                None => users.check_quickly(name, password),
                Some(pending) => match pending.job.result.get().cloned() {
                    Some(Some(success)) => LoginResult::Granted(success.identity),
                    Some(None) => LoginResult::Refused,
                    None => {
                        self.login.pending = Some(pending);
                        return FrontRequest::Login(SessionStep::wait(0, WaitLimit::NO_LIMIT));
                    }
                },
            };
            let consumed = match outcome {
                LoginResult::Refused => {
                    self.refused_count += 1;
                    continue;
                }
                LoginResult::Slow(_) if !may_precede_login(previous) => break,
                LoginResult::Slow(_) => 0,
                LoginResult::Granted(_) => total,
            };
            let format = ReplyFormat::Text;
            let step = answer_login(ctx, &mut self.login, outcome, consumed, format, welcome);
            return FrontRequest::Login(step);
        }
        FrontRequest::Anonymous
    }
}

/// A pool may check a new connection before it logs in.
const fn may_precede_login(command: CommandName) -> bool {
    matches!(
        command,
        CommandName::Nothing | CommandName::Version | CommandName::Stats
    )
}

/// The passwords that a client can mean. A password may itself end in a space, and its file in a line break.
fn spellings(sent: &[u8]) -> Vec<&[u8]> {
    let is_text = |byte: &u8| !matches!(byte, b'\r' | b'\n');
    let line = &sent[..sent.iter().rposition(is_text).map_or(0, |last| last + 1)];
    let mut spellings = vec![line, sent.trim_ascii_end(), sent];
    spellings.sort_by_key(|it| it.len());
    spellings.dedup();
    spellings
}

/// Spares a client that only reads, and therefore stays in this state, a second parse of its requests.
pub(super) fn begins_with_read(input: &[u8]) -> bool {
    input.starts_with(b"get") || input.starts_with(b"mg ")
}
