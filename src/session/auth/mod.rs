//! Authentication and access control for a session. Users, password hashes and SASL mechanisms are in `src/auth`.
//!
//! A client gets its identity from a password, from its TLS certificate, or as the anonymous user of its listener.
//! Until it has one, `login.rs` handles all of its input. Afterwards, `acl.rs` checks each request. Start reading at
//! `login.rs`.
//!
//! * `open_listener.rs`: tells a login from an ordinary first request, where anonymous clients may write every key.
//! * `sasl.rs`: authentication over the binary protocol.
//! * `login_reply.rs`: applies the result of an attempt, for both protocols.
//! * `identity.rs`: the authentication state of one session.
//! * `authenticator.rs`: the loaded users file, shared by all sessions.
//! * `failed_login_log.rs`: rate-limited logging of failed attempts.

pub(crate) mod acl;
pub(crate) mod authenticator;
mod failed_login_log;
pub(crate) mod identity;
pub(super) mod login;
mod login_reply;
mod open_listener;
pub(crate) mod sasl;
#[cfg(test)]
mod tests;
