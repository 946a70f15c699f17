//! Identity of a client: from a password, a certificate, or the guest user of its listener.

use std::sync::Arc;

use super::authenticator::HashJob;
use crate::auth::sasl::Exchange;
use crate::auth::{CertificateSubject, ConnectionPermit, Identity, UserQuota, Users};
use crate::protocol::ReplyFormat;

#[derive(Debug)]
pub(crate) struct AuthenticatedUser {
    pub(crate) identity: Identity,
    /// Counts this connection toward the `conns` limit of the user.
    _permit: ConnectionPermit,
    method: AuthMethod,
}

/// Source of an identity. It must still be valid after a reload of the users file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum AuthMethod {
    Certificate,
    /// No proof: the users file has a guest user for the listener.
    Guest,
    Password,
}

impl AuthenticatedUser {
    /// `None` if the user has reached its connection limit.
    pub(crate) fn new(identity: &Identity, method: AuthMethod) -> Option<Box<Self>> {
        Some(Box::new(Self {
            _permit: identity.rights().acquire_connection()?,
            identity: identity.clone(),
            method,
        }))
    }

    /// `None` if everything is allowed.
    pub(crate) fn rights(&self) -> Option<Arc<UserQuota>> {
        let rights = self.identity.rights();
        (!rights.is_unlimited()).then(|| Arc::clone(rights))
    }
}

/// Credentials that need no login request.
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

    /// The user of the certificate, else the guest user of the listener.
    pub(crate) fn log_in(&self, users: &Users) -> Option<Box<AuthenticatedUser>> {
        self.certified(users)
            .and_then(|identity| AuthenticatedUser::new(identity, AuthMethod::Certificate))
            .or_else(|| AuthenticatedUser::new(users.guest(&self.listener)?, AuthMethod::Guest))
    }

    /// The same user in a reloaded users file. `None` if the client has lost its identity.
    pub(crate) fn renew<'u>(
        &self,
        user: &AuthenticatedUser,
        users: &'u Users,
    ) -> Option<&'u Identity> {
        let renewed = match user.method {
            AuthMethod::Certificate => self.certified(users),
            AuthMethod::Guest => users.guest(&self.listener),
            AuthMethod::Password => users.renew(&user.identity),
        };
        // The certificate may belong to another user now.
        renewed.filter(|renewed| renewed.name() == user.identity.name())
    }
}

#[derive(Debug, Default)]
pub(crate) enum AuthState {
    /// Before the first request.
    #[default]
    Unknown,
    /// Only a login or `quit` is accepted.
    Unauthenticated(Box<Unauthenticated>),
    /// Requests are served. `None` if the daemon has no users.
    Authenticated(Option<Box<AuthenticatedUser>>),
}

impl AuthState {
    pub(crate) fn user(&self) -> Option<&AuthenticatedUser> {
        match self {
            Self::Authenticated(user) => user.as_deref(),
            Self::Unknown | Self::Unauthenticated(_) => None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Unauthenticated {
    /// Bytes of replies before login. Limited by `LOGIN_REPLIES_SIZE_MAX`.
    pub(crate) replied_size: usize,
    pub(crate) failures: u8,
    /// After a failed login, no input is read until this uptime.
    pub(crate) paused_until_s: Option<u32>,
    pub(crate) pending: Option<PendingHash>,
    pub(crate) exchange: Option<Exchange>,
    /// The user of the last attempt, if it exists.
    pub(crate) tried: Option<Arc<str>>,
    /// Of a successful login.
    pub(crate) identity: Option<Identity>,
    /// Bytes of a rejected request that must be skipped.
    pub(crate) skip: u64,
}

/// A login that waits for a password hash.
#[derive(Debug)]
pub(crate) struct PendingHash {
    pub(crate) job: Arc<HashJob>,
    pub(crate) format: ReplyFormat,
    /// Reply to a successful text login.
    pub(crate) welcome: &'static [u8],
}
