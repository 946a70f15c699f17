//! A client's identity, which comes from a password, a certificate, or the anonymous user of its listener.

use std::ops::Deref;
use std::sync::Arc;

use super::authenticator::HashJob;
use super::open_listener::OpenClient;
use crate::auth::sasl::Exchange;
use crate::auth::{CertificateSubject, ConnectionPermit, Identity, UserQuota, Users};
use crate::protocol::ReplyFormat;
use crate::session::Session;

#[derive(Debug)]
pub(crate) struct AuthenticatedUser {
    /// Belongs to this connection alone, see [`Rights`].
    pub(crate) identity: Arc<Identity>,
    /// Counts this connection toward the `conns` limit of the user, until it has ended.
    permit: Option<ConnectionPermit>,
    method: AuthMethod,
}

/// A user's permissions and rate limit, for the duration of a request batch. Its reference count is that of one
/// connection, because all workers would write to the count of the quota itself.
#[derive(Clone)]
pub(crate) struct Rights(Arc<Identity>);

impl Deref for Rights {
    type Target = UserQuota;

    fn deref(&self) -> &UserQuota {
        self.0.rights()
    }
}

/// How an identity was established. The same credential is checked again after a reload of the users file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum AuthMethod {
    Certificate,
    /// No credentials: the users file defines an anonymous user for the listener.
    Anonymous,
    Password,
}

impl AuthenticatedUser {
    /// `None` if the user has reached its connection limit.
    pub(crate) fn new(identity: &Identity, method: AuthMethod) -> Option<Box<Self>> {
        Some(Box::new(Self {
            permit: Some(identity.rights().acquire_connection()?),
            identity: Arc::new(identity.clone()),
            method,
        }))
    }

    /// Whether this is an anonymous client whose login would be stored as an item.
    pub(crate) fn would_store_login(&self) -> bool {
        self.method == AuthMethod::Anonymous && self.identity.permissions().may_write_every_key()
    }

    /// Returns the user's permissions and rate limit, or `None` if the user is unrestricted.
    pub(crate) fn rights(&self) -> Option<Rights> {
        let is_restricted = !self.identity.rights().is_unlimited();
        is_restricted.then(|| Rights(Arc::clone(&self.identity)))
    }
}

/// Credentials that come with the connection, without an authentication request.
#[derive(Debug, Default)]
pub(crate) struct PeerCredentials {
    /// `ADDRESS:PORT` or `unix`, as in the users file.
    pub(crate) listener: Arc<str>,
    pub(crate) certificate: Option<Box<CertificateSubject>>,
}

impl PeerCredentials {
    pub(crate) fn certified<'u>(&self, users: &'u Users) -> Option<&'u Identity> {
        users.certificate(self.certificate.as_deref()?)
    }

    /// Authenticates as the certificate's user, falling back to the listener's anonymous user.
    pub(crate) fn log_in(&self, users: &Users) -> Option<Box<AuthenticatedUser>> {
        self.certified(users)
            .and_then(|identity| AuthenticatedUser::new(identity, AuthMethod::Certificate))
            .or_else(|| AuthenticatedUser::new(users.guest(&self.listener)?, AuthMethod::Anonymous))
    }

    /// Looks up the same user in a reloaded users file. Returns `None` if the client's identity is no longer valid.
    pub(crate) fn renew<'u>(
        &self,
        user: &AuthenticatedUser,
        users: &'u Users,
    ) -> Option<&'u Identity> {
        let renewed = match user.method {
            AuthMethod::Certificate => self.certified(users),
            AuthMethod::Anonymous => users.guest(&self.listener),
            AuthMethod::Password => users.renew(&user.identity),
        };
        // The reloaded file may map the client's certificate to a different user. The connection must not switch users.
        renewed.filter(|renewed| renewed.name() == user.identity.name())
    }
}

#[derive(Debug, Default)]
pub(crate) enum AuthState {
    /// Before the first request.
    #[default]
    Unknown,
    /// Only authentication requests and `quit` are accepted.
    Unauthenticated(Box<Unauthenticated>),
    /// Requests are served, but the first `set` may be a login.
    Open(Box<OpenClient>),
    /// Requests are served. `None` if the daemon has no users.
    Authenticated(Option<Box<AuthenticatedUser>>),
}

impl AuthState {
    pub(crate) fn user(&self) -> Option<&AuthenticatedUser> {
        match self {
            Self::Authenticated(user) => user.as_deref(),
            Self::Open(client) => Some(&client.user),
            Self::Unknown | Self::Unauthenticated(_) => None,
        }
    }

    pub(super) fn user_mut(&mut self) -> Option<&mut AuthenticatedUser> {
        match self {
            Self::Authenticated(user) => user.as_deref_mut(),
            Self::Open(client) => Some(&mut client.user),
            Self::Unknown | Self::Unauthenticated(_) => None,
        }
    }

    pub(crate) fn awaits_hash(&self) -> bool {
        match self {
            Self::Unauthenticated(client) => client.pending.is_some(),
            Self::Open(client) => client.login.pending.is_some(),
            Self::Unknown | Self::Authenticated(_) => false,
        }
    }

    pub(crate) fn release_permit(&mut self) {
        if let Some(user) = self.user_mut() {
            user.permit = None;
        }
    }
}

impl Session {
    /// Whether the client has neither logged in nor has to.
    pub(crate) fn is_anonymous(&self) -> bool {
        let user = self.auth.user();
        !self.must_log_in() && user.is_none_or(|it| it.method == AuthMethod::Anonymous)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Unauthenticated {
    /// Total size of the replies sent before authentication. Limited by `LOGIN_REPLIES_SIZE_MAX`.
    pub(crate) replied_size: usize,
    pub(crate) pending: Option<PendingHash>,
    pub(crate) exchange: Option<Exchange>,
    /// The user name of the last attempt, if that user exists.
    pub(crate) tried: Option<Arc<str>>,
    /// Set when an attempt succeeds.
    pub(crate) identity: Option<Identity>,
    /// Bytes of a rejected request that must be skipped.
    pub(crate) skip: u64,
}

/// An authentication attempt that is waiting for a password hash.
#[derive(Debug)]
pub(crate) struct PendingHash {
    pub(crate) job: Arc<HashJob>,
    pub(crate) format: ReplyFormat,
    /// The reply to send if authentication over the text protocol succeeds.
    pub(crate) welcome: &'static [u8],
}
