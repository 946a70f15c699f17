//! Handles unauthenticated clients, which can only authenticate or quit.
//!
//! Until a client is authenticated, all of its input goes through [`Session::require_login`], whatever the protocol.
//! Password hashes are computed on a separate server thread while the session waits.

use memchr::memchr;

use super::identity::{AuthMethod, AuthState, AuthenticatedUser, PendingHash, Unauthenticated};
use super::login_reply::answer_login;
use super::open_listener::{self, FrontRequest, OpenClient};
use super::sasl;
use crate::auth::{Identity, LoginResult, LoginSuccess, Users};
use crate::limits::{LOGIN_REPLIES_SIZE_MAX, LOGIN_REQUEST_SIZE_MAX};
use crate::protocol::ProtocolError;
use crate::protocol::ReplyFormat;
use crate::protocol::binary::{MAGIC_REQUEST, Status};
use crate::protocol::text::login::{self, LoginLine};
use crate::session::conn_state::ConnState;
use crate::session::failures::classify;
use crate::session::request_context::RequestContext;
use crate::session::shared::Context;
use crate::session::{Dialect, Next, Session, SessionState, SessionStep, WaitLimit};
use crate::stats::failures::{FailureCause, FailureKind};

/// A reload of the users file has taken away access that a connection was using.
pub(crate) struct Revoked;

impl Session {
    /// Handles input before authentication. Returns `None` if the client has an identity or does not need one.
    #[cold]
    pub(in crate::session) fn require_login(
        &mut self,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
    ) -> Option<SessionStep> {
        if matches!(self.auth, AuthState::Unknown) {
            self.identify(ctx);
        }
        let mut client = match std::mem::take(&mut self.auth) {
            AuthState::Unauthenticated(client) => client,
            AuthState::Open(client) => return self.look_for_login(ctx, client, input),
            authenticated => {
                self.auth = authenticated;
                return None;
            }
        };
        let before = ctx.out.len();
        let step = self.receive_login(ctx, &mut client, input);
        client.replied_size += ctx.out.len() - before;
        if let Some(identity) = client.identity.take() {
            return Some(self.log_in(ctx, &identity, step));
        }
        let is_spent = client.replied_size > LOGIN_REPLIES_SIZE_MAX;
        self.auth = AuthState::Unauthenticated(client);
        Some(if is_spent {
            SessionStep::leave(step.consumed, Next::Abort)
        } else {
            step
        })
    }

    /// Handles input before the first `set` on an open listener. Returns `None` if it is an ordinary request.
    fn look_for_login(
        &mut self,
        ctx: &mut RequestContext<'_>,
        mut client: Box<OpenClient>,
        input: &[u8],
    ) -> Option<SessionStep> {
        let authenticator = &ctx.shared().authenticator;
        let request = match input.first() {
            Some(first) if self.detect_protocol(*first) == Dialect::Binary => {
                if authenticator.sasl && sasl::may_begin_login(input) {
                    self.auth = AuthState::Open(client);
                    return None;
                }
                FrontRequest::Anonymous
            }
            Some(_) if !authenticator.text => FrontRequest::Anonymous,
            Some(_) if self.is_between_requests() && !open_listener::begins_with_read(input) => {
                client.try_login(ctx, self.last_command(), input)
            }
            _ => FrontRequest::Other,
        };
        if !client.was_anonymous && !input.is_empty() && !matches!(request, FrontRequest::Login(_))
        {
            client.was_anonymous = true;
            let quota = client.user.identity.rights();
            quota.note_anonymous_client(ctx.now().uptime_s);
        }
        let identity = client.login.identity.take();
        self.auth = match request {
            FrontRequest::Anonymous => AuthState::Authenticated(Some(client.user)),
            FrontRequest::Other | FrontRequest::Login(_) => AuthState::Open(client),
        };
        match (request, identity) {
            (FrontRequest::Login(step), Some(identity)) => Some(self.log_in(ctx, &identity, step)),
            (FrontRequest::Login(step), None) => Some(step),
            (FrontRequest::Anonymous | FrontRequest::Other, _) => None,
        }
    }

    /// Sets the identity of a new client from its certificate or listener.
    fn identify(&mut self, ctx: &mut RequestContext<'_>) {
        let Some(users) = ctx.shared().authenticator.users() else {
            self.auth = AuthState::Authenticated(None);
            return;
        };
        let certified = self.credentials.certified(&users);
        if let Some(identity) = certified
            && !identity.rights().has_free_connection()
        {
            ctx.counters()
                .failures
                .name_user(Some(identity.shared_name()));
            ctx.count_failure(Some(FailureKind::UserConnectionLimit), None);
            ctx.counters().limited_connections.add(1);
        }
        match self.credentials.log_in(&users) {
            Some(user) if user.would_store_login() => {
                ctx.set_rights(user.rights());
                self.auth = AuthState::Open(OpenClient::new(user));
                self.count_user_change();
            }
            Some(user) => {
                let fd = self.fd;
                let name = user.identity.name();
                log::debug!("logged in without a password  fd={fd} user={name}");
                self.set_user(ctx, user);
            }
            None => self.log_out(),
        }
    }

    fn log_in(
        &mut self,
        ctx: &mut RequestContext<'_>,
        identity: &Identity,
        step: SessionStep,
    ) -> SessionStep {
        let users = ctx.shared().authenticator.users();
        // Look the user up again, because the users file may have been reloaded while the password hash was computed.
        let renewed = users.and_then(|users| users.renew(identity).cloned());
        let user = renewed.and_then(|new| AuthenticatedUser::new(&new, AuthMethod::Password));
        let Some(user) = user else {
            ctx.count_failure(Some(FailureKind::Revoked), None);
            self.log_out();
            return SessionStep::leave(step.consumed, Next::Close);
        };
        let fd = self.fd;
        let name = identity.name();
        log::debug!("logged in  fd={fd} user={name}");
        self.set_user(ctx, user);
        step
    }

    fn set_user(&mut self, ctx: &mut RequestContext<'_>, user: Box<AuthenticatedUser>) {
        ctx.set_rights(user.rights());
        self.auth = AuthState::Authenticated(Some(user));
        self.count_user_change();
    }

    fn count_user_change(&mut self) {
        // Wrap around to 1, because 0 means that the connection has never authenticated.
        self.user_version = self.user_version.checked_add(1).unwrap_or(1);
    }

    pub(in crate::session) fn log_out(&mut self) {
        if self.auth.user().is_some() {
            self.count_user_change();
        }
        self.auth = AuthState::Unauthenticated(Box::default());
    }

    /// Applies a reloaded users file. The connection must be closed if the user's credentials are no longer valid, or
    /// if its permissions changed in the middle of a command.
    #[cold]
    pub(in crate::session) fn refresh_user(
        &mut self,
        context: &Context<'_>,
    ) -> Result<(), Revoked> {
        self.users_generation = context.shared.authenticator.generation();
        let Some(user) = self.auth.user_mut() else {
            return Ok(());
        };
        let Some(users) = context.shared.authenticator.users() else {
            return Ok(());
        };
        let renewed = self.credentials.renew(user, &users).ok_or(Revoked)?;
        let is_same = renewed.permissions() == user.identity.permissions();
        user.identity = renewed.clone().into();
        let is_in_command = match &self.state {
            SessionState::Command | SessionState::SkipLine => false,
            SessionState::Long(command) => command.conn_state() != ConnState::Swallow,
            SessionState::Keys(_) | SessionState::Sending(_) | SessionState::Watching => true,
        };
        if is_in_command && !is_same {
            return Err(Revoked);
        }
        Ok(())
    }

    fn receive_login(
        &mut self,
        ctx: &mut RequestContext<'_>,
        client: &mut Unauthenticated,
        input: &[u8],
    ) -> SessionStep {
        if let Some(pending) = client.pending.take() {
            return resume(ctx, client, pending);
        }
        let Some(first) = input.first() else {
            return SessionStep::read(0, 1);
        };
        if client.skip > 0 {
            let size = client.skip.min(input.len() as u64);
            client.skip -= size;
            // `size` is at most `input.len()`, so the conversion cannot fail.
            return SessionStep::go(usize::try_from(size).unwrap_or(0));
        }
        let authenticator = &ctx.shared().authenticator;
        let binary = self.detect_protocol(*first) == Dialect::Binary;
        match authenticator.users() {
            Some(users) if binary && authenticator.sasl => sasl::packet(ctx, client, &users, input),
            Some(users) if !binary && authenticator.text && *first != MAGIC_REQUEST => {
                text(ctx, client, &users, input)
            }
            // Authentication is not enabled for this protocol.
            Some(_) | None => {
                let cause = match *first {
                    MAGIC_REQUEST if !authenticator.sasl => FailureCause::SaslIsOff,
                    _ => FailureCause::OtherProtocol,
                };
                ctx.note_cause(cause);
                ctx.abort(FailureKind::Unauthenticated, 0)
            }
        }
    }
}

/// Resumes an authentication attempt once its password hash has been computed.
fn resume(
    ctx: &mut RequestContext<'_>,
    client: &mut Unauthenticated,
    pending: PendingHash,
) -> SessionStep {
    let Some(result) = pending.job.result.get().cloned() else {
        client.pending = Some(pending);
        return SessionStep::wait(0, WaitLimit::NO_LIMIT);
    };
    let PendingHash {
        format, welcome, ..
    } = pending;
    let outcome = match (result, format) {
        (Some(success), ReplyFormat::Binary(reply_header)) => {
            return sasl::resume(ctx, client, success, reply_header);
        }
        (Some(LoginSuccess { identity, .. }), ReplyFormat::Text) => LoginResult::Granted(identity),
        (None, _) => LoginResult::Refused,
    };
    answer_login(ctx, client, outcome, 0, format, welcome)
}

/// Answers a text protocol line from an unauthenticated client.
fn text(
    ctx: &mut RequestContext<'_>,
    client: &mut Unauthenticated,
    users: &Users,
    input: &[u8],
) -> SessionStep {
    let Some(line_end) = memchr(b'\n', input) else {
        return if input.len() > LOGIN_REQUEST_SIZE_MAX {
            ctx.abort(FailureKind::Unauthenticated, 0)
        } else {
            SessionStep::read(0, input.len() + 1)
        };
    };
    let line_size = line_end + 1;
    if line_size > LOGIN_REQUEST_SIZE_MAX {
        return ctx.abort(FailureKind::Unauthenticated, 0);
    }
    let (size, welcome) = match login::line(&input[..line_size]) {
        LoginLine::Login { size, welcome } => (size, welcome),
        LoginLine::Quit => return SessionStep::leave(line_size, Next::Close),
        LoginLine::TooShort => return ctx.abort(FailureKind::Unauthenticated, line_size),
        LoginLine::Other if classify::is_probe_line(&input[..line_size]) => {
            ctx.decline(
                ReplyFormat::Text,
                ProtocolError::Unauthenticated,
                Status::Refused,
            );
            return SessionStep::served(line_size);
        }
        LoginLine::Other => {
            ctx.fail(ProtocolError::Unauthenticated);
            return SessionStep::served(line_size);
        }
    };
    let Some(size) = usize::try_from(size)
        .ok()
        .filter(|size| *size <= LOGIN_REQUEST_SIZE_MAX)
    else {
        ctx.fail(ProtocolError::LoginTooLong);
        return SessionStep::served(line_size);
    };
    let total = line_size + size + 2;
    let Some(block) = input.get(line_size..total) else {
        return SessionStep::read(0, total);
    };
    match login::pair(block) {
        Ok((name, password)) => {
            client.tried = users.known_name(name);
            let outcome = users.check(name, password);
            answer_login(ctx, client, outcome, total, ReplyFormat::Text, welcome)
        }
        Err(error) => {
            ctx.fail(error);
            SessionStep::served(total)
        }
    }
}
