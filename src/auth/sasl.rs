//! SASL exchanges: PLAIN (RFC 4616) and SCRAM-SHA-256 (RFC 7677).
//!
//! An [`Exchange`] is one authentication attempt. It takes client messages and returns a challenge or the result. The
//! caller transports the messages. Start reading at [`Exchange::step`].
//!
//! **Invariant:** once an exchange has produced its result, it rejects all further messages.

use super::identity::NAME_SIZE_MAX;
use super::scram::{ClientFirst, ServerFirst};
use super::users_file::PASSWORD_SIZE_MAX;
use super::{Identity, LoginResult, LoginSuccess, Users};
use crate::scram::MECHANISM;
use crate::util::named_enum::named_enum;

named_enum! {
    pub enum Mechanism {
        Plain = "PLAIN",
        ScramSha256 = MECHANISM,
    }
}

impl Mechanism {
    /// Returns whether every user can authenticate with this mechanism. Clients choose the strongest advertised
    /// mechanism, so one that fails for some users must not be advertised.
    pub fn is_for_all(self, users: &Users) -> bool {
        match self {
            Self::Plain => true,
            Self::ScramSha256 => users.all_support_scram(),
        }
    }

    fn of(name: &[u8]) -> Option<Self> {
        let mut all = Self::ALL.into_iter();
        all.find(|mechanism| mechanism.name().as_bytes().eq_ignore_ascii_case(name))
    }
}

/// Result of one client message.
#[derive(Debug)]
pub enum SaslOutcome {
    /// Send this and wait for the next client message.
    Challenge(Vec<u8>),
    /// The result of the attempt. If it is `LoginResult::Slow`, the caller must still compute a password hash.
    Verdict(LoginResult),
}

/// Extracts the user name from the client's first SCRAM or PLAIN message.
pub fn user_name(message: &[u8]) -> Option<Vec<u8>> {
    let of_plain = || message.split(|&b| b == 0).nth(1).map(<[u8]>::to_vec);
    ClientFirst::parse(message).map_or_else(of_plain, |first| Some(first.name))
}

#[derive(Debug)]
pub struct Exchange(Stage);

/// The client message that the exchange expects next.
#[derive(Debug)]
enum Stage {
    /// The client's first message. If it is empty, the server sends an empty challenge and moves to `AwaitFirst`.
    Started(Mechanism),
    AwaitFirst(Mechanism),
    AwaitProof(Box<ServerFirst>),
    /// An empty message: the client accepts the server's signature.
    AwaitConfirm(Identity),
    Over,
}

impl Exchange {
    /// An unknown mechanism gives an exchange that refuses every message.
    pub fn begin(mechanism: &[u8]) -> Self {
        Self(Mechanism::of(mechanism).map_or(Stage::Over, Stage::Started))
    }

    /// `nonce` must be printable, without a comma, and random.
    pub fn step(&mut self, users: &Users, message: &[u8], nonce: &str) -> SaslOutcome {
        match std::mem::replace(&mut self.0, Stage::Over) {
            Stage::Started(mechanism) if message.is_empty() => {
                self.0 = Stage::AwaitFirst(mechanism);
                SaslOutcome::Challenge(Vec::new())
            }
            Stage::Started(Mechanism::Plain) | Stage::AwaitFirst(Mechanism::Plain) => {
                SaslOutcome::Verdict(plain(users, message))
            }
            Stage::Started(Mechanism::ScramSha256) | Stage::AwaitFirst(Mechanism::ScramSha256) => {
                let Some(client_first) = ClientFirst::parse(message) else {
                    return SaslOutcome::Verdict(LoginResult::Refused);
                };
                let params = users.scram_params(&client_first.name);
                let (message, server_first) = client_first.server_first(params, nonce);
                self.0 = Stage::AwaitProof(Box::new(server_first));
                SaslOutcome::Challenge(message)
            }
            Stage::AwaitProof(server_first) => match server_first.client_final(message) {
                Some(proof) => match users.check_scram(proof) {
                    Ok(success) => self.admit(success),
                    Err(verdict) => SaslOutcome::Verdict(verdict),
                },
                None => SaslOutcome::Verdict(LoginResult::Refused),
            },
            Stage::AwaitConfirm(identity) if message.is_empty() => {
                SaslOutcome::Verdict(LoginResult::Granted(identity))
            }
            Stage::AwaitConfirm(_) | Stage::Over => SaslOutcome::Verdict(LoginResult::Refused),
        }
    }

    /// Continues after a slow hash has verified the client.
    pub fn admit(&mut self, success: LoginSuccess) -> SaslOutcome {
        match success.signature {
            None => SaslOutcome::Verdict(LoginResult::Granted(success.identity)),
            Some(signature) => {
                // The client verifies the server's signature before authentication completes.
                self.0 = Stage::AwaitConfirm(success.identity);
                SaslOutcome::Challenge(signature.into_bytes())
            }
        }
    }
}

/// Checks `[AUTHZID] NUL NAME NUL PASSWORD`. Acting on behalf of another user is not supported, so AUTHZID must be
/// empty or equal to NAME.
fn plain(users: &Users, message: &[u8]) -> LoginResult {
    let mut parts = message.split(|&b| b == 0);
    let (Some(authzid), Some(name), Some(password), None) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return LoginResult::Refused;
    };
    let fits = (1..=NAME_SIZE_MAX).contains(&name.len())
        && (1..=PASSWORD_SIZE_MAX).contains(&password.len())
        && (authzid.is_empty() || authzid == name);
    if fits {
        users.check(name, password)
    } else {
        LoginResult::Refused
    }
}
